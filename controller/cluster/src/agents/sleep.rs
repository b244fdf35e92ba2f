//! Unloads deployments that nobody uses, and loads them for the next request. `izar_scheduler::idle`
//! decides; the leader puts them to sleep, and any controller wakes them.

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::DeploymentId;
use izar_scheduler::idle::{self, Wakefulness};
use izar_state::command::{Command, Reply};
use tokio::time::{Instant, sleep};

use super::{Agents, Inner};

/// How long a request waits for its model to load: the default timeout of OpenAI's and Anthropic's clients.
const WAKE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long it waits while the model cannot load. A card that was just freed still looks full.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(100);

impl Agents {
    /// Whether a request must call [`Agents::wake`] before it looks for a worker.
    pub fn needs_waking(&self, deployment: &DeploymentId) -> bool {
        let may_sleep = self
            .inner
            .raft
            .config()
            .borrow()
            .options_of(deployment)
            .idle_after_s
            .is_some();
        may_sleep && self.wakefulness(deployment) != Wakefulness::Awake
    }

    /// Wakes a deployment, and waits for its first replica. The error is a reason for clients. The
    /// deployment goes on loading if the caller gives up.
    pub async fn wake(
        &self,
        deployment: &DeploymentId,
        deadline: Option<Instant>,
    ) -> Result<(), String> {
        let limit = Instant::now() + WAKE_TIMEOUT;
        let limit = deadline.map_or(limit, |deadline| deadline.min(limit));
        let mut stuck = Duration::ZERO;
        loop {
            match self.wakefulness(deployment) {
                Wakefulness::Awake => return Ok(()),
                Wakefulness::Loading => {}
                Wakefulness::Asleep => set_asleep(&self.inner, deployment, false)
                    .await
                    .map_err(|why| format!("{deployment} is asleep, and cannot be woken: {why}"))?,
                Wakefulness::Stuck(why) if stuck >= STUCK_TIMEOUT => {
                    return Err(format!(
                        "{deployment} cannot be loaded, because {why}; its operator finds the cause in `izar models list`"
                    ));
                }
                Wakefulness::Stuck(_) => stuck += POLL,
            }
            if Instant::now() + POLL >= limit {
                return Err(format!(
                    "{deployment} was idle, and is still loading; retry later"
                ));
            }
            sleep(POLL).await;
        }
    }

    fn wakefulness(&self, deployment: &DeploymentId) -> Wakefulness {
        let config = self.inner.raft.config().borrow().clone();
        self.inner
            .roster
            .with_fleet(|fleet| idle::wakefulness(&config, fleet, deployment))
    }
}

/// One round of the leader.
pub(super) async fn unload_unused(inner: &Inner) {
    let config = inner.raft.config().borrow().clone();
    for deployment in inner
        .roster
        .with_fleet(|fleet| idle::unused(&config, fleet, wall_ms()))
    {
        if let Err(reason) = set_asleep(inner, &deployment, true).await {
            log::debug!(deployment:%, reason; "an idle deployment stays loaded");
        }
    }
}

async fn set_asleep(inner: &Inner, deployment: &DeploymentId, asleep: bool) -> Result<(), String> {
    let command = Command::SetAsleep {
        deployment: deployment.clone(),
        asleep,
    };
    let reply = inner
        .raft
        .propose(command)
        .await
        .map_err(|unavailable| unavailable.reason)?;
    if let Reply::Rejected(rejection) = reply {
        return Err(rejection.to_string());
    }
    match asleep {
        true => log::info!(deployment:%; "unloading an idle deployment"),
        false => log::info!(deployment:%; "loading an idle deployment for a request"),
    }
    Ok(())
}
