//! Checks that a running controller answers: the leader, unreachable nodes, clocks, versions, the
//! age of the last backup, and problems with agents and deployments.

use std::io::ErrorKind;
use std::path::Path;

use izar_admin_types::gpus::{Gpu, Gpus};
use izar_admin_types::{
    AgentDetail, Agents, KeyStatus, Keys, Peer, Peers, Standing, Status, TERMS,
};
use izar_client::admin::Admin;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::State;
use izar_common::id::NodeId;
use izar_common::seal::Under;
use tokio::net::UnixStream;

use super::machine::{CERTIFICATE_FIX, DAYS_WARNING};
use super::unit::Unit;
use super::{Daemon, Finding};
use crate::show;

/// Hybrid time follows the fastest clock of the group. A clock that is this far ahead puts wrong
/// times into records, and makes certificates and deadlines unreliable.
const AHEAD_MS: u64 = 500;
/// Backups run every hour, so after this time several have failed.
const BACKUP_OLD_MS: u64 = 4 * 60 * 60 * 1000;

/// Whether a controller is behind a socket. This does not start a stopped one.
pub async fn is_there(socket: &Path) -> bool {
    if Unit::behind(socket).stopped {
        return true;
    }
    match UnixStream::connect(socket).await {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

/// Runs every check for a controller. Also returns the state of its process.
pub async fn examine(admin: &Admin) -> (Vec<Finding>, Daemon) {
    let Some(socket) = admin.socket() else {
        let fix = "check the address and the key, or run izar doctor on the controller's machine";
        return (ask(admin, fix).await, Daemon::Unseen);
    };
    let unit = Unit::behind(socket);
    if unit.stopped {
        let fix = "unless a backup is being restored here, start it: systemctl start izar-controller.socket izar-controller.service. journalctl --namespace=+izar -u izar-controller shows why it stopped";
        let found = "stopped; the cluster was not checked, because that would start it";
        return (
            vec![Finding::failure("controller", found, fix)],
            Daemon::Stopped,
        );
    }
    let daemon = match UnixStream::connect(socket).await {
        Ok(stream) => process(&stream, unit.pid).map_or(Daemon::Unseen, Daemon::Runs),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let fix = "run this as root, or as a member of the socket's group (izar-admin); other checks were skipped, too";
            let found = format!("cannot connect to {}: {error}", socket.display());
            let daemon = unit.pid.map_or(Daemon::Unseen, Daemon::Runs);
            return (vec![Finding::warning("controller", found, fix)], daemon);
        }
        Err(_) => Daemon::Stopped,
    };
    let fix = "start it (systemctl start izar-controller), or see why it stopped (journalctl --namespace=+izar -u izar-controller)";
    (ask(admin, fix).await, daemon)
}

/// The checks that need only the admin API. `fix` is for a controller that does not answer.
async fn ask(admin: &Admin, fix: &str) -> Vec<Finding> {
    let status: Status = match admin.get("/v1/status").await {
        Ok(status) => status,
        Err(error) => {
            let found = format!("does not answer: {error:#}");
            return vec![Finding::failure("controller", found, fix)];
        }
    };
    let mut findings = judge(&status, wall_ms());
    findings.extend(super::alarms::judge(&status));
    findings.extend(super::outages::examine(admin, &status.node).await);
    match admin.get::<Peers>("/v1/peers").await {
        Ok(peers) => findings.extend(
            peers
                .peers
                .iter()
                .map(|peer| judge_peer(peer, &status.version)),
        ),
        Err(error) => {
            let fix = "restart the daemon after an upgrade, or use izar in the same version";
            findings.push(Finding::warning("peer", format!("{error:#}"), fix));
        }
    }
    findings.extend(super::members::examine(admin).await);
    findings.extend(super::sites::examine(admin).await);
    findings.push(super::reader::examine(admin).await);
    findings.push(super::separation::examine(admin).await);
    findings.extend(super::master_key::examine(admin).await);
    findings.extend(super::damage::controller(admin).await);
    findings.extend(super::objects::examine(admin).await);
    findings.extend(super::knowledge::examine(admin).await);
    // From here on, this node's own view is enough. The quorum was checked above.
    findings.extend(super::damage::missing_weights(admin).await);
    findings.extend(super::routes::examine(admin).await);
    findings.extend(super::providers::examine(admin).await);
    findings.extend(super::word_lists::examine(admin).await);
    let gpus = match admin.get::<Gpus>("/v1/gpus").await {
        Ok(gpus) => gpus,
        Err(error) => {
            findings.push(Finding::warning(
                "gpu",
                format!("{error:#}"),
                "try again: izar gpus",
            ));
            Gpus {
                gpus: vec![],
                agents: vec![],
                remembered: vec![],
                repairs: vec![],
            }
        }
    };
    match admin.get::<Keys>("/v1/keys?stale=true").await {
        Ok(keys) => findings.extend(judge_keys(&keys)),
        Err(error) => findings.push(Finding::warning(
            "keys",
            format!("{error:#}"),
            "try again: izar keys list",
        )),
    }
    match admin.get::<Agents>("/v1/agents?stale=true").await {
        Ok(agents) => findings.extend(judge_agents(&agents.agents, &gpus, wall_ms())),
        Err(error) => findings.push(Finding::warning(
            "agents",
            format!("{error:#}"),
            "try again: izar agents list",
        )),
    }
    findings
}

/// The process at the other end of the socket. If systemd created the socket, the kernel names
/// systemd, and the unit's process is returned instead.
fn process(stream: &UnixStream, of_unit: Option<u32>) -> Option<u32> {
    let pid = stream
        .peer_cred()
        .ok()?
        .pid()
        .and_then(|pid| pid.try_into().ok())?;
    if pid == 1 { of_unit } else { Some(pid) }
}

fn judge(status: &Status, now_ms: u64) -> Vec<Finding> {
    let own = env!("CARGO_PKG_VERSION");
    let mut findings = vec![if status.version == own {
        Finding::ok(
            "controller",
            format!("{} is running version {own}", status.node),
        )
    } else {
        let found = format!(
            "{} is running version {}, but this program is version {own}",
            status.node, status.version
        );
        Finding::warning(
            "controller",
            found,
            "restart the daemon after an upgrade, or use izar in the same version",
        )
    }];
    findings.push(match &status.leader {
        Some(leader) => Finding::ok("quorum", format!("{leader} is the leader in term {}", status.term % TERMS)),
        None => {
            let fix = "a majority of the members must be running and connected to each other. Start those that are down; if they are lost for good, see docs/backup.md";
            Finding::failure("quorum", "no leader: nothing can be changed or recorded", fix)
        }
    });
    for away in &status.away {
        let found = format!(
            "no connection to {} for {}",
            away.node,
            show::duration(away.for_ms)
        );
        let fix =
            "check whether it is running, and whether a firewall blocks UDP between the two nodes";
        findings.push(Finding::warning("member", found, fix));
    }
    let ahead = status.latest_ms.saturating_sub(now_ms);
    findings.push(if ahead > AHEAD_MS {
        let found = format!(
            "the clock of a controller is {} ahead of this machine",
            show::duration(ahead)
        );
        Finding::warning(
            "clock offset",
            found,
            "compare the clocks of the controllers, and synchronize them with NTP",
        )
    } else {
        Finding::ok(
            "clock offset",
            "no controller's clock is ahead of this machine",
        )
    });
    findings.push(backup(status, now_ms));
    if status.draining {
        findings.push(Finding::warning(
            "drain",
            "this controller is draining: clients move to other controllers",
            "izar undrain cancels this",
        ));
    }
    for deployment in status.deployments.iter().filter(|d| d.ready < d.wanted) {
        let found = format!(
            "{}: {} of {} replicas are ready",
            deployment.name, deployment.ready, deployment.wanted
        );
        findings.push(Finding::warning(
            "deployment",
            found,
            format!("izar models list shows the reason, and izar models logs {} the workers' last lines", deployment.name),
        ));
    }
    findings
}

fn backup(status: &Status, now_ms: u64) -> Finding {
    const CHECK: &str = "backup";
    const FIX: &str = "create one with izar backup --to PLACE. For the timer, see docs/backup.md, and journalctl --namespace=izar -u izar-backup on every controller";
    let Some(last) = &status.last_backup else {
        return Finding::warning(CHECK, "there is no backup yet", FIX);
    };
    let age_ms = now_ms.saturating_sub(last.taken_ms);
    let found = format!(
        "the last one is {} old: {}",
        show::duration(age_ms),
        last.kept_as
    );
    if age_ms > BACKUP_OLD_MS {
        Finding::warning(CHECK, found, FIX)
    } else {
        Finding::ok(CHECK, found)
    }
}

/// Compares another controller with this one, which runs version `own`.
fn judge_peer(peer: &Peer, own: &str) -> Finding {
    const CHECK: &str = "peer";
    let node = &peer.node;
    let (Some(version), Some(ahead_ms)) = (&peer.version, peer.ahead_ms) else {
        let fix = "check whether it is running, whether a firewall blocks UDP between the two nodes, and whether it runs a very old version";
        return Finding::warning(
            CHECK,
            format!("{node} does not report its version and clock"),
            fix,
        );
    };
    let apart = show::duration(ahead_ms.unsigned_abs());
    let clock = if ahead_ms < 0 {
        format!("{apart} behind")
    } else {
        format!("{apart} ahead")
    };
    if ahead_ms.unsigned_abs() > AHEAD_MS {
        let fix = "compare the clocks of the controllers, and synchronize them with NTP";
        return Finding::warning(
            CHECK,
            format!("the clock of {node} is {clock} of this controller"),
            fix,
        );
    }
    if version != own {
        let fix = "an upgrade is running or was interrupted. Run playbooks/upgrade.yml to finish it, or restart the older node (docs/upgrading.md)";
        return Finding::warning(
            CHECK,
            format!("{node} is running version {version}, this controller {own}"),
            fix,
        );
    }
    Finding::ok(
        CHECK,
        format!("{node} is running version {version}; its clock is {clock}"),
    )
}

/// Finds keys that need the previous pepper, or one that this controller does not have.
fn judge_keys(
    Keys {
        keys,
        previous_pepper,
    }: &Keys,
) -> Vec<Finding> {
    const CHECK: &str = "keys";
    let active = || keys.iter().filter(|key| key.status == KeyStatus::Active);
    let under = |pepper| active().filter(|key| key.pepper == pepper).count();
    let mut findings = Vec::new();
    let unknown = under(Under::Unknown);
    if unknown > 0 {
        let found = format!(
            "{unknown} keys do not work, because this controller does not have the pepper that they were created with"
        );
        let fix = "set secrets.previous_pepper to that pepper, or create new keys and revoke the old ones (izar keys list)";
        findings.push(Finding::failure(CHECK, found, fix));
    }
    match under(Under::Previous) {
        0 if *previous_pepper => {
            findings.push(Finding::ok(
                CHECK,
                "no key needs the previous pepper any more; you can remove secrets.previous_pepper",
            ));
        }
        0 => {}
        waiting => {
            let found = format!(
                "{waiting} keys still need the previous pepper, because they were not used since it changed"
            );
            let fix = "keep secrets.previous_pepper until they are used, or revoke them (izar keys list shows them)";
            findings.push(Finding::warning(CHECK, found, fix));
        }
    }
    findings
}

/// GPUs that get less work or none. A quarantined one is a failure, because it stays unused until
/// an operator releases it.
fn judge_gpus(agent: &NodeId, gpus: &Gpus) -> Vec<Finding> {
    const FIX: &str = "izar gpus shows the necessary repair (docs/gpus.md)";
    let mut findings = Vec::new();
    for Gpu { view, .. } in gpus.gpus.iter().filter(|gpu| gpu.agent == *agent) {
        let found = format!(
            "GPU {} of {agent} is {}: {}",
            view.index, view.state, view.reason
        );
        match view.state {
            State::Quarantined => findings.push(Finding::failure("gpu", found, FIX)),
            State::Unknown | State::Healthy | State::Probation => {}
            _ => findings.push(Finding::warning("gpu", found, FIX)),
        }
    }
    findings
}

/// Whole days until a time in Unix seconds. Negative if it has passed.
fn days_left(until: i64, now_ms: u64) -> i64 {
    until
        .saturating_sub((now_ms / 1000) as i64)
        .div_euclid(86_400)
}

fn judge_agents(agents: &[AgentDetail], gpus: &Gpus, now_ms: u64) -> Vec<Finding> {
    if agents.is_empty() {
        return vec![Finding::warning(
            "agents",
            "no agent has connected yet",
            "start one with izar-agent --config agent.toml",
        )];
    }
    let judge = |agent: &AgentDetail| {
        let (name, own) = (&agent.agent, env!("CARGO_PKG_VERSION"));
        match &agent.version {
            _ if !agent.connected => {
                let found = format!(
                    "{name} has been disconnected since {}",
                    show::time(agent.last_report_ms)
                );
                Finding::warning(
                    "agent",
                    found,
                    "see its journal, and check whether it can reach this controller over UDP",
                )
            }
            _ if agent.cloned => Finding::failure(
                "agent",
                format!("two agents have the name {name}"),
                "the controller's log has their addresses; stop one, and give it its own certificate (izar pki issue)",
            ),
            Some(version) if version != own => Finding::warning(
                "agent",
                format!("{name} is running version {version}, not {own}"),
                "upgrade it",
            ),
            _ => match gpus
                .agents
                .iter()
                .find(|server| server.agent == *name && !server.fault.is_empty())
            {
                Some(server) => {
                    let fix = "izar gpus shows the necessary repair (docs/gpus.md); run izar doctor on that server for details";
                    Finding::failure(
                        "agent",
                        format!("{name} gets no work: {}", server.fault),
                        fix,
                    )
                }
                None => match agent
                    .machine
                    .map(|machine| days_left(machine.certificate_expires, now_ms))
                {
                    Some(days) if days < DAYS_WARNING => {
                        let found = if days < 0 {
                            format!("the certificate of {name} has expired")
                        } else {
                            format!("the certificate of {name} expires in {days} days")
                        };
                        Finding::warning("agent", found, CERTIFICATE_FIX)
                    }
                    _ => match agent.standing {
                        Some(standing) => {
                            let word = match standing {
                                Standing::Cordoned => "cordoned",
                                Standing::Draining { .. } => "draining",
                            };
                            let found = format!("{name} is {word}, so it gets no new work");
                            let fix = format!(
                                "when maintenance is finished: izar agents uncordon {name}"
                            );
                            Finding::warning("agent", found, fix)
                        }
                        None => Finding::ok("agent", format!("{name} is connected")),
                    },
                },
            },
        }
    };
    agents
        .iter()
        .flat_map(|agent| [vec![judge(agent)], judge_gpus(&agent.agent, gpus)].concat())
        .collect()
}

#[cfg(test)]
mod tests {
    use izar_admin_types::KeyView;
    use izar_common::health::Machine;

    use super::super::Verdict;
    use super::*;

    fn status(leader: Option<&str>) -> Status {
        serde_json::from_value(serde_json::json!({
            "node": "c1", "version": env!("CARGO_PKG_VERSION"), "role": "follower", "leader": leader, "term": 3,
            "applied": 9, "members": [], "api": {"endpoint": "https://127.0.0.1:8443", "plaintext_endpoint": null},
            "agents": [], "deployments": [], "running": 0, "refused": {}, "latest_ms": 10_000,
            "last_backup": {"node": "c2", "taken_ms": 9_000, "applied": 5, "kept_as": "/srv/x.izarbak"},
        }))
        .unwrap()
    }

    fn bad(findings: &[Finding]) -> Vec<(&str, Verdict)> {
        let bad = findings.iter().filter(|f| f.verdict != Verdict::Ok);
        bad.map(|f| (f.check.as_str(), f.verdict)).collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        assert_eq!(bad(&judge(&status(Some("c2")), 10_000)), []);
    }

    #[test]
    fn a_lost_quorum_is_a_failure_and_a_fast_clock_a_warning() {
        assert_eq!(
            bad(&judge(&status(None), 10_000)),
            [("quorum", Verdict::Failure)]
        );
        assert_eq!(
            bad(&judge(&status(Some("c2")), 9_000)),
            [("clock offset", Verdict::Warning)]
        );
        let old = Status {
            version: "0.0.1".into(),
            draining: true,
            ..status(Some("c2"))
        };
        assert_eq!(
            bad(&judge(&old, 10_000)),
            [
                ("controller", Verdict::Warning),
                ("drain", Verdict::Warning)
            ]
        );
    }

    #[test]
    fn an_old_or_missing_backup_is_a_warning() {
        let late = 10_000 + BACKUP_OLD_MS;
        let well = Status {
            latest_ms: late,
            ..status(Some("c2"))
        };
        assert_eq!(bad(&judge(&well, late)), [("backup", Verdict::Warning)]);
        assert_eq!(
            bad(&judge(
                &Status {
                    last_backup: None,
                    ..well
                },
                late
            )),
            [("backup", Verdict::Warning)]
        );
    }

    #[test]
    fn a_peer_with_another_clock_or_version_is_a_warning() {
        let judged = |version: Option<&str>, ahead_ms: Option<i64>| {
            let peer = Peer {
                node: "c2".parse().unwrap(),
                version: version.map(str::to_owned),
                presence: None,
                ahead_ms,
            };
            let finding = judge_peer(&peer, "0.2.0");
            (finding.verdict, finding.found)
        };
        assert_eq!(judged(Some("0.2.0"), Some(-3)).0, Verdict::Ok);
        let (verdict, found) = judged(Some("0.2.0"), Some(-3_000));
        assert!(
            verdict == Verdict::Warning && found.contains("3 s behind"),
            "{found}"
        );
        let (verdict, found) = judged(Some("0.1.0"), Some(3));
        assert!(
            verdict == Verdict::Warning && found.contains("c2 is running version 0.1.0"),
            "{found}"
        );
        assert_eq!(judged(None, None).0, Verdict::Warning);
    }

    #[test]
    fn the_previous_pepper_can_go_when_no_key_needs_it() {
        let judged = |peppers: &[Under], previous_pepper| {
            let key = |pepper: &Under| {
                let (id, project, status) = (
                    "k".parse().unwrap(),
                    "p".parse().unwrap(),
                    KeyStatus::Active,
                );
                KeyView {
                    pending_at: None,
                    last_used_ms: None,
                    last_used_day: None,
                    access_key: None,
                    secrets: 1,
                    policy: Default::default(),
                    id,
                    project,
                    status,
                    max_concurrent: 1,
                    roles: Default::default(),
                    created_ms: 0,
                    note: String::new(),
                    pepper: *pepper,
                }
            };
            let keys = Keys {
                keys: peppers.iter().map(key).collect(),
                previous_pepper,
            };
            judge_keys(&keys)
                .iter()
                .map(|finding| finding.verdict)
                .collect::<Vec<_>>()
        };
        assert_eq!(judged(&[Under::Current], false), []);
        assert_eq!(
            judged(&[Under::Current, Under::Previous], true),
            [Verdict::Warning]
        );
        assert_eq!(judged(&[Under::Current], true), [Verdict::Ok]);
        assert_eq!(judged(&[Under::Unknown], false), [Verdict::Failure]);
    }

    #[test]
    fn a_cluster_without_agents_is_a_warning() {
        let none = Gpus {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        assert_eq!(
            bad(&judge_agents(&[], &none, 0)),
            [("agents", Verdict::Warning)]
        );
    }

    fn connected_agent() -> AgentDetail {
        let agent = serde_json::json!({
            "agent": "a1", "connected": true, "last_report_ms": 0, "labels": {},
            "planned": 0, "jobs": 0, "workers": [],
        });
        serde_json::from_value(agent).unwrap()
    }

    #[test]
    fn a_draining_agent_is_a_warning() {
        let none = Gpus {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        let mut agent = connected_agent();
        agent.standing = Some(Standing::Draining { within_ms: 1 });
        let finding = judge_agents(&[agent], &none, 0).remove(0);
        assert_eq!(
            (
                finding.verdict,
                finding.fix.unwrap().contains("izar agents uncordon a1")
            ),
            (Verdict::Warning, true)
        );
    }

    #[test]
    fn an_agents_certificate_is_a_warning_in_its_last_month() {
        let none = Gpus {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        let judged = |days: i64| {
            let machine = Machine {
                certificate_expires: days * 86_400 + 60,
                disk_free_bytes: 0,
                disk_bytes: 0,
            };
            let agent = AgentDetail {
                machine: Some(machine),
                ..connected_agent()
            };
            judge_agents(&[agent], &none, 0).remove(0)
        };
        assert_eq!(judged(30).verdict, Verdict::Ok);
        assert_eq!(judged(29).found, "the certificate of a1 expires in 29 days");
        assert_eq!(judged(-1).verdict, Verdict::Warning);
    }
}
