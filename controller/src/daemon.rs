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
use izar_admin::control::oidc::Oidc;
use izar_cluster::problems::Problems;
use izar_cluster::traces::Traces;
use izar_common::{quic, service, tasks, tls};
use izar_config::Config;
use izar_consensus::{members, raft};
use izar_inference::health::Health;

use background::Background;
use cluster::Cluster;
use credentials::Credentials;
pub use credentials::unusable;
use member::Member;
use operations::Operations;
use ports::Ports;
use requests::Requests;

mod background;
mod cluster;
mod credentials;
mod damage;
mod expiry;
mod fitness;
mod leadership;
mod measured;
mod member;
mod operations;
mod peers;
mod ports;
mod requests;
mod serving;

/// How long running requests may take to finish during shutdown.
const DRAIN: Duration = Duration::from_secs(10);
/// How long the last calls may take to be recorded after that.
const LAST_CALLS: Duration = Duration::from_millis(500);

/// A running controller.
pub struct Daemon {
    supervised: tasks::Serving,
    /// Tasks that serve requests. They end first, so that turns can still be closed.
    serving: Background,
    /// Tasks that connect nodes. They end after `serving`.
    background: Background,
    problems: Problems,
    member: Member,
    cluster: Cluster,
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
        let endpoint = Arc::new(quic::Endpoint::bind(config.quic.listen, &node_tls)?);
        let ports = Ports::bind(&config)?;

        // The parts, each built on those before it.
        let background = Background::default();
        let member = Member::start(&config, keys, endpoint).await?;
        member.follow_group(&background);
        let cluster =
            Cluster::start(&config, &member, &node_tls, bucket, &background, &problems).await?;
        member.watch_data(&config, &background, &problems);
        let requests = Requests::start(&config, &member, &cluster, &background, &problems)?;
        let server = requests.server(&config, &traces)?;
        let https_settings = api_tls.server()?;
        let certificates = Arc::new(tls::Certificates::new(node_tls, Some(api_tls)));
        let parts = operations::Parts {
            config: &config,
            member: &member,
            cluster: &cluster,
            requests: &requests,
            certificates: &certificates,
            problems: &problems,
        };
        let operations = Operations::start(parts, &background);
        peers::serve(parts, &operations, &background);

        // Before listening, so that clients use the other site meanwhile.
        cluster.sites.catch_up().await;
        let listeners = ports.listen()?;
        let endpoints = listeners.endpoints(&config, member.endpoint.local_addr())?;

        let serving = Background::default();
        let alerts = operations.alerts(receivers);
        let control = operations.control(alerts.clone(), endpoints.urls());
        let console = console::routes(&config.console, config.admin.oidc.as_ref());
        let admin_routes = control.over_https(oidc.clone()).merge(console);
        let https = Some((listeners.https, https_settings));
        let api = server.listen(https, listeners.plain, admin_routes, serving.end.clone());
        serving::start_admin(&config, control, admin, &serving)?;
        serving::start_api(&config, &member.raft, &requests, api, &serving)?;

        if let Some(oidc) = oidc {
            background.restarting("oidc", oidc, Oidc::follow);
        }
        member.start_upkeep(&background);
        operations.watch(alerts, &background);
        endpoints.write(&config.data_dir)?;
        log::info!(node:% = config.node, api:% = endpoints.api, quic:% = endpoints.quic; "controller is serving");
        Ok(Self {
            supervised: tasks::Serving::begin(),
            serving,
            background,
            problems,
            member,
            cluster,
            health: requests.handles.health,
            certificates,
            traces,
        })
    }

    /// Reloads certificates. Requests and connections continue.
    pub fn reload(&self) {
        service::reload(&self.certificates);
    }

    /// Resolves when this controller must start again with another one's state, because it missed
    /// more than the others have in their logs.
    pub async fn behind(&self) {
        self.member.raft.behind().await;
    }

    /// Stops, so that the next start first takes the state from another controller.
    pub async fn stop_behind(self) -> anyhow::Result<()> {
        let options = self.member.options.clone();
        self.stop().await;
        raft::rebuild::set_behind(&options)
    }

    /// Resolves when this controller must start again, because its data directory is an old copy.
    pub async fn rolled_back(&self) {
        self.member.raft.old_copy().needs_restart().await;
    }

    /// Resolves when this controller was removed from its site.
    pub async fn removed(&self) {
        members::removed(&self.member.raft).await;
    }

    /// Stops for good.
    pub async fn stop_removed(self) -> anyhow::Result<()> {
        let noted = members::note_removal(&self.member.options).await;
        self.stop().await;
        noted.context("record the removal in the data directory")
    }

    /// Hands over leadership and clients, gives running requests time to finish, then closes
    /// connections and storage.
    pub fn stop(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(self) {
        log::info!("controller is stopping");
        drop(self.supervised);
        self.cluster.leaving.stop();
        self.health.drain(true);
        if let Some(leader) = self.cluster.leaving.hand_over().await {
            log::debug!(leader:%; "handed over leadership");
        }
        self.serving.end.cancel();
        if tokio::time::timeout(DRAIN, self.serving.ended())
            .await
            .is_err()
        {
            log::warn!(limit_ms = DRAIN.as_millis() as u64; "stopped waiting for running requests");
        }
        let _ = tokio::time::timeout(LAST_CALLS, self.cluster.audit.record_calls()).await;
        self.cluster.agents.stop().await;
        self.member.driver.shutdown().await;
        self.background.end.cancel();
        tokio::join!(
            self.member.endpoint.close(),
            self.cluster.sites.close(),
            self.traces.stop()
        );
        self.background.ended().await;
        self.problems.close();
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
