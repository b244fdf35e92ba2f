//! What an agent needs on its server: a certificate, disk space for models, a connection to the
//! controllers, the expected GPUs, and the helper with root rights if it may repair them. The
//! `izar-agent` program reads the configuration for these checks.

use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::config::credential_name;
use izar_common::config_check::{AgentConfigCheckReport, GpuConfigCheckReport};
use izar_common::health::gpu::UnhealthyGpuPolicy;
use izar_common::tls;
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{DoctorFinding, credential, machine, secrecy, systemd};
use izar_client::programs;

/// How long `izar-agent --check-config` may take. It calls the GPU library, which can hang if a GPU is broken.
const CHECK_CONFIG_TIMEOUT: Duration = Duration::from_secs(20);
/// How many lines of the agent's error output to show. An error in the file takes one or two.
const MAX_AGENT_CONFIG_CHECK_STDERR_LINES: usize = 4;
/// How long a controller may take to respond to a probe, and how often the probe is sent, because packets can be lost.
const CONTROLLER_PROBE_TIMEOUT: Duration = Duration::from_millis(700);
const MAX_CONTROLLER_PROBE_ATTEMPTS: usize = 3;
/// A QUIC packet with an unknown version: a long header, the version, two ids of 8 bytes, and
/// padding to the size of a first packet. A QUIC server answers with the versions that it supports
/// (RFC 9000, section 6).
const QUIC_PROBE_PACKET_BYTES: usize = 1200;
const QUIC_LONG_HEADER_BYTE: u8 = 0xc0;
const QUIC_RESERVED_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];
const QUIC_CONNECTION_ID_BYTES: u8 = 8;

/// Runs every check for an agent.
pub async fn run_checks(config: &Path) -> Vec<DoctorFinding> {
    const AGENT_CONFIG_CHECK_NAME: &str = "agent configuration";
    let report = match run_check_config(config).await {
        Ok(report) => report,
        Err(error) => {
            let fix = "correct the file, or install izar-agent next to izar; izar-agent --check-config repeats this check";
            return vec![DoctorFinding::failure(
                AGENT_CONFIG_CHECK_NAME,
                format!("{error:#}"),
                fix,
            )];
        }
    };
    let mut findings = vec![DoctorFinding::ok(
        AGENT_CONFIG_CHECK_NAME,
        format!("{} is valid", config.display()),
    )];
    findings.push(check_certificate(&report));
    findings.extend(
        credential_name(&report.key)
            .map(|name| credential::check_credential("agent key", "izar-agent.service", name)),
    );
    findings.push(machine::check_disk_space(
        &report.data_dir,
        "free some space, or move data_dir to a larger disk; an agent with a full disk cannot download models",
    ));
    findings.extend(super::damage::check_agent(&report.data_dir));
    findings.extend(check_controllers(&report.controllers).await);
    findings.extend(machine::check_gpu_devices(Path::new("/dev")));
    findings.extend(check_gpu_count(&report.gpu));
    findings.extend(check_repair_helper(&report.gpu));
    findings.extend(
        systemd::main_pid("izar-agent.service")
            .into_iter()
            .flat_map(|pid| secrecy::run_checks("agent", pid)),
    );
    findings
}

async fn run_check_config(config: &Path) -> anyhow::Result<AgentConfigCheckReport> {
    let mut agent = Command::new(programs::find_sibling("izar-agent")?);
    agent
        .args(["--check-config", "--json", "--config"])
        .arg(config)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(CHECK_CONFIG_TIMEOUT, agent.output());
    let output = output.await.with_context(|| {
        format!(
            "izar-agent did not answer within {} s, probably because the GPU library hangs; see nvidia-smi and dmesg",
            CHECK_CONFIG_TIMEOUT.as_secs()
        )
    })?;
    let output = output.context("run izar-agent")?;
    // A crashing library prints far too much.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr: Vec<&str> = stderr
        .trim()
        .lines()
        .take(MAX_AGENT_CONFIG_CHECK_STDERR_LINES)
        .collect();
    ensure!(output.status.success(), "{}", stderr.join("\n"));
    serde_json::from_slice(&output.stdout)
        .context("parse the output of izar-agent, which may have another version than izar")
}

/// Only the agent can read a key that is a systemd credential. The certificate itself is checked
/// anyway.
fn check_certificate(report: &AgentConfigCheckReport) -> DoctorFinding {
    const CHECK_NAME: &str = "agent certificate";
    let dates = machine::check_certificate_dates(CHECK_NAME, [&report.ca, &report.cert]);
    if dates.is_failure() {
        return dates;
    }
    let fail =
        |found: String| DoctorFinding::failure(CHECK_NAME, found, machine::CERTIFICATE_FIX_HINT);
    if credential_name(&report.key).is_none() {
        return report.unusable.clone().map_or(dates, fail);
    }
    let files = tls::Files {
        ca: report.ca.clone(),
        cert: report.cert.clone(),
        key: report.key.clone(),
    };
    match tls::check_without_key(&files) {
        Ok(identity) if identity.to_string() == report.identity => dates,
        Ok(identity) => fail(format!(
            "the certificate is for {identity}, but this is {}",
            report.identity
        )),
        Err(error) => fail(format!("{error:#}")),
    }
}

/// Whether each controller answers on its QUIC port, and accepts the TCP connection that reveals at
/// once if an agent dies.
async fn check_controllers(addresses: &[SocketAddr]) -> Vec<DoctorFinding> {
    let mut probes = JoinSet::new();
    for (index, address) in addresses.iter().copied().enumerate() {
        probes.spawn(async move {
            let (is_quic_reachable, is_tcp_reachable) = tokio::join!(
                probe_quic(address),
                timeout(CONTROLLER_PROBE_TIMEOUT, TcpStream::connect(address))
            );
            (
                index,
                address,
                is_quic_reachable,
                matches!(is_tcp_reachable, Ok(Ok(_))),
            )
        });
    }
    let mut results = probes.join_all().await;
    results.sort_unstable();
    let is_any_reachable = results
        .iter()
        .any(|(_, _, is_quic_reachable, _)| *is_quic_reachable);
    results
        .iter()
        .map(|(_, address, is_quic_reachable, is_tcp_reachable)| {
            evaluate_reachability(
                *address,
                *is_quic_reachable,
                *is_tcp_reachable,
                is_any_reachable,
            )
        })
        .collect()
}

fn evaluate_reachability(
    address: SocketAddr,
    is_quic_reachable: bool,
    is_tcp_reachable: bool,
    is_any_reachable: bool,
) -> DoctorFinding {
    const CHECK_NAME: &str = "controller connection";
    let port = address.port();
    match (is_quic_reachable, is_tcp_reachable) {
        (true, true) => {
            DoctorFinding::ok(CHECK_NAME, format!("{address} answers over UDP and TCP"))
        }
        (true, false) => {
            let fix = format!(
                "allow TCP to port {port}; without it, it takes longer to notice that an agent died"
            );
            DoctorFinding::warning(
                CHECK_NAME,
                format!("{address} answers over UDP, but does not accept TCP connections"),
                fix,
            )
        }
        (false, _) => {
            let found = format!("{address} does not answer over UDP");
            let fix = format!(
                "check whether that controller is running, and whether a firewall blocks UDP to port {port}"
            );
            let new_finding = if is_any_reachable {
                DoctorFinding::warning
            } else {
                DoctorFinding::failure
            };
            new_finding(CHECK_NAME, found, fix)
        }
    }
}

/// Whether a QUIC server answers at an address. This needs no certificate and opens no connection.
async fn probe_quic(address: SocketAddr) -> bool {
    for _ in 0..MAX_CONTROLLER_PROBE_ATTEMPTS {
        if let Ok(Ok(true)) = timeout(CONTROLLER_PROBE_TIMEOUT, send_quic_probe(address)).await {
            return true;
        }
    }
    false
}

async fn send_quic_probe(address: SocketAddr) -> std::io::Result<bool> {
    let local_address: SocketAddr = if address.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0u16; 8], 0).into()
    };
    let mut packet = vec![QUIC_LONG_HEADER_BYTE];
    packet.extend(QUIC_RESERVED_VERSION);
    for byte in *b"dc" {
        packet.push(QUIC_CONNECTION_ID_BYTES);
        packet.extend([byte; QUIC_CONNECTION_ID_BYTES as usize]);
    }
    packet.resize(QUIC_PROBE_PACKET_BYTES, 0);
    let socket = UdpSocket::bind(local_address).await?;
    socket.connect(address).await?;
    socket.send(&packet).await?;
    let mut response = [0; QUIC_PROBE_PACKET_BYTES];
    let length = socket.recv(&mut response).await?;
    // Version 0 marks a version negotiation packet.
    Ok(length > 5 && response[0] & 0x80 != 0 && response[1..5] == [0; 4])
}

/// Compares the number of GPUs with the expected one.
fn check_gpu_count(gpu: &GpuConfigCheckReport) -> Option<DoctorFinding> {
    const CHECK_NAME: &str = "gpu count";
    let fix = "look for the missing GPU with nvidia-smi and dmesg, or correct gpu.expected (docs/operating.md#gpus)";
    match (gpu.expected, gpu.found, &gpu.reason) {
        (_, _, Some(reason)) => Some(DoctorFinding::failure(
            CHECK_NAME,
            format!("the GPU library cannot list the GPUs: {reason}"),
            fix,
        )),
        (Some(expected), Some(found), None) if found < expected => {
            let found = format!(
                "found {found} GPUs, but {expected} are expected, so this agent gets no work"
            );
            Some(DoctorFinding::failure(CHECK_NAME, found, fix))
        }
        (_, Some(found), None) if found > 0 => {
            Some(DoctorFinding::ok(CHECK_NAME, format!("found {found} GPUs")))
        }
        _ => None,
    }
}

/// An agent in mode `act` needs the repair helper, for which systemd listens on a socket.
fn check_repair_helper(gpu: &GpuConfigCheckReport) -> Option<DoctorFinding> {
    const GPU_REPAIR_CHECK_NAME: &str = "gpu repair";
    if gpu.mode != UnhealthyGpuPolicy::Act {
        return None;
    }
    let path = gpu.helper.display();
    let is_socket = std::fs::metadata(&gpu.helper).is_ok_and(|meta| meta.file_type().is_socket());
    if is_socket {
        return Some(DoctorFinding::ok(
            GPU_REPAIR_CHECK_NAME,
            format!("{path} exists"),
        ));
    }
    let fix = "agent_gpu_repair: true in the inventory and playbooks/site.yml, or systemctl enable --now izar-gpu.socket; \
                or gpu.mode = \"advise\"";
    Some(DoctorFinding::failure(
        GPU_REPAIR_CHECK_NAME,
        format!("gpu.mode is act, but {path} is not a socket, so no GPU can be repaired"),
        fix,
    ))
}

#[cfg(test)]
mod tests {
    use super::super::DoctorVerdict;
    use super::*;

    fn gpu(
        mode: UnhealthyGpuPolicy,
        expected: Option<u32>,
        found: Option<u32>,
    ) -> GpuConfigCheckReport {
        let reason = found.is_none().then(|| "driver not loaded".to_owned());
        GpuConfigCheckReport {
            mode,
            expected,
            helper: "/nowhere/gpu.sock".into(),
            found,
            reason,
        }
    }

    #[test]
    fn missing_gpus_and_a_broken_library_are_failures() {
        let judged = |expected, found| {
            check_gpu_count(&gpu(UnhealthyGpuPolicy::Advise, expected, found))
                .map(|finding| finding.verdict)
        };
        assert_eq!(judged(Some(8), Some(7)), Some(DoctorVerdict::Failure));
        assert_eq!(judged(Some(8), None), Some(DoctorVerdict::Failure));
        assert_eq!(
            [judged(Some(8), Some(8)), judged(None, Some(2))],
            [Some(DoctorVerdict::Ok); 2]
        );
        assert_eq!(judged(None, Some(0)), None);
    }

    #[test]
    fn only_agents_that_repair_gpus_need_the_helper() {
        let dir = tempfile::tempdir().unwrap();
        let mut act = gpu(UnhealthyGpuPolicy::Act, None, Some(1));
        let found = check_repair_helper(&act).unwrap();
        assert!(
            found.verdict == DoctorVerdict::Failure
                && found.fix.unwrap().contains("agent_gpu_repair")
        );
        act.helper = dir.path().join("gpu.sock");
        std::fs::write(&act.helper, "").unwrap();
        assert_eq!(
            check_repair_helper(&act).unwrap().verdict,
            DoctorVerdict::Failure,
            "a regular file does not count"
        );
        std::fs::remove_file(&act.helper).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&act.helper).unwrap();
        assert_eq!(
            check_repair_helper(&act).unwrap().verdict,
            DoctorVerdict::Ok
        );
        assert_eq!(
            check_repair_helper(&gpu(UnhealthyGpuPolicy::Advise, None, Some(1))),
            None
        );
    }

    #[test]
    fn a_silent_controller_is_only_a_warning_if_another_answers() {
        let judged = |is_quic_reachable, is_tcp_reachable, is_any_reachable| {
            evaluate_reachability(
                "127.0.0.1:1".parse().unwrap(),
                is_quic_reachable,
                is_tcp_reachable,
                is_any_reachable,
            )
            .verdict
        };
        assert_eq!(judged(true, true, true), DoctorVerdict::Ok);
        assert_eq!(
            [judged(true, false, true), judged(false, true, true)],
            [DoctorVerdict::Warning; 2]
        );
        assert_eq!(judged(false, false, false), DoctorVerdict::Failure);
    }
}
