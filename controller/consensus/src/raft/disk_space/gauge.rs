//! Measures the free space of this member's disks. A disk that hangs blocks a single thread, and keeps its last
//! measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future;
use izar_common::id::Hash;
use izar_common::{disk, tasks};
use izar_state::ReplicatedState;

use super::{DiskSpaceTracker, FreeSpace, MemberDiskRole};
use crate::raft::RaftHandle;

/// How long a measurement is used.
const MAX_DISK_MEASUREMENT_AGE: Duration = Duration::from_millis(100);
/// How long a caller waits for a new measurement.
const DISK_MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The latest measurement of each disk.
#[derive(Debug, Default)]
pub struct FreeSpaceCache(Mutex<BTreeMap<MemberDiskRole, CachedDiskMeasurement>>);

#[derive(Debug, Default)]
struct CachedDiskMeasurement {
    is_running: bool,
    measured_at: Option<Instant>,
    free_space: Option<FreeSpace>,
}

impl RaftHandle {
    /// Repeats the measurements of these disks that are too old.
    pub(super) async fn refresh_free_space(&self, disks: &[MemberDiskRole]) {
        let mut running = Vec::new();
        for disk in disks {
            if !self.disk_space.gauge.try_begin_measurement(disk) {
                continue;
            }
            let (flushed_index, files) = match disk {
                MemberDiskRole::Models => self
                    .state()
                    .read(|state| (state.applied_index(), model_files(state))),
                _ => (*self.durable.flushed_index.borrow(), BTreeMap::new()),
            };
            let tracker = self.disk_space.clone();
            let disk = disk.clone();
            let texts_dir = self.text_store.dir().to_owned();
            running.push(tasks::spawn_blocking(move || {
                // Counted first: a file that arrives meanwhile then counts twice rather than never.
                let store = tracker.settings.get().map(|settings| &settings.models);
                let unfetched_bytes = |(hash, bytes): (Hash, u64)| {
                    bytes.saturating_sub(store.map_or(0, |store| store.allocated_bytes(&hash)))
                };
                let unfetched = files.into_iter().map(unfetched_bytes).sum();
                let free_space =
                    measure_free_bytes(&tracker, &disk, &texts_dir).map(|bytes| FreeSpace {
                        disk: disk.clone(),
                        bytes,
                        flushed_index,
                        unfetched,
                    });
                let measurement = CachedDiskMeasurement {
                    is_running: false,
                    measured_at: Some(Instant::now()),
                    free_space,
                };
                tracker.gauge.lock().insert(disk, measurement);
            }));
        }
        if !running.is_empty() {
            let _ = tokio::time::timeout(DISK_MEASUREMENT_TIMEOUT, future::join_all(running)).await;
        }
    }
}

impl FreeSpaceCache {
    pub fn latest(&self, includes_disk: impl Fn(&MemberDiskRole) -> bool) -> Vec<FreeSpace> {
        let measurements = self.lock();
        let included = measurements.iter().filter(|(disk, _)| includes_disk(disk));
        included
            .filter_map(|(_, last)| last.free_space.clone())
            .collect()
    }

    pub fn keep_only(&self, disks: &[MemberDiskRole]) {
        let used = BTreeSet::from_iter(disks);
        self.lock().retain(|disk, _| used.contains(disk));
    }

    /// Returns whether the caller is to measure this disk.
    fn try_begin_measurement(&self, disk: &MemberDiskRole) -> bool {
        let mut measurements = self.lock();
        let last = measurements.entry(disk.clone()).or_default();
        let is_due = !last.is_running
            && last
                .measured_at
                .is_none_or(|at| at.elapsed() > MAX_DISK_MEASUREMENT_AGE);
        last.is_running |= is_due;
        is_due
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberDiskRole, CachedDiskMeasurement>> {
        self.0
            .lock()
            .expect("no panic while the measurements are held")
    }
}

/// The size of each file of the registered models.
fn model_files(state: &ReplicatedState) -> BTreeMap<Hash, u64> {
    let files = state.manifests().flat_map(|(_, manifest)| &manifest.files);
    files.map(|file| (file.hash, file.bytes)).collect()
}

/// The free bytes above a disk's reserve. Some network file systems report no size at all.
fn measure_free_bytes(
    tracker: &DiskSpaceTracker,
    disk: &MemberDiskRole,
    texts_dir: &Path,
) -> Option<u64> {
    let settings = tracker.settings.get();
    let (folder, audit_mib) = match disk {
        MemberDiskRole::Models => return settings?.models.spare_bytes(),
        MemberDiskRole::Data => (
            texts_dir,
            settings.map_or(0, |settings| settings.audit_reserve_mib),
        ),
        MemberDiskRole::Storage(path) => (Path::new(path), 0),
    };
    let (free_mib, total_mib) = disk::free_and_total_mib(folder)?;
    let reserve_mib = disk::reserve_mib(total_mib).saturating_add(audit_mib);
    (total_mib > 0).then(|| free_mib.saturating_sub(reserve_mib) << 20)
}
