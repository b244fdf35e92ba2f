//! What this site knows about the other one: who it is, how far it has acknowledged, and whether it was
//! declared lost.
//!
//! Most subjects consult this. The commands that change it, and merging, are in `sites`.

pub(crate) mod bugs;
pub mod losses;

use std::ops::Bound;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::State;
use crate::base::journal::Step;
use crate::base::names::{ContextName, Drill, Life, Lives, Replication};
use crate::base::rejection::Refusal;
use crate::base::rows::{self, Replicated};
use bugs::Bug;

/// What this site knows about its partner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    pub site: SiteId,
    /// This site's life; `None` right after a restore.
    pub own_life: Option<Life>,
    /// The partner's lives, oldest first. Only the last one is accepted. One that was taken back is listed again.
    pub met: Vec<Life>,
    /// By [`Feed`].
    pub feeds: [Progress; Feed::ALL.len()],
    /// The contexts from here on have not entered the feed in these lives.
    pub backfill: Option<Bound<ContextName>>,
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
    /// This site has no share of quotas on days that began before this time.
    pub share_from_ms: u64,
    /// Values that lost against a concurrent change.
    pub conflicts: u64,
    /// Times that rows were sent again because digests differed.
    pub repairs: u64,
    pub drill: Option<Drill>,
}

/// There are several feeds, so that a revocation never waits behind conversations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Feed {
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
pub struct Progress {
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

impl Partner {
    fn new(site: SiteId) -> Self {
        Self {
            site,
            own_life: None,
            met: Vec::new(),
            feeds: Default::default(),
            backfill: None,
            level: level::FIRST,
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

    /// From this site to the partner, once they have met.
    pub fn lives(&self) -> Option<Lives> {
        Some(Lives {
            from: self.own_life?,
            to: *self.met.last()?,
        })
    }

    /// Whether each site has received all that the other one had when they met.
    pub fn is_filled(&self) -> bool {
        self.backfill.is_none() && self.feeds.iter().all(|progress| progress.has_reached_head)
    }

    pub fn feed(&self, feed: Feed) -> &Progress {
        &self.feeds[feed as usize]
    }
}

impl Feed {
    pub const ALL: [Self; 3] = [Self::Decisions, Self::Traffic, Self::Texts];
}

impl State {
    pub fn partner(&self) -> Option<&Partner> {
        self.partner.as_ref()
    }

    /// From this site to the partner, once they have met.
    pub fn lives(&self) -> Option<Lives> {
        self.partner()?.lives()
    }

    /// Whether this site may lack revocations, erasures or spending that its partner knows.
    pub fn is_catching_up(&self) -> bool {
        self.partner().is_some_and(|partner| partner.is_catching_up)
    }

    /// Names the partner of a state that is being restored. Its backup may be older than the partner.
    pub fn expect_partner(&mut self, site: &SiteId) {
        let partner = self
            .partner
            .get_or_insert_with(|| Partner::new(site.clone()));
        partner.site = site.clone();
    }

    /// Commands up to this level may be proposed: the other site must be able to read what they write.
    pub fn usable_level(&self) -> u16 {
        let partner = self.partner().filter(|_| !self.is_partner_lost());
        self.level()
            .min(partner.map_or(u16::MAX, |partner| partner.level))
    }

    /// Whether turns wait for the partner now. If not, strict ones are refused.
    pub fn check_waiting(&self, replication: Replication) -> Result<bool, Refusal> {
        match self.partner().filter(|_| replication != Replication::Async) {
            Some(_) if self.is_partner_lost() => Ok(false),
            Some(partner) if !partner.is_behind => Ok(true),
            Some(_) if replication == Replication::Strict => Err(Refusal::Unacknowledged),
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
                .filter(|_| Bug::LifeSurvivesRestore.is_planted());
            partner.is_catching_up = !Bug::RestoredSiteServes.is_planted();
            partner.share_from_ms = u64::MAX;
            partner.drill = None;
        }
    }

    pub(crate) fn partner_mut(&mut self) -> Result<&mut Partner, Refusal> {
        self.partner.as_mut().ok_or(Refusal::NoPartner)
    }

    /// The partner, if a message was meant for these lives.
    pub(crate) fn partner_in(&mut self, lives: Lives) -> Result<&mut Partner, Refusal> {
        if self.lives() != Some(lives) && !Bug::OldLifeAccepted.is_planted() {
            return Err(Refusal::OtherLife);
        }
        self.partner_mut()
    }

    /// A site that was restored with a clock that was ahead would have no share of quotas until that time.
    pub(crate) fn correct_share(&mut self, step: &mut Step) {
        let paired = self.partner().filter(|partner| partner.own_life.is_some());
        let Some(from_ms) = paired.map(|partner| partner.share_from_ms) else {
            return;
        };
        let corrected_ms = self.not_ahead(Hlc::from_ms(from_ms)).ms();
        if let Some(partner) = &mut self.partner
            && corrected_ms < from_ms
        {
            partner.share_from_ms = corrected_ms;
            step.save(partner);
        }
    }

    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe_partner(&self) -> Value {
        json!({"partner_lost": self.is_partner_lost()})
    }
}

impl Wire for Partner {
    const TYPE: u16 = rows::FIRST_TYPE + 22;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Partner {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.partner.iter().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.partner = Some(self);
        Ok(())
    }
}
