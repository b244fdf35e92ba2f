//! What applying one entry produces: replies, changed rows, texts, audit records, and names for the
//! other site's feeds.

use bytes::Bytes;
use izar_common::clock::Hlc;
use izar_common::id::TenantId;
use izar_tables as bulk;
use serde::{Deserialize, Serialize};

use super::merkle;
use super::names::Name;
use super::rejection::Rejection;
use super::rows::{self, Replicated, Row};
use super::text::{self, Text, TextChange, TextId};
use super::trail::{self, Record};
use crate::{Event, State};

/// The stored rows that one entry removes, so that it takes only milliseconds. A context or an item is
/// never split. Tests need many batches.
pub(crate) const BATCH: usize = if cfg!(test) { 4 } else { 200 };

/// A row that became different: one element of the feed of changes.
///
/// A row's latest change replaces its earlier ones. So a reader that has all changes up to a
/// position needs only the rows that changed after it, however often they did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Index of the log entry that made the change.
    pub position: u64,
    /// Later than the time of every earlier position, whatever the proposers' clocks said.
    pub time: Hlc,
    /// The row's key. A state on disk also reports the entries of its indexes this way.
    pub row: Vec<u8>,
    /// The row's new content as a frame; `None` if the row was deleted.
    pub value: Option<Vec<u8>>,
}

/// The result of one batch.
#[derive(Debug, Default)]
pub struct Applied {
    /// The batch was applied before, or its origin has restarted since: it had no effect.
    pub ignored: bool,
    /// One for each command, in order; none if the batch was ignored.
    pub replies: Vec<Reply>,
    pub changes: Vec<Change>,
    pub texts: Vec<text::TextChange>,
    pub audit: trail::Frames,
    /// Something happened that the link to the other site, or a client, is waiting for.
    pub wakes_link: bool,
}

/// The changes of all entries up to `applied` since the last write.
#[derive(Debug, Default)]
pub struct Write {
    pub applied: u64,
    pub changes: Vec<Change>,
    /// Audit records.
    pub audit: trail::Frames,
}

/// What is collected while one batch is applied.
pub(crate) struct Step {
    /// The proposer's time of day.
    pub at: Hlc,
    pub index: u64,
    /// The time of this step's changes.
    pub time: Hlc,
    pub config_changed: bool,
    /// What is left of [`BATCH`] for erasures.
    pub budget: usize,
    /// Changes to the feeds for the other site; `None` without a partner.
    pub moves: Option<Vec<Move>>,
    pub applied: Applied,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Rejected(Rejection),
}

/// What a step does to a feed.
#[derive(Debug, PartialEq)]
pub(crate) enum Move {
    ToEnd(Name),
    Out(Name),
}

impl Applied {
    /// Makes room for what the commands of turns produce, so that the lock is not held for copying.
    pub(crate) fn reserve(&mut self, commands: usize) {
        self.replies.reserve(commands);
        self.changes.reserve(8 * commands);
        self.audit.reserve(commands);
    }
}

impl Step {
    /// `latest` is the time of the changes before.
    pub(crate) fn new(index: u64, at: Hlc, latest: Hlc) -> Self {
        Self {
            at,
            index,
            // A proposer's clock may be behind those of others.
            time: at.max(Hlc(latest.0 + 1)),
            config_changed: false,
            budget: BATCH,
            moves: None,
            applied: Applied::default(),
        }
    }

    pub(crate) fn spend(&mut self, rows: usize) {
        self.budget = self.budget.saturating_sub(rows);
    }

    /// Puts a new or changed row into the feed.
    pub(crate) fn save<T: Replicated>(&mut self, item: &T) {
        let Row { key, value } = Row::of(item);
        self.change::<T>(key, Some(value));
    }

    /// Puts the deletion of a row into the feed.
    pub(crate) fn delete<T: Replicated>(&mut self, item: &T) {
        self.change::<T>(rows::key(item), None);
    }

    pub(crate) fn change<T: Replicated>(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.config_changed |= T::IS_CONFIG;
        self.push(row, value);
    }

    pub(crate) fn push(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.applied.changes.push(Change {
            position: self.index,
            time: self.time,
            row,
            value,
        });
    }

    /// Moves a row to the end of its feed, if there is a partner.
    pub(crate) fn send(&mut self, name: impl Into<Name>) {
        if let Some(moves) = &mut self.moves {
            moves.push(Move::ToEnd(name.into()));
        }
    }

    /// Takes a deleted row out of its feed.
    pub(crate) fn unsend(&mut self, name: impl Into<Name>) {
        if let Some(moves) = &mut self.moves {
            moves.push(Move::Out(name.into()));
        }
    }

    pub(crate) fn put_text(&mut self, tenant: &TenantId, id: TextId, sealed: &[u8]) {
        let (tenant, sealed) = (tenant.clone(), Bytes::copy_from_slice(sealed));
        self.applied
            .texts
            .push(TextChange::Put(Text { tenant, id, sealed }));
    }

    pub(crate) fn expect_text(&mut self, tenant: &TenantId, id: TextId) {
        self.applied
            .texts
            .push(TextChange::Expect(tenant.clone(), id));
    }

    pub(crate) fn erase_text(&mut self, id: TextId) {
        self.applied.texts.push(TextChange::Erase(id));
    }
}

impl State {
    /// Writes an event into the audit trail.
    pub(crate) fn audit(&mut self, step: &mut Step, event: Event) {
        let frame = step.applied.audit.push(&Record {
            site: self.head.site.clone(),
            seq: self.audit_seq() + 1,
            at: step.at,
            what: event,
        });
        self.head.audit.written.push(merkle::leaf(frame.payload()));
    }
}

impl<T: Replicated> bulk::Journal<T> for Step {
    fn saved(&mut self, item: &T) -> (bulk::Key, bytes::Bytes) {
        let Row { key, value } = Row::of(item);
        self.change::<T>(key.clone(), Some(value.clone()));
        (bulk::Key(key), value.into())
    }

    fn deleted(&mut self, item: &T) -> bulk::Key {
        self.delete(item);
        bulk::Key(rows::key(item))
    }
}
