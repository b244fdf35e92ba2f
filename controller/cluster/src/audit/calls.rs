//! Queues the API calls that opened no turn, until they are recorded in the audit trail.
//!
//! They are recorded after their response, so that a refusal needs no quorum and no wait. The queue has limits, so that
//! nobody can fill the disk by being refused; calls beyond them are counted. A tenant may take only as many slots as it
//! leaves free, so its flood hides no other tenant's calls.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use izar_common::id::{ApiKeyId, TenantId};
use izar_common::wire::Extensible;
use izar_consensus::raft::RaftHandle;
use izar_state::audit::{AuditCommand, AuditedApiCall};
use izar_state::command::Command;
use izar_state::turns::facts::RequestRoutingFacts;

/// How often the queue is emptied.
pub const AUDITED_CALL_FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Calls that may wait, and how many of them may be failed attempts to authenticate.
const MAX_PENDING_AUDITED_CALLS: usize = 1_000;
const MAX_PENDING_AUTH_FAILURES: usize = 25;
/// Refusals with the same key and status that are recorded in a row. One more is allowed each time that
/// the queue is emptied. Otherwise, a rate limit would only turn a key's records into those of refusals.
const MAX_AUDITED_REFUSAL_BURST: u32 = 100;

#[derive(Debug, Default)]
pub struct AuditedCallQueue(Mutex<AuditedCallQueueState>);

#[derive(Debug, Default)]
struct AuditedCallQueueState {
    calls: Vec<PendingAuditedCall>,
    count_by_tenant: HashMap<Option<TenantId>, usize>,
    /// How much of [`MAX_AUDITED_REFUSAL_BURST`] is used, by key and status.
    refusal_bursts: HashMap<(ApiKeyId, u16), u32>,
    omitted: u64,
}

#[derive(Debug, Clone)]
struct PendingAuditedCall {
    /// `None` for a failed attempt to authenticate.
    tenant: Option<TenantId>,
    call: AuditedApiCall,
    facts: RequestRoutingFacts,
}

impl AuditedCallQueueState {
    fn push(&mut self, tenant: Option<TenantId>, call: AuditedApiCall, facts: RequestRoutingFacts) {
        let tenant = tenant.filter(|_| call.status != 401);
        if let (Some(_), Some(key), 400..500) = (&tenant, &call.key, call.status) {
            let used = self
                .refusal_bursts
                .entry((key.clone(), call.status))
                .or_default();
            if *used == MAX_AUDITED_REFUSAL_BURST {
                self.omitted += 1;
                return;
            }
            *used += 1;
        }
        self.enqueue(PendingAuditedCall {
            tenant,
            call,
            facts,
        });
    }

    fn enqueue(&mut self, pending: PendingAuditedCall) {
        let free = MAX_PENDING_AUDITED_CALLS - self.calls.len();
        let share = if pending.tenant.is_some() {
            free
        } else {
            free.min(MAX_PENDING_AUTH_FAILURES)
        };
        let queued = self
            .count_by_tenant
            .entry(pending.tenant.clone())
            .or_default();
        if *queued < share {
            *queued += 1;
            self.calls.push(pending);
        } else {
            self.omitted += 1;
        }
    }

    /// Empties the queue. Returns the calls, and how many were omitted.
    fn take(&mut self) -> (Vec<PendingAuditedCall>, u64) {
        self.count_by_tenant.clear();
        self.refusal_bursts.retain(|_, used| {
            *used -= 1;
            *used > 0
        });
        (
            std::mem::take(&mut self.calls),
            std::mem::take(&mut self.omitted),
        )
    }
}

impl AuditedCallQueue {
    pub fn push(&self, tenant: Option<TenantId>, call: AuditedApiCall, facts: RequestRoutingFacts) {
        self.lock().push(tenant, call, facts);
    }

    /// If the quorum is lost meanwhile, the calls wait again, and may be recorded twice.
    pub async fn flush(&self, raft: &RaftHandle) {
        let (calls, omitted) = self.lock().take();
        if calls.is_empty() && omitted == 0 {
            return;
        }
        let copies = calls.iter().cloned();
        let command = AuditCommand::DescribedCalls {
            calls: copies
                .map(|pending| (pending.call, Extensible(pending.facts)))
                .collect(),
            omitted,
        };
        if raft.propose(Command::Audit(command)).await.is_err() {
            let mut waiting = self.lock();
            waiting.omitted += omitted;
            for pending in calls {
                waiting.enqueue(pending);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, AuditedCallQueueState> {
        self.0.lock().expect("no panic while the queue is held")
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::TurnId;
    use izar_state::fixture::name;

    use super::*;

    /// Returns how many of the calls are queued.
    fn flood(
        waiting: &mut AuditedCallQueueState,
        tenant: &str,
        status: u16,
        count: usize,
    ) -> usize {
        let call = AuditedApiCall {
            turn: TurnId(1),
            address: [127, 0, 0, 1].into(),
            project: None,
            key: Some(name(tenant)),
            request: "GET /v1/models".into(),
            status,
            code: None,
        };
        let before = waiting.calls.len();
        (0..count).for_each(|_| {
            waiting.push(
                Some(name(tenant)),
                call.clone(),
                RequestRoutingFacts::default(),
            )
        });
        waiting.calls.len() - before
    }

    #[test]
    fn a_flood_leaves_room_for_other_tenants_and_is_counted() {
        let waiting = &mut AuditedCallQueueState::default();
        assert_eq!(flood(waiting, "a", 200, 501), 500);
        assert_eq!(flood(waiting, "b", 200, 251), 250);
        assert_eq!(flood(waiting, "c", 401, 26), 25);
        assert_eq!(flood(waiting, "c", 200, 1), 1);
        assert_eq!(waiting.take().1, 3);
        assert_eq!(flood(waiting, "a", 200, 1), 1);
    }

    #[test]
    fn repeated_refusals_slow_to_a_trickle_and_hide_no_other_kind() {
        let waiting = &mut AuditedCallQueueState::default();
        assert_eq!(flood(waiting, "a", 429, 101), 100);
        assert_eq!(flood(waiting, "a", 403, 1), 1);
        assert_eq!(waiting.take().1, 1);
        assert_eq!(flood(waiting, "a", 429, 100), 1);
    }
}
