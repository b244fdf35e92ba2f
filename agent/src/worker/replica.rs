//! One worker from start to stop: fetch the model, load it, serve jobs, and start over if the
//! process dies.

mod faults;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_common::backoff::ExponentialBackoff;
use izar_common::blob::BlobStore;
use izar_common::chat::WorkerJob;
use izar_common::draft::{DraftMethod, DraftModel};
use izar_common::events;
use izar_common::health::{WorkerLoad, WorkerReport, WorkerState};
use izar_common::id::{Hash, NumericsId};
use izar_common::manifest::ModelManifest;
use izar_common::prefix::PrefixCacheSketch;
use izar_common::seal::DataKey;
use izar_common::wire::agent::{EngineOptions, WorkerSpec, WorkerThreadAllotment};
use izar_common::wire::work::WorkerWork;
use izar_common::wire::worker::{LOADING_STEP, WORKER_STOPPED_REASON};
use izar_external::settings::offers;
use izar_kernels::startup::CUDA_GRAPHS_ENV_VAR;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::WorkerLaunchOptions;
use super::crashes::{WorkerCrashHistory, WorkerExitCause};
use super::files::{self, ModelFilePaths, ModelFileSources, until_damaged};
use super::graphs::CudaGraphMode;
use super::jobs::WorkerJobTable;
use super::loading::LoadingMonitor;
use super::process::{WorkerProcess, WorkerStartupReport, WorkerStartupStep};
use super::tail::WorkerLogTail;
use crate::gpu::WorkerWorkShare;
use crate::threads;

/// The backoff before a restart: short after a single crash, long for a worker that keeps crashing.
const INITIAL_RESTART_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// A worker that was ready for this long counts as healthy: its next crash starts over with the initial backoff.
const MIN_HEALTHY_UPTIME: Duration = Duration::from_secs(60);

/// After this many crashes in a row, none after [`MIN_HEALTHY_UPTIME`], a person must look at the worker.
const CRASH_LOOP_THRESHOLD: u32 = 5;

/// Limits the detail of a worker's report: the reports of 64 workers must fit into a frame of 1 MiB.
const MAX_STATUS_DETAIL_CHARS: usize = 500;

/// Applies to one process, so that its kernel fallbacks fit into a frame.
const MAX_REPORTED_KERNEL_FALLBACKS: usize = 64;

/// The state and jobs of one worker, as other tasks see them.
pub struct Replica {
    pub spec: WorkerSpec,
    /// The number of engine threads, and the CPUs they are bound to, if any.
    pub threads: WorkerThreadAllotment,
    pub cpus: Vec<u32>,
    /// The key of an encrypted model. It is kept, so that a restart does not depend on the KMS.
    key: OnceLock<DataKey>,
    draft_key: OnceLock<DataKey>,
    pub log_tail: WorkerLogTail,
    pub loading: LoadingMonitor,
    state: Mutex<ReplicaState>,
    /// The crashes of the whole agent, because they outlast their workers.
    crashes: Arc<Mutex<WorkerCrashHistory>>,
    /// Notified whenever a new report would differ.
    changed: watch::Sender<()>,
}

#[derive(Clone, PartialEq, Eq)]
struct ReplicaStatus {
    state: WorkerState,
    pid: Option<u32>,
    load: WorkerLoad,
    restarts: u32,
    numerics: Option<NumericsId>,
    detail: String,
    /// Why its last process ended.
    last_failure: Option<String>,
    /// How much work the health of its GPU allows.
    work_share: WorkerWorkShare,
}

struct ReplicaState {
    status: ReplicaStatus,
    /// Set while the worker is ready.
    jobs: Option<Arc<WorkerJobTable>>,
    /// The worker's last sketch of its prefix cache.
    prefix_sketch: Option<Arc<PrefixCacheSketch>>,
    /// Why its process uses slower kernels.
    kernel_fallbacks: Vec<String>,
    /// Its process has failed its probes.
    is_broken: bool,
    /// Ends its process, with a reason.
    restart_tx: Option<oneshot::Sender<String>>,
    /// How long its process took for a probe right after loading.
    baseline_probe: Option<Duration>,
}

/// Why one run of the worker ended.
enum WorkerRunOutcome {
    Stopped,
    Failed(WorkerFailure),
}

/// Why a worker failed, and when.
struct WorkerFailure {
    reason: String,
    /// For how long it had been ready, if at all.
    uptime: Option<Duration>,
}

impl WorkerFailure {
    fn without_uptime(reason: String) -> Self {
        Self {
            reason,
            uptime: None,
        }
    }
}

impl Replica {
    pub fn new(
        spec: WorkerSpec,
        threads: WorkerThreadAllotment,
        cpus: Vec<u32>,
        work_share: WorkerWorkShare,
        crashes: Arc<Mutex<WorkerCrashHistory>>,
        changed: watch::Sender<()>,
    ) -> Self {
        let status = ReplicaStatus {
            state: WorkerState::Fetching,
            pid: None,
            load: WorkerLoad::default(),
            restarts: 0,
            numerics: None,
            detail: "starting".to_owned(),
            last_failure: None,
            work_share,
        };
        Self {
            spec,
            threads,
            cpus,
            key: OnceLock::new(),
            draft_key: OnceLock::new(),
            log_tail: WorkerLogTail::default(),
            loading: LoadingMonitor::default(),
            state: Mutex::new(ReplicaState {
                status,
                jobs: None,
                prefix_sketch: None,
                kernel_fallbacks: Vec::new(),
                is_broken: false,
                restart_tx: None,
                baseline_probe: None,
            }),
            crashes,
            changed,
        }
    }

    fn lock(&self) -> MutexGuard<'_, ReplicaState> {
        self.state
            .lock()
            .expect("no panic while a worker's state is held")
    }

    /// Changes the status, and notifies the sessions if a report would differ.
    fn update_status(&self, change: impl FnOnce(&mut ReplicaStatus)) {
        let mut state = self.lock();
        let before = state.status.clone();
        change(&mut state.status);
        // The number of used KV blocks changes at almost every step. It alone is no reason to report.
        let load_ignoring_blocks = WorkerLoad {
            blocks_used: before.load.blocks_used,
            ..state.status.load
        };
        if state.status.detail.len() > MAX_STATUS_DETAIL_CHARS {
            state.status.detail = state
                .status
                .detail
                .chars()
                .take(MAX_STATUS_DETAIL_CHARS)
                .collect();
        }
        if (ReplicaStatus {
            load: load_ignoring_blocks,
            ..state.status.clone()
        }) != before
        {
            drop(state);
            self.changed.send_replace(());
        }
    }

    pub fn report(&self) -> WorkerReport {
        let mut status = self.lock().status.clone();
        if status.work_share.percent == 0 && status.state == WorkerState::Ready {
            status.state = WorkerState::Fenced;
            status.detail = status.work_share.reason;
        }
        // A backoff can be too short for anybody to see its reason.
        if let (WorkerState::Fetching | WorkerState::Loading, Some(reason)) =
            (status.state, status.last_failure)
        {
            status.detail += &format!("; restarted because: {reason}");
        }
        WorkerReport {
            worker: self.spec.worker.clone(),
            deployment: self.spec.deployment.clone(),
            revision: self.spec.revision,
            state: status.state,
            pid: status.pid,
            load: status.load,
            max_batch: self.spec.engine.max_batch,
            restarts: status.restarts,
            numerics: status.numerics,
            detail: status.detail,
            share: status.work_share.percent,
        }
    }

    /// The worker's work, while it has a process that serves.
    pub fn work(&self) -> Option<WorkerWork> {
        let state = self.lock();
        Some(WorkerWork {
            baseline_probe_us: state.baseline_probe.map(|time| time.as_micros() as u64),
            ..state.jobs.as_ref()?.work()
        })
    }

    /// A sketch of the worker's prefix cache, if it has sent one.
    pub fn prefix_sketch(&self) -> Option<Arc<PrefixCacheSketch>> {
        self.lock().prefix_sketch.clone()
    }

    /// Why the worker uses slower kernels, if it does.
    pub fn kernel_fallbacks(&self) -> Vec<String> {
        self.lock().kernel_fallbacks.clone()
    }

    /// Keeps a kernel fallback for the controllers, which get it with the next report.
    fn record_fallback(&self, reason: &str) {
        let mut state = self.lock();
        if state.kernel_fallbacks.len() < MAX_REPORTED_KERNEL_FALLBACKS {
            state
                .kernel_fallbacks
                .push(reason.chars().take(MAX_STATUS_DETAIL_CHARS).collect());
        }
    }

    /// Sets how much work the worker may get. At a share of 0 its jobs fail at once, so that they
    /// continue on another worker.
    pub fn set_work_share(&self, work_share: WorkerWorkShare) {
        let mut state = self.lock();
        if state.status.work_share == work_share {
            return;
        }
        if (work_share.percent == 0) != (state.status.work_share.percent == 0) {
            let worker = &self.spec.worker;
            match work_share.percent {
                0 => {
                    log::warn!(worker:%, reason = work_share.reason; "worker fenced");
                    self.crashes().withdraw_crash(worker);
                }
                share => log::info!(worker:%, share; "worker no longer fenced"),
            }
        }
        if let Some(jobs) = &state.jobs {
            jobs.fence((work_share.percent == 0).then_some(work_share.reason.as_str()));
        }
        state.status.work_share = work_share;
        drop(state);
        self.changed.send_replace(());
    }

    /// Returns the job table that takes this job, or why the worker cannot take it now.
    pub fn jobs_for(&self, job: &WorkerJob) -> Result<Arc<WorkerJobTable>, String> {
        if job.revision != self.spec.revision {
            return Err("the worker runs another revision of the model".into());
        }
        let jobs = self.lock().jobs.clone();
        jobs.ok_or_else(|| "the worker is not ready".into())
    }

    /// Returns whether the worker has a process that has loaded its model.
    pub fn has_loaded(&self) -> bool {
        self.lock().jobs.is_some()
    }

    /// Returns whether the worker has a job.
    pub fn is_busy(&self) -> bool {
        self.lock().jobs.as_ref().is_some_and(|jobs| jobs.is_busy())
    }

    /// Runs the worker until `stop` is cancelled; then no process is left.
    pub async fn run(
        &self,
        options: &WorkerLaunchOptions,
        store: &BlobStore,
        file_sources: &ModelFileSources,
        stop: &CancellationToken,
    ) {
        let worker = &self.spec.worker;
        let mut backoff = ExponentialBackoff::new(INITIAL_RESTART_BACKOFF, MAX_RESTART_BACKOFF);
        let mut failures = 0u32;
        let mut graph_mode = CudaGraphMode::new(options.allow_cuda_graphs);
        loop {
            let WorkerFailure { reason, uptime } = match self
                .run_once(options, graph_mode, store, file_sources, stop)
                .await
            {
                WorkerRunOutcome::Stopped => break,
                WorkerRunOutcome::Failed(failure) => failure,
            };
            graph_mode = graph_mode.after_failure(&reason);
            // An attached server refuses connections while it restarts.
            if uptime.is_none() && !self.spec.engine.is_attached() {
                self.crashes().record_failed_start(worker);
            }
            if uptime.is_some_and(|time| time >= MIN_HEALTHY_UPTIME) {
                backoff.reset();
                failures = 0;
            }
            failures = failures.saturating_add(1);
            if failures == CRASH_LOOP_THRESHOLD {
                log::error!(message_id = events::WORKER_FAILS, worker:%, failures, reason; "worker fails again and again");
            }
            self.log_tail.add_note(&reason);
            let delay = backoff.next_delay();
            log::warn!(worker:%, reason, wait_ms = delay.as_millis() as u64; "worker failed and will be started again");
            self.update_status(|status| {
                *status = ReplicaStatus {
                    state: WorkerState::Backoff,
                    pid: None,
                    load: WorkerLoad::default(),
                    restarts: status.restarts + 1,
                    numerics: None,
                    last_failure: Some(reason.chars().take(MAX_STATUS_DETAIL_CHARS).collect()),
                    detail: reason,
                    work_share: status.work_share.clone(),
                };
            });
            if stop
                .run_until_cancelled(tokio::time::sleep(delay))
                .await
                .is_none()
            {
                break;
            }
        }
        log::info!(worker:%; "worker stopped");
    }

    /// Runs the worker once, from fetching its files to the end of the process.
    async fn run_once(
        &self,
        options: &WorkerLaunchOptions,
        graph_mode: CudaGraphMode,
        store: &BlobStore,
        file_sources: &ModelFileSources,
        stop: &CancellationToken,
    ) -> WorkerRunOutcome {
        let failed = |reason| WorkerRunOutcome::Failed(WorkerFailure::without_uptime(reason));
        self.update_status(|status| status.state = WorkerState::Fetching);
        let external = self.spec.engine.external.as_ref();
        // The settings may have changed since the worker was placed.
        if let Some(Err(why)) = external.map(|external| {
            offers(&options.external_engines)
                .find(external)
                .and(external.check())
        }) {
            return failed(format!("this agent {why}"));
        }
        let mut manifest = self.spec.manifest.clone();
        if self.spec.engine.is_attached() {
            manifest.files.clear();
        }
        let fetching = self.fetch(&manifest, store, file_sources);
        let (files, draft) = match stop.run_until_cancelled(fetching).await {
            None => return WorkerRunOutcome::Stopped,
            Some(Err(error)) => return failed(error.to_string()),
            Some(Ok(fetched)) => fetched,
        };
        let mut environment = threads::environment(&self.spec, self.threads, &options.data_dir);
        let has_graphs = if graph_mode == CudaGraphMode::On {
            "1"
        } else {
            "0"
        };
        environment.push((CUDA_GRAPHS_ENV_VAR, has_graphs.into()));
        let spawned = WorkerProcess::spawn(
            &options.exe,
            &self.spec.worker,
            options.log_level.as_deref(),
            options.gpu_timeout,
            environment,
            &self.log_tail,
            external.map(|external| &options.external_engines[&external.name]),
        );
        let mut process = match spawned {
            Ok(process) => process,
            Err(error) => {
                return failed(format!("cannot start {}: {error}", options.exe.display()));
            }
        };
        if self.spec.engine.is_calibrated {
            process.add_calibration_file(files::calibration_file(&self.spec.manifest, store).await);
        }
        self.update_status(|status| {
            status.state = WorkerState::Loading;
            status.pid = process.pid();
            status.detail = LOADING_STEP.into();
        });
        let draft_manifest = self.draft_model().map(|(_, manifest)| manifest);
        let manifests: Vec<_> = draft_manifest
            .into_iter()
            .chain([&self.spec.manifest])
            .collect();
        let failure = tokio::select! {
            failure = stop.run_until_cancelled(self.serve(&mut process, files, draft, graph_mode)) => failure,
            reason = until_damaged(&manifests, store) => Some(WorkerFailure::without_uptime(reason)),
            reason = self.until_fenced(), if self.spec.engine.group().is_some() => Some(WorkerFailure::without_uptime(reason)),
        };
        // The worker was stopped or has failed. End its jobs before waiting for the process, so
        // that they continue elsewhere without delay.
        let jobs = {
            let mut state = self.lock();
            state.prefix_sketch = None;
            state.kernel_fallbacks.clear();
            state.is_broken = false;
            state.jobs.take()
        };
        if let Some(jobs) = jobs {
            jobs.close(match &failure {
                Some(failure) => failure.reason.as_str(),
                None => WORKER_STOPPED_REASON,
            });
        }
        self.update_status(|status| {
            status.state = WorkerState::Backoff;
            status.load = WorkerLoad::default();
            status.numerics = None;
            status.detail = "ending".into();
        });
        let exit_status = process.terminate().await;
        let Some(WorkerFailure { reason, uptime }) = failure else {
            return WorkerRunOutcome::Stopped;
        };
        let mut reason = match exit_status {
            Some(exit_status) => format!("{reason} ({exit_status})"),
            None => reason,
        };
        if external.is_some() {
            reason += &self.log_tail.failure_excerpt();
        }
        WorkerRunOutcome::Failed(WorkerFailure { reason, uptime })
    }

    /// Fetches the files and the keys of the model and of its draft model.
    async fn fetch(
        &self,
        manifest: &ModelManifest,
        store: &BlobStore,
        file_sources: &ModelFileSources,
    ) -> Result<(ModelFilePaths, Option<DraftModel>), files::Error> {
        let on_progress = |detail| self.update_status(|status| status.detail = detail);
        let files = file_sources.fetch(manifest, store, on_progress).await?;
        if manifest.encryption.is_some() && self.key.get().is_none() {
            drop(
                self.key
                    .set(file_sources.fetch_key(self.spec.revision).await?),
            );
        }
        let Some((draft_revision, draft_manifest)) = self.draft_model() else {
            return Ok((files, None));
        };
        let draft_files = file_sources
            .fetch(draft_manifest, store, on_progress)
            .await?;
        if draft_manifest.encryption.is_some() && self.draft_key.get().is_none() {
            drop(
                self.draft_key
                    .set(file_sources.fetch_key(draft_revision).await?),
            );
        }
        let draft = DraftModel {
            manifest: draft_manifest.clone(),
            files: draft_files.model,
            key: self.draft_key.get().cloned(),
        };
        Ok((files, Some(draft)))
    }

    fn draft_model(&self) -> Option<(Hash, &ModelManifest)> {
        match self.spec.engine.draft.as_ref()? {
            DraftMethod::Model { revision, manifest } => Some((*revision, manifest.as_deref()?)),
            DraftMethod::Ngram | DraftMethod::Mtp => None,
        }
    }

    /// Returns when the worker's GPUs are faulty. If the replica spans several workers, this one then ends, which stops
    /// all the others.
    async fn until_fenced(&self) -> String {
        let mut changes = self.changed.subscribe();
        while self.lock().status.work_share.percent > 0 {
            let _ = changes.changed().await;
        }
        self.lock().status.work_share.reason.clone()
    }

    /// Shows operators and controllers how the start gets on.
    fn record_startup_step(&self, step: WorkerStartupStep) {
        let detail = match step {
            WorkerStartupStep::Began(name) => {
                self.loading.record_step();
                self.log_tail.add_note(&name);
                name
            }
            WorkerStartupStep::Calibrating(progress) => {
                self.loading.record_calibration();
                progress.describe()
            }
            WorkerStartupStep::LoadingTables(progress) => {
                self.loading.record_step();
                progress
            }
        };
        self.update_status(|status| status.detail = detail);
    }

    /// Loads the model and serves jobs until the worker fails.
    async fn serve(
        &self,
        process: &mut WorkerProcess,
        files: ModelFilePaths,
        draft: Option<DraftModel>,
        graph_mode: CudaGraphMode,
    ) -> WorkerFailure {
        let worker = &self.spec.worker;
        let started_at = Instant::now();
        let engine = EngineOptions {
            threads: self.threads.count,
            ..self.spec.engine.clone()
        };
        if let Some(draft) = draft {
            process.add_draft_model(draft);
        }
        let pid = process.pid();
        let loading = process.load(
            &self.spec.manifest,
            files,
            self.key.get().cloned(),
            engine,
            self.cpus.clone(),
            |step| self.record_startup_step(step),
        );
        let mut startup = match self.loading.watch(pid, loading).await {
            Ok(report) => report,
            Err(reason) => return WorkerFailure::without_uptime(reason),
        };
        let baseline_probe = match process.measure_baseline(&self.spec, &mut startup).await {
            Ok(time) => time,
            Err(reason) => return WorkerFailure::without_uptime(reason),
        };
        let WorkerStartupReport {
            numerics,
            mut kernel_fallbacks,
            warning,
        } = startup;
        if let Some(reason) = graph_mode.fallback_reason() {
            log::warn!(worker:%, reason; "the worker falls back to slower kernels");
            kernel_fallbacks.push(reason.to_owned());
        }
        for reason in &kernel_fallbacks {
            self.record_fallback(reason);
        }
        self.log_tail.add_note("the worker is ready");
        self.loading.record_ready();
        let ready_at = Instant::now();
        log::info!(worker:%, pid = process.pid(), load_ms = started_at.elapsed().as_millis() as u64, numerics:%; "worker ready");
        let jobs = Arc::new(WorkerJobTable::new(self.spec.engine.max_batch));
        let (restart_tx, restart_rx) = oneshot::channel();
        self.crashes().record_restart(worker);
        {
            let mut state = self.lock();
            state.restart_tx = Some(restart_tx);
            state.baseline_probe = baseline_probe;
            jobs.fence(
                (state.status.work_share.percent == 0)
                    .then_some(state.status.work_share.reason.as_str()),
            );
            state.jobs = Some(jobs.clone());
        }
        let warning = warning.map(|reason| format!("warning: {reason}"));
        let remarks: Vec<_> = warning.into_iter().chain(kernel_fallbacks).collect();
        self.update_status(|status| {
            status.state = WorkerState::Ready;
            status.numerics = Some(numerics);
            status.detail = remarks.join("; ");
        });
        let on_load = |load| self.update_status(|status| status.load = load);
        let on_sketch = |sketch| {
            self.lock().prefix_sketch = Some(Arc::new(sketch));
            self.changed.send_replace(());
        };
        let on_fallback = |reason: String| {
            self.record_fallback(&reason);
            // The worker's kernels no longer match the numerics id that it has reported.
            self.update_status(|status| status.numerics = Some(NumericsId::NOT_REPRODUCIBLE));
            self.update_status(|status| {
                if status.detail.is_empty() {
                    status.detail = reason;
                } else {
                    status.detail += &format!("; {reason}");
                }
            })
        };
        let report_prefills = async {
            loop {
                jobs.prefills_changed().await;
                self.changed.send_replace(());
            }
        };
        let load_time = ready_at - started_at;
        let (reason, cause) = tokio::select! {
            ended = process.relay_jobs(&jobs, on_load, on_sketch, on_fallback) => ended,
            reason = self.diagnose_failures(&jobs, load_time) => (reason, WorkerExitCause::Terminated),
            never = report_prefills => never,
            Ok(reason) = restart_rx => (reason, WorkerExitCause::Terminated),
        };
        jobs.set_probes_only(Some(&reason));
        jobs.fail_all(&reason, |candidates| {
            self.record_crash(cause, candidates, load_time)
        });
        jobs.close(&reason);
        WorkerFailure {
            reason,
            uptime: Some(ready_at.elapsed()),
        }
    }
}
