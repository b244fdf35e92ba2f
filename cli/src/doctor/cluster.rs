//! The checks that query a running controller: the leader, unreachable nodes, clocks, versions, the age of the last
//! backup, and problems with agents and deployments.

use std::io::ErrorKind;
use std::path::Path;

use izar_admin_types::gpus::{GpuListing, GpuListingRow};
use izar_admin_types::{
    AgentDetail, AgentList, ApiKeyList, ApiKeyStatus, ControllerStatus,
    MAX_RAFT_TERMS_PER_SITE_LIFE, PeerControllerList, PeerControllerStatus, Standing,
};
use izar_client::admin::AdminClient;
use izar_common::clock::wall_ms;
use izar_common::health::gpu::GpuState;
use izar_common::health::gpu_settings::GpuSettingWarning;
use izar_common::id::NodeId;
use izar_common::seal::PepperRotationSlot;
use tokio::net::UnixStream;

use super::machine::{CERT_EXPIRY_WARNING_DAYS, CERTIFICATE_FIX_HINT};
use super::systemd::SystemdUnitState;
use super::{ControllerProcessState, DoctorFinding};
use crate::show;

/// The hybrid logical clock follows the fastest clock of the group. A clock that is this far ahead puts wrong times
/// into records, and makes certificates and deadlines unreliable.
const MAX_CLOCK_SKEW_MS: u64 = 500;
/// Backups run every hour, so after this time several have failed.
const MAX_BACKUP_AGE_MS: u64 = 4 * 60 * 60 * 1000;

/// Whether a controller is behind a socket. This does not start a stopped one.
pub async fn has_controller_at(socket: &Path) -> bool {
    if SystemdUnitState::for_socket(socket).is_stopped {
        return true;
    }
    match UnixStream::connect(socket).await {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

/// Runs every check for a controller. Also returns the state of its process.
pub async fn run_checks(admin: &AdminClient) -> (Vec<DoctorFinding>, ControllerProcessState) {
    let Some(socket) = admin.socket() else {
        let fix = "check the address and the key, or run izar doctor on the controller's machine";
        return (
            run_api_checks(admin, fix).await,
            ControllerProcessState::Unknown,
        );
    };
    let unit = SystemdUnitState::for_socket(socket);
    if unit.is_stopped {
        let fix = "unless a backup is being restored here, start it: systemctl start izar-controller.socket izar-controller.service. journalctl --namespace=+izar -u izar-controller shows why it stopped";
        let found = "stopped; the cluster was not checked, because that would start it";
        return (
            vec![DoctorFinding::failure("controller", found, fix)],
            ControllerProcessState::Stopped,
        );
    }
    let process_state = match UnixStream::connect(socket).await {
        Ok(stream) => peer_pid(&stream, unit.pid).map_or(
            ControllerProcessState::Unknown,
            ControllerProcessState::Running,
        ),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let fix = "run this as root, or as a member of the socket's group (izar-admin); other checks were skipped, too";
            let found = format!("cannot connect to {}: {error}", socket.display());
            let process_state = unit.pid.map_or(
                ControllerProcessState::Unknown,
                ControllerProcessState::Running,
            );
            return (
                vec![DoctorFinding::warning("controller", found, fix)],
                process_state,
            );
        }
        Err(_) => ControllerProcessState::Stopped,
    };
    let fix = "start it (systemctl start izar-controller), or see why it stopped (journalctl --namespace=+izar -u izar-controller)";
    (run_api_checks(admin, fix).await, process_state)
}

/// Runs the checks that need only the admin API. `fix` is the hint for a controller that does not respond.
async fn run_api_checks(admin: &AdminClient, fix: &str) -> Vec<DoctorFinding> {
    let status: ControllerStatus = match admin.get("/v1/status").await {
        Ok(status) => status,
        Err(error) => {
            let found = format!("does not answer: {error:#}");
            return vec![DoctorFinding::failure("controller", found, fix)];
        }
    };
    let mut findings = evaluate_status(&status, wall_ms());
    findings.extend(super::alarms::evaluate(&status));
    findings.extend(evaluate_encrypted_weights(&status));
    findings.extend(super::outages::run_checks(admin, &status.node).await);
    match admin.get::<PeerControllerList>("/v1/peers").await {
        Ok(peers) => findings.extend(
            peers
                .peers
                .iter()
                .map(|peer| evaluate_peer(peer, &status.version)),
        ),
        Err(error) => {
            let fix = "restart the daemon after an upgrade, or use izar in the same version";
            findings.push(DoctorFinding::warning("peer", format!("{error:#}"), fix));
        }
    }
    findings.extend(super::members::run_checks(admin).await);
    findings.extend(super::sites::run_checks(admin).await);
    findings.push(super::reader::run_check(admin).await);
    findings.push(super::separation::run_check(admin).await);
    findings.extend(super::master_key::run_check(admin).await);
    findings.extend(super::damage::check_controller(admin).await);
    findings.extend(super::objects::run_check(admin).await);
    findings.extend(super::knowledge::run_checks(admin).await);
    // From here on, this node's own view is enough. The quorum was checked above.
    findings.extend(super::damage::check_missing_weights(admin).await);
    findings.extend(super::routes::run_checks(admin).await);
    findings.extend(super::providers::run_checks(admin).await);
    findings.extend(super::word_lists::run_checks(admin).await);
    let gpus = match admin.get::<GpuListing>("/v1/gpus").await {
        Ok(gpus) => gpus,
        Err(error) => {
            findings.push(DoctorFinding::warning(
                "gpu",
                format!("{error:#}"),
                "try again: izar gpus",
            ));
            GpuListing {
                gpus: vec![],
                agents: vec![],
                remembered: vec![],
                repairs: vec![],
            }
        }
    };
    match admin.get::<ApiKeyList>("/v1/keys?stale=true").await {
        Ok(keys) => findings.extend(evaluate_keys(&keys)),
        Err(error) => findings.push(DoctorFinding::warning(
            "keys",
            format!("{error:#}"),
            "try again: izar keys list",
        )),
    }
    match admin.get::<AgentList>("/v1/agents?stale=true").await {
        Ok(agents) => findings.extend(evaluate_agents(&agents.agents, &gpus, wall_ms())),
        Err(error) => findings.push(DoctorFinding::warning(
            "agents",
            format!("{error:#}"),
            "try again: izar agents list",
        )),
    }
    findings
}

/// The process at the other end of the socket. If systemd created the socket, the kernel names
/// systemd, and the unit's process is returned instead.
fn peer_pid(stream: &UnixStream, unit_pid: Option<u32>) -> Option<u32> {
    let pid = stream
        .peer_cred()
        .ok()?
        .pid()
        .and_then(|pid| pid.try_into().ok())?;
    if pid == 1 { unit_pid } else { Some(pid) }
}

fn evaluate_status(status: &ControllerStatus, now_ms: u64) -> Vec<DoctorFinding> {
    let own_version = env!("CARGO_PKG_VERSION");
    let mut findings = vec![if status.version == own_version {
        DoctorFinding::ok(
            "controller",
            format!("{} is running version {own_version}", status.node),
        )
    } else {
        let found = format!(
            "{} is running version {}, but this program is version {own_version}",
            status.node, status.version
        );
        DoctorFinding::warning(
            "controller",
            found,
            "restart the daemon after an upgrade, or use izar in the same version",
        )
    }];
    findings.push(match &status.leader {
        Some(leader) => DoctorFinding::ok("quorum", format!("{leader} is the leader in term {}", status.term % MAX_RAFT_TERMS_PER_SITE_LIFE)),
        None => {
            let fix = "a majority of the members must be running and connected to each other. Start those that are down; if they are lost for good, see docs/backup.md";
            DoctorFinding::failure("quorum", "no leader: nothing can be changed or recorded", fix)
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
        findings.push(DoctorFinding::warning("member", found, fix));
    }
    let ahead_ms = status.latest_ms.saturating_sub(now_ms);
    findings.push(if ahead_ms > MAX_CLOCK_SKEW_MS {
        let found = format!(
            "the clock of a controller is {} ahead of this machine",
            show::duration(ahead_ms)
        );
        DoctorFinding::warning(
            "clock offset",
            found,
            "compare the clocks of the controllers, and synchronize them with NTP",
        )
    } else {
        DoctorFinding::ok(
            "clock offset",
            "no controller's clock is ahead of this machine",
        )
    });
    findings.push(evaluate_backup(status, now_ms));
    if status.draining {
        findings.push(DoctorFinding::warning(
            "drain",
            "this controller is draining: clients move to other controllers",
            "izar undrain cancels this",
        ));
    }
    for deployment in status.deployments.iter().filter(|d| d.ready < d.wanted) {
        let found = format!(
            "{}: {} of {} replicas are ready{}",
            deployment.name,
            deployment.serving(),
            deployment.wanted,
            show::outdated_note(deployment.serving_outdated)
        );
        findings.push(DoctorFinding::warning(
            "deployment",
            found,
            format!("izar models list shows the reason, and izar models logs {} the workers' last lines", deployment.name),
        ));
    }
    findings
}

fn evaluate_backup(status: &ControllerStatus, now_ms: u64) -> DoctorFinding {
    const CHECK_NAME: &str = "backup";
    const BACKUP_FIX_HINT: &str = "create one with izar backup --to PLACE. For the timer, see docs/backup.md, and journalctl --namespace=izar -u izar-backup on every controller";
    let Some(last) = &status.last_backup else {
        return DoctorFinding::warning(CHECK_NAME, "there is no backup yet", BACKUP_FIX_HINT);
    };
    let age_ms = now_ms.saturating_sub(last.taken_ms);
    let found = format!(
        "the last one is {} old: {}",
        show::duration(age_ms),
        last.kept_as
    );
    if age_ms > MAX_BACKUP_AGE_MS {
        DoctorFinding::warning(CHECK_NAME, found, BACKUP_FIX_HINT)
    } else {
        DoctorFinding::ok(CHECK_NAME, found)
    }
}

/// The usual backup leaves weights out, and the originals of an encrypted model may be deleted.
fn evaluate_encrypted_weights(status: &ControllerStatus) -> Option<DoctorFinding> {
    let models = &status.encrypted_without_backup;
    let found = format!(
        "no backup of this site holds the encrypted weights of {}",
        models.join(", ")
    );
    let fix = "keep the original files until izar backup --with-models --to PLACE has run at a site that has the weights";
    (!models.is_empty()).then(|| DoctorFinding::warning("weights backup", found, fix))
}

/// Compares another controller with this one, which runs version `own_version`.
fn evaluate_peer(peer: &PeerControllerStatus, own_version: &str) -> DoctorFinding {
    const PEER_CHECK_NAME: &str = "peer";
    let node = &peer.node;
    let (Some(version), Some(ahead_ms)) = (&peer.version, peer.ahead_ms) else {
        let fix = "check whether it is running, whether a firewall blocks UDP between the two nodes, and whether its log says that it was refused";
        return DoctorFinding::warning(
            PEER_CHECK_NAME,
            format!("{node} does not report its version and clock"),
            fix,
        );
    };
    let skew = show::duration(ahead_ms.unsigned_abs());
    let clock = if ahead_ms < 0 {
        format!("{skew} behind")
    } else {
        format!("{skew} ahead")
    };
    if ahead_ms.unsigned_abs() > MAX_CLOCK_SKEW_MS {
        let fix = "compare the clocks of the controllers, and synchronize them with NTP";
        return DoctorFinding::warning(
            PEER_CHECK_NAME,
            format!("the clock of {node} is {clock} of this controller"),
            fix,
        );
    }
    if version != own_version {
        let fix = "an upgrade is running or was interrupted. Run playbooks/upgrade.yml to finish it, or restart the older node (docs/upgrading.md)";
        return DoctorFinding::warning(
            PEER_CHECK_NAME,
            format!("{node} is running version {version}, this controller {own_version}"),
            fix,
        );
    }
    DoctorFinding::ok(
        PEER_CHECK_NAME,
        format!("{node} is running version {version}; its clock is {clock}"),
    )
}

/// Finds keys that need the previous pepper, or one that this controller does not have.
fn evaluate_keys(
    ApiKeyList {
        keys,
        previous_pepper,
    }: &ApiKeyList,
) -> Vec<DoctorFinding> {
    const CHECK_NAME: &str = "keys";
    let active = || keys.iter().filter(|key| key.status == ApiKeyStatus::Active);
    let count_with_pepper = |pepper| active().filter(|key| key.pepper == pepper).count();
    let mut findings = Vec::new();
    let unknown = count_with_pepper(PepperRotationSlot::Unknown);
    if unknown > 0 {
        let found = format!(
            "{unknown} keys do not work, because this controller does not have the pepper that they were created with"
        );
        let fix = "set secrets.previous_pepper to that pepper, or create new keys and revoke the old ones (izar keys list)";
        findings.push(DoctorFinding::failure(CHECK_NAME, found, fix));
    }
    match count_with_pepper(PepperRotationSlot::Previous) {
        0 if *previous_pepper => {
            findings.push(DoctorFinding::ok(
                CHECK_NAME,
                "no key needs the previous pepper any more; you can remove secrets.previous_pepper",
            ));
        }
        0 => {}
        waiting => {
            let found = format!(
                "{waiting} keys still need the previous pepper, because they were not used since it changed"
            );
            let fix = "keep secrets.previous_pepper until they are used, or revoke them (izar keys list shows them)";
            findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
        }
    }
    findings
}

/// Reports GPUs that get less work or none. A quarantined one is a failure, because it stays unused until an operator
/// releases it.
fn evaluate_gpus(agent: &NodeId, gpus: &GpuListing) -> Vec<DoctorFinding> {
    const GPU_FIX_HINT: &str = "izar gpus shows the necessary repair (docs/operating.md#gpus)";
    let mut findings = Vec::new();
    for GpuListingRow { view, .. } in gpus.gpus.iter().filter(|gpu| gpu.agent == *agent) {
        let found = format!(
            "GPU {} of {agent} is {}: {}",
            view.index, view.state, view.reason
        );
        match view.state {
            GpuState::Quarantined => {
                findings.push(DoctorFinding::failure("gpu", found, GPU_FIX_HINT))
            }
            GpuState::Unknown | GpuState::Healthy | GpuState::Probation => {}
            _ => findings.push(DoctorFinding::warning("gpu", found, GPU_FIX_HINT)),
        }
    }
    findings
}

/// Gives one warning for each setting that some of an agent's GPUs should have changed.
fn evaluate_gpu_settings(agent: &NodeId, gpus: &GpuListing) -> Vec<DoctorFinding> {
    let evaluate = |warning: GpuSettingWarning| {
        let indexes: Vec<String> = gpus
            .gpus
            .iter()
            .filter(|gpu| gpu.agent == *agent && warning.is_reported_by(&gpu.view))
            .map(|gpu| gpu.view.index.to_string())
            .collect();
        if indexes.is_empty() {
            return None;
        }
        let indexes = indexes.join(",");
        let found = format!("GPU {indexes} of {agent}: {}", warning.as_str());
        let fix = match warning {
            GpuSettingWarning::EccOff => {
                format!("on that server: nvidia-smi -i {indexes} -e 1, then drain and restart it")
            }
            GpuSettingWarning::PersistenceModeOff => {
                "on that server: systemctl start izar-nvidia, or without that unit, nvidia-smi -pm 1 after each boot"
                    .to_owned()
            }
        };
        Some(DoctorFinding::warning("gpu settings", found, fix))
    };
    GpuSettingWarning::ALL
        .into_iter()
        .filter_map(evaluate)
        .collect()
}

/// Whole days until a time in Unix seconds. Negative if it has passed.
fn days_left(until_s: i64, now_ms: u64) -> i64 {
    until_s
        .saturating_sub((now_ms / 1000) as i64)
        .div_euclid(86_400)
}

fn evaluate_agents(agents: &[AgentDetail], gpus: &GpuListing, now_ms: u64) -> Vec<DoctorFinding> {
    if agents.is_empty() {
        return vec![DoctorFinding::warning(
            "agents",
            "no agent has connected yet",
            "start one with izar-agent --config agent.toml",
        )];
    }
    let evaluate_agent = |agent: &AgentDetail| {
        let name = &agent.agent;
        let own_version = env!("CARGO_PKG_VERSION");
        match &agent.version {
            _ if !agent.connected => {
                let found = format!(
                    "{name} has been disconnected since {}",
                    show::time(agent.last_report_ms)
                );
                DoctorFinding::warning(
                    "agent",
                    found,
                    "see its journal, and check whether it can reach this controller over UDP",
                )
            }
            _ if agent.cloned => DoctorFinding::failure(
                "agent",
                format!("two agents have the name {name}"),
                "the controller's log has their addresses; stop one, and give it its own certificate (izar pki issue)",
            ),
            Some(version) if version != own_version => DoctorFinding::warning(
                "agent",
                format!("{name} is running version {version}, not {own_version}"),
                "upgrade it",
            ),
            _ => match gpus
                .agents
                .iter()
                .find(|server| server.agent == *name && !server.fault.is_empty())
            {
                Some(server) => {
                    let fix = "izar gpus shows the necessary repair (docs/operating.md#gpus); run izar doctor on that server for details";
                    DoctorFinding::failure(
                        "agent",
                        format!("{name} gets no work: {}", server.fault),
                        fix,
                    )
                }
                None => match agent
                    .machine
                    .map(|machine| days_left(machine.certificate_expires, now_ms))
                {
                    Some(days) if days < CERT_EXPIRY_WARNING_DAYS => {
                        let found = if days < 0 {
                            format!("the certificate of {name} has expired")
                        } else {
                            format!("the certificate of {name} expires in {days} days")
                        };
                        DoctorFinding::warning("agent", found, CERTIFICATE_FIX_HINT)
                    }
                    _ => match agent.standing {
                        Some(cordon_state) => {
                            let word = match cordon_state {
                                Standing::Cordoned => "cordoned",
                                Standing::Draining { .. } => "draining",
                            };
                            let found = format!("{name} is {word}, so it gets no new work");
                            let fix = format!(
                                "when maintenance is finished: izar agents uncordon {name}"
                            );
                            DoctorFinding::warning("agent", found, fix)
                        }
                        None => DoctorFinding::ok("agent", format!("{name} is connected")),
                    },
                },
            },
        }
    };
    agents
        .iter()
        .flat_map(|agent| {
            [
                vec![evaluate_agent(agent)],
                evaluate_gpus(&agent.agent, gpus),
                evaluate_gpu_settings(&agent.agent, gpus),
            ]
            .concat()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use izar_admin_types::ApiKeyView;
    use izar_common::health::MachineStatus;
    use izar_common::health::gpu::GpuStatus;

    use super::super::DoctorVerdict;
    use super::*;

    fn status(leader: Option<&str>) -> ControllerStatus {
        serde_json::from_value(serde_json::json!({
            "node": "c1", "version": env!("CARGO_PKG_VERSION"), "role": "follower", "leader": leader, "term": 3,
            "applied": 9, "members": [], "api": {"endpoint": "https://127.0.0.1:8443", "plaintext_endpoint": null},
            "agents": [], "deployments": [], "running": 0, "refused": {}, "latest_ms": 10_000,
            "last_backup": {"node": "c2", "taken_ms": 9_000, "applied": 5, "kept_as": "/srv/x.izarbak"},
        }))
        .unwrap()
    }

    fn bad(findings: &[DoctorFinding]) -> Vec<(&str, DoctorVerdict)> {
        let bad = findings.iter().filter(|f| f.verdict != DoctorVerdict::Ok);
        bad.map(|f| (f.check.as_str(), f.verdict)).collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        assert_eq!(bad(&evaluate_status(&status(Some("c2")), 10_000)), []);
    }

    #[test]
    fn a_lost_quorum_is_a_failure_and_a_fast_clock_a_warning() {
        assert_eq!(
            bad(&evaluate_status(&status(None), 10_000)),
            [("quorum", DoctorVerdict::Failure)]
        );
        assert_eq!(
            bad(&evaluate_status(&status(Some("c2")), 9_000)),
            [("clock offset", DoctorVerdict::Warning)]
        );
        let old = ControllerStatus {
            version: "0.0.1".into(),
            draining: true,
            ..status(Some("c2"))
        };
        assert_eq!(
            bad(&evaluate_status(&old, 10_000)),
            [
                ("controller", DoctorVerdict::Warning),
                ("drain", DoctorVerdict::Warning)
            ]
        );
    }

    #[test]
    fn an_old_or_missing_backup_is_a_warning() {
        let late = 10_000 + MAX_BACKUP_AGE_MS;
        let well = ControllerStatus {
            latest_ms: late,
            ..status(Some("c2"))
        };
        assert_eq!(
            bad(&evaluate_status(&well, late)),
            [("backup", DoctorVerdict::Warning)]
        );
        assert_eq!(
            bad(&evaluate_status(
                &ControllerStatus {
                    last_backup: None,
                    ..well
                },
                late
            )),
            [("backup", DoctorVerdict::Warning)]
        );
    }

    #[test]
    fn a_peer_with_another_clock_or_version_is_a_warning() {
        let judged = |version: Option<&str>, ahead_ms: Option<i64>| {
            let peer = PeerControllerStatus {
                node: "c2".parse().unwrap(),
                version: version.map(str::to_owned),
                presence: None,
                ahead_ms,
            };
            let finding = evaluate_peer(&peer, "0.2.0");
            (finding.verdict, finding.found)
        };
        assert_eq!(judged(Some("0.2.0"), Some(-3)).0, DoctorVerdict::Ok);
        let (verdict, found) = judged(Some("0.2.0"), Some(-3_000));
        assert!(
            verdict == DoctorVerdict::Warning && found.contains("3 s behind"),
            "{found}"
        );
        let (verdict, found) = judged(Some("0.1.0"), Some(3));
        assert!(
            verdict == DoctorVerdict::Warning && found.contains("c2 is running version 0.1.0"),
            "{found}"
        );
        assert_eq!(judged(None, None).0, DoctorVerdict::Warning);
    }

    #[test]
    fn the_previous_pepper_can_go_when_no_key_needs_it() {
        let judged = |peppers: &[PepperRotationSlot], previous_pepper| {
            let key = |pepper: &PepperRotationSlot| {
                let id = "k".parse().unwrap();
                let project = "p".parse().unwrap();
                let status = ApiKeyStatus::Active;
                ApiKeyView {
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
            let keys = ApiKeyList {
                keys: peppers.iter().map(key).collect(),
                previous_pepper,
            };
            evaluate_keys(&keys)
                .iter()
                .map(|finding| finding.verdict)
                .collect::<Vec<_>>()
        };
        assert_eq!(judged(&[PepperRotationSlot::Current], false), []);
        assert_eq!(
            judged(
                &[PepperRotationSlot::Current, PepperRotationSlot::Previous],
                true
            ),
            [DoctorVerdict::Warning]
        );
        assert_eq!(
            judged(&[PepperRotationSlot::Current], true),
            [DoctorVerdict::Ok]
        );
        assert_eq!(
            judged(&[PepperRotationSlot::Unknown], false),
            [DoctorVerdict::Failure]
        );
    }

    #[test]
    fn a_cluster_without_agents_is_a_warning() {
        let none = GpuListing {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        assert_eq!(
            bad(&evaluate_agents(&[], &none, 0)),
            [("agents", DoctorVerdict::Warning)]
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
        let none = GpuListing {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        let mut agent = connected_agent();
        agent.standing = Some(Standing::Draining { within_ms: 1 });
        let finding = evaluate_agents(&[agent], &none, 0).remove(0);
        assert_eq!(
            (
                finding.verdict,
                finding.fix.unwrap().contains("izar agents uncordon a1")
            ),
            (DoctorVerdict::Warning, true)
        );
    }

    #[test]
    fn an_agents_certificate_is_a_warning_in_its_last_month() {
        let none = GpuListing {
            gpus: vec![],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        let judged = |days: i64| {
            let machine = MachineStatus {
                certificate_expires: days * 86_400 + 60,
                disk_free_bytes: 0,
                disk_bytes: 0,
            };
            let agent = AgentDetail {
                machine: Some(machine),
                ..connected_agent()
            };
            evaluate_agents(&[agent], &none, 0).remove(0)
        };
        assert_eq!(judged(30).verdict, DoctorVerdict::Ok);
        assert_eq!(judged(29).found, "the certificate of a1 expires in 29 days");
        assert_eq!(judged(-1).verdict, DoctorVerdict::Warning);
    }

    #[test]
    fn a_setting_is_one_warning_for_all_gpus_of_an_agent() {
        let row = |agent: &str, index: u32, warnings: &[GpuSettingWarning]| {
            let id = format!("gpu-{index}").parse().unwrap();
            GpuListingRow {
                agent: agent.parse().unwrap(),
                view: GpuStatus {
                    reason: GpuSettingWarning::join(warnings.iter().copied()),
                    ..GpuStatus::new(id, index, GpuState::Healthy)
                },
                held: false,
            }
        };
        let listing = GpuListing {
            gpus: vec![
                row("a1", 0, &[GpuSettingWarning::PersistenceModeOff]),
                row("a1", 1, &[]),
                row("a1", 2, &GpuSettingWarning::ALL),
                row("a2", 3, &GpuSettingWarning::ALL),
            ],
            agents: vec![],
            remembered: vec![],
            repairs: vec![],
        };
        let findings = evaluate_agents(&[connected_agent()], &listing, 0);
        assert_eq!(
            bad(&findings),
            [("gpu settings", DoctorVerdict::Warning); 2]
        );
        assert_eq!(
            findings[1].found,
            "GPU 2 of a1: ECC is off, so memory errors go unnoticed"
        );
        assert_eq!(findings[2].found, "GPU 0,2 of a1: persistence mode is off");
    }
}
