//! What applying one log entry produces: replies, changed rows, texts, audit records, and row ids for the feeds to the
//! other site.

use bytes::Bytes;
use izar_common::clock::Hlc;
use izar_common::id::TenantId;
use izar_tables::{EncodedTableKey, RowJournal};
use serde::{Deserialize, Serialize};

use super::merkle;
use super::names::CrossSiteRowId;
use super::rejection::CommandRejection;
use super::rows::{self, EncodedRow, ReplicatedRow};
use super::text::{self, SealedText, SealedTextChange, SealedTextId};
use super::trail::{self, AuditRecord};
use crate::{AuditEvent, ReplicatedState};

/// The most stored rows that one entry removes, so that it takes only milliseconds. A context or an item is never
/// split. Tests need many batches.
pub(crate) const MAX_ROWS_REMOVED_PER_LOG_ENTRY: usize = if cfg!(test) { 4 } else { 200 };

/// A changed row: one element of the feed of changes.
///
/// A row's latest change replaces its earlier ones. So a reader that has all changes up to a log index needs only the
/// rows that changed after it, however often they did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowChange {
    /// Index of the log entry that made the change.
    pub log_index: u64,
    /// Later than the time of every earlier index, whatever the proposers' clocks said.
    pub time: Hlc,
    /// The row's key. A state on disk also reports the entries of its indexes this way.
    pub key: Vec<u8>,
    /// The row's new content as a frame; `None` if the row was deleted.
    pub value: Option<Vec<u8>>,
}

/// The result of applying one batch.
#[derive(Debug, Default)]
pub struct ApplyOutput {
    /// The batch was applied before, or its origin has restarted since: it had no effect.
    pub is_ignored: bool,
    /// One for each command, in order; none if the batch was ignored.
    pub replies: Vec<CommandReply>,
    pub changes: Vec<RowChange>,
    pub text_changes: Vec<text::SealedTextChange>,
    pub audit: trail::AuditFrameBuffer,
    /// Something happened that the link to the other site, or a client, is waiting for.
    pub wakes_partner_link: bool,
}

/// What must be written to disk: the changes of all entries since the last write, up to `applied_index`.
#[derive(Debug, Default)]
pub struct StateWriteBatch {
    pub applied_index: u64,
    pub changes: Vec<RowChange>,
    /// Audit records.
    pub audit: trail::AuditFrameBuffer,
}

/// What is collected while one batch is applied.
pub(crate) struct ApplyJournal {
    /// The proposer's wall clock.
    pub proposed_at: Hlc,
    pub index: u64,
    /// The time of this batch's changes.
    pub change_time: Hlc,
    pub config_changed: bool,
    /// What is left of [`MAX_ROWS_REMOVED_PER_LOG_ENTRY`] for erasures.
    pub removal_budget: usize,
    /// Changes to the feeds for the other site; `None` without a partner.
    pub feed_updates: Option<Vec<ReplicationFeedRowChange>>,
    pub output: ApplyOutput,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReply {
    Done,
    Rejected(CommandRejection),
}

/// What a batch does to a feed for the other site.
#[derive(Debug, PartialEq)]
pub(crate) enum ReplicationFeedRowChange {
    MoveToEnd(CrossSiteRowId),
    Remove(CrossSiteRowId),
}

impl ApplyOutput {
    /// Reserves capacity for what the commands of turns produce, so that the lock is not held for reallocations.
    pub(crate) fn reserve(&mut self, commands: usize) {
        self.replies.reserve(commands);
        self.changes.reserve(8 * commands);
        self.audit.reserve(commands);
    }
}

impl ApplyJournal {
    /// `latest` is the time of the previous changes.
    pub(crate) fn new(index: u64, proposed_at: Hlc, latest: Hlc) -> Self {
        Self {
            proposed_at,
            index,
            // A proposer's clock may be behind those of others.
            change_time: proposed_at.max(Hlc(latest.0 + 1)),
            config_changed: false,
            removal_budget: MAX_ROWS_REMOVED_PER_LOG_ENTRY,
            feed_updates: None,
            output: ApplyOutput::default(),
        }
    }

    pub(crate) fn spend_removal_budget(&mut self, rows: usize) {
        self.removal_budget = self.removal_budget.saturating_sub(rows);
    }

    /// Puts a new or changed row into the feed.
    pub(crate) fn save<T: ReplicatedRow>(&mut self, item: &T) {
        let EncodedRow { key, value } = EncodedRow::encode(item);
        self.record_change::<T>(key, Some(value));
    }

    /// Puts the deletion of a row into the feed.
    pub(crate) fn delete<T: ReplicatedRow>(&mut self, item: &T) {
        self.record_change::<T>(rows::key(item), None);
    }

    pub(crate) fn record_change<T: ReplicatedRow>(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.config_changed |= T::IS_CONFIG_ROW;
        self.push_change(row, value);
    }

    pub(crate) fn push_change(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.output.changes.push(RowChange {
            log_index: self.index,
            time: self.change_time,
            key,
            value,
        });
    }

    /// Moves a row to the end of its feed for the other site, if there is a partner.
    pub(crate) fn queue_for_partner(&mut self, row_id: impl Into<CrossSiteRowId>) {
        if let Some(moves) = &mut self.feed_updates {
            moves.push(ReplicationFeedRowChange::MoveToEnd(row_id.into()));
        }
    }

    /// Takes a deleted row out of its feed.
    pub(crate) fn unqueue_for_partner(&mut self, row_id: impl Into<CrossSiteRowId>) {
        if let Some(moves) = &mut self.feed_updates {
            moves.push(ReplicationFeedRowChange::Remove(row_id.into()));
        }
    }

    pub(crate) fn put_text(&mut self, tenant: &TenantId, id: SealedTextId, sealed: &[u8]) {
        let tenant = tenant.clone();
        let sealed = Bytes::copy_from_slice(sealed);
        self.output
            .text_changes
            .push(SealedTextChange::Put(SealedText { tenant, id, sealed }));
    }

    pub(crate) fn expect_text(&mut self, tenant: &TenantId, id: SealedTextId) {
        self.output
            .text_changes
            .push(SealedTextChange::Expect(tenant.clone(), id));
    }

    pub(crate) fn erase_text(&mut self, id: SealedTextId) {
        self.output.text_changes.push(SealedTextChange::Erase(id));
    }
}

impl ReplicatedState {
    /// Writes an event into the audit trail.
    pub(crate) fn audit(&mut self, journal: &mut ApplyJournal, event: AuditEvent) {
        let frame = journal.output.audit.push(&AuditRecord {
            site: self.head.site.clone(),
            seq: self.audit_seq() + 1,
            at: journal.proposed_at,
            what: event,
        });
        self.head
            .audit
            .written
            .push(merkle::leaf_hash(frame.payload()));
    }
}

impl<T: ReplicatedRow> RowJournal<T> for ApplyJournal {
    fn record_save(&mut self, item: &T) -> (EncodedTableKey, bytes::Bytes) {
        let EncodedRow { key, value } = EncodedRow::encode(item);
        self.record_change::<T>(key.clone(), Some(value.clone()));
        (EncodedTableKey(key), value.into())
    }

    fn record_delete(&mut self, item: &T) -> EncodedTableKey {
        self.delete(item);
        EncodedTableKey(rows::key(item))
    }
}
