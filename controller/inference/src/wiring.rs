//! Creates the handles of this crate, each with only what it needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::audit::AuditTrail;
use izar_cluster::catalog::ModelCatalog;
use izar_cluster::kms::Keyring;
use izar_cluster::metrics::{ControllerMetrics, MetricKind};
use izar_cluster::objects::ObjectStore;
use izar_cluster::sites::PartnerSiteLink;
use izar_cluster::sites::gate::SiteAdmissionGate;
use izar_common::seal::HmacPepper;
use izar_config::limits::ApiLimits;
use izar_consensus::raft::RaftHandle;
use izar_state::calendar::ZonedDayCache;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::adapters::AdapterTransferService;
use crate::budget::MemoryAndThreadBudget;
use crate::cache::AnswerCache;
use crate::contexts::ConversationStore;
use crate::guards::GuardServiceRegistry;
use crate::health::ControllerReadinessService;
use crate::items::ProjectItemStore;
use crate::keys::ApiKeyAuthenticator;
use crate::memory::MemoryBudget;
use crate::models::ModelResolver;
use crate::permits::KeyedSemaphore;
use crate::pools::ResourcePools;
use crate::provisional::NoQuorumTurnLog;
use crate::queues::RequestQueues;
use crate::quota::QuotaAccounting;
use crate::sealed_texts::StoredTextCipher;
use crate::turns::TurnFinder;
use crate::{InferenceService, cache_stats, image_cache, running_turns, word_lists};

/// The parts of the controller from which this crate's handles are built.
pub struct InferenceDeps {
    pub raft: RaftHandle,
    pub partner_link: PartnerSiteLink,
    pub agents: AgentConnectionPool,
    pub catalog: ModelCatalog,
    pub hosted_models: izar_hosted::HostedModelRegistry,
    pub objects: Arc<ObjectStore>,
    pub answer_cache: AnswerCache,
    pub guards: BTreeMap<String, izar_cluster::guards::GuardServiceClient>,
    pub audit: AuditTrail,
    pub metrics: Arc<ControllerMetrics>,
    pub pepper: Arc<HmacPepper>,
    pub keyring: Keyring,
    pub provisional_log: NoQuorumTurnLog,
}

/// One handle for each subject. It exists only while the controller starts: a service or a group of routes keeps the
/// handles that it needs, never this struct. No handle gives out any of the [`InferenceDeps`].
pub struct InferenceHandles {
    pub inference: Arc<InferenceService>,
    pub health: Arc<ControllerReadinessService>,
    pub adapters: Arc<AdapterTransferService>,
    pub budget: Arc<MemoryAndThreadBudget>,
    pub contexts: Arc<ConversationStore>,
    pub guards: Arc<GuardServiceRegistry>,
    pub items: Arc<ProjectItemStore>,
    pub keys: Arc<ApiKeyAuthenticator>,
    pub models: Arc<ModelResolver>,
    pub quotas: Arc<QuotaAccounting>,
    pub sealed_texts: Arc<StoredTextCipher>,
    pub turns: Arc<TurnFinder>,
    pub limits: Arc<ApiLimits>,
    pub site_gate: SiteAdmissionGate,
    /// The tasks of turns, and others that outlive a response.
    pub tasks: TaskTracker,
    /// Cancelled to abort those tasks when the controller shuts down. Their turns fail with `Error::ShuttingDown`.
    pub abort: CancellationToken,
}

impl InferenceHandles {
    pub fn new(deps: InferenceDeps, limits: ApiLimits) -> Self {
        let InferenceDeps {
            raft,
            partner_link,
            agents,
            catalog,
            hosted_models,
            objects,
            answer_cache,
            guards,
            audit,
            metrics,
            pepper,
            keyring,
            provisional_log,
        } = deps;
        let limits = Arc::new(limits);
        let tasks = TaskTracker::new();
        let abort = CancellationToken::new();
        let memory = MemoryBudget::new(limits.memory_bytes);
        let decoded_images = Arc::new(image_cache::DecodedImageCache::new(limits.memory_bytes));
        cache_stats::register_cache_metrics(&metrics, &answer_cache);
        register_memory_metrics(&metrics, memory.clone(), decoded_images.clone());
        let queues = RequestQueues::new(
            agents.clone(),
            metrics.clone(),
            limits.replica_wait_timeout(),
        );
        let processors = std::thread::available_parallelism().map_or(1, usize::from);

        let budget = Arc::new(MemoryAndThreadBudget {
            config: raft.config(),
            memory,
            pools: ResourcePools::new(processors),
        });
        let guards = Arc::new(GuardServiceRegistry::new(
            guards,
            metrics.clone(),
            budget.clone(),
        ));
        let sealed_texts = Arc::new(StoredTextCipher {
            raft: raft.clone(),
            config: raft.config(),
            keyring: keyring.clone(),
        });
        let items = Arc::new(ProjectItemStore {
            raft: raft.clone(),
            partner_link: partner_link.clone(),
            config: raft.config(),
            keyring: keyring.clone(),
            audit: audit.clone(),
            sealed_texts: sealed_texts.clone(),
            budget: budget.clone(),
            tasks: tasks.clone(),
            objects,
        });
        let contexts = Arc::new(ConversationStore {
            raft: raft.clone(),
            texts: sealed_texts.clone(),
            budget: budget.clone(),
        });
        let adapters = Arc::new(AdapterTransferService {
            raft: raft.clone(),
            agents: agents.clone(),
            items: items.clone(),
            in_flight: Default::default(),
        });

        let keys = Arc::new(ApiKeyAuthenticator::new(
            raft.clone(),
            pepper.clone(),
            keyring,
            tasks.clone(),
        ));
        let quotas = Arc::new(QuotaAccounting {
            raft: raft.clone(),
            calendar: ZonedDayCache::default(),
            queues: KeyedSemaphore::new(usize::MAX),
        });
        let models = Arc::new(ModelResolver {
            raft: raft.clone(),
            config: raft.config(),
            agents: agents.clone(),
            catalog: catalog.clone(),
            hosted_models: hosted_models.clone(),
        });
        let turns = Arc::new(TurnFinder {
            raft: raft.clone(),
            agents: agents.clone(),
            provisional_log: provisional_log.clone(),
            running: running_turns::RunningTurnRegistry::default(),
        });
        let health = Arc::new(ControllerReadinessService {
            raft: raft.clone(),
            config: raft.config(),
            leadership: raft.leadership(),
            agents: agents.clone(),
            audit: audit.clone(),
            provisional_log: provisional_log.clone(),
            keys: keys.clone(),
            queues: queues.clone(),
            answer_cache: answer_cache.clone(),
            metrics: metrics.clone(),
            catalog,
            hosted_models,
            draining: watch::Sender::new(false),
            sheds_connections: watch::Sender::new(false),
            partner_link: partner_link.clone(),
            warm_up_hold: watch::Sender::new(crate::health::WarmUpHold::Unchecked),
        });

        let site_gate = partner_link.admission_gate().clone();
        let inference = Arc::new(InferenceService {
            raft,
            partner_link,
            agents,
            audit,
            metrics,
            pepper,
            provisional_log,
            answer_cache,
            adapters: adapters.clone(),
            budget: budget.clone(),
            contexts: contexts.clone(),
            guards: guards.clone(),
            items: items.clone(),
            keys: keys.clone(),
            models: models.clone(),
            quotas: quotas.clone(),
            sealed_texts: sealed_texts.clone(),
            turns: turns.clone(),
            limits: limits.clone(),
            tasks: tasks.clone(),
            abort: abort.clone(),
            word_lists: word_lists::WordListCache::default(),
            decoded_images,
            queues,
            key_permits: KeyedSemaphore::new(usize::MAX),
            controller_permits: Arc::new(Semaphore::new(limits.turns.min(Semaphore::MAX_PERMITS))),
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
            sealed_texts,
            turns,
            limits,
            site_gate,
            tasks,
            abort,
        }
    }
}

fn register_memory_metrics(
    metrics: &ControllerMetrics,
    memory: Arc<MemoryBudget>,
    decoded_images: Arc<image_cache::DecodedImageCache>,
) {
    let help = "Bytes that requests hold: bodies, turns, answers that wait for their clients.";
    metrics.register_scalar(
        "izar_requests_memory_bytes",
        help,
        MetricKind::Gauge,
        move || memory.used_bytes() as f64,
    );
    let help = "Bytes of decoded images that are kept for later turns.";
    metrics.register_scalar(
        "izar_decoded_images_bytes",
        help,
        MetricKind::Gauge,
        move || decoded_images.memory_bytes() as f64,
    );
}
