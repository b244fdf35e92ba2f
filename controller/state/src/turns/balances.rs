//! The limit of each quota, and what is spent of it in its day or month, at both sites. It only reads.

use std::collections::BTreeMap;

use izar_common::id::ApiKeyId;

use super::usage::UsageCounts;
use crate::ReplicatedState;
pub use crate::base::names::QuotaUnit;
use crate::base::names::{CalendarDay, QuotaAccountId, SiteLife};

/// One quota in one period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaBalance {
    pub unit: QuotaUnit,
    pub limit: u64,
    spent: UsageCounts,
}

impl QuotaBalance {
    /// What is used or reserved.
    pub fn taken(&self) -> u64 {
        self.unit.amount_in(self.spent)
    }

    pub fn left(&self) -> u64 {
        self.limit.saturating_sub(self.taken())
    }

    /// What is left of a quota of tokens if all reservations are returned.
    pub fn unused_tokens(&self) -> u64 {
        self.limit.saturating_sub(self.spent.used_tokens())
    }
}

impl QuotaUnit {
    pub(super) fn amount_in(self, spent: UsageCounts) -> u64 {
        if self.counts_tokens() {
            spent.tokens()
        } else {
            spent.calls
        }
    }
}

impl ReplicatedState {
    /// The quotas that a key's requests count against on a day, the monthly ones first.
    pub fn quota_balances(&self, key: &ApiKeyId, day: CalendarDay) -> Vec<QuotaBalance> {
        let Some(key) = self.config.keys.get(key) else {
            return Vec::new();
        };
        let accounts = QuotaAccountId::all(&key.id, &key.project, &key.tenant);
        let mut balances = Vec::new();
        for unit in QuotaUnit::ALL.into_iter().rev() {
            let balance = |account| self.quota_balance(account, unit, day);
            balances.extend(accounts.iter().filter_map(balance));
        }
        balances
    }

    /// Of a key's quotas of tokens, the one with the fewest unused; of equal ones, that which resets last.
    pub fn tightest_token_quota(&self, key: &ApiKeyId, day: CalendarDay) -> Option<QuotaBalance> {
        let balances = self.quota_balances(key, day).into_iter();
        balances
            .filter(|balance| balance.unit.counts_tokens())
            .min_by_key(QuotaBalance::unused_tokens)
    }

    /// An account's quota in the period that includes `day`, if it has one.
    pub fn quota_balance(
        &self,
        account: &QuotaAccountId,
        unit: QuotaUnit,
        day: CalendarDay,
    ) -> Option<QuotaBalance> {
        Some(QuotaBalance {
            unit,
            limit: self.account_limit(account, unit)?,
            spent: self.period_usage(account, unit, day),
        })
    }

    pub(super) fn period_usage(
        &self,
        account: &QuotaAccountId,
        unit: QuotaUnit,
        day: CalendarDay,
    ) -> UsageCounts {
        let by_life = self.period_usage_by_life(account, unit, day);
        by_life
            .into_values()
            .fold(UsageCounts::default(), UsageCounts::plus)
    }

    pub(crate) fn period_usage_by_life(
        &self,
        account: &QuotaAccountId,
        unit: QuotaUnit,
        day: CalendarDay,
    ) -> BTreeMap<SiteLife, UsageCounts> {
        if unit.is_monthly() {
            self.month_spending_by_life(account, day.month())
        } else {
            self.ledger.spending_by_life(account, day).collect()
        }
    }

    pub(super) fn account_limit(&self, account: &QuotaAccountId, unit: QuotaUnit) -> Option<u64> {
        let policy = || match account {
            QuotaAccountId::Key(id) => Some(&self.config.keys.get(id)?.policy),
            QuotaAccountId::Project(id, tenant) => {
                let project = self.config.projects.get(id);
                Some(&project.filter(|project| project.tenant == *tenant)?.policy)
            }
            QuotaAccountId::Tenant(_) => None,
        };
        match unit {
            QuotaUnit::Calls => policy()?.calls_per_day,
            QuotaUnit::Tokens => policy()?.tokens_per_day,
            QuotaUnit::MonthlyTokens => self.config.monthly_budgets.get(account).copied(),
        }
    }
}
