//! Warns when the disk that holds a folder is nearly full, before writes fail.
//!
//! A controller whose log cannot grow stops, so operators need time to react. Nothing is deleted
//! here.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use nix::sys::statvfs::statvfs;

use crate::events;
use crate::tasks::spawn_blocking;

/// How often the free space is checked. No disk fills up within a minute unless it was nearly full.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A disk is nearly full below this much free space, or below a fiftieth of its size. That fraction is capped at
/// `MAX_LOW_DISK_WARNING_MIB`, which is plenty for any disk.
const MIN_LOW_DISK_WARNING_MIB: u64 = 1 << 10;
const DISK_RESERVE_DIVISOR: u64 = 50;
const MAX_LOW_DISK_WARNING_MIB: u64 = 20 << 10;

/// Free and total space of a disk at the last check; both 0 before the first.
#[derive(Debug, Default)]
pub struct DiskSpaceGauge {
    free_mib: AtomicU64,
    total_mib: AtomicU64,
}

impl DiskSpaceGauge {
    /// Free and total bytes.
    pub fn free_and_total_bytes(&self) -> (u64, u64) {
        (
            self.free_mib.load(Relaxed) << 20,
            self.total_mib.load(Relaxed) << 20,
        )
    }
}

/// Logs when the disk that holds `folder` becomes nearly full, and when it has free space again. Records each
/// measurement in `disk_space`. Runs until it is dropped.
pub async fn watch(folder: &Path, disk_space: &DiskSpaceGauge) {
    let mut was_full = false;
    loop {
        // A disk that hangs must not block a thread of the runtime.
        let path = folder.to_owned();
        let space = spawn_blocking(move || free_and_total_mib(&path)).await;
        if let Ok(Some((free_mib, total_mib))) = space {
            disk_space.free_mib.store(free_mib, Relaxed);
            disk_space.total_mib.store(total_mib, Relaxed);
            let is_full = is_nearly_full(free_mib, total_mib);
            if is_full && !was_full {
                log::error!(message_id = events::DISK_NEARLY_FULL, path:% = folder.display(), free_mib, total_mib; "the disk is nearly full");
            } else if was_full && !is_full {
                log::info!(path:% = folder.display(), free_mib, total_mib; "the disk has room again");
            }
            was_full = is_full;
        }
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
    }
}

/// Free space for an unprivileged process and total space, in MiB.
pub fn free_and_total_mib(folder: &Path) -> Option<(u64, u64)> {
    let stat = statvfs(folder).ok()?;
    let mib = |blocks: u64| ((u128::from(blocks) * u128::from(stat.fragment_size())) >> 20) as u64;
    Some((mib(stat.blocks_available()), mib(stat.blocks())))
}

/// Whether a disk with this much free space needs attention.
pub fn is_nearly_full(free_mib: u64, total_mib: u64) -> bool {
    free_mib < reserve_mib(total_mib)
}

/// The free space below which a disk of this size is nearly full.
pub fn reserve_mib(total_mib: u64) -> u64 {
    // On a very small disk, `MIN_LOW_DISK_WARNING_MIB` may exceed the total size.
    let min_mib = MIN_LOW_DISK_WARNING_MIB.min(total_mib / 10);
    min_mib.max((total_mib / DISK_RESERVE_DIVISOR).min(MAX_LOW_DISK_WARNING_MIB))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_by_its_size() {
        let gib = |n: u64| n << 10;
        assert!(is_nearly_full(gib(1) - 1, gib(100)) && !is_nearly_full(gib(3), gib(100)));
        assert!(is_nearly_full(gib(3), gib(200)) && !is_nearly_full(gib(5), gib(200)));
        assert!(is_nearly_full(gib(19), gib(10_000)) && !is_nearly_full(gib(20), gib(10_000)));
        assert!(
            is_nearly_full(99, 1_000) && !is_nearly_full(101, 1_000),
            "a disk of 1,000 MiB"
        );
    }

    #[test]
    fn free_space_is_read_for_any_folder() {
        let dir = tempfile::tempdir().unwrap();
        let (free, total) = free_and_total_mib(dir.path()).unwrap();
        assert!(free <= total && total > 0);
        assert_eq!(free_and_total_mib(&dir.path().join("not/there")), None);
    }
}
