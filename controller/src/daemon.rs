//! The controller process: creates its components, starts them in the order of their dependencies,
//! and stops them in reverse.
//!
//! It contains no logic of its own. Configuration errors (a wrong key file, data of another
//! cluster, a port in use) stop it before it serves any request.

use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use izar_admin::control::console;
use izar_admin::control::manual::ManualWebsite;
use izar_admin::control::oidc::OidcAuthenticator;
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::traces::RequestTracer;
use izar_common::{quic, service, tasks, tls};
use izar_config::Config;
use izar_inference::health::ControllerReadinessService;
use izar_node::{BackgroundTasks, ControllerNode, ShutdownReason};

use credentials::ControllerCredentials;
pub use credentials::check_files;
use operations::AdminAndMonitoringComponents;
use ports::BoundApiPorts;
use requests::RequestPathServices;

mod credentials;
mod machine_metrics;
mod models;
mod operations;
mod ports;
mod readiness;
mod requests;
mod serving;

/// The least time that serving tasks get to end during shutdown.
const MIN_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time beyond `limits.shutdown_ms`, in which interrupted requests are recorded.
const DRAIN_TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// A running controller.
pub struct ControllerDaemon {
    serving_guard: tasks::DaemonServingGuard,
    /// Tasks that serve requests. They end first, so that turns can still be closed.
    serving_tasks: BackgroundTasks,
    drain_timeout: Duration,
    node: ControllerNode,
    health: Arc<ControllerReadinessService>,
    certificates: Arc<tls::DaemonCertificates>,
    traces: RequestTracer,
}

impl ControllerDaemon {
    /// Starts everything, and returns when all listeners are bound. `admin` is the admin socket, if
    /// systemd created it.
    ///
    /// Boxed, like `stop`, so that the library contains the code of the whole daemon. Otherwise it
    /// would be compiled once more with the program.
    pub fn start(
        config: Config,
        admin: Option<UnixListener>,
    ) -> LocalBoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(Self::start_all(config, admin))
    }

    async fn start_all(config: Config, admin: Option<UnixListener>) -> anyhow::Result<Self> {
        service::start_watchdog();
        if config.is_drill() {
            log::warn!(
                "this controller is a copy for a drill; it runs alone, and writes to none of the real site's neighbours"
            );
        }

        // A wrong key file or a port in use stops this member before it acknowledges anything.
        let ControllerCredentials {
            node_tls,
            keys,
            api_tls,
            oidc,
            bucket,
            alert_receivers,
        } = ControllerCredentials::load(&config)?;
        let problems = ProblemRegistry::default();
        let traces = start_traces(&config, &node_tls, &problems)?;
        let endpoint = quic::QuicEndpoint::bind(config.quic.listen, &node_tls)?;
        let ports = BoundApiPorts::bind(&config)?;

        // The components, each built on those before it.
        let parts = izar_node::ControllerNodeDeps {
            keys,
            tls: &node_tls,
            endpoint,
            bucket,
            problems,
        };
        let manual = ManualWebsite::load();
        let node = ControllerNode::start(&config, parts).await?;
        let requests = RequestPathServices::start(&config, &node)?;
        let server = requests.build_server(&config, &traces)?;
        let https_settings = api_tls.server_config()?;
        let certificates = Arc::new(tls::DaemonCertificates::new(node_tls, Some(api_tls)));
        let parts = operations::AdminAndMonitoringDeps {
            config: &config,
            node: &node,
            requests: &requests,
            certificates: &certificates,
        };
        let operations = AdminAndMonitoringComponents::start(parts);
        node.serve_peers(&config, operations.peer_handler());

        // Before listening, so that clients use the other site meanwhile.
        node.catch_up_with_partner().await;
        let listeners = ports.listen()?;
        let endpoints = listeners.endpoints(&config, node.member.endpoint.local_addr())?;

        let serving_tasks = BackgroundTasks::default();
        let alerts = operations.build_alerts(alert_receivers, manual.url(&config));
        let control = operations.build_admin_api(alerts.clone(), endpoints.urls());
        let console = console::routes(
            &config.console,
            config.admin.oidc.as_ref(),
            manual.is_installed(),
            certificates.clone(),
        );
        let pages = console.merge(manual.routes());
        let admin_routes = control.https_router(oidc.clone()).merge(pages);
        let https = Some((listeners.https, https_settings));
        let api = server.listen(
            https,
            listeners.plain,
            admin_routes,
            serving_tasks.shutdown_token.clone(),
        );
        serving::start_admin(&config, control.clone(), admin, &serving_tasks)?;
        serving::start_api(&config, &node.member.raft, &requests, api, &serving_tasks)?;

        if let Some(oidc) = oidc {
            let parts = (oidc, node.problems.clone());
            node.background
                .spawn_restarting("oidc", parts, |(oidc, problems)| {
                    OidcAuthenticator::keep_keys_fresh(oidc, problems)
                });
        }
        node.background.spawn_restarting(
            "traces",
            traces.clone(),
            RequestTracer::probe_failed_collector,
        );
        node.start_maintenance();
        operations.start_monitoring(alerts, control);
        endpoints.write(&config.data_dir)?;
        log::info!(node:% = config.node, api:% = endpoints.api, quic:% = endpoints.quic; "controller is serving");
        Ok(Self {
            serving_guard: tasks::DaemonServingGuard::begin(),
            serving_tasks,
            drain_timeout: MIN_DRAIN_TIMEOUT
                .max(config.limits.shutdown_timeout() + DRAIN_TIMEOUT_MARGIN),
            node,
            health: requests.handles.health,
            certificates,
            traces,
        })
    }

    /// Reloads certificates. Requests and connections continue.
    pub fn reload(&self) {
        service::reload_certificates(&self.certificates);
    }

    /// Resolves when this controller must stop although no signal told it to. Cancellation-safe.
    pub async fn stop_required(&self) -> ShutdownReason {
        self.node.wait_for_forced_shutdown().await
    }

    /// Hands over leadership and clients, gives running requests time to finish, then closes
    /// connections and storage.
    pub fn stop(self, reason: ShutdownReason) -> LocalBoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.stop_all(reason))
    }

    async fn stop_all(self, reason: ShutdownReason) -> anyhow::Result<()> {
        log::info!("controller is stopping");
        drop(self.serving_guard);
        self.health.set_draining(true);
        let drain = async {
            self.serving_tasks.shutdown_token.cancel();
            if tokio::time::timeout(self.drain_timeout, self.serving_tasks.join())
                .await
                .is_err()
            {
                log::warn!(limit_ms = self.drain_timeout.as_millis() as u64; "stopped waiting for running requests");
            }
        };
        let stopped = self.node.stop(reason, drain).await;
        self.traces.stop().await;
        stopped
    }
}

fn start_traces(
    config: &Config,
    tls: &tls::NodeTls,
    problems: &ProblemRegistry,
) -> anyhow::Result<RequestTracer> {
    let Some(settings) = &config.traces else {
        return Ok(RequestTracer::default());
    };
    RequestTracer::start(settings, tls.identity(), problems.clone()).context("traces")
}
