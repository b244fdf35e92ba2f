//! Points out lines of stored word lists that probably do not match what their author meant. Findings
//! quote no term, because they go into support bundles.

use izar_admin_types::filters::{Filter, Filters};
use izar_client::admin::Admin;
use izar_documents::word_list;

use super::Finding;

const CHECK: &str = "word list";

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    findings(admin).await.unwrap_or_else(|error| {
        let fix = "to check word lists, run this with the security role";
        vec![Finding::warning(CHECK, format!("{error:#}"), fix)]
    })
}

async fn findings(admin: &Admin) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for summary in admin
        .get::<Filters>("/v1/filters?stale=true")
        .await?
        .filters
    {
        let project = summary.project;
        let filter: Filter = admin
            .get(&format!("/v1/filters/{project}?stale=true"))
            .await?;
        let doubts = word_list::tidy(&filter.text).doubts().join("; ");
        if !doubts.is_empty() {
            let found = format!(
                "project {project} has doubtful lines, each of which matches only as a whole: {doubts}"
            );
            let fix = format!(
                "set it again and read the warnings: izar filters show {project} > list.txt && izar filters set {project} list.txt"
            );
            findings.push(Finding::warning(CHECK, found, fix));
        }
    }
    Ok(findings)
}
