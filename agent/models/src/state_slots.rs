//! Assigns the slots of recurrent states to sequences and checkpoints. Pure.
//!
//! A state has 20 to 200 MB, so there is a fixed number of slots, and a step usually changes a state
//! in place. Such a step cannot be repeated. One that may be aborted writes to free slots instead, if
//! there are enough of them.

use std::collections::HashMap;

use izar_common::prefix::PrefixBlockHash;
use izar_kernels::recurrent::RecurrentStateSlots;

use super::ForwardBatch;
use super::state::SequenceStateChange;

/// The slots of one model. A slot has the same number in every layer.
#[derive(Debug)]
pub struct StateSlotAllocator {
    /// Taken from the end, so that a host never touches memory that it does not need.
    free: Vec<u32>,
    slot_by_owner: HashMap<StateSlotOwner, u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum StateSlotOwner {
    Sequence(u64),
    /// A sequence at this length, before one of its draft tokens.
    Rollback(u64, usize),
    Checkpoint(PrefixBlockHash),
}

/// The slots that a step uses.
#[derive(Debug, Default)]
pub struct StepStateSlotAssignment {
    /// One for each chunk.
    pub chunk_slots: Vec<RecurrentStateSlots>,
    /// The slots that were free, each with the owner that gets it if the step completes.
    allocated: Vec<(StateSlotOwner, u32)>,
}

impl StateSlotAllocator {
    pub fn new(count: usize) -> Self {
        Self {
            free: (0..count as u32).rev().collect(),
            slot_by_owner: HashMap::new(),
        }
    }

    /// Returns the slots to copy, as `(from, to)`, in order. Panics if a state is missing, which would
    /// be a bug in the engine.
    pub fn apply(&mut self, changes: &[SequenceStateChange]) -> Vec<(u32, u32)> {
        use StateSlotOwner::{Checkpoint, Rollback, Sequence};
        let mut copies = Vec::new();
        for change in changes {
            match *change {
                SequenceStateChange::Restore(id, name) => {
                    copies.push(self.copy(Checkpoint(name), Sequence(id)))
                }
                SequenceStateChange::Save(id, name) => {
                    copies.push(self.copy(Sequence(id), Checkpoint(name)))
                }
                SequenceStateChange::SaveAt(id, length, name) => {
                    let from =
                        Some(Rollback(id, length)).filter(|at| self.slot_by_owner.contains_key(at));
                    copies.push(self.copy(from.unwrap_or(Sequence(id)), Checkpoint(name)))
                }
                SequenceStateChange::Keep(id, length) => {
                    if let Some(slot) = self.slot_by_owner.remove(&Rollback(id, length)) {
                        self.free
                            .extend(self.slot_by_owner.insert(Sequence(id), slot));
                    }
                    self.release_rollbacks(id);
                }
                SequenceStateChange::End(id) => {
                    self.release(Sequence(id));
                    self.release_rollbacks(id);
                }
                SequenceStateChange::Forget(name) => self.release(Checkpoint(name)),
            }
        }
        copies
    }

    /// Plans a step. If it `may_abort`, it leaves the old states intact if possible.
    pub fn begin_step(&mut self, batch: &ForwardBatch, may_abort: bool) -> StepStateSlotAssignment {
        let states = batch.chunks.iter().map(|chunk| &chunk.state);
        let slots_written =
            states.map(|state| 1 + state.checkpoints_to_save.len() + state.draft_token_count);
        let is_in_place = !may_abort || slots_written.sum::<usize>() > self.free.len();
        let mut update = StepStateSlotAssignment::default();
        let mut first_row = 0;
        for chunk in &batch.chunks {
            let sequence = StateSlotOwner::Sequence(chunk.state.sequence);
            let current_slot = self.slot_by_owner.get(&sequence).copied();
            let mut allocate = |owner| {
                let slot = self.allocate();
                update.allocated.push((owner, slot));
                slot
            };
            let write_slot = current_slot
                .filter(|_| is_in_place)
                .unwrap_or_else(|| allocate(sequence));
            let end = chunk.start + chunk.token_count;
            let checkpoints_to_save = chunk.state.checkpoints_to_save.iter();
            let checkpoints_to_save = checkpoints_to_save
                .map(|&(length, name)| (length, StateSlotOwner::Checkpoint(name)));
            let rollbacks = (end - chunk.state.draft_token_count..end).map(|length| {
                (
                    length,
                    StateSlotOwner::Rollback(chunk.state.sequence, length),
                )
            });
            let save = |(length, owner): (usize, StateSlotOwner)| {
                (first_row + length - chunk.start - 1, allocate(owner))
            };
            update.chunk_slots.push(RecurrentStateSlots {
                rows: first_row..first_row + chunk.token_count,
                read_slot: (chunk.start > 0)
                    .then(|| current_slot.expect("a sequence that has begun has a state")),
                write_slot,
                checkpoints: checkpoints_to_save.chain(rollbacks).map(save).collect(),
            });
            first_row += chunk.token_count;
        }
        update
    }

    pub fn commit(&mut self, update: StepStateSlotAssignment) {
        for (owner, slot) in update.allocated {
            self.free.extend(self.slot_by_owner.insert(owner, slot));
        }
    }

    /// Only for a step that [`StepStateSlotAssignment::is_repeatable`].
    pub fn abort(&mut self, update: StepStateSlotAssignment) {
        self.free
            .extend(update.allocated.iter().map(|(_, slot)| slot));
    }

    fn copy(&mut self, from: StateSlotOwner, to: StateSlotOwner) -> (u32, u32) {
        self.release(to);
        let slot = self.allocate();
        self.slot_by_owner.insert(to, slot);
        (self.slot_by_owner[&from], slot)
    }

    fn allocate(&mut self) -> u32 {
        self.free
            .pop()
            .expect("there is a slot for each sequence and checkpoint")
    }

    fn release(&mut self, owner: StateSlotOwner) {
        self.free.extend(self.slot_by_owner.remove(&owner));
    }

    fn release_rollbacks(&mut self, sequence: u64) {
        let is_rollback = |owner: &StateSlotOwner, _: &mut u32| matches!(owner, StateSlotOwner::Rollback(id, _) if *id == sequence);
        let released = self.slot_by_owner.extract_if(is_rollback);
        self.free.extend(released.map(|(_, slot)| slot));
    }
}

impl StepStateSlotAssignment {
    /// Whether the step overwrites no state that it reads.
    pub fn is_repeatable(&self) -> bool {
        self.chunk_slots
            .iter()
            .all(|slots| slots.read_slot != Some(slots.write_slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogitsSelection;

    #[test]
    fn a_step_can_be_aborted_only_while_free_slots_hold_its_results() {
        let batch = |start, sequences| {
            let mut batch = ForwardBatch::default();
            (0..sequences)
                .for_each(|block| batch.push(start, &[1], LogitsSelection::Last, &[block]));
            batch
        };
        let mut slots = StateSlotAllocator::new(3);
        let first = slots.begin_step(&batch(0, 2), true);
        slots.commit(first);
        for _ in 0..2 {
            let update = slots.begin_step(&batch(1, 1), true);
            assert_eq!(
                (
                    update.chunk_slots[0].read_slot,
                    update.chunk_slots[0].write_slot
                ),
                (Some(0), 2)
            );
            slots.abort(update);
        }
        assert!(!slots.begin_step(&batch(1, 2), true).is_repeatable());
    }
}
