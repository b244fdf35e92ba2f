//! Divides quotas between the sites, so that no partition lets them spend more than the whole.
//!
//! Each site begins a day or a month with half. One that runs out asks its partner, which hands over a part of what it
//! has left. What a site has handed over is a sum that only grows, so the greater sum wins a merge.
//!
//! Recovery uses the same sums. A survivor hands over to itself in the name of its absent partner, which finds its share
//! that much smaller when it returns. A new life continues the sums of its site's earlier lives. So a quota is exceeded
//! only by spending that never reached the site that took over. `partner::share_facts` decides who may do either.
//!
//! Source: Balegas et al. 2015, "Extending Eventually Consistent Cloud Databases for Enforcing Numeric
//! Invariants" (bounded counters).

use std::collections::BTreeMap;

use izar_common::id::TurnId;
use izar_common::wire::{WireMessage, level};

use super::TurnQuotaCheckInputs;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
pub use crate::base::names::{
    CrossSiteQuotaTransfer, QuotaShareFact, QuotaTransferId, QuotaTransferRequest, QuotaUnit,
};
use crate::base::names::{CrossSiteRowId, QuotaAccountId, SenderReceiverSiteLives, SiteLife};
use crate::base::rejection::{CrossSiteRejection, QuotaExceeded};
use crate::base::rows::{self, ReplicatedRow};
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::share_facts::QuotaShareOwner;
use crate::site_date::DAY_MS;

/// How long after the start of their period's last day the grants are kept. Turns can be resumed on the next day.
const QUOTA_GRANT_RETENTION_MS: u64 = 7 * DAY_MS;

/// The parts of quotas that the sites have handed over to each other.
#[derive(Debug, Default)]
pub(crate) struct QuotaTransferTable(BTreeMap<QuotaTransferId, CrossSiteQuotaTransfer>);

impl QuotaTransferTable {
    pub fn all(&self) -> &BTreeMap<QuotaTransferId, CrossSiteQuotaTransfer> {
        &self.0
    }

    /// The grants that can be forgotten, oldest first.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = QuotaTransferId> {
        let expired = self.0.values().take_while(move |rights| {
            let later_days = if rights.grant.unit.is_monthly() {
                30
            } else {
                0
            };
            rights.day_began_ms + later_days * DAY_MS + QUOTA_GRANT_RETENTION_MS <= now_ms
        });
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
        if amount == 0 || self.may_take_partner_share() {
            return Ok(());
        }
        let received = self.received_transfer(lives, account, admission_terms, unit);
        let missing = match self.remaining_share(&received.grant, received.day_began_ms) {
            // An older partner takes nothing of this site's share, and would read 0 as a request for half of its own.
            Some(_) if self.is_share_lent() && self.partner_reads_share_facts() => 0,
            Some(left) if left < i128::from(amount) => {
                (i128::from(amount) - left).try_into().unwrap_or(u64::MAX)
            }
            _ => return Ok(()),
        };
        Err(QuotaExceeded::Share(
            QuotaTransferRequest { received, missing }.into(),
        ))
    }

    /// Takes from an absent partner's share what a turn has reserved beyond this site's own. Like a handover, it also
    /// takes half of the rest, so that few turns need to.
    pub(super) fn take_missing_shares(&mut self, journal: &mut ApplyJournal, id: TurnId) {
        let Some((lives, row)) = self.lives().zip(self.turns.get(&id)) else {
            return;
        };
        if !self.may_take_partner_share() || PlantedSiteBug::LostShareTakenUnrecorded.is_planted() {
            return;
        }
        let opening = &row.turn.opening;
        let terms = opening.admission_terms;
        for account in QuotaAccountId::all(&opening.key, &opening.project, &opening.tenant) {
            for unit in QuotaUnit::ALL {
                let mut received = self.received_transfer(lives, &account, &terms, unit);
                if let Some(left) = self.remaining_share(&received.grant, received.day_began_ms)
                    && left < 0
                    && let Some(balance) = self.quota_balance(&account, unit, terms.day)
                {
                    let taken = i128::from(balance.left() / 2) - left;
                    received.amount = received
                        .amount
                        .saturating_add(taken.try_into().unwrap_or(u64::MAX));
                    self.publish_transfer(journal, &received);
                }
            }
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
        let is_catching_up = self.partner_for_lives(grant.lives)?.is_catching_up;
        if is_catching_up && !self.holds_site_share() {
            return Err(CrossSiteRejection::CatchingUp);
        }
        if self.level() >= level::FEATURE_LEVEL_5 {
            if transfer_request.missing == 0 {
                self.give_share_back(journal);
                return Ok(());
            }
            // The partner may have taken more during an outage than has arrived here.
            self.merge_rights(journal, &transfer_request.received);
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
        self.publish_transfer(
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

    fn publish_transfer(&mut self, journal: &mut ApplyJournal, transfer: &CrossSiteQuotaTransfer) {
        journal.queue_for_partner(CrossSiteRowId::Rights(transfer.grant.clone()));
        self.merge_rights(journal, transfer);
    }

    /// What this life has received of a quota from the partner's.
    fn received_transfer(
        &self,
        lives: SenderReceiverSiteLives,
        account: &QuotaAccountId,
        admission_terms: &TurnQuotaCheckInputs,
        unit: QuotaUnit,
    ) -> CrossSiteQuotaTransfer {
        let TurnQuotaCheckInputs {
            day, day_began_ms, ..
        } = *admission_terms;
        // Summer time can put this an hour off, which is too little to matter to a month's share.
        let earlier_days = if unit.is_monthly() {
            u64::from(day.0 % 100).saturating_sub(1)
        } else {
            0
        };
        let grant = QuotaTransferId {
            day: unit.period_of(day),
            account: account.clone(),
            unit,
            lives: lives.reversed(),
        };
        CrossSiteQuotaTransfer {
            amount: self.granted_amount(&grant),
            grant,
            day_began_ms: day_began_ms.saturating_sub(earlier_days * DAY_MS),
        }
    }

    /// What this site may still spend or hand over of a grant's quota. It is negative if the quota was
    /// lowered or overdrawn, and `None` without a quota.
    fn remaining_share(&self, grant: &QuotaTransferId, day_began_ms: u64) -> Option<i128> {
        let limit = self.account_limit(&grant.account, grant.unit)?;
        let mut balances = self.balances_by_life(grant);
        // What was spent before the sites met is taken from both.
        let spent_alone = -balances.remove(&SiteLife::default()).unwrap_or(0);
        let quota = u64::try_from(i128::from(limit) - spent_alone).unwrap_or(0);
        let own_balance = balances.remove(&self.charged_life()).unwrap_or(0);
        let mut left = i128::from(self.initial_share(grant, quota, day_began_ms)?) + own_balance;

        if self.holds_site_share() && !PlantedSiteBug::RestoredSiteKeepsShare.is_planted() {
            for (life, balance) in balances {
                left += match self.share_owner(life) {
                    QuotaShareOwner::ThisSite => balance,
                    QuotaShareOwner::Partner => 0,
                    // The partner may count it too, so only a debt is safe to take over.
                    QuotaShareOwner::Unknown => balance.min(0),
                };
            }
        }
        Some(left)
    }

    /// What each life has received of a grant's quota, less what it has spent and handed over.
    fn balances_by_life(&self, grant: &QuotaTransferId) -> BTreeMap<SiteLife, i128> {
        let spending = self.period_usage_by_life(&grant.account, grant.unit, grant.day);
        let mut balances: BTreeMap<_, _> = spending
            .into_iter()
            .map(|(life, spent)| (life, -i128::from(grant.unit.amount_in(spent))))
            .collect();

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
            *balances.entry(lives.to).or_default() += i128::from(rights.amount);
            if !PlantedSiteBug::GivenRightsKept.is_planted() {
                *balances.entry(lives.from).or_default() -= i128::from(rights.amount);
            }
        }
        balances
    }

    /// The part of a quota with which this site begins a period.
    fn initial_share(&self, grant: &QuotaTransferId, quota: u64, day_began_ms: u64) -> Option<u64> {
        let partner = self.partner()?;
        // An earlier life cannot have used the quota of a key that was created after it.
        let created_ms = match &grant.account {
            QuotaAccountId::Key(id) => self.config.keys.get(id)?.created.ms(),
            QuotaAccountId::Project(..) | QuotaAccountId::Tenant(_) => 0,
        };
        if day_began_ms.max(created_ms) < partner.share_from_ms && !self.holds_site_share() {
            return Some(0);
        }
        let forfeits = |site| !grant.unit.is_monthly() && self.forfeits_day(site, day_began_ms);
        Some(match [self.site(), &partner.site].map(forfeits) {
            [true, false] => 0,
            [false, true] => quota,
            _ if *self.site() < partner.site => quota.div_ceil(2),
            _ => quota / 2,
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
