//! Checks that there will be enough storage for a job's checkpoints and its adapter.
//!
//! A tenant's jobs claim that storage against each other, so two that fit only alone run one after the other. Nothing
//! is reserved against uploads and conversations, which clients wait for.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use izar_common::id::TenantId;
use izar_inference::error::Error;

use super::{TuningJobSpec, TuningService};

/// How often a job checks whether the tenant's other job has freed storage.
const TUNING_STORAGE_WAIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The most that a step and an epoch add to a log.
const TRAINING_LOG_BYTES_PER_STEP: usize = 32;
const TRAINING_LOG_BYTES_PER_EPOCH: usize = 64;

/// The claims of the jobs that have a slot.
#[derive(Default)]
pub struct TuningStorageClaimRegistry(Mutex<Vec<Weak<TuningStorageClaim>>>);

/// The storage that a job counts on, until this is dropped.
pub struct TuningStorageClaim {
    tenant: TenantId,
    bytes: u64,
}

/// The most that a job stores at one time. A checkpoint or a report stays until the next one is whole.
pub fn peak_bytes(job: &TuningJobSpec, steps: usize, checkpoint_bytes: u64) -> u64 {
    let adapter_bytes = checkpoint_bytes / 3;
    let content_bytes = match steps {
        1 => adapter_bytes,
        2 => checkpoint_bytes + adapter_bytes,
        _ => 2 * checkpoint_bytes,
    };
    let log_bytes = TRAINING_LOG_BYTES_PER_STEP * steps + TRAINING_LOG_BYTES_PER_EPOCH * job.epochs;
    // The extra 1 % is for headers, seals and rows.
    content_bytes + content_bytes / 100 + 3 * log_bytes as u64
}

/// Claims storage for a job. One that has begun is not checked again: it has stored a part already.
pub async fn claim(
    tuning: &TuningService,
    tenant: &TenantId,
    bytes: u64,
    has_begun: bool,
) -> Result<Arc<TuningStorageClaim>, Error> {
    let claim = Arc::new(TuningStorageClaim {
        tenant: tenant.clone(),
        bytes,
    });
    if has_begun {
        tuning.storage_claims.try_add(&claim, u64::MAX)?;
        return Ok(claim);
    }
    while !tuning
        .storage_claims
        .try_add(&claim, free_bytes(tuning, tenant))?
    {
        tokio::time::sleep(TUNING_STORAGE_WAIT_POLL_INTERVAL).await;
    }
    if !tuning.raft.has_disk_space(tenant, bytes).await {
        return Err(claim.insufficient_storage("a controller's disk has too little room; use a lower rank, or ask an operator to make room"));
    }
    Ok(claim)
}

fn free_bytes(tuning: &TuningService, tenant: &TenantId) -> u64 {
    let config = tuning.models.config();
    let mib = config
        .tenants
        .get(tenant)
        .map_or(0, |tenant| tenant.context_mib);
    let used = tuning
        .raft
        .state()
        .read(|state| state.context_bytes(tenant));
    (u64::from(mib) << 20).saturating_sub(used)
}

impl TuningStorageClaimRegistry {
    /// Returns false if the claim has to wait for another one.
    fn try_add(&self, claim: &Arc<TuningStorageClaim>, free_bytes: u64) -> Result<bool, Error> {
        let mut claims = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        claims.retain(|other| other.strong_count() > 0);
        let others = claims.iter().filter_map(Weak::upgrade);
        let claimed: u64 = others
            .filter(|other| other.tenant == claim.tenant)
            .map(|other| other.bytes)
            .sum();
        if claimed + claim.bytes <= free_bytes {
            claims.push(Arc::downgrade(claim));
            return Ok(true);
        }
        if claimed > 0 {
            return Ok(false);
        }
        Err(claim.insufficient_storage(&format!(
            "the tenant has {} MiB left; use a lower rank, remove old files and jobs, or ask an operator to raise the tenant's --context-mib",
            free_bytes >> 20
        )))
    }
}

impl TuningStorageClaim {
    fn insufficient_storage(&self, cause: &str) -> Error {
        let mib = self.bytes.div_ceil(1 << 20);
        let message =
            format!("the job's checkpoints and adapter need {mib} MiB of storage, but {cause}");
        Error::invalid("rank", message)
    }
}
