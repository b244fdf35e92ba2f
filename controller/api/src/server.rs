//! Starts the listeners, and stops them without losing an answer.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::traces::RequestTracer;
use izar_common::tasks;
use izar_config::api::proxies::TrustedProxies;
use izar_gateway::Gateway;
use izar_gateway::access::HttpAccessRules;
use izar_gateway::middleware::RequestMiddleware;
use izar_inference::health::ControllerReadinessService;
use izar_inference::turns::TurnFinder;
use izar_inference::{InferenceHandles, InferenceService};
use izar_services::batches::BatchService;
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::knowledge::KnowledgeService;
use izar_services::speech::Transcriber;
use izar_services::tuning::TuningService;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listener::{ConnectionAcceptor, HttpListener};
use crate::routes::{front_error_response, metric_label, router};

/// When the daemon stops, turns that are still running are interrupted. This is the time to send
/// their clients an error and to record how they ended.
const SHUTDOWN_INTERRUPT_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// What the server is built from, besides the `InferenceHandles`.
pub struct ApiServerDeps {
    pub gateway: Gateway,
    pub access: HttpAccessRules,
    pub proxies: TrustedProxies,
    pub traces: RequestTracer,
    /// Writes the admin API's part of `/openapi.json`.
    pub admin_document: fn() -> serde_json::Value,
    pub metrics: Arc<ControllerMetrics>,
    pub tags: Arc<FileLookupTagIndexer>,
    pub knowledge_service: KnowledgeService,
    pub tuning: Arc<TuningService>,
    pub transcriber: Arc<Transcriber>,
    pub batches: Arc<BatchService>,
}

/// The API of one controller.
pub struct ApiServer {
    access: HttpAccessRules,
    proxies: TrustedProxies,
    inference: Arc<InferenceService>,
    health: Arc<ControllerReadinessService>,
    turns: Arc<TurnFinder>,
    abort: CancellationToken,
    front: RequestMiddleware,
}

/// A server that accepts connections.
#[must_use = "a server that is not drained loses its answers"]
pub struct ListeningApiServer {
    server: ApiServer,
    acceptor: Arc<ConnectionAcceptor>,
    listener_tasks: TaskTracker,
    dispatch_task: JoinHandle<()>,
    /// Stops the listeners.
    stop: CancellationToken,
    /// Ends the remaining connections, and `dispatch_task`.
    abort: CancellationToken,
}

/// A server whose listeners were told to stop, while its last requests still run.
#[must_use = "a server that is not finished loses its answers"]
pub struct ClosingApiServer {
    listening: ListeningApiServer,
    deadline: Instant,
}

impl ApiServer {
    pub fn new(handles: &InferenceHandles, server_deps: ApiServerDeps) -> Self {
        let middleware = RequestMiddleware {
            router: router(handles, &server_deps),
            metric_labels_for: metric_label,
            error_response: front_error_response,
            limits: handles.limits.clone(),
            metrics: server_deps.metrics,
            tasks: handles.tasks.clone(),
        };
        Self {
            access: server_deps.access,
            proxies: server_deps.proxies,
            inference: handles.inference.clone(),
            health: handles.health.clone(),
            turns: handles.turns.clone(),
            abort: handles.abort.clone(),
            front: middleware,
        }
    }

    /// Begins to serve the API, and the routes in `admin`.
    ///
    /// The server starts to accept connections once the controller can answer. Earlier connections wait in the kernel's
    /// backlog; otherwise their requests would be refused only because agents connect a moment later. `shutdown` ends
    /// that wait.
    ///
    /// A plaintext listener on an address that other machines can reach is not served; this is
    /// logged as an error.
    pub async fn listen(
        mut self,
        https: Option<(TcpListener, Arc<ServerConfig>)>,
        plaintext: Option<TcpListener>,
        admin: Router,
        shutdown: CancellationToken,
    ) -> ListeningApiServer {
        let admin = admin.layer(self.access.admin_cors_layer());
        self.front.router = self.front.router.merge(admin);
        shutdown
            .run_until_cancelled(self.health.wait_for_startup())
            .await;
        let stop = CancellationToken::new();
        let abort = CancellationToken::new();
        let acceptor = ConnectionAcceptor::new(
            self.front.clone(),
            self.proxies.clone(),
            self.health.watch_shedding(),
            stop.clone(),
            abort.clone(),
        );
        let listener_tasks = TaskTracker::new();
        if let Some((socket, config)) = https {
            listener_tasks.spawn(tasks::process_critical(
                "https-listener",
                acceptor
                    .clone()
                    .accept_connections(HttpListener::https(socket, config)),
            ));
        }
        match plaintext.map(HttpListener::plain) {
            None => {}
            Some(Ok(Ok(listener))) => drop(listener_tasks.spawn(tasks::process_critical(
                "plaintext-listener",
                acceptor.clone().accept_connections(listener),
            ))),
            Some(Ok(Err(refused))) => log::error!(refused:%; "not serving the plaintext listener"),
            Some(Err(error)) => {
                log::error!(error:%; "cannot read the address of the plaintext listener")
            }
        }
        let loops = self.inference.clone().run_background_loops();
        let health = self.health.clone();
        let dispatch_task = async move {
            tokio::select! {
                _ = loops => {}
                () = health.follow_shedding() => {}
            }
        };
        let dispatch_task = tokio::spawn(tasks::process_critical(
            "dispatch",
            abort.clone().run_until_cancelled_owned(dispatch_task),
        ));
        ListeningApiServer {
            server: self,
            acceptor,
            listener_tasks,
            dispatch_task,
            stop,
            abort,
        }
    }
}

impl ListeningApiServer {
    /// Gives clients `limits.drain_ms` to move to another controller, and then stops the listeners.
    pub async fn drain(self) -> ClosingApiServer {
        let limits = &self.server.front.limits;
        let deadline = Instant::now() + limits.shutdown_timeout();
        self.server.health.set_draining(true);
        let _ =
            tokio::time::timeout(limits.drain_period(), self.acceptor.wait_for_connections()).await;
        self.stop.cancel();
        ClosingApiServer {
            listening: self,
            deadline,
        }
    }
}

impl ClosingApiServer {
    /// Lets running requests finish, until `limits.shutdown_ms` after the drain began. Then the remaining turns are
    /// interrupted, their clients get an error, and their ends are recorded, all within `SHUTDOWN_INTERRUPT_GRACE_PERIOD`.
    /// Whatever else begins turns must have ended before this is called.
    pub async fn finish(self) {
        let ListeningApiServer {
            server,
            acceptor,
            listener_tasks,
            dispatch_task,
            abort,
            ..
        } = self.listening;
        listener_tasks.close();
        listener_tasks.wait().await;
        let wait_until_idle = || async {
            acceptor.wait_for_connections().await;
            server.front.tasks.close();
            server.front.tasks.wait().await;
        };
        if tokio::time::timeout_at(self.deadline, wait_until_idle())
            .await
            .is_err()
        {
            log::warn!(running = server.turns.list_running().len(); "interrupting requests that are still running");
            server.abort.cancel();
            let _ = tokio::time::timeout(SHUTDOWN_INTERRUPT_GRACE_PERIOD, wait_until_idle()).await;
        }
        abort.cancel();
        let _ = dispatch_task.await;
    }
}
