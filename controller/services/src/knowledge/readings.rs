//! Reads a document again, for `izar knowledge reindex`.
//!
//! Items never change, and removing a document would erase the conversations that used it. So a new
//! reading is another [`Kind::Document`], which the original owns. It replaces the original in searches
//! once it has its passages, and goes wherever that goes. Clients only see originals.

use izar_common::id::ItemId;
use izar_common::wire::level;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_state::State;
use izar_state::command::Rejection;
use izar_state::items::{Class, Item, Kind};

use super::{Document, Knowledge, Store};

/// Raise it when the readers have improved so much that stored documents are worth reading again.
/// What version 0.1.0 stored has no edition, and keeps its texts and scores.
const EDITION: u16 = 1;

/// The edition of a new store. It has none while an older controller would search it differently.
pub fn edition(knowledge: &Knowledge) -> Option<u16> {
    (knowledge.raft.state().read(State::usable_level) >= level::SECOND).then_some(EDITION)
}

/// The edition of a document that is added to a store. It has none until an old store is reindexed.
pub async fn edition_in(knowledge: &Knowledge, store: &Item) -> Result<Option<u16>, Error> {
    let mut latest = knowledge.items.label::<Store>(store).await?.edition;
    let newest = |state: &State| state.owned(store, Class::Document).next_back();
    if latest.is_none()
        && let Some(newest) = knowledge.raft.state().read(newest)
    {
        latest = knowledge.items.label::<Document>(&newest).await?.edition;
    }
    Ok(latest.and(edition(knowledge)))
}

/// The document that a reading belongs to, which may be itself.
pub fn original_of(reading: &Item) -> ItemId {
    reading.owners.get(2).copied().unwrap_or(reading.id)
}

/// The passages of the reading that counts, or its failure.
pub fn ending(knowledge: &Knowledge, original: &Item) -> Option<Item> {
    knowledge
        .raft
        .state()
        .read(|state| state.ending(&state.current_reading(original)))
}

/// Begins a new reading, unless one of today's edition has succeeded or is under way.
pub async fn begin(knowledge: &Knowledge, caller: &Caller, original: &Item) -> Result<(), Error> {
    let Some(edition) = edition(knowledge) else {
        let too_low = Rejection::Level {
            needed: level::SECOND,
            level: level::FIRST,
        };
        return Err(Error::unsupported("reindex", &too_low.to_string()));
    };
    let readings = knowledge.items.owned(original, &Kind::Document);
    let newest = readings.last().unwrap_or(original);
    let mut label: Document = knowledge.items.label(newest).await?;
    let has_failed = knowledge
        .items
        .ending(newest)
        .is_some_and(|ending| ending.kind == Kind::Failure);
    if label.edition >= Some(edition) && !has_failed {
        return Ok(());
    }
    label.edition = Some(edition);
    let reading = knowledge
        .items
        .describe(caller, Kind::Document, original.lineage());
    knowledge.items.put(reading, &label, &[]).await.map(drop)
}
