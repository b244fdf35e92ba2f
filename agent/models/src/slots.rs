//! Assigns the slots of recurrent states to sequences and checkpoints. Pure.
//!
//! A state has 20 to 200 MB, so there is a fixed number of slots, and a step usually changes a state
//! in place. Such a step cannot be repeated. One that may be aborted writes to free slots instead, if
//! there are enough of them.

use std::collections::HashMap;

use izar_common::prefix::Name;
use izar_kernels::recurrent::Route;

use super::Batch;
use super::state::StateChange;

/// The slots of one model. A slot has the same number in every layer.
#[derive(Debug)]
pub struct Slots {
    /// Taken from the end, so that a host never touches memory that it does not need.
    free: Vec<u32>,
    owned: HashMap<Owner, u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Owner {
    Sequence(u64),
    /// A sequence at this length, before one of its tentative tokens.
    Earlier(u64, usize),
    Checkpoint(Name),
}

/// The slots that a step uses.
#[derive(Debug, Default)]
pub struct Update {
    /// One for each chunk.
    pub routes: Vec<Route>,
    /// The slots that were free, and who gets them if the step completes.
    taken: Vec<(Owner, u32)>,
}

impl Slots {
    pub fn new(count: usize) -> Self {
        Self {
            free: (0..count as u32).rev().collect(),
            owned: HashMap::new(),
        }
    }

    /// Returns the slots to copy, as `(from, to)`, in order. Panics if a state is missing, which would
    /// be a bug in the engine.
    pub fn apply(&mut self, changes: &[StateChange]) -> Vec<(u32, u32)> {
        use Owner::{Checkpoint, Earlier, Sequence};
        let mut copies = Vec::new();
        for change in changes {
            match *change {
                StateChange::Restore(id, name) => {
                    copies.push(self.copy(Checkpoint(name), Sequence(id)))
                }
                StateChange::Save(id, name) => {
                    copies.push(self.copy(Sequence(id), Checkpoint(name)))
                }
                StateChange::SaveAt(id, length, name) => {
                    let from = Some(Earlier(id, length)).filter(|at| self.owned.contains_key(at));
                    copies.push(self.copy(from.unwrap_or(Sequence(id)), Checkpoint(name)))
                }
                StateChange::Keep(id, length) => {
                    if let Some(slot) = self.owned.remove(&Earlier(id, length)) {
                        self.free.extend(self.owned.insert(Sequence(id), slot));
                    }
                    self.release_earlier(id);
                }
                StateChange::End(id) => {
                    self.release(Sequence(id));
                    self.release_earlier(id);
                }
                StateChange::Forget(name) => self.release(Checkpoint(name)),
            }
        }
        copies
    }

    /// Plans a step. If it `may_abort`, it leaves the old states intact if possible.
    pub fn begin(&mut self, batch: &Batch, may_abort: bool) -> Update {
        let states = batch.chunks.iter().map(|chunk| &chunk.state);
        let written = states.map(|state| 1 + state.saves.len() + state.tentative);
        let is_in_place = !may_abort || written.sum::<usize>() > self.free.len();
        let mut update = Update::default();
        let mut first = 0;
        for chunk in &batch.chunks {
            let sequence = Owner::Sequence(chunk.state.sequence);
            let own = self.owned.get(&sequence).copied();
            let mut take = |owner| {
                let slot = self.take();
                update.taken.push((owner, slot));
                slot
            };
            let to = own
                .filter(|_| is_in_place)
                .unwrap_or_else(|| take(sequence));
            let end = chunk.start + chunk.tokens;
            let saves = chunk.state.saves.iter();
            let saves = saves.map(|&(length, name)| (length, Owner::Checkpoint(name)));
            let earlier = (end - chunk.state.tentative..end)
                .map(|length| (length, Owner::Earlier(chunk.state.sequence, length)));
            let save =
                |(length, owner): (usize, Owner)| (first + length - chunk.start - 1, take(owner));
            update.routes.push(Route {
                rows: first..first + chunk.tokens,
                from: (chunk.start > 0)
                    .then(|| own.expect("a sequence that has begun has a state")),
                to,
                saves: saves.chain(earlier).map(save).collect(),
            });
            first += chunk.tokens;
        }
        update
    }

    pub fn commit(&mut self, update: Update) {
        for (owner, slot) in update.taken {
            self.free.extend(self.owned.insert(owner, slot));
        }
    }

    /// Only for a step that [`Update::is_repeatable`].
    pub fn abort(&mut self, update: Update) {
        self.free.extend(update.taken.iter().map(|(_, slot)| slot));
    }

    fn copy(&mut self, from: Owner, to: Owner) -> (u32, u32) {
        self.release(to);
        let slot = self.take();
        self.owned.insert(to, slot);
        (self.owned[&from], slot)
    }

    fn take(&mut self) -> u32 {
        self.free
            .pop()
            .expect("there is a slot for each sequence and checkpoint")
    }

    fn release(&mut self, owner: Owner) {
        self.free.extend(self.owned.remove(&owner));
    }

    fn release_earlier(&mut self, sequence: u64) {
        let is_own =
            |owner: &Owner, _: &mut u32| matches!(owner, Owner::Earlier(id, _) if *id == sequence);
        let released = self.owned.extract_if(is_own);
        self.free.extend(released.map(|(_, slot)| slot));
    }
}

impl Update {
    /// Whether the step overwrites no state that it reads.
    pub fn is_repeatable(&self) -> bool {
        self.routes.iter().all(|route| route.from != Some(route.to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wants;

    #[test]
    fn a_step_can_be_aborted_only_while_free_slots_hold_its_results() {
        let batch = |start, sequences| {
            let mut batch = Batch::default();
            (0..sequences).for_each(|block| batch.push(start, &[1], Wants::Last, &[block]));
            batch
        };
        let mut slots = Slots::new(3);
        let first = slots.begin(&batch(0, 2), true);
        slots.commit(first);
        for _ in 0..2 {
            let update = slots.begin(&batch(1, 1), true);
            assert_eq!((update.routes[0].from, update.routes[0].to), (Some(0), 2));
            slots.abort(update);
        }
        assert!(!slots.begin(&batch(1, 2), true).is_repeatable());
    }
}
