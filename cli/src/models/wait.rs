//! `izar models deploy --wait`: follows a deployment until it serves, or until waiting is of no use.
//!
//! There is no overall timeout, because a large model takes hours to copy and load, and agents end
//! workers that hang.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use izar_admin_types::{DeploymentList, DeploymentView, ReplicaState, ReplicaView};
use izar_client::admin::AdminClient;

use super::deploy;
use crate::printable;

const DEPLOYMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Details such as percentages are printed at most this often.
const MIN_DEPLOY_DETAIL_PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// How long replicas may remain unplaced. Agents may be connecting, or a GPU may just have been freed.
const UNPLACED_REPLICA_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a controller or an agent may be away. The planner replaces a lost agent within this time.
const UNREACHABLE_NODE_TIMEOUT: Duration = Duration::from_secs(75);

/// What keeps a deployment from becoming ready.
struct DeploymentReadinessObstacle {
    reason: String,
    /// How long it may last.
    timeout: Duration,
}

/// Times the present obstacle. It starts again when an obstacle with another timeout follows.
struct DeploymentObstacleTimer {
    timeout: Duration,
    since: Instant,
}

/// Returns the deployment once all replicas of its minimum are ready. Progress goes to standard error.
pub async fn until_ready(
    admin: &AdminClient,
    initial_view: &DeploymentView,
) -> anyhow::Result<DeploymentView> {
    let name = &initial_view.name;
    let mut progress = DeployProgressPrinter::default();
    let mut obstacle_timer: Option<DeploymentObstacleTimer> = None;
    let mut still_serves = false;
    loop {
        let obstacle = match admin.get::<DeploymentList>("/v1/deployments").await {
            Ok(list) => {
                let view = list.deployments.into_iter().find(|view| view.name == *name);
                let view = view.with_context(|| format!("{name} was removed meanwhile"))?;
                progress.print(&view);
                if view
                    .failed_change
                    .as_ref()
                    .is_some_and(|failure| failure.reverted)
                    && let Some(reason) = deploy::describe_failed_change(&view)
                {
                    bail!("{name} is not ready: {reason}");
                }
                if is_ready(&view) {
                    return Ok(view);
                }
                let mut workers = view.workers.iter();
                still_serves =
                    workers.any(|worker| worker.outdated && worker.state == ReplicaState::Ready);
                find_obstacle(initial_view, &view)
            }
            Err(error) => Some(DeploymentReadinessObstacle {
                reason: format!("{error:#}"),
                timeout: UNREACHABLE_NODE_TIMEOUT,
            }),
        };
        obstacle_timer = obstacle_timer.filter(|timer| {
            obstacle
                .as_ref()
                .is_some_and(|obstacle| obstacle.timeout == timer.timeout)
        });
        if let Some(DeploymentReadinessObstacle { reason, timeout }) = obstacle
            && obstacle_timer
                .get_or_insert(DeploymentObstacleTimer {
                    timeout,
                    since: Instant::now(),
                })
                .since
                .elapsed()
                >= timeout
        {
            if still_serves {
                bail!(
                    "{name} is not ready: {reason}\nPrevious workers still serve; correct the change, or undo it"
                );
            }
            bail!(
                "{name} is not ready: {reason}\nIzar keeps trying, or restarts the previous workers if it has stopped any; change the deployment, or run: izar models undeploy {name}"
            );
        }
        tokio::time::sleep(DEPLOYMENT_POLL_INTERVAL).await;
    }
}

fn is_ready(view: &DeploymentView) -> bool {
    view.asleep || (view.ready >= view.wanted && view.workers.iter().all(|worker| !worker.outdated))
}

fn find_obstacle(
    initial_view: &DeploymentView,
    view: &DeploymentView,
) -> Option<DeploymentReadinessObstacle> {
    let worker =
        |state| replica_parts(view).find(|worker| worker.is_current() && worker.state == state);
    // The first back-offs are shorter than a poll, so count restarts.
    let has_failed = |worker: &&ReplicaView| {
        let before = replica_parts(initial_view)
            .find(|old| (&old.worker, &old.agent) == (&worker.worker, &worker.agent));
        // A process that is still ending has no reason yet.
        let is_ending = worker.state == ReplicaState::Backoff && worker.pid.is_some();
        worker.is_current()
            && worker.state != ReplicaState::Ready
            && !is_ending
            && worker.restarts > before.map_or(0, |old| old.restarts)
    };
    if let Some(failed) = view
        .workers
        .iter()
        .find(|worker| worker.parts().any(|part| has_failed(&part)))
    {
        Some(DeploymentReadinessObstacle {
            reason: Vec::from_iter(failed.parts().map(describe_worker)).join("\n"),
            timeout: Duration::ZERO,
        })
    } else if !view.blocked.is_empty() {
        Some(DeploymentReadinessObstacle {
            reason: view.blocked.clone(),
            timeout: UNPLACED_REPLICA_TIMEOUT,
        })
    } else {
        let away = worker(ReplicaState::AgentAway).or(worker(ReplicaState::Fenced));
        away.map(|worker| DeploymentReadinessObstacle {
            reason: describe_worker(worker),
            timeout: UNREACHABLE_NODE_TIMEOUT,
        })
    }
}

fn replica_parts(view: &DeploymentView) -> impl Iterator<Item = &ReplicaView> {
    view.workers.iter().flat_map(ReplicaView::parts)
}

fn describe_worker(worker: &ReplicaView) -> String {
    let state = format!(
        "{} on {}: {}",
        worker.worker,
        worker.describe_location(),
        worker.state
    );
    match &worker.detail[..] {
        "" => state,
        detail => format!("{state} ({detail})"),
    }
}

/// Prints the changes of a deployment. Its fields are what it printed last.
#[derive(Default)]
struct DeployProgressPrinter {
    states: Vec<ReplicaState>,
    lines: BTreeSet<String>,
    printed_at: Option<Instant>,
}

impl DeployProgressPrinter {
    fn print(&mut self, view: &DeploymentView) {
        let workers = || {
            replica_parts(view).filter(|worker| worker.is_current() || worker.immovable_answers > 0)
        };
        let states: Vec<_> = workers().map(|worker| worker.state).collect();
        if states == self.states
            && self
                .printed_at
                .is_some_and(|time| time.elapsed() < MIN_DEPLOY_DETAIL_PRINT_INTERVAL)
        {
            return;
        }
        let unmet = (!view.unmet.is_empty()).then(|| format!("waiting: {}", view.unmet));
        let lines: BTreeSet<_> = workers().map(describe_worker).chain(unmet).collect();
        for line in lines.difference(&self.lines) {
            eprintln!("{}", printable::text(line));
        }
        *self = Self {
            states,
            lines,
            printed_at: Some(Instant::now()),
        };
    }
}
