//! One worker from start to stop: fetch the model, load it, serve jobs, and start over if the
//! process dies.

mod faults;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use izar_common::blob::Store;
use izar_common::chat::Job;
use izar_common::draft::{Draft, DraftModel};
use izar_common::events;
use izar_common::health::{Load, WorkerReport, WorkerState};
use izar_common::id::{Hash, NumericsId};
use izar_common::manifest::Manifest;
use izar_common::prefix::Sketch;
use izar_common::seal::DataKey;
use izar_common::wire::agent::{EngineOptions, Threads, WorkerSpec};
use izar_external::settings::offers;
use izar_kernels::startup::GRAPHS_VARIABLE;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::Options;
use super::crashes::{Cause, Crashes};
use super::files::{self, Files, Sources, damaged};
use super::graphs::Graphs;
use super::jobs::Jobs;
use super::process::{Process, Ready};
use super::tail::Tail;
use crate::backoff::Backoff;
use crate::gpu::Fit;
use crate::threads;

/// Waits before a restart: short after a single crash, long for a worker that keeps crashing.
const RESTART_FIRST: Duration = Duration::from_millis(50);
const RESTART_MOST: Duration = Duration::from_secs(10);

/// A worker that was ready for this long counts as healthy: its next crash starts over with the
/// shortest wait.
const HEALTHY: Duration = Duration::from_secs(60);

/// After this many crashes in a row, none after [`HEALTHY`], a person must look at the worker.
const FAILURES_REPORTED: u32 = 5;

/// Most characters in a report's detail: the reports of 64 workers must fit into a frame of 1 MiB.
const DETAIL: usize = 500;

/// The most fall-backs that are reported for one process, so that they fit into a frame.
const FALL_BACKS: usize = 64;

/// The state and jobs of one worker, as other tasks see them.
pub struct Replica {
    pub spec: WorkerSpec,
    /// The number of engine threads, and the CPUs they are bound to, if any.
    pub threads: Threads,
    pub cpus: Vec<u32>,
    /// The key of an encrypted model. It is kept, so that a restart does not depend on the KMS.
    key: OnceLock<DataKey>,
    draft_key: OnceLock<DataKey>,
    pub tail: Tail,
    seen: Mutex<Seen>,
    /// Those of the whole agent, because they outlast their workers.
    crashes: Arc<Mutex<Crashes>>,
    /// Notified whenever a new report would differ.
    changed: watch::Sender<()>,
}

#[derive(Clone, PartialEq, Eq)]
struct Status {
    state: WorkerState,
    pid: Option<u32>,
    load: Load,
    restarts: u32,
    numerics: Option<NumericsId>,
    detail: String,
    /// Why its last process ended.
    last_failure: Option<String>,
    /// How much work the health of its GPU allows.
    fit: Fit,
}

struct Seen {
    status: Status,
    /// Set while the worker is ready.
    jobs: Option<Arc<Jobs>>,
    /// The worker's last sketch of its cached prompts.
    sketch: Option<Arc<Sketch>>,
    /// Why its process uses slower kernels.
    fall_backs: Vec<String>,
    /// Its process has failed its probes.
    is_broken: bool,
    /// Ends its process, with a reason.
    restart: Option<oneshot::Sender<String>>,
}

/// Why one run of the worker ended.
enum End {
    Stopped,
    /// The worker failed. `ready` says for how long it had been ready, if at all.
    Failed {
        reason: String,
        ready: Option<Duration>,
    },
}

impl Replica {
    pub fn new(
        spec: WorkerSpec,
        threads: Threads,
        cpus: Vec<u32>,
        fit: Fit,
        crashes: Arc<Mutex<Crashes>>,
        changed: watch::Sender<()>,
    ) -> Self {
        let status = Status {
            state: WorkerState::Fetching,
            pid: None,
            load: Load::default(),
            restarts: 0,
            numerics: None,
            detail: "starting".to_owned(),
            last_failure: None,
            fit,
        };
        Self {
            spec,
            threads,
            cpus,
            key: OnceLock::new(),
            draft_key: OnceLock::new(),
            tail: Tail::default(),
            seen: Mutex::new(Seen {
                status,
                jobs: None,
                sketch: None,
                fall_backs: Vec::new(),
                is_broken: false,
                restart: None,
            }),
            crashes,
            changed,
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen
            .lock()
            .expect("no panic while a worker's state is held")
    }

    /// Changes the status, and notifies the sessions if a report would differ.
    fn note(&self, change: impl FnOnce(&mut Status)) {
        let mut seen = self.seen();
        let before = seen.status.clone();
        change(&mut seen.status);
        // The number of used blocks changes at almost every step. It alone is no reason to report.
        let quiet = Load {
            blocks_used: before.load.blocks_used,
            ..seen.status.load
        };
        if seen.status.detail.len() > DETAIL {
            seen.status.detail = seen.status.detail.chars().take(DETAIL).collect();
        }
        if (Status {
            load: quiet,
            ..seen.status.clone()
        }) != before
        {
            drop(seen);
            self.changed.send_replace(());
        }
    }

    pub fn report(&self) -> WorkerReport {
        let mut status = self.seen().status.clone();
        if status.fit.share == 0 && status.state == WorkerState::Ready {
            (status.state, status.detail) = (WorkerState::Fenced, status.fit.reason);
        }
        // A back-off can be too short for anybody to see its reason.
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
            share: status.fit.share,
        }
    }

    /// A sketch of the prompts in the worker's cache, if it has sent one.
    pub fn sketch(&self) -> Option<Arc<Sketch>> {
        self.seen().sketch.clone()
    }

    /// Why the worker uses slower kernels, if it does.
    pub fn fall_backs(&self) -> Vec<String> {
        self.seen().fall_backs.clone()
    }

    /// Keeps a fall-back for the controllers, which get it with the next report.
    fn note_fall_back(&self, reason: &str) {
        let mut seen = self.seen();
        if seen.fall_backs.len() < FALL_BACKS {
            seen.fall_backs.push(reason.chars().take(DETAIL).collect());
        }
    }

    /// Sets how much work the worker may get. At a share of 0 its jobs fail at once, so that they
    /// continue on another worker.
    pub fn set_fitness(&self, fit: Fit) {
        let mut seen = self.seen();
        if seen.status.fit == fit {
            return;
        }
        if (fit.share == 0) != (seen.status.fit.share == 0) {
            let worker = &self.spec.worker;
            match fit.share {
                0 => {
                    log::warn!(worker:%, reason = fit.reason; "worker fenced");
                    self.crashes().withdraw(worker);
                }
                share => log::info!(worker:%, share; "worker no longer fenced"),
            }
        }
        if let Some(jobs) = &seen.jobs {
            jobs.fence((fit.share == 0).then_some(fit.reason.as_str()));
        }
        seen.status.fit = fit;
        drop(seen);
        self.changed.send_replace(());
    }

    /// The jobs that this one can join, or why the worker cannot take it now.
    pub fn jobs_for(&self, job: &Job) -> Result<Arc<Jobs>, String> {
        if job.revision != self.spec.revision {
            return Err("the worker runs another revision of the model".into());
        }
        let jobs = self.seen().jobs.clone();
        jobs.ok_or_else(|| "the worker is not ready".into())
    }

    /// Returns whether the worker has a job.
    pub fn busy(&self) -> bool {
        self.seen().jobs.as_ref().is_some_and(|jobs| jobs.busy())
    }

    /// Runs the worker until `stop` is cancelled; then no process is left.
    pub async fn run(
        &self,
        options: &Options,
        store: &Store,
        sources: &Sources,
        stop: &CancellationToken,
    ) {
        let worker = &self.spec.worker;
        let (mut backoff, mut failures) = (Backoff::new(RESTART_FIRST, RESTART_MOST), 0u32);
        let mut graphs = Graphs::new(options.card_graphs);
        loop {
            let (reason, ready) = match self.live(options, graphs, store, sources, stop).await {
                End::Stopped => break,
                End::Failed { reason, ready } => (reason, ready),
            };
            graphs = graphs.after(&reason);
            // An attached server refuses connections while it restarts.
            if ready.is_none() && !self.spec.engine.is_attached() {
                self.crashes().failed_to_start(worker);
            }
            if ready.is_some_and(|time| time >= HEALTHY) {
                backoff.reset();
                failures = 0;
            }
            failures = failures.saturating_add(1);
            if failures == FAILURES_REPORTED {
                log::error!(message_id = events::WORKER_FAILS, worker:%, failures, reason; "worker fails again and again");
            }
            self.tail.note(&reason);
            let wait = backoff.wait();
            log::warn!(worker:%, reason, wait_ms = wait.as_millis() as u64; "worker failed and will be started again");
            self.note(|status| {
                *status = Status {
                    state: WorkerState::Backoff,
                    pid: None,
                    load: Load::default(),
                    restarts: status.restarts + 1,
                    numerics: None,
                    last_failure: Some(reason.chars().take(DETAIL).collect()),
                    detail: reason,
                    fit: status.fit.clone(),
                };
            });
            if stop
                .run_until_cancelled(tokio::time::sleep(wait))
                .await
                .is_none()
            {
                break;
            }
        }
        log::info!(worker:%; "worker stopped");
    }

    /// Runs the worker once, from fetching its files to the end of the process.
    async fn live(
        &self,
        options: &Options,
        graphs: Graphs,
        store: &Store,
        sources: &Sources,
        stop: &CancellationToken,
    ) -> End {
        let failed = |reason| End::Failed {
            reason,
            ready: None,
        };
        self.note(|status| status.state = WorkerState::Fetching);
        let external = self.spec.engine.external.as_ref();
        // The settings may have changed since the worker was placed.
        if let Some(Err(why)) = external.map(|external| {
            offers(&options.engines)
                .find(external)
                .and(external.check())
        }) {
            return failed(format!("this agent {why}"));
        }
        let mut manifest = self.spec.manifest.clone();
        if self.spec.engine.is_attached() {
            manifest.files.clear();
        }
        let fetching = self.fetch(&manifest, store, sources);
        let (files, draft) = match stop.run_until_cancelled(fetching).await {
            None => return End::Stopped,
            Some(Err(error)) => return failed(error.to_string()),
            Some(Ok(fetched)) => fetched,
        };
        let mut environment = threads::environment(&self.spec, self.threads, &options.data_dir);
        let has_graphs = if graphs == Graphs::On { "1" } else { "0" };
        environment.push((GRAPHS_VARIABLE, has_graphs.into()));
        let spawned = Process::spawn(
            &options.exe,
            &self.spec.worker,
            options.log_level.as_deref(),
            options.card_timeout,
            environment,
            &self.tail,
            external.map(|external| &options.engines[&external.name]),
        );
        let mut process = match spawned {
            Ok(process) => process,
            Err(error) => {
                return failed(format!("cannot start {}: {error}", options.exe.display()));
            }
        };
        self.note(|status| {
            status.state = WorkerState::Loading;
            status.pid = process.pid();
            status.detail = "loading the model".into();
        });
        let draft_manifest = self.draft_model().map(|(_, manifest)| manifest);
        let manifests: Vec<_> = draft_manifest
            .into_iter()
            .chain([&self.spec.manifest])
            .collect();
        let served = tokio::select! {
            served = stop.run_until_cancelled(self.serve(&mut process, files, draft, graphs)) => served,
            reason = damaged(&manifests, store) => Some((reason, None)),
            reason = self.until_fenced(), if self.spec.engine.group().is_some() => Some((reason, None)),
        };
        // The worker was stopped or has failed. End its jobs before waiting for the process, so
        // that they continue elsewhere without delay.
        let jobs = {
            let mut seen = self.seen();
            seen.sketch = None;
            seen.fall_backs.clear();
            seen.is_broken = false;
            seen.jobs.take()
        };
        if let Some(jobs) = jobs {
            jobs.close("the worker was stopped");
        }
        self.note(|status| {
            (status.state, status.load) = (WorkerState::Backoff, Load::default());
            status.numerics = None;
            status.detail = "ending".into();
        });
        let status = process.end().await;
        match served {
            None => End::Stopped,
            Some((reason, ready)) => End::Failed {
                reason: match status {
                    Some(status) => format!("{reason} ({status})"),
                    None => reason,
                } + &external.map_or_else(String::new, |_| self.tail.last_words()),
                ready,
            },
        }
    }

    /// Fetches the files and the keys of the model and of its draft model.
    async fn fetch(
        &self,
        manifest: &Manifest,
        store: &Store,
        sources: &Sources,
    ) -> Result<(Files, Option<DraftModel>), files::Error> {
        let on_progress = |detail| self.note(|status| status.detail = detail);
        let files = sources.fetch(manifest, store, on_progress).await?;
        if manifest.encryption.is_some() && self.key.get().is_none() {
            drop(self.key.set(sources.key(self.spec.revision).await?));
        }
        let Some((revision, manifest)) = self.draft_model() else {
            return Ok((files, None));
        };
        let draft_files = sources.fetch(manifest, store, on_progress).await?;
        if manifest.encryption.is_some() && self.draft_key.get().is_none() {
            drop(self.draft_key.set(sources.key(revision).await?));
        }
        let draft = DraftModel {
            manifest: manifest.clone(),
            files: draft_files.model,
            key: self.draft_key.get().cloned(),
        };
        Ok((files, Some(draft)))
    }

    fn draft_model(&self) -> Option<(Hash, &Manifest)> {
        match self.spec.engine.draft.as_ref()? {
            Draft::Model { revision, manifest } => Some((*revision, manifest.as_deref()?)),
            Draft::Ngram | Draft::Mtp => None,
        }
    }

    /// Returns when the worker's GPUs are faulty. A part of a replica then ends, which stops all the others.
    async fn until_fenced(&self) -> String {
        let mut changes = self.changed.subscribe();
        while self.seen().status.fit.share > 0 {
            let _ = changes.changed().await;
        }
        self.seen().status.fit.reason.clone()
    }

    /// Loads the model and serves jobs until the worker fails. Returns why it failed, and for how
    /// long it had been ready.
    async fn serve(
        &self,
        process: &mut Process,
        files: Files,
        draft: Option<DraftModel>,
        graphs: Graphs,
    ) -> (String, Option<Duration>) {
        let worker = &self.spec.worker;
        let begun = Instant::now();
        let engine = EngineOptions {
            threads: self.threads.count,
            ..self.spec.engine.clone()
        };
        if let Some(draft) = draft {
            process.add_draft(draft);
        }
        let Ready {
            numerics,
            mut fall_backs,
            warning,
        } = match process
            .load(
                &self.spec.manifest,
                files,
                self.key.get().cloned(),
                engine,
                self.cpus.clone(),
                |step| {
                    self.tail.note(&step);
                    self.note(|status| status.detail = step);
                },
            )
            .await
        {
            Ok(ready) => ready,
            Err(reason) => return (reason, None),
        };
        if let Some(reason) = graphs.fall_back() {
            log::warn!(worker:%, reason; "the worker falls back to slower kernels");
            fall_backs.push(reason.to_owned());
        }
        for reason in &fall_backs {
            self.note_fall_back(reason);
        }
        self.tail.note("the worker is ready");
        let ready = Instant::now();
        log::info!(worker:%, pid = process.pid(), load_ms = begun.elapsed().as_millis() as u64, numerics:%; "worker ready");
        let jobs = Arc::new(Jobs::new(self.spec.engine.max_batch));
        let (restart, ordered) = oneshot::channel();
        self.crashes().restarted(worker);
        {
            let mut seen = self.seen();
            seen.restart = Some(restart);
            jobs.fence((seen.status.fit.share == 0).then_some(seen.status.fit.reason.as_str()));
            seen.jobs = Some(jobs.clone());
        }
        let warning = warning.map(|reason| format!("warning: {reason}"));
        let remarks: Vec<_> = warning.into_iter().chain(fall_backs).collect();
        self.note(|status| {
            status.state = WorkerState::Ready;
            status.numerics = Some(numerics);
            status.detail = remarks.join("; ");
        });
        let load = |load| self.note(|status| status.load = load);
        let hold = |sketch| {
            self.seen().sketch = Some(Arc::new(sketch));
            self.changed.send_replace(());
        };
        let fall_back = |reason: String| {
            self.note_fall_back(&reason);
            // Its kernels are no longer those of the id that it has reported.
            self.note(|status| status.numerics = Some(NumericsId::SEVERAL));
            self.note(|status| match status.detail.is_empty() {
                true => status.detail = reason,
                false => status.detail += &format!("; {reason}"),
            })
        };
        let load_time = ready - begun;
        let (reason, cause) = tokio::select! {
            ended = process.carry(&jobs, load, hold, fall_back) => ended,
            reason = self.examine(&jobs, load_time) => (reason, Cause::Ended),
            Ok(reason) = ordered => (reason, Cause::Ended),
        };
        jobs.suspend(Some(&reason));
        jobs.evict(&reason, |present| self.record(cause, present, load_time));
        jobs.close(&reason);
        (reason, Some(ready.elapsed()))
    }
}
