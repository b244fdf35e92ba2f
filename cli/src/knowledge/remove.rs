//! `izar knowledge remove`: finds all the documents first, and the other knowledge bases that have their files, so
//! that a mistake removes none.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::Value;

use super::OLD_CONTROLLER_MESSAGE;
use super::list::{self, JsonArrayPrinter};
use super::pairs::{AttributeFilterArgs, has_attribute, listing_filters};
use crate::api::{InferenceApiClient, json_text};
use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::{printable, show};

/// How many files a message names.
const MAX_FILES_IN_MESSAGE: usize = 100;

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Names or ids of files
    files: Vec<String>,
    #[command(flatten)]
    attribute_filter: AttributeFilterArgs,
    /// Erase all documents, and the knowledge base itself
    #[arg(long)]
    all: bool,
    /// What to do with a file that another knowledge base has too [default: fail; with --all, keep]
    #[arg(long, value_enum)]
    shared: Option<SharedFileAction>,
    #[command(flatten)]
    consent: ConsentArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SharedFileAction {
    /// Remove it from this knowledge base only
    Keep,
    /// Erase it from every knowledge base
    Erase,
}

/// A document to remove.
struct SelectedDocument {
    name: String,
    /// The ids of the files of its versions, oldest first. The last one is its own.
    files: Vec<String>,
}

pub async fn run(
    api: &InferenceApiClient,
    store_id: &str,
    args: RemoveArgs,
    as_json: bool,
) -> anyhow::Result<()> {
    let path = format!("/v1/vector_stores/{store_id}/files");
    let documents = select_documents(api, store_id, &args).await?;
    ensure!(
        args.all || !documents.is_empty(),
        "no document has these attributes; nothing was removed"
    );
    let shared = find_shared_files(api, store_id, &documents).await?;
    let action = args.shared.or(args.all.then_some(SharedFileAction::Keep));
    if action.is_none() && !shared.is_empty() {
        bail!(
            "nothing was removed, because other knowledge bases have these files too; add --shared keep to remove them only here, or --shared erase to erase them everywhere: {}",
            join_limited(shared.values())
        );
    }
    let erases_shared = action == Some(SharedFileAction::Erase);

    let names = documents.values().rev().map(|document| &document.name);
    let description = match (args.all, documents.is_empty()) {
        (true, true) => "the knowledge base".to_owned(),
        (true, false) => format!("the knowledge base, with {}", join_limited(names)),
        (false, _) => join_limited(names),
    };
    let description = description + " and the stored turns that used them";
    let dependents = shared.values().filter(|_| erases_shared).cloned();
    let loss = Loss::erasure(&description, Recoverable::Items).with_dependents(dependents);
    args.consent.require(loss, as_json).await?;

    let mut output = JsonArrayPrinter::new(as_json);
    let mut erased = BTreeSet::new();
    for (id, SelectedDocument { name, files }) in documents.iter().rev() {
        let document = api.get(&format!("{path}/{id}")).await?;
        // The earlier versions go first, so that an interrupted run leaves none of them without a reference.
        let is_own = |file: &&String| *file == id || !documents.contains_key(*file);
        for file in files.iter().filter(is_own) {
            if let Some(owners) = shared.get(file).filter(|_| !erases_shared) {
                eprintln!("izar: note: kept {owners}");
                if file == id {
                    api.delete(&format!("{path}/{id}")).await?;
                }
            } else if erased.insert(file) {
                api.delete(&format!("/v1/files/{file}")).await?;
            }
        }
        output.push(&document)?;
        if !as_json {
            show::write(&format!("removed {name}\n"))?;
        }
    }
    if args.all {
        api.delete(&format!("/v1/vector_stores/{store_id}")).await?;
        if !as_json {
            show::write("removed the knowledge base\n")?;
        }
    }
    output.finish()
}

/// The documents to remove, by their ids.
async fn select_documents(
    api: &InferenceApiClient,
    store_id: &str,
    args: &RemoveArgs,
) -> anyhow::Result<BTreeMap<String, SelectedDocument>> {
    let mut selected = BTreeMap::new();
    let mut consider = |document: &Value| {
        let mut conditions = args.attribute_filter.conditions.iter();
        if conditions.all(|(key, value)| has_attribute(document, key, value)) {
            let earlier = document["replaces"].as_array().into_iter().flatten().rev();
            let files = earlier.chain([&document["id"]]).map(json_text).collect();
            let name = printable::line(&json_text(&document["filename"]));
            selected.insert(json_text(&document["id"]), SelectedDocument { name, files });
        }
    };
    if args.files.is_empty() {
        let path = format!("/v1/vector_stores/{store_id}/files");
        visit_candidates(api, &path, &args.attribute_filter, &mut consider).await?;
    }
    for name in &args.files {
        let document = list::find_one_document(api, store_id, name).await;
        consider(&document.context("nothing was removed")?);
    }
    Ok(selected)
}

/// Describes the files of these documents that other knowledge bases have too, by their ids.
async fn find_shared_files(
    api: &InferenceApiClient,
    store_id: &str,
    documents: &BTreeMap<String, SelectedDocument>,
) -> anyhow::Result<BTreeMap<String, String>> {
    let mut other_stores = api.list_all("/v1/vector_stores").await?;
    other_stores.retain(|store| store["id"] != store_id);
    let mut shared = BTreeMap::new();
    if other_stores.is_empty() {
        return Ok(shared);
    }
    for id in documents.values().flat_map(|document| &document.files) {
        let file = api.get(&format!("/v1/files/{id}")).await?;
        let owner_ids = file["vector_store_ids"].as_array();
        let owner_ids = owner_ids.context(OLD_CONTROLLER_MESSAGE)?;
        let owners = other_stores
            .iter()
            .filter(|store| owner_ids.contains(&store["id"]));
        let owners = Vec::from_iter(owners.map(super::describe_store));
        if !owners.is_empty() {
            let file = list::describe(&file);
            shared.insert(id.clone(), format!("{file} in {}", owners.join(" and ")));
        }
    }
    Ok(shared)
}

fn join_limited<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    let count = names.len();
    let mut listed = Vec::from_iter(names.take(MAX_FILES_IN_MESSAGE).cloned());
    if count > listed.len() {
        listed.push(format!("{} more files", count - listed.len()));
    }
    listed.join(", ")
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
