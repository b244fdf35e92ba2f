//! Enforces the quotas of keys and projects, and the monthly budgets of projects and tenants.
//!
//! Every turn is committed before the first byte of its answer, so quotas are checked in that same
//! command. This costs no further write and needs no leases: the log orders all requests, so no
//! crash or partition can exceed a quota or strand a part of it. The price is that a key with a quota
//! is not served without a quorum.

use std::collections::{BTreeMap, HashMap};

use izar_common::clock::Hlc;
use izar_common::id::ApiKeyId;
use izar_common::wire::WireMessage;
use serde::{Deserialize, Serialize};

use super::TurnOpening;
use super::last_use::{self, ApiKeyLastUse};
use crate::access::policy::Policy;
use crate::base::journal::ApplyJournal;
use crate::base::names::{QuotaAccountId, QuotaUnit, RequestNonce};
use crate::base::rejection::CommandRejection;
pub use crate::base::rejection::QuotaExceeded;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// A bucket that is overdrawn by more than this was last used by a clock that ran ahead, or under a
/// much larger burst. It counts as full, so that its account is not locked out.
const MAX_RATE_LIMIT_OVERDRAFT_NS: u64 = 3 * NANOS_PER_SECOND;

/// A request that opens no turn but counts against rate limits: it repeats an answer, which may have
/// to be computed again, or it is signed, so that its nonce takes up memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnlessRateLimitCharge {
    pub key: ApiKeyId,
    pub nonce: Option<RequestNonce>,
    /// Its time for rate limits (`Clock::rate_time_ms`).
    pub rate_ms: u64,
}

/// The token bucket of a rate limit, as the time when it is full again (the generic cell rate
/// algorithm).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RateLimitBucket {
    account: QuotaAccountId,
    full_ns: u64,
}

/// What is measured of keys and projects besides the ledger: rate limits, open turns and last uses.
#[derive(Debug, Default)]
pub(crate) struct RateLimitAndActivityMeters {
    buckets: BTreeMap<QuotaAccountId, RateLimitBucket>,
    /// The number of open turns; derived from the turns.
    running_turns: HashMap<QuotaAccountId, u64>,
    pub(super) last_uses: BTreeMap<ApiKeyId, ApiKeyLastUse>,
}

impl RateLimitAndActivityMeters {
    /// Counts a turn that opens (1) or closes (-1).
    pub fn count_running(&mut self, opening: &TurnOpening, change: i64) {
        for account in QuotaAccountId::all(&opening.key, &opening.project, &opening.tenant) {
            let running = self.running_turns.entry(account).or_default();
            *running = running.saturating_add_signed(change);
        }
    }

    /// The number of an account's open turns at this site.
    pub fn running_turns(&self, account: &QuotaAccountId) -> u64 {
        self.running_turns.get(account).copied().unwrap_or(0)
    }

    /// Forgets a deleted key.
    pub fn forget_key(&mut self, journal: &mut ApplyJournal, key: &ApiKeyId) {
        let account = QuotaAccountId::Key(key.clone());
        self.running_turns.remove(&account);
        if let Some(last_use) = self.last_uses.remove(key) {
            journal.delete(&last_use::ApiKeyLastUseRow(key.clone(), last_use));
        }
        if let Some(bucket) = self.buckets.remove(&account) {
            journal.delete(&bucket);
        }
    }

    /// The bucket after one more request has taken its token; `None` without a rate limit.
    fn bucket_after_request(
        &self,
        account: QuotaAccountId,
        policy: &Policy,
        now_ms: u64,
    ) -> Result<Option<RateLimitBucket>, QuotaExceeded> {
        let Some(limit) = policy.requests_per_second else {
            return Ok(None);
        };
        let now_ns = now_ms.saturating_mul(1_000_000);
        let interval_ns = NANOS_PER_SECOND.div_ceil(limit.max(1));
        let capacity_ns = interval_ns.saturating_mul(policy.burst.unwrap_or(limit));
        let bucket = self.buckets.get(&account);
        let mut used_ns = bucket.map_or(0, |bucket| bucket.full_ns.saturating_sub(now_ns));
        if used_ns > capacity_ns.saturating_add(MAX_RATE_LIMIT_OVERDRAFT_NS) {
            used_ns = 0;
        }
        if used_ns + interval_ns > capacity_ns {
            return Err(QuotaExceeded::Rate { account, limit });
        }
        let full_ns = now_ns.saturating_add(used_ns + interval_ns);
        Ok(Some(RateLimitBucket { account, full_ns }))
    }
}

impl ReplicatedState {
    /// Checks whether a request that opens no turn would be accepted now.
    pub fn check_request(
        &self,
        request: &TurnlessRateLimitCharge,
        at: Hlc,
    ) -> Result<(), CommandRejection> {
        self.check_key_active(&request.key)?;
        if let Some(nonce) = request.nonce {
            self.nonces.check(nonce, at)?;
        }
        Ok(self.check_rate(&request.key, request.rate_ms)?)
    }

    pub(crate) fn count_request(
        &mut self,
        journal: &mut ApplyJournal,
        request: &TurnlessRateLimitCharge,
    ) -> Result<(), CommandRejection> {
        self.check_request(request, journal.proposed_at)?;
        self.consume_rate(journal, &request.key, request.rate_ms);
        if let Some(nonce) = request.nonce {
            self.nonces.remember(journal, nonce);
        }
        Ok(())
    }

    /// Checks that the quotas have room for `calls` and `tokens` more, and that one more turn may run.
    pub(super) fn check_quota(
        &self,
        opening: &TurnOpening,
        calls: u64,
        tokens: u64,
    ) -> Result<(), QuotaExceeded> {
        let terms = &opening.admission_terms;
        let budgets = || self.config.budgets_of(&opening.project, &opening.tenant);
        // These come first, so that a refusal does not promise tokens for tomorrow that the month lacks.
        for (account, limit) in budgets() {
            let spent = self.period_usage(&account, QuotaUnit::MonthlyTokens, terms.day);
            let left = limit.saturating_sub(spent.tokens());
            if tokens > left {
                return Err(QuotaExceeded::MonthlyTokens {
                    account,
                    left,
                    needed: tokens,
                });
            }
        }
        for (account, policy) in accounts_with_quota(&self.config, &opening.key) {
            let spent = self.account_usage(&account, terms.day);
            let running = self.meters.running_turns(&account);
            if let Some(limit) = policy.calls_per_day
                && calls > limit.saturating_sub(spent.calls)
            {
                return Err(QuotaExceeded::Calls { account, limit });
            }
            if let Some(limit) = policy.tokens_per_day {
                let left = limit.saturating_sub(spent.tokens());
                if tokens > left {
                    let may_fit_soon = running > 0 && spent.used_tokens() + tokens <= limit;
                    return Err(if may_fit_soon {
                        QuotaExceeded::Reserved { account }
                    } else {
                        QuotaExceeded::Tokens {
                            account,
                            left,
                            needed: tokens,
                        }
                    });
                }
            }
            if let Some(limit) = policy.concurrent_requests
                && running >= limit
            {
                return Err(QuotaExceeded::Concurrent { account, limit });
            }
            self.check_share(&account, terms, QuotaUnit::Calls, calls)?;
            self.check_share(&account, terms, QuotaUnit::Tokens, tokens)?;
        }
        for (account, _) in budgets() {
            self.check_share(&account, terms, QuotaUnit::MonthlyTokens, tokens)?;
        }
        Ok(())
    }

    /// Checks that the rate limits of a key and its project allow one more request.
    pub(super) fn check_rate(&self, key: &ApiKeyId, now_ms: u64) -> Result<(), QuotaExceeded> {
        for (account, policy) in accounts_with_quota(&self.config, key) {
            self.meters.bucket_after_request(account, policy, now_ms)?;
        }
        Ok(())
    }

    /// Counts a request that `check_rate` has allowed.
    pub(super) fn consume_rate(&mut self, journal: &mut ApplyJournal, key: &ApiKeyId, now_ms: u64) {
        for (account, policy) in accounts_with_quota(&self.config, key) {
            if let Ok(Some(bucket)) = self.meters.bucket_after_request(account, policy, now_ms) {
                journal.save(&bucket);
                self.meters.buckets.insert(bucket.account.clone(), bucket);
            }
        }
    }
}

/// The accounts of a key and of its project, as far as they have quotas, with their policies.
fn accounts_with_quota<'a>(
    config: &'a ReplicatedConfig,
    key: &ApiKeyId,
) -> impl Iterator<Item = (QuotaAccountId, &'a Policy)> + use<'a> {
    let accounts_and_policies = config.keys.get(key).and_then(|key| {
        let project = config.projects.get(&key.project)?;
        let accounts = QuotaAccountId::key_and_project(&key.id, &project.id, &key.tenant);
        Some(accounts.into_iter().zip([&key.policy, &project.policy]))
    });
    accounts_and_policies
        .into_iter()
        .flatten()
        .filter(|(_, policy)| policy.has_quota())
}

impl WireMessage for RateLimitBucket {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 17;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RateLimitBucket {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match &self.account {
            QuotaAccountId::Key(id) => format!("k{id}"),
            QuotaAccountId::Project(id, tenant) => format!("p{id} {tenant}"),
            QuotaAccountId::Tenant(id) => format!("t{id}"),
        }
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.meters.buckets.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.meters.buckets.insert(self.account.clone(), self);
        Ok(())
    }
}
