//! Watches and ends an engine's processes. The worker adopts their orphans, so even those that leave its
//! process group are found.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// How long an engine may take to end by itself, and to remove its shared memory.
pub const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// Returns whether a signal has stopped the process. Unlike silence, this cannot be a sign of mere load.
pub fn is_stopped(pid: u32) -> bool {
    state_and_parent(pid).is_some_and(|(state, _)| state == 'T')
}

/// Returns `None` if `/proc` does not show the process.
pub fn parent(pid: u32) -> Option<u32> {
    state_and_parent(pid).map(|(_, parent)| parent)
}

/// Returns when no descendant is left, and so the cards are free. Blocks.
pub(crate) fn end_all() {
    let deadline = Instant::now() + GRACE;
    let mut asked = Vec::new();
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        if status != WaitStatus::StillAlive {
            continue;
        }
        // An error means that the child has just ended.
        for child in children() {
            if Instant::now() >= deadline {
                let _ = kill(child, Signal::SIGKILL);
            } else if !asked.contains(&child) {
                asked.push(child);
                let _ = kill(child, Signal::SIGTERM).and(kill(child, Signal::SIGCONT));
            }
        }
        std::thread::sleep(POLL);
    }
}

fn children() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| parent(*pid) == Some(std::process::id()))
        .map(|pid| Pid::from_raw(pid as i32))
}

fn state_and_parent(pid: u32) -> Option<(char, u32)> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The kernel may cut a name within a character.
    let stat = String::from_utf8_lossy(&stat);
    // They follow the program's name, which is in parentheses and may itself contain some.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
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
