//! Whether a process on a GPU descends from this agent.
//!
//! An external engine is a worker's child, and computes in further processes of its own. The worker adopts their
//! orphans, so the chain of parents always leads to the agent.

use izar_external::processes;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;

/// The most parents that are followed. An id can be reused during the walk, which could make it endless.
const MAX_PROCESS_ANCESTORS: usize = 64;

/// What the agent can see of a process.
enum ProcessParentage {
    ChildOf(u32),
    /// It is another user's, which `/proc` may hide.
    Hidden,
    /// It has just ended, or its id is from another container and means nothing here.
    Unknown,
}

/// Unknown processes count as ours.
pub fn is_ours(pid: u32) -> bool {
    descends_from(pid, std::process::id(), look_up_parent)
}

fn descends_from(mut pid: u32, agent_pid: u32, look_up: impl Fn(u32) -> ProcessParentage) -> bool {
    for _ in 0..MAX_PROCESS_ANCESTORS {
        if pid == agent_pid {
            return true;
        }
        match look_up(pid) {
            ProcessParentage::ChildOf(0) | ProcessParentage::Hidden => return false,
            ProcessParentage::ChildOf(parent) => pid = parent,
            ProcessParentage::Unknown => return true,
        }
    }
    false
}

fn look_up_parent(pid: u32) -> ProcessParentage {
    if let Some(parent) = processes::parent(pid) {
        return ProcessParentage::ChildOf(parent);
    }
    // Signal `None` only checks the permission.
    match i32::try_from(pid) {
        Ok(pid @ 1..) if kill(Pid::from_raw(pid), None) == Err(Errno::EPERM) => {
            ProcessParentage::Hidden
        }
        _ => ProcessParentage::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_descendants_and_unknown_processes_are_ours() {
        let table = |pid| match pid {
            1 => ProcessParentage::ChildOf(0),
            10 | 20 => ProcessParentage::ChildOf(1),
            11..=14 | 21 | 31 => ProcessParentage::ChildOf(pid - 1),
            30 => ProcessParentage::Hidden,
            40 => ProcessParentage::ChildOf(40),
            _ => ProcessParentage::Unknown,
        };
        for pid in [10, 11, 12, 14, 99] {
            assert!(descends_from(pid, 10, table), "{pid}");
        }
        for pid in [1, 20, 21, 30, 31, 40] {
            assert!(!descends_from(pid, 10, table), "{pid}");
        }
    }
}
