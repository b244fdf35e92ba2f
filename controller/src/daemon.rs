//! The controller process: creates its components, starts them in the order of their dependencies,
//! and stops them in reverse.
//!
//! It contains no logic of its own. Configuration errors (a wrong key file, data of another
//! cluster, a port in use) stop it before it serves any request.

use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use izar_admin::alerts::{self, Alerts};
use izar_admin::control::oidc::Oidc;
use izar_admin::control::{self, Control};
use izar_admin::monitor::{self, Monitor};
use izar_cluster::agents::Agents;
use izar_cluster::audit::{self, Audit};
use izar_cluster::catalog::{self, Catalog};
use izar_cluster::dates::Dates;
use izar_cluster::kms::Keyring;
use izar_cluster::leave::Leaving;
use izar_cluster::metrics::Metrics;
use izar_cluster::objects::{Bucket, Objects};
use izar_cluster::problems::{Alarm, Problems};
use izar_cluster::rotation::{self, Rotation};
use izar_cluster::sites::{self, Sites};
use izar_cluster::traces::Traces;
use izar_cluster::upgrade::Upgrade;
use izar_cluster::{gauges, peers};
use izar_common::clock::Clock;
use izar_common::id::Role;
use izar_common::wire::handshake::Open;
use izar_common::{blob, disk, incidents, quic, service, tasks, tls};
use izar_config::Config;
use izar_consensus::backup::{erasures, receipt};
use izar_consensus::mend::Mender;
use izar_consensus::raft::{self, Raft, reports};
use izar_consensus::rejoin::{self, Giver};
use izar_consensus::{members, migrate, scrub};
use izar_gateway::Gateway;
use izar_inference::Inference;
use izar_inference::cache::Cache;
use izar_inference::provisional::Provisional;
use izar_services::knowledge::Knowledge;
use izar_state::command::Command;
use serde::Serialize;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use background::Background;

mod background;
mod damage;
mod expiry;
mod fitness;
mod leadership;
mod measured;

/// How long running requests may take to finish during shutdown.
const DRAIN: Duration = Duration::from_secs(10);
/// How long the last calls may take to be recorded after that.
const LAST_CALLS: Duration = Duration::from_millis(500);

/// Length of the queue of unaccepted connections, the same as tokio's default.
const BACKLOG: u32 = 1024;

/// The addresses of this controller. They are written to `endpoints.json` in the data directory
/// once it listens.
#[derive(Debug, Clone, Serialize)]
pub struct Endpoints {
    pub quic: SocketAddr,
    pub api: SocketAddr,
    pub plaintext: Option<SocketAddr>,
    pub admin_socket: std::path::PathBuf,
}

/// A running controller.
pub struct Daemon {
    supervised: tasks::Serving,
    /// Tasks that serve requests. They end first, so that turns can still be closed.
    serving: Background,
    /// Tasks that connect nodes. They end after `serving`.
    background: Background,
    problems: Problems,
    raft: Raft,
    leaving: Leaving,
    sites: Sites,
    inference: Inference,
    agents: Agents,
    endpoint: Arc<quic::Endpoint>,
    driver: Arc<raft::Driver>,
    certificates: Arc<tls::Certificates>,
    traces: Traces,
    audit: Audit,
    options: raft::Options,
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
        let node_tls = node_tls(&config)?;
        let pepper = Arc::new(config.secrets.load_pepper()?);
        let (master_key, held) = config.secrets.load_master_key()?;
        let master_key = Arc::new(master_key);
        let api_tls = tls::ApiTls::load(&config.api.cert, &config.api.key)?;
        let oidc = oidc(&config)?;
        let bucket = config.objects.clone().map(Bucket::new).transpose()?;
        let receivers = alerts::receivers(&config.alerts)?;
        let problems = Problems::default();
        let traces = match &config.traces {
            Some(settings) => {
                Traces::start(settings, node_tls.identity(), problems.clone()).context("traces")?
            }
            None => Traces::default(),
        };
        let options = config.raft_options();

        let endpoint = Arc::new(quic::Endpoint::bind(config.quic.listen, &node_tls)?);
        // Bind ports before this member takes part in the Raft group. A controller that cannot
        // serve must stop before it acknowledges anything.
        let https = bind(config.api.listen, "api.listen")?;
        let plain = config
            .api
            .plaintext_listen
            .map(|address| bind(address, "api.plaintext_listen"))
            .transpose()?;
        let clock = Arc::new(Clock::default());
        let secrets = reports::Secrets {
            pepper: pepper.name(),
            master_key: master_key.fingerprint(),
        };
        if let Err(refusal) = rejoin::remember(&options, &endpoint, &master_key).await {
            reports::report_failed_start(&options, &endpoint, secrets).await;
            return Err(refusal);
        }
        let store = blob::Store::for_models(
            config.models_folder(),
            config.raft.log_mib,
            config.audit.reserve_mib.unwrap_or(0),
        )?;
        let held_logs = rejoin::hold_logs(&options, &endpoint)?;
        let (raft, driver) = Raft::start(options.clone(), endpoint.clone(), clock)?;
        // A controller without data can have any keys.
        let checked = raft
            .state()
            .read(|state| (state.applied() > 0).then(|| held.check(state.master_keys())));
        if let Some(Err(refusal)) = checked {
            driver.shutdown().await;
            reports::report_failed_start(&options, &endpoint, secrets).await;
            return Err(refusal);
        }
        drop(held_logs);
        raft.set_disks(store.clone(), config.audit.reserve_mib.unwrap_or(0));
        let driver = Arc::new(driver);
        let background = Background::default();
        background.vital(
            "revoked-certificates",
            refuse_revoked(raft.config(), endpoint.clone()),
        );
        background.restarting(
            "pepper",
            (raft.clone(), pepper.clone()),
            |(raft, pepper)| migrate::name_pepper(raft, pepper),
        );
        let kms = config.kms.clone().map(|kms| (kms, raft.state().clone()));
        let keyring = Keyring::new(master_key.clone(), kms, problems.clone());
        background.restarting(
            "kms",
            (keyring.clone(), raft.config()),
            |(keyring, config)| keyring.watch(config),
        );
        let watched_keys = keyring.clone();
        problems.watch(Alarm::Kms, move || watched_keys.failures());
        let audit = Audit::new(raft.clone(), &master_key, keyring.clone(), &config.data_dir);
        let objects = Objects::new(bucket, raft.clone(), keyring.clone(), audit.clone(), &store);
        background.restarting(
            "objects",
            (objects.clone(), store.clone()),
            |(objects, store)| objects.run(store),
        );
        let sites = match config.partner.clone() {
            Some(settings) => {
                let parts = sites::Parts {
                    raft: raft.clone(),
                    store: store.clone(),
                    pepper: pepper.clone(),
                    master_key: master_key.clone(),
                    objects: objects.clone(),
                    tls: &node_tls,
                    data_dir: &config.data_dir,
                };
                Sites::bind(settings, parts)?
            }
            None => Sites::alone(raft.clone()),
        };
        if config.partner.is_some() {
            background.vital("partner", sites.clone().run());
        }
        background.restarting("member-changes", raft.clone(), members::complete_changes);
        background.restarting(
            "member-news",
            (
                raft.clone(),
                options.clone(),
                endpoint.clone(),
                master_key.clone(),
            ),
            |(raft, options, endpoint, master_key)| {
                members::news::run(raft, options, endpoint, master_key)
            },
        );
        let mender = Mender {
            raft: raft.clone(),
            endpoint: endpoint.clone(),
            key: master_key.clone(),
        };
        background.restarting("mender", mender, Mender::run);
        let scrubbed = raft.clone();
        let pass = move || scrub::pass(scrubbed.clone(), config.scrub);
        background.restarting(
            "scrub",
            (config.data_dir.clone(), store.clone(), pass),
            move |(folder, store, pass)| config.scrub.run(folder, store, pass),
        );
        let damage = damage::Damage {
            raft: raft.clone(),
            data_dir: config.data_dir.clone(),
            models: store.clone(),
            found: watch::Sender::default(),
        };
        background.restarting("damage", damage.clone(), damage::Damage::run);
        problems.watch(Alarm::Damage, move || damage.findings());
        let (partner, state) = (sites.clone(), raft.state().clone());
        problems.watch(Alarm::PartnerLife, move || partner.unconfirmed_lives());
        problems.watch(Alarm::ForeignBackups, move || {
            state.read(control::history::foreign_backups)
        });
        problems.watch(Alarm::Task, || incidents::PANICS.recent());
        background.restarting(
            "audit",
            (audit.clone(), config.audit.clone(), problems.clone()),
            |(audit, settings, problems)| audit.run(settings, problems),
        );
        let agents = Agents::start(raft.clone(), store.clone(), keyring.clone());
        let upgrade = Upgrade::new(&options, raft.clone(), agents.clone());
        background.restarting("upgrade", upgrade.clone(), Upgrade::run);
        let group = raft.clone();
        let catalog = Catalog::start(
            raft.config(),
            store.clone(),
            endpoint.clone(),
            move || group.others(),
            config.partner.as_ref().map(|_| sites.clone()),
            &background.tasks,
            background.end.clone(),
        );
        background.restarting(
            "model-sweep",
            (raft.clone(), store.clone()),
            |(raft, store)| catalog::sweep::run(raft, store),
        );
        match TcpListener::bind(endpoint.local_addr()).await {
            Ok(listener) => agents.serve_tripwires(listener),
            // Without it, dead agents are noticed by their missing reports.
            Err(error) => {
                log::info!(address:% = endpoint.local_addr(), error:%; "cannot listen for agents over TCP; it will take longer to notice a dead agent")
            }
        }

        let provisional = Provisional::open(&config.data_dir)?;
        background.vital(
            "provisional",
            provisional
                .clone()
                .run(raft.clone(), audit.fullness(), background.end.clone()),
        );
        let cache = Cache::new(&config.cache)?;
        background.restarting(
            "cache",
            (cache.clone(), background.end.clone()),
            |(cache, end)| cache.run(end),
        );
        let metrics = Arc::new(Metrics::default());
        gauges::measure(&metrics, &raft, &agents);
        let parts = izar_inference::Parts {
            raft: raft.clone(),
            sites: sites.clone(),
            agents: agents.clone(),
            catalog,
            objects: objects.clone(),
            cache,
            audit: audit.clone(),
            metrics: metrics.clone(),
            pepper: pepper.clone(),
            keyring: keyring.clone(),
            provisional,
        };
        let inference = Inference::new(parts, config.limits.clone());
        let fitness = fitness::Fitness::new(inference.clone(), secrets, &problems);
        background.restarting("fitness", fitness, fitness::Fitness::run);
        let storage_folder = raft.state().read(|state| options.storage_folder(state));
        let knowledge = Knowledge::new(inference.clone(), &config.data_dir, &storage_folder);
        let indexes = knowledge.clone();
        let rotation = Rotation::new(rotation::Parts {
            raft: raft.clone(),
            sites: sites.clone(),
            master_key: master_key.clone(),
            held,
            keyring: keyring.clone(),
            problems: problems.clone(),
            data_dir: config.data_dir.clone(),
            reseal_indexes: Box::new(move || {
                let indexes = indexes.clone();
                Box::pin(async move { indexes.reseal().await })
            }),
        });
        background.restarting("rotation", rotation.clone(), Rotation::run);
        let server = izar_api::Server {
            gateway: Gateway::new(
                inference.clone(),
                knowledge.clone(),
                master_key.clone(),
                izar_api::DIALECTS,
            ),
            access: config.access()?,
            traces: traces.clone(),
        };
        let https_settings = api_tls.server()?;
        let certificates = Arc::new(tls::Certificates::new(node_tls, Some(api_tls)));
        let (seen, ahead_ms) = (Arc::new(disk::Seen::default()), Arc::new(AtomicU64::new(0)));
        let dates = Dates::new(raft.clone(), options.audit_ms, ahead_ms.clone());
        background.restarting("clocks", dates.clone(), Dates::run);
        let watched_dates = dates.clone();
        problems.watch(Alarm::DateUnconfirmed, move || watched_dates.trouble());
        let watched_dates = dates.clone();
        problems.watch(Alarm::WrongClock, move || watched_dates.own_trouble());
        let monitor = Monitor::new(monitor::Parts {
            upgrade: upgrade.clone(),
            rotation: rotation.clone(),
            raft: raft.clone(),
            agents: agents.clone(),
            inference: inference.clone(),
            certificates: certificates.clone(),
            disk: seen.clone(),
            clock_ahead_ms: ahead_ms.clone(),
            problems: problems.clone(),
        });
        let sending = rejoin::Sending::default();
        let giver = Giver {
            sending: sending.clone(),
            raft: raft.clone(),
            store: store.clone(),
            key: master_key.clone(),
            cluster: config.cluster.clone(),
            one: Arc::new(Semaphore::new(1)),
        };
        let leaving = Leaving::new(raft.clone(), endpoint.clone());
        let peers = Peers {
            driver: driver.clone(),
            store: store.clone(),
            trail: raft.on_disk().sealed().clone(),
            inference: inference.clone(),
            monitor: monitor.clone(),
            giver,
            leaving: leaving.clone(),
        };
        background.tasks.spawn(tasks::vital(
            "peer-listener",
            accept(
                endpoint.clone(),
                agents.clone(),
                peers,
                config.is_drill(),
                background.end.clone(),
            ),
        ));
        // Before listening, so that clients use the other site meanwhile.
        sites.catch_up().await;
        let https = listen(https, config.api.listen, "api.listen")?;
        let plain = plain.zip(config.api.plaintext_listen);
        let plain = plain
            .map(|(socket, address)| listen(socket, address, "api.plaintext_listen"))
            .transpose()?;
        let endpoints = Endpoints {
            quic: endpoint.local_addr(),
            api: https.local_addr()?,
            plaintext: plain.as_ref().map(|p| p.local_addr()).transpose()?,
            admin_socket: config.admin.socket.clone(),
        };
        let parts = alerts::Parts {
            raft: raft.clone(),
            sites: sites.clone(),
            monitor: monitor.clone(),
            problems: problems.clone(),
            cluster: config.cluster.clone(),
            site: config.site.clone(),
        };
        let alerts = Alerts::new(config.alerts.clone(), receivers, parts);
        let control = Control::new(control::Parts {
            dates,
            upgrade,
            monitor: monitor.clone(),
            alerts: alerts.clone(),
            sending,
            raft: raft.clone(),
            sites: sites.clone(),
            agents: agents.clone(),
            inference: inference.clone(),
            data_dir: config.data_dir.clone(),
            store,
            pepper,
            master_key,
            keyring,
            rotation,
            audit: audit.clone(),
            cluster: config.cluster.clone(),
            leaving: leaving.clone(),
            peers: endpoint.clone(),
            api: izar_admin_types::Api {
                endpoint: format!("https://{}", endpoints.api),
                plaintext_endpoint: endpoints
                    .plaintext
                    .map(|address| format!("http://{address}")),
            },
            roles: config.admin.roles.clone(),
        });
        let serving = Background::default();
        let shutdown = serving.end.clone();
        let admin = match admin {
            Some(inherited) => control::inherit(inherited)?,
            None => control::bind(&config.admin.socket, config.admin.group.as_deref())?,
        };
        let console = control::console::routes(&config.console, config.admin.oidc.as_ref());
        let api = server.serve(
            Some((https, https_settings)),
            plain,
            control.over_https(oidc.clone()).merge(console),
            shutdown.clone(),
        );
        serving.tasks.spawn(tasks::vital(
            "admin-listener",
            control.serve(admin, shutdown.clone()),
        ));
        let recorded = receipt::record(raft.clone(), config.data_dir.clone());
        serving.tasks.spawn(tasks::job("restore-receipt", shutdown.clone().run_until_cancelled_owned(async {
            if let Err(error) = recorded.await {
                log::warn!(error = format!("{error:#}"); "cannot record who restored this controller");
            }
        })));
        // After a restore, no client may read what was erased since the backup.
        let erased = shutdown
            .clone()
            .run_until_cancelled_owned(erasures::repeat(raft.clone(), &config.data_dir)?);
        let jobs = shutdown
            .clone()
            .run_until_cancelled_owned(tasks::restarting(
                "items",
                inference.clone(),
                izar_services::runner::run,
            ));
        let indexes = shutdown
            .clone()
            .run_until_cancelled_owned(tasks::restarting("indexes", knowledge, Knowledge::run));
        serving.tasks.spawn(tasks::vital("api", async move {
            if erased.await.is_some() {
                tokio::join!(api, jobs, indexes);
            }
        }));
        if let Some(oidc) = oidc {
            background.restarting("oidc", oidc, Oidc::follow);
        }
        background.restarting("orphans", raft.clone(), close_orphans);
        background.restarting("expiry", raft.clone(), expiry::run);
        background.restarting(
            "audit-fetch",
            (raft.clone(), endpoint.clone()),
            |(raft, endpoint)| audit::fetch::run(raft, endpoint),
        );
        measured::comparison(&metrics, monitor.snapshots());
        background.restarting("monitor", monitor, Monitor::run);
        background.restarting("alerts", alerts, Alerts::run);
        measured::alarms(&metrics, problems.clone(), agents.clone());
        measured::machine(&metrics, certificates.clone(), seen.clone());
        measured::agents(&metrics, &agents);
        measured::fall_backs(&metrics, agents.clone());
        sites.measure(&metrics);
        objects.measure(&metrics);
        measured::clock(&metrics, ahead_ms);
        background.restarting("leaving", leaving.clone(), |leaving| async move {
            leaving.watch().await
        });
        background.restarting("certificates", certificates.clone(), |dates| async move {
            dates.watch_dates().await
        });
        background.restarting(
            "disk",
            (config.data_dir.clone(), seen),
            |(folder, seen)| async move { disk::watch(&folder, &seen).await },
        );
        background.restarting("status", raft.leadership(), leadership::report);
        write_endpoints(&config.data_dir, &endpoints)?;
        log::info!(node:% = config.node, api:% = endpoints.api, quic:% = endpoints.quic; "controller is serving");
        Ok(Self {
            supervised: tasks::Serving::begin(),
            serving,
            background,
            problems,
            raft,
            leaving,
            sites,
            inference,
            agents,
            endpoint,
            driver,
            certificates,
            traces,
            audit,
            options,
        })
    }

    /// Reloads certificates. Requests and connections continue.
    pub fn reload(&self) {
        service::reload(&self.certificates);
    }

    /// Resolves when this controller must start again with another one's state, because it missed
    /// more than the others have in their logs.
    pub async fn behind(&self) {
        self.raft.behind().await;
    }

    /// Stops, so that the next start first takes the state from another controller.
    pub async fn stop_behind(self) -> anyhow::Result<()> {
        let options = self.options.clone();
        self.stop().await;
        raft::rebuild::set_behind(&options)
    }

    /// Resolves when this controller must start again, because its data directory is an old copy.
    pub async fn rolled_back(&self) {
        self.raft.old_copy().needs_restart().await;
    }

    /// Resolves when this controller was removed from its site.
    pub async fn removed(&self) {
        members::removed(&self.raft).await;
    }

    /// Stops for good.
    pub async fn stop_removed(self) -> anyhow::Result<()> {
        let noted = members::note_removal(&self.options).await;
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
        self.leaving.stop();
        self.inference.drain(true);
        if let Some(leader) = self.leaving.hand_over().await {
            log::debug!(leader:%; "handed over leadership");
        }
        self.serving.end.cancel();
        if tokio::time::timeout(DRAIN, self.serving.ended())
            .await
            .is_err()
        {
            log::warn!(limit_ms = DRAIN.as_millis() as u64; "stopped waiting for running requests");
        }
        let _ = tokio::time::timeout(LAST_CALLS, self.audit.record_calls()).await;
        self.agents.stop().await;
        self.driver.shutdown().await;
        self.background.end.cancel();
        tokio::join!(
            self.endpoint.close(),
            self.sites.close(),
            self.traces.stop()
        );
        self.background.ended().await;
        self.problems.close();
    }
}

/// Errors in the files that the configuration refers to, which would make a start or a reload fail.
pub fn unusable(config: &Config) -> Vec<String> {
    let looks = [
        ("tls", node_tls(config).map(drop)),
        ("admin.oidc", oidc(config).map(drop)),
        (
            "objects",
            config
                .objects
                .iter()
                .try_for_each(|objects| objects.client().map(drop)),
        ),
        ("receivers", alerts::receivers(&config.alerts).map(drop)),
        (
            "traces",
            config
                .traces
                .iter()
                .try_for_each(|traces| traces.client().map(drop)),
        ),
        (
            "secrets.pepper",
            config.secrets.load_pepper().map(drop).map_err(Into::into),
        ),
        (
            "secrets.master_key",
            config.secrets.load_master_key().map(drop),
        ),
        (
            "kms.pin_file",
            config
                .kms
                .iter()
                .try_for_each(|kms| izar_cluster::outbound::secret(&kms.pin_file).map(drop)),
        ),
        (
            "api",
            tls::ApiTls::load(&config.api.cert, &config.api.key).map(drop),
        ),
    ];
    looks
        .into_iter()
        .filter_map(|(key, look)| Some(format!("{key}: {:#}", look.err()?)))
        .collect()
}

fn oidc(config: &Config) -> anyhow::Result<Option<Arc<Oidc>>> {
    let settings = config.admin.oidc.as_ref();
    settings
        .map(|settings| Oidc::new(settings, &config.data_dir).map(Arc::new))
        .transpose()
}

fn node_tls(config: &Config) -> anyhow::Result<tls::NodeTls> {
    let tls = tls::NodeTls::load(&config.tls)?;
    check_identity(config, &tls)?;
    Ok(tls)
}

fn check_identity(config: &Config, tls: &tls::NodeTls) -> anyhow::Result<()> {
    let identity = tls.identity();
    let matches = identity.cluster == config.cluster
        && identity.site == config.site
        && identity.node == config.node
        && identity.role == Role::Controller;
    anyhow::ensure!(
        matches,
        "tls.cert: {} is {identity}, but this configuration is for izar://{}/{}/controller/{}",
        config.tls.cert.display(),
        config.cluster,
        config.site,
        config.node
    );
    Ok(())
}

/// Binds an address without listening on it, so that clients use another controller until this one
/// is ready.
fn bind(address: SocketAddr, key: &str) -> anyhow::Result<TcpSocket> {
    let bound = || {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        // The system gives a free port to several sockets that allow it and do not listen yet, and then
        // only one of them can.
        socket.set_reuseaddr(address.port() != 0)?;
        socket.bind(address)?;
        Ok::<_, std::io::Error>(socket)
    };
    bound().with_context(|| format!("{key}: listen on {address}"))
}

fn listen(socket: TcpSocket, address: SocketAddr, key: &str) -> anyhow::Result<TcpListener> {
    socket
        .listen(BACKLOG)
        .with_context(|| format!("{key}: listen on {address}"))
}

/// Accepts connections from other controllers and agents until `end` is cancelled.
async fn accept(
    endpoint: Arc<quic::Endpoint>,
    agents: Agents,
    peers: Peers,
    is_drill: bool,
    end: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some(Some(connection)) = end.run_until_cancelled(endpoint.accept()).await {
        match connection.peer().role {
            Role::Agent => {
                let agents = agents.clone();
                connections.spawn(tasks::job("agent-connection", async move {
                    agents.serve(connection).await
                }));
            }
            Role::Controller if is_drill => connection.close("this is a copy for a drill"),
            Role::Controller => {
                connections.spawn(tasks::job(
                    "peer-connection",
                    peers.clone().serve(connection, connections.clone()),
                ));
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// Everything that other controllers may request.
#[derive(Clone)]
struct Peers {
    driver: Arc<raft::Driver>,
    store: blob::Store,
    /// Sealed audit segments.
    trail: blob::Store,
    inference: Inference,
    monitor: Monitor,
    giver: Giver,
    leaving: Leaving,
}

impl Peers {
    /// Serves another controller: Raft messages go to the driver, files come from the stores.
    async fn serve(self, connection: quic::Connection, tasks: TaskTracker) {
        let peer = connection.peer().node.clone();
        loop {
            tokio::select! {
                stream = connection.accept_uni() => {
                    let Ok((open, receiver)) = stream else { return };
                    let (driver, peer, connection) = (self.driver.clone(), peer.clone(), connection.clone());
                    tasks.spawn(tasks::job("peer-stream", async move {
                        if let Some(error) = driver.on_stream(peer, open, receiver).await {
                            connection.refuse_frame(&error);
                        }
                    }));
                }
                stream = connection.accept_bi() => {
                    let Ok((open, sender, receiver)) = stream else { return };
                    let (peers, peer) = (self.clone(), connection.peer().clone());
                    tasks.spawn(tasks::job("peer-request", async move {
                        let served = match open {
                            Open::Explain => control::explain::serve(&peers.inference, sender, receiver).await,
                            Open::Rejoin => peers.giver.serve(&peer, sender, receiver).await,
                            Open::Members => members::news::serve(&peers.giver.raft, &peers.giver.key, sender, receiver).await,
                            Open::Report => peers.giver.raft.serve_report(&peer.node, sender, receiver).await,
                            Open::Reading => peers.monitor.serve(sender).await,
                            Open::About => peers::serve(peers.leaving.presence(), sender).await,
                            _ => blob::serve_from([&peers.store, &peers.trail], sender, receiver).await,
                        };
                        if let Err(error) = served {
                            log::debug!(error:%; "request of another controller ended early");
                        }
                    }));
                }
            }
        }
    }
}

/// Refuses nodes with revoked certificates, from the first connection on.
fn refuse_revoked(
    mut config: watch::Receiver<Arc<izar_state::Config>>,
    endpoint: Arc<quic::Endpoint>,
) -> impl Future<Output = ()> {
    endpoint.revoke(config.borrow_and_update().revoked.iter());
    async move {
        while config.changed().await.is_ok() {
            let revoked = config.borrow_and_update().revoked.clone();
            endpoint.revoke(revoked.iter());
        }
    }
}

/// Closes, as abandoned, the turns that earlier runs of this controller left open.
async fn close_orphans(raft: Raft) {
    let origin = raft.origin().clone();
    let command = Command::CloseOrphans {
        node: origin.node,
        before_incarnation: origin.incarnation,
    };

    while let Err(unavailable) = raft.propose(command.clone()).await {
        log::debug!(reason = unavailable.reason; "cannot close orphaned turns without a leader; retrying");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

fn write_endpoints(data_dir: &Path, endpoints: &Endpoints) -> anyhow::Result<()> {
    let path = data_dir.join("endpoints.json");
    let partial = data_dir.join("endpoints.json.new");
    std::fs::write(&partial, serde_json::to_vec_pretty(endpoints)?)
        .and_then(|()| std::fs::rename(&partial, &path))
        .with_context(|| format!("write {}", path.display()))
}
