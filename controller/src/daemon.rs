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
use izar_admin::control::manual::Manual;
use izar_admin::control::oidc::Oidc;
use izar_cluster::problems::Problems;
use izar_cluster::traces::Traces;
use izar_common::{quic, service, tasks, tls};
use izar_config::Config;
use izar_inference::health::Health;
use izar_node::{Background, End, Node};

use credentials::Credentials;
pub use credentials::unusable;
use operations::Operations;
use ports::Ports;
use requests::Requests;

mod credentials;
mod fitness;
mod measured;
mod models;
mod operations;
mod ports;
mod requests;
mod serving;

/// The least time that serving tasks get to end during shutdown.
const LEAST_DRAIN: Duration = Duration::from_secs(10);
/// Time beyond `limits.shutdown_ms`, in which interrupted requests are recorded.
const DRAIN_MARGIN: Duration = Duration::from_secs(2);

/// A running controller.
pub struct Daemon {
    supervised: tasks::Serving,
    /// Tasks that serve requests. They end first, so that turns can still be closed.
    serving: Background,
    drain_limit: Duration,
    node: Node,
    health: Arc<Health>,
    certificates: Arc<tls::Certificates>,
    traces: Traces,
}

impl Daemon {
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
        service::watch();
        if config.is_drill() {
            log::warn!(
                "this controller is a copy for a drill; it runs alone, and writes to none of the real site's neighbours"
            );
        }

        // A wrong key file or a port in use stops this member before it acknowledges anything.
        let Credentials {
            node_tls,
            keys,
            api_tls,
            oidc,
            bucket,
            receivers,
        } = Credentials::load(&config)?;
        let problems = Problems::default();
        let traces = start_traces(&config, &node_tls, &problems)?;
        let endpoint = quic::Endpoint::bind(config.quic.listen, &node_tls)?;
        let ports = Ports::bind(&config)?;

        // The parts, each built on those before it.
        let parts = izar_node::Parts {
            keys,
            tls: &node_tls,
            endpoint,
            bucket,
            problems,
        };
        let manual = Manual::load();
        let node = Node::start(&config, parts).await?;
        let requests = Requests::start(&config, &node)?;
        let server = requests.server(&config, &traces)?;
        let https_settings = api_tls.server()?;
        let certificates = Arc::new(tls::Certificates::new(node_tls, Some(api_tls)));
        let parts = operations::Parts {
            config: &config,
            node: &node,
            requests: &requests,
            certificates: &certificates,
        };
        let operations = Operations::start(parts);
        node.serve_peers(&config, operations.answer_peers());

        // Before listening, so that clients use the other site meanwhile.
        node.catch_up().await;
        let listeners = ports.listen()?;
        let endpoints = listeners.endpoints(&config, node.member.endpoint.local_addr())?;

        let serving = Background::default();
        let alerts = operations.alerts(receivers, manual.url(&config));
        let control = operations.control(alerts.clone(), endpoints.urls());
        let console = console::routes(
            &config.console,
            config.admin.oidc.as_ref(),
            manual.is_installed(),
        );
        let pages = console.merge(manual.routes());
        let admin_routes = control.over_https(oidc.clone()).merge(pages);
        let https = Some((listeners.https, https_settings));
        let api = server.listen(https, listeners.plain, admin_routes, serving.end.clone());
        serving::start_admin(&config, control, admin, &serving)?;
        serving::start_api(&config, &node.member.raft, &requests, api, &serving)?;

        if let Some(oidc) = oidc {
            let parts = (oidc, node.problems.clone());
            node.background
                .restarting("oidc", parts, |(oidc, problems)| {
                    Oidc::follow(oidc, problems)
                });
        }
        node.background
            .restarting("traces", traces.clone(), Traces::watch);
        node.start_upkeep();
        operations.watch(alerts);
        endpoints.write(&config.data_dir)?;
        log::info!(node:% = config.node, api:% = endpoints.api, quic:% = endpoints.quic; "controller is serving");
        Ok(Self {
            supervised: tasks::Serving::begin(),
            serving,
            drain_limit: LEAST_DRAIN.max(config.limits.shutdown() + DRAIN_MARGIN),
            node,
            health: requests.handles.health,
            certificates,
            traces,
        })
    }

    /// Reloads certificates. Requests and connections continue.
    pub fn reload(&self) {
        service::reload(&self.certificates);
    }

    /// Resolves when this controller must stop although nobody has asked. Cancellation-safe.
    pub async fn must_end(&self) -> End {
        self.node.must_end().await
    }

    /// Hands over leadership and clients, gives running requests time to finish, then closes
    /// connections and storage.
    pub fn stop(self, end: End) -> LocalBoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.stop_all(end))
    }

    async fn stop_all(self, end: End) -> anyhow::Result<()> {
        log::info!("controller is stopping");
        drop(self.supervised);
        self.health.drain(true);
        let drain = async {
            self.serving.end.cancel();
            if tokio::time::timeout(self.drain_limit, self.serving.ended())
                .await
                .is_err()
            {
                log::warn!(limit_ms = self.drain_limit.as_millis() as u64; "stopped waiting for running requests");
            }
        };
        let stopped = self.node.stop(end, drain).await;
        self.traces.stop().await;
        stopped
    }
}

fn start_traces(
    config: &Config,
    tls: &tls::NodeTls,
    problems: &Problems,
) -> anyhow::Result<Traces> {
    let Some(settings) = &config.traces else {
        return Ok(Traces::default());
    };
    Traces::start(settings, tls.identity(), problems.clone()).context("traces")
}
