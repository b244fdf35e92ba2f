//! Changes a document: gives it other attributes, or a successor. Items never change, so each change is
//! another item, and `state/items/stores` derives what follows from it.

use izar_common::id::ItemId;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::following;
use izar_state::items::{Item, Kind};
use serde_json::{Map, Value};

use super::{Document, Knowledge, file_of};

/// The label of an original, with its current attributes.
pub async fn label(knowledge: &Knowledge, original: &Item) -> Result<Document, Error> {
    Document::of(knowledge, original, newest(knowledge, original).as_ref()).await
}

/// Replaces all attributes of an original. Nothing is read or embedded again.
pub async fn set_attributes(
    knowledge: &Knowledge,
    caller: &Caller,
    original: &Item,
    attributes: &Map<String, Value>,
) -> Result<(), Error> {
    let items = &knowledge.items;
    items.check_level("attributes", Kind::Attributes.level())?;
    if label(knowledge, original).await?.attributes == *attributes {
        return Ok(());
    }
    let item = items.describe(caller, Kind::Attributes, original.lineage());
    let item = following(
        newest(knowledge, original).as_ref().unwrap_or(original),
        item,
    );
    items.put(item, attributes, &[]).await.map(drop)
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
