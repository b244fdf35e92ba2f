//! The agents as this controller sees them: their last reports, and the jobs that it has sent
//! since. Soft state: it is never in the log, and losing it only costs latency.
//!
//! Pure: times are arguments. Reports describe the observed state; the desired state is the plan in the replicated
//! state.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use izar_common::health::{AgentReport, MachineStatus, WorkerReport, WorkerState};
use izar_common::id::{DeploymentId, Hash, NodeId, TurnId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::agent::{
    AgentIncidents, CudaInventory, EngineOptions, ModelDiskUsage, WorkerThreadAllotment,
};
use izar_common::wire::external::ExternalEngineOffers;
use izar_common::wire::faults::{CRASH_SUSPICION_WINDOW_MS, WorkerCrash, WorkerFaultReport};
use izar_common::wire::loading::LoadingStatus;
use izar_common::wire::work::{AgentWorkReport, PendingPrefill};
use izar_sizing::ModelFootprint;
use izar_state::ReplicatedConfig;
use serde::Serialize;

use crate::restarts::{CrashLoopHistory, RestartTracker};
use crate::suspects::CrashSuspects;
use crate::takeovers::AgentSessionTakeoverCount;
use crate::work::WorkerWorkView;

/// The maximum number of agents that are tracked. Certificates already limit their number; this limits the memory that
/// many short-lived names can take.
pub const MAX_AGENTS: usize = 1024;

/// All agents that have connected to this controller.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct FleetView {
    /// When this controller started, in Unix milliseconds. Before that, it could not have seen any
    /// agent.
    pub since_ms: u64,
    pub agents: BTreeMap<NodeId, AgentView>,
    /// The memory that language models need, by revision, from this controller's copies of their files.
    #[serde(skip)]
    pub footprints: BTreeMap<Hash, Result<Arc<ModelFootprint>, UnknownFootprintReason>>,
    /// The requests that may have crashed workers. Clones of the view share them.
    #[serde(skip)]
    pub suspects: Arc<CrashSuspects>,
}

/// Why a model's memory is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFootprintReason {
    #[error("the controller is still reading the model's sizes")]
    Pending,
    #[error("the controller does not have all of the model's files yet")]
    FilesMissing,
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
    /// The newest report. It is kept when the connection is lost, so that an operator sees what was there. Clones of
    /// the view share it.
    pub report: Option<Arc<AgentReport>>,
    /// The last description of its machine.
    pub machine: Option<MachineStatus>,
    /// What CUDA offers its workers, once the agent has reported it.
    pub cards: Option<CudaInventory>,
    /// Its failed tasks and damaged files.
    #[serde(skip)]
    pub troubles: AgentIncidents,
    /// The disk of its model files, once the agent has reported it.
    #[serde(skip)]
    pub model_disk: Option<Arc<ModelDiskUsage>>,
    /// The crash loops of its workers.
    #[serde(skip)]
    pub restarts: RestartTracker,
    /// Its external engines.
    #[serde(skip)]
    pub engine_offers: ExternalEngineOffers,
    /// When each worker in its report was last seen to load or to have a job, in Unix milliseconds.
    #[serde(skip)]
    pub last_used_ms: BTreeMap<WorkerId, u64>,
    /// Why workers in its report use slower kernels.
    #[serde(rename = "fall_backs")]
    pub kernel_fallbacks: BTreeMap<WorkerId, Vec<String>>,
    /// The threads of its workers on CPUs.
    #[serde(skip)]
    pub threads: BTreeMap<WorkerId, WorkerThreadAllotment>,
    /// The work of its workers that serve.
    #[serde(skip)]
    pub work: BTreeMap<WorkerId, WorkerWorkView>,
    /// This controller's prompts that have no output yet, and were in no report of work.
    #[serde(skip)]
    pub unreported_prefills: HashMap<WorkerId, Vec<PendingPrefill>>,
    /// How its workers get on with loading.
    #[serde(skip)]
    pub loading: BTreeMap<WorkerId, Extensible<LoadingStatus>>,
    /// Jobs of this controller that have not ended, by worker. Workers without any have no entry.
    pub in_flight: HashMap<WorkerId, u32>,
    /// Its workers that are far slower than their peers, each with the reason.
    #[serde(skip)]
    pub slow_workers: BTreeMap<WorkerId, String>,
    /// Its workers that fail requests which their peers finish, each with the reason.
    #[serde(skip)]
    pub failing_workers: BTreeMap<WorkerId, String>,
    /// Its workers that have failed its own probes, and wait for a restart.
    #[serde(skip)]
    pub broken_workers: Vec<WorkerId>,
    /// The number of its last reported crash.
    #[serde(skip)]
    pub last_crash_number: u64,
    /// Jobs of other controllers on each worker, according to the last two reports.
    #[serde(skip)]
    pub foreign_jobs: HashMap<WorkerId, [u32; 2]>,
    #[serde(skip)]
    pub takeovers: AgentSessionTakeoverCount,
}

impl AgentView {
    /// The workers in its last report.
    pub fn workers(&self) -> &[WorkerReport] {
        self.report.as_ref().map_or(&[], |report| &report.workers)
    }
    /// Returns the jobs of other controllers on a worker: the smaller number of the last two reports. Our own jobs that
    /// ended while a report was in flight look like foreign jobs, but hardly ever twice in a row.
    pub fn foreign_jobs_on(&self, worker: &WorkerId) -> u32 {
        self.foreign_jobs
            .get(worker)
            .map_or(0, |[last, before]| *last.min(before))
    }
    /// Whether a worker is ejected as an outlier, so that it gets only the jobs that no other worker can take.
    pub fn is_ejected(&self, worker: &WorkerId) -> bool {
        self.slow_workers.contains_key(worker) || self.failing_workers.contains_key(worker)
    }
    /// Whether a second agent keeps connecting under its name.
    pub fn is_cloned(&self) -> bool {
        self.connected && self.takeovers.is_cloned(self.last_report_ms)
    }

    /// Whether a worker is known to read a long prompt.
    pub fn is_prefilling(&self, worker: &WorkerId) -> bool {
        (self.work.get(worker)).is_some_and(WorkerWorkView::is_prefilling)
    }
    /// Whether a worker has read a long prompt at or after a time, so that its answers may have paused.
    pub fn has_prefilled_since(&self, worker: &WorkerId, since_ms: u64) -> bool {
        (self.work.get(worker)).is_some_and(|view| view.has_prefilled_since(since_ms))
    }

    pub fn handle_work(&mut self, report: AgentWorkReport, now_ms: u64) {
        self.work.retain(|id, _| report.workers.contains_key(id));
        for (id, work) in report.workers {
            for prefill in work.prefills.iter().flatten() {
                self.forget_unreported_prefill(&id, prefill.turn);
            }
            self.work.entry(id).or_default().update(work.0, now_ms);
        }
    }

    /// The prompt tokens that a worker has yet to compute, for all controllers.
    pub fn queued_tokens(&self, worker: &WorkerId) -> u64 {
        let reported = (self.work.get(worker)).and_then(|view| view.work.prefills.as_ref());
        let lists = reported
            .into_iter()
            .chain(self.unreported_prefills.get(worker));
        lists.flatten().map(|one| u64::from(one.tokens)).sum()
    }

    /// The jobs that a worker has now. Unlike its report, this follows this controller's jobs without a delay.
    pub fn current_jobs(&self, worker: &WorkerId) -> u32 {
        let own_jobs = self.in_flight.get(worker).copied().unwrap_or(0);
        own_jobs + self.foreign_jobs.get(worker).map_or(0, |[last, _]| *last)
    }

    fn forget_unreported_prefill(&mut self, worker: &WorkerId, turn: TurnId) {
        if let Some(prefills) = self.unreported_prefills.get_mut(worker) {
            prefills.retain(|prefill| prefill.turn != turn);
            if prefills.is_empty() {
                self.unreported_prefills.remove(worker);
            }
        }
    }

    /// Records that workers in its report were given a job.
    pub fn record_use(&mut self, workers: &[WorkerId], now_ms: u64) {
        for (_, used_ms) in self
            .last_used_ms
            .iter_mut()
            .filter(|(id, _)| workers.contains(id))
        {
            *used_ms = now_ms;
        }
    }
    /// Number of this controller's jobs on this agent.
    pub fn jobs_in_flight(&self) -> u32 {
        self.in_flight.values().sum()
    }
}

impl FleetView {
    pub fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            ..Self::default()
        }
    }

    /// Clamps all timestamps after the clock was set back. Otherwise, no agent would count as lost, and no worker as
    /// idle, until the clock had caught up.
    pub fn clamp_timestamps(&mut self, now_ms: u64) {
        self.since_ms = self.since_ms.min(now_ms);
        for view in self.agents.values_mut() {
            view.last_report_ms = view.last_report_ms.min(now_ms);
            for used_ms in view.last_used_ms.values_mut() {
                *used_ms = now_ms.min(*used_ms);
            }
            for work in view.work.values_mut() {
                work.clamp_timestamps(now_ms);
            }
        }
    }

    /// A deployment's crash-loop history on each connected agent that has one.
    pub fn crash_loop_histories(
        &self,
        deployment: &DeploymentId,
    ) -> impl Iterator<Item = CrashLoopHistory> {
        let connected = self.agents.values().filter(|view| view.connected);
        connected.filter_map(move |view| view.restarts.history(deployment))
    }

    /// Forgets where changed deployments have failed, because their old settings may have been the cause.
    pub fn forget_crash_loops(
        &mut self,
        old_config: &ReplicatedConfig,
        new_config: &ReplicatedConfig,
    ) {
        let is_unchanged = |id: &DeploymentId| {
            let both = old_config
                .deployments
                .get(id)
                .zip(new_config.deployments.get(id));
            both.is_some_and(|(old, new)| old.revision == new.revision && old.engine == new.engine)
        };
        for view in self.agents.values_mut() {
            view.restarts.retain_histories(is_unchanged);
        }
    }

    pub fn footprint(&self, revision: &Hash) -> Option<&ModelFootprint> {
        self.footprints.get(revision)?.as_deref().ok()
    }

    /// Like [`FleetView::footprint`], together with the draft model of these options.
    pub fn footprint_with_draft(
        &self,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> Option<Cow<'_, ModelFootprint>> {
        let target = self.footprint(revision)?;
        let draft = engine.draft_model();
        Some(match draft.and_then(|draft| self.footprints.get(&draft)) {
            Some(Ok(draft)) => Cow::Owned(target.clone().with_draft(Some(draft.clone()))),
            _ => Cow::Borrowed(target),
        })
    }

    /// Records that an agent has connected. If the fleet is full, the agent that has been disconnected the longest is
    /// forgotten; returns false if all are connected.
    pub fn connect(&mut self, agent: &NodeId, now_ms: u64) -> bool {
        if !self.agents.contains_key(agent) && self.agents.len() >= MAX_AGENTS {
            let disconnected = self.agents.iter().filter(|(_, view)| !view.connected);
            let Some(oldest) = disconnected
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
        view.engine_offers = ExternalEngineOffers::default();
        view.last_used_ms.clear();
        view.foreign_jobs.clear();
        view.kernel_fallbacks.clear();
        view.threads.clear();
        view.work.clear();
        view.loading.clear();
        view.broken_workers.clear();
        view.last_crash_number = 0;
        if !self.suspects.crashes_on(agent).is_empty() {
            Arc::make_mut(&mut self.suspects).replace_crashes(agent, Vec::new());
        }
        view.troubles = AgentIncidents::default();
        true
    }

    pub fn disconnect(&mut self, agent: &NodeId) {
        if let Some(view) = self.agents.get_mut(agent) {
            view.connected = false;
        }
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget(&mut self, agent: &NodeId) -> bool {
        let is_disconnected = self.agents.get(agent).is_some_and(|view| !view.connected);
        is_disconnected && self.agents.remove(agent).is_some()
    }

    /// Stores a report in place of the previous one. Reports of disconnected agents are ignored.
    pub fn handle_report(&mut self, agent: &NodeId, report: AgentReport, now_ms: u64) {
        if let Some(view) = self.agents.get_mut(agent).filter(|view| view.connected) {
            view.last_report_ms = now_ms;
            let foreign_jobs_of = |worker: &WorkerReport| {
                let own_jobs = view.in_flight.get(&worker.worker).copied().unwrap_or(0);
                let previous = view
                    .foreign_jobs
                    .get(&worker.worker)
                    .map_or(0, |[last, _]| *last);
                (
                    worker.worker.clone(),
                    [worker.load.jobs().saturating_sub(own_jobs), previous],
                )
            };
            view.foreign_jobs = report.workers.iter().map(foreign_jobs_of).collect();
            view.kernel_fallbacks
                .retain(|id, _| report.workers.iter().any(|reported| reported.worker == *id));
            let last_use_of = |worker: &WorkerReport| {
                let was_idle = view
                    .workers()
                    .iter()
                    .any(|old| old.worker == worker.worker && is_ready_and_idle(old));
                let since_ms = view
                    .last_used_ms
                    .get(&worker.worker)
                    .filter(|_| was_idle && is_ready_and_idle(worker));
                (worker.worker.clone(), since_ms.copied().unwrap_or(now_ms))
            };
            view.last_used_ms = report.workers.iter().map(last_use_of).collect();
            view.restarts.observe(&report, now_ms);
            view.report = Some(report.into());
        }
    }

    /// Stores an agent's fault report. Later crashes, which jobs have already reported, are kept.
    pub fn handle_faults(&mut self, agent: &NodeId, faults: WorkerFaultReport) {
        if let Some(view) = self.agents.get_mut(agent) {
            view.broken_workers = faults.broken;
            view.last_crash_number = faults.last;
            let later_crashes = self
                .suspects
                .crashes_on(agent)
                .iter()
                .filter(|crash| crash.number > faults.last);
            let reported = faults.crashes.into_iter().map(|crash| crash.0);
            let crashes = reported.chain(later_crashes.cloned()).collect();
            Arc::make_mut(&mut self.suspects).replace_crashes(agent, crashes);
        }
    }

    /// Stores a crash that a job has reported, unless it is known.
    pub fn record_crash(&mut self, agent: &NodeId, crash: WorkerCrash) {
        let last_reported = self
            .agents
            .get(agent)
            .map_or(0, |view| view.last_crash_number);
        let mut known = self.suspects.crashes_on(agent).iter();
        if crash.number > last_reported && known.all(|known| known.number != crash.number) {
            Arc::make_mut(&mut self.suspects).add_crash(agent, crash);
        }
    }

    /// Forgets the crashes of lost agents, which cannot report that they have expired.
    pub fn forget_lost_crashes(&mut self, now_ms: u64) {
        let is_lost = |agent: &&NodeId| {
            let view = self.agents.get(*agent);
            view.is_none_or(|view| now_ms > view.last_report_ms + CRASH_SUSPICION_WINDOW_MS)
        };
        for agent in Vec::from_iter(self.suspects.agents().filter(is_lost).cloned()) {
            Arc::make_mut(&mut self.suspects).replace_crashes(&agent, Vec::new());
        }
    }

    /// Counts a job that is sent to a worker.
    pub fn begin_job(&mut self, agent: &NodeId, worker: &WorkerId) {
        if let Some(view) = self.agents.get_mut(agent) {
            *view.in_flight.entry(worker.clone()).or_default() += 1;
        }
    }

    /// Counts a prompt that is sent to a worker, until [`FleetView::end_prefill`].
    pub fn begin_prefill(&mut self, agent: &NodeId, worker: &WorkerId, prefill: PendingPrefill) {
        if let Some(view) = self.agents.get_mut(agent) {
            let prefills = view.unreported_prefills.entry(worker.clone());
            prefills.or_default().push(prefill);
        }
    }

    /// Records that a job has its first output, or has ended without.
    pub fn end_prefill(&mut self, agent: &NodeId, worker: &WorkerId, turn: TurnId) {
        let Some(view) = self.agents.get_mut(agent) else {
            return;
        };
        view.forget_unreported_prefill(worker, turn);
        if let Some(reported) =
            (view.work.get_mut(worker)).and_then(|one| one.work.prefills.as_mut())
        {
            reported.retain(|prefill| prefill.turn != turn);
        }
    }

    /// Counts the end of a job, whatever its outcome.
    pub fn end_job(&mut self, agent: &NodeId, worker: &WorkerId) {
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

/// Whether a worker's agent has taken it out of service because it fails probes. Only a live process has a numerics id.
pub(crate) fn is_failing_probes(worker: &WorkerReport) -> bool {
    worker.state == WorkerState::Backoff && worker.numerics.is_some()
}

/// Whether a worker is ready, and has nothing to do.
pub fn is_ready_and_idle(worker: &WorkerReport) -> bool {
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
        let mut fleet = FleetView::new(0);
        let agent = name("a1");
        let worker = WorkerId::new("m.0").unwrap();
        fleet.begin_job(&agent, &worker);
        assert!(fleet.agents.is_empty(), "an unknown agent has no jobs");
        assert!(fleet.connect(&agent, 1));
        fleet.begin_job(&agent, &worker);
        fleet.begin_job(&agent, &worker);
        assert_eq!(fleet.agents[&agent].jobs_in_flight(), 2);
        fleet.end_job(&agent, &worker);
        fleet.end_job(&agent, &worker);
        fleet.end_job(&agent, &worker);
        assert!(fleet.agents[&agent].in_flight.is_empty());
    }

    #[test]
    fn a_full_fleet_forgets_the_agent_that_was_away_longest_and_refuses_if_none_is() {
        let mut fleet = FleetView::new(0);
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
