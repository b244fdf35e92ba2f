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
pub const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
/// Python's process that removes shared memory once the others have died. It gets twice the grace, because
/// a rank that waits for a lost server must be killed, and each restart would then leave more in `/dev/shm`.
const TRACKER: &str = "multiprocessing.resource_tracker";

/// What `/proc` says about a process.
struct Stat {
    state: char,
    parent: u32,
    group: u32,
}

/// Asks processes to end, and kills those that outlast their grace.
struct Shutdown {
    begun: Instant,
    asked: Vec<u32>,
}

/// Returns whether a signal has stopped the process. Unlike silence, this cannot be a sign of mere load.
pub fn is_stopped(pid: u32) -> bool {
    stat(pid).is_some_and(|stat| stat.state == 'T')
}

/// Returns `None` if `/proc` does not show the process.
pub fn parent(pid: u32) -> Option<u32> {
    stat(pid).map(|stat| stat.parent)
}

/// The whole life of a reaper, whose standard input closes when `worker` dies.
pub fn reap(worker: u32) -> anyhow::Result<()> {
    anyhow::ensure!(
        nix::unistd::getpgrp().as_raw() as u32 == worker,
        "only a worker starts a reaper"
    );
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    end_group(worker);
    Ok(())
}

/// Ends what a dead worker has left in its process group. Blocks, but gives up on a process that cannot die.
pub fn end_group(worker: u32) {
    let mut shutdown = Shutdown::begin();
    while shutdown.begun.elapsed() < 3 * GRACE {
        let left = others(|stat| stat.group == worker && stat.state != 'Z');
        if left.is_empty() {
            return;
        }
        shutdown.signal(left);
        std::thread::sleep(POLL);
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

/// Returns when no descendant is left, and so the cards are free. Blocks.
pub(crate) fn end_all() {
    let mut shutdown = Shutdown::begin();
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            shutdown.signal(others(|stat| stat.parent == std::process::id()));
            std::thread::sleep(POLL);
        }
    }
}

impl Shutdown {
    fn begin() -> Self {
        Self {
            begun: Instant::now(),
            asked: Vec::new(),
        }
    }

    fn signal(&mut self, processes: Vec<u32>) {
        let waited = self.begun.elapsed();
        for pid in processes {
            // An error means that the process has just ended.
            let send = |signal: Signal| kill(Pid::from_raw(pid as i32), signal);
            if waited >= 2 * GRACE || (waited >= GRACE && !is_tracker(pid)) {
                let _ = send(Signal::SIGKILL);
            } else if !self.asked.contains(&pid) {
                self.asked.push(pid);
                let _ = send(Signal::SIGTERM).and(send(Signal::SIGCONT));
            }
        }
    }
}

fn is_tracker(pid: u32) -> bool {
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&command).contains(TRACKER)
}

/// The processes that match, except this one.
fn others(matches: impl Fn(Stat) -> bool) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| *pid != std::process::id() && stat(*pid).is_some_and(&matches))
        .collect()
}

fn stat(pid: u32) -> Option<Stat> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The kernel may cut a name within a character.
    let stat = String::from_utf8_lossy(&stat);
    // They follow the program's name, which is in parentheses and may itself contain some.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some(Stat {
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
