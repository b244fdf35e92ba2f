//! Creates the handles of this crate, each with only what it needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::catalog::Catalog;
use izar_cluster::kms::Keyring;
use izar_cluster::metrics::{Kind, Metrics};
use izar_cluster::objects::Objects;
use izar_cluster::sites::Sites;
use izar_common::seal::Pepper;
use izar_config::limits::Limits;
use izar_consensus::raft::Raft;
use izar_state::calendar::Calendar;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::adapters::Adapters;
use crate::budget::Budget;
use crate::cache::Cache;
use crate::contexts::Contexts;
use crate::guards::Guards;
use crate::health::Health;
use crate::items::Items;
use crate::keys::Keys;
use crate::memory::Memory;
use crate::models::Models;
use crate::permits::Permits;
use crate::provisional::Provisional;
use crate::queues::Queues;
use crate::quota::Quotas;
use crate::shares::Shares;
use crate::texts::Texts;
use crate::turns::Turns;
use crate::{Inference, cache_use, decoded, running, screening};

/// The parts of the controller that requests work with.
pub struct Parts {
    pub raft: Raft,
    pub sites: Sites,
    pub agents: Agents,
    pub catalog: Catalog,
    pub hosted: izar_hosted::Models,
    pub objects: Arc<Objects>,
    pub cache: Cache,
    pub guards: BTreeMap<String, izar_cluster::guards::Service>,
    pub audit: Audit,
    pub metrics: Arc<Metrics>,
    pub pepper: Arc<Pepper>,
    pub keyring: Keyring,
    pub provisional: Provisional,
}

/// One handle for each subject. It exists only while the controller starts: a service or a group of
/// routes keeps the handles that it needs, never this struct. No handle gives out any of the [`Parts`].
pub struct Handles {
    pub inference: Arc<Inference>,
    pub health: Arc<Health>,
    pub adapters: Arc<Adapters>,
    pub budget: Arc<Budget>,
    pub contexts: Arc<Contexts>,
    pub guards: Arc<Guards>,
    pub items: Arc<Items>,
    pub keys: Arc<Keys>,
    pub models: Arc<Models>,
    pub quotas: Arc<Quotas>,
    pub texts: Arc<Texts>,
    pub turns: Arc<Turns>,
    pub limits: Arc<Limits>,
    /// The tasks of turns, and others that outlive a response.
    pub tasks: TaskTracker,
    /// Cancelled to interrupt them.
    pub kill: CancellationToken,
}

impl Handles {
    pub fn new(parts: Parts, limits: Limits) -> Self {
        let Parts {
            raft,
            sites,
            agents,
            catalog,
            hosted,
            objects,
            cache,
            guards,
            audit,
            metrics,
            pepper,
            keyring,
            provisional,
        } = parts;
        let limits = Arc::new(limits);
        let tasks = TaskTracker::new();
        let kill = CancellationToken::new();
        let memory = Memory::new(limits.memory_bytes);
        let decoded = Arc::new(decoded::Cache::new(limits.memory_bytes));
        cache_use::measure_cache(&metrics, &cache);
        measure_memory(&metrics, memory.clone(), decoded.clone());
        let queues = Queues::new(agents.clone(), metrics.clone(), limits.replica_wait());
        let processors = std::thread::available_parallelism().map_or(1, usize::from);

        let budget = Arc::new(Budget {
            config: raft.config(),
            memory,
            shares: Shares::new(processors),
        });
        let guards = Arc::new(Guards::new(guards, metrics.clone(), budget.clone()));
        let texts = Arc::new(Texts {
            raft: raft.clone(),
            config: raft.config(),
            keyring: keyring.clone(),
        });
        let items = Arc::new(Items {
            raft: raft.clone(),
            sites: sites.clone(),
            config: raft.config(),
            keyring: keyring.clone(),
            audit: audit.clone(),
            texts: texts.clone(),
            budget: budget.clone(),
            tasks: tasks.clone(),
            objects,
        });
        let contexts = Arc::new(Contexts {
            raft: raft.clone(),
            texts: texts.clone(),
            budget: budget.clone(),
        });
        let adapters = Arc::new(Adapters {
            raft: raft.clone(),
            agents: agents.clone(),
            items: items.clone(),
            transfers: Default::default(),
        });

        let keys = Arc::new(Keys::new(
            raft.clone(),
            pepper.clone(),
            keyring,
            tasks.clone(),
        ));
        let quotas = Arc::new(Quotas {
            raft: raft.clone(),
            calendar: Calendar::default(),
        });
        let models = Arc::new(Models {
            raft: raft.clone(),
            config: raft.config(),
            agents: agents.clone(),
            catalog: catalog.clone(),
            hosted: hosted.clone(),
        });
        let turns = Arc::new(Turns {
            raft: raft.clone(),
            agents: agents.clone(),
            provisional: provisional.clone(),
            running: running::List::default(),
        });
        let health = Arc::new(Health {
            raft: raft.clone(),
            config: raft.config(),
            leadership: raft.leadership(),
            agents: agents.clone(),
            audit: audit.clone(),
            provisional: provisional.clone(),
            keys: keys.clone(),
            queues: queues.clone(),
            cache: cache.clone(),
            metrics: metrics.clone(),
            catalog,
            hosted,
            draining: watch::Sender::new(false),
        });

        let inference = Arc::new(Inference {
            raft,
            sites,
            agents,
            audit,
            metrics,
            pepper,
            provisional,
            cache,
            adapters: adapters.clone(),
            budget: budget.clone(),
            contexts: contexts.clone(),
            guards: guards.clone(),
            items: items.clone(),
            keys: keys.clone(),
            models: models.clone(),
            quotas: quotas.clone(),
            texts: texts.clone(),
            turns: turns.clone(),
            limits: limits.clone(),
            tasks: tasks.clone(),
            kill: kill.clone(),
            word_lists: screening::Lists::default(),
            decoded,
            queues,
            running_per_key: Permits::new(usize::MAX),
            running_total: Arc::new(Semaphore::new(limits.turns.min(Semaphore::MAX_PERMITS))),
        });
        Self {
            inference,
            health,
            adapters,
            budget,
            contexts,
            guards,
            items,
            keys,
            models,
            quotas,
            texts,
            turns,
            limits,
            tasks,
            kill,
        }
    }
}

fn measure_memory(metrics: &Metrics, memory: Arc<Memory>, decoded: Arc<decoded::Cache>) {
    let help = "Bytes that requests hold: bodies, turns, answers that wait for their clients.";
    metrics.number("izar_requests_memory_bytes", help, Kind::Gauge, move || {
        memory.used() as f64
    });
    let help = "Bytes of decoded images that are kept for later turns.";
    metrics.number("izar_decoded_images_bytes", help, Kind::Gauge, move || {
        decoded.bytes() as f64
    });
}
