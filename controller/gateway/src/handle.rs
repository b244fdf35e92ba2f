//! `Gateway`, the handle to the services that all HTTP requests of a controller share.

use std::ops::Deref;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_cluster::audit::AuditTrail;
use izar_cluster::metrics::ControllerMetrics;
use izar_common::id::ApiKeyId;
use izar_common::seal::{HmacPepper, MasterKey};
use izar_config::limits::ApiLimits;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::contexts::ConversationStore;
use izar_inference::error::Error;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::models::ModelResolver;
use izar_inference::permits::KeyedSemaphore;
use izar_inference::quota::QuotaAccounting;
use izar_inference::turns::TurnFinder;
use izar_inference::{InferenceHandles, InferenceService};
use izar_services::background::BackgroundRequestService;
use izar_services::knowledge::KnowledgeService;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::dialect::ApiDialect;
use crate::response::count_refusal;

/// A handle to the gateway. Cheap to clone.
#[derive(Clone)]
pub struct Gateway(Arc<GatewayShared>);

/// What the gateway needs besides the handles of the inference API.
pub struct GatewayDeps {
    pub knowledge_service: KnowledgeService,
    pub background_service: Arc<BackgroundRequestService>,
    pub audit: AuditTrail,
    /// The header that names the end user.
    pub user_header: Option<String>,
    pub metrics: Arc<ControllerMetrics>,
    pub pepper: Arc<HmacPepper>,
    pub master_key: Arc<MasterKey>,
    /// All dialects. The first one also writes the errors that belong to no dialect.
    pub dialects: &'static [&'static dyn ApiDialect],
}

/// The services that handling a request needs. Routes cannot reach them: they get dependencies of their own.
pub struct GatewayShared {
    pub(crate) inference: Arc<InferenceService>,
    pub(crate) keys: Arc<ApiKeyAuthenticator>,
    pub(crate) quotas: Arc<QuotaAccounting>,
    pub(crate) models: Arc<ModelResolver>,
    pub(crate) turns: Arc<TurnFinder>,
    pub(crate) contexts: Arc<ConversationStore>,
    pub(crate) budget: Arc<MemoryAndThreadBudget>,
    pub(crate) limits: Arc<ApiLimits>,
    pub(crate) tasks: TaskTracker,
    pub(crate) abort: CancellationToken,
    pub(crate) knowledge_service: KnowledgeService,
    pub(crate) background_service: Arc<BackgroundRequestService>,
    pub(crate) audit: AuditTrail,
    pub(crate) user_header: Option<String>,
    pub(crate) metrics: Arc<ControllerMetrics>,
    pub(crate) pepper: Arc<HmacPepper>,
    /// Decrypts the HMAC secrets of the API keys that sign their requests.
    pub(crate) master_key: Arc<MasterKey>,
    /// Encrypts the requests that agents keep.
    pub(crate) sealed_request_key: MasterKey,
    /// Limits how many requests of a key are being read and admitted at once.
    pub(crate) intake_permits: KeyedSemaphore<ApiKeyId>,
    dialects: &'static [&'static dyn ApiDialect],
}

impl Deref for Gateway {
    type Target = GatewayShared;

    fn deref(&self) -> &GatewayShared {
        &self.0
    }
}

impl Gateway {
    pub fn new(handles: &InferenceHandles, deps: GatewayDeps) -> Self {
        Self(Arc::new(GatewayShared {
            sealed_request_key: deps.pepper.sealed_request_key(),
            intake_permits: KeyedSemaphore::new(usize::MAX),
            inference: handles.inference.clone(),
            keys: handles.keys.clone(),
            quotas: handles.quotas.clone(),
            models: handles.models.clone(),
            turns: handles.turns.clone(),
            contexts: handles.contexts.clone(),
            budget: handles.budget.clone(),
            limits: handles.limits.clone(),
            tasks: handles.tasks.clone(),
            abort: handles.abort.clone(),
            knowledge_service: deps.knowledge_service,
            background_service: deps.background_service,
            audit: deps.audit,
            user_header: deps.user_header,
            metrics: deps.metrics,
            pepper: deps.pepper,
            master_key: deps.master_key,
            dialects: deps.dialects,
        }))
    }

    /// Finds the dialect of a stored or sealed request.
    pub(crate) fn dialect_for_route(&self, route: &str) -> Option<&'static dyn ApiDialect> {
        let mut dialects = self.dialects.iter().copied();
        dialects.find(|dialect| dialect.path() == route)
    }

    /// Counts a refusal and writes its error response, for a request that belongs to no dialect.
    pub fn refuse(&self, error: &Error) -> Response<Body> {
        count_refusal(&self.metrics, error);
        self.dialects[0].error_response(error, error.http_spec().is_retryable)
    }
}
