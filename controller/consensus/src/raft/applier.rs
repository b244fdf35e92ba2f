//! The thread that applies committed entries to the state machine. Only it changes the state.
//!
//! The changes are in memory and the log is on a quorum of disks, so callers get their reply as soon as an entry is
//! applied. `flusher` writes the changes to disk afterwards, together with their applied index.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail, ensure};
use izar_common::clock::HybridClock;
use izar_common::id::NodeId;
use izar_common::watchdog::WatchdogHandle;
use izar_common::wire;
use izar_disk::StateWriteBatch;
use izar_state::audit::AuditFrameBuffer;
use izar_state::base::merkle::MerkleFrontier;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{CommandBatch, CommandReply, ControllerIncarnation};
use izar_state::{ReplicatedConfig, SharedReplicatedState};
use raft::eraftpb::{Entry, EntryType};
use tokio::sync::watch;

use super::abort_process;
use super::audit_tail::AuditTail;
use super::disk_space::DiskSpaceTracker;
use super::flusher::{self, UnflushedAppliedChanges};
use super::inbox::RaftInbox;
use super::proposer::InFlightProposalBatches;
use super::rollback::{DiskRollbackRecovery, last_known_incarnation};
use super::state_digests::{RecentAuditTrees, StateDigests, signed_tree};
use crate::texts::SealedTextStore;

/// Vectors of committed entries that may wait for the applier, 4 MiB each at most. When the queue is full, the raft
/// loop waits: a node whose state is that far behind would be a poor leader.
pub const APPLY_QUEUE_CAPACITY: usize = 64;
/// Entries that are applied under one write lock of the state. Readers wait that long, a few milliseconds at most.
const MAX_ENTRIES_APPLIED_PER_STATE_LOCK: usize = 16;

static APPLY_OBSERVER: OnceLock<fn(&CommandBatch, &[CommandReply])> = OnceLock::new();

/// Passes every batch that this process applies from now on to `observer`. The simulation uses this to count commands.
pub fn set_apply_observer(observer: fn(&CommandBatch, &[CommandReply])) {
    APPLY_OBSERVER.get_or_init(|| observer);
}

/// A committed log entry, ready to be applied.
struct DecodedEntry {
    index: u64,
    /// `None` for the empty entry of a new leader.
    batch: Option<CommandBatch>,
}

/// The state of the apply thread, and the channels on which it publishes.
#[derive(Debug)]
pub struct EntryApplier {
    pub state: SharedReplicatedState,
    pub text_store: SealedTextStore,
    pub audit_tail: Arc<AuditTail>,
    pub config: watch::Sender<Arc<ReplicatedConfig>>,
    pub applied_index: watch::Sender<u64>,
    pub in_flight: Arc<InFlightProposalBatches>,
    pub origin: ControllerIncarnation,
    pub rollback_recovery: Arc<DiskRollbackRecovery>,
    pub disk_space: Arc<DiskSpaceTracker>,
    pub clock: Arc<HybridClock>,
    pub inbox: Arc<RaftInbox>,
    pub program_version: ProgramVersion,
    pub audit_trees: RecentAuditTrees,
    pub state_digests: watch::Sender<StateDigests>,
}

impl EntryApplier {
    /// Applies entries until the raft loop closes the queue.
    pub fn run(
        mut self,
        apply_queue: &Receiver<Vec<Entry>>,
        flush_queue: &flusher::FlushQueueSender,
    ) {
        let watchdog = WatchdogHandle::new("raft-apply");
        while let Ok(entries) = apply_queue.recv() {
            watchdog.begin_work();
            for entries in entries.chunks(MAX_ENTRIES_APPLIED_PER_STATE_LOCK) {
                let decoded = entries.iter().map(|entry| {
                    Ok(DecodedEntry {
                        index: entry.index,
                        batch: decode_batch(entry)?,
                    })
                });
                let decoded: Vec<DecodedEntry> = decoded
                    .collect::<anyhow::Result<_>>()
                    .unwrap_or_else(|error| abort_process("apply an entry", &error));
                for (entry, DecodedEntry { index, batch }) in entries.iter().zip(&decoded) {
                    self.disk_space
                        .record_applied(*index, entry.data.len() as u64);
                    if batch
                        .as_ref()
                        .is_some_and(|batch| self.proves_disk_rollback(entry, batch))
                    {
                        self.rollback_recovery.report_evidence(format!(
                            "entry {index} is from this controller, which does not remember it"
                        ));
                    }
                }
                // An audit checkpoint ends its `UnflushedAppliedChanges`, so that all members flush at its index.
                for entries in decoded.split_inclusive(|entry| audit_checkpoint_of(entry).is_some())
                {
                    let applied_batch = self
                        .apply(entries)
                        .unwrap_or_else(|error| abort_process("apply an entry", &error));
                    let applied_index = applied_batch.write_batch.applied_index;
                    self.applied_index.send_replace(applied_index);
                    self.inbox.report_applied(applied_index);
                    if flush_queue.send(applied_batch).is_err() {
                        return;
                    }
                }
            }
            watchdog.clear_deadline();
        }
    }

    /// Whether a batch comes from another process with this incarnation number, which proves a rollback of the data
    /// directory. Its replies must reach no caller.
    fn proves_disk_rollback(&self, entry: &Entry, batch: &CommandBatch) -> bool {
        let frame = match entry.entry_type {
            EntryType::EntryNormal => &entry.data,
            _ => &entry.context,
        };
        batch.origin == self.origin && !self.in_flight.may_have_sent(batch.seq, frame)
    }

    /// Applies one or more entries, replies to the callers that wait for them, and returns the changes for the flusher.
    fn apply(&mut self, entries: &[DecodedEntry]) -> anyhow::Result<UnflushedAppliedChanges> {
        let mut results = Vec::with_capacity(entries.len());
        let mut partner_acknowledged_audit_seq = None;
        let mut known_incarnation = 0;
        let (compactable_index, secure_purge_index, audit_start, changed_config, level) =
            self.state.write(|state| {
                let old_config_index = state.config_index();
                for DecodedEntry { index, batch } in entries {
                    self.audit_trees.record(&state.audit_progress().written);
                    match batch {
                        Some(batch) => results.push((batch, state.apply(*index, batch))),
                        None => state.advance_applied_index(*index),
                    }
                }
                // Under the lock, so that no reader finds an exchange without its text.
                for (_, result) in &results {
                    self.text_store.stage(&result.text_changes);
                }
                known_incarnation = last_known_incarnation(state, &self.origin.node);
                partner_acknowledged_audit_seq =
                    state.partner().map(|partner| partner.trail_acknowledged);
                let changed_config =
                    (state.config_index() != old_config_index).then(|| state.config_snapshot());
                (
                    state.compactable_index(),
                    state.purged_index(),
                    state.audit_trail_start(),
                    changed_config,
                    state.level(),
                )
            });
        // The entries that follow may need a later version of the program. Stop here, and write
        // nothing of them to this disk.
        if let Some(reason) = self.program_version.incompatibility(level) {
            bail!(reason);
        }
        if known_incarnation > self.origin.incarnation {
            self.rollback_recovery.report_evidence(format!(
                "the log knows a later start of this controller, number {known_incarnation}"
            ));
        }
        // Publish the configuration before the applied index, because the raft loop takes its voters from it.
        if let Some(changed_config) = changed_config {
            self.config.send_replace(Arc::new(changed_config));
        }
        let last_entry = entries.last().expect("at least one");
        let checkpoint = audit_checkpoint_of(last_entry);
        if let Some((signer, tree)) = checkpoint
            && let Some(is_same) = self.audit_trees.contains(tree)
        {
            self.state_digests.send_modify(|state_digests| {
                state_digests.diverged_signer = (!is_same).then(|| signer.clone())
            });
        }
        let applied_index = last_entry.index;
        let mut write_batch = StateWriteBatch {
            applied_index,
            changes: Vec::new(),
            audit: AuditFrameBuffer::default(),
        };
        let wakes_partner_link = results.iter().any(|(_, result)| result.wakes_partner_link);
        let mut text_changes = Vec::new();
        for (batch, result) in results {
            self.clock.observe(batch.proposed_at);
            if let Some(observer) = APPLY_OBSERVER.get() {
                observer(batch, &result.replies);
            }
            if batch.origin == self.origin
                && !result.is_ignored
                && !self.rollback_recovery.must_stay_silent()
            {
                self.in_flight.send_replies(batch.seq, result.replies);
            }
            if write_batch.changes.is_empty() {
                write_batch.changes = result.changes;
            } else {
                write_batch.changes.extend(result.changes)
            }
            text_changes.extend(result.text_changes);
            write_batch.audit.append(result.audit);
        }
        if let Some(partner_acknowledged_audit_seq) = partner_acknowledged_audit_seq {
            self.audit_tail
                .extend(&write_batch.audit, partner_acknowledged_audit_seq);
        }
        if wakes_partner_link {
            self.audit_tail.partner_link_wakeup.send_replace(());
        }
        Ok(UnflushedAppliedChanges {
            write_batch,
            text_changes,
            compactable_index,
            secure_purge_index,
            audit_start,
            is_audit_checkpoint: checkpoint.is_some(),
        })
    }
}

/// The signer and the tree of the audit checkpoint in an entry.
fn audit_checkpoint_of(entry: &DecodedEntry) -> Option<(&NodeId, &MerkleFrontier)> {
    let batch = entry.batch.as_ref()?;
    Some((&batch.origin.node, signed_tree(batch)?))
}

/// Decodes the command batch of an entry. Returns `None` for the empty entry of a new leader.
///
/// An entry that does not decode is damaged or comes from a newer version. Skipping it would make
/// this node's state differ from that of the others.
pub fn decode_batch(entry: &Entry) -> anyhow::Result<Option<CommandBatch>> {
    let bytes = match entry.entry_type {
        EntryType::EntryNormal => &entry.data,
        EntryType::EntryConfChange => &entry.context,
        EntryType::EntryConfChangeV2 => bail!(
            "entry {} changes the members in a way that this version does not support",
            entry.index
        ),
    };
    if bytes.is_empty() {
        return Ok(None);
    }
    let (batch, length) = wire::decode::<CommandBatch>(bytes).with_context(|| {
        let ProgramVersion { version, .. } = ProgramVersion::current();
        format!("entry {} does not decode: it is damaged, or of a later version than this one ({version})", entry.index)
    })?;
    ensure!(
        length == bytes.len(),
        "entry {} has trailing bytes",
        entry.index
    );
    Ok(Some(batch))
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;
    use izar_state::ReplicatedState;
    use izar_state::command::Command;

    use super::*;

    fn entry(index: u64, data: &[u8]) -> Entry {
        let mut entry = Entry::default();
        entry.index = index;
        entry.data = data.to_vec().into();
        entry
    }

    #[test]
    fn a_program_below_the_feature_level_of_the_cluster_stops_applying() {
        let origin = ControllerIncarnation {
            node: "c1".parse().unwrap(),
            incarnation: 1,
        };
        let dir = tempfile::tempdir().unwrap();
        let texts =
            crate::texts::SealedTextStoreWriter::empty(dir.path().into(), "c1".into()).unwrap();
        let mut applier = EntryApplier {
            audit_trees: RecentAuditTrees::default(),
            state_digests: watch::Sender::default(),
            text_store: texts.reader(),
            state: SharedReplicatedState::new(ReplicatedState::new("east".parse().unwrap())),
            config: watch::Sender::new(Arc::default()),
            applied_index: watch::Sender::new(0),
            audit_tail: Arc::default(),
            in_flight: Arc::default(),
            rollback_recovery: Arc::new(DiskRollbackRecovery::open(dir.path()).unwrap()),
            disk_space: Arc::default(),
            origin: origin.clone(),
            clock: Arc::default(),
            inbox: Arc::default(),
            program_version: ProgramVersion {
                version: "0.0.9".into(),
                level: 1,
            },
        };
        let report = Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![origin.node.clone()],
        };
        let batch = CommandBatch {
            origin,
            seq: 1,
            oldest_in_flight_seq: 1,
            proposed_at: Hlc::default(),
            commands: vec![report],
        };
        let bytes = wire::to_bytes(&batch);
        let decoded = DecodedEntry {
            index: 1,
            batch: Some(batch),
        };
        let message = applier.apply(&[decoded]).unwrap_err().to_string();
        let level = ProgramVersion::current().level;
        let expected =
            format!("is at feature level {level}, and this program (version 0.0.9) knows up to 1");
        assert!(message.contains(&expected), "{message}");
        let message = decode_batch(&entry(2, &bytes[..bytes.len() - 1]))
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("entry 2 does not decode") && message.contains("of a later version"),
            "{message}"
        );
    }
}
