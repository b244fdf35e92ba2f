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
        findings.extend(check_list(&filter));
    }
    Ok(findings)
}

fn check_list(ProjectWordList { project, text, .. }: &ProjectWordList) -> Option<DoctorFinding> {
    let ambiguities = word_list::normalize(text).describe_ambiguities().join("; ");
    if ambiguities.is_empty() {
        return None;
    }
    let found = format!(
        "project {project} has doubtful lines, each of which matches only as a whole: {ambiguities}"
    );
    let fix = format!(
        "save it with izar filters show {project} > list.txt, correct those lines, and run izar filters set {project} list.txt"
    );
    Some(DoctorFinding::warning(WORD_LIST_CHECK_NAME, found, fix))
}

#[cfg(test)]
mod tests {
    use izar_admin_types::filters::WordList;

    use super::*;

    #[test]
    fn a_stored_list_with_a_doubtful_line_loads_and_is_named_without_its_terms() {
        let stored = |text| ProjectWordList::new("desk".parse().unwrap(), text);
        let doubtful = stored("[a] block\nmerger\nAnn Lee, Bob Ray\n");
        WordList::parse(&doubtful.text).unwrap();
        let finding = serde_json::json!(check_list(&doubtful)).to_string();
        assert!(
            finding.contains("line 3: perhaps several terms"),
            "{finding}"
        );
        assert!(!finding.contains("Bob"), "{finding}");
        assert!(check_list(&stored("[a] block\nmerger\n")).is_none());
    }
}
