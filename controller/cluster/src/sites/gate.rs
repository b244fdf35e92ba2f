//! Tells clients' requests and batches whether this site is in service, and tells a leave when they have ended.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_state::ReplicatedConfig;
use izar_state::partner::leaves::{SiteAdmission, SiteLeave, SiteLeavePhase};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// One controller's gate. Cheap to clone.
#[derive(Clone)]
pub struct SiteAdmissionGate {
    config: watch::Receiver<Arc<ReplicatedConfig>>,
    running_work: TaskTracker,
    /// The number of the latest leave that this controller has seen draining, and since when.
    draining_since: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl SiteAdmissionGate {
    pub(super) fn new(config: watch::Receiver<Arc<ReplicatedConfig>>) -> Self {
        Self {
            config,
            running_work: TaskTracker::new(),
            draining_since: Arc::default(),
        }
    }

    pub fn admission(&self) -> SiteAdmission {
        self.config.borrow().admission
    }

    /// Waits while this site leaves or is away. Cancellation-safe.
    pub async fn wait_until_open(&self) {
        let mut config = self.config.clone();
        // It fails only when the controller stops.
        let _ = config
            .wait_for(|config| config.admission == SiteAdmission::Open)
            .await;
    }

    /// Keeps a leave from handing over until the token is dropped. Take it before checking [`Self::admission`]. Turns
    /// need none, because the state counts them.
    pub fn track_work(&self) -> TaskTrackerToken {
        self.running_work.token()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running_work.is_empty()
    }

    /// What is left of a leave's grace period, if it is draining. The period begins with the first such call.
    pub(super) fn grace_left(&self, leave: &SiteLeave) -> Option<Duration> {
        if leave.phase != SiteLeavePhase::Draining {
            return None;
        }
        let known = self.draining_since.lock();
        let mut known = known.expect("no panic while the time is held");
        known.take_if(|(number, _)| *number < leave.number);
        let (_, since) = *known.get_or_insert_with(|| (leave.number, Instant::now()));
        Some(Duration::from_secs(leave.grace_s.into()).saturating_sub(since.elapsed()))
    }
}
