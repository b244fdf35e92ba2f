//! Shares the process's file descriptors, so that connections cannot take those that storage needs.
//!
//! The kernel always hands out the lowest free number. So a socket's number shows how many are in use,
//! and closing the sockets with high numbers keeps the top of the range free, without counting anything:
//!
//! ```text
//! 0 ── anything ──┬── files and outgoing connections ──┬── files ── limit
//! ```

use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The soft limit that a daemon asks for. Children inherit it, and some programs close every possible
/// descriptor at their start, so it is not simply the hard limit.
const TARGET_OPEN_FILE_LIMIT: u64 = 65_536;
/// Each of the two reserves has a fifth of the limit, up to this many.
const MAX_RESERVED_DESCRIPTORS: u64 = 2_048;
/// How long storage waits for a descriptor: 20 s, which is less than the watchdog's limit.
const MAX_FD_EXHAUSTION_RETRIES: u32 = 1_000;
const OUT_OF_DESCRIPTORS_BACKOFF: Duration = Duration::from_millis(20);

/// Who has opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionDirection {
    Incoming,
    Outgoing,
}

impl ConnectionDirection {
    /// Whether a new connection may stay open.
    pub fn has_capacity_for(self, socket: &impl AsRawFd) -> bool {
        u64::from(socket.as_raw_fd().unsigned_abs()) < self.capacity()
    }

    /// How many descriptors may be in use before such connections are refused.
    pub fn capacity(self) -> u64 {
        self.capacity_at_limit(open_file_limit())
    }

    fn capacity_at_limit(self, limit: u64) -> u64 {
        let reserve = (limit / 5).min(MAX_RESERVED_DESCRIPTORS);
        match self {
            Self::Incoming => limit - 2 * reserve,
            Self::Outgoing => limit - reserve,
        }
    }
}

/// Raises the soft limit for a daemon that accepts this many connections, as far as the hard limit allows.
pub fn raise_limit(connections: u64) {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let target = connections
            .saturating_mul(2)
            .max(TARGET_OPEN_FILE_LIMIT)
            .max(soft);
        // If this is refused, the reserves apply to the old limit.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, target.min(hard), hard);
    }
}

/// How many files this process may have open. It is read each time, because `prlimit` can change it.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft)
}

/// Repeats `open` while no descriptor is free, and blocks meanwhile. For storage, whose errors end the
/// process: a burst of reads can use up even the reserve, and so can other processes.
pub fn retry_open<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..MAX_FD_EXHAUSTION_RETRIES {
        match open() {
            Err(error) if is_out_of_descriptors(&error) => {
                std::thread::sleep(OUT_OF_DESCRIPTORS_BACKOFF)
            }
            result => return result,
        }
    }
    open()
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EMFILE | Errno::ENFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incoming_connections_are_refused_first_and_files_last() {
        let rooms = |limit| {
            [ConnectionDirection::Incoming, ConnectionDirection::Outgoing]
                .map(|it| it.capacity_at_limit(limit))
        };
        assert_eq!(rooms(1_024), [616, 820]);
        assert_eq!(rooms(TARGET_OPEN_FILE_LIMIT), [61_440, 63_488]);
    }

    #[test]
    fn only_a_shortage_of_descriptors_is_retried() {
        let mut errors = [Errno::EMFILE, Errno::ENFILE, Errno::ENOENT].into_iter();
        let result: io::Result<()> = retry_open(|| Err(errors.next().unwrap().into()));
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
