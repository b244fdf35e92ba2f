//! Whether this controller should get requests, and how busy it is. `ready` decides; this gathers the facts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::CacheUse;
use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::catalog::Catalog;
use izar_cluster::metrics::Metrics;
use izar_common::clock::wall_ms;
use izar_consensus::raft::{Leadership, Raft};
use izar_state::Config;
use tokio::sync::watch;

use crate::cache::Cache;
use crate::cache_use;
use crate::keys::Keys;
use crate::provisional::Provisional;
use crate::queues::Queues;
use crate::ready::{self, Readiness};

/// How long a controller that has just started waits for a leader and for replicas before it
/// accepts requests. Agents reconnect within a second and report at once.
const SETTLE: Duration = Duration::from_secs(3);

/// How often it checks.
const SETTLE_LOOK: Duration = Duration::from_millis(20);

/// Reports readiness and load, and drains the controller.
pub struct Health {
    pub(crate) raft: Raft,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) agents: Agents,
    pub(crate) catalog: Catalog,
    pub(crate) hosted: izar_hosted::Models,
    pub(crate) audit: Audit,
    pub(crate) provisional: Provisional,
    pub(crate) keys: Arc<Keys>,
    pub(crate) queues: Queues,
    pub(crate) cache: Cache,
    pub(crate) metrics: Arc<Metrics>,
    /// Whether clients should move to another controller.
    pub(crate) draining: watch::Sender<bool>,
}

impl Health {
    /// Whether this controller can answer requests, and what is missing if not.
    pub fn readiness(&self) -> Readiness {
        let (config, fleet, leadership) = (
            self.config(),
            self.agents.fleet(),
            self.leadership.borrow().clone(),
        );
        let mut readiness = ready::readiness(
            &config,
            &fleet,
            &leadership,
            |revision| self.catalog.text_part(revision),
            wall_ms(),
        );
        // A load balancer must keep sending the requests that a hosted model takes while no replica is ready.
        let mut hosted = config
            .routes
            .values()
            .flat_map(|route| route.hosted_models());
        if leadership.leader.is_some()
            && !config.is_catching_up
            && hosted.any(|name| self.hosted.get(name).is_some_and(|model| model.is_ready()))
        {
            (readiness.ready, readiness.available) = (true, true);
        }
        if let Some(reason) = self.hindrance().filter(|_| !*self.draining.borrow()) {
            return readiness.hindered(reason);
        }
        match *self.draining.borrow() {
            true => readiness.draining(),
            false if self.audit.is_full() => readiness.full(&config, self.provisional.admits()),
            false => readiness.without_record(&config, self.provisional.admits()),
        }
    }

    /// Why this controller should get no requests, even if the rest of its site works.
    pub fn hindrance(&self) -> Option<String> {
        let old_copy = self.raft.old_copy();
        if old_copy.is_recovering() {
            return old_copy.trouble();
        }
        self.keys
            .wrong_secret()
            .or_else(|| self.raft.hindrance().map(|why| why.to_string()))
    }

    /// Starts or ends a drain. While the controller drains, `/readyz` reports that it is not ready,
    /// and connections are closed after their next answers. Requests are still answered.
    pub fn drain(&self, draining: bool) {
        let changed = self
            .draining
            .send_if_modified(|now| std::mem::replace(now, draining) != draining);
        if changed {
            log::info!(draining; "started or ended a drain");
        }
    }

    /// Follows whether the controller is draining.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Waits until this controller can answer, for at most `SETTLE`.
    pub async fn settle(&self) {
        let settled = async {
            while !ready::has_settled(
                &self.config(),
                &self.readiness(),
                &self.leadership.borrow().clone(),
            ) || self.raft.hindrance().is_some()
            {
                tokio::time::sleep(SETTLE_LOOK).await;
            }
        };
        let _ = tokio::time::timeout(SETTLE, settled).await;
    }

    /// The number of requests that wait in queues here, by deployment.
    pub fn queued(&self) -> BTreeMap<String, u64> {
        self.queues.lengths()
    }

    pub fn cache_use(&self) -> CacheUse {
        cache_use::report(&self.metrics, &self.cache)
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}
