//! The agent process: starts its parts in the order of their dependencies and stops them in
//! reverse.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::LocalBoxFuture;
use izar_common::durable::{self, Readers};
use izar_common::health::gpu::Mode;
use izar_common::id::{Identity, Role};
use izar_common::{blob, disk, quic, service, tasks, tls};
use izar_spread::Swarm;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::gpu::Gpus;
use crate::link::{Facts, Link, Watched};
use crate::probe;
use crate::repairs::Repairs;
use crate::worker::files::Sources;
use crate::worker::{Options, Workers, sweep};

mod status;

/// How long the start waits for a first session. After that the agent counts as started anyway: it
/// is not at fault if no controller answers.
const LINKED: Duration = Duration::from_secs(20);

/// Room that model files leave for the Raft log of a controller on the same disk: its default size.
const SHARED_LOG_MIB: u64 = 1 << 10;

/// A running agent.
pub struct Daemon {
    supervised: tasks::Serving,
    link: Link,
    workers: Workers,
    gpus: Gpus,
    swarm: Arc<Swarm>,
    endpoint: Arc<quic::Endpoint>,
    certificates: Arc<tls::Certificates>,
    drain: Duration,
    /// Carries out GPU repairs; ends before anything else does.
    repairs: JoinSet<()>,
    /// Background watches: certificates, disk, damaged and unused files, status line. They end with the
    /// daemon.
    _watches: JoinSet<()>,
    /// Held so that no second agent uses the same data directory.
    _lock: File,
}

impl Daemon {
    /// Starts everything. The controllers need not be running yet.
    ///
    /// Boxed, like `stop`, so that the library contains the code of the whole daemon. Otherwise it
    /// would be compiled once more with the program.
    pub fn start(config: Config) -> LocalBoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(Self::start_all(config))
    }

    async fn start_all(config: Config) -> anyhow::Result<Self> {
        service::watch();
        let node_tls = node_tls(&config)?;
        let lock = claim(&config.data_dir)?;
        // So revoked certificates stay refused even if no controller is reachable after a restart.
        node_tls.remember_revoked(config.data_dir.join("revoked.json"));
        let models = blob::models_folder(
            &config.data_dir,
            config.models_dir.as_deref(),
            &expected(&config),
        );
        let store = blob::Store::for_models(models, SHARED_LOG_MIB, 0)?;
        let endpoint = Arc::new(quic::Endpoint::bind(config.bind(), &node_tls)?);
        let controllers = config.known_controllers();
        let facts = Facts::of_this_machine(config.labels.clone());
        let exe = std::env::current_exe().context("find this program's own file")?;

        // Monitor the GPUs, and run workers within the limits that their health sets.
        let attached_cards = config
            .engines
            .values()
            .flat_map(|engine| engine.cards.clone());
        let gpus = Gpus::start(
            config.gpu.clone(),
            attached_cards.collect(),
            &config.data_dir,
        );
        let options = Options {
            exe: exe.clone(),
            threads: config.engine.threads,
            cpus: config.engine.cpus.map_or_else(Vec::new, |cpus| cpus.0),
            card_timeout: match config.engine.card_timeout_s {
                Some(seconds) => Duration::from_secs(seconds),
                None => izar_kernels::startup::timeout()?,
            },
            card_graphs: match config.engine.card_graphs {
                Some(are_allowed) => are_allowed,
                None => izar_kernels::startup::allows_graphs()?,
            },
            cores: facts.cores,
            gpus: facts.gpus,
            data_dir: config.data_dir.clone(),
            engines: config.engines,
            log_level: config.log.level.clone(),
            kernel_report: config
                .engine
                .kernel_report
                .unwrap_or("/var/log/izar-kernels.txt".into()),
        };
        let swarm = Swarm::start(&endpoint, store.clone(), config.spread)?;
        let sources = Sources::new(swarm.clone());
        let workers = Workers::start(options, store.clone(), sources.clone());
        workers.follow_health(gpus.clone());

        // Repair GPUs when the leader orders it, and test those that come back.
        let prober = config.gpu.probe.clone().unwrap_or_else(|| exe.clone());
        let orders = Repairs::new(
            gpus.clone(),
            workers.clone(),
            prober.clone(),
            config.gpu.helper.clone(),
            &config.data_dir,
        );
        let mut repairs = JoinSet::new();
        repairs.spawn(tasks::vital("repairs", orders.run()));
        if config.gpu.mode != Mode::Observe {
            repairs.spawn(tasks::vital(
                "gpu-probe",
                probe::watch(gpus.clone(), prober),
            ));
        }

        // Connect to the controllers.
        let certificates = Arc::new(tls::Certificates::new(node_tls, None));
        let disk_space = Arc::new(disk::Seen::default());
        let cards = tokio::sync::watch::Sender::new(None);
        let troubles = tokio::sync::watch::Sender::default();
        let model_disk = crate::worker::disk::Disk::default();
        let link = Link::start(
            endpoint.clone(),
            controllers.clone(),
            workers.clone(),
            sources,
            facts,
            Watched {
                certificates: certificates.clone(),
                disk: disk_space.clone(),
                cards: cards.subscribe(),
                troubles: troubles.subscribe(),
                models: model_disk.clone(),
            },
            gpus.clone(),
        );

        let mut watches = JoinSet::new();
        let data_dir = config.data_dir.clone();
        watches.spawn(tasks::restarting(
            "certificates",
            certificates.clone(),
            |dates| async move { dates.watch_dates().await },
        ));
        watches.spawn(tasks::restarting(
            "disk",
            (data_dir.clone(), disk_space),
            |(folder, seen)| async move { disk::watch(&folder, &seen).await },
        ));
        watches.spawn(tasks::restarting(
            "scrub",
            (data_dir.clone(), store.clone()),
            move |(folder, store)| config.scrub.run(folder, store, || async { Vec::new() }),
        ));
        watches.spawn(tasks::restarting(
            "troubles",
            (data_dir, troubles),
            |(folder, found)| crate::troubles::watch(folder, found),
        ));
        watches.spawn(tasks::restarting(
            "cards",
            (exe, gpus.clone(), workers.clone(), cards),
            |(exe, gpus, workers, found)| crate::cards::watch(exe, gpus, workers, found),
        ));
        watches.spawn(tasks::restarting(
            "model-disk",
            (model_disk, workers.assignments(), store.clone()),
            |(disk, assignments, store)| disk.watch(assignments, store),
        ));
        watches.spawn(tasks::restarting(
            "model-sweep",
            (workers.assignments(), store),
            |(assignments, store)| sweep::run(assignments, store),
        ));
        if service::is_managed() {
            watches.spawn(tasks::restarting(
                "status",
                (link.sessions(), controllers, workers.clone()),
                |(sessions, controllers, workers)| status::report(sessions, controllers, workers),
            ));
        }
        log::info!(agent:% = config.node, controllers = config.controllers.len(); "agent started");
        Ok(Self {
            supervised: tasks::Serving::begin(),
            link,
            workers,
            gpus,
            swarm,
            endpoint,
            certificates,
            drain: Duration::from_millis(config.stop.drain_ms),
            repairs,
            _watches: watches,
            _lock: lock,
        })
    }

    /// Returns when a session with a controller is open, or after [`LINKED`].
    pub async fn linked(&self) {
        let mut sessions = self.link.sessions();
        let _ = tokio::time::timeout(LINKED, sessions.wait_for(|sessions| *sessions > 0)).await;
    }

    /// Loads the certificates again; sessions and running answers continue.
    pub fn reload(&self) {
        service::reload(&self.certificates);
    }

    /// Tells the controllers to send no more jobs, gives running answers some time to finish, stops
    /// the workers, and returns when no process is left. The controllers continue unfinished
    /// answers on other agents.
    pub fn stop(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(mut self) {
        log::info!("agent stopping");
        drop(self.supervised);
        self.repairs.shutdown().await;
        self.workers.leave();
        if tokio::time::timeout(self.drain, self.link.drained())
            .await
            .is_err()
        {
            log::info!(limit_ms = self.drain.as_millis() as u64; "handing over unfinished answers");
        }
        self.link.stop().await;
        self.workers.stop().await;
        self.gpus.stop();
        tokio::join!(self.swarm.stop(), self.endpoint.close());
    }
}

/// Returns why the configured certificates could not be used at a start or a reload, if so. Opens
/// no other files.
pub fn unusable(config: &Config) -> Option<String> {
    node_tls(config)
        .err()
        .map(|error| format!("tls: {error:#}"))
}

fn node_tls(config: &Config) -> anyhow::Result<tls::NodeTls> {
    let tls = tls::NodeTls::load(&config.tls)?;
    check_identity(config, tls.identity())?;
    Ok(tls)
}

/// The identity that the configuration gives this agent, and that its certificate must have.
pub fn expected(config: &Config) -> Identity {
    Identity {
        cluster: config.cluster.clone(),
        site: config.site.clone(),
        role: Role::Agent,
        node: config.node.clone(),
    }
}

fn check_identity(config: &Config, identity: &Identity) -> anyhow::Result<()> {
    let expected = expected(config);
    ensure!(
        *identity == expected,
        "tls.cert: {} is {identity}, but the configuration says {expected}",
        config.tls.cert.display()
    );
    Ok(())
}

/// Creates the data directory and locks it.
fn claim(data_dir: &Path) -> anyhow::Result<File> {
    durable::create_folder(data_dir, Readers::Owner)
        .with_context(|| format!("data_dir: create {}", data_dir.display()))?;
    let path = data_dir.join("lock");
    let lock = File::create(&path).with_context(|| format!("data_dir: open {}", path.display()))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(std::fs::TryLockError::WouldBlock) => bail!(
            "data_dir: {} is in use by another agent",
            data_dir.display()
        ),
        Err(std::fs::TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("data_dir: lock {}", path.display()))
        }
    }
}
