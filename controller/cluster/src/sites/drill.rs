//! Drills: at the partner's request, this site disconnects or stops for some seconds, or withholds a row. They need
//! `partner.drills = true`, and end by themselves.

use std::time::Duration;

use izar_admin_types::sites::MAX_DRILL_DURATION_S;
use izar_common::clock::wall_ms;
use izar_state::sites::{DrillFault, FailureDrill, PartnerSiteCommand};
use tokio::time::sleep;

use super::protocol::{PartnerRequest, PartnerRequestError};
use super::{PartnerLinkShared, PartnerSiteLink, propose};

/// Time for every controller to store the plan before the fault begins.
const FAILURE_DRILL_START_DELAY_MS: u64 = 1_000;
/// How often a controller checks whether a drill has begun or ended.
const FAILURE_DRILL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// `EX_TEMPFAIL`, so that the supervisor starts the controller again.
const FAILURE_DRILL_EXIT_STATUS: i32 = 75;

impl PartnerSiteLink {
    /// Asks the partner for a drill, and waits until its fault begins.
    pub async fn request_drill(
        &self,
        fault: DrillFault,
        seconds: u64,
    ) -> Result<(), PartnerRequestError> {
        self.link()?
            .contacts
            .request(&PartnerRequest::Drill { fault, seconds })
            .await?;
        sleep(Duration::from_millis(FAILURE_DRILL_START_DELAY_MS)).await;
        Ok(())
    }
}

impl PartnerLinkShared {
    pub(super) async fn schedule_drill(
        &self,
        fault: DrillFault,
        seconds: u64,
    ) -> Result<(), PartnerRequestError> {
        if !self.settings.drills {
            return Err(PartnerRequestError::other(
                "the other site allows no drills; if it is a staging site, set partner.drills = true there",
            ));
        }
        let from_ms = wall_ms() + FAILURE_DRILL_START_DELAY_MS;
        let until_ms = from_ms + seconds.min(MAX_DRILL_DURATION_S) * 1000;
        propose(
            &self.raft,
            PartnerSiteCommand::Drill(FailureDrill {
                fault,
                from_ms,
                until_ms,
            }),
        )
        .await
    }

    /// Ends the process when a drill stops the site, as abruptly as a crash.
    pub(super) async fn exit_on_site_drill(&self) {
        self.wait_for_site_drill_end().await;
        self.wait_for_fault(|fault| fault == DrillFault::Site).await;
        log::warn!("exiting for a drill");
        log::logger().flush();
        std::process::exit(FAILURE_DRILL_EXIT_STATUS);
    }

    /// Waits until the site is no longer stopped for a drill.
    pub(super) async fn wait_for_site_drill_end(&self) {
        while self.active_fault() == Some(DrillFault::Site) {
            sleep(FAILURE_DRILL_POLL_INTERVAL).await;
        }
    }

    /// Resolves when a drill takes the link away. Cancellation-safe.
    pub(super) async fn wait_for_drill(&self) {
        self.wait_for_fault(|_| true).await;
    }

    async fn wait_for_fault(&self, matches: fn(DrillFault) -> bool) {
        if !self.settings.drills {
            return std::future::pending().await;
        }
        while !self.active_fault().is_some_and(matches) {
            sleep(FAILURE_DRILL_POLL_INTERVAL).await;
        }
    }

    fn active_fault(&self) -> Option<DrillFault> {
        let drill = self.raft.state().read(|state| state.partner()?.drill)?;
        (drill.from_ms..drill.until_ms)
            .contains(&wall_ms())
            .then_some(drill.fault)
    }
}
