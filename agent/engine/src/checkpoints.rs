//! Tracks the checkpoints of a model with state outside of the cache (`izar_models::state`). Pure.
//!
//! Such a model cannot continue from cached blocks alone; it also needs the state at their end. That can be as
//! large as thousands of cached tokens, so it is saved only where another prompt is likely to continue:
//! at the last full block of a prompt and of an answer, and where a prompt departs from a cached one.
//!
//! Source: Pan et al. 2025, "Marconi: Prefix Caching for the Era of Hybrid LLMs".

use std::collections::HashMap;

use izar_common::prefix::Name;
use izar_models::state::StateChange;

/// The checkpoints that the model has. Each has the name of the block that it follows.
#[derive(Debug, Default)]
pub struct Checkpoints {
    limit: usize,
    /// When each was last used, by `clock`.
    used: HashMap<Name, u64>,
    clock: u64,
    /// What the current step saves.
    saving: Vec<Name>,
    changes: Vec<StateChange>,
}

impl Checkpoints {
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// The length of the longest prefix that ends at a checkpoint, in blocks.
    pub fn usable(&self, names: &[Name]) -> usize {
        names
            .iter()
            .rposition(|name| self.used.contains_key(name))
            .map_or(0, |last| last + 1)
    }

    pub fn restore(&mut self, sequence: u64, name: Name) {
        self.touch(name);
        self.changes.push(StateChange::Restore(sequence, name));
    }

    pub fn end(&mut self, sequence: u64) {
        self.changes.push(StateChange::End(sequence));
    }

    /// Returns whether the next step shall save this checkpoint, which `replaces` another.
    pub fn save(&mut self, name: Name, replaces: Option<Name>) -> bool {
        let is_wanted = self.make_room(name, replaces);
        self.saving.extend(is_wanted.then_some(name));
        is_wanted
    }

    /// Saves the state that a sequence has after the current step, which must not be aborted.
    pub fn save_after_step(&mut self, sequence: u64, name: Name, replaces: Option<Name>) {
        if self.make_room(name, replaces) {
            self.touch(name);
            self.changes.push(StateChange::Save(sequence, name));
        }
    }

    /// Saves the state that a sequence had after `length` tokens, in the step that has just ended.
    pub fn save_at(&mut self, sequence: u64, length: usize, name: Name, replaces: Option<Name>) {
        if self.make_room(name, replaces) {
            self.touch(name);
            self.changes
                .push(StateChange::SaveAt(sequence, length, name));
        }
    }

    /// Drops what a sequence has computed beyond `length` tokens.
    pub fn keep(&mut self, sequence: u64, length: usize) {
        self.changes.push(StateChange::Keep(sequence, length));
    }

    /// Whether [`Checkpoints::save_after_step`] counts on the current step.
    pub fn awaits_step(&self) -> bool {
        self.changes
            .iter()
            .any(|change| matches!(change, StateChange::Save(..)))
    }

    /// Returns what the model must do before the next step.
    pub fn take_changes(&mut self) -> Vec<StateChange> {
        std::mem::take(&mut self.changes)
    }

    /// An aborted step saves nothing.
    pub fn abort(&mut self) {
        self.saving.clear();
    }

    /// Takes the checkpoints of a finished step.
    pub fn finish(&mut self) {
        for name in std::mem::take(&mut self.saving) {
            self.touch(name);
        }
    }

    /// Forgets the least recently used checkpoint first, because the model may have no memory beyond the
    /// limit. Returns false if the new one exists already, or the step saves too many.
    fn make_room(&mut self, name: Name, replaces: Option<Name>) -> bool {
        if let Some(replaced) = replaces {
            self.forget(replaced);
        }
        if self.used.contains_key(&name) {
            self.touch(name);
            return false;
        }
        if self.saving.contains(&name) || self.saving.len() >= self.limit {
            return false;
        }
        if self.used.len() + self.saving.len() >= self.limit
            && let Some((oldest, _)) = self.used.iter().min_by_key(|(_, used)| **used)
        {
            self.forget(*oldest);
        }
        true
    }

    fn touch(&mut self, name: Name) {
        self.clock += 1;
        self.used.insert(name, self.clock);
    }

    fn forget(&mut self, name: Name) {
        if self.used.remove(&name).is_some() {
            self.changes.push(StateChange::Forget(name));
        }
    }
}
