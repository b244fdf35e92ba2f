//! Finds the quotas that the sites together have exceeded, because one spent what the other could not know of.
//!
//! That takes a lost site or a new life. A quota that was merely lowered below one site's spending is no overdraft.

use std::collections::BTreeSet;
use std::fmt;

use crate::ReplicatedState;
use crate::base::names::{CalendarDay, QuotaAccountId, QuotaUnit};

/// A quota that was exceeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaOverdraft {
    /// A day of its period.
    pub day: CalendarDay,
    pub account: QuotaAccountId,
    pub unit: QuotaUnit,
    /// At both sites, with what is still reserved.
    pub used: u64,
    /// The quota as it is set now.
    pub limit: u64,
    /// Whether a life that has ended since used the quota in that period.
    pub has_ended_life: bool,
}

impl ReplicatedState {
    /// The quotas that several lives have overdrawn together in the days and months since `first`.
    pub fn quota_overdrafts(&self, first: CalendarDay) -> Vec<QuotaOverdraft> {
        let mut overdrafts = Vec::new();
        for day in self.ledger.days().filter(|day| *day >= first) {
            let accounts: BTreeSet<_> = self.ledger.accounts(day).collect();
            for account in accounts {
                let units = [QuotaUnit::Calls, QuotaUnit::Tokens];
                overdrafts.extend(
                    units
                        .iter()
                        .filter_map(|unit| self.overdraft(day, account, *unit)),
                );
            }
        }
        let days = self
            .ledger
            .days()
            .filter(|day| day.month() >= first.month());
        let months: BTreeSet<_> = days.map(|day| day.month().last_day_number()).collect();
        for month in months {
            let accounts = self.config.monthly_budgets.keys();
            let overdraft = |account| self.overdraft(month, account, QuotaUnit::MonthlyTokens);
            overdrafts.extend(accounts.filter_map(overdraft));
        }
        overdrafts
    }

    fn overdraft(
        &self,
        day: CalendarDay,
        account: &QuotaAccountId,
        unit: QuotaUnit,
    ) -> Option<QuotaOverdraft> {
        let balance = self.quota_balance(account, unit, day)?;
        let spenders = self.period_usage_by_life(account, unit, day);
        let is_current = |life| {
            self.lives()
                .is_some_and(|lives| lives.from == life || lives.to == life)
        };
        (balance.taken() > balance.limit && spenders.len() > 1).then(|| QuotaOverdraft {
            day,
            account: account.clone(),
            unit,
            used: balance.taken(),
            limit: balance.limit,
            has_ended_life: spenders.keys().any(|life| !is_current(*life)),
        })
    }
}

impl fmt::Display for QuotaOverdraft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            day, used, limit, ..
        } = self;
        match &self.account {
            QuotaAccountId::Key(id) => write!(f, "key {id}")?,
            account => write!(f, "{account}")?,
        }
        let (period, unit) = match self.unit {
            QuotaUnit::Calls => (format!("on {day}"), "calls"),
            QuotaUnit::Tokens => (format!("on {day}"), "tokens"),
            QuotaUnit::MonthlyTokens => (format!("in {}", day.month()), "tokens"),
        };
        write!(
            f,
            " exceeded its quota {period}, with {used} of {limit} {unit}"
        )
    }
}
