//! The threads, processes and log space that tenants share. No tenant can take all of any, however
//! many keys it has, and the tenant that has used the least goes first (`permits`).
//!
//! Each kind of work has a pool of its own, so that milliseconds of work never wait behind minutes.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use izar_common::id::{KeyId, TenantId};
use izar_common::tasks::spawn_blocking;
use izar_scheduler::queue::BATCH_WAIT;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::aside::aside;
use crate::error::Error;
use crate::permits::{Permit, Permits};

/// The most threads of a pool, if there are as many processors. Tokenizing a long prompt needs about
/// ten megabytes.
const THREADS: usize = 8;

/// Reader processes. Each may use 2 GiB.
const READERS: usize = 2;

/// Rewrites of search indexes. Each may use 512 MiB.
const MERGERS: usize = 2;

/// Parts of files on their way through the log. The record of every request waits behind them.
const PARTS: usize = 2;

/// All pools of a controller.
pub struct Shares {
    /// Threads for what a request waits for: tokenizing, grammars, searching.
    encoders: Pool,
    encoders_by_key: Permits<KeyId>,
    encoders_of_key: u32,
    /// Threads for the handlers of requests with large bodies.
    pub handlers: Pool,
    /// Paces the reading of large bodies.
    pub bodies: Pool,
    /// Threads that go through a whole document or training file in the background.
    pub bulk: Pool,
    /// Threads that build search indexes.
    pub indexers: Pool,
    /// Threads that rewrite their segments.
    pub mergers: Pool,
    pub readers: Pool,
    /// Reader processes for the images of requests, which must not wait behind documents.
    pub images: Pool,
    pub parts: Pool,
}

/// Places of which a tenant gets at most three quarters.
pub struct Pool {
    permits: Permits<TenantId>,
    of_tenant: u32,
}

impl Shares {
    pub fn new(processors: usize) -> Self {
        let threads = processors.clamp(2, THREADS);
        Self {
            encoders: Pool::new(threads),
            encoders_by_key: Permits::new(usize::MAX),
            encoders_of_key: threads.div_ceil(2) as u32,
            handlers: Pool::new(threads),
            bodies: Pool::new(threads),
            bulk: Pool::new(threads / 2),
            indexers: Pool::new(threads / 2),
            mergers: Pool::new(MERGERS),
            readers: Pool::new(READERS),
            images: Pool::new(threads / 2),
            parts: Pool::new(PARTS),
        }
    }

    /// Waits for a thread that prepares a request. A key gets at most half of them.
    pub async fn encoder(
        &self,
        tenant: &TenantId,
        key: &KeyId,
    ) -> Result<(Permit<TenantId>, Permit<KeyId>), Error> {
        let of_key = self
            .encoders_by_key
            .wait(key, self.encoders_of_key, BATCH_WAIT);
        let of_key = of_key.await.map_err(|_| Error::Overloaded)?;
        Ok((self.encoders.enter(tenant).await?, of_key))
    }
}

impl Pool {
    fn new(places: usize) -> Self {
        let places = places.max(2);
        Self {
            permits: Permits::new(places),
            of_tenant: (places * 3 / 4) as u32,
        }
    }

    /// Waits for a place. Cancellation-safe.
    pub async fn enter(&self, tenant: &TenantId) -> Result<Permit<TenantId>, Error> {
        let place = self.permits.wait(tenant, self.of_tenant, BATCH_WAIT).await;
        place.map_err(|_| Error::Overloaded)
    }

    /// Runs `work` on a thread. It keeps its place until it ends, even if nobody waits for it any more.
    pub async fn run<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let place = self.enter(tenant).await?;
        let done = spawn_blocking(move || {
            let _place = place;
            work()
        });
        // The message of a panic may quote a tenant's text.
        done.await.map_err(|_| Error::Failed {
            reason: "its thread ended unexpectedly".to_owned(),
        })?
    }

    /// Like [`Self::run`], at a low priority.
    pub async fn run_in_background<T: Send + 'static>(
        &self,
        tenant: &TenantId,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.run(tenant, || aside(work)).await
    }

    /// Lets a tenant's transfer go on after a tick of the timer. However many transfers the tenant has,
    /// only one for each of its places goes on in a tick, so the runtime has time for other tenants.
    pub async fn pace(&self, tenant: &TenantId) -> Result<(), Error> {
        let _place = self.enter(tenant).await?;
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(())
    }

    /// Runs a future that may compute for long between its awaits. It has a place only while it computes,
    /// and meanwhile the runtime's other tasks move to another thread.
    pub async fn drive<T>(
        &self,
        tenant: &TenantId,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = pin!(work);
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return work.await;
        }
        loop {
            let mut place = Some(self.enter(tenant).await?);
            let step = poll_fn(|context| match place.take() {
                Some(_place) => {
                    tokio::task::block_in_place(|| work.as_mut().poll(context)).map(Some)
                }
                // The work has woken this task, and needs a place again.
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
        let (greedy, other) = (name("greedy"), name("other"));
        for processors in [1, 2, 3, 8, 64] {
            let shares = Shares::new(processors);
            let take = |key| {
                shares
                    .encoder(&greedy, &name(&format!("k{key}")))
                    .now_or_never()
            };
            let held: Vec<_> = (0..20).filter_map(take).collect();
            assert!(!held.is_empty());
            assert!(
                shares
                    .encoder(&other, &name("k"))
                    .now_or_never()
                    .unwrap()
                    .is_ok()
            );

            for pool in [
                shares.handlers,
                shares.bodies,
                shares.bulk,
                shares.indexers,
                shares.readers,
                shares.images,
                shares.parts,
            ] {
                let held: Vec<_> = (0..20)
                    .filter_map(|_| pool.enter(&greedy).now_or_never())
                    .collect();
                assert!(!held.is_empty());
                assert!(pool.enter(&other).now_or_never().unwrap().is_ok());
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn driven_work_blocks_no_other_task_and_has_no_place_while_it_waits() {
        let test = tokio::spawn(async {
            let (pool, tenant) = (Pool::new(2), name("t"));
            let (send, sent) = tokio::sync::oneshot::channel();
            let waiting = pool.drive(&tenant, async { Ok(sent.await.unwrap()) });
            let blocking = pool.drive(&tenant, async {
                let (answer, answered) = std::sync::mpsc::sync_channel(1);
                tokio::spawn(async move { answer.send(7) });
                Ok(send.send(answered.recv_timeout(BATCH_WAIT / 10)))
            });
            tokio::join!(waiting, blocking).0
        });
        assert_eq!(test.await.unwrap(), Ok(Ok(7)));
    }
}
