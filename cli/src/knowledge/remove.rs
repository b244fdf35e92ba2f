//! `izar knowledge remove`: finds all the documents first, so that a mistake removes none.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use izar_documents::attribute;
use serde_json::Value;

use super::list::{self, JsonArrayPrinter};
use super::pairs::{AttributeFilterArgs, json_interpretations, listing_filters};
use crate::api::{InferenceApiClient, json_text};
use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::{printable, show};

/// How many files the confirmation prompt names.
const MAX_FILES_IN_CONFIRMATION: usize = 100;

pub async fn run(
    api: &InferenceApiClient,
    store_id: &str,
    files: &[String],
    attribute_filter: &AttributeFilterArgs,
    removes_base: bool,
    confirmation: ConsentArgs,
    as_json: bool,
) -> anyhow::Result<()> {
    let path = format!("/v1/vector_stores/{store_id}/files");
    let names = select_files(api, &path, files, attribute_filter).await?;
    ensure!(
        removes_base || !names.is_empty(),
        "no document has these attributes; nothing was removed"
    );
    if !confirmation.is_given() {
        let mut listed: Vec<_> = names
            .values()
            .rev()
            .take(MAX_FILES_IN_CONFIRMATION)
            .cloned()
            .collect();
        listed.extend(
            (names.len() > MAX_FILES_IN_CONFIRMATION)
                .then(|| format!("{} more files", names.len() - MAX_FILES_IN_CONFIRMATION)),
        );
        listed.extend(removes_base.then(|| "the knowledge base".into()));
        let description = listed.join(", ") + " and the stored turns that used them";
        let loss = Loss::erasure(&description, Recoverable::Items);
        confirmation.require(loss, as_json).await?;
    }

    let mut output = JsonArrayPrinter::new(as_json);
    let mut erased = BTreeSet::new();
    for (id, name) in names.iter().rev() {
        let document = api.get(&format!("{path}/{id}")).await?;
        // Erase the earlier versions oldest first, so that an interrupted run leaves none of them without a reference.
        let earlier = document["replaces"].as_array().into_iter().flatten().rev();
        let earlier = earlier
            .map(json_text)
            .filter(|file| !names.contains_key(file));
        for file in earlier.chain([id.clone()]) {
            if erased.insert(file.clone()) {
                api.delete(&format!("/v1/files/{file}")).await?;
            }
        }
        output.push(&document)?;
        if !as_json {
            show::write(&format!("removed {name}\n"))?;
        }
    }
    if removes_base {
        api.delete(&format!("/v1/vector_stores/{store_id}")).await?;
        if !as_json {
            show::write("removed the knowledge base\n")?;
        }
    }
    output.finish()
}

/// The names of the files to remove, by their ids.
async fn select_files(
    api: &InferenceApiClient,
    path: &str,
    files: &[String],
    attribute_filter: &AttributeFilterArgs,
) -> anyhow::Result<BTreeMap<String, String>> {
    let mut names = BTreeMap::new();
    let mut consider = |document: &Value| {
        let has_attribute = |(key, value): &(String, String)| {
            document["attributes"].get(key).is_some_and(|stored| {
                json_interpretations(value)
                    .iter()
                    .any(|interpretation| attribute::is_same(stored, interpretation))
            })
        };
        if attribute_filter.conditions.iter().all(has_attribute) {
            names.insert(
                json_text(&document["id"]),
                printable::line(&json_text(&document["filename"])),
            );
        }
    };
    if files.is_empty() {
        visit_candidates(api, path, attribute_filter, &mut consider).await?;
    }
    for name in files {
        let documents = list::find_documents(api, path, name).await?;
        documents.iter().for_each(&mut consider);
        ensure!(
            !documents.is_empty(),
            "the knowledge base has no file {name}; nothing was removed"
        );
    }
    Ok(names)
}

/// Visits at least the documents that have all attributes, some more than once.
///
/// The listings for any one condition contain all such documents. The conditions are paged round-robin, so the rarest
/// one ends the search.
async fn visit_candidates(
    api: &InferenceApiClient,
    path: &str,
    attribute_filter: &AttributeFilterArgs,
    mut visit: impl FnMut(&Value),
) -> anyhow::Result<()> {
    let paginators_for = |(key, value): &(String, String)| {
        let filters = listing_filters(key, value);
        Vec::from_iter(filters.iter().map(|filter| api.paginate(path, filter)))
    };
    let mut conditions: Vec<_> = attribute_filter
        .conditions
        .iter()
        .map(paginators_for)
        .collect();
    if conditions.is_empty() {
        conditions.push(vec![api.paginate(path, "")]);
    }
    while let Some(mut paginator) = conditions[0].pop() {
        if let Some(documents) = paginator.next_page().await? {
            documents.iter().for_each(&mut visit);
            conditions[0].push(paginator);
            conditions.rotate_left(1);
        }
    }
    Ok(())
}
