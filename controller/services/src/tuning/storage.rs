//! Checks that a job's checkpoints and its adapter will have room.
//!
//! A tenant's jobs claim that room from each other, so two that fit only alone run one after the other.
//! Nothing is reserved against uploads and conversations, which clients wait for.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use izar_common::id::TenantId;
use izar_inference::error::Error;

use super::{Job, Tuning};

/// How often a job looks whether the tenant's other job has left room.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The most that a step and an epoch add to a log.
const STEP_BYTES: usize = 32;
const EPOCH_BYTES: usize = 64;

/// The claims of the jobs that have a slot.
#[derive(Default)]
pub struct Claims(Mutex<Vec<Weak<Claim>>>);

/// The storage that a job counts on, until this is dropped.
pub struct Claim {
    tenant: TenantId,
    bytes: u64,
}

/// The most that a job stores at one time. A checkpoint or a report stays until the next one is whole.
pub fn peak_bytes(job: &Job, steps: usize, checkpoint_bytes: u64) -> u64 {
    let adapter_bytes = checkpoint_bytes / 3;
    let content = match steps {
        1 => adapter_bytes,
        2 => checkpoint_bytes + adapter_bytes,
        _ => 2 * checkpoint_bytes,
    };
    let log = STEP_BYTES * steps + EPOCH_BYTES * job.epochs;
    // Headers, seals and rows take the hundredth.
    content + content / 100 + 3 * log as u64
}

/// Claims storage for a job. One that has begun is not checked again: it has stored a part already.
pub async fn claim(
    tuning: &Tuning,
    tenant: &TenantId,
    bytes: u64,
    has_begun: bool,
) -> Result<Arc<Claim>, Error> {
    let claim = Arc::new(Claim {
        tenant: tenant.clone(),
        bytes,
    });
    if has_begun {
        tuning.claims.add(&claim, u64::MAX)?;
        return Ok(claim);
    }
    while !tuning.claims.add(&claim, free_bytes(tuning, tenant))? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if !tuning.raft.has_room(tenant, bytes).await {
        return Err(claim.refusal("a controller's disk has too little room; use a lower rank, or ask an operator to make room"));
    }
    Ok(claim)
}

fn free_bytes(tuning: &Tuning, tenant: &TenantId) -> u64 {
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

impl Claims {
    /// Returns false if the claim has to wait for another one.
    fn add(&self, claim: &Arc<Claim>, free: u64) -> Result<bool, Error> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        let others = all.iter().filter_map(Weak::upgrade);
        let claimed: u64 = others
            .filter(|other| other.tenant == claim.tenant)
            .map(|other| other.bytes)
            .sum();
        if claimed + claim.bytes <= free {
            all.push(Arc::downgrade(claim));
            return Ok(true);
        }
        if claimed > 0 {
            return Ok(false);
        }
        Err(claim.refusal(&format!(
            "the tenant has {} MiB left; use a lower rank, remove old files and jobs, or ask an operator to raise the tenant's --context-mib",
            free >> 20
        )))
    }
}

impl Claim {
    fn refusal(&self, cause: &str) -> Error {
        let mib = self.bytes.div_ceil(1 << 20);
        let message =
            format!("the job's checkpoints and adapter need {mib} MiB of storage, but {cause}");
        Error::invalid("rank", message)
    }
}
