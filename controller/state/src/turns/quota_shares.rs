//! Divides daily quotas between the sites, so that no partition lets them spend more than the whole.
//!
//! Each site begins a day with half. One that runs out asks its partner, which hands over a part of what it
//! has left. What a site has handed over is a sum that only it raises, so the greater sum wins a merge.
//! Source: Balegas et al. 2015, "Extending Eventually Consistent Cloud Databases for Enforcing Numeric
//! Invariants" (bounded counters).

use std::collections::BTreeMap;

use izar_common::wire::WireMessage;

use super::TurnQuotaCheckInputs;
use super::usage::UsageCounts;
use crate::ReplicatedState;
use crate::access::policy::Policy;
use crate::base::journal::ApplyJournal;
use crate::base::names::{
    CalendarDay, CrossSiteRowId, QuotaAccountId, SenderReceiverSiteLives, SiteLife,
};
pub use crate::base::names::{
    CrossSiteQuotaTransfer, QuotaTransferId, QuotaTransferRequest, QuotaUnit,
};
use crate::base::rejection::{CrossSiteRejection, QuotaExceeded};
use crate::base::rows::{self, ReplicatedRow};
use crate::partner::bugs::PlantedSiteBug;

/// How long after the start of their day the grants are kept. Turns can be resumed on the next day.
const QUOTA_GRANT_RETENTION_MS: u64 = 7 * 86_400_000;

/// The parts of quotas that the sites have handed over to each other.
#[derive(Debug, Default)]
pub(crate) struct QuotaTransferTable(BTreeMap<QuotaTransferId, CrossSiteQuotaTransfer>);

impl QuotaUnit {
    pub(crate) fn daily_limit(self, policy: &Policy) -> Option<u64> {
        match self {
            Self::Calls => policy.calls_per_day,
            Self::Tokens => policy.tokens_per_day,
        }
    }

    pub(crate) fn amount_in(self, spent: UsageCounts) -> u64 {
        match self {
            Self::Calls => spent.calls,
            Self::Tokens => spent.tokens(),
        }
    }
}

impl QuotaTransferTable {
    pub fn all(&self) -> &BTreeMap<QuotaTransferId, CrossSiteQuotaTransfer> {
        &self.0
    }

    /// The grants that can be forgotten, oldest first.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = QuotaTransferId> {
        let expired = self
            .0
            .values()
            .take_while(move |rights| rights.day_began_ms + QUOTA_GRANT_RETENTION_MS <= now_ms);
        expired.map(|rights| rights.grant.clone())
    }

    pub(crate) fn forget(&mut self, journal: &mut ApplyJournal, grant: QuotaTransferId) {
        if let Some(rights) = self.0.remove(&grant) {
            journal.delete(&rights);
            journal.unqueue_for_partner(CrossSiteRowId::Rights(grant));
        }
    }
}

impl ReplicatedState {
    /// The sum that was handed over under a grant.
    pub fn granted_amount(&self, grant: &QuotaTransferId) -> u64 {
        self.quota_grants
            .0
            .get(grant)
            .map_or(0, |rights| rights.amount)
    }

    /// The accounts that have spent more than their quota on a day since `first`.
    pub fn overdrawn_accounts(&self, first: CalendarDay) -> Vec<(CalendarDay, QuotaAccountId)> {
        let is_overdrawn = |(day, account): &(CalendarDay, QuotaAccountId)| {
            let exceeds = |unit: QuotaUnit| {
                self.account_limit(account, unit)
                    .is_some_and(|limit| unit.amount_in(self.account_usage(account, *day)) > limit)
            };
            exceeds(QuotaUnit::Calls) || exceeds(QuotaUnit::Tokens)
        };
        let tallies = self.tallies(first..=CalendarDay(u32::MAX));
        let accounts = tallies.flat_map(|tally| {
            QuotaAccountId::key_and_project(&tally.key, &tally.project, &tally.tenant)
                .map(|account| (tally.day, account))
        });
        let mut overdrawn: Vec<_> = accounts.filter(is_overdrawn).collect();
        overdrawn.sort_unstable();
        overdrawn.dedup();
        overdrawn
    }

    /// The life that new turns are charged to.
    pub(super) fn charged_life(&self) -> SiteLife {
        self.lives().map(|lives| lives.from).unwrap_or_default()
    }

    /// Checks that this site's share of a quota has room for `amount` more.
    pub(super) fn check_share(
        &self,
        account: &QuotaAccountId,
        admission_terms: &TurnQuotaCheckInputs,
        unit: QuotaUnit,
        amount: u64,
    ) -> Result<(), QuotaExceeded> {
        let Some(lives) = self.lives() else {
            return Ok(());
        };
        let grant = QuotaTransferId {
            day: admission_terms.day,
            account: account.clone(),
            unit,
            lives: lives.reversed(),
        };
        match self.remaining_share(&grant, admission_terms.day_began_ms) {
            Some(left) if left < i128::from(amount) && amount > 0 => {
                let received = CrossSiteQuotaTransfer {
                    amount: self.granted_amount(&grant),
                    grant,
                    day_began_ms: admission_terms.day_began_ms,
                };
                let missing = (i128::from(amount) - left).try_into().unwrap_or(u64::MAX);
                Err(QuotaExceeded::Share(
                    QuotaTransferRequest { received, missing }.into(),
                ))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn hand_over_quota(
        &mut self,
        journal: &mut ApplyJournal,
        transfer_request: &QuotaTransferRequest,
    ) -> Result<(), CrossSiteRejection> {
        let CrossSiteQuotaTransfer {
            grant,
            amount,
            day_began_ms,
        } = &transfer_request.received;
        if self.partner_for_lives(grant.lives)?.is_catching_up {
            return Err(CrossSiteRejection::CatchingUp);
        }
        // Many requests run out at the same moment; one handover serves them all.
        if self.granted_amount(grant) > *amount {
            return Ok(());
        }
        let left = self
            .remaining_share(grant, *day_began_ms)
            .and_then(|left| u64::try_from(left).ok());
        let left = left
            .filter(|left| *left >= transfer_request.missing)
            .ok_or(CrossSiteRejection::NoRights)?;

        let amount = amount.saturating_add(transfer_request.missing.max(left / 2));
        journal.queue_for_partner(CrossSiteRowId::Rights(grant.clone()));
        self.merge_rights(
            journal,
            &CrossSiteQuotaTransfer {
                amount,
                ..transfer_request.received.clone()
            },
        );
        Ok(())
    }

    pub(crate) fn merge_rights(
        &mut self,
        journal: &mut ApplyJournal,
        rights: &CrossSiteQuotaTransfer,
    ) {
        if rights.amount > self.granted_amount(&rights.grant) {
            journal.save(rights);
            self.quota_grants
                .0
                .insert(rights.grant.clone(), rights.clone());
        }
    }

    /// What this site may still spend or hand over of a grant's quota. It is negative if the quota was
    /// lowered, and `None` without a quota.
    fn remaining_share(&self, grant: &QuotaTransferId, day_began_ms: u64) -> Option<i128> {
        let QuotaTransferId {
            day, account, unit, ..
        } = grant;
        let spent_by = |life| unit.amount_in(self.ledger.spent_by(life, account, *day));
        // What was spent before the sites met is taken from both.
        let quota = self
            .account_limit(account, *unit)?
            .saturating_sub(spent_by(SiteLife::default()));
        let life = self.charged_life();
        let mut left = i128::from(self.initial_share(account, quota, day_began_ms)?)
            - i128::from(spent_by(life));

        let range_bound = |life| QuotaTransferId {
            lives: SenderReceiverSiteLives {
                from: life,
                to: life,
            },
            ..grant.clone()
        };
        for (QuotaTransferId { lives, .. }, rights) in self
            .quota_grants
            .0
            .range(range_bound(SiteLife(0))..=range_bound(SiteLife(u64::MAX)))
        {
            if lives.to == life {
                left += i128::from(rights.amount);
            } else if lives.from == life && !PlantedSiteBug::GivenRightsKept.is_planted() {
                left -= i128::from(rights.amount);
            }
        }
        Some(left)
    }

    /// The part of a quota with which this site begins a day.
    fn initial_share(
        &self,
        account: &QuotaAccountId,
        quota: u64,
        day_began_ms: u64,
    ) -> Option<u64> {
        let partner = self.partner()?;
        // An earlier life cannot have used the quota of a key that was created after it.
        let created_ms = match account {
            QuotaAccountId::Key(id) => self.config.keys.get(id)?.created.ms(),
            QuotaAccountId::Project(..) => 0,
        };
        if day_began_ms.max(created_ms) < partner.share_from_ms
            && !PlantedSiteBug::RestoredSiteKeepsShare.is_planted()
        {
            return Some(0);
        }
        Some(
            match [self.site(), &partner.site].map(|site| self.losses.was_lost(site, day_began_ms))
            {
                [true, false] => 0,
                [false, true] => quota,
                _ if *self.site() < partner.site => quota.div_ceil(2),
                _ => quota / 2,
            },
        )
    }

    fn account_limit(&self, account: &QuotaAccountId, unit: QuotaUnit) -> Option<u64> {
        unit.daily_limit(match account {
            QuotaAccountId::Key(id) => &self.config.keys.get(id)?.policy,
            QuotaAccountId::Project(id, tenant) => {
                let project = self.config.projects.get(id);
                &project.filter(|project| project.tenant == *tenant)?.policy
            }
        })
    }
}

impl WireMessage for CrossSiteQuotaTransfer {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 25;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for CrossSiteQuotaTransfer {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.grant)
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.quota_grants.0.values()).for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.quota_grants.0.insert(self.grant.clone(), self);
        Ok(())
    }
}
