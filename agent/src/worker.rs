//! Supervises the workers of this agent: one process per replica in the newest assignment.
//!
//! Every session passes its assignments to `offer_assignment`, which keeps the newest. A loop reconciles it with the
//! running workers and starts or stops replicas, each in its own task. `submit` passes a job to the replica that the
//! scheduler chose.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use izar_common::blob::BlobStore;
use izar_common::chat::WorkerJob;
use izar_common::health::{AssignmentGeneration, WorkerReport, WorkerState};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::prefix::PrefixCacheSketch;
use izar_common::tasks;
use izar_common::watchdog::WatchdogHandle;
use izar_common::wire::Extensible;
use izar_common::wire::agent::{AgentAssignment, ComputeDevice, WorkerSpec, WorkerThreadAllotment};
use izar_common::wire::external::ExternalEngineOffers;
use izar_common::wire::faults::{
    JobRequestIdentity, RequestRetryFingerprint, RestartWorker, WorkerFaultReport, WorkerLostNotice,
};
use izar_common::wire::loading::AgentLoadingReport;
use izar_common::wire::work::AgentWorkReport;
use izar_external::settings;
use izar_kernels::cpu::{cores, numa};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::binding::{self, WorkerResourceNeeds};
use crate::gpu::{GpuMonitor, WorkerWorkShare};
use crate::reconcile::{ReconcileAction, reconcile};
use crate::threads::{self, WorkerThreadBudget};

pub mod crashes;
pub mod diagnosis;
pub mod disk;
pub mod files;
mod graphs;
mod hang_detector;
mod jobs;
mod loading;
mod process;
mod replica;
mod support;
pub mod sweep;
mod tail;

use crashes::WorkerCrashHistory;
use files::ModelFileSources;
pub use hang_detector::HangDetector;
pub use jobs::{RunningJob, WorkerJobTable};
use replica::Replica;
use tail::WorkerLogTail;

/// Why jobs are refused while the agent stops.
const AGENT_STOPPING_REASON: &str = "the agent is stopping";

/// How often to check whether workers have ended.
const WORKER_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a new worker on a GPU waits for stopped ones, which may hang in the driver.
const GPU_PREDECESSOR_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A worker that keeps failing is moved or replaced. The logs of this many such workers are kept, to explain why.
const MAX_REMOVED_WORKER_LOGS: usize = 8;

/// How workers are started.
#[derive(Debug, Clone)]
pub struct WorkerLaunchOptions {
    /// This program; a worker runs as `exe worker`.
    pub exe: PathBuf,
    /// Threads per worker; with 0, the workers share the cores.
    pub threads: u32,
    /// CPUs to bind worker threads to; if empty, threads are only bound to NUMA nodes.
    pub cpus: Vec<u32>,
    /// The server's logical cores, including hyperthreads.
    pub logical_cores: u32,
    pub gpu_count: u32,
    /// The folder in which workers claim cores.
    pub data_dir: PathBuf,
    /// How long a GPU may take for one step.
    pub gpu_timeout: Duration,
    /// Whether GPUs may replay steps as CUDA graphs.
    pub allow_cuda_graphs: bool,
    pub log_level: Option<String>,
    pub kernel_report: PathBuf,
    pub external_engines: BTreeMap<String, settings::Settings>,
}

/// Runs the workers that are assigned to this agent; a handle, cheap to clone.
#[derive(Clone)]
pub struct WorkerSupervisor {
    shared: Arc<WorkerSupervisorShared>,
}

struct WorkerSupervisorShared {
    options: WorkerLaunchOptions,
    store: BlobStore,
    file_sources: ModelFileSources,
    assignment: watch::Sender<Option<AgentAssignment>>,
    changed: watch::Sender<()>,
    replicas: Mutex<ReplicaTable>,
    crashes: Arc<Mutex<WorkerCrashHistory>>,
    /// The agent is stopping and takes no more jobs.
    is_draining: AtomicBool,
    /// No worker may run, because GPUs are being repaired.
    paused: watch::Sender<bool>,
    /// The GPUs' health limits the workers' jobs. Not set in tests without GPUs.
    gpu_monitor: OnceLock<GpuMonitor>,
    stop: CancellationToken,
    reconciler: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct ReplicaTable {
    running: BTreeMap<WorkerId, RunningReplica>,
    /// Tasks of stopped workers, which may still be ending. A new worker of the same name waits for
    /// the old one.
    stopping: BTreeMap<WorkerId, JoinHandle<()>>,
    /// The last log lines of stopped workers that had failed, oldest first.
    removed_logs: VecDeque<(WorkerId, WorkerLogTail)>,
}

struct RunningReplica {
    replica: Arc<Replica>,
    stop: CancellationToken,
    task: JoinHandle<()>,
    /// When the worker was last given a job.
    last_used: Option<Instant>,
}

impl WorkerSupervisor {
    /// Starts without workers; they come with the first assignment.
    pub fn start(
        options: WorkerLaunchOptions,
        store: BlobStore,
        file_sources: ModelFileSources,
    ) -> Self {
        let shared = Arc::new(WorkerSupervisorShared {
            options,
            store,
            file_sources,
            assignment: watch::Sender::new(None),
            changed: watch::Sender::new(()),
            replicas: Mutex::default(),
            crashes: Arc::default(),
            is_draining: AtomicBool::new(false),
            paused: watch::Sender::new(false),
            gpu_monitor: OnceLock::new(),
            stop: CancellationToken::new(),
            reconciler: Mutex::new(None),
        });
        let task = tokio::spawn(tasks::process_critical(
            "workers",
            run_reconciler(shared.clone()),
        ));
        *shared
            .reconciler
            .lock()
            .expect("no panic while the task is stored") = Some(task);
        Self { shared }
    }

    /// From now on, the health of the GPUs limits how many jobs each worker gets.
    pub fn follow_gpu_health(&self, gpu_monitor: GpuMonitor) {
        let shared = self.shared.clone();
        if shared.gpu_monitor.set(gpu_monitor.clone()).is_ok() {
            tokio::spawn(tasks::process_critical("worker-health", async move {
                let mut changes = gpu_monitor.changes();
                let following = async {
                    loop {
                        changes.mark_unchanged();
                        shared.apply_gpu_health();
                        if changes.changed().await.is_err() {
                            return;
                        }
                    }
                };
                shared.stop.run_until_cancelled(following).await;
            }));
        }
    }

    /// Adopts an assignment if it is newer than the current one.
    pub fn offer_assignment(&self, assignment: AgentAssignment) {
        self.shared.assignment.send_if_modified(|current| {
            let is_newer = current
                .as_ref()
                .is_none_or(|current| assignment.generation > current.generation);
            if is_newer {
                *current = Some(assignment);
            }
            is_newer
        });
    }

    /// The external engines that workers can use.
    pub fn external_engines(&self) -> ExternalEngineOffers {
        settings::offers(&self.shared.options.external_engines)
    }

    /// Watches the current assignment.
    pub fn assignments(&self) -> watch::Receiver<Option<AgentAssignment>> {
        self.shared.assignment.subscribe()
    }

    /// Returns whether any worker reports that it is ready for jobs.
    pub fn has_ready_worker(&self) -> bool {
        self.shared
            .replicas()
            .running
            .values()
            .any(|entry| entry.replica.report().state == WorkerState::Ready)
    }

    /// Stops every worker, regardless of the assignment, and returns when no process is left. Fails with the workers
    /// that do not end within `timeout`: a process that hangs inside a driver cannot be killed. Call
    /// [`WorkerSupervisor::resume`] afterwards in either case.
    pub async fn pause(&self, timeout: Duration) -> Result<(), Vec<WorkerId>> {
        self.shared.paused.send_replace(true);
        {
            let mut replicas = self.shared.replicas();
            let running: Vec<WorkerId> = replicas.running.keys().cloned().collect();
            running.iter().for_each(|id| replicas.stop_replica(id));
        }
        self.report_now();
        self.shared.wait_for_stopped_workers(timeout).await
    }

    /// Starts the assigned workers again.
    pub fn resume(&self) {
        self.shared.paused.send_replace(false);
    }

    /// The generation of the current assignment; zero before the first.
    pub fn generation(&self) -> AssignmentGeneration {
        self.shared
            .assignment
            .borrow()
            .as_ref()
            .map_or(AssignmentGeneration::default(), |assignment| {
                assignment.generation
            })
    }

    /// Reports on each worker. While the agent is stopping, no worker is reported as ready, so that
    /// controllers send no more jobs; running jobs continue.
    pub fn reports(&self) -> Vec<WorkerReport> {
        let mut reports: Vec<_> = self
            .shared
            .replicas()
            .running
            .values()
            .map(|entry| entry.replica.report())
            .collect();
        if self.shared.is_draining.load(Relaxed) {
            for report in reports
                .iter_mut()
                .filter(|report| report.state == WorkerState::Ready)
            {
                report.state = WorkerState::Backoff;
                report.detail = AGENT_STOPPING_REASON.to_owned();
            }
        }
        reports
    }

    /// Refuses new jobs from now on, and tells every controller.
    pub fn start_draining(&self) {
        self.shared.is_draining.store(true, Relaxed);
        self.report_now();
    }

    /// Returns a sketch of each worker's prefix cache, if the worker has sent one.
    pub fn prefix_sketches(&self) -> Vec<(WorkerId, Arc<PrefixCacheSketch>)> {
        let replicas = self.shared.replicas();
        replicas
            .running
            .iter()
            .filter_map(|(id, entry)| Some((id.clone(), entry.replica.prefix_sketch()?)))
            .collect()
    }

    /// Why each worker uses slower kernels. Most have no reasons.
    pub fn kernel_fallbacks(&self) -> BTreeMap<WorkerId, Vec<String>> {
        let replicas = self.shared.replicas();
        replicas
            .running
            .iter()
            .map(|(id, entry)| (id.clone(), entry.replica.kernel_fallbacks()))
            .collect()
    }

    /// The threads of the workers that compute on CPUs.
    pub fn thread_allocations(&self) -> BTreeMap<WorkerId, WorkerThreadAllotment> {
        let replicas = self.shared.replicas();
        replicas
            .running
            .iter()
            .filter(|(_, entry)| threads::is_cpu_bound(&entry.replica.spec))
            .map(|(id, entry)| (id.clone(), entry.replica.threads))
            .collect()
    }

    /// The work of the workers that serve.
    pub fn work_report(&self) -> AgentWorkReport {
        let replicas = self.shared.replicas();
        let workers = (replicas.running.iter())
            .filter_map(|(id, entry)| Some((id.clone(), Extensible(entry.replica.work()?))));
        AgentWorkReport {
            workers: workers.collect(),
        }
    }

    /// How the workers get on with loading their models.
    pub fn loading_report(&self) -> AgentLoadingReport {
        let replicas = self.shared.replicas();
        let workers = replicas
            .running
            .iter()
            .map(|(id, entry)| (id.clone(), Extensible(entry.replica.loading.status())));
        AgentLoadingReport {
            workers: workers.collect(),
        }
    }

    /// The workers that were given a job at or after a time.
    pub fn used_since(&self, time: Instant) -> Vec<WorkerId> {
        let replicas = self.shared.replicas();
        let used = replicas
            .running
            .iter()
            .filter(|(_, entry)| entry.last_used >= Some(time));
        used.map(|(id, _)| id.clone()).collect()
    }

    /// Changes whenever a new report would differ.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.shared.changed.subscribe()
    }

    /// Passes a job to a worker, or returns why the worker cannot take it now.
    pub fn submit(&self, worker: &WorkerId, job: WorkerJob) -> Result<RunningJob, String> {
        let running = self.jobs_for(worker, &job)?.submit(job);
        self.report_now();
        running
    }

    /// Like [`WorkerSupervisor::submit`], for a watched job: its request is remembered if the worker crashes.
    /// Cancellation-safe.
    pub async fn submit_crash_watched(
        &self,
        worker: &WorkerId,
        job: WorkerJob,
        origin: JobRequestIdentity,
    ) -> Result<RunningJob, WorkerLostNotice> {
        let jobs = self.jobs_for(worker, &job);
        let jobs = jobs.map_err(|reason| WorkerLostNotice {
            reason,
            crash: None,
        })?;
        let running = jobs.submit_crash_watched(job, origin).await;
        self.report_now();
        running
    }

    fn jobs_for(&self, worker: &WorkerId, job: &WorkerJob) -> Result<Arc<WorkerJobTable>, String> {
        if self.shared.is_draining.load(Relaxed) {
            return Err(AGENT_STOPPING_REASON.to_owned());
        }
        let replica = self.shared.replicas().running.get_mut(worker).map(|entry| {
            entry.last_used = Some(Instant::now());
            entry.replica.clone()
        });
        replica
            .ok_or("the worker is not on this agent")?
            .jobs_for(job)
    }

    /// The recent crashes, and the workers that wait for a restart.
    pub fn fault_report(&self) -> WorkerFaultReport {
        let replicas = self.shared.replicas();
        let broken = replicas
            .running
            .iter()
            .filter(|(_, entry)| entry.replica.is_broken());
        let broken = broken.map(|(id, _)| id.clone()).collect();
        let starting: Vec<_> = (replicas.running.iter())
            .filter(|(_, entry)| !entry.replica.has_loaded())
            .map(|(id, _)| id)
            .collect();
        self.shared
            .crashes()
            .report(broken, &starting, std::time::Instant::now())
    }

    /// Clears a request of the suspicion of crashing workers.
    pub fn clear_suspect(&self, request: &RequestRetryFingerprint) {
        self.shared.crashes().clear_suspect(request);
        self.report_now();
    }

    /// Restarts a worker on a controller's order.
    pub fn restart(&self, order: RestartWorker) {
        if let Some(entry) = self.shared.replicas().running.get(&order.worker) {
            entry.replica.restart(order);
        }
        self.report_now();
    }

    /// Returns whether a worker runs an external engine.
    pub fn is_external(&self, worker: &WorkerId) -> bool {
        let replicas = self.shared.replicas();
        let entry = replicas.running.get(worker);
        entry.is_some_and(|entry| entry.replica.spec.engine.external.is_some())
    }

    /// Returns a worker's numerics id, once the worker has reported it.
    pub fn numerics(&self, worker: &WorkerId) -> Option<NumericsId> {
        self.shared
            .replicas()
            .running
            .get(worker)?
            .replica
            .report()
            .numerics
    }

    /// The last lines of a worker's log.
    pub fn log_lines(&self, worker: &WorkerId) -> Vec<String> {
        let replicas = self.shared.replicas();
        replicas
            .running
            .get(worker)
            .map_or_else(Vec::new, |entry| entry.replica.log_tail.lines())
    }

    /// Returns whether any worker has a job.
    pub fn is_busy(&self) -> bool {
        self.shared
            .replicas()
            .running
            .values()
            .any(|entry| entry.replica.is_busy())
    }

    /// Makes every session send a report now.
    pub fn report_now(&self) {
        self.shared.changed.send_replace(());
    }

    /// Stops every worker and returns when no process is left.
    pub async fn stop(&self) {
        self.shared.stop.cancel();
        let task = self
            .shared
            .reconciler
            .lock()
            .expect("no panic while the task is stored")
            .take();
        if let Some(task) = task {
            let _ = task.await;
        }
        let replicas = std::mem::take(&mut *self.shared.replicas());
        for task in replicas
            .running
            .into_values()
            .map(|entry| entry.task)
            .chain(replicas.stopping.into_values())
        {
            let _ = task.await;
        }
    }
}

/// Starts and stops workers to match each new assignment, until the agent stops.
async fn run_reconciler(shared: Arc<WorkerSupervisorShared>) {
    let mut assignment = shared.assignment.subscribe();
    let mut paused = shared.paused.subscribe();
    let watchdog = WatchdogHandle::new("workers");
    loop {
        watchdog.begin_work();
        paused.mark_unchanged();
        let desired = assignment.borrow_and_update().clone();
        if let Some(desired) = desired {
            shared.apply_assignment(&desired);
        }
        tokio::select! {
            _ = assignment.changed() => {}
            _ = paused.changed() => {}
            () = watchdog.heartbeat() => {}
            () = shared.stop.cancelled() => return,
        }
    }
}

impl WorkerSupervisorShared {
    fn crashes(&self) -> MutexGuard<'_, WorkerCrashHistory> {
        self.crashes
            .lock()
            .expect("no panic while the lock is held")
    }

    fn replicas(&self) -> MutexGuard<'_, ReplicaTable> {
        self.replicas
            .lock()
            .expect("no panic while the lock is held")
    }

    /// Waits for the processes of stopped workers. Fails with those that outlast `timeout`.
    async fn wait_for_stopped_workers(&self, timeout: Duration) -> Result<(), Vec<WorkerId>> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining: Vec<WorkerId> = {
                let mut replicas = self.replicas();
                replicas.stopping.retain(|_, task| !task.is_finished());
                replicas.stopping.keys().cloned().collect()
            };
            if remaining.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(remaining);
            }
            sleep(WORKER_EXIT_POLL_INTERVAL).await;
        }
    }

    /// Applies the health of the GPUs to every worker, and reports the result.
    fn apply_gpu_health(&self) {
        if let Some(gpu_monitor) = self.gpu_monitor.get() {
            let policy = gpu_monitor.work_share_policy();
            let replicas = self.replicas();
            for entry in replicas.running.values() {
                entry
                    .replica
                    .set_work_share(policy.share_for(entry.replica.spec.engine.gpus()));
            }
        }
        self.changed.send_replace(());
    }

    fn apply_assignment(self: &Arc<Self>, desired: &AgentAssignment) {
        let mut replicas = self.replicas();
        replicas.stopping.retain(|_, task| !task.is_finished());
        // Checked under the lock: `pause` takes the same lock and stops everything started before.
        if *self.paused.borrow() {
            return;
        }
        let actual = replicas
            .running
            .iter()
            .map(|(id, entry)| (id.clone(), entry.replica.spec.clone()))
            .collect();
        let actions = reconcile(&desired.workers, &actual);
        if actions.is_empty() {
            return;
        }
        let AssignmentGeneration {
            life_number,
            applied,
        } = desired.generation;
        log::info!(workers = desired.workers.len(), changes = actions.len(), incarnation = life_number, applied; "assignment changed");
        for action in actions {
            match action {
                ReconcileAction::Stop(id) => replicas.stop_replica(&id),
                ReconcileAction::Replace(spec) => {
                    replicas.stop_replica(&spec.worker);
                    self.launch(&mut replicas, spec, &desired.workers);
                }
                ReconcileAction::Start(spec) => self.launch(&mut replicas, spec, &desired.workers),
            }
        }
        drop(replicas);
        self.changed.send_replace(());
    }

    /// Starts a worker's task, which first waits for the end of an older worker of the same name.
    fn launch(
        self: &Arc<Self>,
        replicas: &mut ReplicaTable,
        spec: WorkerSpec,
        assigned: &[WorkerSpec],
    ) {
        let id = spec.worker.clone();
        let cores = match &self.options.cpus[..] {
            [] => cores::count(),
            cpus => cores::count_among(cpus),
        };
        let budget = WorkerThreadBudget {
            configured_threads: self.options.threads,
            cores: cores as u32,
            gpu_count: self.options.gpu_count,
        };
        let threads = threads::allocate(&spec, assigned, budget);
        let cpus = self.choose_cpus(replicas, &spec, threads);
        if cpus.is_empty() && !self.options.cpus.is_empty() {
            log::warn!(worker:% = id, threads = threads.count; "engine.cpus has too few free CPUs for this worker; its threads are not bound");
        }
        let work_share =
            self.gpu_monitor
                .get()
                .map_or(WorkerWorkShare::UNRESTRICTED, |gpu_monitor| {
                    gpu_monitor
                        .work_share_policy()
                        .share_for(spec.engine.gpus())
                });
        let replica = Arc::new(Replica::new(
            spec,
            threads,
            cpus,
            work_share,
            self.crashes.clone(),
            self.changed.clone(),
        ));
        let stop = self.stop.child_token();
        let previous_task = replicas.stopping.remove(&id);
        let shared = self.clone();
        let task_replica = replica.clone();
        let task_stop = stop.clone();
        let task = tokio::spawn(tasks::process_critical_until_done("replica", async move {
            if let Some(previous_task) = previous_task {
                let _ = previous_task.await;
            }
            if task_replica.spec.engine.device.is_cuda()
                || task_replica.spec.engine.group().is_some()
            {
                // A stopped worker may still hold its ports, or GPU memory. The new worker sizes its KV cache by what
                // is free.
                task_stop
                    .run_until_cancelled(
                        shared.wait_for_stopped_workers(GPU_PREDECESSOR_EXIT_TIMEOUT),
                    )
                    .await;
            }
            task_replica
                .run(
                    &shared.options,
                    &shared.store,
                    &shared.file_sources,
                    &task_stop,
                )
                .await;
        }));
        replicas.running.insert(
            id,
            RunningReplica {
                replica,
                stop,
                task,
                last_used: None,
            },
        );
    }

    /// The CPUs for a new worker: some of the configured ones, or else those of its NUMA nodes.
    fn choose_cpus(
        &self,
        replicas: &ReplicaTable,
        spec: &WorkerSpec,
        threads: WorkerThreadAllotment,
    ) -> Vec<u32> {
        let requirement = WorkerResourceNeeds::for_worker(spec, threads.count);
        if threads.shared {
            let nodes = numa::usable_nodes(self.options.logical_cores);
            return binding::all_cpus(&nodes, &self.options.cpus, requirement);
        }
        let running = replicas.running.values().map(|entry| &entry.replica);
        let running = running.filter(|other| !other.threads.shared);
        if !self.options.cpus.is_empty() {
            let taken: Vec<u32> = running.flat_map(|other| other.cpus.clone()).collect();
            return binding::exclusive_cpus(
                &numa::nodes(),
                &self.options.cpus,
                &taken,
                requirement,
            );
        }
        if spec.engine.device != ComputeDevice::Cpu || spec.engine.external.is_some() {
            return Vec::new();
        }
        let others: Vec<_> = running
            .map(|other| {
                (
                    WorkerResourceNeeds::for_worker(&other.spec, other.threads.count),
                    &other.cpus[..],
                )
            })
            .collect();
        binding::shared_cpus(
            &numa::usable_nodes(self.options.logical_cores),
            &others,
            requirement,
        )
    }
}

impl ReplicaTable {
    fn stop_replica(&mut self, id: &WorkerId) {
        if let Some(entry) = self.running.remove(id) {
            entry.stop.cancel();
            self.stopping.insert(id.clone(), entry.task);
            if entry.replica.report().restarts > 0 || entry.replica.is_broken() {
                if self.removed_logs.len() == MAX_REMOVED_WORKER_LOGS {
                    self.removed_logs.pop_front();
                }
                entry.replica.log_tail.add_note("the worker is removed");
                self.removed_logs
                    .push_back((id.clone(), entry.replica.log_tail.clone()));
            }
        }
    }
}
