//! Changes a document: gives it other attributes, or a successor. Items never change, so each change is another item,
//! and `state/items/knowledge_bases` derives what follows from it.

use izar_common::id::ItemId;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::items::{ordered_after, retry_on_conflict};
use izar_state::items::{ItemKind, ProjectItem};
use izar_state::preconditions::CommandPrecondition;
use serde_json::{Map, Value};

use super::{DocumentMetadata, KnowledgeService, file_of};

/// The metadata of an original document, with its current attributes.
pub async fn current_metadata(
    knowledge_service: &KnowledgeService,
    original: &ProjectItem,
) -> Result<DocumentMetadata, Error> {
    DocumentMetadata::load(
        knowledge_service,
        original,
        newest_attributes(knowledge_service, original).as_ref(),
    )
    .await
}

/// The current attributes of an original, and the precondition for a change that is computed from them.
pub async fn read_attributes(
    knowledge_service: &KnowledgeService,
    original: &ProjectItem,
) -> Result<(Map<String, Value>, CommandPrecondition), Error> {
    let newest = newest_attributes(knowledge_service, original);
    let metadata = DocumentMetadata::load(knowledge_service, original, newest.as_ref()).await?;
    let precondition =
        CommandPrecondition::Attributes(original.qualified_id(), newest.map(|item| item.id));
    Ok((metadata.attributes, precondition))
}

/// Replaces all attributes of an original; with `previous`, only if it still has those. Nothing is parsed or embedded
/// again.
pub async fn set_attributes(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    original: &ProjectItem,
    previous: Option<&Map<String, Value>>,
    attributes: &Map<String, Value>,
) -> Result<(), Error> {
    let items = &knowledge_service.items;
    let attempt = || async {
        let (current, precondition) = read_attributes(knowledge_service, original).await?;
        if current == *attributes {
            return Ok(());
        }
        if previous.is_some_and(|previous| *previous != current) {
            return Err(Error::ConcurrentModification);
        }
        let item = items.new_item(caller, ItemKind::Attributes, original.lineage());
        let item = ordered_after(
            newest_attributes(knowledge_service, original)
                .as_ref()
                .unwrap_or(original),
            item,
        );
        items
            .put_if_unchanged(vec![precondition], item, attributes)
            .await
            .map(drop)
    };
    match previous {
        // Only the client can compute its change again.
        Some(_) => attempt().await,
        None => retry_on_conflict(attempt).await,
    }
}

/// Retires `old` as soon as `new` can be searched. Both are originals in one knowledge base.
pub async fn replace(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    old: &ProjectItem,
    new: &ProjectItem,
) -> Result<(), Error> {
    // This order keeps two documents from retiring each other.
    if new.id <= old.id {
        let message = "the file was in the knowledge base before the one that it is to replace; upload it again";
        return Err(Error::invalid("replaces", message));
    }
    let owners = [old.lineage(), vec![file_of(new), new.id]].concat();
    let item = knowledge_service
        .items
        .new_item(caller, ItemKind::Replacement, owners);
    knowledge_service.items.put(item, &(), &[]).await.map(drop)
}

/// Erases the files of all earlier versions in a knowledge base, except those that anything else needs. There can be
/// too many for one command, so this goes before the removal of the base, which can then be repeated.
pub async fn erase_earlier_versions(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    knowledge_base: &ProjectItem,
) -> Result<(), Error> {
    let state = knowledge_service.raft.state();
    let project = &knowledge_base.project;
    // Oldest first: below feature level 6, erasing a version erases only the documents before it, not their files.
    for id in state.read(|state| state.replacement_ids(knowledge_base)) {
        if let Some(file) = state.read(|state| state.file_left_by_replacement(project, id)) {
            match knowledge_service.items.remove(caller, file).await {
                Ok(()) | Err(Error::UnknownItem { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        tokio::task::consume_budget().await;
    }
    Ok(())
}

/// The files of the versions that an original has replaced, newest first.
pub fn replaced_files(knowledge_service: &KnowledgeService, original: &ProjectItem) -> Vec<ItemId> {
    let state = knowledge_service.raft.state();
    let versions = state.read(|state| state.earlier_versions(original));
    versions.iter().map(file_of).collect()
}

fn newest_attributes(
    knowledge_service: &KnowledgeService,
    original: &ProjectItem,
) -> Option<ProjectItem> {
    let state = knowledge_service.raft.state();
    state.read(|state| state.newest_attributes(original))
}
