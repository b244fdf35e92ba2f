//! The health of this server's GPUs: reads it, judges it, reports it, and limits the workers
//! accordingly.
//!
//! Calls to NVML, the driver's library, may hang forever on a broken GPU. So they run on threads of
//! their own, which nothing waits for (`nvml`): one reads all GPUs every second, and one waits for
//! Xids, the driver's error events. A third follows the kernel's log (`kernel`).
//!
//! Pure functions judge the results. `verdict` turns readings and Xids into findings, by the tables
//! in `limits` and `xid`. `life` turns findings into states. `judge` keeps everything that is
//! known, and `fitness` derives how much work each worker may get. A server without NVML counts as
//! one without GPUs. Nothing here resets a GPU or restarts a server; `repair` makes the threads
//! release NVML while that happens.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::health::Generation;
use izar_common::health::gpu::{Health, Hold, Mode, State};
use izar_common::tasks;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub mod counters;
pub mod fitness;
pub mod judge;
pub mod kernel;
pub mod life;
pub mod limits;
mod nvml;
mod owners;
mod repair;
pub mod verdict;
pub mod xid;

pub use fitness::{Fit, Fitness};
use judge::{Identity, Judge, LogEntry, Terms};

/// How long NVML waits for an event before the call is repeated.
const EVENT_WAIT_MS: u32 = 1_000;

/// How often to check for calls that hang.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// How often the position in the kernel's log is saved.
const MARK_EVERY: Duration = Duration::from_secs(10);

/// Wait before opening NVML, its events or the kernel's log again.
const RETRY: Duration = Duration::from_secs(10);

/// The kernel's id for the current boot of the server.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The socket of the repair helper, on which systemd listens.
pub const HELPER: &str = "/run/izar/gpu.sock";

/// Which workers a GPU's health affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Guards {
    /// The workers that compute on it.
    #[default]
    Own,
    /// Every worker of the server: one unhealthy card takes the whole server out of use.
    All,
}

/// The `[gpu]` section of the agent's configuration.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The path of NVML. Default: the system's `libnvidia-ml.so.1`. Without it the server counts as
    /// one without GPUs.
    #[schemars(extend("format" = "path"))]
    pub nvml: Option<PathBuf>,
    /// How many GPUs the server must have; with fewer it gets no work. At most 64. Default: any
    /// number is accepted.
    pub expected: Option<u32>,
    /// `observe`: health is only reported. `advise` (default): unhealthy GPUs get no work. `act`:
    /// in addition, the agent resets GPUs or restarts the server when the leader orders it.
    pub mode: Mode,
    /// The socket of the repair helper (`izar-gpu.socket`). Default: `/run/izar/gpu.sock`.
    #[schemars(extend("format" = "path"))]
    pub helper: Option<PathBuf>,
    /// The program that tests a GPU after a repair, called as `PROGRAM probe --device cuda:0`.
    /// Default: this program.
    #[schemars(extend("format" = "path"))]
    pub probe: Option<PathBuf>,
    /// `own` (default): a GPU's health affects the workers on it. `all`: it affects every worker of
    /// the server.
    pub guards: Guards,
    /// Limits that degrade a GPU, and how long it is then watched, if they differ from the
    /// defaults.
    pub limits: limits::Limits,
    /// The file with the kernel's messages. Default: the journal, through `journalctl`. Use
    /// `/dev/kmsg` where there is no journal.
    #[schemars(extend("format" = "path"))]
    pub kernel_log: Option<PathBuf>,
}

/// Counts the GPUs; 0 without NVML. May hang forever on a broken GPU.
pub fn count(settings: &Settings) -> Result<u32, String> {
    match nvml::open(settings.nvml.as_deref()) {
        Ok(nvml) => nvml
            .device_count()
            .map_err(|error| format!("count the GPUs: {error}")),
        Err(nvml::Error::Absent(_)) => Ok(0),
        Err(nvml::Error::Broken(reason)) => Err(reason),
    }
}

/// A handle to the GPU monitoring, cheap to clone.
#[derive(Clone)]
pub struct Gpus {
    inner: Arc<Inner>,
}

struct Inner {
    judge: Mutex<Judge>,
    guards: Guards,
    /// Those of attached engines, whose processes cannot be told from strangers.
    attached_cards: BTreeSet<u32>,
    begun: Instant,
    health: watch::Sender<Arc<Health>>,
    /// The child process that reads the journal, while it runs.
    follower: Mutex<Option<Child>>,
    mark: kernel::Mark,
    doors: repair::Doors,
    /// Wakes the reader after an event. Only a reading shows what exactly happened: remapped rows,
    /// memory errors, or the recovery action that the driver asks for.
    bell: Bell,
    stop: CancellationToken,
}

impl Gpus {
    /// Starts the monitoring threads. The position in the kernel's log is saved in `data_dir`.
    pub fn start(settings: Settings, attached_cards: BTreeSet<u32>, data_dir: &Path) -> Self {
        let boot = std::fs::read_to_string(BOOT_ID)
            .map(|id| id.trim().to_owned())
            .unwrap_or_default();
        let terms = Terms {
            mode: settings.mode,
            guards: settings.guards,
            expected: settings.expected,
            boot: boot.clone(),
            limits: settings.limits.clone(),
        };
        let judge = Judge::new(terms);
        let health = watch::Sender::new(Arc::new(judge.health(0)));
        let inner = Arc::new(Inner {
            judge: Mutex::new(judge),
            guards: settings.guards,
            attached_cards,
            begun: Instant::now(),
            health,
            follower: Mutex::default(),
            mark: kernel::Mark::at(data_dir, boot),
            doors: repair::Doors::default(),
            bell: Bell::default(),
            stop: CancellationToken::new(),
        });
        let reader = inner.clone();
        tasks::thread("gpu-reader", move || read(&reader, settings)).expect("a thread starts");
        tokio::spawn(tasks::vital("gpu-health", look(inner.clone())));
        Self { inner }
    }

    /// The current health.
    pub fn health(&self) -> Arc<Health> {
        self.inner.health.borrow().clone()
    }

    /// Watches the health.
    pub fn changes(&self) -> watch::Receiver<Arc<Health>> {
        self.inner.health.subscribe()
    }

    /// What the current health means for the workers.
    pub fn fitness(&self) -> Fitness {
        Fitness::new(self.health(), self.inner.guards)
    }

    /// Takes the controllers' holds on GPUs. Must be called before the assignment that contains
    /// them takes effect.
    pub fn hold(&self, generation: Generation, holds: &[Hold]) {
        self.inner
            .judge(|judge, now, wall| judge.hold(generation, holds, now, wall));
    }

    /// Tells the threads to end. One that hangs in NVML ends only with the process.
    pub fn stop(&self) {
        self.inner.stop.cancel();
        self.inner.bell.ring();
        self.inner.unfollow();
    }
}

/// Wakes the thread that waits, or the next one that will wait.
#[derive(Debug, Default)]
struct Bell {
    rung: Mutex<bool>,
    heard: Condvar,
}

impl Bell {
    fn ring(&self) {
        *self.rung.lock().expect("no panic while the lock is held") = true;
        self.heard.notify_all();
    }

    /// Waits until it rings, but at most for `time`.
    fn wait(&self, time: Duration) {
        let rung = self.rung.lock().expect("no panic while the lock is held");
        let waited = self.heard.wait_timeout_while(rung, time, |rung| !*rung);
        *waited.expect("no panic while the lock is held").0 = false;
    }
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock().expect("no panic while the lock is held")
    }

    /// Saves that the kernel's log has been read up to now, if it is being read.
    fn mark(&self) {
        let followed = self
            .follower
            .lock()
            .expect("no panic while the lock is held")
            .is_some();
        if followed && let Err(error) = self.mark.set(wall_ms() / 1_000) {
            log::debug!(error:%; "cannot save the position in the kernel's log");
        }
    }

    /// Ends the child process that reads the journal.
    fn unfollow(&self) {
        let follower = self
            .follower
            .lock()
            .expect("no panic while the lock is held")
            .take();
        if let Some(mut child) = follower {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn now_ms(&self) -> u64 {
        // Starts at 1, so that 0 always means "never".
        1 + self.begun.elapsed().as_millis() as u64
    }

    /// Calls a method of the judge, logs what it reports, and publishes the health if it has
    /// changed.
    fn judge(&self, call: impl FnOnce(&mut Judge, u64, u64) -> Vec<LogEntry>) {
        let mut judge = self.lock();
        let now = self.now_ms();
        let entries = call(&mut judge, now, wall_ms());
        let health = judge.health(now);
        if health.fault != self.health.borrow().fault {
            match health.fault.as_str() {
                "" => log::info!(gpus = health.gpus.len(); "the server's GPUs are in order"),
                fault => {
                    log::warn!(message_id = events::GPU_SERVER_FAULT, fault; "the server's GPUs are not in order")
                }
            }
        }
        self.health.send_if_modified(|current| {
            let other = **current != health;
            if other {
                *current = Arc::new(health);
            }
            other
        });
        drop(judge);
        for LogEntry {
            gpu,
            index,
            moved,
            reason,
        } in entries
        {
            match moved {
                Some((
                    from,
                    to @ (State::Healthy | State::Probation | State::Resetting | State::Rebooting),
                )) => {
                    log::info!(gpu:%, index, from:%, to:%, reason; "a GPU's state changed");
                }
                Some((from, to @ (State::Degraded | State::Unknown))) => {
                    log::warn!(gpu:%, index, from:%, to:%, reason; "a GPU's state changed for the worse")
                }
                Some((from, to)) => {
                    log::warn!(message_id = events::GPU_STOPPED, gpu:%, index, from:%, to:%, reason; "a GPU's state changed for the worse")
                }
                None => log::warn!(gpu:%, index, reason; "the GPU driver reported an error"),
            }
        }
    }
}

/// Publishes the health regularly, because a call that hangs changes it without any event.
async fn look(inner: Arc<Inner>) {
    while inner
        .stop
        .run_until_cancelled(tokio::time::sleep(CHECK_EVERY))
        .await
        .is_some()
    {
        inner.judge(|_, _, _| Vec::new());
    }
}

/// Waits for `time`. Returns false if the agent is stopping.
fn pause(inner: &Inner, time: Duration) -> bool {
    let until = Instant::now() + time;
    while Instant::now() < until && !inner.stop.is_cancelled() {
        thread::sleep(CHECK_EVERY.min(until - Instant::now()));
    }
    !inner.stop.is_cancelled()
}

/// The reader's thread: opens NVML, starts the other threads, and reads all GPUs until the agent
/// stops. Releases NVML while the doors are closed.
fn read(inner: &Arc<Inner>, settings: Settings) {
    let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    let (mut begun, mut marked) = (false, Instant::now());
    while !inner.stop.is_cancelled() {
        let Some(inside) = inner.doors.enter() else {
            pause(inner, CHECK_EVERY);
            continue;
        };
        call_begins(inner);
        match nvml::open(settings.nvml.as_deref()) {
            Ok(nvml) => {
                let driver = nvml::driver(&nvml);
                inner.judge(|judge, _, _| {
                    judge.opened(driver);
                    Vec::new()
                });
                let mut library = nvml::Library::new(nvml, settings.nvml.as_deref());
                while !inner.doors.are_closed() {
                    read_once(inner, &mut library, visible.as_deref());
                    // The others start after the first reading, because their events name GPUs that
                    // must be known.
                    if !std::mem::replace(&mut begun, true) {
                        start_others(inner, &settings);
                    }
                    if marked.elapsed() >= MARK_EVERY {
                        inner.mark();
                        marked = Instant::now();
                    }
                    thread::sleep(Duration::from_millis(limits::READ_AGAIN_MS));
                    inner.bell.wait(Duration::from_millis(
                        limits::READ_EVERY_MS - limits::READ_AGAIN_MS,
                    ));
                    if inner.stop.is_cancelled() {
                        return;
                    }
                }
            }
            Err(error) => {
                drop(inside);
                // If NVML has worked before, it is not absent: the driver is being reloaded or was
                // removed.
                let absent = matches!(error, nvml::Error::Absent(_)) && !begun;
                inner.judge(|judge, now, _| {
                    judge.call_returns(now);
                    if absent {
                        judge.absent()
                    } else {
                        judge.broken(error.to_string())
                    }
                    Vec::new()
                });
                // The driver may still be loading after a boot, or be installed later.
                if !pause(inner, RETRY) {
                    return;
                }
            }
        }
    }
}

/// Records that a call to NVML begins.
fn call_begins(inner: &Inner) {
    inner.judge(|judge, now, _| {
        judge.call_begins(now);
        Vec::new()
    });
}

/// Starts the two threads that wait for Xids.
fn start_others(inner: &Arc<Inner>, settings: &Settings) {
    let (others, path) = (inner.clone(), settings.nvml.clone());
    tasks::thread("gpu-events", move || events(&others, path)).expect("a thread starts");
    let (others, path) = (inner.clone(), settings.kernel_log.clone());
    tasks::thread("gpu-kernel", move || follow(&others, path)).expect("a thread starts");
}

/// Reads every GPU once.
fn read_once(inner: &Inner, library: &mut nvml::Library, visible: Option<&str>) {
    call_begins(inner);
    let readings =
        library.read(|card, pid| inner.attached_cards.contains(&card) || owners::is_ours(pid));
    inner.judge(|judge, now, wall| {
        judge.call_returns(now);
        // A reading from before the doors closed is outdated.
        if inner.doors.are_closed() {
            return Vec::new();
        }
        match readings {
            Ok(readings) => {
                let named = readings.into_iter().map(|(who, reading)| {
                    let cuda = fitness::cuda_number(visible, who.index, who.id.as_str());
                    (
                        Identity {
                            id: who.id,
                            index: who.index,
                            cuda,
                            name: who.name,
                            bus: who.bus,
                            nvlink: who.nvlink,
                        },
                        reading,
                    )
                });
                judge.read(named.collect(), now, wall)
            }
            Err(error) => {
                judge.broken(error);
                Vec::new()
            }
        }
    });
}

/// The thread that waits for Xids. It opens NVML for itself, because the reader's calls may hang.
fn events(inner: &Inner, path: Option<PathBuf>) {
    let (mut logged, mut silent) = (false, BTreeSet::new());
    while !inner.stop.is_cancelled() {
        let Some(inside) = inner.doors.enter() else {
            pause(inner, CHECK_EVERY);
            continue;
        };
        let ended = nvml::open(path.as_deref()).map_err(|error| error.to_string()).and_then(|nvml| {
            let events = nvml::Events::of(&nvml)?;
            for (index, reason) in events.silent.iter().filter(|(index, _)| silent.insert(*index)) {
                log::warn!(index, reason; "a GPU reports no events; relying on its readings and the kernel's log");
            }
            while !inner.stop.is_cancelled() && !inner.doors.are_closed() {
                match events.wait(EVENT_WAIT_MS)? {
                    nvml::Happened::Xid { id, code } => {
                        inner.judge(|judge, now, wall| judge.xid(&id, code, now, wall));
                        inner.bell.ring();
                    }
                    nvml::Happened::Lost => {
                        inner.bell.ring();
                        // From now on every wait returns at once.
                        pause(inner, Duration::from_millis(EVENT_WAIT_MS.into()));
                    }
                    nvml::Happened::Other => inner.bell.ring(),
                    nvml::Happened::Nothing => {}
                }
            }
            Ok(())
        });
        drop(inside);
        if inner.doors.are_closed() {
            continue;
        }
        if let Err(reason) = ended
            && !std::mem::replace(&mut logged, true)
        {
            log::info!(reason; "NVML reports no events; reading them from the kernel's log");
        }
        if !pause(inner, RETRY) {
            return;
        }
    }
}

/// The thread that follows the kernel's log. It ends with the process, because a blocking read
/// cannot be cancelled.
fn follow(inner: &Inner, path: Option<PathBuf>) {
    let (mut logged, mut since) = (false, inner.mark.since());
    loop {
        let opened = kernel::Tail::open(path.as_deref(), since);
        let reason = match opened {
            Ok((mut tail, child)) => {
                *inner
                    .follower
                    .lock()
                    .expect("no panic while the lock is held") = child;
                while let Some(line) = tail.next_xid() {
                    inner.judge(|judge, now, wall| match judge.in_slot(&line.bus) {
                        Some(id) => judge.xid(&id, line.code, now, wall),
                        None => Vec::new(),
                    });
                    inner.bell.ring();
                }
                inner.unfollow();
                // Messages that arrive before the log is open again are read then.
                since = kernel::Since::Time(wall_ms() / 1_000 - 1);
                "it ended".to_owned()
            }
            Err(error) => error.to_string(),
        };
        if !std::mem::replace(&mut logged, true) {
            log::info!(reason; "cannot read the kernel's log; relying on NVML");
        }
        if !pause(inner, RETRY) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_before_the_wait_wakes_it_once() {
        let bell = Bell::default();
        bell.ring();
        // This would take an hour if the ring were lost.
        bell.wait(Duration::from_secs(3_600));
        assert!(!*bell.rung.lock().unwrap());
        bell.wait(Duration::from_millis(1));
    }
}
