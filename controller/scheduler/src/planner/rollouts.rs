//! Judges the changes of deployments: their settings are proven once a worker is ready with them, and
//! have failed if none can start.
//!
//! While all previous workers still run, a failed change is tried on, because that costs nothing. If some
//! are gone, the site reverts to their settings. Another attempt would stop them again, so only an operator
//! orders one.

use std::collections::BTreeMap;

use izar_common::health::WorkerState;
use izar_common::id::{DeploymentId, WorkerId};
use izar_common::wire::Tagged;
use izar_state::deployments::rollouts::{Failure, Rollout};
use izar_state::{Config, Deployment};

use super::{Draft, Prospect, blocked, is_outdated, prospect};
use crate::fleet::Fleet;
use crate::restarts::Failing;

/// After failing in this many places, the change is to blame rather than a server.
const PLACES: u32 = 2;

/// How long a change may leave a deployment without any worker. A card that was just freed looks full.
const BLOCKED_MS: u64 = 30_000;

/// The longest reason that is stored.
const REASON_CHARACTERS: usize = 1_000;

/// The most verdicts of one round. After an upgrade every deployment gets one, and planning must go on.
const VERDICT_LIMIT: usize = 16;

/// A deployment's new row; `None` deletes it.
pub type Verdict = (DeploymentId, Option<Rollout>);

/// What the leader remembers between rounds. Soft state.
#[derive(Debug, Default)]
pub struct Judge {
    blocked_since_ms: BTreeMap<DeploymentId, u64>,
}

impl Judge {
    /// Returns the rows that should change.
    pub fn decide(&mut self, config: &Config, fleet: &Fleet, now_ms: u64) -> Vec<Verdict> {
        let draft = Draft::timeless(config, fleet);
        let known = std::mem::take(&mut self.blocked_since_ms);
        let changed = config.deployments.iter().filter_map(|(id, running)| {
            let stays_blocked = || {
                let since_ms = known
                    .get(id)
                    .map_or(now_ms, |since_ms| now_ms.min(*since_ms));
                self.blocked_since_ms.insert(id.clone(), since_ms);
                now_ms - since_ms >= BLOCKED_MS
            };
            let new = draft.judge(config.saved(running), stays_blocked)?;
            Some((id.clone(), Some(new)))
        });
        let removed = config
            .rollouts
            .keys()
            .filter(|id| config.any_deployment(id).is_none());
        changed
            .chain(removed.map(|id| (id.clone(), None)))
            .take(VERDICT_LIMIT)
            .collect()
    }
}

/// Whether the last ready worker of a changed deployment must stop before a new one can start.
pub fn interrupts(config: &Config, fleet: &Fleet, deployment: &Deployment) -> bool {
    let serves = |draft: &Draft<'_>| draft.own(deployment).any(|(id, _)| draft.ready(id));
    let mut draft = Draft::timeless(config, fleet);
    if !serves(&draft) {
        return false;
    }
    // Each round retires at least one worker, and none becomes ready.
    loop {
        draft
            .workers
            .to_mut()
            .retain(|_, place| place.deployment != deployment.id || place.retiring_ms.is_none());
        draft.place_missing(deployment);
        let before = draft.own(deployment).count();
        draft.renew(deployment);
        if draft.own(deployment).count() == before {
            return !serves(&draft);
        }
    }
}

impl Draft<'_> {
    /// Returns a deployment's new row, or `None` if the present one is right.
    fn judge(&self, saved: &Deployment, stays_blocked: impl FnOnce() -> bool) -> Option<Rollout> {
        let row = self.config.rollouts.get(&saved.id);
        let known = self.config.failed_change(&saved.id);
        if let Some(row) = row {
            if row.failure.is_some() && known.is_none() {
                return Some(row.without_failure());
            }
            if row.proven.runs_like(saved) {
                return None;
            }
        }
        let new = self.current(saved);
        if new.iter().any(|id| self.ready(id)) {
            return Some(Rollout {
                proven: saved.clone(),
                failure: None,
            });
        }

        let row = row?;
        let reason = match known {
            Some(known) if known.is_reverted => return None,
            Some(known) => known.reason.clone(),
            None if self.own(saved).next().is_none() => blocked(self.config, self.fleet, saved)
                .filter(|_| self.must_revert(saved) && stays_blocked())?,
            None => self.why_none_starts(saved, &new)?,
        };
        let failure = Failure {
            of: saved.clone(),
            reason: reason.chars().take(REASON_CHARACTERS).collect(),
            is_reverted: self.must_revert(saved),
        };
        (known != Some(&failure)).then(|| Rollout {
            proven: row.proven.clone(),
            failure: Some(Tagged(failure)),
        })
    }

    /// The workers that have these settings.
    fn current(&self, deployment: &Deployment) -> Vec<&WorkerId> {
        let own = self.own(deployment);
        own.filter(|(_, place)| !is_outdated(place, deployment, self.fleet))
            .map(|(id, _)| id)
            .collect()
    }

    fn why_none_starts(&self, saved: &Deployment, new: &[&WorkerId]) -> Option<String> {
        let id = *new
            .iter()
            .find(|id| self.failing(id) == Some(Failing::CannotStart))?;
        if new.iter().any(|id| self.is_coming(id))
            || (self.failed_places(saved) < PLACES && self.other_server(saved, id).is_some())
        {
            return None;
        }
        let parts = self.workers[id].agents().filter_map(|agent| {
            let reported = self.fleet.agents.get(agent)?.workers();
            let worker = reported.iter().find(|worker| worker.worker == *id)?;
            // A process that is still ending has no reason yet.
            let is_ending = worker.state == WorkerState::Backoff && worker.pid.is_some();
            (!is_ending).then(|| format!("{agent}: {}", worker.detail))
        });
        parts.reduce(|all, part| format!("{all}; {part}"))
    }

    /// Whether previous workers are missing, and could have a place.
    fn must_revert(&self, saved: &Deployment) -> bool {
        let Some(mut previous) = self.config.previous(saved) else {
            return false;
        };
        let mut running = self.current(&previous);
        running.retain(|id| is_outdated(&self.workers[*id], saved, self.fleet));
        if running.len() >= self.config.replicas(saved) as usize {
            return false;
        }
        previous.replicas = 1;
        let mut reverted = self.config.clone();
        reverted
            .deployments
            .insert(saved.id.clone(), previous.clone());
        !matches!(
            prospect(&reverted, self.fleet, &previous),
            Prospect::Blocked(_)
        )
    }
}
