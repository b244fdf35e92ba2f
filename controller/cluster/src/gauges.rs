//! Metrics of Raft and the agents. They are read when the metrics are requested, so they cost
//! nothing on the path of a request.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::health::{WorkerReport, WorkerState};
use izar_consensus::raft::RaftHandle;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::ready_replica_counts;
use izar_state::{Deployment, ReplicatedConfig, ReplicatedState};

use crate::agents::AgentConnectionPool;
use crate::gpu_metrics;
use crate::metrics::{ControllerMetrics, MetricKind, MetricSampleSink};

/// Registers metrics that read the fleet at each scrape.
///
/// Calls spell out each metric's name and kind, because tests/manual/test_metrics.py reads them from the source.
struct FleetMetrics<'a> {
    metrics: &'a ControllerMetrics,
    agents: &'a AgentConnectionPool,
}

impl FleetMetrics<'_> {
    /// Like [`ControllerMetrics::register_labeled`], and gives `read` the current fleet.
    fn register_labeled(
        &self,
        name: &'static str,
        help: &'static str,
        kind: MetricKind,
        read: impl Fn(&FleetView, MetricSampleSink<'_>) + Send + Sync + 'static,
    ) {
        let agents = self.agents.clone();
        self.metrics
            .register_labeled(name, help, kind, move |samples| {
                read(&agents.fleet(), samples)
            });
    }
}

/// Adds the gauges and counters of Raft and the agents. The page lists them in this order.
pub fn register_metrics(
    metrics: &ControllerMetrics,
    raft: &RaftHandle,
    agents: &AgentConnectionPool,
) {
    let fleet_metrics = FleetMetrics { metrics, agents };
    register_leadership(metrics, raft);
    register_replicated_state(metrics, raft);
    register_agent_faults(metrics, agents);
    gpu_metrics::register_metrics(metrics, agents);
    register_agent_down(metrics, raft, agents);
    register_missing_replicas(metrics, raft, agents);
    register_deployments(metrics, raft);
    register_worker_faults(&fleet_metrics);
    register_worker_load(&fleet_metrics);
    register_worker_states(&fleet_metrics);
}

fn register_leadership(metrics: &ControllerMetrics, raft: &RaftHandle) {
    let leadership = raft.leadership();
    let help = "1 if this controller is the leader.";
    metrics.register_scalar("izar_raft_leader", help, MetricKind::Gauge, move || {
        f64::from(u8::from(leadership.borrow().is_leader))
    });

    let leadership = raft.leadership();
    let help = "The current Raft term.";
    metrics.register_scalar("izar_raft_term", help, MetricKind::Gauge, move || {
        leadership.borrow().term as f64
    });
}

fn register_replicated_state(metrics: &ControllerMetrics, raft: &RaftHandle) {
    let state = raft.state().clone();
    metrics.register_scalar(
        "izar_raft_applied_index",
        "Index of the last applied entry.",
        MetricKind::Gauge,
        move || state.applied() as f64,
    );

    let state = raft.state().clone();
    metrics.register_scalar(
        "izar_open_turns",
        "Open turns of the whole site.",
        MetricKind::Gauge,
        move || state.read(|state| state.open_turn_count()) as f64,
    );

    let state = raft.state().clone();
    metrics.register_scalar(
        "izar_backup_last_success_timestamp_seconds",
        "Unix time of the last successful backup, in seconds; 0 if there is none.",
        MetricKind::Gauge,
        move || state.read(last_backup_seconds),
    );
}

fn last_backup_seconds(state: &ReplicatedState) -> f64 {
    state
        .last_backup()
        .map_or(0.0, |backup| backup.taken_ms as f64 / 1000.0)
}

fn register_agent_faults(metrics: &ControllerMetrics, agents: &AgentConnectionPool) {
    let pool = agents.clone();
    metrics.register_scalar(
        "izar_agents_given_up_total",
        "How often the jobs of an agent were moved because it seemed to be dead.",
        MetricKind::Counter,
        move || pool.presumed_dead_count() as f64,
    );

    let pool = agents.clone();
    let help = "Agents under whose name a second one keeps connecting.";
    metrics.register_scalar("izar_agents_cloned", help, MetricKind::Gauge, move || {
        let fleet = pool.fleet();
        let cloned = fleet.agents.values().filter(|view| view.is_cloned());
        cloned.count() as f64
    });
}

fn register_agent_down(
    metrics: &ControllerMetrics,
    raft: &RaftHandle,
    agents: &AgentConnectionPool,
) {
    let agents = agents.clone();
    let state = raft.state().clone();
    let config = raft.config();
    let help = "1 for an agent that is disconnected, unless it was cordoned or drained.";
    metrics.register_labeled("izar_agent_down", help, MetricKind::Gauge, move |samples| {
        let config = config.borrow().clone();
        let fleet = agents.fleet();
        // A controller that has restarted knows an absent agent only from its alert, or from the plan.
        let mut names: BTreeSet<String> = state.read(|state| {
            let alerts = state.alerts().alerts.values();
            let firing =
                alerts.filter(|alert| alert.name.rule == "IzarAgentDown" && alert.is_firing());
            firing.map(|alert| alert.name.subject.clone()).collect()
        });
        names.extend(
            fleet
                .agents
                .keys()
                .chain(config.plan.agents())
                .map(ToString::to_string),
        );
        for agent in names.iter().map(String::as_str) {
            let is_connected = fleet.agents.get(agent).is_some_and(|view| view.connected);
            let is_down = !is_connected && !config.cordon_states.contains_key(agent);
            samples(&[("agent", agent)], is_down.into());
        }
    });
}

fn register_missing_replicas(
    metrics: &ControllerMetrics,
    raft: &RaftHandle,
    agents: &AgentConnectionPool,
) {
    let agents = agents.clone();
    let config = raft.config();
    metrics.register_labeled(
        "izar_replicas_missing",
        "Replicas that a deployment should have, but that are not ready.",
        MetricKind::Gauge,
        move |samples| {
            let config = config.borrow().clone();
            for (deployment, ready) in ready_replica_counts(&config, &agents.fleet()) {
                let missing = config.min_replicas(deployment).saturating_sub(ready);
                samples(&[("deployment", deployment.id.as_str())], missing.into());
            }
        },
    );
}

fn register_deployments(metrics: &ControllerMetrics, raft: &RaftHandle) {
    let gauge = |name, help, read: fn(&ReplicatedConfig, &Deployment) -> u32| {
        let config = raft.config();
        metrics.register_labeled(name, help, MetricKind::Gauge, move |samples| {
            let config = config.borrow().clone();
            for (id, deployment) in &config.deployments {
                let value = read(&config, deployment);
                samples(&[("deployment", id.as_str())], value.into());
            }
        });
    };
    gauge(
        "izar_change_failed",
        "1 for a deployment whose workers cannot start since its last change.",
        |config, deployment| config.failed_change(&deployment.id).is_some().into(),
    );
    gauge(
        "izar_replicas_wanted",
        "Replicas that a deployment should have at its present load.",
        ReplicatedConfig::desired_replicas,
    );
    gauge(
        "izar_replicas_max",
        "Replicas that the load may give a deployment.",
        ReplicatedConfig::max_replicas,
    );
}

fn register_worker_faults(metrics: &FleetMetrics<'_>) {
    metrics.register_labeled(
        "izar_worker_slow",
        "1 for a worker that is far slower than its peers.",
        MetricKind::Gauge,
        |fleet, samples| {
            let views = fleet.agents.values();
            for worker in views.flat_map(|view| view.slow_workers.keys()) {
                samples(&[("worker", worker.as_str())], 1.0);
            }
        },
    );
    metrics.register_labeled(
        "izar_worker_failing",
        "1 for a worker that fails requests which its peers finish.",
        MetricKind::Gauge,
        |fleet, samples| {
            let views = fleet.agents.values();
            for worker in views.flat_map(|view| view.failing_workers.keys()) {
                samples(&[("worker", worker.as_str())], 1.0);
            }
        },
    );
    metrics.register_labeled(
        "izar_request_crashes_workers",
        "1 for a key whose request is refused because it crashes workers.",
        MetricKind::Gauge,
        |fleet, samples| {
            for (key, deployment) in fleet.suspects.refused_keys() {
                let labels = [("key", key.as_str()), ("deployment", deployment.as_str())];
                samples(&labels, 1.0);
            }
        },
    );
    metrics.register_labeled(
        "izar_agent_avoided",
        "1 for an agent on which workers have kept failing.",
        MetricKind::Gauge,
        |fleet, samples| {
            for (agent, view) in &fleet.agents {
                if view.connected && view.restarts.failed_deployments().next().is_some() {
                    samples(&[("agent", agent.as_str())], 1.0);
                }
            }
        },
    );
}

fn register_worker_load(metrics: &FleetMetrics<'_>) {
    let gauge = |name, help, read: fn(&WorkerReport) -> u32| {
        metrics.register_labeled(name, help, MetricKind::Gauge, move |fleet, samples| {
            // Each server of a replica reports it, but a series must occur only once.
            let mut sums = BTreeMap::new();
            for worker in connected_workers(fleet) {
                let labels = [
                    ("deployment", worker.deployment.as_str()),
                    ("worker", worker.worker.as_str()),
                ];
                *sums.entry(labels).or_insert(0.0) += f64::from(read(worker));
            }
            for (labels, sum) in sums {
                samples(&labels, sum);
            }
        });
    };

    let help = "Sequences in a worker's batch.";
    gauge("izar_worker_running", help, |worker| worker.load.running);
    let help = "Jobs that wait for a place in a worker's batch.";
    gauge("izar_worker_waiting", help, |worker| worker.load.waiting);
    let help = "Cache blocks of a worker that are in use.";
    gauge("izar_cache_blocks_used", help, |worker| {
        worker.load.blocks_used
    });
    let help = "Cache blocks of a worker.";
    gauge("izar_cache_blocks", help, |worker| worker.load.blocks);
}

fn register_worker_states(metrics: &FleetMetrics<'_>) {
    let help = "Workers of connected agents, by state.";
    metrics.register_labeled("izar_workers", help, MetricKind::Gauge, |fleet, samples| {
        let mut counts = BTreeMap::new();
        for worker in connected_workers(fleet) {
            let labels = [
                ("deployment", worker.deployment.as_str()),
                ("state", worker_state_label(worker.state)),
            ];
            *counts.entry(labels).or_insert(0u32) += 1;
        }
        for (labels, count) in counts {
            samples(&labels, f64::from(count));
        }
    });
}

/// The workers of connected agents.
fn connected_workers(fleet: &FleetView) -> impl Iterator<Item = &WorkerReport> {
    let connected = fleet.agents.values().filter(|view| view.connected);
    connected.flat_map(|view| view.workers())
}

/// The `state` label of `izar_workers`. These values are published, and do not change.
fn worker_state_label(state: WorkerState) -> &'static str {
    match state {
        WorkerState::Fetching => "fetching",
        WorkerState::Loading => "loading",
        WorkerState::Ready => "ready",
        WorkerState::Backoff => "backoff",
        WorkerState::Fenced => "fenced",
    }
}
