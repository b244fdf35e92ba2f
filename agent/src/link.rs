//! A session with every controller of the site: reports go up, assignments come down, and each job
//! has a stream of its own.
//!
//! The agent reopens a lost session, with exponential backoff. It treats all controllers alike: each gets the same
//! reports, and the newest assignment counts, no matter which of them sent it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use izar_common::backoff::ExponentialBackoff;
use izar_common::controllers::KnownControllers;
use izar_common::disk;
use izar_common::health::{AgentReport, MachineStatus};
use izar_common::id::{NodeId, NodeRole, WorkerId};
use izar_common::prefix::PrefixCacheSketch;
use izar_common::quic::{
    ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver, StreamSender,
};
use izar_common::tasks;
use izar_common::tls::DaemonCertificates;
use izar_common::watchdog::WatchdogHandle;
use izar_common::wire::agent::{
    AgentIncidents, AgentToController, ControllerToAgent, CudaInventory, KernelFallbacks,
    ThreadAllotmentsByWorker, WorkersUsedSinceReport,
};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::loading::AgentLoadingReport;
use izar_common::wire::logs::{
    SupportBundleRequest, SupportBundleResponse, WorkerLogRequest, WorkerLogResponse,
};
use izar_common::wire::work::AgentWorkReport;
use izar_common::wire::{self, Extensible};
use izar_engine::free_memory;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::gpu::GpuMonitor;
use crate::worker::WorkerSupervisor;
use crate::worker::files::ModelFileSources;
use pixels::ImagePixelCache;
use replay_buffer::{AnswerReplayBuffer, REPLAY_EXPIRY_INTERVAL};
use token_counts::JobTokenCounts;

mod job;
mod pixels;
pub mod replay_buffer;
mod token_counts;

/// The backoff between attempts to reach a controller.
const INITIAL_DIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_DIAL_BACKOFF: Duration = Duration::from_secs(2);

/// The agent reports at least this often. The report is also its heartbeat.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// While the agent has jobs it reports more often, because a controller treats it as dead after a second of silence.
const BUSY_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Shortest time between two reports, however fast the load changes.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// The backoff between attempts to open a tripwire connection (see [`hold_tripwire`]). The maximum is also the connect
/// timeout.
const INITIAL_TRIPWIRE_RECONNECT_BACKOFF: Duration = Duration::from_secs(1);
const MAX_TRIPWIRE_RECONNECT_BACKOFF: Duration = Duration::from_secs(30);

/// NVIDIA's driver has a folder here for each GPU.
const NVIDIA_PROC_GPUS_DIR: &str = "/proc/driver/nvidia/gpus";

/// The parts of a report that do not change while the agent runs.
#[derive(Debug, Clone)]
pub struct MachineFacts {
    pub pid: u32,
    pub version: String,
    pub cores: u32,
    pub memory_bytes: u64,
    pub gpu_count: u32,
    pub labels: BTreeMap<String, String>,
}

impl MachineFacts {
    pub fn of_this_machine(labels: BTreeMap<String, String>) -> Self {
        Self {
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32),
            memory_bytes: free_memory::total_bytes(Path::new("/")).unwrap_or(0),
            gpu_count: std::fs::read_dir(NVIDIA_PROC_GPUS_DIR)
                .map_or(0, |gpus| gpus.count() as u32),
            labels,
        }
    }
}

/// The sources of the changing state that the agent reports about its machine.
#[derive(Debug, Clone)]
pub struct MachineStateReceivers {
    pub certificates: Arc<DaemonCertificates>,
    pub disk_space: Arc<disk::DiskSpaceGauge>,
    /// `None` until CUDA has answered.
    pub cuda_inventory: watch::Receiver<Option<CudaInventory>>,
    pub incidents: watch::Receiver<AgentIncidents>,
    pub model_disk: crate::worker::disk::ModelDiskMonitor,
}

impl MachineStateReceivers {
    fn machine_status(&self) -> MachineStatus {
        let expiries = self.certificates.expiries();
        let certificate_expires = expiries
            .iter()
            .map(|(_, expires)| *expires)
            .min()
            .unwrap_or(i64::MAX);
        let (disk_free_bytes, disk_bytes) = self.disk_space.free_and_total_bytes();
        MachineStatus {
            certificate_expires,
            disk_free_bytes,
            disk_bytes,
        }
    }
}

/// Keeps the sessions with the controllers.
pub struct ControllerLink {
    stop: CancellationToken,
    tasks: TaskTracker,
    job_tasks: TaskTracker,
    session_count: watch::Receiver<usize>,
}

/// What the sessions with all controllers share.
struct ControllerLinkShared {
    endpoint: Arc<QuicEndpoint>,
    workers: WorkerSupervisor,
    file_sources: ModelFileSources,
    facts: MachineFacts,
    monitors: MachineStateReceivers,
    gpu_monitor: GpuMonitor,
    replay_buffer: AnswerReplayBuffer,
    token_counts: JobTokenCounts,
    pixel_cache: ImagePixelCache,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The tasks that serve the streams of jobs.
    job_tasks: TaskTracker,
    session_count: watch::Sender<usize>,
    controllers: KnownControllers,
    /// The controllers that have a session. One may be known under several addresses.
    connected_controllers: watch::Sender<BTreeSet<NodeId>>,
}

impl ControllerLink {
    /// Opens a session with each controller, and reopens it whenever it is lost.
    pub fn start(
        endpoint: Arc<QuicEndpoint>,
        controllers: KnownControllers,
        workers: WorkerSupervisor,
        file_sources: ModelFileSources,
        facts: MachineFacts,
        monitors: MachineStateReceivers,
        gpu_monitor: GpuMonitor,
    ) -> Self {
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let job_tasks = TaskTracker::new();
        let (session_count_tx, session_count) = watch::channel(0);
        let shared = Arc::new(ControllerLinkShared {
            endpoint,
            workers,
            file_sources,
            facts,
            monitors,
            gpu_monitor,
            replay_buffer: AnswerReplayBuffer::new(std::time::Instant::now),
            token_counts: JobTokenCounts::new(std::time::Instant::now()),
            pixel_cache: ImagePixelCache::default(),
            stop: stop.clone(),
            tasks: tasks.clone(),
            job_tasks: job_tasks.clone(),
            session_count: session_count_tx,
            controllers,
            connected_controllers: watch::Sender::default(),
        });
        tasks.spawn(tasks::process_critical(
            "kept-answers",
            stop.clone()
                .run_until_cancelled_owned(futures_util::future::join(
                    expire_answers(shared.replay_buffer.clone()),
                    shared.pixel_cache.clone().run_expiry(),
                )),
        ));
        tasks.spawn(tasks::process_critical(
            "sessions",
            stop.clone()
                .run_until_cancelled_owned(maintain_sessions(shared)),
        ));
        Self {
            stop,
            tasks,
            job_tasks,
            session_count,
        }
    }

    /// Watches the number of open sessions.
    pub fn session_count(&self) -> watch::Receiver<usize> {
        self.session_count.clone()
    }

    /// Waits until no job runs and the controllers have received every answer completely.
    pub async fn wait_until_drained(&self) {
        self.job_tasks.close();
        self.job_tasks.wait().await;
    }

    /// Closes every session and waits for its tasks.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.wait_until_drained().await;
    }
}

async fn expire_answers(replay_buffer: AnswerReplayBuffer) {
    loop {
        tokio::time::sleep(REPLAY_EXPIRY_INTERVAL).await;
        replay_buffer.drop_expired();
    }
}

/// Keeps a session with each controller, as they come and go.
async fn maintain_sessions(shared: Arc<ControllerLinkShared>) {
    let dial = |address| {
        // In a task of its own, so that it closes its session when the agent stops.
        let session_task = shared.tasks.spawn(tasks::process_critical_until_done(
            "session",
            maintain_session(shared.clone(), address),
        ));
        async move { drop(session_task.await) }
    };
    shared.controllers.run_dialers(dial).await;
}

/// Keeps a session with the controller at `address`, for as long as that address is to be dialled.
async fn maintain_session(shared: Arc<ControllerLinkShared>, address: SocketAddr) {
    let mut backoff = ExponentialBackoff::new(INITIAL_DIAL_BACKOFF, MAX_DIAL_BACKOFF);
    let mut has_logged_outage = false;
    while shared.controllers.addresses_to_dial().contains(&address) {
        let connecting = shared.endpoint.connect(
            address,
            NodeRole::Controller,
            None,
            ConnectionProfile::Requests,
        );
        match shared.stop.run_until_cancelled(connecting).await {
            None => return,
            Some(Ok(connection)) => {
                has_logged_outage = false;
                let opened_at = Instant::now();
                let node = connection.peer().node.clone();
                if !shared
                    .connected_controllers
                    .send_if_modified(|connected| connected.insert(node.clone()))
                {
                    connection.close("there is a session at another address");
                    let mut connected = shared.connected_controllers.subscribe();
                    let ended = connected.wait_for(|connected| !connected.contains(&node));
                    shared.stop.run_until_cancelled(ended).await;
                    continue;
                }
                log::info!(controller:% = node, address:% = address; "session opened");
                shared
                    .file_sources
                    .add_controller(address, connection.clone());
                shared.session_count.send_modify(|sessions| *sessions += 1);
                let ended = run_session(&shared, &connection).await;
                shared.session_count.send_modify(|sessions| *sessions -= 1);
                shared.file_sources.remove_controller(address);
                shared
                    .connected_controllers
                    .send_if_modified(|connected| connected.remove(&node));
                // A controller that refuses this agent ends each session at once.
                if opened_at.elapsed() >= IDLE_REPORT_INTERVAL {
                    backoff.reset();
                }
                let reason = ended
                    .err()
                    .map_or("closed".to_owned(), |error| error.to_string());
                log::info!(controller:% = node, reason; "session ended");
            }
            // Logged once per outage, and not as a warning: the other controllers take over.
            Some(Err(error)) if !has_logged_outage => {
                has_logged_outage = true;
                log::info!(address:% = address, error:%; "cannot reach the controller; retrying");
            }
            Some(Err(_)) => {}
        }
        let wait = tokio::time::sleep(backoff.next_jittered_delay(rand::random()));
        if shared.stop.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

/// Runs a session until it is lost or the agent stops.
async fn run_session(
    shared: &Arc<ControllerLinkShared>,
    connection: &PeerConnection,
) -> anyhow::Result<()> {
    let (mut tx, rx) = connection.open_bi(StreamKind::Session).await?;
    // Reports overtake the tokens that wait for an overloaded controller.
    tx.get_mut().set_priority(1)?;
    let ended = tokio::select! {
        ended = send_reports(shared, tx) => ended.map_err(Into::into),
        ended = receive_messages(shared, connection, rx) => ended.inspect_err(|error| connection.refuse_frame(error)).map_err(Into::into),
        ended = accept_streams(shared, connection) => ended,
        () = shared.stop.cancelled() => {
            connection.close("the agent stops");
            return Ok(());
        }
    };
    connection.close("the session ended");
    ended
}

/// Sends a report on every change, at least every [`IDLE_REPORT_INTERVAL`] ([`BUSY_REPORT_INTERVAL`] with jobs), and
/// never more often than every [`MIN_REPORT_INTERVAL`]. Other messages follow a report only when they have changed:
/// each worker's prefix cache sketch and kernel fallbacks, and the state of certificates and disk.
async fn send_reports(shared: &ControllerLinkShared, mut tx: StreamSender) -> std::io::Result<()> {
    let offers = shared.workers.external_engines();
    if !offers.engines.is_empty() {
        tx.send(&AgentToController::Engines(Extensible(offers)))
            .await?;
    }
    let mut changes = shared.workers.changes();
    let mut sent_sketches: HashMap<WorkerId, Arc<PrefixCacheSketch>> = HashMap::new();
    let mut sent_machine = None;
    let mut sent_inventory = None;
    let mut sent_threads = BTreeMap::new();
    let mut sent_faults = None;
    let mut sent_work = AgentWorkReport::default();
    let mut sent_loading = AgentLoadingReport::default();
    let mut model_disk = shared.monitors.model_disk.usage.subscribe();
    model_disk.mark_changed();
    let mut sent_incidents = AgentIncidents::default();
    let mut last_report_at = Instant::now();
    let mut sent_fallbacks = BTreeMap::new();
    let watchdog = WatchdogHandle::new("link");
    loop {
        watchdog.begin_work();
        changes.mark_unchanged();
        let report_at = Instant::now();
        // Read before the report, so that the report names every worker that has a sketch.
        let sketches = shared.workers.prefix_sketches();
        let fallbacks = shared.workers.kernel_fallbacks();
        let faults = shared.workers.fault_report();
        let report = build_report(shared);
        // Read after the report and sent before it, so that it has the load time of every ready worker.
        let loading = shared.workers.loading_report();
        // Sending waits for a slow controller; the watchdog must not take that for a hang.
        watchdog.clear_deadline();
        if loading != sent_loading {
            sent_loading.clone_from(&loading);
            tx.send(&AgentToController::Loading(Extensible(loading)))
                .await?;
        }
        tx.send(&AgentToController::Report(Box::new(report)))
            .await?;
        for (worker, sketch) in &sketches {
            if sent_sketches
                .get(worker)
                .is_none_or(|sent_sketch| !Arc::ptr_eq(sent_sketch, sketch))
            {
                tx.send(&AgentToController::Sketch {
                    worker: worker.clone(),
                    sketch: (**sketch).clone(),
                })
                .await?;
            }
        }
        sent_sketches = sketches.into_iter().collect();
        let mut updates = changed_fallbacks(&sent_fallbacks, &fallbacks);
        if sent_faults.as_ref() != Some(&faults) {
            sent_faults = Some(faults.clone());
            updates.push(AgentToController::Faults(Extensible(faults)));
        }
        let work = shared.workers.work_report();
        if work != sent_work {
            sent_work.clone_from(&work);
            updates.push(AgentToController::Work(Extensible(work)));
        }
        let threads = shared.workers.thread_allocations();
        if threads != sent_threads {
            sent_threads.clone_from(&threads);
            updates.push(AgentToController::Threads(Extensible(
                ThreadAllotmentsByWorker { workers: threads },
            )));
        }
        if *shared.monitors.cuda_inventory.borrow() != sent_inventory {
            sent_inventory.clone_from(&shared.monitors.cuda_inventory.borrow());
            updates.extend(
                sent_inventory
                    .clone()
                    .map(|gpus| AgentToController::Cards(Extensible(gpus))),
            );
        }
        if *shared.monitors.incidents.borrow() != sent_incidents {
            sent_incidents.clone_from(&shared.monitors.incidents.borrow());
            updates.push(AgentToController::Troubles(Extensible(
                sent_incidents.clone(),
            )));
        }
        if model_disk.has_changed().unwrap_or(false) {
            let measured = model_disk.borrow_and_update().clone();
            updates.extend(measured.map(|disk| AgentToController::ModelDisk(Extensible(disk))));
        }
        let used_workers = shared.workers.used_since(last_report_at);
        last_report_at = report_at;
        if !used_workers.is_empty() {
            updates.push(AgentToController::Used(Extensible(
                WorkersUsedSinceReport {
                    workers: used_workers,
                },
            )));
        }
        for message in updates {
            tx.send(&message).await?;
        }
        sent_fallbacks = fallbacks;
        let machine = shared.monitors.machine_status();
        if sent_machine.replace(machine) != Some(machine) {
            tx.send(&AgentToController::Machine(machine)).await?;
        }
        watchdog.set_deadline(MIN_REPORT_INTERVAL + IDLE_REPORT_INTERVAL);
        sleep_until(report_at + MIN_REPORT_INTERVAL).await;
        let interval = if shared.workers.is_busy() {
            BUSY_REPORT_INTERVAL
        } else {
            IDLE_REPORT_INTERVAL
        };
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
            () = sleep_until(report_at + interval) => {}
        }
    }
}

/// Returns a message for each worker whose kernel fallbacks differ from those that were sent.
fn changed_fallbacks(
    sent: &BTreeMap<WorkerId, Vec<String>>,
    current: &BTreeMap<WorkerId, Vec<String>>,
) -> Vec<AgentToController> {
    current
        .iter()
        .filter(|(worker, reasons)| sent.get(*worker).map_or(&[][..], Vec::as_slice) != *reasons)
        .map(|(worker, reasons)| {
            AgentToController::FellBack(Extensible(KernelFallbacks {
                worker: worker.clone(),
                reasons: reasons.clone(),
            }))
        })
        .collect()
}

fn build_report(shared: &ControllerLinkShared) -> AgentReport {
    let MachineFacts {
        pid,
        version,
        cores,
        memory_bytes,
        gpu_count,
        labels,
    } = shared.facts.clone();
    let generation = shared.workers.generation();
    let health = (*shared.gpu_monitor.health()).clone();
    let gpu_count = gpu_count.max(health.gpus.len() as u32);
    let workers = shared.workers.reports();
    AgentReport {
        generation,
        pid,
        version,
        cores,
        memory_bytes,
        gpus: gpu_count,
        labels,
        workers,
        health,
    }
}

async fn receive_messages(
    shared: &ControllerLinkShared,
    connection: &PeerConnection,
    mut rx: StreamReceiver,
) -> Result<(), wire::Error> {
    let mut tripwire = JoinSet::new();
    let mut removal = JoinSet::new();
    while let Some(message) = rx.next().await? {
        match message {
            ControllerToAgent::Assignment(assignment) => {
                // The restrictions on GPUs come first: a report that names this generation must already reflect them.
                shared
                    .gpu_monitor
                    .apply_restrictions(assignment.generation, &assignment.holds);
                shared
                    .file_sources
                    .allow_sharing(connection, &assignment.files);
                shared.workers.offer_assignment(assignment);
            }
            ControllerToAgent::Tripwire(token) => {
                tripwire.abort_all();
                tripwire.spawn(tasks::reporting_panic(
                    "tripwire",
                    hold_tripwire(shared.workers.clone(), connection.remote_addr(), token),
                ));
            }
            ControllerToAgent::Controllers(Extensible(list)) => {
                let life_number = list.life_number;
                shared.controllers.learn(list);
                if removal.is_empty() {
                    removal.spawn(tasks::reporting_panic(
                        "controller-removal",
                        close_when_removed(
                            shared.controllers.clone(),
                            connection.clone(),
                            life_number,
                        ),
                    ));
                }
            }
            ControllerToAgent::Prune(Extensible(request)) => drop(
                shared
                    .monitors
                    .model_disk
                    .prune_request
                    .send_replace(request),
            ),
            ControllerToAgent::Revoked(revocations) => shared.endpoint.revoke(revocations),
        }
    }
    Ok(())
}

/// Closes the session once its controller is removed. The agent must take no more jobs from such a controller, which
/// may be cut off and not know of its removal.
async fn close_when_removed(
    controllers: KnownControllers,
    connection: PeerConnection,
    life_number: u64,
) {
    let mut controller_changes = controllers.subscribe();
    while !controllers.is_removed(&connection.peer().node, life_number) {
        let _ = controller_changes.changed().await;
    }
    connection.close("this controller was removed from its site");
}

/// Keeps a TCP connection open to a controller. The kernel closes it the moment this process dies,
/// so the controller notices at once. Where a firewall or relay prevents the connection, the
/// controller notices a second later, by the missing reports.
async fn hold_tripwire(workers: WorkerSupervisor, controller: SocketAddr, token: [u8; 16]) {
    let mut backoff = ExponentialBackoff::new(
        INITIAL_TRIPWIRE_RECONNECT_BACKOFF,
        MAX_TRIPWIRE_RECONNECT_BACKOFF,
    );
    loop {
        if let Ok(Ok(mut stream)) = tokio::time::timeout(
            MAX_TRIPWIRE_RECONNECT_BACKOFF,
            TcpStream::connect(controller),
        )
        .await
            && stream.write_all(&token).await.is_ok()
        {
            // The controller never sends anything. If the read returns, only the connection is
            // gone, so report at once that the agent is alive.
            let _ = stream.read(&mut [0]).await;
            workers.report_now();
        }
        tokio::time::sleep(backoff.next_jittered_delay(rand::random())).await;
    }
}

/// Accepts the controller's streams and serves each in its own task. The connection's stream limit
/// bounds them to 4096.
async fn accept_streams(
    shared: &Arc<ControllerLinkShared>,
    connection: &PeerConnection,
) -> anyhow::Result<()> {
    loop {
        let (stream_kind, mut tx, mut rx) = connection.accept_bi().await?;
        match stream_kind {
            StreamKind::Job | StreamKind::WatchedJob => {
                let serving =
                    job::serve_job(stream_kind, shared.clone(), connection.clone(), tx, rx);
                let stop = shared.stop.clone();
                shared
                    .job_tasks
                    .spawn(tasks::reporting_panic("agent-job", async move {
                        stop.run_until_cancelled(serving).await
                    }));
            }
            StreamKind::Resume => {
                shared.tasks.spawn(tasks::reporting_panic(
                    "resume",
                    job::serve_resume(shared.replay_buffer.clone(), connection.clone(), tx, rx),
                ));
            }
            StreamKind::Logs => {
                let workers = shared.workers.clone();
                let lines = move |WorkerLogRequest(query)| {
                    WorkerLogResponse(workers.log_lines(&query.worker))
                };
                shared.tasks.spawn(tasks::reporting_panic(
                    "worker-logs",
                    job::serve_request(connection.clone(), tx, rx, lines),
                ));
            }
            StreamKind::Support => {
                let workers = shared.workers.clone();
                let collect = move |SupportBundleRequest(query)| {
                    SupportBundleResponse(Extensible(
                        workers.support_bundle(query.with_engine_output),
                    ))
                };
                shared.tasks.spawn(tasks::reporting_panic(
                    "support",
                    job::serve_request(connection.clone(), tx, rx, collect),
                ));
            }
            StreamKind::Remedy => {
                let serving = job::serve_remedy(shared.clone(), connection.clone(), rx);
                shared
                    .tasks
                    .spawn(tasks::reporting_panic("remedy", serving));
            }
            StreamKind::Computed => {
                shared.tasks.spawn(tasks::reporting_panic(
                    "computed",
                    job::serve_computed_tokens(
                        shared.token_counts.clone(),
                        connection.clone(),
                        tx,
                        rx,
                    ),
                ));
            }
            StreamKind::Recall => {
                shared.tasks.spawn(tasks::reporting_panic(
                    "recall",
                    job::serve_sealed_request(
                        shared.replay_buffer.clone(),
                        connection.clone(),
                        tx,
                        rx,
                    ),
                ));
            }
            _ => {
                log::warn!(open:? = stream_kind; "refused a stream that controllers never open");
                izar_common::quic::reset(&mut tx);
                izar_common::quic::stop(&mut rx);
            }
        }
    }
}
