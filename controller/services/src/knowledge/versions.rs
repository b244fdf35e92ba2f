//! Changes a document: gives it other attributes, or a successor. Items never change, so each change is
//! another item, and `state/items/stores` derives what follows from it.

use izar_common::id::ItemId;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::{following, repeating};
use izar_state::expected::Expected;
use izar_state::items::{Item, Kind};
use serde_json::{Map, Value};

use super::{Document, Knowledge, file_of};

/// The label of an original, with its current attributes.
pub async fn label(knowledge: &Knowledge, original: &Item) -> Result<Document, Error> {
    Document::of(knowledge, original, newest(knowledge, original).as_ref()).await
}

/// The current attributes of an original, and what a change that is computed from them expects.
pub async fn read_attributes(
    knowledge: &Knowledge,
    original: &Item,
) -> Result<(Map<String, Value>, Expected), Error> {
    let newest = newest(knowledge, original);
    let label = Document::of(knowledge, original, newest.as_ref()).await?;
    let expected = Expected::Attributes(original.name(), newest.map(|item| item.id));
    Ok((label.attributes, expected))
}

/// Replaces all attributes of an original; with `was`, only if it still has those. Nothing is read or embedded again.
pub async fn set_attributes(
    knowledge: &Knowledge,
    caller: &Caller,
    original: &Item,
    was: Option<&Map<String, Value>>,
    attributes: &Map<String, Value>,
) -> Result<(), Error> {
    let items = &knowledge.items;
    items.check_level("attributes", Kind::Attributes.level())?;
    let attempt = || async {
        let (current, expected) = read_attributes(knowledge, original).await?;
        if current == *attributes {
            return Ok(());
        }
        if was.is_some_and(|was| *was != current) {
            return Err(Error::ChangedMeanwhile);
        }
        let item = items.describe(caller, Kind::Attributes, original.lineage());
        let item = following(
            newest(knowledge, original).as_ref().unwrap_or(original),
            item,
        );
        items
            .put_if(vec![expected], item, attributes)
            .await
            .map(drop)
    };
    match was {
        // Only the client can compute its change again.
        Some(_) => attempt().await,
        None => repeating(attempt).await,
    }
}

/// Retires `old` as soon as `new` can be searched. Both are originals in one store.
pub async fn replace(
    knowledge: &Knowledge,
    caller: &Caller,
    old: &Item,
    new: &Item,
) -> Result<(), Error> {
    // So no two documents can retire each other.
    if new.id <= old.id {
        let message = "the file was in the knowledge base before the one that it is to replace; upload it again";
        return Err(Error::invalid("replaces", message));
    }
    let owners = [old.lineage(), vec![file_of(new), new.id]].concat();
    let item = knowledge.items.describe(caller, Kind::Replacement, owners);
    knowledge.items.put(item, &(), &[]).await.map(drop)
}

/// The files of the versions that an original has replaced, newest first.
pub fn replaced_files(knowledge: &Knowledge, original: &Item) -> Vec<ItemId> {
    let state = knowledge.raft.state();
    let versions = state.read(|state| state.earlier_versions(original));
    versions.iter().map(file_of).collect()
}

fn newest(knowledge: &Knowledge, original: &Item) -> Option<Item> {
    let state = knowledge.raft.state();
    state.read(|state| state.newest_attributes(original))
}
