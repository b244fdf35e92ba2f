//! Finds the projects whose text may leave for a provider unmasked.

use std::collections::BTreeMap;

use anyhow::anyhow;
use izar_admin_types::filters::{
    FilterDirection, FilterVerdict, ProjectWordList, WordList, WordListSummaries,
};
use izar_admin_types::routes::ProviderView;
use izar_client::admin::AdminClient;
use izar_common::id::ProjectId;

pub const PII_MASKING_GAP_ADVICE: &str = "with izar filters set, give it a list with the line `[personal] pseudonymize id-number bank-card mobile-number email-address`";

/// Prints a warning after a change to a project. The change has been made, so a failed check is no error.
pub async fn warn(admin: &AdminClient, project: &str) {
    match find(admin, Some(project)).await {
        Ok(found) => found
            .iter()
            .for_each(|one| eprintln!("izar: warning: {one}; {PII_MASKING_GAP_ADVICE}")),
        Err(error) => eprintln!("izar: warning: cannot check what {project} masks: {error:#}"),
    }
}

/// Describes each project that sends unmasked text to a provider, or checks `only` one project.
pub async fn find(admin: &AdminClient, only: Option<&str>) -> anyhow::Result<Vec<String>> {
    let providers: Vec<ProviderView> = admin.get("/v1/providers?stale=true").await?;
    let mut providers_by_project: BTreeMap<&ProjectId, Vec<&str>> = BTreeMap::new();
    for provider in &providers {
        for allowed in &provider.projects {
            providers_by_project
                .entry(&allowed.project)
                .or_default()
                .push(&provider.name);
        }
    }
    providers_by_project.retain(|project, _| only.is_none_or(|only| only == project.as_str()));
    if providers_by_project.is_empty() {
        return Ok(Vec::new());
    }

    let word_lists: WordListSummaries = admin.get("/v1/filters?stale=true").await?;
    let mut descriptions = Vec::new();
    for (project, providers) in providers_by_project {
        let gap = if word_lists.filters.iter().any(|one| one.project == *project) {
            find_gap(&fetch_word_list(admin, project).await?)
        } else {
            Some(("text", "it has no word list"))
        };
        let providers = providers.join(", ");
        descriptions.extend(gap.map(|(what, cause)| {
            format!("project {project} sends {what} to {providers} unmasked, because {cause}")
        }));
    }
    Ok(descriptions)
}

async fn fetch_word_list(admin: &AdminClient, project: &ProjectId) -> anyhow::Result<WordList> {
    let filter: ProjectWordList = admin
        .get(&format!("/v1/filters/{project}?stale=true"))
        .await?;
    // The parser's errors are dropped, because they could quote the list's terms.
    WordList::parse(&filter.text)
        .map_err(|_| anyhow!("this version of izar cannot read the word list of {project}"))
}

/// What a word list leaves unmasked, and why.
fn find_gap(list: &WordList) -> Option<(&'static str, &'static str)> {
    let categories = list.categories().iter();
    let masking_categories: Vec<_> = categories
        .filter(|category| {
            category.verdict != FilterVerdict::Flag
                && category.direction != Some(FilterDirection::Output)
        })
        .collect();
    if masking_categories.is_empty() {
        return Some(("text", "its word list hides nothing in prompts"));
    }
    let has_no_numbers = masking_categories
        .iter()
        .all(|category| category.pii_kinds.is_empty());
    has_no_numbers.then_some(("personal numbers", "its word list hides only terms"))
}
