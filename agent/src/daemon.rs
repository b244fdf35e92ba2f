//! The agent process: starts its parts in the order of their dependencies and stops them in
//! reverse.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::LocalBoxFuture;
use izar_common::durable::{self, NewFileReadAccess};
use izar_common::health::gpu::UnhealthyGpuPolicy;
use izar_common::id::{NodeIdentity, NodeRole};
use izar_common::scrub::DiskScrubSettings;
use izar_common::wire::agent::{AgentIncidents, CudaInventory};
use izar_common::{blob, disk, quic, service, tasks, tls};
use izar_spread::AgentSwarm;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::gpu::{GpuMonitor, GpuSettings};
use crate::link::{ControllerLink, MachineFacts, MachineStateReceivers};
use crate::probe;
use crate::repairs::GpuRepairExecutor;
use crate::worker::disk::ModelDiskMonitor;
use crate::worker::files::ModelFileSources;
use crate::worker::{WorkerLaunchOptions, WorkerSupervisor, sweep};

mod status;

/// How long the start waits for a first session. After that the agent counts as started anyway: it
/// is not at fault if no controller answers.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(20);

/// Free space that model files leave for the Raft log of a controller on the same disk: the log's default size.
const RAFT_LOG_RESERVE_MIB: u64 = 1 << 10;

/// A running agent.
pub struct AgentDaemon {
    serving_guard: tasks::DaemonServingGuard,
    link: ControllerLink,
    workers: WorkerSupervisor,
    gpu_monitor: GpuMonitor,
    swarm: Arc<AgentSwarm>,
    endpoint: Arc<quic::QuicEndpoint>,
    certificates: Arc<tls::DaemonCertificates>,
    drain_timeout: Duration,
    /// Carries out GPU repairs; ends before anything else does.
    repair_tasks: JoinSet<()>,
    /// Background tasks that watch certificates, the disk, damaged and unused files, and the status line. They end with
    /// the daemon.
    _background_tasks: JoinSet<()>,
    /// Held so that no second agent uses the same data directory.
    _lock: File,
}

/// The changing state of the machine, which background tasks update and the link reports.
struct MachineStatePublishers {
    certificates: Arc<tls::DaemonCertificates>,
    disk_space: Arc<disk::DiskSpaceGauge>,
    cuda_inventory: watch::Sender<Option<CudaInventory>>,
    incidents: watch::Sender<AgentIncidents>,
    model_disk: ModelDiskMonitor,
}

impl AgentDaemon {
    /// Starts everything. The controllers need not be running yet.
    ///
    /// Boxed, like `stop`, so that the library contains the code of the whole daemon. Otherwise it
    /// would be compiled once more with the program.
    pub fn start(config: Config) -> LocalBoxFuture<'static, anyhow::Result<Self>> {
        Box::pin(Self::start_all(config))
    }

    async fn start_all(config: Config) -> anyhow::Result<Self> {
        service::start_watchdog();
        let node_tls = load_node_tls(&config)?;
        let lock = lock_data_dir(&config.data_dir)?;
        // So revoked certificates stay refused even if no controller is reachable after a restart.
        node_tls.persist_revocations(config.data_dir.join("revoked.json"));
        let models = blob::models_folder(
            &config.data_dir,
            config.models_dir.as_deref(),
            &expected_identity(&config),
        );
        let store = blob::BlobStore::for_models(models, RAFT_LOG_RESERVE_MIB, 0)?;
        let endpoint = Arc::new(quic::QuicEndpoint::bind(config.bind_address(), &node_tls)?);
        let controllers = config.known_controllers();
        let facts = MachineFacts::of_this_machine(config.labels.clone());
        let exe = std::env::current_exe().context("find this program's own file")?;

        // Monitor the GPUs, and run workers within the limits that their health sets.
        let attached_gpus = config
            .engines
            .values()
            .flat_map(|engine| engine.cards.clone());
        let gpu_monitor = GpuMonitor::start(
            config.gpu.clone(),
            attached_gpus.collect(),
            &config.data_dir,
        );
        let options = worker_launch_options(&config, &exe, &facts)?;
        let swarm = AgentSwarm::start(&endpoint, store.clone(), config.spread)?;
        let file_sources = ModelFileSources::new(swarm.clone());
        let workers = WorkerSupervisor::start(options, store.clone(), file_sources.clone());
        workers.follow_gpu_health(gpu_monitor.clone());

        let repair_tasks =
            start_repairs(&config.gpu, &config.data_dir, &exe, &gpu_monitor, &workers);

        // Connect to the controllers.
        let certificates = Arc::new(tls::DaemonCertificates::new(node_tls, None));
        let machine = MachineStatePublishers::new(certificates.clone());
        let link = ControllerLink::start(
            endpoint.clone(),
            controllers.clone(),
            workers.clone(),
            file_sources,
            facts,
            machine.monitors(),
            gpu_monitor.clone(),
        );

        let mut background_tasks = machine.start_background_tasks(
            &config.data_dir,
            config.scrub,
            exe,
            store,
            &gpu_monitor,
            &workers,
        );
        if service::is_managed() {
            background_tasks.spawn(tasks::restarting(
                "status",
                (link.session_count(), controllers, workers.clone()),
                |(sessions, controllers, workers)| {
                    status::update_status_line(sessions, controllers, workers)
                },
            ));
        }
        log::info!(agent:% = config.node, controllers = config.controllers.len(); "agent started");
        Ok(Self {
            serving_guard: tasks::DaemonServingGuard::begin(),
            link,
            workers,
            gpu_monitor,
            swarm,
            endpoint,
            certificates,
            drain_timeout: Duration::from_millis(config.stop.drain_ms),
            repair_tasks,
            _background_tasks: background_tasks,
            _lock: lock,
        })
    }

    /// Returns when a session with a controller is open, or after [`FIRST_SESSION_TIMEOUT`].
    pub async fn wait_for_first_session(&self) {
        let mut sessions = self.link.session_count();
        let _ = tokio::time::timeout(
            FIRST_SESSION_TIMEOUT,
            sessions.wait_for(|sessions| *sessions > 0),
        )
        .await;
    }

    /// Loads the certificates again; sessions and running answers continue.
    pub fn reload(&self) {
        service::reload_certificates(&self.certificates);
    }

    /// Tells the controllers to send no more jobs, gives running answers some time to finish, stops
    /// the workers, and returns when no process is left. The controllers continue unfinished
    /// answers on other agents.
    pub fn stop(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(mut self) {
        log::info!("agent stopping");
        drop(self.serving_guard);
        self.repair_tasks.shutdown().await;
        self.workers.start_draining();
        if tokio::time::timeout(self.drain_timeout, self.link.wait_until_drained())
            .await
            .is_err()
        {
            log::info!(limit_ms = self.drain_timeout.as_millis() as u64; "handing over unfinished answers");
        }
        self.link.stop().await;
        self.workers.stop().await;
        self.gpu_monitor.stop();
        tokio::join!(self.swarm.stop(), self.endpoint.close());
    }
}

impl MachineStatePublishers {
    fn new(certificates: Arc<tls::DaemonCertificates>) -> Self {
        Self {
            certificates,
            disk_space: Arc::default(),
            cuda_inventory: watch::Sender::new(None),
            incidents: watch::Sender::default(),
            model_disk: ModelDiskMonitor::default(),
        }
    }

    fn monitors(&self) -> MachineStateReceivers {
        MachineStateReceivers {
            certificates: self.certificates.clone(),
            disk_space: self.disk_space.clone(),
            cuda_inventory: self.cuda_inventory.subscribe(),
            incidents: self.incidents.subscribe(),
            model_disk: self.model_disk.clone(),
        }
    }

    /// Starts the tasks that update this state, and those that look for damaged and unused files.
    fn start_background_tasks(
        self,
        data_dir: &Path,
        scrub: DiskScrubSettings,
        exe: PathBuf,
        store: blob::BlobStore,
        gpu_monitor: &GpuMonitor,
        workers: &WorkerSupervisor,
    ) -> JoinSet<()> {
        let mut background_tasks = JoinSet::new();
        background_tasks.spawn(tasks::restarting(
            "certificates",
            self.certificates,
            |watched_certificates| async move { watched_certificates.watch_expiry().await },
        ));
        background_tasks.spawn(tasks::restarting(
            "disk",
            (data_dir.to_owned(), self.disk_space),
            |(folder, disk_space)| async move { disk::watch(&folder, &disk_space).await },
        ));
        background_tasks.spawn(tasks::restarting(
            "scrub",
            (data_dir.to_owned(), store.clone()),
            move |(folder, store)| scrub.run(folder, store, || async { Vec::new() }),
        ));
        background_tasks.spawn(tasks::restarting(
            "troubles",
            (data_dir.to_owned(), self.incidents),
            |(folder, sender)| crate::incident_report::watch(folder, sender),
        ));
        background_tasks.spawn(tasks::restarting(
            "cards",
            (
                exe,
                gpu_monitor.clone(),
                workers.clone(),
                self.cuda_inventory,
            ),
            |(exe, gpu_monitor, workers, sender)| {
                crate::cuda_inventory::watch(exe, gpu_monitor, workers, sender)
            },
        ));
        background_tasks.spawn(tasks::restarting(
            "model-disk",
            (self.model_disk, workers.assignments(), store.clone()),
            |(disk, assignments, store)| disk.watch(assignments, store),
        ));
        background_tasks.spawn(tasks::restarting(
            "model-sweep",
            (workers.assignments(), store),
            |(assignments, store)| sweep::run(assignments, store),
        ));
        background_tasks
    }
}

fn worker_launch_options(
    config: &Config,
    exe: &Path,
    facts: &MachineFacts,
) -> anyhow::Result<WorkerLaunchOptions> {
    Ok(WorkerLaunchOptions {
        exe: exe.to_owned(),
        threads: config.engine.threads,
        cpus: config
            .engine
            .cpus
            .clone()
            .map_or_else(Vec::new, |cpus| cpus.0),
        gpu_timeout: match config.engine.card_timeout_s {
            Some(seconds) => Duration::from_secs(seconds),
            None => izar_kernels::startup::timeout()?,
        },
        allow_cuda_graphs: match config.engine.card_graphs {
            Some(are_allowed) => are_allowed,
            None => izar_kernels::startup::allows_graphs()?,
        },
        logical_cores: facts.cores,
        gpu_count: facts.gpu_count,
        data_dir: config.data_dir.clone(),
        external_engines: config.engines.clone(),
        log_level: config.log.level.clone(),
        kernel_report: config
            .engine
            .kernel_report
            .clone()
            .unwrap_or("/var/log/izar-kernels.txt".into()),
    })
}

/// Starts the tasks that repair GPUs when the leader orders it, and test those that come back.
fn start_repairs(
    settings: &GpuSettings,
    data_dir: &Path,
    exe: &Path,
    gpu_monitor: &GpuMonitor,
    workers: &WorkerSupervisor,
) -> JoinSet<()> {
    let probe_program = settings.probe.clone().unwrap_or_else(|| exe.to_owned());
    let repair_executor = GpuRepairExecutor::new(
        gpu_monitor.clone(),
        workers.clone(),
        probe_program.clone(),
        settings.helper.clone(),
        data_dir,
    );
    let mut repair_tasks = JoinSet::new();
    repair_tasks.spawn(tasks::process_critical("repairs", repair_executor.run()));
    if settings.mode != UnhealthyGpuPolicy::Observe {
        repair_tasks.spawn(tasks::process_critical(
            "gpu-probe",
            probe::probe_recovered_gpus(gpu_monitor.clone(), probe_program),
        ));
    }
    repair_tasks
}

/// Returns why the configured certificates could not be used at a start or a reload, if so. Opens
/// no other files.
pub fn certificate_problem(config: &Config) -> Option<String> {
    load_node_tls(config)
        .err()
        .map(|error| format!("tls: {error:#}"))
}

fn load_node_tls(config: &Config) -> anyhow::Result<tls::NodeTls> {
    let tls = tls::NodeTls::load(&config.tls)?;
    check_identity(config, tls.identity())?;
    Ok(tls)
}

/// The identity that the configuration gives this agent, and that its certificate must have.
pub fn expected_identity(config: &Config) -> NodeIdentity {
    NodeIdentity {
        cluster: config.cluster.clone(),
        site: config.site.clone(),
        role: NodeRole::Agent,
        node: config.node.clone(),
    }
}

fn check_identity(config: &Config, identity: &NodeIdentity) -> anyhow::Result<()> {
    let expected = expected_identity(config);
    ensure!(
        *identity == expected,
        "tls.cert: {} is {identity}, but the configuration says {expected}",
        config.tls.cert.display()
    );
    Ok(())
}

/// Creates the data directory and locks it.
fn lock_data_dir(data_dir: &Path) -> anyhow::Result<File> {
    durable::create_folder(data_dir, NewFileReadAccess::Owner)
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
