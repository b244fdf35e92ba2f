//! Keeps the ready file up to date. This program knows its own children; agents report their
//! workers.

use std::path::Path;
use std::time::Duration;

use izar_admin_types as view;
use izar_client::admin::Admin;

use super::children::{Children, State};
use super::layout::{Controller, Layout};
use crate::ready::{Process, Ready, Role};

/// How often the list of workers is requested. One small request at a time keeps an idle cluster
/// idle.
const INTERVAL: Duration = Duration::from_millis(500);

/// Longest wait for one controller's answer before the next controller is asked.
const ASK_LIMIT: Duration = Duration::from_secs(2);

/// Writes the file, calls `written` once, and then writes the file after every change. Returns only
/// on an error.
pub async fn follow(
    layout: &Layout,
    children: &Children,
    mut ready: Ready,
    file: &Path,
    written: impl FnOnce(&Ready) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut states = children.states();
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut written = Some(written);
    let mut agents = view::Agents { agents: Vec::new() };
    loop {
        // If no controller answers, the last list remains. Dead workers are removed from it anyway.
        for site in layout.sites {
            if let Some(listed) = ask(layout, site).await {
                agents.agents.retain(|known| {
                    !layout.agents.contains(&(site, known.agent.to_string()))
                        && listed.agents.iter().all(|new| new.agent != known.agent)
                });
                agents.agents.extend(listed.agents);
            }
        }
        let now = states.borrow_and_update().clone();
        let processes = processes(&layout.controllers, &now, &agents, |pid| {
            Path::new("/proc").join(pid.to_string()).exists()
        });
        if written.is_some() || processes != ready.processes {
            ready.processes = processes;
            ready.write(file)?;
        }
        if let Some(written) = written.take() {
            written(&ready)?;
        }
        tokio::select! {
            _ = interval.tick() => {}
            _ = states.changed() => {}
        }
    }
}

/// A site's agents, from the first controller that answers.
async fn ask(layout: &Layout, site: &str) -> Option<view::Agents> {
    for controller in layout.controllers_of(site) {
        let admin = Admin::new(controller.socket.clone());
        if let Ok(Ok(agents)) = tokio::time::timeout(ASK_LIMIT, admin.get("/v1/agents")).await {
            return Some(agents);
        }
    }
    None
}

/// All running processes. A worker counts if it exists, and if its agent has not restarted since it
/// reported the worker.
fn processes(
    controllers: &[Controller],
    states: &[State],
    agents: &view::Agents,
    lives: impl Fn(u32) -> bool,
) -> Vec<Process> {
    let mut out = Vec::new();
    for state in states {
        let Some(pid) = state.pid else { continue };
        let controller = controllers.iter().find(|c| c.id == state.id);
        out.push(Process {
            role: state.role,
            site: state.site.to_owned(),
            id: state.id.clone(),
            pid,
            agent: None,
            admin_socket: controller.map(|c| c.socket.clone()),
            endpoint: controller.map(|c| c.endpoint()),
            plaintext_endpoint: controller.and_then(|c| c.plaintext_endpoint()),
        });
        let report = agents
            .agents
            .iter()
            .find(|a| a.agent.as_str() == state.id && a.pid == Some(pid));
        for worker in report.iter().flat_map(|a| &a.workers) {
            if let Some(pid) = worker.pid.filter(|&pid| lives(pid)) {
                out.push(Process {
                    role: Role::Worker,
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

    fn state(id: &str, role: Role, pid: Option<u32>) -> State {
        State {
            site: "local",
            id: id.into(),
            role,
            pid,
            deaths: 0,
        }
    }

    #[test]
    fn the_file_lists_exactly_the_running_processes() {
        let controller = Controller {
            link: None,
            site: "local",
            id: "c1".into(),
            quic: 1,
            api: 2,
            plaintext: Some(3),
            socket: "/d/c1/admin.sock".into(),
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
        let agents: view::Agents = serde_json::from_value(agents).unwrap();
        let states = [
            state("a1", Role::Agent, Some(20)),
            state("a2", Role::Agent, Some(22)),
            state("c1", Role::Controller, Some(10)),
            state("c2", Role::Controller, None),
        ];
        let seen = processes(&[controller], &states, &agents, |pid| pid != 31);
        let ids: Vec<(&str, u32)> = seen.iter().map(|p| (p.id.as_str(), p.pid)).collect();
        assert_eq!(ids, [("c1", 10), ("a1", 20), ("a2", 22), ("echo.0", 30)]);
        assert_eq!(seen[0].endpoint.as_deref(), Some("https://127.0.0.1:2"));
        assert_eq!(seen[3].agent.as_deref(), Some("a1"));
    }
}
