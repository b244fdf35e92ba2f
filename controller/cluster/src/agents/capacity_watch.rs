//! Wakes the jobs that have found no worker, when their deployment may have got one.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use izar_common::id::DeploymentId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// The shortest time between two attempts of a job. A busy deployment changes far more often.
const MIN_ROUTING_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The longest. Routing also depends on the time and on the configuration, which send no signal.
const MAX_ROUTING_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A signal for each deployment that has waiting jobs.
#[derive(Default)]
pub(super) struct CapacitySignals(Mutex<HashMap<DeploymentId, watch::Sender<()>>>);

/// Tells a job that has found no worker when to try again.
pub struct CapacityWatch(watch::Receiver<()>);

impl CapacitySignals {
    pub fn watch(&self, deployment: &DeploymentId) -> CapacityWatch {
        let mut signals = self.lock();
        let mut changes = signals.entry(deployment.clone()).or_default().subscribe();
        // Something may have changed since the job's first attempt.
        changes.mark_changed();
        CapacityWatch(changes)
    }

    pub fn wake(&self, may_have_capacity: impl Fn(&DeploymentId) -> bool) {
        // Sending fails if no job waits any more.
        (self.lock())
            .retain(|deployment, signal| !may_have_capacity(deployment) || signal.send(()).is_ok());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<DeploymentId, watch::Sender<()>>> {
        self.0.lock().expect("no panic while the signals are held")
    }
}

impl CapacityWatch {
    /// Waits until another attempt may have another result. `deadline` ends the wait, unless it has passed before.
    pub async fn changed(&mut self, deadline: Option<Instant>) {
        let now = Instant::now();
        let latest = now + MAX_ROUTING_RETRY_INTERVAL;
        let deadline = deadline.filter(|deadline| (now..latest).contains(deadline));
        sleep(MIN_ROUTING_RETRY_INTERVAL).await;
        let _ = timeout_at(deadline.unwrap_or(latest), self.0.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_is_woken_only_by_its_own_deployment() {
        let signals = CapacitySignals::default();
        let own = DeploymentId::new("own").unwrap();
        let mut watch = signals.watch(&own);
        assert!(watch.0.has_changed().unwrap());
        watch.changed(None).await;
        signals.wake(|deployment| *deployment != own);
        assert!(!watch.0.has_changed().unwrap());
        signals.wake(|deployment| *deployment == own);
        assert!(watch.0.has_changed().unwrap());

        drop(watch);
        signals.wake(|_| true);
        assert!(signals.lock().is_empty());
    }
}
