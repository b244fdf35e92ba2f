//! Planned stops: the latest leave of each site, and what follows from it. `sites::leave` has the commands.
//!
//! Only the site that leaves changes its row, and always forwards, so the row that has got further wins a merge. A
//! leave belongs to one life: a site that is restored or reinstalled meanwhile is no longer leaving.

use std::collections::BTreeSet;

use izar_common::id::{NodeId, SiteId};
use izar_common::wire::{Extensible, WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, DeclaredSiteOutage, SiteLife};
use crate::base::rows::{self, ReplicatedRow};

/// A site's planned stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLeave {
    pub site: SiteId,
    pub life: SiteLife,
    /// Counts the site's leaves. One that gets another grace period counts again.
    pub number: u64,
    pub phase: SiteLeavePhase,
    /// How long the phase `Draining` lasts.
    pub grace_s: u32,
    pub hand_over: Option<SiteHandOver>,
}

/// The steps of a leave, in their order. One that is cancelled skips some.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum SiteLeavePhase {
    /// The site serves as usual, until the other one has heard of the leave.
    Announced,
    /// It invites no traffic and begins no lines of batches, but still answers.
    Draining,
    /// It refuses new requests, lets running ones end, and sends what is left.
    Closed,
    /// The other site has its quotas and its background work.
    Away,
    /// It fetches what it has missed, and still refuses requests.
    Returning,
    /// It serves again.
    Over,
}

/// The moment at which a site gave its work to the other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteHandOver {
    /// The beginning of its [`DeclaredSiteOutage`].
    pub from_ms: u64,
    /// Its last audit record until then.
    pub last_record: u64,
}

/// What this site's controllers have reported during its leave.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLeaveReports {
    /// Those whose requests have ended since the site closed.
    pub idle: BTreeSet<NodeId>,
    /// Those that were started since the leave began, or since the hand-over.
    pub started: BTreeSet<NodeId>,
}

/// Whether a site takes the requests of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SiteAdmission {
    #[default]
    Open,
    /// It answers them, but is not ready.
    Draining,
    /// It refuses new ones, and finishes its answers.
    Closed,
    /// It refuses them all, because the other site has taken over.
    Away,
    /// It refuses them because its partner has retired it.
    Retired,
}

/// Why the state does not let this site leave.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SiteLeaveObstacle {
    #[error("it has no partner that could take over")]
    NoPartner,
    #[error("site {0} is away or declared lost, and has not caught up since")]
    PartnerAbsent(SiteId),
    #[error("site {0} is leaving too, or has not finished its return")]
    PartnerLeaves(SiteId),
    #[error("site {0} runs a version before 0.5.0, or has not finished its upgrade")]
    PartnerTooOld(SiteId),
    #[error("it has not finished exchanging its data with site {0}; see: izar sites")]
    Unsynchronized(SiteId),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SiteLeaveRow(Extensible<SiteLeave>);

impl SiteAdmission {
    /// Why clients should use the other site; `None` if the site is open.
    pub fn reason(self) -> Option<&'static str> {
        match self {
            Self::Open => None,
            Self::Draining | Self::Closed | Self::Away => {
                Some("this site is out of service for a planned stop; use the other site")
            }
            Self::Retired => Some("this site has been retired; use the other site"),
        }
    }

    /// Why a new request is refused, if it is.
    pub fn refusal(self) -> Option<&'static str> {
        self.reason().filter(|_| self != Self::Draining)
    }
}

impl ReplicatedState {
    /// This site's leave, unless it is over.
    pub fn own_leave(&self) -> Option<&SiteLeave> {
        self.unfinished_leave(self.site(), self.partner()?.own_life?)
    }

    /// The partner's leave, unless it is over.
    pub fn partner_leave(&self) -> Option<&SiteLeave> {
        let partner = self.partner()?;
        self.unfinished_leave(&partner.site, *partner.met.last()?)
    }

    pub fn leave_reports(&self) -> &SiteLeaveReports {
        &self.standing.leave_reports
    }

    pub fn site_admission(&self) -> SiteAdmission {
        if self.standing.is_own_site_retired {
            return SiteAdmission::Retired;
        }
        match self.own_leave().map(|leave| leave.phase) {
            None | Some(SiteLeavePhase::Announced | SiteLeavePhase::Over) => SiteAdmission::Open,
            Some(SiteLeavePhase::Draining) => SiteAdmission::Draining,
            Some(SiteLeavePhase::Closed) => SiteAdmission::Closed,
            Some(SiteLeavePhase::Away | SiteLeavePhase::Returning) => SiteAdmission::Away,
        }
    }

    /// Checks that this site may begin a leave.
    pub fn check_may_leave(&self) -> Result<(), SiteLeaveObstacle> {
        let partner = self.partner().ok_or(SiteLeaveObstacle::NoPartner)?;
        let obstacle = if self.is_partner_lost() {
            SiteLeaveObstacle::PartnerAbsent
        } else if self.partner_leave().is_some() {
            SiteLeaveObstacle::PartnerLeaves
        } else if self.lives().is_none() || !partner.is_initial_sync_done() {
            SiteLeaveObstacle::Unsynchronized
        } else if partner.level < level::FEATURE_LEVEL_5 {
            SiteLeaveObstacle::PartnerTooOld
        } else if self.has_own_outage() {
            SiteLeaveObstacle::Unsynchronized
        } else {
            return Ok(());
        };
        Err(obstacle(partner.site.clone()))
    }

    /// Whether the partner knows the current phase of this site's leave.
    pub fn is_leave_acknowledged(&self) -> bool {
        !self.is_unacknowledged(&CrossSiteRowId::Leave(self.site().clone()))
    }

    /// Whether the partner has acknowledged this site's hand-over and all before it, so that the site can be stopped.
    pub fn is_handed_over(&self) -> bool {
        let leave = self.own_leave();
        let away = leave.filter(|leave| leave.phase == SiteLeavePhase::Away);
        let hand_over = away.and_then(|leave| leave.hand_over);
        hand_over
            .zip(self.partner())
            .is_some_and(|(hand_over, partner)| {
                let outage = CrossSiteRowId::Loss(self.site().clone(), hand_over.from_ms);
                partner.trail_acknowledged >= hand_over.last_record
                    && !self.is_unacknowledged(&outage)
            })
    }

    /// Whether this site counts as switched off, because its partner has not seen it catch up yet.
    pub fn has_own_outage(&self) -> bool {
        self.losses()
            .any(|loss| loss.site == *self.site() && loss.until_ms.is_none())
    }

    /// Whether the partner is lost, or sends its clients here because of a leave. It may stall while it ends its work
    /// or has just started, and clients would have nowhere to go if strict turns were refused for that.
    pub fn is_only_site_in_service(&self) -> bool {
        let leave = self.partner_leave();
        self.is_partner_lost() || leave.is_some_and(|leave| leave.phase > SiteLeavePhase::Announced)
    }

    /// Whether the partner's outage goes on even if it answers: it has left, and is yet to be stopped or to return.
    pub(crate) fn is_partner_staying_away(&self) -> bool {
        self.partner_leave()
            .is_some_and(|leave| leave.phase == SiteLeavePhase::Away)
    }

    /// Whether an outage began with a hand-over, and no operator has declared it a loss since.
    pub fn is_planned_outage(&self, outage: &DeclaredSiteOutage) -> bool {
        let leave = self.leaves.get(&outage.site);
        let hand_over = leave.and_then(|leave| leave.hand_over);
        hand_over.is_some_and(|hand_over| hand_over.from_ms == outage.from_ms)
            && self.standing.declared_outage_ms != Some(outage.from_ms)
    }

    /// Stores a leave if it has got further than the known one. Returns whether it has.
    pub(crate) fn store_leave(&mut self, journal: &mut ApplyJournal, leave: &SiteLeave) -> bool {
        let progress = |leave: &SiteLeave| (leave.number, leave.phase, leave.life);
        let is_further = self.leaves.get(&leave.site).map(progress) < Some(progress(leave));
        if is_further {
            journal.save(&SiteLeaveRow(Extensible(leave.clone())));
            self.leaves.insert(leave.site.clone(), leave.clone());
        }
        is_further
    }

    fn unfinished_leave(&self, site: &SiteId, life: SiteLife) -> Option<&SiteLeave> {
        let leave = self.leaves.get(site);
        leave.filter(|leave| leave.life == life && leave.phase != SiteLeavePhase::Over)
    }
}

impl WireMessage for SiteLeaveRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 59;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SiteLeaveRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.site.as_str().as_bytes()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for leave in state.leaves.values() {
            visit(&Self(Extensible(leave.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.leaves.insert(self.0.site.clone(), self.0.0);
        Ok(())
    }
}
