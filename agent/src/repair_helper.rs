//! The part of GPU repairs that needs root. It accepts three commands and two queries, and callers
//! cannot extend them.
//!
//! systemd starts one process for each connection to `/run/izar/gpu.sock` (`izar-gpu@.service`), with the connection as
//! standard input. The request is one line, and so is the response:
//!
//! ```text
//! reset GPU-<uuid>      nvidia-smi --gpu-reset -i GPU-<uuid>, with persistence mode off meanwhile
//! release GPU-<uuid>    ends the processes that compute on the GPU, which a reset needs
//! reboot                systemctl reboot; refused if a controller runs here, because the
//!                       leader has only checked the agents
//! may-reboot            tells whether a reboot would be refused
//! idle                  waits until no other request is running
//! ```
//! Responses are `ok`, `ok ended=N`, `refused: why` (nothing was done) and `failed: why`. The kernel identifies the
//! caller: only root and the main process of the agent's unit are allowed, so no worker can send requests. The agent
//! has no special privileges, but it decides when to send one; the helper decides nothing.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::{Pid, User};

/// The longest valid request has 49 bytes.
const MAX_REPAIR_REQUEST_BYTES: u64 = 128;

/// How long a caller may take to send its request.
const REPAIR_REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// After the response, how many more bytes to read and discard, and how long the caller may take to close the
/// connection.
const MAX_LINGER_BYTES: u64 = 64 << 10;
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a program may run. A reset takes seconds. Less than the unit's `RuntimeMaxSec=`.
const REPAIR_SUBPROCESS_TIMEOUT: Duration = Duration::from_secs(90);

/// How long persistence mode may take to change. Twice this and a reset are also less than `RuntimeMaxSec=`.
const PERSISTENCE_MODE_TIMEOUT: Duration = Duration::from_secs(12);

/// How long processes may take to end after SIGTERM, before they are killed.
const REPAIR_SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A unit that a restart of the server must not take down.
const CONTROLLER_SYSTEMD_UNIT: &str = "izar-controller.service";

/// How often to check whether a process has ended.
const REPAIR_PROCESS_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The arguments come from the systemd unit, never from a caller.
#[derive(Debug, clap::Args)]
pub struct RepairHelperArgs {
    /// The user that may send requests, besides root.
    #[arg(long)]
    user: String,
    /// If set, only the main process of this unit may send requests as that user.
    #[arg(long)]
    unit: Option<String>,
    #[arg(long, default_value = "/usr/bin/nvidia-smi")]
    nvidia_smi: PathBuf,
    #[arg(long, default_value = "/usr/bin/systemctl")]
    systemctl: PathBuf,
    /// The folder to lock while a request is carried out.
    #[arg(long, default_value = "/run/izar")]
    folder: PathBuf,
}

/// A GPU's UUID in the driver's spelling: `GPU-` and lower case. The type's name appears in the log of requests.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Gpu(String);

/// A valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RepairHelperRequest {
    Reset(Gpu),
    Release(Gpu),
    Reboot,
    MayReboot,
    Idle,
}

/// Serves the request on standard input.
pub fn run(args: &RepairHelperArgs) -> anyhow::Result<()> {
    izar_common::logging::init(None);
    let stdin = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .context("take standard input")?;
    let mut caller = UnixStream::from(stdin);
    let admitted = read_authorized_request(&mut caller, args)
        .and_then(|request| check_reboot_allowed(request, &args.systemctl));
    let response = match admitted {
        Ok(request) => {
            log::info!(request:?; "request received");
            match execute(&request, args) {
                Ok(done) => {
                    log::warn!(request:?, done; "request done");
                    done
                }
                Err(error) => {
                    log::error!(request:?, reason = format!("{error:#}"); "request failed");
                    format!("failed: {}", on_one_line(&format!("{error:#}")))
                }
            }
        }
        Err(error) => {
            log::warn!(reason = format!("{error:#}"); "request refused");
            format!("refused: {}", on_one_line(&format!("{error:#}")))
        }
    };
    // If the caller is gone, the work is still done.
    let _ = writeln!(caller, "{response}");
    close_gracefully(caller);
    Ok(())
}

/// Closes the connection after the caller has read the response. If unread bytes were left, the kernel would reset the
/// connection, and the caller could lose the response.
fn close_gracefully(caller: UnixStream) {
    let _ = caller.shutdown(Shutdown::Write);
    let _ = caller.set_read_timeout(Some(LINGER_TIMEOUT));
    let _ = std::io::copy(&mut caller.take(MAX_LINGER_BYTES), &mut std::io::sink());
}

/// Checks that the caller is allowed, and reads its request.
fn read_authorized_request(
    caller: &mut UnixStream,
    args: &RepairHelperArgs,
) -> anyhow::Result<RepairHelperRequest> {
    let credentials =
        getsockopt(caller, sockopt::PeerCredentials).context("identify the caller")?;
    let user = &args.user;
    let allowed = User::from_name(user).with_context(|| format!("look up the user {user}"))?;
    let allowed = allowed.with_context(|| format!("there is no user {user}"))?;
    ensure!(
        credentials.uid() == 0 || credentials.uid() == allowed.uid.as_raw(),
        "user {} is not allowed",
        credentials.uid()
    );
    if let Some(unit) = args.unit.as_deref().filter(|_| credentials.uid() != 0) {
        let main_pid = run_program(
            &args.systemctl,
            &["show", "--property=MainPID", "--value", unit],
        )?;
        ensure!(
            main_pid.trim() == credentials.pid().to_string(),
            "process {} is not allowed, only the main process of {unit}",
            credentials.pid()
        );
    }
    caller
        .set_read_timeout(Some(REPAIR_REQUEST_READ_TIMEOUT))
        .context("limit the wait for the request")?;
    let mut line = Vec::new();
    let mut limited = Read::take(&mut *caller, MAX_REPAIR_REQUEST_BYTES);
    let mut byte = [0];
    while limited.read(&mut byte).context("read the request")? == 1 && byte[0] != b'\n' {
        line.push(byte[0]);
    }
    parse_request(std::str::from_utf8(&line).unwrap_or_default())
}

fn parse_request(line: &str) -> anyhow::Result<RepairHelperRequest> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["reset", gpu] => Ok(RepairHelperRequest::Reset(parse_gpu_uuid(gpu)?)),
        ["release", gpu] => Ok(RepairHelperRequest::Release(parse_gpu_uuid(gpu)?)),
        ["reboot"] => Ok(RepairHelperRequest::Reboot),
        ["may-reboot"] => Ok(RepairHelperRequest::MayReboot),
        ["idle"] => Ok(RepairHelperRequest::Idle),
        _ => bail!(
            "not a request: use reset GPU-<uuid>, release GPU-<uuid>, reboot, may-reboot or idle"
        ),
    }
}

fn parse_gpu_uuid(text: &str) -> anyhow::Result<Gpu> {
    let hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let groups = text
        .strip_prefix("GPU-")
        .map(|uuid| uuid.split('-').collect::<Vec<_>>())
        .unwrap_or_default();
    let lengths: Vec<usize> = groups.iter().map(|group| group.len()).collect();
    ensure!(
        lengths == [8, 4, 4, 4, 12] && groups.iter().all(|group| hex(group)),
        "not the UUID of a GPU"
    );
    Ok(Gpu(text.to_owned()))
}

/// Refuses to restart a server with a running controller: the cluster may need it for its majority.
fn check_reboot_allowed(
    request: RepairHelperRequest,
    systemctl: &Path,
) -> anyhow::Result<RepairHelperRequest> {
    if matches!(
        request,
        RepairHelperRequest::Reboot | RepairHelperRequest::MayReboot
    ) {
        let state = run_program(
            systemctl,
            &[
                "show",
                "--property=ActiveState",
                "--value",
                CONTROLLER_SYSTEMD_UNIT,
            ],
        )?;
        ensure_controller_inactive(state.trim())?;
    }
    Ok(request)
}

/// Fails if the controller's unit is in use in this state.
fn ensure_controller_inactive(state: &str) -> anyhow::Result<()> {
    ensure!(
        matches!(state, "inactive" | "failed"),
        "a controller runs on this server ({CONTROLLER_SYSTEMD_UNIT} is `{state}`): an operator must drain and restart it"
    );
    Ok(())
}

fn execute(request: &RepairHelperRequest, args: &RepairHelperArgs) -> anyhow::Result<String> {
    match request {
        RepairHelperRequest::Reset(gpu) => {
            let _lock = lock_exclusively(&args.folder)?;
            // In persistence mode, NVIDIA's daemon keeps the GPU open, and the driver may refuse the reset.
            set_persistence_mode(&args.nvidia_smi, gpu, false);
            let reset = run_program(&args.nvidia_smi, &["--gpu-reset", "-i", &gpu.0]);
            set_persistence_mode(&args.nvidia_smi, gpu, true);
            reset.map(|_| "ok".into())
        }
        RepairHelperRequest::Release(gpu) => {
            let _lock = lock_exclusively(&args.folder)?;
            let query = [
                "-i",
                &gpu.0,
                "--query-compute-apps=pid",
                "--format=csv,noheader",
            ];
            let ended = terminate_processes(&parse_pids(&run_program(&args.nvidia_smi, &query)?)?)?;
            Ok(format!("ok ended={ended}"))
        }
        RepairHelperRequest::Reboot => {
            let _lock = lock_exclusively(&args.folder)?;
            run_program(&args.systemctl, &["reboot"])?;
            Ok("ok".into())
        }
        RepairHelperRequest::MayReboot => Ok("ok".into()),
        RepairHelperRequest::Idle => lock_exclusively(&args.folder).map(|_| "ok".into()),
    }
}

/// A failure is only logged: a faulty GPU may refuse this and still be reset, and it also works without the mode.
fn set_persistence_mode(nvidia_smi: &Path, gpu: &Gpu, is_on: bool) {
    let arguments = ["-i", &gpu.0, "-pm", if is_on { "1" } else { "0" }];
    if let Err(error) = run_program_within(nvidia_smi, &arguments, PERSISTENCE_MODE_TIMEOUT) {
        log::warn!(gpu:?, is_on, reason = format!("{error:#}"); "cannot change persistence mode");
    }
}

/// Waits until no other request is being carried out, and blocks others until the result is dropped
/// or this process ends.
fn lock_exclusively(folder: &Path) -> anyhow::Result<Flock<File>> {
    let mut file = File::open(folder).with_context(|| format!("open {}", folder.display()))?;
    let started = Instant::now();
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((same, Errno::EWOULDBLOCK)) if started.elapsed() < REPAIR_SUBPROCESS_TIMEOUT => {
                file = same
            }
            Err((_, error)) => bail!(
                "another request is still running ({}: {error})",
                folder.display()
            ),
        }
        std::thread::sleep(REPAIR_PROCESS_EXIT_POLL_INTERVAL);
    }
}

/// Runs a program and returns its output. Fails with the output if the program fails.
fn run_program(program: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    run_program_within(program, arguments, REPAIR_SUBPROCESS_TIMEOUT)
}

fn run_program_within(
    program: &Path,
    arguments: &[&str],
    timeout: Duration,
) -> anyhow::Result<String> {
    let name = program.display();
    let mut child = Command::new(program)
        .args(arguments)
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {name}"))?;
    let started = Instant::now();
    // The output is read only at the end. It is far smaller than a pipe's buffer, and a program
    // that fills the buffer runs into the time limit.
    while child
        .try_wait()
        .with_context(|| format!("wait for {name}"))?
        .is_none()
    {
        if started.elapsed() > timeout {
            // An error means that it has just ended.
            let _ = child.kill();
            bail!("{name} did not end within {} s", timeout.as_secs());
        }
        std::thread::sleep(REPAIR_PROCESS_EXIT_POLL_INTERVAL);
    }
    let output = child
        .wait_with_output()
        .with_context(|| format!("read the output of {name}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!(
            "{name}: {}: {} {}",
            output.status,
            stdout.trim(),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(stdout)
}

/// Reads the process ids that nvidia-smi prints, one a line.
fn parse_pids(listed: &str) -> anyhow::Result<Vec<Pid>> {
    let lines = listed
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('['));
    let parse_pid = |line: &str| {
        let pid: i32 = line
            .parse()
            .with_context(|| format!("nvidia-smi named the process `{line}`"))?;
        // To the kernel, 0 and negative numbers mean process groups, and 1 is the init process.
        ensure!(
            pid > 1 && pid != std::process::id() as i32,
            "nvidia-smi named the process {pid}, which is never ended"
        );
        Ok(Pid::from_raw(pid))
    };
    lines.map(parse_pid).collect()
}

/// Ends processes with SIGTERM, and after a wait with SIGKILL. Returns how many there were.
fn terminate_processes(pids: &[Pid]) -> anyhow::Result<usize> {
    let is_alive = |pid: &Pid| kill(*pid, None) != Err(Errno::ESRCH);
    for (signal, timeout) in [
        (Signal::SIGTERM, REPAIR_SIGTERM_GRACE_PERIOD),
        (Signal::SIGKILL, REPAIR_SIGTERM_GRACE_PERIOD),
    ] {
        for pid in pids.iter().filter(|pid| is_alive(pid)) {
            match kill(*pid, signal) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => bail!("end the process {pid}: {error}"),
            }
        }
        let started = Instant::now();
        while pids.iter().any(is_alive) && started.elapsed() < timeout {
            std::thread::sleep(REPAIR_PROCESS_EXIT_POLL_INTERVAL);
        }
    }
    let survivors: Vec<String> = pids
        .iter()
        .filter(|pid| is_alive(pid))
        .map(Pid::to_string)
        .collect();
    ensure!(
        survivors.is_empty(),
        "the processes {} do not end",
        survivors.join(", ")
    );
    Ok(pids.len())
}

/// Joins a program's output into one line, for the response.
fn on_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: &str = "GPU-5f2a1c3e-0b1d-4c5e-9f80-aabbccddeeff";

    #[test]
    fn valid_requests_are_parsed() {
        assert_eq!(
            parse_request(&format!("reset {GPU}")).unwrap(),
            RepairHelperRequest::Reset(Gpu(GPU.into()))
        );
        assert_eq!(
            parse_request(&format!("release {GPU}")).unwrap(),
            RepairHelperRequest::Release(Gpu(GPU.into()))
        );
        assert_eq!(
            parse_request("reboot").unwrap(),
            RepairHelperRequest::Reboot
        );
        assert_eq!(
            parse_request("may-reboot").unwrap(),
            RepairHelperRequest::MayReboot
        );
        assert_eq!(parse_request("idle").unwrap(), RepairHelperRequest::Idle);
    }

    #[test]
    fn anything_else_is_refused() {
        let long = format!("reset {GPU}0");
        for line in [
            "",
            "reboot now",
            "reboot ",
            "RESET",
            "reset",
            "reset 0",
            "reset GPU-",
            "reset --all",
            "reset GPU-5f2a1c3e-0b1d-4c5e-9f80-AABBCCDDEEFF",
            "reset GPU-5f2a1c3e-0b1d-4c5e-9f80-aabbccddee;1",
            "reset MIG-5f2a1c3e-0b1d-4c5e-9f80-aabbccddeeff",
            "poweroff",
            &long,
        ] {
            assert!(parse_request(line).is_err(), "{line}");
        }
        assert!(parse_request(&format!("reset {GPU} {GPU}")).is_err());
    }

    #[test]
    fn a_server_with_a_running_controller_is_not_restarted() {
        for state in ["inactive", "failed"] {
            ensure_controller_inactive(state).unwrap();
        }
        for state in ["active", "activating", "deactivating", "reloading", ""] {
            let why = ensure_controller_inactive(state).unwrap_err().to_string();
            assert!(why.starts_with("a controller runs on this server"), "{why}");
        }
        // A systemctl with unexpected output, and one that fails.
        for systemctl in ["/bin/echo", "/bin/false"] {
            check_reboot_allowed(RepairHelperRequest::Reboot, Path::new(systemctl)).unwrap_err();
            check_reboot_allowed(RepairHelperRequest::MayReboot, Path::new(systemctl)).unwrap_err();
            check_reboot_allowed(
                RepairHelperRequest::Reset(Gpu(GPU.into())),
                Path::new(systemctl),
            )
            .unwrap();
        }
    }

    #[test]
    fn requests_run_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock_exclusively(dir.path()).unwrap();
        let folder = dir.path().to_owned();
        let second = std::thread::spawn(move || lock_exclusively(&folder).map(drop));
        let other = File::open(dir.path()).unwrap();
        assert!(
            Flock::lock(other, FlockArg::LockExclusiveNonblock).is_err(),
            "it is taken"
        );
        drop(first);
        second.join().unwrap().unwrap();
        assert!(
            lock_exclusively(Path::new("/nowhere"))
                .unwrap_err()
                .to_string()
                .contains("/nowhere")
        );
    }

    #[test]
    fn the_system_and_groups_of_processes_are_never_ended() {
        assert_eq!(
            parse_pids("4711\n 4712 \n\n").unwrap(),
            [Pid::from_raw(4711), Pid::from_raw(4712)]
        );
        assert_eq!(parse_pids("[Not Supported]\n").unwrap(), []);
        for listed in ["1", "0", "-1", "pid", &std::process::id().to_string()] {
            assert!(parse_pids(listed).is_err(), "{listed}");
        }
    }
}
