//! Fair-share pools for the threads, processes and Raft log space that tenants share. No tenant can take all of a pool,
//! however many keys it has, and the tenant that has used the least goes first (`permits`).
//!
//! Each kind of work has a pool of its own, so that milliseconds of work never wait behind minutes.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use izar_common::id::{ApiKeyId, TenantId};
use izar_common::tasks::spawn_blocking;
use izar_scheduler::queue::MAX_BATCH_CLASS_WAIT;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::error::Error;
use crate::offload::offload;
use crate::permits::{KeyedSemaphore, Permit};

/// The most threads of a pool, if there are as many processors. Tokenizing a long prompt needs about
/// ten megabytes.
const MAX_THREADS_PER_POOL: usize = 8;

/// Processes that read documents. Each may use 2 GiB.
const MAX_DOCUMENT_READER_PROCESSES: usize = 2;

/// Rewrites of search indexes. Each may use 512 MiB.
const MAX_CONCURRENT_INDEX_MERGES: usize = 2;

/// Parts of files on their way through the Raft log. The record of every request waits behind them.
const MAX_UPLOAD_PARTS_IN_FLIGHT: usize = 2;

/// All pools of a controller.
pub struct ResourcePools {
    /// Threads for what a request waits for: tokenizing, grammars, searching.
    preprocessing: FairSharePool,
    preprocessing_by_key: KeyedSemaphore<ApiKeyId>,
    max_preprocessing_per_key: u32,
    /// Threads for the handlers of requests with large bodies.
    pub large_body_handlers: FairSharePool,
    /// Throttles the reading of large bodies.
    pub body_reads: FairSharePool,
    /// Threads that go through a whole document or training file in the background.
    pub file_processing: FairSharePool,
    /// Threads that build search indexes.
    pub indexers: FairSharePool,
    /// Threads that merge the segments of search indexes.
    pub index_mergers: FairSharePool,
    pub document_readers: FairSharePool,
    /// Reader processes for the images of requests, which must not wait behind documents.
    pub image_readers: FairSharePool,
    pub upload_parts: FairSharePool,
}

/// A pool of permits, of which one tenant gets at most three quarters.
pub struct FairSharePool {
    permits: KeyedSemaphore<TenantId>,
    max_per_tenant: u32,
}

impl ResourcePools {
    pub fn new(processors: usize) -> Self {
        let threads = processors.clamp(2, MAX_THREADS_PER_POOL);
        Self {
            preprocessing: FairSharePool::new(threads),
            preprocessing_by_key: KeyedSemaphore::new(usize::MAX),
            max_preprocessing_per_key: threads.div_ceil(2) as u32,
            large_body_handlers: FairSharePool::new(threads),
            body_reads: FairSharePool::new(threads),
            file_processing: FairSharePool::new(threads / 2),
            indexers: FairSharePool::new(threads / 2),
            index_mergers: FairSharePool::new(MAX_CONCURRENT_INDEX_MERGES),
            document_readers: FairSharePool::new(MAX_DOCUMENT_READER_PROCESSES),
            image_readers: FairSharePool::new(threads / 2),
            upload_parts: FairSharePool::new(MAX_UPLOAD_PARTS_IN_FLIGHT),
        }
    }

    /// Waits for a thread that prepares a request. A key gets at most half of them.
    pub async fn acquire_preprocessing(
        &self,
        tenant: &TenantId,
        key: &ApiKeyId,
    ) -> Result<(Permit<TenantId>, Permit<ApiKeyId>), Error> {
        let key_permit = self.preprocessing_by_key.acquire(
            key,
            self.max_preprocessing_per_key,
            MAX_BATCH_CLASS_WAIT,
        );
        let key_permit = key_permit.await.map_err(|_| Error::Overloaded)?;
        Ok((self.preprocessing.acquire(tenant).await?, key_permit))
    }
}

impl FairSharePool {
    fn new(permit_count: usize) -> Self {
        let permit_count = permit_count.max(2);
        Self {
            permits: KeyedSemaphore::new(permit_count),
            max_per_tenant: (permit_count * 3 / 4) as u32,
        }
    }

    /// Waits for a permit. Cancellation-safe.
    pub async fn acquire(&self, tenant: &TenantId) -> Result<Permit<TenantId>, Error> {
        let permit = self
            .permits
            .acquire(tenant, self.max_per_tenant, MAX_BATCH_CLASS_WAIT)
            .await;
        permit.map_err(|_| Error::Overloaded)
    }

    /// Runs `work` on a thread. It keeps its permit until it ends, even if nobody waits for it any more.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.acquire(tenant).await?;
        let done = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        // The message of a panic may quote a tenant's text.
        done.await.map_err(|_| Error::Failed {
            reason: "its thread ended unexpectedly".to_owned(),
        })?
    }

    /// Like [`Self::run_blocking`], at a low priority.
    pub async fn run_at_low_priority<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.run_blocking(tenant, || offload(work)).await
    }

    /// Lets a tenant's transfer go on after a tick of the timer. However many transfers the tenant has, only one for
    /// each of its permits goes on in a tick, so the runtime has time for other tenants.
    pub async fn throttle(&self, tenant: &TenantId) -> Result<(), Error> {
        let _permit = self.acquire(tenant).await?;
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(())
    }

    /// Runs a future that may compute for long between its awaits. It holds a permit only while it computes, and
    /// meanwhile the runtime's other tasks move to another thread.
    pub async fn run_blocking_future<T>(
        &self,
        tenant: &TenantId,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = pin!(work);
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return work.await;
        }
        loop {
            let mut permit = Some(self.acquire(tenant).await?);
            let step = poll_fn(|context| match permit.take() {
                Some(_permit) => {
                    tokio::task::block_in_place(|| work.as_mut().poll(context)).map(Some)
                }
                // The work has woken this task, and needs a permit again.
                None => Poll::Ready(None),
            });
            if let Some(result) = step.await {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use izar_state::fixture::name;

    use super::*;

    #[tokio::test]
    async fn a_tenant_with_many_keys_leaves_a_place_in_every_pool() {
        let greedy = name("greedy");
        let other = name("other");
        for processors in [1, 2, 3, 8, 64] {
            let pools = ResourcePools::new(processors);
            let take = |key| {
                pools
                    .acquire_preprocessing(&greedy, &name(&format!("k{key}")))
                    .now_or_never()
            };
            let held: Vec<_> = (0..20).filter_map(take).collect();
            assert!(!held.is_empty());
            assert!(
                pools
                    .acquire_preprocessing(&other, &name("k"))
                    .now_or_never()
                    .unwrap()
                    .is_ok()
            );

            for pool in [
                pools.large_body_handlers,
                pools.body_reads,
                pools.file_processing,
                pools.indexers,
                pools.document_readers,
                pools.image_readers,
                pools.upload_parts,
            ] {
                let held: Vec<_> = (0..20)
                    .filter_map(|_| pool.acquire(&greedy).now_or_never())
                    .collect();
                assert!(!held.is_empty());
                assert!(pool.acquire(&other).now_or_never().unwrap().is_ok());
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn driven_work_blocks_no_other_task_and_has_no_place_while_it_waits() {
        let test = tokio::spawn(async {
            let pool = FairSharePool::new(2);
            let tenant = name("t");
            let (send, sent) = tokio::sync::oneshot::channel();
            let waiting = pool.run_blocking_future(&tenant, async { Ok(sent.await.unwrap()) });
            let blocking = pool.run_blocking_future(&tenant, async {
                let (answer, answered) = std::sync::mpsc::sync_channel(1);
                tokio::spawn(async move { answer.send(7) });
                Ok(send.send(answered.recv_timeout(MAX_BATCH_CLASS_WAIT / 10)))
            });
            tokio::join!(waiting, blocking).0
        });
        assert_eq!(test.await.unwrap(), Ok(Ok(7)));
    }
}
