//! Finds the projects whose text may leave for a provider unmasked.

use std::collections::BTreeMap;

use anyhow::anyhow;
use izar_admin_types::filters::{Filter, Filters, List, Side, Verdict};
use izar_admin_types::routes::ProviderInfo;
use izar_client::admin::Admin;
use izar_common::id::ProjectId;

pub const FIX: &str = "with izar filters set, give it a list with the line `[personal] pseudonymize id-number bank-card mobile-number email-address`";

/// Prints a warning after a change to a project. The change has been made, so a failed check is no error.
pub async fn warn(admin: &Admin, project: &str) {
    match find(admin, Some(project)).await {
        Ok(found) => found
            .iter()
            .for_each(|one| eprintln!("izar: warning: {one}; {FIX}")),
        Err(error) => eprintln!("izar: warning: cannot check what {project} masks: {error:#}"),
    }
}

/// Describes each such project, or `only` one.
pub async fn find(admin: &Admin, only: Option<&str>) -> anyhow::Result<Vec<String>> {
    // An older controller has no providers.
    let providers: Vec<ProviderInfo> = admin
        .get("/v1/providers?stale=true")
        .await
        .unwrap_or_default();
    let mut reached: BTreeMap<&ProjectId, Vec<&str>> = BTreeMap::new();
    for provider in &providers {
        for allowed in &provider.projects {
            reached
                .entry(&allowed.project)
                .or_default()
                .push(&provider.name);
        }
    }
    reached.retain(|project, _| only.is_none_or(|only| only == project.as_str()));
    if reached.is_empty() {
        return Ok(Vec::new());
    }

    let listed: Filters = admin.get("/v1/filters?stale=true").await?;
    let mut found = Vec::new();
    for (project, providers) in reached {
        let gap = match listed.filters.iter().any(|one| one.project == *project) {
            true => gap(&list(admin, project).await?),
            false => Some(("text", "it has no word list")),
        };
        let providers = providers.join(", ");
        found.extend(gap.map(|(what, cause)| {
            format!("project {project} sends {what} to {providers} unmasked, because {cause}")
        }));
    }
    Ok(found)
}

async fn list(admin: &Admin, project: &ProjectId) -> anyhow::Result<List> {
    let filter: Filter = admin
        .get(&format!("/v1/filters/{project}?stale=true"))
        .await?;
    // The mistakes could quote terms.
    List::parse(&filter.text)
        .map_err(|_| anyhow!("this version of izar cannot read the word list of {project}"))
}

/// What a list lets out, and why.
fn gap(list: &List) -> Option<(&'static str, &'static str)> {
    let categories = list.categories().iter();
    let hiding: Vec<_> = categories
        .filter(|one| one.verdict != Verdict::Flag && one.side != Some(Side::Output))
        .collect();
    if hiding.is_empty() {
        return Some(("text", "its word list hides nothing in prompts"));
    }
    let has_no_numbers = hiding.iter().all(|one| one.numbers.is_empty());
    has_no_numbers.then_some(("personal numbers", "its word list hides only terms"))
}
