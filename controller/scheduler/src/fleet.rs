//! The agents as this controller sees them: their last reports, and the jobs that it has sent
//! since. Soft state: it is never in the log, and losing it only costs latency.
//!
//! Pure: times are arguments. A report is an opinion; the truth is the plan in the replicated
//! state.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use izar_common::health::{Machine, Report, WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, Hash, NodeId, WorkerId};
use izar_common::wire::agent::{Cards, EngineOptions, ModelDisk, Threads, Troubles};
use izar_common::wire::external::Offers;
use izar_common::wire::faults::{CRASH_MEMORY_MS, Crash, Faults};
use izar_sizing::Footprint;
use izar_state::Config;
use serde::Serialize;

use crate::restarts::{Restarts, Setback};
use crate::suspects::Suspects;
use crate::takeovers::Takeovers;

/// Agents that are remembered. Certificates already limit their number; this limits the memory that
/// many short-lived names can take.
pub const MAX_AGENTS: usize = 1024;

/// All agents that have connected to this controller.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Fleet {
    /// When this controller started, in Unix milliseconds. Before that, it could not have seen any
    /// agent.
    pub since_ms: u64,
    pub agents: BTreeMap<NodeId, AgentView>,
    /// The memory that language models need, by revision, from this controller's copies of their files.
    #[serde(skip)]
    pub footprints: BTreeMap<Hash, Result<Arc<Footprint>, Unsized>>,
    /// The requests that may have crashed workers. Copies of the fleet share them.
    #[serde(skip)]
    pub suspects: Arc<Suspects>,
}

/// Why a model's memory is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unsized {
    #[error("the controller is still reading the model's sizes")]
    Unread,
    #[error("the controller does not have all of the model's files yet")]
    Absent,
    #[error("the controller cannot read the model's files ({0})")]
    Unreadable(String),
}

/// One agent as this controller sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct AgentView {
    pub connected: bool,
    /// The feature level of its last connection.
    pub level: u16,
    /// When it last reported or connected, in Unix milliseconds.
    pub last_report_ms: u64,
    /// The newest report. It is kept when the connection is lost, so that an operator sees what was
    /// there. Copies of the fleet share it.
    pub report: Option<Arc<Report>>,
    /// The last description of its machine.
    pub machine: Option<Machine>,
    /// What CUDA offers its workers, once it has said so.
    pub cards: Option<Cards>,
    /// Its failed tasks and damaged files.
    #[serde(skip)]
    pub troubles: Troubles,
    /// The disk of its model files, once it has said so.
    #[serde(skip)]
    pub model_disk: Option<Arc<ModelDisk>>,
    /// What keeps failing on it.
    #[serde(skip)]
    pub restarts: Restarts,
    /// Its external engines.
    #[serde(skip)]
    pub offers: Offers,
    /// When each worker in its report was last seen to load or to have a job, in Unix milliseconds.
    #[serde(skip)]
    pub used_ms: BTreeMap<WorkerId, u64>,
    /// Why workers in its report use slower kernels.
    pub fall_backs: BTreeMap<WorkerId, Vec<String>>,
    /// The threads of its workers on CPUs.
    #[serde(skip)]
    pub threads: BTreeMap<WorkerId, Threads>,
    /// Jobs of this controller that have not ended, by worker. Workers without any have no entry.
    pub in_flight: HashMap<WorkerId, u32>,
    /// Its workers that are far slower than their peers, each with the reason.
    #[serde(skip)]
    pub slow: BTreeMap<WorkerId, String>,
    /// Its workers that fail requests which their peers finish, each with the reason.
    #[serde(skip)]
    pub failing: BTreeMap<WorkerId, String>,
    /// Its workers that have failed its own probes, and wait for a restart.
    #[serde(skip)]
    pub broken: Vec<WorkerId>,
    /// The number of its last reported crash.
    #[serde(skip)]
    pub last_crash: u64,
    /// Jobs of other controllers on each worker, according to the last two reports.
    #[serde(skip)]
    pub others: HashMap<WorkerId, [u32; 2]>,
    #[serde(skip)]
    pub takeovers: Takeovers,
}

impl AgentView {
    /// The workers in its last report.
    pub fn workers(&self) -> &[WorkerReport] {
        self.report.as_ref().map_or(&[], |report| &report.workers)
    }
    /// Returns the jobs of other controllers on a worker: the smaller number of the last two
    /// reports. Our own jobs that ended while a report was on its way look like others', but hardly
    /// ever twice in a row.
    pub fn others(&self, worker: &WorkerId) -> u32 {
        self.others
            .get(worker)
            .map_or(0, |[last, before]| *last.min(before))
    }
    /// Whether a worker gets only the jobs that no other can take.
    pub fn is_sick(&self, worker: &WorkerId) -> bool {
        self.slow.contains_key(worker) || self.failing.contains_key(worker)
    }
    /// Whether a second agent keeps connecting under its name.
    pub fn is_cloned(&self) -> bool {
        self.connected && self.takeovers.is_cloned(self.last_report_ms)
    }

    /// Notes that workers in its report were given a job.
    pub fn note_use(&mut self, workers: &[WorkerId], now_ms: u64) {
        for (_, used_ms) in self
            .used_ms
            .iter_mut()
            .filter(|(id, _)| workers.contains(id))
        {
            *used_ms = now_ms;
        }
    }
    /// Number of this controller's jobs on this agent.
    pub fn jobs(&self) -> u32 {
        self.in_flight.values().sum()
    }
}

impl Fleet {
    pub fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            ..Self::default()
        }
    }

    /// Lowers all times after the clock was set back. No agent would be lost, and no worker idle, until it
    /// had caught up.
    pub fn rewind(&mut self, now_ms: u64) {
        self.since_ms = self.since_ms.min(now_ms);
        for view in self.agents.values_mut() {
            view.last_report_ms = view.last_report_ms.min(now_ms);
            for used_ms in view.used_ms.values_mut() {
                *used_ms = now_ms.min(*used_ms);
            }
        }
    }

    /// The failures of a deployment on each connected agent that has any.
    pub fn setbacks(&self, deployment: &DeploymentId) -> impl Iterator<Item = Setback> {
        let connected = self.agents.values().filter(|view| view.connected);
        connected.filter_map(move |view| view.restarts.setback(deployment))
    }

    /// Forgets where changed deployments have failed, because their old settings may have been the cause.
    pub fn forget_setbacks(&mut self, before: &Config, now: &Config) {
        let is_same = |id: &DeploymentId| {
            let both = before.deployments.get(id).zip(now.deployments.get(id));
            both.is_some_and(|(old, new)| old.revision == new.revision && old.engine == new.engine)
        };
        for view in self.agents.values_mut() {
            view.restarts.keep_setbacks(is_same);
        }
    }

    pub fn footprint(&self, revision: &Hash) -> Option<&Footprint> {
        self.footprints.get(revision)?.as_deref().ok()
    }

    /// Like [`Fleet::footprint`], together with the draft model of these options.
    pub fn footprint_with(
        &self,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> Option<Cow<'_, Footprint>> {
        let own = self.footprint(revision)?;
        let draft = engine.draft_model();
        Some(match draft.and_then(|draft| self.footprints.get(&draft)) {
            Some(Ok(draft)) => Cow::Owned(own.clone().with_draft(Some(draft.clone()))),
            _ => Cow::Borrowed(own),
        })
    }

    /// Records that an agent has connected. If the fleet is full, the agent that has been away the
    /// longest is forgotten; returns false if none is away.
    pub fn connect(&mut self, agent: &NodeId, now_ms: u64) -> bool {
        if !self.agents.contains_key(agent) && self.agents.len() >= MAX_AGENTS {
            let away = self.agents.iter().filter(|(_, view)| !view.connected);
            let Some(oldest) = away
                .min_by_key(|(_, view)| view.last_report_ms)
                .map(|(id, _)| id.clone())
            else {
                return false;
            };
            self.agents.remove(&oldest);
        }
        let view = self.agents.entry(agent.clone()).or_default();
        view.connected = true;
        view.last_report_ms = now_ms;
        // The agent may have restarted, so its old report no longer counts.
        view.report = None;
        view.cards = None;
        view.model_disk = None;
        view.offers = Offers::default();
        view.used_ms.clear();
        view.others.clear();
        view.fall_backs.clear();
        view.threads.clear();
        view.broken.clear();
        view.last_crash = 0;
        if !self.suspects.on(agent).is_empty() {
            Arc::make_mut(&mut self.suspects).report(agent, Vec::new());
        }
        view.troubles = Troubles::default();
        true
    }

    pub fn disconnect(&mut self, agent: &NodeId) {
        if let Some(view) = self.agents.get_mut(agent) {
            view.connected = false;
        }
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget(&mut self, agent: &NodeId) -> bool {
        let away = self.agents.get(agent).is_some_and(|view| !view.connected);
        away && self.agents.remove(agent).is_some()
    }

    /// Stores a report in place of the previous one. Reports of disconnected agents are ignored.
    pub fn report(&mut self, agent: &NodeId, report: Report, now_ms: u64) {
        if let Some(view) = self.agents.get_mut(agent).filter(|view| view.connected) {
            view.last_report_ms = now_ms;
            let excess = |worker: &WorkerReport| {
                let ours = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
                let before = view.others.get(&worker.worker).map_or(0, |[last, _]| *last);
                (
                    worker.worker.clone(),
                    [worker.load.jobs().saturating_sub(ours), before],
                )
            };
            view.others = report.workers.iter().map(excess).collect();
            view.fall_backs
                .retain(|id, _| report.workers.iter().any(|known| known.worker == *id));
            let used = |worker: &WorkerReport| {
                let was_at_rest = view
                    .workers()
                    .iter()
                    .any(|old| old.worker == worker.worker && is_at_rest(old));
                let since_ms = view
                    .used_ms
                    .get(&worker.worker)
                    .filter(|_| was_at_rest && is_at_rest(worker));
                (worker.worker.clone(), since_ms.copied().unwrap_or(now_ms))
            };
            view.used_ms = report.workers.iter().map(used).collect();
            view.restarts.observe(&report, now_ms);
            view.report = Some(report.into());
        }
    }

    /// Stores an agent's faults. Later crashes, of which jobs have already told, stay.
    pub fn faults(&mut self, agent: &NodeId, faults: Faults) {
        if let Some(view) = self.agents.get_mut(agent) {
            (view.broken, view.last_crash) = (faults.broken, faults.last);
            let later = self
                .suspects
                .on(agent)
                .iter()
                .filter(|crash| crash.number > faults.last);
            let reported = faults.crashes.into_iter().map(|crash| crash.0);
            let crashes = reported.chain(later.cloned()).collect();
            Arc::make_mut(&mut self.suspects).report(agent, crashes);
        }
    }

    /// Stores a crash that a job tells of, unless it is known.
    pub fn crashed(&mut self, agent: &NodeId, crash: Crash) {
        let reported = self.agents.get(agent).map_or(0, |view| view.last_crash);
        let mut known = self.suspects.on(agent).iter();
        if crash.number > reported && known.all(|known| known.number != crash.number) {
            Arc::make_mut(&mut self.suspects).add(agent, crash);
        }
    }

    /// Forgets the crashes of agents that are not there to say when they expire.
    pub fn forget_lost_crashes(&mut self, now_ms: u64) {
        let is_lost = |agent: &&NodeId| {
            let view = self.agents.get(*agent);
            view.is_none_or(|view| now_ms > view.last_report_ms + CRASH_MEMORY_MS)
        };
        for agent in Vec::from_iter(self.suspects.agents().filter(is_lost).cloned()) {
            Arc::make_mut(&mut self.suspects).report(&agent, Vec::new());
        }
    }

    /// Counts a job that is sent to a worker.
    pub fn begin(&mut self, agent: &NodeId, worker: &WorkerId) {
        if let Some(view) = self.agents.get_mut(agent) {
            *view.in_flight.entry(worker.clone()).or_default() += 1;
        }
    }

    /// Counts the end of a job, whatever its outcome.
    pub fn end(&mut self, agent: &NodeId, worker: &WorkerId) {
        let Some(view) = self.agents.get_mut(agent) else {
            return;
        };
        if let Some(count) = view.in_flight.get_mut(worker) {
            *count -= 1;
            if *count == 0 {
                view.in_flight.remove(worker);
            }
        }
    }
}

/// Whether a worker's agent has taken it out. Only a process that lives has numerics.
pub(crate) fn fails_probes(worker: &WorkerReport) -> bool {
    worker.state == WorkerState::Backoff && worker.numerics.is_some()
}

/// Whether a worker is ready, and has nothing to do.
pub fn is_at_rest(worker: &WorkerReport) -> bool {
    worker.state == WorkerState::Ready && worker.load.jobs() == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeId {
        NodeId::new(text).unwrap()
    }

    #[test]
    fn jobs_are_counted_until_they_end() {
        let (mut fleet, agent, worker) = (Fleet::new(0), name("a1"), WorkerId::new("m.0").unwrap());
        fleet.begin(&agent, &worker);
        assert!(fleet.agents.is_empty(), "an unknown agent has no jobs");
        assert!(fleet.connect(&agent, 1));
        fleet.begin(&agent, &worker);
        fleet.begin(&agent, &worker);
        assert_eq!(fleet.agents[&agent].jobs(), 2);
        fleet.end(&agent, &worker);
        fleet.end(&agent, &worker);
        fleet.end(&agent, &worker);
        assert!(fleet.agents[&agent].in_flight.is_empty());
    }

    #[test]
    fn a_full_fleet_forgets_the_agent_that_was_away_longest_and_refuses_if_none_is() {
        let mut fleet = Fleet::new(0);
        for i in 0..MAX_AGENTS {
            assert!(fleet.connect(&name(&format!("a{i}")), i as u64));
        }
        assert!(!fleet.connect(&name("late"), 5000));
        fleet.disconnect(&name("a7"));
        fleet.disconnect(&name("a3"));
        assert!(fleet.connect(&name("late"), 5000));
        assert!(!fleet.agents.contains_key("a3") && fleet.agents.contains_key("a7"));
        assert_eq!(fleet.agents.len(), MAX_AGENTS);
    }
}
