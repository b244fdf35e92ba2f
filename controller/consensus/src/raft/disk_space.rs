//! Admission control for stored data, by the free disk space of the fullest reachable voter.
//!
//! Every member stores everything, and stops when its disk is full. A measurement is outdated as soon as it is made, so
//! it includes the member's flushed index. All later entries count against it, and so does what is being proposed. Only
//! commands that store data reserve space here; other commands use the disk's reserve.

mod gauge;
mod ledger;

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_common::blob;
use izar_common::id::{NodeId, TenantId};
use izar_state::cluster::members::RaftMemberStage;
use serde::{Deserialize, Serialize};

use super::RaftHandle;
use gauge::FreeSpaceCache;
use ledger::AppliedBytesLedger;

/// What a byte takes on the data disk: up to two in the log, whose pages are powers of two, one as a
/// text, and one while either is rewritten.
const DATA_DISK_SPACE_AMPLIFICATION: u64 = 4;
/// A write up to this size is too small to use up the reserve between two peer reports.
pub const DISK_RESERVATION_THRESHOLD_BYTES: usize = 64 << 10;
/// A disk raises the alert when it cannot take this much, which is one part of a file.
const DISK_FULL_ALERT_BYTES: u64 = izar_state::items::MAX_ITEM_PART_BYTES as u64;
/// How long a write waits for a measurement that includes the writes before it, and how often it polls.
const FREE_SPACE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One of a member's disks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberDiskRole {
    Data,
    Models,
    /// A tenant's own storage, by its path.
    Storage(String),
}

/// A measurement of the free space above a disk's reserve.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FreeSpace {
    disk: MemberDiskRole,
    bytes: u64,
    /// Everything through this entry was on the disk, or is counted in `unfetched`.
    #[serde(rename = "durable")]
    flushed_index: u64,
    /// For the disk of models: the bytes of registered files that it still lacks.
    #[serde(default)]
    unfetched: u64,
}

/// A voter's disk is too full to store more data.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "the disk of {disk} on controller {node} is nearly full ({free_mib} MiB above its reserve), so new data is refused; make room there, or delete stored data"
)]
pub struct DiskFullError {
    node: NodeId,
    disk: MemberDiskRole,
    free_mib: u64,
}

/// Reserves disk space for data. Keep it until the proposal has its reply.
#[derive(Debug)]
pub struct DiskSpaceReservation {
    tracker: Arc<DiskSpaceTracker>,
    bytes: u64,
}

/// This member's disk measurements, the sizes of the applied entries, and the reserved bytes.
#[derive(Debug, Default)]
pub struct DiskSpaceTracker {
    gauge: FreeSpaceCache,
    settings: OnceLock<DiskAdmissionSettings>,
    ledger: Mutex<AppliedBytesLedger>,
    reserved_bytes: AtomicU64,
}

#[derive(Debug)]
struct DiskAdmissionSettings {
    /// The store of model files.
    models: blob::BlobStore,
    /// The free space that the audit trail needs.
    audit_reserve_mib: u64,
}

impl RaftHandle {
    /// Sets the store of model files, and the free space below which requests are not audited.
    pub fn configure_disks(&self, models: blob::BlobStore, audit_reserve_mib: u64) {
        let _ = self.disk_space.settings.set(DiskAdmissionSettings {
            models,
            audit_reserve_mib,
        });
    }

    /// Reserves disk space for `bytes` on every voter, also in the tenant's own storage. Cancellation-safe.
    pub async fn reserve_disk_space(
        &self,
        tenant: Option<&TenantId>,
        bytes: usize,
    ) -> Result<DiskSpaceReservation, DiskFullError> {
        let disks = self.disks_of(tenant);
        if bytes > DISK_RESERVATION_THRESHOLD_BYTES {
            self.peer_reports.expedite();
        }

        let bytes = bytes as u64;
        let started_at = Instant::now();
        loop {
            self.refresh_free_space(&disks).await;
            let (voter_count, measurements) = self.voter_measurements(|disk| disks.contains(disk));
            // Every other voter may be admitting as much at this moment.
            ensure_fits(&measurements, |_| voter_count * bytes)?;

            let reserved_bytes = self.disk_space.reserved_bytes.fetch_add(bytes, SeqCst) + bytes;
            let reservation = DiskSpaceReservation {
                tracker: self.disk_space.clone(),
                bytes,
            };
            match ensure_fits(&measurements, |free_space| {
                voter_count * reserved_bytes
                    + self
                        .disk_space
                        .ledger()
                        .bytes_after(free_space.flushed_index)
            }) {
                Ok(()) => return Ok(reservation),
                Err(refusal) if started_at.elapsed() >= FREE_SPACE_WAIT_TIMEOUT => {
                    return Err(refusal);
                }
                Err(_) => drop(reservation),
            }
            self.peer_reports.expedite();
            tokio::time::sleep(FREE_SPACE_POLL_INTERVAL).await;
        }
    }

    /// Whether every voter has disk space for `bytes` that a tenant will store over time. Reserves nothing.
    pub async fn has_disk_space(&self, tenant: &TenantId, bytes: u64) -> bool {
        let disks = self.disks_of(Some(tenant));
        self.refresh_free_space(&disks).await;
        let (_, measurements) = self.voter_measurements(|disk| disks.contains(disk));
        ensure_fits(&measurements, |_| bytes).is_ok()
    }

    /// How many more bytes of model files each other voter can take, once it has fetched the registered ones. It will
    /// not fetch the `lost_bytes` of those, which this member lacks too. Leaves out unreachable voters.
    pub async fn peer_space_for_models(&self, lost_bytes: u64) -> Vec<(NodeId, u64)> {
        let config_index = self.config.borrow().applied;
        let started_at = Instant::now();
        loop {
            let (_, mut measurements) =
                self.voter_measurements(|disk| *disk == MemberDiskRole::Models);
            measurements.retain(|(node, _)| *node != self.origin.node);
            let is_fresh = measurements
                .iter()
                .all(|(_, free_space)| free_space.flushed_index >= config_index);
            if is_fresh || started_at.elapsed() >= FREE_SPACE_WAIT_TIMEOUT {
                let remaining_space = |(node, free_space): (NodeId, FreeSpace)| {
                    let incoming_bytes = free_space.unfetched.saturating_sub(lost_bytes);
                    (node, free_space.bytes.saturating_sub(incoming_bytes))
                };
                return measurements.into_iter().map(remaining_space).collect();
            }
            self.peer_reports.expedite();
            tokio::time::sleep(FREE_SPACE_POLL_INTERVAL).await;
        }
    }

    /// The disks that are so full that data is refused now.
    pub fn full_disks(&self) -> Vec<DiskFullError> {
        let (voter_count, measurements) =
            self.voter_measurements(|disk| *disk != MemberDiskRole::Models);
        let refusal =
            |measurement| ensure_fits(measurement, |_| voter_count * DISK_FULL_ALERT_BYTES).err();
        measurements.chunks(1).filter_map(refusal).collect()
    }

    /// Measures all disks of this member.
    pub async fn measure_free_space(&self) -> Vec<FreeSpace> {
        let config = self.config.borrow().clone();
        let mut disks = vec![MemberDiskRole::Data, MemberDiskRole::Models];
        for tenant in config.tenants.values() {
            disks.extend(tenant.storage.clone().map(MemberDiskRole::Storage));
        }
        self.disk_space.gauge.keep_only(&disks);
        self.refresh_free_space(&disks).await;
        self.disk_space.gauge.latest(|_| true)
    }

    /// The disks that a tenant's data reaches.
    fn disks_of(&self, tenant: Option<&TenantId>) -> Vec<MemberDiskRole> {
        let storage = tenant.and_then(|id| self.config.borrow().tenants.get(id)?.storage.clone());
        let mut disks = vec![MemberDiskRole::Data];
        disks.extend(storage.map(MemberDiskRole::Storage));
        disks
    }

    /// The number of voters, and the measurements of the reachable ones.
    fn voter_measurements(
        &self,
        includes_disk: impl Fn(&MemberDiskRole) -> bool,
    ) -> (u64, Vec<(NodeId, FreeSpace)>) {
        let membership = self.transport.membership();
        let own_measurements = self.disk_space.gauge.latest(&includes_disk).into_iter();
        let mut measurements: Vec<_> = own_measurements
            .map(|free_space| (self.origin.node.clone(), free_space))
            .collect();
        for (node, report) in self.peer_reports() {
            if membership
                .get(&node)
                .is_some_and(|member| member.stage == RaftMemberStage::Voting)
            {
                let peer_measurements = report
                    .free_space
                    .iter()
                    .filter(|free_space| includes_disk(&free_space.disk));
                measurements
                    .extend(peer_measurements.map(|free_space| (node.clone(), free_space.clone())));
            }
        }
        (
            membership.in_stage(RaftMemberStage::Voting).count() as u64,
            measurements,
        )
    }
}

/// Fails for the first disk that cannot take its `incoming_bytes`.
fn ensure_fits(
    measurements: &[(NodeId, FreeSpace)],
    incoming_bytes: impl Fn(&FreeSpace) -> u64,
) -> Result<(), DiskFullError> {
    for (node, free_space) in measurements {
        let amplification = if free_space.disk == MemberDiskRole::Data {
            DATA_DISK_SPACE_AMPLIFICATION
        } else {
            1
        };
        if incoming_bytes(free_space).saturating_mul(amplification) >= free_space.bytes {
            return Err(DiskFullError {
                node: node.clone(),
                disk: free_space.disk.clone(),
                free_mib: free_space.bytes >> 20,
            });
        }
    }
    Ok(())
}

impl DiskSpaceTracker {
    /// Counts the bytes of entries through `index`, before their proposers release their reservations.
    pub(super) fn record_applied(&self, index: u64, bytes: u64) {
        self.ledger().add(index, bytes);
    }

    fn ledger(&self) -> MutexGuard<'_, AppliedBytesLedger> {
        self.ledger
            .lock()
            .expect("no panic while the ledger is held")
    }
}

impl Drop for DiskSpaceReservation {
    fn drop(&mut self) {
        self.tracker.reserved_bytes.fetch_sub(self.bytes, SeqCst);
    }
}

impl std::fmt::Display for MemberDiskRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Data => "the data directory",
            Self::Models => "the model files",
            Self::Storage(path) => path,
        })
    }
}
