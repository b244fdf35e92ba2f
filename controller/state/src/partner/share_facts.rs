//! Whose share of the quotas a site may spend: its own, that of its earlier lives, or that of an absent partner.
//!
//! The sites must agree on this without being able to ask each other, so each step is a fact that both keep. Facts are
//! only added, and a site that lacks one spends less, never more. They exist from feature level 5 on, and are not sent to
//! an older partner. `turns::quota_shares` has the arithmetic.

use std::collections::BTreeSet;

use izar_common::id::SiteId;
use izar_common::wire::{WireMessage, level};

use super::PartnerReplicationFeed;
use super::bugs::PlantedSiteBug;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, DeclaredSiteOutage, QuotaShareFact, SiteLife};
use crate::base::rows::{self, ReplicatedRow};

/// All facts of both sites: one for each life, and up to two for each outage.
#[derive(Debug, Default)]
pub(crate) struct QuotaShareFactTable(BTreeSet<QuotaShareFact>);

/// Which of the two shares a life has spent from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuotaShareOwner {
    ThisSite,
    Partner,
    /// The life ended before its site had feature level 5, or its fact has not arrived.
    Unknown,
}

impl QuotaShareFactTable {
    pub fn names(&self) -> impl Iterator<Item = CrossSiteRowId> {
        self.0.iter().cloned().map(CrossSiteRowId::ShareFact)
    }

    /// Whether days that begin during an outage are divided like any other.
    pub fn divides_days_of(&self, outage: &DeclaredSiteOutage) -> bool {
        self.0.contains(&QuotaShareFact::DaysDivided(
            outage.site.clone(),
            outage.from_ms,
        ))
    }

    /// Each life that holds or held a share, with its site and that site's partner.
    fn holders(&self) -> impl Iterator<Item = (SiteLife, &SiteId, &SiteId)> {
        self.0.iter().filter_map(|fact| match fact {
            QuotaShareFact::Holds {
                life,
                site,
                partner,
            } => Some((*life, site, partner)),
            QuotaShareFact::DaysDivided(..) | QuotaShareFact::GivenBack(..) => None,
        })
    }
}

impl ReplicatedState {
    /// Whether this site may spend nothing of any quota, because its partner may be spending its share.
    pub fn is_share_lent(&self) -> bool {
        self.lending_outage()
            .is_some_and(|outage| self.is_own_side(&outage.site))
            && !PlantedSiteBug::ReturningSiteKeepsShare.is_planted()
    }

    /// Whether this site may take from its partner's share without asking.
    pub(crate) fn may_take_partner_share(&self) -> bool {
        let Some((partner, outage)) = self.partner().zip(self.lending_outage()) else {
            return false;
        };
        // An older partner spends its share as soon as it is back, which its acknowledgement shows. A new life of it
        // has none.
        let may_be_spending = || {
            partner.level < level::FEATURE_LEVEL_5
                && partner.is_initial_sync_done()
                && !self.is_unacknowledged(&outage.into())
        };
        !self.is_own_side(&outage.site) && !partner.is_catching_up && !may_be_spending()
    }

    /// Whether this life has taken over what its site's earlier lives have left of their share.
    pub(crate) fn holds_site_share(&self) -> bool {
        let own_life = self.partner().and_then(|partner| partner.own_life);
        let mut holders = self.share_facts.holders();
        holders.any(|(life, ..)| Some(life) == own_life)
    }

    pub(crate) fn share_owner(&self, life: SiteLife) -> QuotaShareOwner {
        let met = self.partner().map_or(&[][..], |partner| &partner.met);
        if met.contains(&life) {
            return QuotaShareOwner::Partner;
        }
        let mut holders = self.share_facts.holders();
        match holders.find(|(holder, ..)| *holder == life) {
            Some((_, site, _)) if self.is_own_side(site) => QuotaShareOwner::ThisSite,
            Some(_) => QuotaShareOwner::Partner,
            None => QuotaShareOwner::Unknown,
        }
    }

    /// Lets this life hold its site's share once it knows all that can be known of the spending.
    pub(crate) fn claim_site_share(&mut self, journal: &mut ApplyJournal) {
        let Some(partner) = self.partner().filter(|_| self.has_share_facts()) else {
            return;
        };
        // Files can take hours longer, and have no bearing on quotas.
        let has_partners_rows = [
            PartnerReplicationFeed::Decisions,
            PartnerReplicationFeed::Traffic,
        ]
        .iter()
        .all(|feed| partner.feed(*feed).has_reached_head);
        if let Some(life) = partner.own_life
            && (has_partners_rows || self.may_take_partner_share())
        {
            let fact = QuotaShareFact::Holds {
                life,
                site: self.site().clone(),
                partner: partner.site.clone(),
            };
            self.publish_share_fact(journal, fact);
        }
    }

    /// Adds the facts that follow from an outage that has begun or ended.
    pub(crate) fn note_outage_for_shares(
        &mut self,
        journal: &mut ApplyJournal,
        outage: &DeclaredSiteOutage,
    ) {
        if !self.has_share_facts() {
            return;
        }
        if outage.site == *self.site() {
            // The partner has served alone since this site declared it lost, so that declaration must not count again.
            let outdated: Vec<_> = self
                .losses()
                .filter(|earlier| earlier.until_ms.is_none() && earlier.from_ms < outage.from_ms)
                .filter(|earlier| earlier.site != outage.site)
                .map(|earlier| QuotaShareFact::GivenBack(earlier.site.clone(), earlier.from_ms))
                .collect();
            for fact in outdated {
                self.publish_share_fact(journal, fact);
            }
        } else if outage.until_ms.is_none() && self.partner_reads_share_facts() {
            // An older partner would not use its half of the day on which it returns.
            let fact = QuotaShareFact::DaysDivided(outage.site.clone(), outage.from_ms);
            self.publish_share_fact(journal, fact);
        }
    }

    /// Stops taking from the share of a partner that is back, although it has not caught up. The fact travels behind
    /// all that was taken.
    pub(crate) fn give_share_back(&mut self, journal: &mut ApplyJournal) {
        if let Some(outage) = self.lending_outage()
            && !self.is_own_side(&outage.site)
            && !self.is_partner_staying_away()
        {
            let fact = QuotaShareFact::GivenBack(outage.site.clone(), outage.from_ms);
            self.publish_share_fact(journal, fact);
        }
    }

    /// Whether a declaration must begin another outage, although the partner counts as lost: it has been back since.
    pub(crate) fn has_partner_share_lapsed(&self) -> bool {
        self.has_share_facts() && !self.may_take_partner_share()
    }

    pub(crate) fn partner_reads_share_facts(&self) -> bool {
        self.partner()
            .is_some_and(|partner| partner.level >= level::FEATURE_LEVEL_5)
    }

    pub(crate) fn merge_share_fact(&mut self, journal: &mut ApplyJournal, fact: &QuotaShareFact) {
        if self.share_facts.0.insert(fact.clone()) {
            journal.save(fact);
        }
    }

    fn publish_share_fact(&mut self, journal: &mut ApplyJournal, fact: QuotaShareFact) {
        if !self.share_facts.0.contains(&fact) {
            self.merge_share_fact(journal, &fact);
            journal.queue_for_partner(CrossSiteRowId::ShareFact(fact));
        }
    }

    /// The outage whose site has lent its share to the other one. If both sites count as lost, the later word holds.
    fn lending_outage(&self) -> Option<&DeclaredSiteOutage> {
        let ongoing = self.losses().filter(|outage| outage.until_ms.is_none());
        let latest = ongoing.max_by_key(|outage| outage.from_ms)?;
        let given_back = QuotaShareFact::GivenBack(latest.site.clone(), latest.from_ms);
        (self.has_share_facts() && !self.share_facts.0.contains(&given_back)).then_some(latest)
    }

    /// Whether a name is this site's, or that of a site whose place it has taken.
    fn is_own_side(&self, name: &SiteId) -> bool {
        let own_partner = self.partner().map(|partner| &partner.site);
        let mut holders = self.share_facts.holders();
        name == self.site()
            || holders.any(|(_, site, partner)| site == name && Some(partner) == own_partner)
    }

    fn has_share_facts(&self) -> bool {
        self.level() >= level::FEATURE_LEVEL_5
            && !PlantedSiteBug::RecoveryWaitsForMidnight.is_planted()
    }
}

impl WireMessage for QuotaShareFact {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 63;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for QuotaShareFact {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(self)
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.share_facts.0.iter()).for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.share_facts.0.insert(self);
        Ok(())
    }
}
