//! A batch that runs on the leader: its owner, its access checks, and its share of the leader's permits, memory and
//! threads.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::{ApiKeyId, ProjectId, TenantId};
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::internal;
use izar_inference::memory::MemoryReservation;
use izar_inference::permits::{KeyedSemaphore, Permit};
use izar_state::ReplicatedState;
use izar_state::items::ProjectItem;
use tokio_util::task::TaskTracker;

use super::BatchService;
use super::labels::BatchSpec;

/// The most batches of a project that run their lines at once. Each holds a part of its file in memory.
const MAX_RUNNING_BATCHES_PER_PROJECT: u32 = 4;

/// The most tenants that have a whole file validated or written at once.
const MAX_CONCURRENT_BATCH_FILE_PASSES: usize = 4;

/// How long a step waits for memory. After that, the batch releases all that it holds, and restarts from its saved
/// results.
const BATCH_MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

pub struct RunningBatch {
    pub service: Arc<BatchService>,
    pub item: ProjectItem,
    pub spec: BatchSpec,
    pub permits: SharedBatchSemaphores,
    /// The lines that are being answered now.
    pub attempts: TaskTracker,
}

/// The permits that all batches share. A free permit goes to the owner that has had the least. Cheap to clone.
#[derive(Clone)]
pub struct SharedBatchSemaphores {
    running_batches: KeyedSemaphore<ProjectId>,
    file_passes: KeyedSemaphore<TenantId>,
    unanswered_listings: KeyedSemaphore<TenantId>,
    tenant_lines: KeyedSemaphore<TenantId>,
    tenant_guarded_lines: KeyedSemaphore<TenantId>,
    project_guarded_lines: KeyedSemaphore<ProjectId>,
    key_lines: KeyedSemaphore<ApiKeyId>,
    key_throttle: KeyedSemaphore<ApiKeyId>,
    project_throttle: KeyedSemaphore<ProjectId>,
}

/// The permits that a line holds while it runs.
pub struct BatchLinePermits {
    _key: Permit<ApiKeyId>,
    _guarded: Option<BatchLineGuardServicePermits>,
    _tenant: Permit<TenantId>,
}

/// The additional permits that a line holds if its project has a guard.
struct BatchLineGuardServicePermits {
    _project: Permit<ProjectId>,
    _tenant: Permit<TenantId>,
}

impl SharedBatchSemaphores {
    pub fn new(max_lines: u32) -> Self {
        Self {
            running_batches: KeyedSemaphore::new(usize::MAX),
            file_passes: KeyedSemaphore::new(MAX_CONCURRENT_BATCH_FILE_PASSES),
            unanswered_listings: KeyedSemaphore::new(MAX_CONCURRENT_BATCH_FILE_PASSES),
            tenant_lines: KeyedSemaphore::new(max_lines as usize),
            tenant_guarded_lines: KeyedSemaphore::new(three_quarters(max_lines) as usize),
            project_guarded_lines: KeyedSemaphore::new(usize::MAX),
            key_lines: KeyedSemaphore::new(usize::MAX),
            key_throttle: KeyedSemaphore::new(usize::MAX),
            project_throttle: KeyedSemaphore::new(usize::MAX),
        }
    }
}

impl RunningBatch {
    /// The caller that created the batch, if it could still do so now.
    pub fn caller(&self) -> Result<ApiCaller, Error> {
        let caller = self.service.keys.caller_by_key_id(&self.item.key)?;
        self.service.check_access(&caller, &self.spec)?;
        Ok(caller)
    }

    /// How many lines of its tenant may run at once.
    pub fn max_concurrent_lines(&self) -> u32 {
        self.service.limits.batch_lines.div_ceil(2)
    }

    /// Waits until the batch may run its lines.
    pub async fn acquire_run_permit(&self) -> Permit<ProjectId> {
        acquire(
            &self.permits.running_batches,
            &self.item.project,
            MAX_RUNNING_BATCHES_PER_PROJECT,
        )
        .await
    }

    /// Waits until the batch may validate or write a whole file.
    pub async fn acquire_file_permit(&self) -> Permit<TenantId> {
        acquire(&self.permits.file_passes, &self.item.tenant, 1).await
    }

    /// Waits until the batch may list the requests that a stop has left unanswered.
    pub async fn acquire_listing_permit(&self) -> Permit<TenantId> {
        acquire(&self.permits.unanswered_listings, &self.item.tenant, 1).await
    }

    /// Waits until another line may run. Clients keep half of the key's concurrent requests and of its
    /// rate, and half of the site's nonces.
    pub async fn acquire_line_permits(&self) -> Result<BatchLinePermits, Error> {
        let caller = self.caller()?;
        let concurrent = caller
            .policies()
            .into_iter()
            .filter_map(|policy| policy.concurrent_requests)
            .fold(u64::from(caller.key.max_concurrent), u64::min);
        let half = (concurrent as u32 / 2).max(1);
        let key_permit = acquire(&self.permits.key_lines, &self.item.key, half).await;
        let [key_rate, project_rate] = caller.policies().map(|policy| policy.requests_per_second);
        throttle(&self.permits.key_throttle, &self.item.key, key_rate).await;
        throttle(
            &self.permits.project_throttle,
            &self.item.project,
            project_rate,
        )
        .await;
        while !self
            .service
            .raft
            .state()
            .read(ReplicatedState::has_spare_nonce_capacity)
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let guard_permits = self.acquire_guard_permits().await;
        let tenant_permit = acquire(
            &self.permits.tenant_lines,
            &self.item.tenant,
            self.max_concurrent_lines(),
        )
        .await;
        // A site that leaves finishes its lines and begins no more, so none is paid for at both sites.
        self.service.site_gate.wait_until_open().await;
        Ok(BatchLinePermits {
            _key: key_permit,
            _guarded: guard_permits,
            _tenant: tenant_permit,
        })
    }

    /// A line keeps its permit while it waits for the guard's verdict. So a project with a guard gets half of its
    /// tenant's permits, and all such projects leave a quarter of their tenant's and of the site's permits to others.
    async fn acquire_guard_permits(&self) -> Option<BatchLineGuardServicePermits> {
        let permits = &self.permits;
        let item = &self.item;
        let lines = self.max_concurrent_lines();
        self.service.keys.config().guard_of(&item.project)?;
        Some(BatchLineGuardServicePermits {
            _project: acquire(
                &permits.project_guarded_lines,
                &item.project,
                lines.div_ceil(2),
            )
            .await,
            _tenant: acquire(
                &permits.tenant_guarded_lines,
                &item.tenant,
                three_quarters(lines),
            )
            .await,
        })
    }

    /// Reserves memory from the budget of the batch's key.
    pub fn reserve_memory(&self, bytes: usize) -> Result<MemoryReservation, Error> {
        let mut reservation = self
            .service
            .budget
            .new_reservation(&self.item.tenant, &self.item.key);
        reservation.grow(bytes)?;
        Ok(reservation)
    }

    /// Like [`Self::reserve_memory`], but retries for up to [`BATCH_MEMORY_WAIT_TIMEOUT`].
    pub async fn wait_for_memory(&self, bytes: usize) -> Result<MemoryReservation, Error> {
        internal::retry_turn(BATCH_MEMORY_WAIT_TIMEOUT, || {
            std::future::ready(self.reserve_memory(bytes))
        })
        .await
    }

    /// Runs long work on one of the threads that tenants share.
    pub async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let threads = &self.service.budget.pools.large_body_handlers;
        threads
            .run_blocking(&self.item.tenant, move || Ok(work()))
            .await
    }
}

fn three_quarters(lines: u32) -> u32 {
    (lines - lines.div_ceil(4)).max(1)
}

/// Lets an owner's lines pass one by one, at half of its requests per second.
async fn throttle<K: Eq + Hash + Clone>(permits: &KeyedSemaphore<K>, owner: &K, rate: Option<u64>) {
    if let Some(rate) = rate {
        let _permit = acquire(permits, owner, 1).await;
        tokio::time::sleep(Duration::from_secs(2).div_f64(rate.max(1) as f64)).await;
    }
}

/// Waits for a permit. There is no timeout here, because the batch expires.
async fn acquire<K: Eq + Hash + Clone>(
    permits: &KeyedSemaphore<K>,
    owner: &K,
    limit: u32,
) -> Permit<K> {
    loop {
        match permits.acquire(owner, limit, Duration::MAX).await {
            Ok(permit) => return permit,
            Err(busy) => tokio::time::sleep(busy.retry_after).await,
        }
    }
}
