//! The names that wait in the feeds. They are on disk, because the partner can be away for weeks.

use izar_common::wire::{self, Wire};
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::names::Name;
use crate::base::rows::{self, Replicated};
use crate::bulk::{self, Bulk, Index, Key};
use crate::partner::Feed;

/// A name in its feed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queued {
    pub name: Name,
    pub position: u64,
}

impl State {
    /// The rows that the partner has not acknowledged, oldest first.
    pub fn unacknowledged(&self, feed: Feed) -> impl Iterator<Item = Name> {
        // Starting after what is acknowledged skips the deletions in the overlay.
        let done = self.partner().map_or(0, |it| it.feed(feed).acknowledged);
        self.queued(feed, done).map(|queued| queued.name)
    }

    /// How many they are. All that have yet to enter the feed after a pairing count as one.
    pub fn unacknowledged_count(&self, feed: Feed) -> usize {
        queue_length(&self.bulk, feed) + usize::from(self.is_filling(feed))
    }

    /// How many of them are erasures.
    pub fn unacknowledged_erasures(&self) -> usize {
        let queued = self.bulk.count(&counter(Feed::Decisions, true));
        queued as usize + usize::from(self.is_filling(Feed::Decisions))
    }

    /// How many texts could not be read when they were due, and one of them.
    pub fn unread_texts(&self) -> Option<(u64, Name)> {
        let example = self.queued_variant("Text").next()?;
        Some((self.bulk.count(&counter(Feed::Texts, true)), example))
    }

    /// Whether a partner exists that may lack the latest change of a row.
    pub fn is_unacknowledged(&self, name: &Name) -> bool {
        self.partner().is_some_and(|partner| {
            partner.lives().is_none()
                || self.bulk.has(&key(name))
                || (matches!(name, Name::Erasure(_) | Name::Part(..))
                    && self.is_filling(name.feed()))
        })
    }

    pub(super) fn queued(&self, feed: Feed, after: u64) -> impl Iterator<Item = Queued> {
        let span = positions(feed).all().after(positions(feed).number(after));
        let entries = self.bulk.entries(span);
        entries.map(|entry| bulk::decode(&entry.value))
    }

    /// The queued names of one variant of [`Name`], with which their ids begin.
    pub(super) fn queued_variant(&self, variant: &str) -> impl Iterator<Item = Name> + use<'_> {
        let ids = Key::row::<Queued>().bytes(format!("{{\"{variant}\":").as_bytes());
        self.bulk.rows(ids.all()).map(|queued: Queued| queued.name)
    }
}

pub(super) fn queue_length(bulk: &Bulk, feed: Feed) -> usize {
    (bulk.count(&counter(feed, false)) + bulk.count(&counter(feed, true))) as usize
}

/// Gives a name its new position.
pub(super) fn enqueue(bulk: &mut Bulk, step: &mut Step, queued: &Queued) {
    if let Some(old) = bulk.get(&key(&queued.name)) {
        index_queued(bulk, &old, -1);
    }
    bulk.save(step, queued);
    index_queued(bulk, queued, 1);
}

pub(super) fn dequeue(bulk: &mut Bulk, step: &mut Step, name: &Name) {
    if let Some(queued) = bulk.get::<Queued>(&key(name)) {
        bulk.delete(step, &queued);
        index_queued(bulk, &queued, -1);
    }
}

/// Removes the names whose positions are above `after`, up to `through`.
pub(super) fn dequeue_range(
    bulk: &mut Bulk,
    step: &mut Step,
    feed: Feed,
    after: u64,
    through: u64,
) {
    let at = |position| positions(feed).number(position);
    let span = positions(feed).all().after(at(after)).through(at(through));
    for queued in bulk.rows(span).collect::<Vec<Queued>>() {
        bulk.delete(step, &queued);
        index_queued(bulk, &queued, -1);
    }
}

fn index_queued(bulk: &mut Bulk, queued: &Queued, sign: i64) {
    let feed = queued.name.feed();
    let is_reported = matches!(queued.name, Name::Erasure(_) | Name::Text(..));
    bulk.add(counter(feed, is_reported), sign);
    let key = positions(feed).number(queued.position);
    match sign > 0 {
        true => bulk.set(key, &wire::to_bytes(queued)),
        false => bulk.unset(key),
    }
}

fn key(name: &Name) -> Key {
    Key::row::<Queued>().bytes(&rows::json_id(name))
}

fn positions(feed: Feed) -> Key {
    Index::Feed.key().bytes(&[feed as u8])
}

/// Erasures and unread texts are reported to operators, so they are counted apart.
fn counter(feed: Feed, is_reported: bool) -> Key {
    Index::Queued.key().bytes(&[feed as u8, is_reported.into()])
}

impl Wire for Queued {
    const TYPE: u16 = rows::FIRST_TYPE + 24;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Queued {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.name)
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        index_queued(&mut state.bulk, &self, 1);
        Ok(())
    }
}
