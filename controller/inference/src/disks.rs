//! Whether this controller's disks have room for more of a tenant's data.
//!
//! A controller whose disk is full stops, so uploads and stored turns must end well before that.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_common::disk;
use izar_common::id::TenantId;
use tokio::sync::Mutex;

use crate::Inference;
use crate::error::Error;

/// How long a measurement is used. Too little arrives in that time to use up the reserve.
const MAX_AGE: Duration = Duration::from_millis(100);

/// The latest measurement of the data directory, and of each tenant's own storage.
#[derive(Default)]
pub struct Disks(std::sync::Mutex<BTreeMap<OsString, Arc<Mutex<Measurement>>>>);

#[derive(Default)]
struct Measurement {
    at: Option<Instant>,
    is_full: bool,
}

/// Refuses if a disk that would hold a tenant's data is nearly full.
pub async fn check(inference: &Inference, tenant: &TenantId) -> Result<(), Error> {
    let config = inference.config();
    let tenant = config.tenants.get(tenant);
    if let Some(storage) = tenant.and_then(|tenant| tenant.storage.as_ref()) {
        inference.disks.check(Path::new(storage)).await?;
    }
    inference.disks.check(inference.raft.texts().home()).await
}

impl Disks {
    /// A disk that hangs takes one thread, and delays only those who need that disk.
    async fn check(&self, folder: &Path) -> Result<(), Error> {
        let mut latest = self.latest(folder).lock_owned().await;
        if latest.at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            let folder = folder.to_owned();
            let measuring = tokio::task::spawn_blocking(move || {
                latest.repeat(&folder);
                latest
            });
            latest = measuring.await.map_err(|_| Error::Stopping)?;
        }
        match latest.is_full {
            true => Err(Error::DiskFull),
            false => Ok(()),
        }
    }

    fn latest(&self, folder: &Path) -> Arc<Mutex<Measurement>> {
        let mut all = self.0.lock().expect("no panic while the disks are held");
        match all.get(folder.as_os_str()) {
            Some(known) => known.clone(),
            None => all.entry(folder.into()).or_default().clone(),
        }
    }
}

impl Measurement {
    fn repeat(&mut self, folder: &Path) {
        let room = disk::room(folder);
        let is_full = room.is_some_and(|(free, total)| disk::is_nearly_full(free, total));
        if is_full && !self.is_full {
            log::warn!(path:% = folder.display(); "new files and stored turns are refused, because a disk is nearly full");
        }
        self.is_full = is_full;
        self.at = Some(Instant::now());
    }
}
