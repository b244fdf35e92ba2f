//! Counts every refusal, and records the counts every few seconds. A flood thus costs the trail one record.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use izar_common::wire::Extensible;
use izar_consensus::raft::RaftHandle;
use izar_state::audit::AuditCommand;
use izar_state::audit::refusals::{RefusalCounts, RefusalGroup, RefusalGroupCount};
use izar_state::command::Command;

/// How often the counts are recorded. A controller that crashes loses those of this time.
pub const REFUSAL_COUNT_AUDIT_FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// The counts that may wait for a quorum. From half of that on, new ones lose their project and model.
const MAX_PENDING_REFUSAL_GROUPS: usize = 20_000;
/// The counts in one record.
const MAX_REFUSAL_GROUPS_PER_RECORD: usize = 250;

#[derive(Debug, Default)]
pub struct RefusedRequestCounter(Mutex<PendingRefusalCounts>);

#[derive(Debug, Default)]
struct PendingRefusalCounts {
    counts: BTreeMap<RefusalGroup, u64>,
    /// The counts of an unconfirmed proposal. They may have been recorded already, so they are proposed again
    /// unchanged.
    proposed: Option<RefusalCounts>,
}

impl RefusedRequestCounter {
    pub fn add(&self, refusal: RefusalGroup) {
        self.lock().add(refusal);
    }

    /// Records what has been counted so far. Cancellation-safe.
    pub async fn flush(&self, raft: &RaftHandle) {
        let records = self.lock().record_count();
        for _ in 0..records {
            let Some(refusals) = self.lock().next_record() else {
                return;
            };
            let id = refusals.id;
            let command = Command::Audit(AuditCommand::Refusals(Extensible(refusals)));
            if raft.propose(command).await.is_err() {
                return;
            }
            self.lock().proposed.take_if(|proposed| proposed.id == id);
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingRefusalCounts> {
        self.0.lock().expect("no panic while the counts are held")
    }
}

impl PendingRefusalCounts {
    fn add(&mut self, mut refusal: RefusalGroup) {
        if self.counts.len() >= MAX_PENDING_REFUSAL_GROUPS / 2
            && !self.counts.contains_key(&refusal)
        {
            refusal.project = None;
            refusal.model = None;
        }
        *self.counts.entry(refusal).or_default() += 1;
        if self.counts.len() > MAX_PENDING_REFUSAL_GROUPS {
            self.counts.pop_first();
        }
    }

    fn record_count(&self) -> usize {
        usize::from(self.proposed.is_some())
            + self.counts.len().div_ceil(MAX_REFUSAL_GROUPS_PER_RECORD)
    }

    fn next_record(&mut self) -> Option<RefusalCounts> {
        if self.proposed.is_none() && !self.counts.is_empty() {
            let oldest =
                std::iter::from_fn(|| self.counts.pop_first()).take(MAX_REFUSAL_GROUPS_PER_RECORD);
            let counts = oldest
                .map(|(of, count)| RefusalGroupCount { of, count })
                .collect();
            // Readers of JSON keep 53 bits of a number.
            let id = rand::random::<u64>() >> 11;
            self.proposed = Some(RefusalCounts { id, counts });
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
        let mut waiting = PendingRefusalCounts::default();
        for minute in 0..=MAX_PENDING_REFUSAL_GROUPS as u64 {
            waiting.add(RefusalGroup {
                minute_ms: minute * 60_000,
                project: Some(name("p")),
                model: None,
                code: "overloaded".into(),
                has_turn: false,
            });
        }
        assert_eq!(waiting.counts.len(), MAX_PENDING_REFUSAL_GROUPS);
        assert_eq!(waiting.counts.last_key_value().unwrap().0.project, None);

        let first = waiting.next_record().unwrap();
        assert_eq!(first.counts.len(), MAX_REFUSAL_GROUPS_PER_RECORD);
        assert_eq!(first.counts[0].of.minute_ms, 60_000);
        assert_eq!(waiting.next_record(), Some(first));
    }
}
