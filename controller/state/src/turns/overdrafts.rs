//! Finds the daily quotas that the sites together have exceeded, because one spent what the other could not know of.
//!
//! That takes a lost site or a new life. A quota that was merely lowered below one site's spending is no overdraft.

use std::collections::BTreeSet;
use std::fmt;

use crate::ReplicatedState;
use crate::base::names::{CalendarDay, QuotaAccountId, QuotaUnit};

/// A daily quota that was exceeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaOverdraft {
    pub day: CalendarDay,
    pub account: QuotaAccountId,
    pub unit: QuotaUnit,
    /// At both sites, with what is still reserved.
    pub used: u64,
    /// The quota as it is set now.
    pub limit: u64,
    /// Whether a life that has ended since used the quota on that day.
    pub has_ended_life: bool,
}

impl ReplicatedState {
    /// The quotas that several lives have overdrawn together on the days since `first`, oldest first.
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
        overdrafts
    }

    fn overdraft(
        &self,
        day: CalendarDay,
        account: &QuotaAccountId,
        unit: QuotaUnit,
    ) -> Option<QuotaOverdraft> {
        let limit = self.account_limit(account, unit)?;
        let used = unit.amount_in(self.account_usage(account, day));
        let spenders = || self.ledger.spending_by_life(account, day);
        let is_current = |life| {
            self.lives()
                .is_some_and(|lives| lives.from == life || lives.to == life)
        };
        (used > limit && spenders().count() > 1).then(|| QuotaOverdraft {
            day,
            account: account.clone(),
            unit,
            used,
            limit,
            has_ended_life: spenders().any(|(life, _)| !is_current(life)),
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
            QuotaAccountId::Project(id, _) => write!(f, "project {id}")?,
        }
        let unit = match self.unit {
            QuotaUnit::Calls => "calls",
            QuotaUnit::Tokens => "tokens",
        };
        write!(
            f,
            " exceeded its quota on {day}, with {used} of {limit} {unit}"
        )
    }
}
