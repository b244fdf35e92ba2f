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
pub const FOLDER_VARIABLE: &str = "IZAR_CORES_FOLDER";

/// The variable with the number of a worker's threads, in all of its processes.
pub const THREADS_VARIABLE: &str = "IZAR_CORES_THREADS";

/// The variable that is 1 if the worker gives way to others. If not, it always uses all of its threads.
pub const SHARED_VARIABLE: &str = "IZAR_CORES_SHARED";

/// The bytes for each worker: more than it has threads. One that shares the cores claims them all.
const SLOT: i64 = 1 << 16;

static CLAIMS: LazyLock<Option<Claims>> = LazyLock::new(Claims::from_environment);

/// Tells the other workers that this one computes, until it is dropped.
pub struct Claim(());

/// A worker's view of the claims.
struct Claims {
    folder: File,
    /// Its process group, which includes all parts of a split model.
    worker: i64,
    threads: usize,
    is_shared: bool,
}

/// The physical cores that this thread may use, within the container's limit.
pub fn count() -> usize {
    among(&Vec::from_iter(0..CpuSet::count() as u32))
}

/// The same among some CPUs. Hyperthreads share their core's vector units, so they count once.
pub fn among(cpus: &[u32]) -> usize {
    let limit = std::thread::available_parallelism().map_or(1, usize::from);
    let Ok(allowed) = sched_getaffinity(Pid::from_raw(0)) else {
        return limit;
    };
    let mut cpus = cpus.to_vec();
    cpus.retain(|cpu| allowed.is_set(*cpu as usize) == Ok(true));
    physical(Path::new("/sys/devices/system/cpu"), &cpus).clamp(1, limit)
}

/// Claims this worker's share of the cores. Does nothing outside an agent's workers for CPUs.
pub fn claim() -> Claim {
    if let Some(claims) = &*CLAIMS {
        claims.set(libc::F_RDLCK);
    }
    Claim(())
}

/// How many of a process's threads should compute now.
pub(crate) fn usable(threads: usize) -> usize {
    match &*CLAIMS {
        Some(claims) => (threads * claims.share() / claims.threads).max(1),
        None => threads,
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(claims) = &*CLAIMS {
            claims.set(libc::F_UNLCK);
        }
    }
}

impl Claims {
    fn from_environment() -> Option<Self> {
        let threads: usize = std::env::var(THREADS_VARIABLE).ok()?.parse().ok()?;
        let folder = File::open(std::env::var_os(FOLDER_VARIABLE)?).and_then(|folder| {
            fcntl(
                &folder,
                FcntlArg::F_OFD_GETLK(&mut lock(libc::F_WRLCK, 0..1)),
            )?;
            Ok(folder)
        });
        if let Err(error) = &folder {
            log::warn!(error:%; "cannot see which workers are busy; this one always uses all of its threads");
        }
        Some(Self {
            folder: folder.ok()?,
            worker: getpgrp().as_raw().into(),
            threads: threads.clamp(1, SLOT as usize - 1),
            is_shared: std::env::var(SHARED_VARIABLE).is_ok_and(|value| value == "1"),
        })
    }

    fn set(&self, kind: libc::c_int) {
        let start = self.worker * SLOT;
        let length = if self.is_shared {
            SLOT
        } else {
            self.threads as i64
        };
        // A failure costs only speed.
        let _ = fcntl(
            &self.folder,
            FcntlArg::F_OFD_SETLK(&lock(kind, start..start + length)),
        );
    }

    /// An equal part of the cores that busy workers with a fixed number leave, and at least an equal part
    /// of all.
    fn share(&self) -> usize {
        if !self.is_shared {
            return self.threads;
        }
        let others = self.others();
        let mut free = self.threads;
        let mut sharing = 1;
        // The cores that a division leaves go to the workers with the lowest numbers.
        let mut later = 0;
        for other in &others {
            if other.l_len == SLOT {
                sharing += 1;
                later += usize::from(other.l_start > self.worker * SLOT);
            } else {
                free = free.saturating_sub(other.l_len as usize);
            }
        }
        ((free + later) / sharing).max(self.threads / (others.len() + 1))
    }

    /// The claims of the other workers. Linux names any one lock in a range, so both sides of it remain.
    fn others(&self) -> Vec<libc::flock> {
        let mut ranges = vec![0..self.worker * SLOT, (self.worker + 1) * SLOT..i64::MAX];
        let mut claims = Vec::new();
        while let Some(range) = ranges.pop() {
            let mut found = lock(libc::F_WRLCK, range.clone());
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

fn lock(kind: libc::c_int, bytes: Range<i64>) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start,
        l_len: bytes.end - bytes.start,
        l_pid: 0,
    }
}

/// Counts the cores of some CPUs. A CPU that Linux does not describe counts as a core.
fn physical(folder: &Path, cpus: &[u32]) -> usize {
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
        assert_eq!(physical(folder.path(), &[0, 1, 2, 3]), 2);
        assert_eq!(physical(folder.path(), &[0, 2]), 1);
        assert_eq!(physical(folder.path(), &[3, 8, 9]), 3);
    }

    #[test]
    fn only_busy_workers_take_cores() {
        let folder = tempfile::tempdir().unwrap();
        let worker = |worker, threads, is_shared| Claims {
            folder: File::open(folder.path()).unwrap(),
            worker,
            threads,
            is_shared,
        };
        let [a, b, c] = [7, 8, 9].map(|id| worker(id, 64, true));
        a.set(libc::F_RDLCK);
        assert_eq!(a.share(), 64);
        assert_eq!(worker(7, 64, true).share(), 64, "another part of a split");

        c.set(libc::F_RDLCK);
        b.set(libc::F_RDLCK);
        assert_eq!([a.share(), b.share(), c.share()], [22, 21, 21]);
        drop(c);
        assert_eq!(a.share(), 32, "a claim ends with its process");
        b.set(libc::F_UNLCK);
        assert_eq!(a.share(), 64);

        for (threads, left) in [(8, 56), (64, 32)] {
            let fixed = worker(3, threads, false);
            fixed.set(libc::F_RDLCK);
            assert_eq!([a.share(), fixed.share()], [left, threads]);
        }
    }
}
