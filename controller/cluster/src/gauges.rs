//! Metrics of Raft and the agents. They are read when the metrics are requested, so they cost
//! nothing on the path of a request.

use std::collections::BTreeSet;

use izar_common::health::WorkerReport;
use izar_consensus::raft::Raft;
use izar_state::{Config, Deployment};

use crate::agents::Agents;
use crate::metrics::{Kind, Metrics};

/// Adds the gauges and counters of Raft and the agents.
pub fn measure(metrics: &Metrics, raft: &Raft, agents: &Agents) {
    let leadership = raft.leadership();
    metrics.number(
        "izar_raft_leader",
        "1 if this controller is the leader.",
        Kind::Gauge,
        move || f64::from(u8::from(leadership.borrow().here)),
    );
    let leadership = raft.leadership();
    metrics.number(
        "izar_raft_term",
        "The current Raft term.",
        Kind::Gauge,
        move || leadership.borrow().term as f64,
    );
    let state = raft.state().clone();
    metrics.number(
        "izar_raft_applied_index",
        "Index of the last applied entry.",
        Kind::Gauge,
        move || state.applied() as f64,
    );
    let state = raft.state().clone();
    metrics.number(
        "izar_open_turns",
        "Open turns of the whole site.",
        Kind::Gauge,
        move || state.read(|state| state.open_turns()) as f64,
    );
    let state = raft.state().clone();
    let help = "Unix time of the last successful backup, in seconds; 0 if there is none.";
    metrics.number(
        "izar_backup_last_success_timestamp_seconds",
        help,
        Kind::Gauge,
        move || {
            state.read(|state| {
                state
                    .last_backup()
                    .map_or(0.0, |backup| backup.taken_ms as f64 / 1000.0)
            })
        },
    );
    let counted = agents.clone();
    let help = "How often the jobs of an agent were moved because it seemed to be dead.";
    metrics.number(
        "izar_agents_given_up_total",
        help,
        Kind::Counter,
        move || counted.given_up() as f64,
    );
    let known = agents.clone();
    let help = "Agents under whose name a second one keeps connecting.";
    metrics.number("izar_agents_cloned", help, Kind::Gauge, move || {
        known
            .fleet()
            .agents
            .values()
            .filter(|view| view.is_cloned())
            .count() as f64
    });
    crate::gpu_metrics::measure(metrics, agents);
    absent_agents(metrics, raft, agents.clone());
    let (known, config) = (agents.clone(), raft.config());
    let help = "Replicas that a deployment should have, but that are not ready.";
    metrics.numbers("izar_replicas_missing", help, Kind::Gauge, move |samples| {
        let config = config.borrow().clone();
        for (deployment, ready) in izar_scheduler::planner::ready(&config, &known.fleet()) {
            let missing = config.min_replicas(deployment).saturating_sub(ready);
            samples(&[("deployment", deployment.id.as_str())], missing.into());
        }
    });
    type Count = fn(&Config, &Deployment) -> u32;
    let counts: [(&str, &str, Count); 3] = [
        (
            "izar_change_failed",
            "1 for a deployment whose workers cannot start since its last change.",
            |config, deployment| config.failed_change(&deployment.id).is_some().into(),
        ),
        (
            "izar_replicas_wanted",
            "Replicas that a deployment should have at its present load.",
            Config::replicas,
        ),
        (
            "izar_replicas_max",
            "Replicas that the load may give a deployment.",
            Config::max_replicas,
        ),
    ];
    for (name, help, count) in counts {
        let config = raft.config();
        metrics.numbers(name, help, Kind::Gauge, move |samples| {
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
    metrics.numbers("izar_worker_slow", help, Kind::Gauge, move |samples| {
        for worker in slow
            .fleet()
            .agents
            .values()
            .flat_map(|view| view.slow.keys())
        {
            samples(&[("worker", worker.as_str())], 1.0);
        }
    });
    let failing = agents.clone();
    let help = "1 for a worker that fails requests which its peers finish.";
    metrics.numbers("izar_worker_failing", help, Kind::Gauge, move |samples| {
        for worker in failing
            .fleet()
            .agents
            .values()
            .flat_map(|view| view.failing.keys())
        {
            samples(&[("worker", worker.as_str())], 1.0);
        }
    });
    let crashed = agents.clone();
    let help = "1 for a key whose request is refused because it crashes workers.";
    metrics.numbers(
        "izar_request_crashes_workers",
        help,
        Kind::Gauge,
        move |samples| {
            for (key, deployment) in crashed.fleet().suspects.refused() {
                samples(
                    &[("key", key.as_str()), ("deployment", deployment.as_str())],
                    1.0,
                );
            }
        },
    );
    let avoided = agents.clone();
    let help = "1 for an agent on which workers have kept failing.";
    metrics.numbers("izar_agent_avoided", help, Kind::Gauge, move |samples| {
        for (agent, view) in &avoided.fleet().agents {
            if view.connected && view.restarts.failed().next().is_some() {
                samples(&[("agent", agent.as_str())], 1.0);
            }
        }
    });
    type Value = fn(&WorkerReport) -> u32;
    let load: [(&str, &str, Value); 4] = [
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
        metrics.numbers(name, help, Kind::Gauge, move |samples| {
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
    metrics.numbers(
        "izar_workers",
        "Workers of connected agents, by state.",
        Kind::Gauge,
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

fn absent_agents(metrics: &Metrics, raft: &Raft, agents: Agents) {
    let (state, config) = (raft.state().clone(), raft.config());
    let help = "1 for an agent that is disconnected, unless it was cordoned or drained.";
    metrics.numbers("izar_agent_down", help, Kind::Gauge, move |samples| {
        let config = config.borrow().clone();
        let fleet = agents.fleet();
        // A controller that has restarted knows an absent agent only from its alert, or from the plan.
        let mut names: BTreeSet<String> = state.read(|state| {
            let alerts = state.alerts().alerts.values();
            let open = alerts.filter(|one| one.name.rule == "IzarAgentDown" && one.is_firing());
            open.map(|one| one.name.subject.clone()).collect()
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
