//! Scale to zero: unloads deployments that nobody uses, and loads them for the next request. `izar_scheduler::idle`
//! decides; the leader puts them to sleep, and any controller wakes them.

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::DeploymentId;
use izar_scheduler::idle::{self, DeploymentWakeState};
use izar_state::command::{Command, CommandReply};
use tokio::time::{Instant, sleep};

use super::{AgentConnectionPool, AgentPoolShared};

/// How long a request waits for its model to load: the default timeout of OpenAI's and Anthropic's clients.
const MODEL_WAKE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a request waits while its model cannot load. A GPU that was just freed still looks full.
const BLOCKED_MODEL_WAKE_TIMEOUT: Duration = Duration::from_secs(5);

const MODEL_WAKE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl AgentConnectionPool {
    /// Whether a request must call [`AgentConnectionPool::wake`] before it looks for a worker.
    pub fn needs_waking(&self, deployment: &DeploymentId) -> bool {
        let may_sleep = self
            .shared
            .raft
            .config()
            .borrow()
            .options_of(deployment)
            .idle_after_s
            .is_some();
        may_sleep && self.wake_state(deployment) != DeploymentWakeState::Awake
    }

    /// Wakes a deployment, and waits for its first replica. The error is a reason for clients. The
    /// deployment goes on loading if the caller gives up.
    pub async fn wake(
        &self,
        deployment: &DeploymentId,
        deadline: Option<Instant>,
    ) -> Result<(), String> {
        let give_up_at = Instant::now() + MODEL_WAKE_TIMEOUT;
        let give_up_at = deadline.map_or(give_up_at, |deadline| deadline.min(give_up_at));
        let mut stuck_for = Duration::ZERO;
        loop {
            match self.wake_state(deployment) {
                DeploymentWakeState::Awake => return Ok(()),
                DeploymentWakeState::Loading => {}
                DeploymentWakeState::Asleep => set_asleep(&self.shared, deployment, false)
                    .await
                    .map_err(|reason| {
                        format!("{deployment} is asleep, and cannot be woken: {reason}")
                    })?,
                DeploymentWakeState::Stuck(reason) if stuck_for >= BLOCKED_MODEL_WAKE_TIMEOUT => {
                    return Err(format!(
                        "{deployment} cannot be loaded, because {reason}; its operator finds the cause in `izar models list`"
                    ));
                }
                DeploymentWakeState::Stuck(_) => stuck_for += MODEL_WAKE_POLL_INTERVAL,
            }
            if Instant::now() + MODEL_WAKE_POLL_INTERVAL >= give_up_at {
                return Err(format!(
                    "{deployment} was idle, and is still loading; retry later"
                ));
            }
            sleep(MODEL_WAKE_POLL_INTERVAL).await;
        }
    }

    fn wake_state(&self, deployment: &DeploymentId) -> DeploymentWakeState {
        let config = self.shared.raft.config().borrow().clone();
        self.shared
            .registry
            .with_fleet(|fleet| idle::wake_state(&config, fleet, deployment))
    }
}

/// Puts idle deployments to sleep. The leader calls it once in each round.
pub(super) async fn unload_idle_deployments(shared: &AgentPoolShared) {
    let config = shared.raft.config().borrow().clone();
    for deployment in shared
        .registry
        .with_fleet(|fleet| idle::idle_deployments(&config, fleet, wall_ms()))
    {
        if let Err(reason) = set_asleep(shared, &deployment, true).await {
            log::debug!(deployment:%, reason; "an idle deployment stays loaded");
        }
    }
}

async fn set_asleep(
    shared: &AgentPoolShared,
    deployment: &DeploymentId,
    asleep: bool,
) -> Result<(), String> {
    let command = Command::SetAsleep {
        deployment: deployment.clone(),
        asleep,
    };
    let reply = shared
        .raft
        .propose(command)
        .await
        .map_err(|unavailable| unavailable.reason)?;
    if let CommandReply::Rejected(rejection) = reply {
        return Err(rejection.to_string());
    }
    if asleep {
        log::info!(deployment:%; "unloading an idle deployment")
    } else {
        log::info!(deployment:%; "loading an idle deployment for a request")
    }
    Ok(())
}
