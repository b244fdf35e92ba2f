//! What a model keeps for each sequence outside of the paged KV cache, such as a sliding window or a recurrent state.
//!
//! The engine decides when a state is saved, restored and dropped, and never looks inside. A step builds new states and
//! commits them at its end, so an aborted step changes nothing. Recurrent states are too large for that; see
//! `state_slots`.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::prefix::PrefixBlockHash;
use serde::{Deserialize, Serialize};

/// What a chunk does with its sequence's state. Models without state ignore it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSequenceStatePlan {
    pub sequence: u64,
    /// Checkpoints to save, each after this many tokens of the sequence.
    #[serde(rename = "saves")]
    pub checkpoints_to_save: Vec<(usize, PrefixBlockHash)>,
    /// No logits and no checkpoint are needed before this position, in this chunk or a later one.
    pub needed_from: usize,
    /// How many of the chunk's last tokens are draft tokens. Such a chunk saves no checkpoint, and a
    /// [`SequenceStateChange::Keep`] or [`SequenceStateChange::End`] follows it.
    #[serde(rename = "tentative")]
    pub draft_token_count: usize,
}

impl ChunkSequenceStatePlan {
    /// The lengths, ascending, at which a chunk that ends at `end` keeps a snapshot of the state besides its last: one
    /// for each checkpoint, and one before each draft token, for a rollback.
    pub fn snapshot_lengths(&self, end: usize) -> impl Iterator<Item = usize> {
        let checkpoints_to_save = self.checkpoints_to_save.iter().map(|(length, _)| *length);
        checkpoints_to_save.chain(end - self.draft_token_count..end)
    }
}

/// A change to the states before a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SequenceStateChange {
    /// A sequence continues from a checkpoint.
    Restore(u64, PrefixBlockHash),
    /// A sequence's state becomes a checkpoint.
    Save(u64, PrefixBlockHash),
    /// A sequence has ended or was preempted.
    End(u64),
    Forget(PrefixBlockHash),
    /// Like `Save`, for the state after this many tokens, which its last chunk has reached.
    SaveAt(u64, usize, PrefixBlockHash),
    /// A sequence keeps this many tokens. The other draft tokens of its last chunk were rejected.
    Keep(u64, usize),
}

/// The states of running sequences, and the checkpoints. A sequence starts with the default `S`.
#[derive(Debug, Default)]
pub struct SequenceStateStore<S> {
    running: HashMap<u64, Arc<S>>,
    /// The states before each draft token of a sequence, by their lengths.
    rollbacks: HashMap<u64, HashMap<usize, Arc<S>>>,
    checkpoints: HashMap<PrefixBlockHash, Arc<S>>,
}

impl<S: Default> SequenceStateStore<S> {
    /// Panics if a checkpoint is missing, which would be a bug in the engine.
    pub fn apply(&mut self, changes: &[SequenceStateChange]) {
        for change in changes {
            match *change {
                SequenceStateChange::Restore(sequence, name) => {
                    self.running
                        .insert(sequence, self.checkpoints[&name].clone());
                }
                SequenceStateChange::Save(sequence, name) => {
                    self.checkpoints
                        .insert(name, self.running[&sequence].clone());
                }
                SequenceStateChange::SaveAt(sequence, length, name) => {
                    self.checkpoints
                        .insert(name, self.state_at(sequence, length));
                }
                SequenceStateChange::Keep(sequence, length) => {
                    self.running
                        .insert(sequence, self.state_at(sequence, length));
                    self.rollbacks.remove(&sequence);
                }
                SequenceStateChange::End(sequence) => {
                    self.running.remove(&sequence);
                    self.rollbacks.remove(&sequence);
                }
                SequenceStateChange::Forget(name) => drop(self.checkpoints.remove(&name)),
            }
        }
    }

    /// The state before a chunk that begins at the position `start`.
    pub fn state_before(&self, chunk: &ChunkSequenceStatePlan, start: usize) -> Arc<S> {
        match start {
            0 => Arc::default(),
            _ => self.running[&chunk.sequence].clone(),
        }
    }

    /// Stores the state after a chunk that ends at `end`, and a snapshot for each of its
    /// [`ChunkSequenceStatePlan::snapshot_lengths`].
    pub fn commit(
        &mut self,
        chunk: &ChunkSequenceStatePlan,
        end: usize,
        after: S,
        snapshots: Vec<S>,
    ) {
        self.running.insert(chunk.sequence, after.into());
        let mut snapshots = snapshots.into_iter().map(Arc::new);
        for ((_, name), state) in chunk.checkpoints_to_save.iter().zip(&mut snapshots) {
            self.checkpoints.insert(*name, state);
        }
        if chunk.draft_token_count > 0 {
            let lengths = end - chunk.draft_token_count..end;
            self.rollbacks
                .insert(chunk.sequence, lengths.zip(snapshots).collect());
        }
    }

    /// The state after `length` tokens, in or at the end of a sequence's last chunk.
    fn state_at(&self, sequence: u64, length: usize) -> Arc<S> {
        let rollback = self
            .rollbacks
            .get(&sequence)
            .and_then(|all| all.get(&length));
        rollback.unwrap_or(&self.running[&sequence]).clone()
    }
}
