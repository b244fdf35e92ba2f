//! Watches and ends an engine's processes. The worker adopts their orphans, so even those that leave its
//! process group are found. If the worker is killed, its agent ends that group. If both are, a *reaper* does:
//! a process that only waits for the worker's death.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// How long an engine may take to end by itself, and to remove its shared memory.
pub const ENGINE_SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Python's process that removes shared memory once the others have died. It gets twice the grace, because
/// a rank that waits for a lost server must be killed, and each restart would then leave more in `/dev/shm`.
const PYTHON_RESOURCE_TRACKER: &str = "multiprocessing.resource_tracker";

/// What `/proc` says about a process.
struct ProcessStat {
    state: char,
    parent: u32,
    group: u32,
}

/// Asks processes to end, and kills those that outlast the grace period.
struct GracefulShutdown {
    started_at: Instant,
    /// The processes that have been sent SIGTERM.
    signalled: Vec<u32>,
}

/// Returns whether a signal has stopped the process. Unlike silence, this cannot be a sign of mere load.
pub fn is_stopped(pid: u32) -> bool {
    read_stat(pid).is_some_and(|stat| stat.state == 'T')
}

/// Returns `None` if `/proc` does not show the process.
pub fn parent(pid: u32) -> Option<u32> {
    read_stat(pid).map(|stat| stat.parent)
}

/// Returns `root` and the processes below it. Blocks.
pub fn with_descendants(root: u32) -> Vec<u32> {
    let others = other_processes(|_| true).into_iter();
    let mut parents: Vec<_> = others.map(|pid| (pid, parent(pid))).collect();
    let mut found = vec![root];
    while let Some(at) = parents
        .iter()
        .position(|(_, parent)| parent.is_some_and(|parent| found.contains(&parent)))
    {
        let (child, _) = parents.swap_remove(at);
        found.push(child);
    }
    found
}

/// Runs a reaper, whose standard input closes when `worker` dies.
pub fn run_reaper(worker: u32) -> anyhow::Result<()> {
    anyhow::ensure!(
        nix::unistd::getpgrp().as_raw() as u32 == worker,
        "only a worker starts a reaper"
    );
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    terminate_group(worker);
    Ok(())
}

/// Ends what a dead worker has left in its process group. Blocks, but gives up on a process that cannot die.
pub fn terminate_group(worker: u32) {
    let mut shutdown = GracefulShutdown::begin();
    while shutdown.started_at.elapsed() < 3 * ENGINE_SHUTDOWN_GRACE {
        let remaining = other_processes(|stat| stat.group == worker && stat.state != 'Z');
        if remaining.is_empty() {
            return;
        }
        shutdown.signal(remaining);
        std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
    }
}

/// Dropping the result counts as this worker's death.
pub(crate) fn start_reaper() -> std::io::Result<Child> {
    // Under this name, it survives a command that kills every `izar-agent`.
    Command::new("/proc/self/exe")
        .arg0("izar-reaper")
        .arg("reap")
        .arg(std::process::id().to_string())
        .stdin(Stdio::piped())
        .spawn()
}

/// Returns when no descendant is left, and so the GPUs are free. Blocks.
pub(crate) fn terminate_descendants() {
    let mut shutdown = GracefulShutdown::begin();
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            shutdown.signal(other_processes(|stat| stat.parent == std::process::id()));
            std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
        }
    }
}

impl GracefulShutdown {
    fn begin() -> Self {
        Self {
            started_at: Instant::now(),
            signalled: Vec::new(),
        }
    }

    fn signal(&mut self, processes: Vec<u32>) {
        let waited = self.started_at.elapsed();
        for pid in processes {
            // An error means that the process has just ended.
            let send = |signal: Signal| kill(Pid::from_raw(pid as i32), signal);
            if waited >= 2 * ENGINE_SHUTDOWN_GRACE
                || (waited >= ENGINE_SHUTDOWN_GRACE && !is_resource_tracker(pid))
            {
                let _ = send(Signal::SIGKILL);
            } else if !self.signalled.contains(&pid) {
                self.signalled.push(pid);
                let _ = send(Signal::SIGTERM).and(send(Signal::SIGCONT));
            }
        }
    }
}

fn is_resource_tracker(pid: u32) -> bool {
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&command).contains(PYTHON_RESOURCE_TRACKER)
}

/// The processes that match, except this one.
fn other_processes(matches: impl Fn(ProcessStat) -> bool) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| *pid != std::process::id() && read_stat(*pid).is_some_and(&matches))
        .collect()
}

fn read_stat(pid: u32) -> Option<ProcessStat> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The kernel may cut a name within a character.
    let stat = String::from_utf8_lossy(&stat);
    // The fields follow the program's name, which is in parentheses and may itself contain some.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some(ProcessStat {
        state: fields.next()?.parse().ok()?,
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
    })
}

/// Whether a process was ended by one of the signals that people send, and not by a fault of its own.
pub fn was_signalled(status: ExitStatus) -> bool {
    let sent = [
        Signal::SIGKILL,
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
    ];
    // A shell reports the signal of its child as an exit code.
    let signal = status.signal().or(status.code().map(|code| code - 128));
    sent.iter().any(|sent| signal == Some(*sent as i32))
}
