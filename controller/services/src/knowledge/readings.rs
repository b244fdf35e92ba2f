//! Reads a document again, with newer readers or for another model, for `izar knowledge reindex`.
//!
//! Items never change, and removing a document would erase the conversations that used it. So a new
//! reading is another [`Kind::Document`], which the original owns. It replaces the original in searches
//! once it has its passages, and goes wherever that goes. Clients only see originals.

use izar_common::id::ItemId;
use izar_common::wire::level;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::following;
use izar_state::State;
use izar_state::items::{Class, Item, Kind};

use super::{Base, Document, Knowledge, Outcome, Store};

/// The feature level of each edition, newest first. Add one when the readers have improved so much that stored
/// documents are worth reading again. What version 0.1.0 stored has no edition, and keeps its texts and scores.
const EDITIONS: [(u16, u16); 3] = [
    (level::FOURTH, WITH_SUBJECTS),
    (level::THIRD, 2),
    (level::SECOND, 1),
];

/// From this edition on, a passage knows its document and its record.
pub(super) const WITH_SUBJECTS: u16 = 3;

/// Earlier editions may have misread tables, so their documents ask for `reindex`. Later ones only gain from it.
const SOUND: u16 = 2;

/// The edition of a new store: the newest one that every controller can read and search.
pub fn edition(knowledge: &Knowledge) -> Option<u16> {
    let level = knowledge.raft.state().read(State::usable_level);
    let usable = EDITIONS.iter().find(|(needed, _)| level >= *needed);
    usable.map(|(_, edition)| *edition)
}

/// The edition below which a document needs `reindex`.
pub(super) fn needed_edition(knowledge: &Knowledge) -> Option<u16> {
    edition(knowledge).min(Some(SOUND))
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

/// Whether the reading that counts should be repeated.
pub async fn needs_repeating(
    knowledge: &Knowledge,
    base: &Base,
    original: &Item,
) -> Result<bool, Error> {
    let reading = knowledge
        .raft
        .state()
        .read(|state| state.current_reading(original));
    is_outdated(knowledge, base, &reading, needed_edition(knowledge)).await
}

/// Whether a reading is of an edition before `least`, or has the vectors of an earlier model.
pub(super) async fn is_outdated(
    knowledge: &Knowledge,
    base: &Base,
    reading: &Item,
    least: Option<u16>,
) -> Result<bool, Error> {
    let label: Document = knowledge.items.label(reading).await?;
    let passages = knowledge
        .items
        .ending(reading)
        .filter(|item| item.kind == Kind::Passages);
    Ok(match passages {
        _ if label.edition < least => true,
        Some(passages) => Outcome::of(knowledge, &passages).await?.space != base.space,
        None => false,
    })
}

/// Begins a new reading, unless an up-to-date one has succeeded or is under way.
pub async fn begin(
    knowledge: &Knowledge,
    caller: &Caller,
    base: &Base,
    original: &Item,
) -> Result<(), Error> {
    let items = &knowledge.items;
    items.check_level("reindex", level::SECOND)?;
    let readings = items.owned(original, &Kind::Document);
    let newest = readings.last().unwrap_or(original);
    let has_failed = items
        .ending(newest)
        .is_some_and(|ending| ending.kind == Kind::Failure);
    if !has_failed && !is_outdated(knowledge, base, newest, edition(knowledge)).await? {
        return Ok(());
    }
    let label = Document {
        edition: edition(knowledge),
        ..items.label(newest).await?
    };
    let reading = items.describe(caller, Kind::Document, original.lineage());
    items
        .put(following(newest, reading), &label, &[])
        .await
        .map(drop)
}
