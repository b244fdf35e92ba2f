//! The workers of this agent: one process per replica in the newest assignment.
//!
//! Every session passes its assignments to `offer`, which keeps the newest. A loop compares it with
//! the running workers and starts or stops replicas, each in its own task. `submit` passes a job to
//! the replica that the scheduler chose.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use izar_common::blob::Store;
use izar_common::chat::Job;
use izar_common::health::{Generation, WorkerReport, WorkerState};
use izar_common::id::{NumericsId, WorkerId};
use izar_common::prefix::Sketch;
use izar_common::tasks;
use izar_common::vitals::Vital;
use izar_common::wire::agent::{Assignment, Device, Threads, WorkerSpec};
use izar_common::wire::external::Offers;
use izar_common::wire::faults::{Faults, Loss, Origin, Remedy};
use izar_external::settings;
use izar_kernels::cpu::{cores, numa};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::binding::{self, Need};
use crate::gpu::{Fit, Gpus};
use crate::reconcile::{Action, reconcile};
use crate::threads::{self, Supply};

pub mod crashes;
pub mod diagnosis;
pub mod disk;
pub mod files;
mod graphs;
mod jobs;
mod process;
mod pulse;
mod replica;
mod support;
pub mod sweep;
mod tail;

use crashes::Crashes;
use files::Sources;
pub use jobs::{Jobs, RunningJob};
pub use pulse::Pulse;
use replica::Replica;
use tail::Tail;

/// Why jobs are refused while the agent stops.
const LEAVING: &str = "the agent is stopping";

/// How often to check whether workers have ended.
const POLL: Duration = Duration::from_millis(20);

/// How long a worker for a card waits for stopped ones, which may hang in the driver.
const ENDING_TIMEOUT: Duration = Duration::from_secs(30);

/// A worker that keeps failing is moved or replaced. The lines of this many stay, to explain why.
const REMOVED_TAILS: usize = 8;

/// How workers are started.
#[derive(Debug, Clone)]
pub struct Options {
    /// This program; a worker runs as `exe worker`.
    pub exe: PathBuf,
    /// Threads per worker; with 0, the workers share the cores.
    pub threads: u32,
    /// CPUs to bind worker threads to; if empty, threads are only bound to NUMA nodes.
    pub cpus: Vec<u32>,
    /// Including hyperthreads.
    pub cores: u32,
    pub gpus: u32,
    /// Where workers claim cores.
    pub data_dir: PathBuf,
    /// How long a card may take for one step.
    pub card_timeout: Duration,
    /// Whether cards may replay steps as graphs.
    pub card_graphs: bool,
    pub log_level: Option<String>,
    pub kernel_report: PathBuf,
    pub engines: BTreeMap<String, settings::Settings>,
}

/// A handle to the workers, cheap to clone.
#[derive(Clone)]
pub struct Workers {
    inner: Arc<Inner>,
}

struct Inner {
    options: Options,
    store: Store,
    sources: Sources,
    assignment: watch::Sender<Option<Assignment>>,
    changed: watch::Sender<()>,
    slots: Mutex<Slots>,
    crashes: Arc<Mutex<Crashes>>,
    /// The agent is stopping and takes no more jobs.
    leaving: AtomicBool,
    /// No worker may run, because GPUs are being repaired.
    paused: watch::Sender<bool>,
    /// Whose health limits the workers' jobs; not set in tests without GPUs.
    gpus: OnceLock<Gpus>,
    stop: CancellationToken,
    reconciler: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Slots {
    running: BTreeMap<WorkerId, Slot>,
    /// Tasks of stopped workers, which may still be ending. A new worker of the same name waits for
    /// the old one.
    ending: BTreeMap<WorkerId, JoinHandle<()>>,
    /// The lines of stopped workers that had failed, oldest first.
    removed: VecDeque<(WorkerId, Tail)>,
}

struct Slot {
    replica: Arc<Replica>,
    stop: CancellationToken,
    task: JoinHandle<()>,
    /// When the worker was last given a job.
    used: Option<Instant>,
}

impl Workers {
    /// Starts without workers; they come with the first assignment.
    pub fn start(options: Options, store: Store, sources: Sources) -> Self {
        let inner = Arc::new(Inner {
            options,
            store,
            sources,
            assignment: watch::Sender::new(None),
            changed: watch::Sender::new(()),
            slots: Mutex::default(),
            crashes: Arc::default(),
            leaving: AtomicBool::new(false),
            paused: watch::Sender::new(false),
            gpus: OnceLock::new(),
            stop: CancellationToken::new(),
            reconciler: Mutex::new(None),
        });
        let task = tokio::spawn(tasks::vital("workers", follow(inner.clone())));
        *inner
            .reconciler
            .lock()
            .expect("no panic while the task is stored") = Some(task);
        Self { inner }
    }

    /// From now on, the health of the GPUs limits how many jobs each worker gets.
    pub fn follow_health(&self, gpus: Gpus) {
        let inner = self.inner.clone();
        if inner.gpus.set(gpus.clone()).is_ok() {
            tokio::spawn(tasks::vital("worker-health", async move {
                let mut changes = gpus.changes();
                let following = async {
                    loop {
                        changes.mark_unchanged();
                        inner.apply_health();
                        if changes.changed().await.is_err() {
                            return;
                        }
                    }
                };
                inner.stop.run_until_cancelled(following).await;
            }));
        }
    }

    /// Adopts an assignment if it is newer than the current one.
    pub fn offer(&self, assignment: Assignment) {
        self.inner.assignment.send_if_modified(|current| {
            let newer = current
                .as_ref()
                .is_none_or(|current| assignment.generation > current.generation);
            if newer {
                *current = Some(assignment);
            }
            newer
        });
    }

    /// The external engines that workers can use.
    pub fn engines(&self) -> Offers {
        settings::offers(&self.inner.options.engines)
    }

    /// Watches the current assignment.
    pub fn assignments(&self) -> watch::Receiver<Option<Assignment>> {
        self.inner.assignment.subscribe()
    }

    /// Returns whether any worker reports that it is ready for jobs.
    pub fn any_ready(&self) -> bool {
        self.inner
            .slots()
            .running
            .values()
            .any(|slot| slot.replica.report().state == WorkerState::Ready)
    }

    /// Stops every worker, regardless of the assignment, and returns when no process is left. Fails
    /// with the workers that do not end within `limit`: a process that hangs inside a driver cannot
    /// be killed. Call [`Workers::resume`] afterwards in either case.
    pub async fn pause(&self, limit: Duration) -> Result<(), Vec<WorkerId>> {
        self.inner.paused.send_replace(true);
        {
            let mut slots = self.inner.slots();
            let running: Vec<WorkerId> = slots.running.keys().cloned().collect();
            running.iter().for_each(|id| slots.retire(id));
        }
        self.report_now();
        self.inner.until_ended(limit).await
    }

    /// Starts the assigned workers again.
    pub fn resume(&self) {
        self.inner.paused.send_replace(false);
    }

    /// The generation of the current assignment; zero before the first.
    pub fn generation(&self) -> Generation {
        self.inner
            .assignment
            .borrow()
            .as_ref()
            .map_or(Generation::default(), |assignment| assignment.generation)
    }

    /// Reports on each worker. While the agent is stopping, no worker is reported as ready, so that
    /// controllers send no more jobs; running jobs continue.
    pub fn report(&self) -> Vec<WorkerReport> {
        let mut reports: Vec<_> = self
            .inner
            .slots()
            .running
            .values()
            .map(|slot| slot.replica.report())
            .collect();
        if self.inner.leaving.load(Relaxed) {
            for report in reports
                .iter_mut()
                .filter(|report| report.state == WorkerState::Ready)
            {
                (report.state, report.detail) = (WorkerState::Backoff, LEAVING.to_owned());
            }
        }
        reports
    }

    /// Refuses new jobs from now on, and tells every controller.
    pub fn leave(&self) {
        self.inner.leaving.store(true, Relaxed);
        self.report_now();
    }

    /// Returns a sketch of the prompts that each worker has cached, if it has sent one.
    pub fn sketches(&self) -> Vec<(WorkerId, Arc<Sketch>)> {
        let slots = self.inner.slots();
        slots
            .running
            .iter()
            .filter_map(|(id, slot)| Some((id.clone(), slot.replica.sketch()?)))
            .collect()
    }

    /// Why each worker uses slower kernels. Most have no reasons.
    pub fn fall_backs(&self) -> BTreeMap<WorkerId, Vec<String>> {
        let slots = self.inner.slots();
        slots
            .running
            .iter()
            .map(|(id, slot)| (id.clone(), slot.replica.fall_backs()))
            .collect()
    }

    /// The threads of the workers that compute on CPUs.
    pub fn threads(&self) -> BTreeMap<WorkerId, Threads> {
        let slots = self.inner.slots();
        slots
            .running
            .iter()
            .filter(|(_, slot)| threads::matter(&slot.replica.spec))
            .map(|(id, slot)| (id.clone(), slot.replica.threads))
            .collect()
    }

    /// The workers that were given a job at or after a time.
    pub fn used_since(&self, time: Instant) -> Vec<WorkerId> {
        let slots = self.inner.slots();
        let used = slots
            .running
            .iter()
            .filter(|(_, slot)| slot.used >= Some(time));
        used.map(|(id, _)| id.clone()).collect()
    }

    /// Changes whenever a new report would differ.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.inner.changed.subscribe()
    }

    /// Passes a job to a worker, or returns why the worker cannot take it now.
    pub fn submit(&self, worker: &WorkerId, job: Job) -> Result<RunningJob, String> {
        let running = self.jobs_for(worker, &job)?.submit(job);
        self.report_now();
        running
    }

    /// The same for a request that is remembered if the worker crashes. Cancellation-safe.
    pub async fn watch(
        &self,
        worker: &WorkerId,
        job: Job,
        origin: Origin,
    ) -> Result<RunningJob, Loss> {
        let jobs = self.jobs_for(worker, &job);
        let jobs = jobs.map_err(|reason| Loss {
            reason,
            crash: None,
        })?;
        let running = jobs.watch(job, origin).await;
        self.report_now();
        running
    }

    fn jobs_for(&self, worker: &WorkerId, job: &Job) -> Result<Arc<Jobs>, String> {
        if self.inner.leaving.load(Relaxed) {
            return Err(LEAVING.to_owned());
        }
        let replica = self.inner.slots().running.get_mut(worker).map(|slot| {
            slot.used = Some(Instant::now());
            slot.replica.clone()
        });
        replica
            .ok_or("the worker is not on this agent")?
            .jobs_for(job)
    }

    /// The recent crashes, and the workers that wait for a restart.
    pub fn faults(&self) -> Faults {
        let slots = self.inner.slots();
        let broken = slots
            .running
            .iter()
            .filter(|(_, slot)| slot.replica.is_broken());
        let broken = broken.map(|(id, _)| id.clone()).collect();
        self.inner
            .crashes()
            .report(broken, std::time::Instant::now())
    }

    /// Carries out a controller's order.
    pub fn remedy(&self, remedy: Remedy) {
        match remedy {
            Remedy::Acquit(request) => self.inner.crashes().acquit(&request),
            Remedy::Restart(order) => {
                if let Some(slot) = self.inner.slots().running.get(&order.worker) {
                    slot.replica.restart(order.0);
                }
            }
        }
        self.report_now();
    }

    /// Returns a worker's numerics id, once the worker has reported it.
    pub fn numerics(&self, worker: &WorkerId) -> Option<NumericsId> {
        self.inner
            .slots()
            .running
            .get(worker)?
            .replica
            .report()
            .numerics
    }

    /// The last lines of a worker's log.
    pub fn last_lines(&self, worker: &WorkerId) -> Vec<String> {
        let slots = self.inner.slots();
        slots
            .running
            .get(worker)
            .map_or_else(Vec::new, |slot| slot.replica.tail.lines())
    }

    /// Returns whether any worker has a job.
    pub fn busy(&self) -> bool {
        self.inner
            .slots()
            .running
            .values()
            .any(|slot| slot.replica.busy())
    }

    /// Makes every session send a report now.
    pub fn report_now(&self) {
        self.inner.changed.send_replace(());
    }

    /// Stops every worker and returns when no process is left.
    pub async fn stop(&self) {
        self.inner.stop.cancel();
        let task = self
            .inner
            .reconciler
            .lock()
            .expect("no panic while the task is stored")
            .take();
        if let Some(task) = task {
            let _ = task.await;
        }
        let slots = std::mem::take(&mut *self.inner.slots());
        for task in slots
            .running
            .into_values()
            .map(|slot| slot.task)
            .chain(slots.ending.into_values())
        {
            let _ = task.await;
        }
    }
}

/// Starts and stops workers to match each new assignment, until the agent stops.
async fn follow(inner: Arc<Inner>) {
    let (mut assignment, mut paused) = (inner.assignment.subscribe(), inner.paused.subscribe());
    let vital = Vital::new("workers");
    loop {
        vital.work();
        paused.mark_unchanged();
        let wanted = assignment.borrow_and_update().clone();
        if let Some(wanted) = wanted {
            inner.apply(&wanted);
        }
        tokio::select! {
            _ = assignment.changed() => {}
            _ = paused.changed() => {}
            () = vital.sign() => {}
            () = inner.stop.cancelled() => return,
        }
    }
}

impl Inner {
    fn crashes(&self) -> MutexGuard<'_, Crashes> {
        self.crashes
            .lock()
            .expect("no panic while the lock is held")
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().expect("no panic while the lock is held")
    }

    /// Waits for the processes of stopped workers. Fails with those that outlast `limit`.
    async fn until_ended(&self, limit: Duration) -> Result<(), Vec<WorkerId>> {
        let until = Instant::now() + limit;
        loop {
            let left: Vec<WorkerId> = {
                let mut slots = self.slots();
                slots.ending.retain(|_, task| !task.is_finished());
                slots.ending.keys().cloned().collect()
            };
            if left.is_empty() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(left);
            }
            sleep(POLL).await;
        }
    }

    /// Applies the health of the GPUs to every worker, and reports the result.
    fn apply_health(&self) {
        if let Some(gpus) = self.gpus.get() {
            let (fitness, slots) = (gpus.fitness(), self.slots());
            for slot in slots.running.values() {
                slot.replica
                    .set_fitness(fitness.of(slot.replica.spec.engine.cards()));
            }
        }
        self.changed.send_replace(());
    }

    fn apply(self: &Arc<Self>, wanted: &Assignment) {
        let mut slots = self.slots();
        slots.ending.retain(|_, task| !task.is_finished());
        // Checked under the lock: `pause` takes the same lock and stops everything started before.
        if *self.paused.borrow() {
            return;
        }
        let actual = slots
            .running
            .iter()
            .map(|(id, slot)| (id.clone(), slot.replica.spec.clone()))
            .collect();
        let actions = reconcile(&wanted.workers, &actual);
        if actions.is_empty() {
            return;
        }
        let Generation {
            incarnation,
            applied,
        } = wanted.generation;
        log::info!(workers = wanted.workers.len(), changes = actions.len(), incarnation, applied; "assignment changed");
        for action in actions {
            match action {
                Action::Stop(id) => slots.retire(&id),
                Action::Replace(spec) => {
                    slots.retire(&spec.worker);
                    self.launch(&mut slots, spec, &wanted.workers);
                }
                Action::Start(spec) => self.launch(&mut slots, spec, &wanted.workers),
            }
        }
        drop(slots);
        self.changed.send_replace(());
    }

    /// Starts a worker's task, which first waits for the end of an older worker of the same name.
    fn launch(self: &Arc<Self>, slots: &mut Slots, spec: WorkerSpec, assigned: &[WorkerSpec]) {
        let id = spec.worker.clone();
        let cores = match &self.options.cpus[..] {
            [] => cores::count(),
            cpus => cores::among(cpus),
        };
        let supply = Supply {
            configured: self.options.threads,
            cores: cores as u32,
            gpus: self.options.gpus,
        };
        let threads = threads::of(&spec, assigned, supply);
        let cpus = self.cpus(slots, &spec, threads);
        if cpus.is_empty() && !self.options.cpus.is_empty() {
            log::warn!(worker:% = id, threads = threads.count; "engine.cpus has too few free CPUs for this worker; its threads are not bound");
        }
        let fit = self
            .gpus
            .get()
            .map_or(Fit::WHOLE, |gpus| gpus.fitness().of(spec.engine.cards()));
        let replica = Arc::new(Replica::new(
            spec,
            threads,
            cpus,
            fit,
            self.crashes.clone(),
            self.changed.clone(),
        ));
        let (stop, before) = (self.stop.child_token(), slots.ending.remove(&id));
        let (inner, own, token) = (self.clone(), replica.clone(), stop.clone());
        let task = tokio::spawn(tasks::indispensable("replica", async move {
            if let Some(before) = before {
                let _ = before.await;
            }
            if own.spec.engine.device.is_cuda() || own.spec.engine.group().is_some() {
                // A stopped worker may still hold its ports, or the card's memory, by which it sizes its cache.
                token
                    .run_until_cancelled(inner.until_ended(ENDING_TIMEOUT))
                    .await;
            }
            own.run(&inner.options, &inner.store, &inner.sources, &token)
                .await;
        }));
        slots.running.insert(
            id,
            Slot {
                replica,
                stop,
                task,
                used: None,
            },
        );
    }

    /// The CPUs for a new worker: some of the configured ones, or else those of its NUMA nodes.
    fn cpus(&self, slots: &Slots, spec: &WorkerSpec, threads: Threads) -> Vec<u32> {
        let need = Need::of(spec, threads.count);
        if threads.shared {
            let nodes = numa::free_nodes(self.options.cores);
            return binding::all_cpus(&nodes, &self.options.cpus, need);
        }
        let running = slots.running.values().map(|slot| &slot.replica);
        let running = running.filter(|other| !other.threads.shared);
        if !self.options.cpus.is_empty() {
            let taken: Vec<u32> = running.flat_map(|other| other.cpus.clone()).collect();
            return binding::own_cpus(&numa::nodes(), &self.options.cpus, &taken, need);
        }
        if spec.engine.device != Device::Cpu || spec.engine.external.is_some() {
            return Vec::new();
        }
        let others: Vec<_> = running
            .map(|other| (Need::of(&other.spec, other.threads.count), &other.cpus[..]))
            .collect();
        binding::shared_cpus(&numa::free_nodes(self.options.cores), &others, need)
    }
}

impl Slots {
    fn retire(&mut self, id: &WorkerId) {
        if let Some(slot) = self.running.remove(id) {
            slot.stop.cancel();
            self.ending.insert(id.clone(), slot.task);
            if slot.replica.report().restarts > 0 || slot.replica.is_broken() {
                if self.removed.len() == REMOVED_TAILS {
                    self.removed.pop_front();
                }
                slot.replica.tail.note("the worker is removed");
                self.removed
                    .push_back((id.clone(), slot.replica.tail.clone()));
            }
        }
    }
}
