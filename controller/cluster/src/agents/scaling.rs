//! The autoscaling loop. On every controller, it feeds the load to `izar_scheduler::scaling`, and proposes the
//! resulting decisions.

use izar_common::clock::wall_ms;
use izar_common::id::DeploymentId;
use izar_common::tasks;
use izar_common::wire::Extensible;
use izar_scheduler::scaling::{self, Autoscaler};
use izar_state::command::{Command, CommandReply};
use izar_state::deployments::scaling::ScalingChange;

use super::{AgentConnectionPool, AgentPoolShared};

/// Lists the deployments for which requests wait on this controller.
pub(super) type QueuedDeploymentsFn = Box<dyn Fn() -> Vec<DeploymentId> + Send + Sync>;

impl AgentConnectionPool {
    /// Gives the autoscaler access to the request queues, which start later. Only the first call has an effect.
    pub fn set_queue_source(
        &self,
        list_queued: impl Fn() -> Vec<DeploymentId> + Send + Sync + 'static,
    ) {
        self.shared
            .queued_deployments
            .get_or_init(|| Box::new(list_queued));
    }
}

/// Runs until the controller stops.
pub(super) async fn run(shared: &AgentPoolShared) {
    let mut config_rx = shared.raft.config();
    let mut autoscaler = Autoscaler::default();
    loop {
        let config = config_rx.borrow_and_update().clone();
        if scaling::scalable_deployments(&config).next().is_none() {
            autoscaler = Autoscaler::default();
            if config_rx.changed().await.is_err() {
                return;
            }
            continue;
        }

        let next_tick = tokio::time::sleep(scaling::AUTOSCALE_INTERVAL);
        let is_leader = shared.raft.leadership().borrow().is_leader;
        let fleet = shared.registry.fleet();
        let queued = shared
            .queued_deployments
            .get()
            .map_or_else(Vec::new, |list| list());
        let now_ms = wall_ms();
        let change;
        (autoscaler, change) = tasks::blocking(move || {
            autoscaler.observe(&config, &fleet, &queued);
            let change = autoscaler.decide(&config, &fleet, now_ms, is_leader);
            (autoscaler, change)
        })
        .await;
        if let Some(change) = change {
            propose_scaling(shared, change).await;
        }
        next_tick.await;
    }
}

/// Another controller may be first. After any failure, the next tick decides again.
async fn propose_scaling(shared: &AgentPoolShared, change: ScalingChange) {
    let command = Command::Scale(Extensible(change.clone()));
    let deployment = change.deployment;
    match shared.raft.propose(command).await {
        Ok(CommandReply::Done) => {
            log::info!(deployment:%, from = change.from, to = change.to, reason = change.reason; "deployment scaled")
        }
        Ok(CommandReply::Rejected(rejection)) => {
            log::info!(deployment:%, rejection:%; "scaling refused")
        }
        Err(unavailable) => {
            log::debug!(deployment:%, reason = unavailable.reason; "scaling not committed")
        }
    }
}
