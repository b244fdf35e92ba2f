//! Drills: at the partner's request, this site disconnects or stops for some seconds, or withholds a row. They need
//! `partner.drills = true`, and end by themselves.

use std::time::Duration;

use izar_admin_types::sites::LONGEST_DRILL_S;
use izar_common::clock::wall_ms;
use izar_state::sites::{Drill, Fault, Order};
use tokio::time::sleep;

use super::protocol::{Failure, Request};
use super::{Link, Sites, order};

/// Time for every controller to store the plan before the fault begins.
const NOTICE_MS: u64 = 1_000;
/// How often a controller checks whether a drill has begun or ended.
const LOOK: Duration = Duration::from_millis(100);
/// `EX_TEMPFAIL`, so that the supervisor starts the controller again.
const EXIT_STATUS: i32 = 75;

impl Sites {
    /// Asks the partner for a drill, and waits until its fault begins.
    pub async fn drill(&self, fault: Fault, seconds: u64) -> Result<(), Failure> {
        self.link()?
            .contacts
            .ask(&Request::Drill { fault, seconds })
            .await?;
        sleep(Duration::from_millis(NOTICE_MS)).await;
        Ok(())
    }
}

impl Link {
    pub(super) async fn plan_drill(&self, fault: Fault, seconds: u64) -> Result<(), Failure> {
        if !self.settings.drills {
            return Err(Failure::other(
                "the other site allows no drills; if it is a staging site, set partner.drills = true there",
            ));
        }
        let from_ms = wall_ms() + NOTICE_MS;
        let until_ms = from_ms + seconds.min(LONGEST_DRILL_S) * 1000;
        order(
            &self.raft,
            Order::Drill(Drill {
                fault,
                from_ms,
                until_ms,
            }),
        )
        .await
    }

    /// Ends the process when a drill stops the site, as abruptly as a crash.
    pub(super) async fn obey_drills(&self) {
        self.sit_out_drill().await;
        self.until_fault(|fault| fault == Fault::Site).await;
        log::warn!("exiting for a drill");
        log::logger().flush();
        std::process::exit(EXIT_STATUS);
    }

    /// Waits until the site is no longer stopped for a drill.
    pub(super) async fn sit_out_drill(&self) {
        while self.fault() == Some(Fault::Site) {
            sleep(LOOK).await;
        }
    }

    /// Resolves when a drill takes the link away. Cancellation-safe.
    pub(super) async fn drill_begins(&self) {
        self.until_fault(|_| true).await;
    }

    async fn until_fault(&self, is_wanted: fn(Fault) -> bool) {
        if !self.settings.drills {
            return std::future::pending().await;
        }
        while !self.fault().is_some_and(is_wanted) {
            sleep(LOOK).await;
        }
    }

    fn fault(&self) -> Option<Fault> {
        let drill = self.raft.state().read(|state| state.partner()?.drill)?;
        (drill.from_ms..drill.until_ms)
            .contains(&wall_ms())
            .then_some(drill.fault)
    }
}
