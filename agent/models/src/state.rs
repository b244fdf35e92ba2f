//! What a model keeps for each sequence outside of the paged KV cache, such as a sliding window or a recurrent state.
//!
//! The engine decides when a state is saved, restored and dropped, and never looks inside. A step builds new states and
//! commits them at its end, so an aborted step changes nothing. Recurrent states are too large for that; see
//! `state_slots`.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::prefix::BlockHash;
use serde::{Deserialize, Serialize};

/// What a chunk does with its sequence's state. Models without state ignore it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkStateUse {
    pub sequence: u64,
    /// Checkpoints to save, each after this many tokens of the sequence.
    pub saves: Vec<(usize, BlockHash)>,
    /// No logits and no checkpoint are needed before this position, in this chunk or a later one.
    pub needed_from: usize,
    /// How many of the chunk's last tokens are draft tokens. Such a chunk saves no checkpoint, and a
    /// [`StateChange::Keep`] or [`StateChange::End`] follows it.
    pub tentative: usize,
}

impl ChunkStateUse {
    /// The lengths, ascending, at which a chunk that ends at `end` keeps a state besides its last.
    pub fn snapshot_lengths(&self, end: usize) -> impl Iterator<Item = usize> {
        let saves = self.saves.iter().map(|(length, _)| *length);
        saves.chain(end - self.tentative..end)
    }
}

/// A change to the states before a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateChange {
    /// A sequence continues from a checkpoint.
    Restore(u64, BlockHash),
    /// A sequence's state becomes a checkpoint.
    Save(u64, BlockHash),
    /// A sequence has ended or was preempted.
    End(u64),
    Forget(BlockHash),
    /// Like `Save`, for the state after this many tokens, which its last chunk has reached.
    SaveAt(u64, usize, BlockHash),
    /// A sequence keeps this many tokens. The other draft tokens of its last chunk were rejected.
    Keep(u64, usize),
}

/// The states of running sequences, and the checkpoints. A sequence starts with the default `S`.
#[derive(Debug, Default)]
pub struct SequenceStates<S> {
    running: HashMap<u64, Arc<S>>,
    /// The states before each tentative token of a sequence, by their lengths.
    rollbacks: HashMap<u64, HashMap<usize, Arc<S>>>,
    checkpoints: HashMap<BlockHash, Arc<S>>,
}

impl<S: Default> SequenceStates<S> {
    /// Panics if a checkpoint is missing, which would be a bug in the engine.
    pub fn apply(&mut self, changes: &[StateChange]) {
        for change in changes {
            match *change {
                StateChange::Restore(sequence, name) => {
                    self.running
                        .insert(sequence, self.checkpoints[&name].clone());
                }
                StateChange::Save(sequence, name) => {
                    self.checkpoints
                        .insert(name, self.running[&sequence].clone());
                }
                StateChange::SaveAt(sequence, length, name) => {
                    self.checkpoints
                        .insert(name, self.state_at(sequence, length));
                }
                StateChange::Keep(sequence, length) => {
                    self.running
                        .insert(sequence, self.state_at(sequence, length));
                    self.rollbacks.remove(&sequence);
                }
                StateChange::End(sequence) => {
                    self.running.remove(&sequence);
                    self.rollbacks.remove(&sequence);
                }
                StateChange::Forget(name) => drop(self.checkpoints.remove(&name)),
            }
        }
    }

    /// The state before a chunk that begins at the position `start`.
    pub fn state_before(&self, chunk: &ChunkStateUse, start: usize) -> Arc<S> {
        match start {
            0 => Arc::default(),
            _ => self.running[&chunk.sequence].clone(),
        }
    }

    /// Stores the state after a chunk that ends at `end`, and a snapshot for each of its
    /// [`ChunkStateUse::snapshot_lengths`].
    pub fn commit(&mut self, chunk: &ChunkStateUse, end: usize, after: S, snapshots: Vec<S>) {
        self.running.insert(chunk.sequence, after.into());
        let mut snapshots = snapshots.into_iter().map(Arc::new);
        for ((_, name), state) in chunk.saves.iter().zip(&mut snapshots) {
            self.checkpoints.insert(*name, state);
        }
        if chunk.tentative > 0 {
            let lengths = end - chunk.tentative..end;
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
