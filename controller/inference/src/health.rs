//! Whether this controller should get requests, and how busy it is. `ready` decides; this gathers the facts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::AnswerCacheStats;
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::audit::AuditTrail;
use izar_cluster::catalog::ModelCatalog;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::sites::PartnerSiteLink;
use izar_common::clock::wall_ms;
use izar_consensus::raft::{LeadershipStatus, RaftHandle};
use izar_state::{ReplicatedConfig, ReplicatedState};
use tokio::sync::watch;

use crate::cache::AnswerCache;
use crate::cache_stats;
use crate::keys::ApiKeyAuthenticator;
use crate::provisional::NoQuorumTurnLog;
use crate::queues::RequestQueues;
use crate::ready::{self, ReadinessReport};

/// How long a controller that has just started waits for a leader and for replicas before it
/// accepts requests. Agents reconnect within a second and report at once.
const STARTUP_READINESS_TIMEOUT: Duration = Duration::from_secs(3);

/// How often it checks its readiness during that wait.
const STARTUP_READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reports readiness and load, and drains the controller.
pub struct ControllerReadinessService {
    pub(crate) raft: RaftHandle,
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub(crate) leadership: watch::Receiver<LeadershipStatus>,
    pub(crate) agents: AgentConnectionPool,
    pub(crate) catalog: ModelCatalog,
    pub(crate) hosted_models: izar_hosted::HostedModelRegistry,
    pub(crate) audit: AuditTrail,
    pub(crate) provisional_log: NoQuorumTurnLog,
    pub(crate) keys: Arc<ApiKeyAuthenticator>,
    pub(crate) queues: RequestQueues,
    pub(crate) answer_cache: AnswerCache,
    pub(crate) metrics: Arc<ControllerMetrics>,
    /// Whether clients should move to another controller.
    pub(crate) draining: watch::Sender<bool>,
    /// Whether clients should move to another controller or to the other site.
    pub(crate) sheds_connections: watch::Sender<bool>,
    pub(crate) partner_link: PartnerSiteLink,
    pub(crate) warm_up_hold: watch::Sender<WarmUpHold>,
}

/// Whether clients should stay at the other site while this one warms up after its installation or restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WarmUpHold {
    None,
    /// It is not known yet what this site lacks.
    Unchecked,
    /// The names of its lacks.
    Lacks(Vec<String>),
}

impl ControllerReadinessService {
    /// Whether this controller can answer requests, and what is missing if not.
    pub fn readiness(&self) -> ReadinessReport {
        let config = self.config();
        let fleet = self.agents.fleet();
        let leadership = self.leadership.borrow().clone();
        let mut readiness = ready::check_readiness(
            &config,
            &fleet,
            &leadership,
            |revision| self.catalog.tokenizer_status(revision),
            wall_ms(),
        );
        // A load balancer must keep sending the requests that a hosted model takes while no replica is ready.
        let mut hosted_names = config
            .routes
            .values()
            .flat_map(|route| route.hosted_models());
        if leadership.leader.is_some()
            && !config.is_catching_up
            && hosted_names.any(|name| {
                self.hosted_models
                    .get(name)
                    .is_some_and(|model| model.is_ready())
            })
        {
            readiness.ready = true;
            readiness.available = true;
        }
        if let Some(reason) = config.admission.reason() {
            return readiness.unavailable(reason.to_owned());
        }
        if config.keys.is_empty() && !config.is_catching_up && self.keys.may_lack_partner_keys() {
            return readiness.unavailable(
                "this site has no keys, and has not met the other site yet".to_owned(),
            );
        }
        if let Some(reason) = self
            .unavailable_reason()
            .or_else(|| self.warm_up_reason())
            .filter(|_| !*self.draining.borrow())
        {
            return readiness.unavailable(reason);
        }
        let draining = self.draining.borrow();
        if *draining {
            readiness.with_draining()
        } else if self.audit.is_full() {
            readiness.with_full_disk(&config, self.provisional_log.may_open_turn())
        } else {
            readiness.with_provisional_log(&config, self.provisional_log.may_open_turn())
        }
    }

    /// Why this controller should get no requests, even if the rest of its site works.
    pub fn unavailable_reason(&self) -> Option<String> {
        let rollback_recovery = self.raft.rollback_recovery();
        if rollback_recovery.is_recovering() {
            return rollback_recovery.alert_message();
        }
        self.keys
            .misconfiguration()
            .or_else(|| self.raft.not_ready_reason().map(|why| why.to_string()))
    }

    /// Sets what holds this site back. It only has an effect during the warm-up, and while the other site answers.
    pub fn set_warm_up_hold(&self, hold: WarmUpHold) {
        self.warm_up_hold.send_replace(hold);
    }

    /// Starts or ends a drain. While the controller drains, `/readyz` reports that it is not ready,
    /// and connections are closed after their next answers. Requests are still answered.
    pub fn set_draining(&self, draining: bool) {
        let changed = self
            .draining
            .send_if_modified(|current| std::mem::replace(current, draining) != draining);
        if changed {
            log::info!(draining; "started or ended a drain");
        }
    }

    /// Subscribes to whether the controller is draining.
    pub fn watch_draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Subscribes to whether connections are closed after their next answers: during a drain, and while the site is
    /// out of service.
    pub fn watch_shedding(&self) -> watch::Receiver<bool> {
        self.sheds_connections.subscribe()
    }

    /// Keeps [`Self::watch_shedding`] up to date. Cancellation-safe.
    pub async fn follow_shedding(&self) {
        let mut config = self.config.clone();
        let mut draining = self.watch_draining();
        loop {
            let is_out_of_service = config.borrow_and_update().admission.reason().is_some();
            let sheds = *draining.borrow_and_update() || is_out_of_service;
            self.sheds_connections
                .send_if_modified(|current| std::mem::replace(current, sheds) != sheds);
            tokio::select! {
                Ok(()) = config.changed() => {}
                _ = draining.changed() => {}
            }
        }
    }

    /// Waits until this controller can answer, for at most `STARTUP_READINESS_TIMEOUT`.
    pub async fn wait_for_startup(&self) {
        let settled = async {
            while !ready::has_finished_startup(
                &self.config(),
                &self.readiness(),
                &self.leadership.borrow().clone(),
            ) || self.raft.not_ready_reason().is_some()
            {
                tokio::time::sleep(STARTUP_READINESS_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(STARTUP_READINESS_TIMEOUT, settled).await;
    }

    /// The number of requests that wait in queues here, by deployment.
    pub fn queue_lengths(&self) -> BTreeMap<String, u64> {
        self.queues.lengths()
    }

    pub fn answer_cache_stats(&self) -> AnswerCacheStats {
        cache_stats::collect_stats(&self.metrics, &self.answer_cache)
    }

    fn warm_up_reason(&self) -> Option<String> {
        let is_warming_up = self.raft.state().read(ReplicatedState::is_warming_up);
        if !is_warming_up || !self.partner_link.can_reach_partner() {
            return None;
        }
        match &*self.warm_up_hold.borrow() {
            WarmUpHold::None => None,
            WarmUpHold::Unchecked => {
                Some("this site is new, and is not checked yet; see izar sites".to_owned())
            }
            WarmUpHold::Lacks(names) => Some(format!(
                "this site is new, and still lacks {}; see izar sites",
                names.join(", ")
            )),
        }
    }

    fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}
