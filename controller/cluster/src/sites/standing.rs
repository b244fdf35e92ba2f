//! Losing and retiring the partner, and the recovery point: up to when its data is known to be here.
//!
//! Heartbeats tell the recovery point, because they carry the age of the partner's oldest unsent change. It is stored
//! now and then, so that it outlasts a restart, but not while nothing happens.

use std::time::Duration;

use izar_admin_types::site_standing::{PartnerStanding, RecoveryPoint, SiteStandingReport};
use izar_common::clock::wall_ms;
use izar_common::id::SiteId;
use izar_state::ReplicatedState;
use izar_state::partner::leaves::SiteAdmission;
use izar_state::sites::{CrossSiteRejection, PartnerSiteCommand};
use tokio::time::sleep;

use super::protocol::PartnerRequestError;
use super::{PartnerLinkShared, PartnerSiteLink, propose};

/// How often the leader checks whether the recovery point must be stored.
const RECOVERY_POINT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// While data arrives, the stored recovery point is at most this much older than the known one.
const RECOVERY_POINT_SAVE_INTERVAL_MS: u64 = 10_000;

/// Why a site cannot be declared lost, or retired. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum SiteAbsenceRefusal {
    #[error("`{name}` is not the other site, which is {partner}")]
    OtherSite { name: SiteId, partner: SiteId },
    #[error("site {0} is not lost: one of its controllers answers. Switch all of them off first")]
    NotLost(SiteId),
    #[error(
        "site {0} cannot be retired: one of its controllers answers. Run izar sites leave there, and switch all of them off first"
    )]
    NotStopped(SiteId),
    #[error("site {0} is retired, so nothing waits for it, and it cannot be declared lost")]
    Retired(SiteId),
    #[error(transparent)]
    Failed(#[from] PartnerRequestError),
}

impl PartnerSiteLink {
    /// Returns the command that declares a site lost, or `None` if another has taken its place.
    pub async fn prepare_loss(
        &self,
        site: &SiteId,
    ) -> Result<Option<PartnerSiteCommand>, SiteAbsenceRefusal> {
        let is_current = self.is_current_partner(site).await?;
        if self.raft.state().read(|state| state.is_site_retired(site)) {
            return Err(SiteAbsenceRefusal::Retired(site.clone()));
        }
        if !is_current {
            return Ok(None);
        }
        if self.is_site_alive(site) {
            return Err(SiteAbsenceRefusal::NotLost(site.clone()));
        }
        self.save_recovery_point().await?;
        Ok(Some(PartnerSiteCommand::DeclareLost(site.clone())))
    }

    /// Returns the command that retires a site.
    pub async fn prepare_retirement(
        &self,
        site: &SiteId,
    ) -> Result<PartnerSiteCommand, SiteAbsenceRefusal> {
        if self.is_current_partner(site).await? {
            if self.is_site_alive(site) {
                return Err(SiteAbsenceRefusal::NotStopped(site.clone()));
            }
            self.save_recovery_point().await?;
        }
        Ok(PartnerSiteCommand::Retire(site.clone()))
    }

    /// Where both sites stand. It needs no quorum.
    pub fn standing_report(&self) -> SiteStandingReport {
        let leave = self.leave_status().leave;
        let unsaved_ms = self
            .link
            .as_ref()
            .and_then(|link| link.unsaved_complete_ms());
        let retired_site_answers = self.does_retired_site_answer();
        self.raft.state().read(|state| {
            let stored = state.recovery_point();
            SiteStandingReport {
                standing: state.partner_standing(),
                absent_since_ms: state.ongoing_partner_loss().map(|loss| loss.from_ms),
                recovery_point: RecoveryPoint {
                    complete_ms: unsaved_ms.or(stored.complete_ms),
                    ..stored
                },
                partner_leave: state.partner_leave().map(|leave| leave.phase),
                leave,
                retired_sites: state.retired_sites().to_vec(),
                retired_site_answers,
                is_retired: state.site_admission() == SiteAdmission::Retired,
            }
        })
    }

    /// Whether a controller of the retired partner still runs.
    pub fn does_retired_site_answer(&self) -> bool {
        self.link.as_ref().is_some_and(|link| {
            link.is_partner_retired() && self.is_site_alive(&link.settings.site)
        })
    }

    /// Whether a site is the partner now. Fails unless it is, or once was.
    async fn is_current_partner(&self, site: &SiteId) -> Result<bool, SiteAbsenceRefusal> {
        self.read_index().await?;
        self.raft.state().read(|state| match state.partner() {
            Some(partner) if partner.site == *site => Ok(true),
            _ if state.is_site_retired(site) || state.is_or_was_partner(site) => Ok(false),
            Some(partner) => Err(SiteAbsenceRefusal::OtherSite {
                name: site.clone(),
                partner: partner.site.clone(),
            }),
            None => Err(PartnerRequestError::from(CrossSiteRejection::NoPartner).into()),
        })
    }

    async fn save_recovery_point(&self) -> Result<(), PartnerRequestError> {
        match self
            .link
            .as_ref()
            .and_then(|link| link.unsaved_complete_ms())
        {
            Some(ms) => propose(&self.raft, PartnerSiteCommand::NoteComplete(ms)).await,
            None => Ok(()),
        }
    }
}

impl PartnerLinkShared {
    /// Stores the recovery point while data arrives, and when the link ends. For the leader. Cancellation-safe.
    pub(super) async fn follow_recovery_point(&self) {
        loop {
            sleep(RECOVERY_POINT_POLL_INTERVAL).await;
            let Some(ms) = self.unsaved_complete_ms() else {
                continue;
            };
            let stored = self.raft.state().read(ReplicatedState::recovery_point);
            let is_outdated = stored.complete_ms.is_none_or(|stored_ms| {
                stored.last_data_ms > Some(stored_ms)
                    && ms.abs_diff(stored_ms) >= RECOVERY_POINT_SAVE_INTERVAL_MS
            });
            if is_outdated || self.contacts.best().is_none() {
                // If this fails, it is still unsaved in the next round.
                let _ = propose(&self.raft, PartnerSiteCommand::NoteComplete(ms)).await;
            }
        }
    }

    /// Refuses the partner's controllers if their site is retired.
    pub(super) fn check_not_retired(&self) -> Result<(), PartnerRequestError> {
        let site = &self.settings.site;
        if !self.is_partner_retired() {
            return Ok(());
        }
        Err(CrossSiteRejection::Retired(site.clone()).into())
    }

    /// Whether the site in this controller's settings is retired.
    pub(super) fn is_partner_retired(&self) -> bool {
        let state = self.raft.state();
        state.read(|state| state.is_site_retired(&self.settings.site))
    }

    /// Whether an operator has arranged that the partner does not answer.
    pub(super) fn is_silence_planned(&self) -> bool {
        let standing = self.raft.state().read(ReplicatedState::partner_standing);
        standing == Some(PartnerStanding::Away) || self.is_partner_retired()
    }

    /// Takes this site out of service if a heartbeat has failed because the partner has retired it.
    pub(super) async fn notice_own_retirement(&self, failure: &PartnerRequestError) {
        let PartnerRequestError::Refused(CrossSiteRejection::Retired(site)) = failure else {
            return;
        };
        let is_news = self
            .raft
            .state()
            .read(|state| state.site() == site && state.site_admission() != SiteAdmission::Retired);
        // While the partner works with this site, the refusal comes from a copy of it.
        if is_news && self.contacts.best().is_none() {
            // If this fails, the next heartbeat is refused in the same way.
            let _ = propose(&self.raft, PartnerSiteCommand::NoteRetired).await;
        }
    }

    /// The time up to which the last heartbeat shows the partner's data to be here, if that is not stored yet.
    fn unsaved_complete_ms(&self) -> Option<u64> {
        let last = self.contacts.history().leader.clone()?;
        let is_connected = self.contacts.best().is_some();
        let ms = last.polled_ms.saturating_sub(last.status.backlog.lag_ms);
        self.raft.state().read(|state| {
            let partner = state.partner()?;
            // Until the first exchange has ended, the backlog is older than the partner says.
            let is_valid = last.status.lives?.reversed() == partner.lives()?
                && partner.feeds.iter().all(|feed| feed.has_reached_head);
            // A declaration fixes the recovery point, until the site answers again.
            let is_fixed = state.partner_standing() == Some(PartnerStanding::Lost) && !is_connected;
            // A time in the future was stored by a wrong clock.
            let stored = state.recovery_point().complete_ms;
            let is_newer = stored.is_none_or(|stored_ms| stored_ms < ms || stored_ms > wall_ms());
            (is_valid && !is_fixed && is_newer).then_some(ms.min(wall_ms()))
        })
    }
}
