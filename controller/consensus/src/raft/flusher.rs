//! The thread that flushes the state to disk, shortly after the applier has changed it in memory.
//!
//! Two rules keep log and state consistent at every start, `applied ≤ commit ≤ last entry`. The persisted commit index
//! must cover an entry before the state on disk may contain it. And only entries that the state on disk contains may be
//! compacted.

mod queue;

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use izar_common::watchdog::WatchdogHandle;
use izar_disk::{StateStore, StateWriteBatch};
use izar_state::base::text::SealedTextChange;
use izar_state::site_date::AuditTrailStart;
use izar_state::{ReplicatedConfig, SharedReplicatedState};
use tokio::sync::watch;

use super::abort_process;
use super::inbox::RaftInbox;
use super::log_writer::PersistedCommitIndex;
use super::state_digests::StateDigests;
use crate::texts;
pub use queue::{FlushQueueReceiver, FlushQueueSender, flush_queue};

/// Changes are flushed after this time. The log replays whatever a crash loses, so this only limits how long the replay
/// takes.
const STATE_FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// Changes are flushed earlier if they reach this size.
const STATE_FLUSH_THRESHOLD_BYTES: usize = 4 << 20;
/// How long the log writer may take to persist the commit index before the flusher warns and requests it again.
const COMMIT_PERSIST_WARNING_DELAY: Duration = Duration::from_secs(5);

/// The changes from applying one or more consecutive entries, on their way to disk.
#[derive(Debug, Default)]
pub struct UnflushedAppliedChanges {
    pub write_batch: StateWriteBatch,
    pub text_changes: Vec<SealedTextChange>,
    /// Index through which the log may be compacted, from the last applied `CompactLog` or `PurgeLog`.
    pub compactable_index: u64,
    /// Index through which entries must leave no trace in the log file.
    pub secure_purge_index: u64,
    /// How much of the audit trail has expired.
    pub audit_start: Option<AuditTrailStart>,
    /// The last entry is an audit checkpoint, at which members compare their rows.
    pub is_audit_checkpoint: bool,
}

/// How often an idle flusher checks whether a tenant's storage has come back, or texts need repair.
const TEXT_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the flusher thread, and the channels on which it publishes.
pub struct StateFlusher {
    pub store: StateStore,
    pub text_writer: texts::SealedTextStoreWriter,
    pub state: SharedReplicatedState,
    pub config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub inbox: Arc<RaftInbox>,
    pub persisted_commit: Arc<PersistedCommitIndex>,
    /// Publishes the applied index of the state on disk.
    pub flushed_index: watch::Sender<u64>,
    pub state_digests: watch::Sender<StateDigests>,
}

impl StateFlusher {
    /// Flushes changes until the applier closes the queue; then everything is on disk.
    pub fn run(mut self, flush_queue: &FlushQueueReceiver) {
        // The name of the flusher's thread, as logs show it.
        let watchdog = WatchdogHandle::new("state-keep");
        let mut flush_interval = STATE_FLUSH_INTERVAL;
        let mut idle_timeout = Duration::ZERO;
        // Where the audit trail begins according to the flushed state, and according to this disk's files.
        let mut target_audit_start = None;
        let mut disk_audit_start = None;
        loop {
            let first_changes = match flush_queue.recv_timeout(idle_timeout) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            watchdog.begin_work();
            if let Err(error) = self.store.check_intact() {
                abort_process("read the state", &error);
            }
            let last_changes = first_changes.map(|first_changes| {
                self.buffer_until_due(first_changes, flush_queue, flush_interval)
            });
            if let Some(applied_index) = self.store.pending_applied_index() {
                wait_for_persisted_commit(applied_index, &self.inbox, &self.persisted_commit);
            }

            let is_moving_texts = self
                .flush_texts()
                .unwrap_or_else(|error| abort_process("store texts", &error));
            idle_timeout = if is_moving_texts {
                Duration::ZERO
            } else {
                TEXT_MAINTENANCE_INTERVAL
            };
            if let Some(last_changes) = last_changes {
                self.flush_state(&last_changes);
                flush_interval = STATE_FLUSH_INTERVAL * self.store.flush_interval_factor();
                target_audit_start = last_changes.audit_start;
            }
            if target_audit_start != disk_audit_start
                && target_audit_start.is_some_and(|target| self.expire_audit_segments(target))
            {
                disk_audit_start = target_audit_start;
            }
            watchdog.clear_deadline();
        }
    }

    /// Buffers changes until a flush is due. Returns the last ones, of which only the indices and flags are left.
    fn buffer_until_due(
        &mut self,
        mut changes: UnflushedAppliedChanges,
        flush_queue: &FlushQueueReceiver,
        flush_interval: Duration,
    ) -> UnflushedAppliedChanges {
        let deadline = Instant::now() + flush_interval;
        loop {
            self.store.put(std::mem::take(&mut changes.write_batch));
            changes
                .text_changes
                .drain(..)
                .try_for_each(|change| self.text_writer.apply(change))
                .unwrap_or_else(|error| abort_process("store texts", &error));
            if changes.is_audit_checkpoint
                || self.store.pending_bytes() >= STATE_FLUSH_THRESHOLD_BYTES
                || self.text_writer.needs_flush()
            {
                return changes;
            }
            match flush_queue.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(next) => changes = next,
                Err(_) => return changes,
            }
        }
    }

    /// Returns whether texts are being moved.
    fn flush_texts(&mut self) -> anyhow::Result<bool> {
        let config = self.config.borrow().clone();
        let is_moving_texts = self.text_writer.maintenance_step(&config)?;
        self.text_writer.flush(&config)?;
        Ok(is_moving_texts)
    }

    fn flush_state(&mut self, last_changes: &UnflushedAppliedChanges) {
        let applied_index = self
            .store
            .pending_applied_index()
            .expect("changes were just buffered");
        match self.store.flush().and_then(|()| self.store.row_snapshot()) {
            Ok(snapshot) => self
                .state
                .write(|state| snapshot.drop_flushed_changes(state)),
            Err(error) => abort_process("make the state durable", &error),
        }
        self.state_digests.send_modify(|state_digests| {
            state_digests.record_flush(
                self.store.flushed_digest(),
                last_changes.is_audit_checkpoint,
            )
        });
        self.flushed_index.send_replace(applied_index);
        self.inbox.request_compaction(
            last_changes.compactable_index.min(applied_index),
            last_changes.secure_purge_index,
        );
    }

    /// Removes the audit segments that have expired. Returns false while they are being read.
    fn expire_audit_segments(&mut self, audit_start: AuditTrailStart) -> bool {
        match self.store.expire_audit_segments(audit_start.segment) {
            Ok(None) => return false,
            Ok(Some(0)) => {}
            Ok(Some(segments)) => log::info!(segments; "removed expired audit segments"),
            Err(error) => abort_process("remove old audit segments", &error),
        }
        let first_record = self
            .store
            .reader()
            .audit_trail()
            .and_then(|trail| trail.first_record_seq());
        self.state_digests.send_modify(|state_digests| {
            state_digests.first_record = first_record.ok();
            state_digests.expired_records = audit_start.expired;
        });
        true
    }
}

/// Blocks until the commit index in the log on disk has reached `applied_index`.
fn wait_for_persisted_commit(
    applied_index: u64,
    inbox: &RaftInbox,
    persisted_commit: &PersistedCommitIndex,
) {
    while !persisted_commit.wait_for(applied_index, Duration::ZERO) {
        inbox.request_commit_persist();
        // Waits twice, for half the timeout each. A pause of the whole process uses up only the current half, so the
        // log writer still gets the other half before its disk is blamed.
        if !(0..2)
            .any(|_| persisted_commit.wait_for(applied_index, COMMIT_PERSIST_WARNING_DELAY / 2))
        {
            log::warn!(applied = applied_index; "the log is slow to record the commit index");
        }
    }
}
