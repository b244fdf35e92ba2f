//! Measures this member's disks. One that hangs takes a single thread, and keeps its last measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future;
use izar_common::id::Hash;
use izar_common::{disk, tasks};
use izar_state::State;

use super::{Disk, Room, Spare};
use crate::raft::Raft;

/// How long a measurement is used.
const MAX_AGE: Duration = Duration::from_millis(100);
/// How long a caller waits for a new one.
const LIMIT: Duration = Duration::from_millis(500);

/// The latest measurement of each disk.
#[derive(Debug, Default)]
pub struct Gauge(Mutex<BTreeMap<Disk, Measurement>>);

#[derive(Debug, Default)]
struct Measurement {
    is_running: bool,
    at: Option<Instant>,
    spare: Option<Spare>,
}

impl Raft {
    /// Repeats the measurements of these disks that are too old.
    pub(super) async fn refresh(&self, disks: &[Disk]) {
        let mut running = Vec::new();
        for disk in disks {
            if !self.room.gauge.begin(disk) {
                continue;
            }
            let (durable, files) = match disk {
                Disk::Models => self
                    .state()
                    .read(|state| (state.applied(), model_files(state))),
                _ => (*self.durable.reached.borrow(), BTreeMap::new()),
            };
            let (room, disk, home) = (
                self.room.clone(),
                disk.clone(),
                self.texts.home().to_owned(),
            );
            running.push(tasks::spawn_blocking(move || {
                // Counted first: a file that arrives meanwhile then counts twice rather than never.
                let store = room.settings.get().map(|(store, _)| store);
                let missing = |(hash, bytes): (Hash, u64)| {
                    bytes.saturating_sub(store.map_or(0, |store| store.allocated(&hash)))
                };
                let unfetched = files.into_iter().map(missing).sum();
                let spare = measure(&room, &disk, &home).map(|bytes| Spare {
                    disk: disk.clone(),
                    bytes,
                    durable,
                    unfetched,
                });
                let done = Measurement {
                    is_running: false,
                    at: Some(Instant::now()),
                    spare,
                };
                room.gauge.all().insert(disk, done);
            }));
        }
        if !running.is_empty() {
            let _ = tokio::time::timeout(LIMIT, future::join_all(running)).await;
        }
    }
}

impl Gauge {
    pub fn latest(&self, is_wanted: impl Fn(&Disk) -> bool) -> Vec<Spare> {
        let all = self.all();
        let wanted = all.iter().filter(|(disk, _)| is_wanted(disk));
        wanted.filter_map(|(_, last)| last.spare.clone()).collect()
    }

    pub fn keep_only(&self, disks: &[Disk]) {
        let used = BTreeSet::from_iter(disks);
        self.all().retain(|disk, _| used.contains(disk));
    }

    /// Returns whether the caller is to measure this disk.
    fn begin(&self, disk: &Disk) -> bool {
        let mut all = self.all();
        let last = all.entry(disk.clone()).or_default();
        let is_due = !last.is_running && last.at.is_none_or(|at| at.elapsed() > MAX_AGE);
        last.is_running |= is_due;
        is_due
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<Disk, Measurement>> {
        self.0
            .lock()
            .expect("no panic while the measurements are held")
    }
}

/// The size of each file of the registered models.
fn model_files(state: &State) -> BTreeMap<Hash, u64> {
    let files = state.manifests().flat_map(|(_, manifest)| &manifest.files);
    files.map(|file| (file.hash, file.bytes)).collect()
}

/// The bytes above a disk's reserve. Some network file systems report no size at all.
fn measure(room: &Room, disk: &Disk, home: &Path) -> Option<u64> {
    let settings = room.settings.get();
    let (folder, audit_mib) = match disk {
        Disk::Models => return settings?.0.spare_bytes(),
        Disk::Data => (home, settings.map_or(0, |(_, mib)| *mib)),
        Disk::Storage(path) => (Path::new(path), 0),
    };
    let (free_mib, total_mib) = disk::room(folder)?;
    let reserve_mib = disk::reserve_mib(total_mib).saturating_add(audit_mib);
    (total_mib > 0).then(|| free_mib.saturating_sub(reserve_mib) << 20)
}
