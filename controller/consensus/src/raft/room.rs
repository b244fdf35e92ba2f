//! Admits stored data by the room on the fullest voter that can be reached.
//!
//! Every member stores everything, and stops when its disk is full. A measurement is outdated as soon as
//! it is made, so it names the entry that its disk had reached. All later entries count against it, and
//! so does what is being proposed. Only those who store data ask here; other commands use the reserve.

mod gauge;
mod ledger;

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_common::blob;
use izar_common::id::{NodeId, TenantId};
use izar_state::cluster::members::Stage;
use serde::{Deserialize, Serialize};

use super::Raft;
use gauge::Gauge;
use ledger::Ledger;

/// What a byte takes on the data disk: up to two in the log, whose pages are powers of two, one as a
/// text, and one while either is rewritten.
const DATA_COST: u64 = 4;
/// Less than this is too little to use up the reserve between two reports.
pub const SMALL_BYTES: usize = 64 << 10;
/// A disk raises the alert when it cannot take this much, which is one part of a file.
const ALERT_BYTES: u64 = izar_state::items::PART_BYTES as u64;
/// How long data waits for a measurement that includes the data before it, and how often it looks.
const PATIENCE: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(50);

/// One of a member's disks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Disk {
    Data,
    Models,
    /// A tenant's own storage, by its path.
    Storage(String),
}

/// A measurement of the room above a disk's reserve.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Spare {
    disk: Disk,
    bytes: u64,
    /// Everything through this entry was on the disk, or is counted in `unfetched`.
    durable: u64,
    /// For the disk of models: the bytes of registered files that it still lacks.
    #[serde(default)]
    unfetched: u64,
}

/// Why data is refused.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "the disk of {disk} on controller {node} is nearly full ({mib} MiB above its reserve), so new data is refused; make room there, or delete stored data"
)]
pub struct NoRoom {
    node: NodeId,
    disk: Disk,
    mib: u64,
}

/// Holds room for data. Keep it until the proposal has its reply.
#[derive(Debug)]
pub struct Reservation {
    room: Arc<Room>,
    bytes: u64,
}

/// This member's measurements and accounts.
#[derive(Debug, Default)]
pub struct Room {
    gauge: Gauge,
    /// The store of model files, and the MiB that the audit trail needs.
    settings: OnceLock<(blob::Store, u64)>,
    ledger: Mutex<Ledger>,
    reserved: AtomicU64,
}

impl Raft {
    /// Names the store of model files, and the free space below which requests are not audited.
    pub fn set_disks(&self, models: blob::Store, audit_reserve_mib: u64) {
        let _ = self.room.settings.set((models, audit_reserve_mib));
    }

    /// Reserves room for `bytes` on every voter, also in the tenant's own storage. Cancellation-safe.
    pub async fn reserve(
        &self,
        tenant: Option<&TenantId>,
        bytes: usize,
    ) -> Result<Reservation, NoRoom> {
        let disks = self.disks_of(tenant);
        if bytes > SMALL_BYTES {
            self.reports.hurry();
        }

        let (bytes, began) = (bytes as u64, Instant::now());
        loop {
            self.refresh(&disks).await;
            let (voters, spares) = self.spares(|disk| disks.contains(disk));
            // Every other voter may be admitting as much at this moment.
            check(&spares, |_| voters * bytes)?;

            let reserved = self.room.reserved.fetch_add(bytes, SeqCst) + bytes;
            let reservation = Reservation {
                room: self.room.clone(),
                bytes,
            };
            match check(&spares, |spare| {
                voters * reserved + self.room.ledger().after(spare.durable)
            }) {
                Ok(()) => return Ok(reservation),
                Err(refusal) if began.elapsed() >= PATIENCE => return Err(refusal),
                Err(_) => drop(reservation),
            }
            self.reports.hurry();
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether every voter has room for `bytes` that a tenant will store over time. Reserves nothing.
    pub async fn has_room(&self, tenant: &TenantId, bytes: u64) -> bool {
        let disks = self.disks_of(Some(tenant));
        self.refresh(&disks).await;
        let (_, spares) = self.spares(|disk| disks.contains(disk));
        check(&spares, |_| bytes).is_ok()
    }

    /// How many more bytes of model files each other voter can take, once it has fetched the registered ones. It
    /// will not fetch the `absent` bytes of those, which this member lacks too. Leaves out who cannot be reached.
    pub async fn model_room(&self, absent: u64) -> Vec<(NodeId, u64)> {
        let (applied, began) = (self.config.borrow().applied, Instant::now());
        loop {
            let (_, mut spares) = self.spares(|disk| *disk == Disk::Models);
            spares.retain(|(node, _)| *node != self.origin.node);
            let is_fresh = spares.iter().all(|(_, spare)| spare.durable >= applied);
            if is_fresh || began.elapsed() >= PATIENCE {
                let left = |(node, spare): (NodeId, Spare)| {
                    let coming = spare.unfetched.saturating_sub(absent);
                    (node, spare.bytes.saturating_sub(coming))
                };
                return spares.into_iter().map(left).collect();
            }
            self.reports.hurry();
            tokio::time::sleep(LOOK).await;
        }
    }

    /// The disks for whose sake data is refused now.
    pub fn full_disks(&self) -> Vec<NoRoom> {
        let (voters, spares) = self.spares(|disk| *disk != Disk::Models);
        let refusal = |one| check(one, |_| voters * ALERT_BYTES).err();
        spares.chunks(1).filter_map(refusal).collect()
    }

    /// Measures all disks of this member.
    pub async fn measure_room(&self) -> Vec<Spare> {
        let config = self.config.borrow().clone();
        let mut disks = vec![Disk::Data, Disk::Models];
        for tenant in config.tenants.values() {
            disks.extend(tenant.storage.clone().map(Disk::Storage));
        }
        self.room.gauge.keep_only(&disks);
        self.refresh(&disks).await;
        self.room.gauge.latest(|_| true)
    }

    /// The disks that a tenant's data reaches.
    fn disks_of(&self, tenant: Option<&TenantId>) -> Vec<Disk> {
        let storage = tenant.and_then(|id| self.config.borrow().tenants.get(id)?.storage.clone());
        let mut disks = vec![Disk::Data];
        disks.extend(storage.map(Disk::Storage));
        disks
    }

    /// The number of voters, and the measurements of those that can be reached.
    fn spares(&self, is_wanted: impl Fn(&Disk) -> bool) -> (u64, Vec<(NodeId, Spare)>) {
        let members = self.net.members();
        let own = self.room.gauge.latest(&is_wanted).into_iter();
        let mut spares: Vec<_> = own.map(|spare| (self.origin.node.clone(), spare)).collect();
        for (node, report) in self.peer_reports() {
            if members
                .get(&node)
                .is_some_and(|one| one.stage == Stage::Voting)
            {
                let wanted = report.room.iter().filter(|spare| is_wanted(&spare.disk));
                spares.extend(wanted.map(|spare| (node.clone(), spare.clone())));
            }
        }
        (members.at(Stage::Voting).count() as u64, spares)
    }
}

/// Fails for the first disk that cannot take the bytes that are `coming` to it.
fn check(spares: &[(NodeId, Spare)], coming: impl Fn(&Spare) -> u64) -> Result<(), NoRoom> {
    for (node, spare) in spares {
        let cost = if spare.disk == Disk::Data {
            DATA_COST
        } else {
            1
        };
        if coming(spare).saturating_mul(cost) >= spare.bytes {
            return Err(NoRoom {
                node: node.clone(),
                disk: spare.disk.clone(),
                mib: spare.bytes >> 20,
            });
        }
    }
    Ok(())
}

impl Room {
    /// Counts entries through `index`, before their proposers give up their reservations.
    pub(super) fn count(&self, index: u64, bytes: u64) {
        self.ledger().add(index, bytes);
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger
            .lock()
            .expect("no panic while the ledger is held")
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.room.reserved.fetch_sub(self.bytes, SeqCst);
    }
}

impl std::fmt::Display for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Data => "the data directory",
            Self::Models => "the model files",
            Self::Storage(path) => path,
        })
    }
}
