//! Keeps a process's memory private: it leaves no core file, and no debugger of the same user can
//! read it.
//!
//! Prompts, answers and keys lie anywhere in a daemon's memory, in copies that no library erases,
//! so all of it is protected. The systemd units keep it out of swap (`MemorySwapMax=0`). Locking
//! the memory would be an alternative, but by default a process may lock only a few megabytes, and
//! the allocator cannot return locked pages.

use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};

use crate::service;

/// The largest core file, in bytes. No core file is that short, so none is written. A limit of 0 is
/// not enough: the kernel ignores it where `core_pattern` pipes core files to a program; 1 is the
/// one value that prevents that as well (`fs/coredump.c`).
const MAX_CORE_DUMP_BYTES: u64 = 1;

/// Keeps this process and all its children from leaving core files. Call it before anything else.
pub fn disable_core_dumps() {
    // This fails only if the limit is already 0 and may not be raised, which is nearly as good.
    let _ = setrlimit(
        Resource::RLIMIT_CORE,
        MAX_CORE_DUMP_BYTES,
        MAX_CORE_DUMP_BYTES,
    );
}

/// Keeps other processes of the same user from reading this one's memory if systemd runs it as a
/// service. In a terminal, debuggers still work.
///
/// Not for workers: their `/proc` entries would be hidden from the agent, which reads there whether
/// a worker is stopped.
pub fn forbid_debuggers() {
    if service::is_unit() {
        // It fails only for invalid arguments.
        let _ = prctl::set_dumpable(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::resource::getrlimit;

    #[test]
    fn core_files_are_limited_to_one_byte() {
        disable_core_dumps();
        let (soft, hard) = getrlimit(Resource::RLIMIT_CORE).unwrap();
        assert!(
            soft <= MAX_CORE_DUMP_BYTES && hard <= MAX_CORE_DUMP_BYTES,
            "{soft} {hard}"
        );
    }
}
