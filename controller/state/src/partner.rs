//! What this site knows about the other one: who it is, how far it has acknowledged, and whether it was
//! declared lost.
//!
//! Most subjects consult this. The commands that change it, and merging, are in `sites`.

pub mod bugs;
pub(crate) mod joining;
pub mod leaves;
pub mod losses;
pub(crate) mod share_facts;
pub mod standing;

use std::ops::Bound;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use izar_common::wire::{WireMessage, level};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{
    FailureDrill, PartnerReplicationMode, QualifiedConversationId, SenderReceiverSiteLives,
    SiteLife,
};
use crate::base::rejection::CrossSiteRejection;
use crate::base::rows::{self, ReplicatedRow};
use bugs::PlantedSiteBug;

/// What this site knows about its partner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerSite {
    pub site: SiteId,
    /// This site's life; `None` right after a restore.
    pub own_life: Option<SiteLife>,
    /// The partner's lives, oldest first. Only the last one is accepted. One that was taken back is listed again.
    pub met: Vec<SiteLife>,
    /// By [`PartnerReplicationFeed`].
    pub feeds: [PartnerFeedProgress; PartnerReplicationFeed::ALL.len()],
    /// The backfill's position: the contexts from here on have not entered the feed in these lives.
    pub backfill: Option<Bound<QualifiedConversationId>>,
    /// The feature level of the partner.
    pub level: u16,
    /// The last audit record of this site that the partner has.
    pub trail_acknowledged: u64,
    /// The last audit record of the partner that this site has.
    pub trail_received: u64,
    /// This site takes no requests until it has merged all the partner's rows.
    pub is_catching_up: bool,
    /// Turns do not wait for the partner until it has caught up.
    pub is_behind: bool,
    /// Until this life holds its site's share (`share_facts`), it has none on days that began before this time.
    pub share_from_ms: u64,
    /// Values that lost against a concurrent change.
    pub conflicts: u64,
    /// Times that rows were sent again because digests differed.
    pub repairs: u64,
    pub drill: Option<FailureDrill>,
}

/// A stream of changed rows to the partner. There are several, so that a revocation never waits behind conversations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PartnerReplicationFeed {
    /// What operators decide, erasures, and rights to quotas.
    Decisions,
    /// Conversations, usage, nonces, and the audit trail.
    Traffic,
    /// The parts of items, and texts that could not be read when their exchanges were sent. They are retried
    /// until they are readable.
    Texts,
}

/// Positions in a feed, in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerFeedProgress {
    /// The position of this site's latest change.
    pub head: u64,
    pub acknowledged: u64,
    /// No unacknowledged change is older than this. `None` if there is no such change.
    pub pending_since_ms: Option<u64>,
    /// The last merged position of the partner's feed.
    pub received: u64,
    /// Whether a shipment has reached the head of the partner's feed in these lives.
    pub has_reached_head: bool,
}

impl PartnerSite {
    fn new(site: SiteId) -> Self {
        Self {
            site,
            own_life: None,
            met: Vec::new(),
            feeds: Default::default(),
            backfill: None,
            level: level::FEATURE_LEVEL_1,
            trail_acknowledged: 0,
            trail_received: 0,
            is_catching_up: false,
            is_behind: false,
            share_from_ms: 0,
            conflicts: 0,
            repairs: 0,
            drill: None,
        }
    }

    /// The site that follows this retired one.
    fn into_successor(self, site: &SiteId) -> Self {
        Self {
            own_life: self.own_life,
            // Names may be left in the feeds, so positions go on.
            feeds: self.feeds.map(|progress| PartnerFeedProgress {
                head: progress.head,
                ..PartnerFeedProgress::default()
            }),
            // The retired site's outage ends when this one has caught up.
            is_behind: true,
            ..Self::new(site.clone())
        }
    }

    /// The lives of this site and of the partner, once they have met.
    pub fn lives(&self) -> Option<SenderReceiverSiteLives> {
        Some(SenderReceiverSiteLives {
            from: self.own_life?,
            to: *self.met.last()?,
        })
    }

    /// Whether each site has received all that the other one had when they met.
    pub fn is_initial_sync_done(&self) -> bool {
        self.backfill.is_none() && self.feeds.iter().all(|progress| progress.has_reached_head)
    }

    pub fn feed(&self, feed: PartnerReplicationFeed) -> &PartnerFeedProgress {
        &self.feeds[feed as usize]
    }
}

impl PartnerReplicationFeed {
    pub const ALL: [Self; 3] = [Self::Decisions, Self::Traffic, Self::Texts];
}

impl ReplicatedState {
    /// `None` without a partner, or if it is retired.
    pub fn partner(&self) -> Option<&PartnerSite> {
        let partner = self.partner.as_ref();
        partner.filter(|partner| !self.is_site_retired(&partner.site))
    }

    /// The lives of this site and of the partner, once they have met.
    pub fn lives(&self) -> Option<SenderReceiverSiteLives> {
        self.partner()?.lives()
    }

    /// Whether this site may lack revocations, erasures or spending that its partner knows.
    pub fn is_catching_up(&self) -> bool {
        self.partner().is_some_and(|partner| partner.is_catching_up)
    }

    /// Names the partner of a state that is being restored. Its backup may be older than the partner.
    pub fn expect_partner(&mut self, site: &SiteId) {
        if self.is_site_retired(site) {
            return;
        }
        if self.partner().is_none() {
            self.partner = self.partner.take().map(|old| old.into_successor(site));
        }
        let partner = self
            .partner
            .get_or_insert_with(|| PartnerSite::new(site.clone()));
        partner.site = site.clone();
    }

    /// The lower of the two sites' feature levels, or this site's while it is alone. Commands up to it may be proposed:
    /// the other site must be able to read what they write.
    pub fn shared_feature_level(&self) -> u16 {
        let partner = self
            .partner()
            .filter(|_| !self.is_partner_lost() && !self.is_partner_expected());
        self.level()
            .min(partner.map_or(u16::MAX, |partner| partner.level))
    }

    /// Whether turns wait for the partner's acknowledgement now. If the partner is behind, strict turns are refused.
    pub fn check_partner_wait(
        &self,
        replication: PartnerReplicationMode,
    ) -> Result<bool, CrossSiteRejection> {
        match self
            .partner()
            .filter(|_| replication != PartnerReplicationMode::Async)
        {
            Some(_) if self.is_partner_lost() || self.is_partner_joining() => Ok(false),
            Some(partner) if !partner.is_behind => Ok(true),
            Some(_)
                if replication == PartnerReplicationMode::Strict
                    && !self.is_only_site_in_service() =>
            {
                Err(CrossSiteRejection::Unacknowledged)
            }
            _ => Ok(false),
        }
    }

    /// Lets a state that is being restored for a drill serve without waiting for the other site.
    pub fn forget_partner(&mut self) {
        self.partner = None;
    }

    /// Ends this site's life after a restore.
    pub(crate) fn end_life(&mut self) {
        if let Some(partner) = &mut self.partner {
            partner.own_life = partner
                .own_life
                .filter(|_| PlantedSiteBug::LifeSurvivesRestore.is_planted());
            partner.is_catching_up = !PlantedSiteBug::RestoredSiteServes.is_planted();
            partner.share_from_ms = u64::MAX;
            partner.drill = None;
        }
    }

    pub(crate) fn partner_mut(&mut self) -> Result<&mut PartnerSite, CrossSiteRejection> {
        let is_known = self.partner().is_some();
        let partner = self.partner.as_mut().filter(|_| is_known);
        partner.ok_or(CrossSiteRejection::NoPartner)
    }

    /// The partner, if a message was meant for these lives.
    pub(crate) fn partner_for_lives(
        &mut self,
        lives: SenderReceiverSiteLives,
    ) -> Result<&mut PartnerSite, CrossSiteRejection> {
        if self.lives() != Some(lives) && !PlantedSiteBug::OldLifeAccepted.is_planted() {
            return Err(CrossSiteRejection::OtherLife);
        }
        self.partner_mut()
    }

    /// Moves `share_from_ms` back if it is in the future. Otherwise, a site that was restored with a clock that was
    /// ahead would have no share of quotas until that time.
    pub(crate) fn correct_share_start(&mut self, journal: &mut ApplyJournal) {
        let paired = self.partner().filter(|partner| partner.own_life.is_some());
        let Some(from_ms) = paired.map(|partner| partner.share_from_ms) else {
            return;
        };
        let corrected_ms = self.clamp_future_time(Hlc::from_ms(from_ms)).ms();
        if let Some(partner) = &mut self.partner
            && corrected_ms < from_ms
        {
            partner.share_from_ms = corrected_ms;
            journal.save(partner);
        }
    }

    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe_partner(&self) -> Value {
        let mut described = json!({"partner_lost": self.is_partner_lost()});
        if self.level() >= level::FEATURE_LEVEL_5 {
            described["standing"] = json!(self.partner_standing());
            described["recovery_point"] = json!(self.recovery_point());
            described["leave"] = json!(self.own_leave().map(|leave| leave.phase));
        }
        described
    }
}

impl WireMessage for PartnerSite {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 22;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for PartnerSite {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.partner.iter().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.partner = Some(self);
        Ok(())
    }
}
