//! What an agent needs on its server: a certificate, disk space for models, a connection to the
//! controllers, the expected GPUs, and the helper with root rights if it may repair them. The
//! `izar-agent` program reads the configuration for these checks.

use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::checked::{Checked, Gpu};
use izar_common::config::credential_name;
use izar_common::health::gpu::Mode;
use izar_common::tls;
use tokio::net::{TcpStream, UdpSocket};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Finding, credential, machine, secrecy, unit};
use izar_client::programs;

/// How long `izar-agent` may take. It asks the GPU library, which can hang if a GPU is broken.
const ASKED_LIMIT: Duration = Duration::from_secs(20);
/// Lines of its error output to show. An error in the file takes one or two.
const SAID_LINES: usize = 4;
/// How long a controller may take to answer a packet, and how often it is sent, because packets can
/// be lost.
const ANSWER_LIMIT: Duration = Duration::from_millis(700);
const TRIES: usize = 3;
/// A QUIC packet with an unknown version: a long header, the version, two ids of 8 bytes, and
/// padding to the size of a first packet. A QUIC server answers with the versions that it supports
/// (RFC 9000, section 6).
const PACKET_BYTES: usize = 1200;
const LONG_HEADER: u8 = 0xc0;
const NO_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];
const ID_BYTES: u8 = 8;

/// Runs every check for an agent.
pub async fn examine(config: &Path) -> Vec<Finding> {
    const CHECK: &str = "agent configuration";
    let checked = match asked(config).await {
        Ok(checked) => checked,
        Err(error) => {
            let fix = "correct the file, or install izar-agent next to izar; izar-agent --check-config repeats this check";
            return vec![Finding::failure(CHECK, format!("{error:#}"), fix)];
        }
    };
    let mut findings = vec![Finding::ok(CHECK, format!("{} is valid", config.display()))];
    findings.push(certificate(&checked));
    findings.extend(
        credential_name(&checked.key)
            .map(|name| credential::given("agent key", "izar-agent.service", name)),
    );
    findings.push(machine::space(
        &checked.data_dir,
        "free some space, or move data_dir to a larger disk; an agent with a full disk cannot download models",
    ));
    findings.extend(super::damage::agent(&checked.data_dir));
    findings.extend(controllers(&checked.controllers).await);
    findings.extend(machine::gpus(Path::new("/dev")));
    findings.extend(count(&checked.gpu));
    findings.extend(repair_helper(&checked.gpu));
    findings.extend(
        unit::main_process("izar-agent.service")
            .into_iter()
            .flat_map(|pid| secrecy::examine("agent", pid)),
    );
    findings
}

async fn asked(config: &Path) -> anyhow::Result<Checked> {
    let mut agent = Command::new(programs::beside("izar-agent")?);
    agent
        .args(["--check-config", "--json", "--config"])
        .arg(config)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(ASKED_LIMIT, agent.output());
    let output = output.await.with_context(|| {
        format!(
            "izar-agent did not answer within {} s, probably because the GPU library hangs; see nvidia-smi and dmesg",
            ASKED_LIMIT.as_secs()
        )
    })?;
    let output = output.context("run izar-agent")?;
    // A crashing library prints far too much.
    let said = String::from_utf8_lossy(&output.stderr);
    let said: Vec<&str> = said.trim().lines().take(SAID_LINES).collect();
    ensure!(output.status.success(), "{}", said.join("\n"));
    serde_json::from_slice(&output.stdout)
        .context("parse the output of izar-agent, which may have another version than izar")
}

/// Only the agent can read a key that is a systemd credential. The certificate itself is checked
/// anyway.
fn certificate(checked: &Checked) -> Finding {
    const CHECK: &str = "agent certificate";
    let dates = machine::dates(CHECK, [&checked.ca, &checked.cert]);
    if dates.is_failure() {
        return dates;
    }
    let fail = |found: String| Finding::failure(CHECK, found, machine::CERTIFICATE_FIX);
    if credential_name(&checked.key).is_none() {
        return checked.unusable.clone().map_or(dates, fail);
    }
    let files = tls::Files {
        ca: checked.ca.clone(),
        cert: checked.cert.clone(),
        key: checked.key.clone(),
    };
    match tls::without_key(&files) {
        Ok(identity) if identity.to_string() == checked.identity => dates,
        Ok(identity) => fail(format!(
            "the certificate is for {identity}, but this is {}",
            checked.identity
        )),
        Err(error) => fail(format!("{error:#}")),
    }
}

/// Whether each controller answers on its QUIC port, and accepts the TCP connection that reveals at
/// once if an agent dies.
async fn controllers(addresses: &[SocketAddr]) -> Vec<Finding> {
    let mut asked = JoinSet::new();
    for (place, address) in addresses.iter().copied().enumerate() {
        asked.spawn(async move {
            let (quic, wire) = tokio::join!(
                answers(address),
                timeout(ANSWER_LIMIT, TcpStream::connect(address))
            );
            (place, address, quic, matches!(wire, Ok(Ok(_))))
        });
    }
    let mut answers = asked.join_all().await;
    answers.sort_unstable();
    let any = answers.iter().any(|(_, _, quic, _)| *quic);
    answers
        .iter()
        .map(|(_, address, quic, wire)| reached(*address, *quic, *wire, any))
        .collect()
}

fn reached(address: SocketAddr, quic: bool, wire: bool, any: bool) -> Finding {
    const CHECK: &str = "controller connection";
    let port = address.port();
    match (quic, wire) {
        (true, true) => Finding::ok(CHECK, format!("{address} answers over UDP and TCP")),
        (true, false) => {
            let fix = format!(
                "allow TCP to port {port}; without it, it takes longer to notice that an agent died"
            );
            Finding::warning(
                CHECK,
                format!("{address} answers over UDP, but does not accept TCP connections"),
                fix,
            )
        }
        (false, _) => {
            let found = format!("{address} does not answer over UDP");
            let fix = format!(
                "check whether that controller is running, and whether a firewall blocks UDP to port {port}"
            );
            let judged = if any {
                Finding::warning
            } else {
                Finding::failure
            };
            judged(CHECK, found, fix)
        }
    }
}

/// Whether a QUIC server answers at an address. This needs no certificate and opens no connection.
async fn answers(address: SocketAddr) -> bool {
    for _ in 0..TRIES {
        if let Ok(Ok(true)) = timeout(ANSWER_LIMIT, ask(address)).await {
            return true;
        }
    }
    false
}

async fn ask(address: SocketAddr) -> std::io::Result<bool> {
    let own: SocketAddr = if address.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0u16; 8], 0).into()
    };
    let mut packet = vec![LONG_HEADER];
    packet.extend(NO_VERSION);
    for byte in *b"dc" {
        packet.push(ID_BYTES);
        packet.extend([byte; ID_BYTES as usize]);
    }
    packet.resize(PACKET_BYTES, 0);
    let socket = UdpSocket::bind(own).await?;
    socket.connect(address).await?;
    socket.send(&packet).await?;
    let mut answer = [0; PACKET_BYTES];
    let length = socket.recv(&mut answer).await?;
    // Version 0 marks a list of supported versions.
    Ok(length > 5 && answer[0] & 0x80 != 0 && answer[1..5] == [0; 4])
}

/// Compares the number of GPUs with the expected one.
fn count(gpu: &Gpu) -> Option<Finding> {
    const CHECK: &str = "gpu count";
    let fix = "look for the missing GPU with nvidia-smi and dmesg, or correct gpu.expected (docs/gpus.md)";
    match (gpu.expected, gpu.found, &gpu.reason) {
        (_, _, Some(reason)) => Some(Finding::failure(
            CHECK,
            format!("the GPU library cannot list the GPUs: {reason}"),
            fix,
        )),
        (Some(expected), Some(found), None) if found < expected => {
            let found = format!(
                "found {found} GPUs, but {expected} are expected, so this agent gets no work"
            );
            Some(Finding::failure(CHECK, found, fix))
        }
        (_, Some(found), None) if found > 0 => {
            Some(Finding::ok(CHECK, format!("found {found} GPUs")))
        }
        _ => None,
    }
}

/// An agent in mode `act` needs the repair helper, for which systemd listens on a socket.
fn repair_helper(gpu: &Gpu) -> Option<Finding> {
    const CHECK: &str = "gpu repair";
    if gpu.mode != Mode::Act {
        return None;
    }
    let path = gpu.helper.display();
    let listens = std::fs::metadata(&gpu.helper).is_ok_and(|meta| meta.file_type().is_socket());
    if listens {
        return Some(Finding::ok(CHECK, format!("{path} exists")));
    }
    let fix = "agent_gpu_repair: true in the inventory and playbooks/site.yml, or systemctl enable --now izar-gpu.socket; \
                or gpu.mode = \"advise\"";
    Some(Finding::failure(
        CHECK,
        format!("gpu.mode is act, but {path} is not a socket, so no GPU can be repaired"),
        fix,
    ))
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    fn gpu(mode: Mode, expected: Option<u32>, found: Option<u32>) -> Gpu {
        let reason = found.is_none().then(|| "driver not loaded".to_owned());
        Gpu {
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
            count(&gpu(Mode::Advise, expected, found)).map(|finding| finding.verdict)
        };
        assert_eq!(judged(Some(8), Some(7)), Some(Verdict::Failure));
        assert_eq!(judged(Some(8), None), Some(Verdict::Failure));
        assert_eq!(
            [judged(Some(8), Some(8)), judged(None, Some(2))],
            [Some(Verdict::Ok); 2]
        );
        assert_eq!(judged(None, Some(0)), None);
    }

    #[test]
    fn only_agents_that_repair_gpus_need_the_helper() {
        let dir = tempfile::tempdir().unwrap();
        let mut act = gpu(Mode::Act, None, Some(1));
        let found = repair_helper(&act).unwrap();
        assert!(
            found.verdict == Verdict::Failure && found.fix.unwrap().contains("agent_gpu_repair")
        );
        act.helper = dir.path().join("gpu.sock");
        std::fs::write(&act.helper, "").unwrap();
        assert_eq!(
            repair_helper(&act).unwrap().verdict,
            Verdict::Failure,
            "a regular file does not count"
        );
        std::fs::remove_file(&act.helper).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&act.helper).unwrap();
        assert_eq!(repair_helper(&act).unwrap().verdict, Verdict::Ok);
        assert_eq!(repair_helper(&gpu(Mode::Advise, None, Some(1))), None);
    }

    #[test]
    fn a_silent_controller_is_only_a_warning_if_another_answers() {
        let judged =
            |quic, wire, any| reached("127.0.0.1:1".parse().unwrap(), quic, wire, any).verdict;
        assert_eq!(judged(true, true, true), Verdict::Ok);
        assert_eq!(
            [judged(true, false, true), judged(false, true, true)],
            [Verdict::Warning; 2]
        );
        assert_eq!(judged(false, false, false), Verdict::Failure);
    }
}
