//! What the requests of a controller share.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use izar_admin_types::trace::Trace;
use izar_admin_types::{CacheUse, Running};
use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::catalog::Catalog;
use izar_cluster::kms::Keyring;
use izar_cluster::metrics::{Kind, Metrics};
use izar_cluster::objects::Objects;
use izar_cluster::sites::Sites;
use izar_common::clock::wall_ms;
use izar_common::id::{KeyId, TurnId};
use izar_common::seal::Pepper;
use izar_common::tasks;
use izar_config::limits::Limits;
use izar_consensus::raft::{Leadership, Raft};
use izar_state::calendar::Calendar;
use izar_state::{Config, Key};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::Cache;
use crate::cache_use;
use crate::error::Error;
use crate::memory::Memory;
use crate::permits::Permits;
use crate::provisional::Provisional;
use crate::queues::Queues;
use crate::ready::{self, Readiness};
use crate::running;
use crate::{auth, decoded, screening, shares};

/// How long a controller that has just started waits for a leader and for replicas before it
/// accepts requests. Agents reconnect within a second and report at once.
const SETTLE: Duration = Duration::from_secs(3);

/// How often it checks.
const SETTLE_LOOK: Duration = Duration::from_millis(20);

/// How many keys are moved to the current pepper at once. A cluster may have thousands, and
/// requests are more important.
const REHASHES: usize = 4;

/// A handle to the inference API. Cheap to clone.
#[derive(Clone)]
pub struct Inference(Arc<Shared>);

/// The parts of the controller that requests work with.
pub struct Parts {
    pub raft: Raft,
    pub sites: Sites,
    pub agents: Agents,
    pub catalog: Catalog,
    pub objects: Arc<Objects>,
    pub cache: Cache,
    pub audit: Audit,
    pub metrics: Arc<Metrics>,
    pub pepper: Arc<Pepper>,
    pub keyring: Keyring,
    pub provisional: Provisional,
}

/// What is behind an [`Inference`].
pub struct Shared {
    pub raft: Raft,
    pub leadership: watch::Receiver<Leadership>,
    pub agents: Agents,
    pub audit: Audit,
    pub metrics: Arc<Metrics>,
    pub pepper: Arc<Pepper>,
    /// Turns that cannot be recorded until there is a quorum.
    pub provisional: Provisional,
    pub word_lists: screening::Lists,
    pub requests: running::List,
    /// The log index of the latest erasure of which nothing is left in this controller's search indexes.
    pub indexes_purged: AtomicU64,

    pub limits: Arc<Limits>,
    pub memory: Arc<Memory>,
    pub shares: shares::Shares,
    /// The tasks of turns, and others that outlive a response.
    pub tasks: TaskTracker,
    /// Cancelled to interrupt running turns.
    pub kill: CancellationToken,

    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) started: std::time::Instant,
    pub(crate) sites: Sites,
    pub catalog: Catalog,
    pub objects: Arc<Objects>,
    pub(crate) cache: Cache,
    pub(crate) decoded: Arc<decoded::Cache>,
    pub keyring: Keyring,
    pub(crate) wrong_secret: watch::Sender<Option<String>>,
    pub(crate) calendar: Calendar,
    pub(crate) queues: Queues,
    pub(crate) running_per_key: Permits<KeyId>,
    pub(crate) running_total: Arc<Semaphore>,
    rehashing: Arc<Semaphore>,
    /// Whether clients should move to another controller.
    draining: watch::Sender<bool>,
}

impl Deref for Inference {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Inference {
    pub fn new(parts: Parts, limits: Limits) -> Self {
        let metrics = parts.metrics;
        cache_use::measure_cache(&metrics, &parts.cache);
        let memory = Memory::new(limits.memory_bytes);
        let measured = memory.clone();
        let help = "Bytes that requests hold: bodies, turns, answers that wait for their clients.";
        metrics.number("izar_requests_memory_bytes", help, Kind::Gauge, move || {
            measured.used() as f64
        });

        let decoded = Arc::new(decoded::Cache::new(limits.memory_bytes));
        let measured = decoded.clone();
        let help = "Bytes of decoded images that are kept for later turns.";
        metrics.number("izar_decoded_images_bytes", help, Kind::Gauge, move || {
            measured.bytes() as f64
        });

        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self(Arc::new(Shared {
            queues: Queues::new(parts.agents.clone(), metrics.clone(), limits.replica_wait()),
            config: parts.raft.config(),
            started: std::time::Instant::now(),
            leadership: parts.raft.leadership(),
            raft: parts.raft,
            sites: parts.sites,
            agents: parts.agents,
            catalog: parts.catalog,
            objects: parts.objects,
            cache: parts.cache,
            audit: parts.audit,
            pepper: parts.pepper,
            keyring: parts.keyring,
            provisional: parts.provisional,
            metrics,
            memory,
            decoded,
            word_lists: screening::Lists::default(),
            requests: running::List::default(),
            wrong_secret: watch::Sender::default(),
            indexes_purged: AtomicU64::new(0),
            calendar: Calendar::default(),
            running_per_key: Permits::new(usize::MAX),
            running_total: Arc::new(Semaphore::new(limits.turns.min(Semaphore::MAX_PERMITS))),
            rehashing: Arc::new(Semaphore::new(REHASHES)),
            shares: shares::Shares::new(processors),
            limits: Arc::new(limits),
            tasks: TaskTracker::new(),
            kill: CancellationToken::new(),
            draining: watch::Sender::new(false),
        }))
    }

    /// Lets waiting requests run when workers have room, and sweeps decoded images, until it is dropped.
    pub async fn dispatch(self) {
        tokio::select! {
            () = self.queues.clone().run() => {}
            () = decoded::sweep(&self) => {}
        }
    }

    /// The turns that run here now, oldest first.
    pub fn running(&self) -> Vec<Running> {
        self.requests.snapshot()
    }

    /// The number of requests that wait in queues here, by deployment.
    pub fn queued(&self) -> BTreeMap<String, u64> {
        self.queues.lengths()
    }

    /// Finds a bearer key, if it is valid now and from this address.
    pub fn find_key(&self, secret: &str, address: IpAddr) -> Result<Key, Error> {
        let caller = auth::authenticate(secret, &self.pepper, &self.config())
            .map_err(|error| self.doubt_wrong_key(error))?;
        caller.check_validity(address, wall_ms())?;
        self.rehash(secret, &caller.key);
        Ok(caller.key)
    }

    /// Returns what happened to a request here, if it is running or ended recently.
    pub fn explain(&self, turn: TurnId) -> Option<Trace> {
        self.requests.explain(turn)
    }

    pub fn cache_use(&self) -> CacheUse {
        cache_use::report(&self.metrics, &self.cache)
    }

    /// Whether this controller can answer requests, and what is missing if not.
    pub fn readiness(&self) -> Readiness {
        let (config, fleet, leadership) = (
            self.config(),
            self.agents.fleet(),
            self.leadership.borrow().clone(),
        );
        let readiness = ready::readiness(
            &config,
            &fleet,
            &leadership,
            ready::has_text(&self.catalog),
            wall_ms(),
        );
        if let Some(reason) = self.hindrance().filter(|_| !*self.draining.borrow()) {
            return readiness.hindered(reason);
        }
        match *self.draining.borrow() {
            true => readiness.draining(),
            false if self.audit.is_full() => readiness.full(&config, self.provisional.admits()),
            false => readiness.without_record(&config, self.provisional.admits()),
        }
    }

    /// Why this controller should get no requests, even if the rest of its site works.
    pub fn hindrance(&self) -> Option<String> {
        let old_copy = self.raft.old_copy();
        if old_copy.is_recovering() {
            return old_copy.trouble();
        }
        self.wrong_secret()
            .or_else(|| self.raft.hindrance().map(|why| why.to_string()))
    }

    /// Starts or ends a drain. While the controller drains, `/readyz` reports that it is not ready,
    /// and connections are closed after their next answers. Requests are still answered.
    pub fn drain(&self, draining: bool) {
        let changed = self
            .draining
            .send_if_modified(|now| std::mem::replace(now, draining) != draining);
        if changed {
            log::info!(draining; "started or ended a drain");
        }
    }

    /// Follows whether the controller is draining.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.draining.subscribe()
    }

    /// Waits until this controller can answer, for at most `SETTLE`.
    pub async fn settle(&self) {
        let settled = async {
            while !ready::has_settled(
                &self.config(),
                &self.readiness(),
                &self.leadership.borrow().clone(),
            ) || self.raft.hindrance().is_some()
            {
                tokio::time::sleep(SETTLE_LOOK).await;
            }
        };
        let _ = tokio::time::timeout(SETTLE, settled).await;
    }

    /// Stores a key's hash under the current pepper, in the background. If that fails, the next
    /// request with the key tries again.
    pub fn rehash(&self, secret: &str, key: &Key) {
        let Some(command) = auth::rehashed(secret, &self.pepper, key) else {
            return;
        };
        let Ok(place) = self.rehashing.clone().try_acquire_owned() else {
            return;
        };
        let raft = self.raft.clone();
        self.tasks.spawn(tasks::job("key-rehash", async move {
            if let Err(unavailable) = raft.propose(command).await {
                log::debug!(reason = unavailable.reason; "cannot move a key to the current pepper yet");
            }
            drop(place);
        }));
    }

    pub fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}
