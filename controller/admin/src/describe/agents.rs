//! Describes agents, from their last reports.

use izar_admin_types::{AgentDetail, AgentSummary};
use izar_common::health::{WorkerReport, WorkerState};
use izar_common::id::NodeId;
use izar_scheduler::fleet::AgentView;
use izar_state::ReplicatedConfig;

/// Everything about one agent.
pub fn agent(id: &NodeId, view: &AgentView, config: &ReplicatedConfig) -> AgentDetail {
    let report = view.report.as_ref();
    AgentDetail {
        cloned: view.is_cloned(),
        agent: id.clone(),
        connected: view.connected,
        last_report_ms: view.last_report_ms,
        pid: report.map(|r| r.pid),
        version: report.map(|r| r.version.clone()),
        cores: report.map(|r| r.cores),
        memory_bytes: report.map(|r| r.memory_bytes),
        gpus: report.map(|r| r.gpus),
        labels: report.map(|r| r.labels.clone()).unwrap_or_default(),
        machine: view.machine,
        standing: config.cordon_states.get(id).copied(),
        repair: config.repair_of(id).cloned(),
        planned: config.plan.agents().filter(|agent| *agent == id).count(),
        generation: report.map(|r| r.generation),
        jobs: view.jobs_in_flight(),
        engines: view.engine_offers.engines.clone(),
        kernel_fallbacks: view.kernel_fallbacks.clone(),
        workers: view
            .workers()
            .iter()
            .map(|worker| with_health_note(view, worker))
            .collect(),
    }
}

/// An agent's report about a worker. Adds a note if this controller has taken the worker out.
fn with_health_note(view: &AgentView, worker: &WorkerReport) -> WorkerReport {
    let mut worker = worker.clone();
    if let Some(reason) = view
        .slow_workers
        .get(&worker.worker)
        .filter(|_| worker.detail.is_empty())
    {
        worker.detail = format!("slow: {reason}");
    }
    if let Some(reason) = view.failing_workers.get(&worker.worker) {
        worker.detail = format!("taken out: {reason}");
    }
    worker
}

/// A summary of an agent. Workers of a disconnected agent do not count as ready.
pub fn agent_summary(id: &NodeId, view: &AgentView) -> AgentSummary {
    let ready = view
        .workers()
        .iter()
        .filter(|w| w.state == WorkerState::Ready)
        .count();
    AgentSummary {
        agent: id.clone(),
        connected: view.connected,
        workers: view.workers().len(),
        ready: if view.connected { ready } else { 0 },
    }
}

#[cfg(test)]
pub(super) mod tests {
    use izar_common::health::{AgentReport, AssignmentGeneration, WorkerLoad};
    use izar_common::id::{Hash, NumericsId, WorkerId};

    use super::*;

    pub const REVISION: Hash = Hash([1; 32]);

    pub fn report(worker: &str, state: WorkerState, revision: Hash) -> WorkerReport {
        WorkerReport {
            worker: WorkerId::new(worker).unwrap(),
            deployment: "echo".parse().unwrap(),
            revision,
            state,
            pid: Some(7),
            load: WorkerLoad::default(),
            max_batch: 32,
            restarts: 1,
            numerics: Some(NumericsId(0x17)),
            detail: String::new(),
            share: 100,
        }
    }

    pub fn agent_with(connected: bool, workers: Vec<WorkerReport>) -> AgentView {
        let report = AgentReport {
            generation: AssignmentGeneration::default(),
            pid: 5,
            version: "0.1.0".into(),
            cores: 2,
            memory_bytes: 1,
            gpus: 0,
            labels: Default::default(),
            workers,
            health: Default::default(),
        };
        AgentView {
            connected,
            last_report_ms: 1,
            report: Some(report.into()),
            ..AgentView::default()
        }
    }

    #[test]
    fn nothing_is_ready_on_a_disconnected_agent() {
        let view = agent_with(false, vec![report("echo.0", WorkerState::Ready, REVISION)]);
        let summary = agent_summary(&NodeId::new("a1").unwrap(), &view);
        assert_eq!((summary.workers, summary.ready), (1, 0));
    }
}
