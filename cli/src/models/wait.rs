//! `izar models deploy --wait`: follows a deployment until it serves, or until waiting is of no use.
//!
//! There is no overall timeout, because a large model takes hours to copy and load, and agents end
//! workers that hang.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use izar_admin_types::{DeploymentView, Deployments, ReplicaState, ReplicaView};
use izar_client::admin::Admin;

use super::deploy;
use crate::printable;

const POLL: Duration = Duration::from_millis(200);

/// Details such as percentages are printed at most this often.
const DETAIL_EVERY: Duration = Duration::from_secs(2);

/// How long replicas may lack a place. Agents may be connecting, or a card may just have been freed.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a controller or an agent may be away. The planner replaces a lost agent within this time.
const AWAY_TIMEOUT: Duration = Duration::from_secs(75);

/// Returns the deployment once all replicas of its minimum are ready. Progress goes to standard error.
pub async fn until_ready(admin: &Admin, first: &DeploymentView) -> anyhow::Result<DeploymentView> {
    let name = &first.name;
    let mut progress = Progress::default();
    // How long the present obstacle may last, and when it began.
    let mut obstructed = None;
    let mut still_serves = false;
    loop {
        let obstacle = match admin.get::<Deployments>("/v1/deployments").await {
            Ok(all) => {
                let view = all.deployments.into_iter().find(|view| view.name == *name);
                let view = view.with_context(|| format!("{name} was removed meanwhile"))?;
                progress.print(&view);
                if view
                    .failed_change
                    .as_ref()
                    .is_some_and(|failure| failure.reverted)
                    && let Some(why) = deploy::failed_change(&view)
                {
                    bail!("{name} is not ready: {why}");
                }
                if is_ready(&view) {
                    return Ok(view);
                }
                let mut workers = view.workers.iter();
                still_serves = workers.any(|one| one.outdated && one.state == ReplicaState::Ready);
                obstacle(first, &view)
            }
            Err(error) => Some((format!("{error:#}"), AWAY_TIMEOUT)),
        };
        obstructed = obstructed
            .filter(|(kind, _)| obstacle.as_ref().is_some_and(|(_, limit)| limit == kind));
        if let Some((why, limit)) = obstacle
            && obstructed
                .get_or_insert((limit, Instant::now()))
                .1
                .elapsed()
                >= limit
        {
            if still_serves {
                bail!(
                    "{name} is not ready: {why}\nPrevious workers still serve; correct the change, or undo it"
                );
            }
            bail!(
                "{name} is not ready: {why}\nIzar keeps trying, or restarts the previous workers if it has stopped any; change the deployment, or run: izar models undeploy {name}"
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

fn is_ready(view: &DeploymentView) -> bool {
    view.asleep || (view.ready >= view.wanted && view.workers.iter().all(|worker| !worker.outdated))
}

/// What keeps a deployment from becoming ready, and how long that may last.
fn obstacle(first: &DeploymentView, view: &DeploymentView) -> Option<(String, Duration)> {
    let worker = |state| parts(view).find(|worker| worker.is_current() && worker.state == state);
    // The first back-offs are shorter than a poll, so count restarts.
    let has_failed = |worker: &&ReplicaView| {
        let before =
            parts(first).find(|old| (&old.worker, &old.agent) == (&worker.worker, &worker.agent));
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
        Some((
            Vec::from_iter(failed.parts().map(describe)).join("\n"),
            Duration::ZERO,
        ))
    } else if !view.blocked.is_empty() {
        Some((view.blocked.clone(), BLOCKED_TIMEOUT))
    } else {
        let away = worker(ReplicaState::AgentAway).or(worker(ReplicaState::Fenced));
        away.map(|worker| (describe(worker), AWAY_TIMEOUT))
    }
}

fn parts(view: &DeploymentView) -> impl Iterator<Item = &ReplicaView> {
    view.workers.iter().flat_map(ReplicaView::parts)
}

fn describe(worker: &ReplicaView) -> String {
    let state = format!("{} on {}: {}", worker.worker, worker.place(), worker.state);
    match &worker.detail[..] {
        "" => state,
        detail => format!("{state} ({detail})"),
    }
}

/// What was printed last.
#[derive(Default)]
struct Progress {
    states: Vec<ReplicaState>,
    lines: BTreeSet<String>,
    time: Option<Instant>,
}

impl Progress {
    fn print(&mut self, view: &DeploymentView) {
        let workers = || parts(view).filter(|worker| worker.is_current());
        let states: Vec<_> = workers().map(|worker| worker.state).collect();
        if states == self.states && self.time.is_some_and(|time| time.elapsed() < DETAIL_EVERY) {
            return;
        }
        let unmet = (!view.unmet.is_empty()).then(|| format!("waiting: {}", view.unmet));
        let lines: BTreeSet<_> = workers().map(describe).chain(unmet).collect();
        for line in lines.difference(&self.lines) {
            eprintln!("{}", printable::text(line));
        }
        *self = Self {
            states,
            lines,
            time: Some(Instant::now()),
        };
    }
}
