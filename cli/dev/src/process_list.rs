//! Keeps the list of processes in the ready file up to date. This program knows its own children; agents report their
//! workers.

use std::path::Path;
use std::time::Duration;

use izar_admin_types::AgentList;
use izar_client::admin::AdminClient;

use super::children::{ChildDaemons, DaemonProcessState};
use super::layout::{ControllerAddresses, DevClusterLayout, DevNode};
use crate::ready_file::{DevClusterProcess, ProcessRole, ReadyFile};

/// How often the list of workers is requested. One small request at a time keeps an idle cluster
/// idle.
const WORKER_LIST_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Longest wait for one controller's response before the next controller is tried.
const AGENT_LIST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes the file, calls `on_first_write` once, and then writes the file after every change. Returns only on an error.
pub async fn keep_updated(
    layout: &DevClusterLayout,
    children: &ChildDaemons,
    mut ready: ReadyFile,
    file: &Path,
    on_first_write: impl FnOnce(&ReadyFile) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut states = children.states();
    let mut interval = tokio::time::interval(WORKER_LIST_POLL_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut on_first_write = Some(on_first_write);
    let mut agents = AgentList { agents: Vec::new() };
    loop {
        // If no controller answers, the last list remains. Dead workers are removed from it anyway.
        for site in layout.sites {
            if let Some(listed) = fetch_agents(layout, site).await {
                agents.agents.retain(|known| {
                    let node = DevNode {
                        site,
                        id: known.agent.to_string(),
                    };
                    !layout.agents.contains(&node)
                        && listed.agents.iter().all(|new| new.agent != known.agent)
                });
                agents.agents.extend(listed.agents);
            }
        }
        let current_states = states.borrow_and_update().clone();
        let processes = list_processes(&layout.controllers, &current_states, &agents, |pid| {
            Path::new("/proc").join(pid.to_string()).exists()
        });
        if on_first_write.is_some() || processes != ready.processes {
            ready.processes = processes;
            ready.write(file)?;
        }
        if let Some(on_first_write) = on_first_write.take() {
            on_first_write(&ready)?;
        }
        tokio::select! {
            _ = interval.tick() => {}
            _ = states.changed() => {}
        }
    }
}

/// A site's agents, from the first controller that answers.
async fn fetch_agents(layout: &DevClusterLayout, site: &str) -> Option<AgentList> {
    for controller in layout.controllers_of(site) {
        let admin = AdminClient::new(controller.admin_socket.clone());
        if let Ok(Ok(agents)) =
            tokio::time::timeout(AGENT_LIST_REQUEST_TIMEOUT, admin.get("/v1/agents")).await
        {
            return Some(agents);
        }
    }
    None
}

/// All running processes. A worker counts if it exists, and if its agent has not restarted since it
/// reported the worker.
fn list_processes(
    controllers: &[ControllerAddresses],
    states: &[DaemonProcessState],
    agents: &AgentList,
    is_alive: impl Fn(u32) -> bool,
) -> Vec<DevClusterProcess> {
    let mut out = Vec::new();
    for state in states {
        let Some(pid) = state.pid else { continue };
        let controller = controllers.iter().find(|c| c.id == state.id);
        out.push(DevClusterProcess {
            role: state.role,
            site: state.site.to_owned(),
            id: state.id.clone(),
            pid,
            agent: None,
            admin_socket: controller.map(|c| c.admin_socket.clone()),
            endpoint: controller.map(|c| c.endpoint()),
            plaintext_endpoint: controller.and_then(|c| c.plaintext_endpoint()),
        });
        let report = agents
            .agents
            .iter()
            .find(|a| a.agent.as_str() == state.id && a.pid == Some(pid));
        for worker in report.iter().flat_map(|a| &a.workers) {
            if let Some(pid) = worker.pid.filter(|&pid| is_alive(pid)) {
                out.push(DevClusterProcess {
                    role: ProcessRole::Worker,
                    site: state.site.to_owned(),
                    id: worker.worker.to_string(),
                    pid,
                    agent: Some(state.id.clone()),
                    admin_socket: None,
                    endpoint: None,
                    plaintext_endpoint: None,
                });
            }
        }
    }
    out.sort_by(|a, b| (a.role, &a.id).cmp(&(b.role, &b.id)));
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn state(id: &str, role: ProcessRole, pid: Option<u32>) -> DaemonProcessState {
        DaemonProcessState {
            site: "local",
            id: id.into(),
            role,
            pid,
            crashes: 0,
        }
    }

    #[test]
    fn the_file_lists_exactly_the_running_processes() {
        let controller = ControllerAddresses {
            link: None,
            site: "local",
            id: "c1".into(),
            quic_port: 1,
            api_host: Default::default(),
            api_port: 2,
            plaintext_port: Some(3),
            admin_socket: "/d/c1/admin.sock".into(),
        };
        let worker = |name: &str, pid: u32| {
            json!({
                "worker": name, "deployment": "echo", "revision": "0".repeat(64), "state": "ready", "pid": pid,
                "load": { "running": 0, "waiting": 0, "blocks_used": 0, "blocks": 0 }, "max_batch": 32, "restarts": 0, "detail": "",
                "share": 100,
            })
        };
        let agent = |name: &str, pid: u32, workers: serde_json::Value| {
            json!({
                "agent": name, "connected": true, "last_report_ms": 1, "pid": pid, "version": null, "cores": null,
                "memory_bytes": null, "gpus": null, "labels": {}, "standing": null, "planned": 2, "generation": null, "jobs": 0, "workers": workers,
            })
        };
        let agents = json!({ "agents": [
            agent("a1", 20, json!([worker("echo.0", 30), worker("echo.1", 31)])),
            // An agent that has restarted since this report.
            agent("a2", 21, json!([worker("echo.2", 32)])),
        ]});
        let agents: AgentList = serde_json::from_value(agents).unwrap();
        let states = [
            state("a1", ProcessRole::Agent, Some(20)),
            state("a2", ProcessRole::Agent, Some(22)),
            state("c1", ProcessRole::Controller, Some(10)),
            state("c2", ProcessRole::Controller, None),
        ];
        let seen = list_processes(&[controller], &states, &agents, |pid| pid != 31);
        let ids: Vec<(&str, u32)> = seen.iter().map(|p| (p.id.as_str(), p.pid)).collect();
        assert_eq!(ids, [("c1", 10), ("a1", 20), ("a2", 22), ("echo.0", 30)]);
        assert_eq!(seen[0].endpoint.as_deref(), Some("https://127.0.0.1:2"));
        assert_eq!(seen[3].agent.as_deref(), Some("a1"));
    }
}
