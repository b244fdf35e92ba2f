//! The thread that applies committed entries. Only it changes the state.
//!
//! Changes are in memory and the log is on a quorum of disks, so callers get their reply as soon
//! as an entry is applied. `keeper` makes the changes durable afterwards, together with the index
//! that they belong to.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail, ensure};
use izar_common::clock::Clock;
use izar_common::id::NodeId;
use izar_common::vitals::Vital;
use izar_common::wire;
use izar_disk::Write;
use izar_state::audit::Frames;
use izar_state::base::merkle::Tree;
use izar_state::cluster::level::Program;
use izar_state::command::{Batch, Origin, Reply};
use izar_state::{Config, Shared};
use raft::eraftpb::{Entry, EntryType};
use tokio::sync::watch;

use super::fatal;
use super::fingerprints::{Fingerprints, Trees, signed_tree};
use super::inbox::Inbox;
use super::keeper::{self, Lot};
use super::old_copy::{OldCopy, known_starts};
use super::proposer::Unsettled;
use super::room::Room;
use super::tail::Tail;
use crate::texts::Texts;

/// Lots of committed entries that may wait for the applier, 4 MiB each at most. When the queue is
/// full, the raft loop waits: a node whose state is that far behind would be a poor leader.
pub const QUEUE: usize = 64;
/// Entries that are applied under one lock. Readers of the state wait that long, a few milliseconds
/// at most.
const LOCKED: usize = 16;

static OBSERVER: OnceLock<fn(&Batch, &[Reply])> = OnceLock::new();

/// Shows `observer` every batch that this process applies from now on. The simulation counts commands so.
pub fn observe(observer: fn(&Batch, &[Reply])) {
    OBSERVER.get_or_init(|| observer);
}

/// The index of an entry, and its batch if it has one.
type Decoded = (u64, Option<Batch>);

/// What the applier works with.
#[derive(Debug)]
pub struct Applier {
    pub state: Shared,
    pub texts: Texts,
    pub tail: Arc<Tail>,
    pub config: watch::Sender<Arc<Config>>,
    pub applied: watch::Sender<u64>,
    pub unsettled: Arc<Unsettled>,
    pub origin: Origin,
    pub old_copy: Arc<OldCopy>,
    pub room: Arc<Room>,
    pub clock: Arc<Clock>,
    pub inbox: Arc<Inbox>,
    pub program: Program,
    pub trees: Trees,
    pub fingerprints: watch::Sender<Fingerprints>,
}

impl Applier {
    /// Applies entries until the raft loop closes the queue.
    pub fn run(mut self, committed: &Receiver<Vec<Entry>>, keeper: &keeper::Sender) {
        let vital = Vital::new("raft-apply");
        while let Ok(entries) = committed.recv() {
            vital.work();
            for entries in entries.chunks(LOCKED) {
                let decoded = entries
                    .iter()
                    .map(|entry| Ok((entry.index, batch_of(entry)?)));
                let decoded: Vec<Decoded> = decoded
                    .collect::<anyhow::Result<_>>()
                    .unwrap_or_else(|error| fatal("apply an entry", &error));
                for (entry, (index, batch)) in entries.iter().zip(&decoded) {
                    self.room.count(*index, entry.data.len() as u64);
                    if batch
                        .as_ref()
                        .is_some_and(|batch| self.is_forgotten(entry, batch))
                    {
                        self.old_copy.notice(format!(
                            "entry {index} is from this controller, which does not remember it"
                        ));
                    }
                }
                // A checkpoint ends its lot, so that all members flush at its index.
                for entries in decoded.split_inclusive(|entry| checkpoint_of(entry).is_some()) {
                    let lot = self
                        .apply(entries)
                        .unwrap_or_else(|error| fatal("apply an entry", &error));
                    let applied = lot.write.applied;
                    self.applied.send_replace(applied);
                    self.inbox.applied(applied);
                    if keeper.send(lot).is_err() {
                        return;
                    }
                }
            }
            vital.rest();
        }
    }

    /// Whether a batch is of another process that had this start's number. Its replies must reach no caller.
    fn is_forgotten(&self, entry: &Entry, batch: &Batch) -> bool {
        let frame = match entry.entry_type {
            EntryType::EntryNormal => &entry.data,
            _ => &entry.context,
        };
        batch.origin == self.origin && !self.unsettled.may_have_sent(batch.seq, frame)
    }

    /// Applies one or more entries, replies to the callers that wait for them, and returns what
    /// must become durable.
    fn apply(&mut self, entries: &[Decoded]) -> anyhow::Result<Lot> {
        let mut results = Vec::with_capacity(entries.len());
        let mut acknowledged = None;
        let mut starts = 0;
        let (compacted, purged, trail_start, config, level) = self.state.write(|state| {
            let config_before = state.config_index();
            for (index, batch) in entries {
                self.trees.note(&state.audit_progress().written);
                match batch {
                    Some(batch) => results.push((batch, state.apply(*index, batch))),
                    None => state.pass(*index),
                }
            }
            // Under the lock, so that no reader finds an exchange without its text.
            for (_, result) in &results {
                self.texts.stage(&result.texts);
            }
            starts = known_starts(state, &self.origin.node);
            acknowledged = state.partner().map(|partner| partner.trail_acknowledged);
            let config = (state.config_index() != config_before).then(|| state.config_snapshot());
            (
                state.compacted(),
                state.purged(),
                state.trail_start(),
                config,
                state.level(),
            )
        });
        // The entries that follow may need a later version of the program. Stop here, and write
        // nothing of them to this disk.
        if let Some(why) = self.program.outgrown(level) {
            bail!(why);
        }
        if starts > self.origin.incarnation {
            self.old_copy.notice(format!(
                "the log knows a later start of this controller, number {starts}"
            ));
        }
        // Before the applied index, because the raft loop takes its voters from here.
        if let Some(config) = config {
            self.config.send_replace(Arc::new(config));
        }
        let last = entries.last().expect("at least one");
        let checkpoint = checkpoint_of(last);
        if let Some((signer, tree)) = checkpoint
            && let Some(is_same) = self.trees.had(tree)
        {
            self.fingerprints
                .send_modify(|own| own.other_trail = (!is_same).then(|| signer.clone()));
        }
        let applied = last.0;
        let mut write = Write {
            applied,
            changes: Vec::new(),
            audit: Frames::default(),
        };
        let wakes_link = results.iter().any(|(_, result)| result.wakes_link);
        let mut texts = Vec::new();
        for (batch, result) in results {
            self.clock.see(batch.at);
            if let Some(observer) = OBSERVER.get() {
                observer(batch, &result.replies);
            }
            if batch.origin == self.origin && !result.ignored && !self.old_copy.abstains() {
                self.unsettled.settle(batch.seq, result.replies);
            }
            match write.changes.is_empty() {
                true => write.changes = result.changes,
                false => write.changes.extend(result.changes),
            }
            texts.extend(result.texts);
            write.audit.append(result.audit);
        }
        if let Some(acknowledged) = acknowledged {
            self.tail.extend(&write.audit, acknowledged);
        }
        if wakes_link {
            self.tail.wakes.send_replace(());
        }
        Ok(Lot {
            write,
            texts,
            compacted,
            purged,
            trail_start,
            is_checkpoint: checkpoint.is_some(),
        })
    }
}

/// The signer and the tree of the audit checkpoint in an entry.
fn checkpoint_of((_, batch): &Decoded) -> Option<(&NodeId, &Tree)> {
    let batch = batch.as_ref()?;
    Some((&batch.origin.node, signed_tree(batch)?))
}

/// Returns the batch of an entry, or `None` for the empty entry of a new leader.
///
/// An entry that does not decode is damaged or comes from a newer version. Skipping it would make
/// this node's state differ from that of the others.
pub fn batch_of(entry: &Entry) -> anyhow::Result<Option<Batch>> {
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
    let (batch, length) = wire::decode::<Batch>(bytes).with_context(|| {
        let Program { version, .. } = Program::own();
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
    use izar_state::State;
    use izar_state::cluster::level::FIRST;
    use izar_state::command::Command;

    use super::*;

    fn entry(index: u64, data: &[u8]) -> Entry {
        let mut entry = Entry::default();
        (entry.index, entry.data) = (index, data.to_vec().into());
        entry
    }

    #[test]
    fn a_program_below_the_feature_level_of_the_cluster_stops_applying() {
        let origin = Origin {
            node: "c1".parse().unwrap(),
            incarnation: 1,
        };
        let dir = tempfile::tempdir().unwrap();
        let texts = crate::texts::Writer::empty(dir.path().into(), "c1".into()).unwrap();
        let mut applier = Applier {
            trees: Trees::default(),
            fingerprints: watch::Sender::default(),
            texts: texts.reader(),
            state: Shared::new(State::new("east".parse().unwrap())),
            config: watch::Sender::new(Arc::default()),
            applied: watch::Sender::new(0),
            tail: Arc::default(),
            unsettled: Arc::default(),
            old_copy: Arc::new(OldCopy::open(dir.path()).unwrap()),
            room: Arc::default(),
            origin: origin.clone(),
            clock: Arc::default(),
            inbox: Arc::default(),
            program: Program {
                version: "0.0.9".into(),
                level: FIRST,
            },
        };
        let report = Command::ReportProgram {
            program: Program::own(),
            members: vec![origin.node.clone()],
        };
        let batch = Batch {
            origin,
            seq: 1,
            floor: 1,
            at: Hlc::default(),
            commands: vec![report],
        };
        let bytes = wire::to_bytes(&batch);
        let said = applier.apply(&[(1, Some(batch))]).unwrap_err().to_string();
        let level = Program::own().level;
        let expected =
            format!("is at feature level {level}, and this program (version 0.0.9) knows up to 1");
        assert!(said.contains(&expected), "{said}");
        let said = batch_of(&entry(2, &bytes[..bytes.len() - 1]))
            .unwrap_err()
            .to_string();
        assert!(
            said.contains("entry 2 does not decode") && said.contains("of a later version"),
            "{said}"
        );
    }
}
