//! What a model keeps for each sequence outside of the paged cache, such as a sliding window or a
//! recurrent state.
//!
//! The engine decides when it is saved, restored and dropped, and never looks inside. A step builds new
//! states and commits them at its end, so an aborted step changes nothing. Recurrent states are too large
//! for that; see `slots`.

use std::collections::HashMap;
use std::sync::Arc;

use izar_common::prefix::Name;
use serde::{Deserialize, Serialize};

/// What a chunk does with its sequence's state. Models without state ignore it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateUse {
    pub sequence: u64,
    /// Checkpoints to save, each after this many tokens of the sequence.
    pub saves: Vec<(usize, Name)>,
    /// No logits and no checkpoint are needed before this position, in this chunk or a later one.
    pub needed_from: usize,
}

/// A change to the states before a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateChange {
    /// A sequence continues from a checkpoint.
    Restore(u64, Name),
    /// A sequence's state becomes a checkpoint.
    Save(u64, Name),
    /// A sequence has ended or was preempted.
    End(u64),
    Forget(Name),
}

/// The states of running sequences, and the checkpoints. A sequence starts with the default `S`.
#[derive(Debug, Default)]
pub struct States<S> {
    running: HashMap<u64, Arc<S>>,
    checkpoints: HashMap<Name, Arc<S>>,
}

impl<S: Default> States<S> {
    /// Panics if a checkpoint is missing, which would be a bug in the engine.
    pub fn apply(&mut self, changes: &[StateChange]) {
        for change in changes {
            match change {
                StateChange::Restore(sequence, name) => self
                    .running
                    .insert(*sequence, self.checkpoints[name].clone()),
                StateChange::Save(sequence, name) => self
                    .checkpoints
                    .insert(*name, self.running[sequence].clone()),
                StateChange::End(sequence) => self.running.remove(sequence),
                StateChange::Forget(name) => self.checkpoints.remove(name),
            };
        }
    }

    /// The state before a chunk that begins at the position `start`.
    pub fn before(&self, chunk: &StateUse, start: usize) -> Arc<S> {
        match start {
            0 => Arc::default(),
            _ => self.running[&chunk.sequence].clone(),
        }
    }

    /// Takes the state after a chunk, and one for each of its `saves`.
    pub fn commit(&mut self, chunk: &StateUse, after: S, saved: Vec<S>) {
        self.running.insert(chunk.sequence, after.into());
        for ((_, name), state) in chunk.saves.iter().zip(saved) {
            self.checkpoints.insert(*name, state.into());
        }
    }
}
