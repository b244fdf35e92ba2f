//! Whether a process on a GPU descends from this agent.
//!
//! An external engine is a worker's child, and computes in further processes of its own. The worker adopts
//! their orphans, so the line of parents always leads to the agent.

use izar_external::processes;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;

/// The most parents that are followed. An id can be reused during the walk, which could make it endless.
const GENERATIONS: usize = 64;

/// What the agent can see of a process.
enum Seen {
    ChildOf(u32),
    /// It is another user's, which `/proc` may hide.
    Hidden,
    /// It has just ended, or its id is from another container and means nothing here.
    Unknown,
}

/// Unknown processes count as ours.
pub fn is_ours(pid: u32) -> bool {
    descends(pid, std::process::id(), look_up)
}

fn descends(mut pid: u32, agent: u32, look_up: impl Fn(u32) -> Seen) -> bool {
    for _ in 0..GENERATIONS {
        if pid == agent {
            return true;
        }
        match look_up(pid) {
            Seen::ChildOf(0) | Seen::Hidden => return false,
            Seen::ChildOf(parent) => pid = parent,
            Seen::Unknown => return true,
        }
    }
    false
}

fn look_up(pid: u32) -> Seen {
    if let Some(parent) = processes::parent(pid) {
        return Seen::ChildOf(parent);
    }
    // Signal `None` only checks the permission.
    match i32::try_from(pid) {
        Ok(pid @ 1..) if kill(Pid::from_raw(pid), None) == Err(Errno::EPERM) => Seen::Hidden,
        _ => Seen::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descendants_and_unknown_processes_are_ours() {
        let table = |pid| match pid {
            1 => Seen::ChildOf(0),
            10 | 20 => Seen::ChildOf(1),
            11..=14 | 21 | 31 => Seen::ChildOf(pid - 1),
            30 => Seen::Hidden,
            40 => Seen::ChildOf(40),
            _ => Seen::Unknown,
        };
        for pid in [10, 11, 12, 14, 99] {
            assert!(descends(pid, 10, table), "{pid}");
        }
        for pid in [1, 20, 21, 30, 31, 40] {
            assert!(!descends(pid, 10, table), "{pid}");
        }
    }
}
