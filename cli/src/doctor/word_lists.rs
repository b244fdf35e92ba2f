//! Points out lines of stored word lists that probably do not match what their author meant. Findings
//! quote no term, because they go into support bundles.

use izar_admin_types::filters::{ProjectWordList, WordListSummaries};
use izar_client::admin::AdminClient;
use izar_documents::word_list;

use super::DoctorFinding;

const WORD_LIST_CHECK_NAME: &str = "word list";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    find_ambiguous_lines(admin).await.unwrap_or_else(|error| {
        let fix = "to check word lists, run this with the security role";
        vec![DoctorFinding::warning(
            WORD_LIST_CHECK_NAME,
            format!("{error:#}"),
            fix,
        )]
    })
}

async fn find_ambiguous_lines(admin: &AdminClient) -> anyhow::Result<Vec<DoctorFinding>> {
    let mut findings = Vec::new();
    for summary in admin
        .get::<WordListSummaries>("/v1/filters?stale=true")
        .await?
        .filters
    {
        let project = summary.project;
        let filter: ProjectWordList = admin
            .get(&format!("/v1/filters/{project}?stale=true"))
            .await?;
        let ambiguities = word_list::normalize(&filter.text)
            .describe_ambiguities()
            .join("; ");
        if !ambiguities.is_empty() {
            let found = format!(
                "project {project} has doubtful lines, each of which matches only as a whole: {ambiguities}"
            );
            let fix = format!(
                "set it again and read the warnings: izar filters show {project} > list.txt && izar filters set {project} list.txt"
            );
            findings.push(DoctorFinding::warning(WORD_LIST_CHECK_NAME, found, fix));
        }
    }
    Ok(findings)
}
