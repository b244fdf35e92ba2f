//! The admin API: HTTP and JSON over a Unix socket for operators on this machine, and the same under
//! `/admin` of the API's address, which the web console (`console`) uses.
//!
//! `socket` and `identity` identify the caller, and `routes` says which role each call needs. `izar_admin_types`
//! defines the JSON responses, `listings` reads the state, and the other modules change it. Every change is a command
//! that goes through Raft (`proposals`), and its response comes once this node has applied the command. The API never
//! shows stored keys. Only the audit role can read texts: those in the audit trail, and an end user's conversations.

pub mod acts;
mod agents;
mod alerts;
pub mod audit;
pub mod backup;
pub mod backup_history;
pub mod cache;
mod call_audit;
mod clock;
pub mod console;
mod controllers;
mod deploy;
mod disks;
mod display_names;
mod document_reader;
mod download;
mod drain;
mod error;
pub mod explain;
pub mod filters;
pub mod gpus;
mod guards;
mod identity;
mod keys;
mod knowledge;
mod leaks;
pub mod level;
mod listings;
mod logs;
pub mod manual;
mod model_routes;
mod models;
mod objects;
pub mod oidc;
mod options;
pub mod overview;
mod policy;
mod project_restore;
mod proposals;
mod providers;
mod pulls;
mod redeploy;
mod removals;
pub mod revocations;
pub mod roles;
mod routes;
pub mod separation;
mod site_standing;
pub mod sites;
mod sizing;
pub mod socket;
pub mod storage;
mod survival;
mod tenants;
mod traffic;
mod usable_hardware;
mod usage;
mod users;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Router;
use axum::middleware::from_fn_with_state;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use izar_admin_types::{ApiEndpoints, access};
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::audit::AuditTrail;
use izar_cluster::catalog::ModelCatalog;
use izar_cluster::kms::Keyring;
use izar_cluster::lifecycle::ControllerDrainer;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::objects::ObjectStore;
use izar_cluster::rotation::MasterKeyRotation;
use izar_cluster::sites::PartnerSiteLink;
use izar_cluster::upgrade::FeatureLevelVoter;
use izar_common::id::ClusterId;
use izar_common::seal::{HmacPepper, MasterKey};
use izar_common::tasks::spawn_blocking;
use izar_common::{blob, quic, tasks};
use izar_config::admin::Groups;
use izar_consensus::raft::RaftHandle;
use izar_inference::contexts::ConversationStore;
use izar_inference::guards::GuardServiceRegistry;
use izar_inference::health::ControllerReadinessService;
use izar_inference::items::ProjectItemStore;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::models::ModelResolver;
use izar_inference::turns::TurnFinder;
use izar_services::knowledge::KnowledgeService;
use izar_state::calendar::ZonedDayCache;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::alerts::AlertService;
use crate::monitor::SiteHealthMonitor;
use error::Error;
pub use routes::openapi_document;
pub use socket::{AdminSocketListener, bind_socket, inherit_socket};
use socket::{SocketAccessPolicy, UnixPeerCredentials};

/// Most connections at the same time, from operators and their scripts. Others wait in the socket's
/// backlog.
const MAX_ADMIN_CONNECTIONS: usize = 64;

/// How long a caller may take to send the headers, so that a script that hangs does not block a
/// connection forever.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Backoff after a failed accept, for example without free file descriptors, to avoid a busy loop.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(200);

/// What a [`ControlApi`] is built from.
pub struct ControlApiDeps {
    pub raft: RaftHandle,
    pub dates: izar_cluster::dates::SiteClockTracker,
    pub partner_link: PartnerSiteLink,
    pub agents: AgentConnectionPool,
    pub health: Arc<ControllerReadinessService>,
    pub guards: Arc<GuardServiceRegistry>,
    pub keys: Arc<ApiKeyAuthenticator>,
    pub turns: Arc<TurnFinder>,
    pub models: Arc<ModelResolver>,
    pub contexts: Arc<ConversationStore>,
    pub items: Arc<ProjectItemStore>,
    pub catalog: ModelCatalog,
    pub objects: Arc<ObjectStore>,
    pub metrics: Arc<ControllerMetrics>,
    pub knowledge_service: KnowledgeService,
    pub audit: AuditTrail,
    pub keyring: Keyring,
    pub rotation: MasterKeyRotation,
    pub monitor: SiteHealthMonitor,
    pub upgrade: FeatureLevelVoter,
    pub alerts: Arc<AlertService>,
    pub data_dir: std::path::PathBuf,
    /// Storage for imported files.
    pub blob_store: blob::BlobStore,
    pub pepper: Arc<HmacPepper>,
    pub snapshot_progress: izar_consensus::rejoin::SnapshotSendProgress,
    /// Encrypts backups and the secrets of key pairs.
    pub master_key: Arc<MasterKey>,
    pub cluster: ClusterId,
    /// Whether this controller is draining or stopping.
    pub drainer: ControllerDrainer,
    /// Connections to other controllers, and the number of refused peers.
    pub quic_endpoint: Arc<quic::QuicEndpoint>,
    /// The addresses of the API.
    pub api_endpoints: ApiEndpoints,
    /// The Unix groups that have each role; `None`: every user of the socket has all roles.
    pub role_groups: Option<Groups>,
}

/// The admin API of a controller.
pub struct ControlApi {
    /// Behind `dyn`, or the compiler proves every dependency `Send` again for each route, which nearly doubles this
    /// crate's build time.
    deps: Box<dyn Deref<Target = ControlApiDeps> + Send + Sync>,
    /// Allows one import at a time, because each reads and writes whole models.
    import_slot: Arc<Semaphore>,
    import_progress: tokio::sync::watch::Sender<izar_common::blob::ImportProgress>,
    latest_download: download::LatestModelDownloadWatch,
    /// Allows one backup at a time, because each reads everything on the disk.
    backup_slot: Arc<Semaphore>,
    /// Allows one restore of deleted items at a time, because each holds them on the disk.
    project_restore_slot: Semaphore,
    sent_backups: std::sync::Mutex<backup::RecentSentBackups>,
    /// Number of refused callers.
    refused_callers: AtomicU64,
    recent_reads: call_audit::AuditedReadDeduplicator,
    calendar: ZonedDayCache,
    survival: survival::SurvivalMemory,
}

type ControlApiState = axum::extract::State<Arc<ControlApi>>;

impl ControlApi {
    pub fn new(deps: ControlApiDeps) -> Arc<Self> {
        let control = Arc::new(Self {
            deps: Box::new(Box::new(deps)),
            import_slot: Arc::new(Semaphore::new(1)),
            import_progress: Default::default(),
            latest_download: Default::default(),
            backup_slot: Arc::new(Semaphore::new(1)),
            project_restore_slot: Semaphore::new(1),
            sent_backups: Default::default(),
            refused_callers: AtomicU64::new(0),
            recent_reads: Default::default(),
            calendar: ZonedDayCache::default(),
            survival: Default::default(),
        });
        let weak_control = Arc::downgrade(&control);
        control
            .deps
            .partner_link
            .set_query_handler(Box::new(move |query| {
                sites::handle_partner_query(&weak_control, query)
            }));
        control.answer_survival_questions();
        control
    }

    /// Serves the socket until `stop` is cancelled. Then it waits for running calls, and removes
    /// the socket's file if it created it.
    pub async fn serve(self: Arc<Self>, listener: AdminSocketListener, stop: CancellationToken) {
        let connection_slots = Arc::new(Semaphore::new(MAX_ADMIN_CONNECTIONS));
        let connections = TaskTracker::new();
        let app = routes::build_router(&self);
        while let Some(Some((stream, permit))) = stop
            .run_until_cancelled(accept(&listener, &connection_slots))
            .await
        {
            let control = self.clone();
            let app = app.clone();
            let access_policy = listener.access_policy.clone();
            let stop = stop.clone();
            connections.spawn(tasks::reporting_panic("admin-connection", async move {
                control
                    .serve_connection(stream, app, access_policy, stop)
                    .await;
                drop(permit);
            }));
        }
        let owned_path = listener.owned_path.clone();
        drop(listener);
        if let Some(Err(error)) = owned_path.map(std::fs::remove_file) {
            log::debug!(error:%; "cannot remove the admin socket's file");
        }
        connections.close();
        connections.wait().await;
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: UnixStream,
        app: Router,
        access_policy: SocketAccessPolicy,
        stop: CancellationToken,
    ) {
        let caller = self.identify_caller(&stream, access_policy).await;
        let app = TowerToHyperService::new(match caller {
            Some(_) => app,
            None => Router::new().fallback(refuse_caller),
        });
        // A layer on the router would build every route again for each connection.
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if let Some(caller) = &caller {
                request.extensions_mut().insert(caller.clone());
            }
            app.call(request)
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT);
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            log::debug!(error:%; "admin connection ended early");
        }
    }

    /// Returns the caller, if it may use the socket.
    async fn identify_caller(
        &self,
        stream: &UnixStream,
        access_policy: SocketAccessPolicy,
    ) -> Option<access::AdminIdentity> {
        let caller = match stream.peer_cred() {
            Ok(cred) => UnixPeerCredentials {
                uid: cred.uid(),
                gid: cred.gid(),
                pid: cred.pid(),
            },
            Err(error) => {
                log::warn!(error:%; "cannot identify the caller of the admin socket");
                return None;
            }
        };
        if let Some(owner) = access_policy.identify_owner(caller) {
            return Some(owner);
        }
        // The user database may be a remote directory server, so this can block.
        let groups = self.deps.role_groups.clone();
        let look_up = move || {
            access_policy
                .admits(caller)
                .then(|| caller.identify(groups.as_ref()))
        };
        let admitted = spawn_blocking(look_up).await.ok().flatten();
        if admitted.is_none() {
            self.refused_callers.fetch_add(1, Relaxed);
            log::warn!(uid = caller.uid, gid = caller.gid, pid = caller.pid.unwrap_or(0); "refused a caller of the admin socket");
        }
        admitted
    }

    /// The routes under `/admin`, for the API's listener.
    pub fn https_router(self: &Arc<Self>, oidc: Option<Arc<oidc::OidcAuthenticator>>) -> Router {
        let identify = from_fn_with_state((self.clone(), oidc), identity::authenticate);
        let routes = routes::build_router(self).layer(identify);
        Router::new().nest_service("/admin", routes)
    }
}

/// Waits until there are fewer than `MAX_ADMIN_CONNECTIONS`, then accepts the next one. Retries after a failed accept.
async fn accept(
    listener: &AdminSocketListener,
    connection_slots: &Arc<Semaphore>,
) -> Option<(UnixStream, OwnedSemaphorePermit)> {
    let permit = connection_slots.clone().acquire_owned().await.ok()?;
    loop {
        match listener.socket.accept().await {
            Ok((stream, _)) => return Some((stream, permit)),
            Err(error) => {
                log::warn!(error:%; "the admin socket cannot accept a connection");
                tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
    }
}

async fn refuse_caller() -> Error {
    Error::Forbidden
}
