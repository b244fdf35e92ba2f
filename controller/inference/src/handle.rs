//! The handle that admits and answers requests. Its methods are in `admit`, `answer` and `internal`.

use std::sync::Arc;

use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::audit::AuditTrail;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::sites::PartnerSiteLink;
use izar_common::id::{ApiKeyId, ProjectId};
use izar_common::seal::HmacPepper;
use izar_config::limits::ApiLimits;
use izar_consensus::raft::RaftHandle;
use izar_state::filter::WordList;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::adapters::AdapterTransferService;
use crate::budget::MemoryAndThreadBudget;
use crate::cache::AnswerCache;
use crate::contexts::ConversationStore;
use crate::error::Error;
use crate::guards::GuardServiceRegistry;
use crate::items::ProjectItemStore;
use crate::keys::ApiKeyAuthenticator;
use crate::models::ModelResolver;
use crate::permits::KeyedSemaphore;
use crate::provisional::NoQuorumTurnLog;
use crate::queues::RequestQueues;
use crate::quota::QuotaAccounting;
use crate::sealed_texts::StoredTextCipher;
use crate::turns::TurnFinder;
use crate::{image_cache, word_lists};

/// Admits and answers requests. Its fields are what the steps of a turn need, and never leave this crate.
pub struct InferenceService {
    pub(crate) raft: RaftHandle,
    pub(crate) partner_link: PartnerSiteLink,
    pub(crate) agents: AgentConnectionPool,
    pub(crate) audit: AuditTrail,
    pub(crate) metrics: Arc<ControllerMetrics>,
    pub(crate) pepper: Arc<HmacPepper>,
    pub(crate) provisional_log: NoQuorumTurnLog,
    pub(crate) answer_cache: AnswerCache,

    pub(crate) adapters: Arc<AdapterTransferService>,
    pub(crate) budget: Arc<MemoryAndThreadBudget>,
    pub(crate) contexts: Arc<ConversationStore>,
    pub(crate) guards: Arc<GuardServiceRegistry>,
    pub(crate) items: Arc<ProjectItemStore>,
    pub(crate) keys: Arc<ApiKeyAuthenticator>,
    pub(crate) models: Arc<ModelResolver>,
    pub(crate) quotas: Arc<QuotaAccounting>,
    pub(crate) sealed_texts: Arc<StoredTextCipher>,
    pub(crate) turns: Arc<TurnFinder>,
    pub(crate) limits: Arc<ApiLimits>,
    pub(crate) tasks: TaskTracker,
    pub(crate) abort: CancellationToken,

    pub(crate) word_lists: word_lists::WordListCache,
    pub(crate) decoded_images: Arc<image_cache::DecodedImageCache>,
    pub(crate) queues: RequestQueues,
    pub(crate) key_permits: KeyedSemaphore<ApiKeyId>,
    pub(crate) controller_permits: Arc<Semaphore>,
}

impl InferenceService {
    /// Dispatches queued requests when workers have capacity, and expires decoded images, until it is dropped.
    pub async fn run_background_loops(self: Arc<Self>) {
        tokio::select! {
            () = self.queues.clone().run() => {}
            () = image_cache::run_sweeper(&self) => {}
        }
    }

    /// A project's word list, for callers that must not cut a text inside one of its terms. This checks nothing.
    pub async fn word_list(&self, project: &ProjectId) -> Result<Option<Arc<WordList>>, Error> {
        let config = self.keys.config();
        let hides_numbers = config.hides_numbers_from_a_provider(project);
        let check = self
            .word_lists
            .begin_check(&config, project, hides_numbers)
            .await?;
        Ok(check.map(|begun_check| begun_check.list))
    }
}
