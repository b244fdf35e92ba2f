//! How many cores there are, and how the workers of an agent share them.
//!
//! A worker has a thread for every core, and uses all of them while no other worker computes. During a step
//! it holds a claim, and the others then leave some of their threads asleep. Otherwise threads would be
//! interrupted within tasks, and every operation would wait for them.
//!
//! A claim is a shared lock on a range of bytes of the agent's folder. It never blocks, and Linux releases it
//! when its process dies. Its start names the worker, and its length says how many threads that has.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::{Pid, getpgrp};

/// The environment variable with the folder on which an agent's workers hold their claims.
pub const CORE_CLAIMS_FOLDER_ENV_VAR: &str = "IZAR_CORES_FOLDER";

/// The variable with the number of a worker's threads, in all of its processes.
pub const WORKER_THREADS_ENV_VAR: &str = "IZAR_CORES_THREADS";

/// The variable that is 1 if the worker yields cores to other busy workers. If not, it always uses all of its threads.
pub const SHARE_CORES_ENV_VAR: &str = "IZAR_CORES_SHARED";

/// The length of each worker's lock range, which exceeds its number of threads. A worker that shares the cores locks
/// the whole range.
const CORE_CLAIM_LOCK_RANGE_BYTES: i64 = 1 << 16;

static CORE_CLAIMS: LazyLock<Option<CoreClaimTable>> =
    LazyLock::new(CoreClaimTable::from_environment);

/// Signals to the other workers that this one is computing, until it is dropped.
pub struct CoreClaimGuard(());

/// A worker's view of the claims.
struct CoreClaimTable {
    folder: File,
    /// The worker's process group, which includes all ranks of a split model.
    process_group: i64,
    threads: usize,
    is_shared: bool,
}

/// The physical cores that this thread may use, within the container's limit.
pub fn count() -> usize {
    count_among(&Vec::from_iter(0..CpuSet::count() as u32))
}

/// Like [`count`], among the given CPUs. Hyperthreads share their core's vector units, so they count once.
pub fn count_among(cpus: &[u32]) -> usize {
    let limit = std::thread::available_parallelism().map_or(1, usize::from);
    let Ok(allowed) = sched_getaffinity(Pid::from_raw(0)) else {
        return limit;
    };
    let mut cpus = cpus.to_vec();
    cpus.retain(|cpu| allowed.is_set(*cpu as usize) == Ok(true));
    count_physical(Path::new("/sys/devices/system/cpu"), &cpus).clamp(1, limit)
}

/// Claims this worker's share of the cores. Does nothing unless this process is one of an agent's CPU workers.
pub fn claim() -> CoreClaimGuard {
    if let Some(claims) = &*CORE_CLAIMS {
        claims.set_lock(libc::F_RDLCK);
    }
    CoreClaimGuard(())
}

/// How many of a process's threads should compute now.
pub(crate) fn usable_threads(threads: usize) -> usize {
    match &*CORE_CLAIMS {
        Some(claims) => (threads * claims.fair_share() / claims.threads).max(1),
        None => threads,
    }
}

impl Drop for CoreClaimGuard {
    fn drop(&mut self) {
        if let Some(claims) = &*CORE_CLAIMS {
            claims.set_lock(libc::F_UNLCK);
        }
    }
}

impl CoreClaimTable {
    fn from_environment() -> Option<Self> {
        let threads: usize = std::env::var(WORKER_THREADS_ENV_VAR).ok()?.parse().ok()?;
        let folder = File::open(std::env::var_os(CORE_CLAIMS_FOLDER_ENV_VAR)?).and_then(|folder| {
            fcntl(
                &folder,
                FcntlArg::F_OFD_GETLK(&mut range_lock(libc::F_WRLCK, 0..1)),
            )?;
            Ok(folder)
        });
        if let Err(error) = &folder {
            log::warn!(error:%; "cannot see which workers are busy; this one always uses all of its threads");
        }
        Some(Self {
            folder: folder.ok()?,
            process_group: getpgrp().as_raw().into(),
            threads: threads.clamp(1, CORE_CLAIM_LOCK_RANGE_BYTES as usize - 1),
            is_shared: std::env::var(SHARE_CORES_ENV_VAR).is_ok_and(|value| value == "1"),
        })
    }

    fn set_lock(&self, kind: libc::c_int) {
        let start = self.process_group * CORE_CLAIM_LOCK_RANGE_BYTES;
        let length = if self.is_shared {
            CORE_CLAIM_LOCK_RANGE_BYTES
        } else {
            self.threads as i64
        };
        // A failure costs only speed.
        let _ = fcntl(
            &self.folder,
            FcntlArg::F_OFD_SETLK(&range_lock(kind, start..start + length)),
        );
    }

    /// The number of threads that this worker may use: an equal share of the cores that busy workers with a fixed
    /// thread count leave free, and at least an equal share of all cores.
    fn fair_share(&self) -> usize {
        if !self.is_shared {
            return self.threads;
        }
        let others = self.other_claims();
        let mut free = self.threads;
        let mut sharing = 1;
        // The remainder of the division goes to the workers with the lowest process group ids.
        let mut higher_ids = 0;
        for other in &others {
            if other.l_len == CORE_CLAIM_LOCK_RANGE_BYTES {
                sharing += 1;
                higher_ids +=
                    usize::from(other.l_start > self.process_group * CORE_CLAIM_LOCK_RANGE_BYTES);
            } else {
                free = free.saturating_sub(other.l_len as usize);
            }
        }
        ((free + higher_ids) / sharing).max(self.threads / (others.len() + 1))
    }

    /// The claims of the other workers. Linux reports an arbitrary lock in a range, so the search continues on both
    /// sides of it.
    fn other_claims(&self) -> Vec<libc::flock> {
        let mut ranges = vec![
            0..self.process_group * CORE_CLAIM_LOCK_RANGE_BYTES,
            (self.process_group + 1) * CORE_CLAIM_LOCK_RANGE_BYTES..i64::MAX,
        ];
        let mut claims = Vec::new();
        while let Some(range) = ranges.pop() {
            let mut found = range_lock(libc::F_WRLCK, range.clone());
            if !range.is_empty()
                && fcntl(&self.folder, FcntlArg::F_OFD_GETLK(&mut found)).is_ok()
                && i32::from(found.l_type) != libc::F_UNLCK
                && found.l_len > 0
            {
                ranges.push(range.start..found.l_start);
                ranges.push(found.l_start + found.l_len..range.end);
                claims.push(found);
            }
        }
        claims
    }
}

fn range_lock(kind: libc::c_int, bytes: Range<i64>) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start,
        l_len: bytes.end - bytes.start,
        l_pid: 0,
    }
}

/// Counts the cores of some CPUs. A CPU that Linux does not describe counts as a core.
fn count_physical(folder: &Path, cpus: &[u32]) -> usize {
    let siblings = |cpu: &u32| {
        let list = folder.join(format!("cpu{cpu}/topology/thread_siblings_list"));
        std::fs::read_to_string(list).map_err(|_| *cpu)
    };
    cpus.iter().map(siblings).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hyperthreads_count_once() {
        let folder = tempfile::tempdir().unwrap();
        for (cpu, siblings) in ["0,2\n", "1,3\n", "0,2\n", "1,3\n"].iter().enumerate() {
            let topology = folder.path().join(format!("cpu{cpu}/topology"));
            std::fs::create_dir_all(&topology).unwrap();
            std::fs::write(topology.join("thread_siblings_list"), siblings).unwrap();
        }
        assert_eq!(count_physical(folder.path(), &[0, 1, 2, 3]), 2);
        assert_eq!(count_physical(folder.path(), &[0, 2]), 1);
        assert_eq!(count_physical(folder.path(), &[3, 8, 9]), 3);
    }

    #[test]
    fn only_busy_workers_take_cores() {
        let folder = tempfile::tempdir().unwrap();
        let process_group = |process_group, threads, is_shared| CoreClaimTable {
            folder: File::open(folder.path()).unwrap(),
            process_group,
            threads,
            is_shared,
        };
        let [a, b, c] = [7, 8, 9].map(|id| process_group(id, 64, true));
        a.set_lock(libc::F_RDLCK);
        assert_eq!(a.fair_share(), 64);
        assert_eq!(
            process_group(7, 64, true).fair_share(),
            64,
            "another part of a split"
        );

        c.set_lock(libc::F_RDLCK);
        b.set_lock(libc::F_RDLCK);
        assert_eq!(
            [a.fair_share(), b.fair_share(), c.fair_share()],
            [22, 21, 21]
        );
        drop(c);
        assert_eq!(a.fair_share(), 32, "a claim ends with its process");
        b.set_lock(libc::F_UNLCK);
        assert_eq!(a.fair_share(), 64);

        for (threads, left) in [(8, 56), (64, 32)] {
            let fixed = process_group(3, threads, false);
            fixed.set_lock(libc::F_RDLCK);
            assert_eq!([a.fair_share(), fixed.fair_share()], [left, threads]);
        }
    }
}
