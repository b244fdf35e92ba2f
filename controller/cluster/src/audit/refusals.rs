//! Counts every refusal, and records the counts every few seconds. A flood thus costs the trail one record.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use izar_common::wire::{Tagged, level};
use izar_consensus::raft::Raft;
use izar_state::State;
use izar_state::audit::Order;
use izar_state::audit::refusals::{Count, Refusal, Refusals};
use izar_state::command::Command;

/// How often the counts are recorded. A controller that crashes loses those of this time.
pub const EVERY: Duration = Duration::from_secs(5);
/// The counts that may wait for a quorum. From half of that on, new ones lose their project and model.
const WAITING: usize = 20_000;
/// The counts in one record.
const AT_ONCE: usize = 250;

#[derive(Debug, Default)]
pub struct Counter(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    counts: BTreeMap<Refusal, u64>,
    /// They may have been recorded already, so they are repeated as they are.
    proposed: Option<Refusals>,
}

impl Counter {
    pub fn add(&self, refusal: Refusal) {
        self.waiting().add(refusal);
    }

    /// Records what has been counted so far. Cancellation-safe.
    pub async fn record(&self, raft: &Raft) {
        if raft.state().read(State::usable_level) < level::FOURTH {
            return;
        }
        let records = self.waiting().records();
        for _ in 0..records {
            let Some(refusals) = self.waiting().next_record() else {
                return;
            };
            let id = refusals.id;
            let command = Command::Audit(Order::Refusals(Tagged(refusals)));
            if raft.propose(command).await.is_err() {
                return;
            }
            self.waiting().proposed.take_if(|it| it.id == id);
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().expect("no panic while the counts are held")
    }
}

impl Waiting {
    fn add(&mut self, mut refusal: Refusal) {
        if self.counts.len() >= WAITING / 2 && !self.counts.contains_key(&refusal) {
            (refusal.project, refusal.model) = (None, None);
        }
        *self.counts.entry(refusal).or_default() += 1;
        if self.counts.len() > WAITING {
            self.counts.pop_first();
        }
    }

    fn records(&self) -> usize {
        usize::from(self.proposed.is_some()) + self.counts.len().div_ceil(AT_ONCE)
    }

    fn next_record(&mut self) -> Option<Refusals> {
        if self.proposed.is_none() && !self.counts.is_empty() {
            let oldest = std::iter::from_fn(|| self.counts.pop_first()).take(AT_ONCE);
            let counts = oldest.map(|(of, count)| Count { of, count }).collect();
            // Readers of JSON keep 53 bits of a number.
            let id = rand::random::<u64>() >> 11;
            self.proposed = Some(Refusals { id, counts });
        }
        self.proposed.clone()
    }
}

#[cfg(test)]
mod tests {
    use izar_state::fixture::name;

    use super::*;

    #[test]
    fn counts_wait_within_their_limit_and_are_repeated_unchanged() {
        let mut waiting = Waiting::default();
        for minute in 0..=WAITING as u64 {
            waiting.add(Refusal {
                minute_ms: minute * 60_000,
                project: Some(name("p")),
                model: None,
                code: "overloaded".into(),
                has_turn: false,
            });
        }
        assert_eq!(waiting.counts.len(), WAITING);
        assert_eq!(waiting.counts.last_key_value().unwrap().0.project, None);

        let first = waiting.next_record().unwrap();
        assert_eq!(first.counts.len(), AT_ONCE);
        assert_eq!(first.counts[0].of.minute_ms, 60_000);
        assert_eq!(waiting.next_record(), Some(first));
    }
}
