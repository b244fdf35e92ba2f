//! Metrics of Raft and the agents. They are read when the metrics are requested, so they cost
//! nothing on the path of a request.

use std::collections::BTreeSet;

use izar_common::health::WorkerReport;
use izar_consensus::raft::Raft;
use izar_state::{Deployment, ReplicatedConfig};

use crate::agents::AgentPool;
use crate::metrics::{ControllerMetrics, MetricKind};

/// Adds the gauges and counters of Raft and the agents.
pub fn register_metrics(metrics: &ControllerMetrics, raft: &Raft, agents: &AgentPool) {
    let leadership = raft.leadership();
    metrics.register_scalar(
        "izar_raft_leader",
        "1 if this controller is the leader.",
        MetricKind::Gauge,
        move || f64::from(u8::from(leadership.borrow().is_leader)),
    );
    let leadership = raft.leadership();
    metrics.register_scalar(
        "izar_raft_term",
        "The current Raft term.",
        MetricKind::Gauge,
        move || leadership.borrow().term as f64,
    );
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
    let help = "Unix time of the last successful backup, in seconds; 0 if there is none.";
    metrics.register_scalar(
        "izar_backup_last_success_timestamp_seconds",
        help,
        MetricKind::Gauge,
        move || {
            state.read(|state| {
                state
                    .last_backup()
                    .map_or(0.0, |backup| backup.taken_ms as f64 / 1000.0)
            })
        },
    );
    let pool = agents.clone();
    let help = "How often the jobs of an agent were moved because it seemed to be dead.";
    metrics.register_scalar(
        "izar_agents_given_up_total",
        help,
        MetricKind::Counter,
        move || pool.presumed_dead_count() as f64,
    );
    let pool = agents.clone();
    let help = "Agents under whose name a second one keeps connecting.";
    metrics.register_scalar("izar_agents_cloned", help, MetricKind::Gauge, move || {
        pool.fleet()
            .agents
            .values()
            .filter(|view| view.is_cloned())
            .count() as f64
    });
    crate::gpu_metrics::register_metrics(metrics, agents);
    register_agent_down(metrics, raft, agents.clone());
    let pool = agents.clone();
    let config = raft.config();
    let help = "Replicas that a deployment should have, but that are not ready.";
    metrics.register_labeled(
        "izar_replicas_missing",
        help,
        MetricKind::Gauge,
        move |samples| {
            let config = config.borrow().clone();
            for (deployment, ready) in
                izar_scheduler::planner::ready_replica_counts(&config, &pool.fleet())
            {
                let missing = config.min_replicas(deployment).saturating_sub(ready);
                samples(&[("deployment", deployment.id.as_str())], missing.into());
            }
        },
    );
    type DeploymentGaugeFn = fn(&ReplicatedConfig, &Deployment) -> u32;
    let counts: [(&str, &str, DeploymentGaugeFn); 3] = [
        (
            "izar_change_failed",
            "1 for a deployment whose workers cannot start since its last change.",
            |config, deployment| config.failed_change(&deployment.id).is_some().into(),
        ),
        (
            "izar_replicas_wanted",
            "Replicas that a deployment should have at its present load.",
            ReplicatedConfig::desired_replicas,
        ),
        (
            "izar_replicas_max",
            "Replicas that the load may give a deployment.",
            ReplicatedConfig::max_replicas,
        ),
    ];
    for (name, help, count) in counts {
        let config = raft.config();
        metrics.register_labeled(name, help, MetricKind::Gauge, move |samples| {
            let config = config.borrow().clone();
            for (id, deployment) in &config.deployments {
                samples(
                    &[("deployment", id.as_str())],
                    count(&config, deployment).into(),
                );
            }
        });
    }
    let slow = agents.clone();
    let help = "1 for a worker that is far slower than its peers.";
    metrics.register_labeled(
        "izar_worker_slow",
        help,
        MetricKind::Gauge,
        move |samples| {
            for worker in slow
                .fleet()
                .agents
                .values()
                .flat_map(|view| view.slow_workers.keys())
            {
                samples(&[("worker", worker.as_str())], 1.0);
            }
        },
    );
    let failing = agents.clone();
    let help = "1 for a worker that fails requests which its peers finish.";
    metrics.register_labeled(
        "izar_worker_failing",
        help,
        MetricKind::Gauge,
        move |samples| {
            for worker in failing
                .fleet()
                .agents
                .values()
                .flat_map(|view| view.failing_workers.keys())
            {
                samples(&[("worker", worker.as_str())], 1.0);
            }
        },
    );
    let crashed = agents.clone();
    let help = "1 for a key whose request is refused because it crashes workers.";
    metrics.register_labeled(
        "izar_request_crashes_workers",
        help,
        MetricKind::Gauge,
        move |samples| {
            for (key, deployment) in crashed.fleet().suspects.refused_keys() {
                samples(
                    &[("key", key.as_str()), ("deployment", deployment.as_str())],
                    1.0,
                );
            }
        },
    );
    let avoided = agents.clone();
    let help = "1 for an agent on which workers have kept failing.";
    metrics.register_labeled(
        "izar_agent_avoided",
        help,
        MetricKind::Gauge,
        move |samples| {
            for (agent, view) in &avoided.fleet().agents {
                if view.connected && view.restarts.failed_deployments().next().is_some() {
                    samples(&[("agent", agent.as_str())], 1.0);
                }
            }
        },
    );
    type WorkerGaugeFn = fn(&WorkerReport) -> u32;
    let load: [(&str, &str, WorkerGaugeFn); 4] = [
        (
            "izar_worker_running",
            "Sequences in a worker's batch.",
            |worker| worker.load.running,
        ),
        (
            "izar_worker_waiting",
            "Jobs that wait for a place in a worker's batch.",
            |worker| worker.load.waiting,
        ),
        (
            "izar_cache_blocks_used",
            "Cache blocks of a worker that are in use.",
            |worker| worker.load.blocks_used,
        ),
        ("izar_cache_blocks", "Cache blocks of a worker.", |worker| {
            worker.load.blocks
        }),
    ];
    for (name, help, value) in load {
        let agents = agents.clone();
        metrics.register_labeled(name, help, MetricKind::Gauge, move |samples| {
            let fleet = agents.fleet();
            // Each server of a replica reports it, but a series must occur only once.
            let mut sums = std::collections::BTreeMap::new();
            for worker in fleet
                .agents
                .values()
                .filter(|view| view.connected)
                .flat_map(|view| view.workers())
            {
                let labels = [
                    ("deployment", worker.deployment.as_str()),
                    ("worker", worker.worker.as_str()),
                ];
                *sums.entry(labels).or_insert(0.0) += f64::from(value(worker));
            }
            sums.iter().for_each(|(labels, sum)| samples(labels, *sum));
        });
    }
    let agents = agents.clone();
    metrics.register_labeled(
        "izar_workers",
        "Workers of connected agents, by state.",
        MetricKind::Gauge,
        move |samples| {
            let mut counts = std::collections::BTreeMap::new();
            let fleet = agents.fleet();
            for view in fleet.agents.values().filter(|view| view.connected) {
                for worker in view.workers() {
                    let state = format!("{:?}", worker.state).to_lowercase();
                    *counts
                        .entry((worker.deployment.to_string(), state))
                        .or_insert(0u32) += 1;
                }
            }
            for ((deployment, state), count) in &counts {
                samples(
                    &[("deployment", deployment), ("state", state)],
                    f64::from(*count),
                );
            }
        },
    );
}

fn register_agent_down(metrics: &ControllerMetrics, raft: &Raft, agents: AgentPool) {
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
            let is_down = !is_connected && !config.standings.contains_key(agent);
            samples(&[("agent", agent)], is_down.into());
        }
    });
}
