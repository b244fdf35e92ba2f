//! Monitors the health of this server's GPUs: reads it, evaluates it, reports it, and limits the workers accordingly.
//!
//! Calls to NVML, the driver's library, may hang forever on a broken GPU. So they run on threads of their own, which
//! nothing waits for (`nvml`): one reads all GPUs every second, and one waits for Xids, the driver's error events. A
//! third follows the kernel's log (`kernel_log`).
//!
//! Pure functions evaluate the results. `fault_rules` turns readings and Xids into findings, by the tables in `limits`
//! and `xid`. `state_machine` turns findings into states. `health_tracker` keeps everything that is known, and
//! `work_share` derives how much work each worker may get. A server without NVML counts as one without GPUs. Nothing
//! here resets a GPU or restarts a server; `repair` makes the threads release NVML while that happens.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::health::AssignmentGeneration;
use izar_common::health::gpu::{GpuHealthHold, GpuState, ServerGpuHealth, UnhealthyGpuPolicy};
use izar_common::tasks;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub mod counters;
pub mod fault_rules;
pub mod health_tracker;
pub mod kernel_log;
pub mod limits;
mod nvml;
mod owners;
mod repair;
pub mod state_machine;
pub mod work_share;
pub mod xid;

use health_tracker::{
    GpuHealthChangeNotice, GpuHealthTracker, GpuIdentity, GpuStateTransition, GpuTrackerConfig,
};
pub use work_share::{HealthBasedWorkShareRule, WorkerWorkShare};

/// How long NVML waits for an event before the call is repeated.
const NVML_EVENT_WAIT_MS: u32 = 1_000;

/// How often to check for calls that hang.
const NVML_HANG_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the position in the kernel's log is saved.
const KERNEL_LOG_CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Wait before opening NVML, its events or the kernel's log again.
const GPU_MONITOR_REOPEN_BACKOFF: Duration = Duration::from_secs(10);

/// The kernel's id for the current boot of the server.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// The socket of the repair helper, on which systemd listens.
pub const REPAIR_HELPER_SOCKET: &str = "/run/izar/gpu.sock";

/// Which workers a GPU's health affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GpuFaultWorkerScope {
    /// The workers that compute on it.
    #[default]
    Own,
    /// Every worker of the server: one unhealthy card takes the whole server out of use.
    All,
}

/// The `[gpu]` section of the agent's configuration.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GpuSettings {
    /// The path of NVML. Default: the system's `libnvidia-ml.so.1`. Without it the server counts as
    /// one without GPUs.
    #[schemars(extend("format" = "path"))]
    pub nvml: Option<PathBuf>,
    /// How many GPUs the server must have; with fewer it gets no work. At most 64. Default: any
    /// number is accepted.
    pub expected: Option<u32>,
    /// `observe`: health is only reported. `advise` (default): unhealthy GPUs get no work. `act`:
    /// in addition, the agent resets GPUs or restarts the server when the leader orders it.
    pub mode: UnhealthyGpuPolicy,
    /// The socket of the repair helper (`izar-gpu.socket`). Default: `/run/izar/gpu.sock`.
    #[schemars(extend("format" = "path"))]
    pub helper: Option<PathBuf>,
    /// The program that tests a GPU after a repair, called as `PROGRAM probe --device cuda:0`.
    /// Default: this program.
    #[schemars(extend("format" = "path"))]
    pub probe: Option<PathBuf>,
    /// `own` (default): a GPU's health affects the workers on it. `all`: it affects every worker of
    /// the server.
    pub guards: GpuFaultWorkerScope,
    /// Limits that degrade a GPU, and how long it is then watched, if they differ from the
    /// defaults.
    pub limits: limits::GpuHealthLimits,
    /// The file with the kernel's messages. Default: the journal, through `journalctl`. Use
    /// `/dev/kmsg` where there is no journal.
    #[schemars(extend("format" = "path"))]
    pub kernel_log: Option<PathBuf>,
}

/// Counts the GPUs; 0 without NVML. May hang forever on a broken GPU.
pub fn count(settings: &GpuSettings) -> Result<u32, String> {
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
pub struct GpuMonitor {
    shared: Arc<GpuMonitorShared>,
}

struct GpuMonitorShared {
    tracker: Mutex<GpuHealthTracker>,
    fault_scope: GpuFaultWorkerScope,
    /// The GPUs of attached engines, whose processes cannot be distinguished from foreign ones.
    attached_gpus: BTreeSet<u32>,
    started: Instant,
    health: watch::Sender<Arc<ServerGpuHealth>>,
    /// The child process that reads the journal, while it runs.
    journal_process: Mutex<Option<Child>>,
    log_cursor: kernel_log::KernelLogCursor,
    nvml_gate: repair::NvmlGate,
    /// Wakes the reader after an event. Only a reading shows what exactly happened: remapped rows,
    /// memory errors, or the recovery action that the driver asks for.
    reader_wakeup: GpuReaderWakeup,
    stop: CancellationToken,
}

impl GpuMonitor {
    /// Starts the monitoring threads. The position in the kernel's log is saved in `data_dir`.
    pub fn start(settings: GpuSettings, attached_gpus: BTreeSet<u32>, data_dir: &Path) -> Self {
        let boot_id = std::fs::read_to_string(BOOT_ID_PATH)
            .map(|id| id.trim().to_owned())
            .unwrap_or_default();
        let config = GpuTrackerConfig {
            mode: settings.mode,
            fault_scope: settings.guards,
            expected_gpus: settings.expected,
            boot_id: boot_id.clone(),
            limits: settings.limits.clone(),
        };
        let tracker = GpuHealthTracker::new(config);
        let health = watch::Sender::new(Arc::new(tracker.health(0)));
        let shared = Arc::new(GpuMonitorShared {
            tracker: Mutex::new(tracker),
            fault_scope: settings.guards,
            attached_gpus,
            started: Instant::now(),
            health,
            journal_process: Mutex::default(),
            log_cursor: kernel_log::KernelLogCursor::new(data_dir, boot_id),
            nvml_gate: repair::NvmlGate::default(),
            reader_wakeup: GpuReaderWakeup::default(),
            stop: CancellationToken::new(),
        });
        let reader = shared.clone();
        tasks::thread("gpu-reader", move || run_reader(&reader, settings))
            .expect("a thread starts");
        tokio::spawn(tasks::process_critical(
            "gpu-health",
            publish_health_periodically(shared.clone()),
        ));
        Self { shared }
    }

    /// The current health.
    pub fn health(&self) -> Arc<ServerGpuHealth> {
        self.shared.health.borrow().clone()
    }

    /// Watches the health.
    pub fn changes(&self) -> watch::Receiver<Arc<ServerGpuHealth>> {
        self.shared.health.subscribe()
    }

    /// What the current health means for the workers.
    pub fn work_share_policy(&self) -> HealthBasedWorkShareRule {
        HealthBasedWorkShareRule::new(self.health(), self.shared.fault_scope)
    }

    /// Applies the controllers' restrictions on GPUs. Must be called before the assignment that contains them takes
    /// effect.
    pub fn apply_restrictions(
        &self,
        generation: AssignmentGeneration,
        restrictions: &[GpuHealthHold],
    ) {
        self.shared.update_tracker(|tracker, now, wall| {
            tracker.apply_restrictions(generation, restrictions, now, wall)
        });
    }

    /// Tells the threads to end. One that hangs in NVML ends only with the process.
    pub fn stop(&self) {
        self.shared.stop.cancel();
        self.shared.reader_wakeup.notify();
        self.shared.stop_journal_process();
    }
}

/// Wakes the reader's thread now, or at its next wait.
#[derive(Debug, Default)]
struct GpuReaderWakeup {
    is_notified: Mutex<bool>,
    condvar: Condvar,
}

impl GpuReaderWakeup {
    fn notify(&self) {
        *self
            .is_notified
            .lock()
            .expect("no panic while the lock is held") = true;
        self.condvar.notify_all();
    }

    /// Waits for a notification, but at most for `timeout`.
    fn wait(&self, timeout: Duration) {
        let is_notified = self
            .is_notified
            .lock()
            .expect("no panic while the lock is held");
        let waited = self
            .condvar
            .wait_timeout_while(is_notified, timeout, |is_notified| !*is_notified);
        *waited.expect("no panic while the lock is held").0 = false;
    }
}

impl GpuMonitorShared {
    fn lock_tracker(&self) -> MutexGuard<'_, GpuHealthTracker> {
        self.tracker
            .lock()
            .expect("no panic while the lock is held")
    }

    /// Saves that the kernel's log has been read up to now, if it is being read.
    fn save_log_cursor(&self) {
        let is_following = self
            .journal_process
            .lock()
            .expect("no panic while the lock is held")
            .is_some();
        if is_following && let Err(error) = self.log_cursor.save(wall_ms() / 1_000) {
            log::debug!(error:%; "cannot save the position in the kernel's log");
        }
    }

    /// Ends the child process that reads the journal.
    fn stop_journal_process(&self) {
        let process = self
            .journal_process
            .lock()
            .expect("no panic while the lock is held")
            .take();
        if let Some(mut child) = process {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn now_ms(&self) -> u64 {
        // Starts at 1, so that 0 always means "never".
        1 + self.started.elapsed().as_millis() as u64
    }

    /// Calls a method of the health tracker, logs what it reports, and publishes the health if it has changed.
    fn update_tracker(
        &self,
        update: impl FnOnce(&mut GpuHealthTracker, u64, u64) -> Vec<GpuHealthChangeNotice>,
    ) {
        let mut tracker = self.lock_tracker();
        let now = self.now_ms();
        let entries = update(&mut tracker, now, wall_ms());
        let health = tracker.health(now);
        if health.fault != self.health.borrow().fault {
            match health.fault.as_str() {
                "" => log::info!(gpus = health.gpus.len(); "the server's GPUs are in order"),
                fault => {
                    log::warn!(message_id = events::GPU_SERVER_FAULT, fault; "the server's GPUs are not in order")
                }
            }
        }
        self.health.send_if_modified(|current| {
            let has_changed = **current != health;
            if has_changed {
                *current = Arc::new(health);
            }
            has_changed
        });
        drop(tracker);
        for GpuHealthChangeNotice {
            gpu,
            index,
            transition,
            reason,
        } in entries
        {
            let Some(GpuStateTransition { from, to }) = transition else {
                log::warn!(gpu:%, index, reason; "the GPU driver reported an error");
                continue;
            };
            match to {
                GpuState::Healthy
                | GpuState::Probation
                | GpuState::Resetting
                | GpuState::Rebooting => {
                    log::info!(gpu:%, index, from:%, to:%, reason; "a GPU's state changed");
                }
                GpuState::Degraded | GpuState::Unknown => {
                    log::warn!(gpu:%, index, from:%, to:%, reason; "a GPU's state changed for the worse")
                }
                _ => {
                    log::warn!(message_id = events::GPU_STOPPED, gpu:%, index, from:%, to:%, reason; "a GPU's state changed for the worse")
                }
            }
        }
    }
}

/// Publishes the health regularly, because a call that hangs changes it without any event.
async fn publish_health_periodically(shared: Arc<GpuMonitorShared>) {
    while shared
        .stop
        .run_until_cancelled(tokio::time::sleep(NVML_HANG_CHECK_INTERVAL))
        .await
        .is_some()
    {
        shared.update_tracker(|_, _, _| Vec::new());
    }
}

/// Sleeps for `duration`. Returns false if the agent is stopping.
fn sleep_unless_stopped(shared: &GpuMonitorShared, duration: Duration) -> bool {
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline && !shared.stop.is_cancelled() {
        thread::sleep(NVML_HANG_CHECK_INTERVAL.min(deadline - Instant::now()));
    }
    !shared.stop.is_cancelled()
}

/// The reader's thread: opens NVML, starts the other threads, and reads all GPUs until the agent stops. Releases NVML
/// while the gate is closed.
fn run_reader(shared: &Arc<GpuMonitorShared>, settings: GpuSettings) {
    let visible_devices = std::env::var("CUDA_VISIBLE_DEVICES").ok();
    let mut has_started_xid_threads = false;
    let mut cursor_saved_at = Instant::now();
    while !shared.stop.is_cancelled() {
        let Some(permit) = shared.nvml_gate.try_acquire() else {
            sleep_unless_stopped(shared, NVML_HANG_CHECK_INTERVAL);
            continue;
        };
        record_call_start(shared);
        match nvml::open(settings.nvml.as_deref()) {
            Ok(nvml) => {
                let driver = nvml::driver_version(&nvml);
                shared.update_tracker(|tracker, _, _| {
                    tracker.record_nvml_opened(driver);
                    Vec::new()
                });
                let mut library = nvml::NvmlReader::new(nvml, settings.nvml.as_deref());
                while !shared.nvml_gate.is_closed() {
                    read_once(shared, &mut library, visible_devices.as_deref());
                    // The Xid threads start after the first reading, because their events name GPUs that must be known.
                    if !std::mem::replace(&mut has_started_xid_threads, true) {
                        start_xid_threads(shared, &settings);
                    }
                    if cursor_saved_at.elapsed() >= KERNEL_LOG_CURSOR_SAVE_INTERVAL {
                        shared.save_log_cursor();
                        cursor_saved_at = Instant::now();
                    }
                    thread::sleep(Duration::from_millis(limits::MIN_GPU_READ_INTERVAL_MS));
                    shared.reader_wakeup.wait(Duration::from_millis(
                        limits::GPU_READ_INTERVAL_MS - limits::MIN_GPU_READ_INTERVAL_MS,
                    ));
                    if shared.stop.is_cancelled() {
                        return;
                    }
                }
            }
            Err(error) => {
                drop(permit);
                // If NVML has worked before, it is not absent: the driver is being reloaded or was
                // removed.
                let is_absent = matches!(error, nvml::Error::Absent(_)) && !has_started_xid_threads;
                shared.update_tracker(|tracker, now, _| {
                    tracker.record_call_end(now);
                    if is_absent {
                        tracker.record_nvml_absent()
                    } else {
                        tracker.record_nvml_broken(error.to_string())
                    }
                    Vec::new()
                });
                // The driver may still be loading after a boot, or be installed later.
                if !sleep_unless_stopped(shared, GPU_MONITOR_REOPEN_BACKOFF) {
                    return;
                }
            }
        }
    }
}

/// Records that a call to NVML begins.
fn record_call_start(shared: &GpuMonitorShared) {
    shared.update_tracker(|tracker, now, _| {
        tracker.record_call_start(now);
        Vec::new()
    });
}

/// Starts the two threads that wait for Xids.
fn start_xid_threads(shared: &Arc<GpuMonitorShared>, settings: &GpuSettings) {
    let thread_shared = shared.clone();
    let path = settings.nvml.clone();
    tasks::thread("gpu-events", move || {
        watch_nvml_events(&thread_shared, path)
    })
    .expect("a thread starts");
    let thread_shared = shared.clone();
    let path = settings.kernel_log.clone();
    tasks::thread("gpu-kernel", move || {
        follow_kernel_log(&thread_shared, path)
    })
    .expect("a thread starts");
}

/// Reads every GPU once.
fn read_once(
    shared: &GpuMonitorShared,
    library: &mut nvml::NvmlReader,
    visible_devices: Option<&str>,
) {
    record_call_start(shared);
    let readings =
        library.read_all(|gpu, pid| shared.attached_gpus.contains(&gpu) || owners::is_ours(pid));
    shared.update_tracker(|tracker, now, wall| {
        tracker.record_call_end(now);
        // A reading from before the gate closed is outdated.
        if shared.nvml_gate.is_closed() {
            return Vec::new();
        }
        match readings {
            Ok(readings) => {
                let identified = readings.into_iter().map(|(device, reading)| {
                    let cuda_index =
                        work_share::cuda_index(visible_devices, device.index, device.id.as_str());
                    (
                        GpuIdentity {
                            id: device.id,
                            index: device.index,
                            cuda_index,
                            name: device.name,
                            pci_address: device.pci_address,
                            nvlink_peers: device.nvlink_peers,
                        },
                        reading,
                    )
                });
                tracker.handle_readings(identified.collect(), now, wall)
            }
            Err(error) => {
                tracker.record_nvml_broken(error);
                Vec::new()
            }
        }
    });
}

/// The thread that waits for Xids. It opens NVML for itself, because the reader's calls may hang.
fn watch_nvml_events(shared: &GpuMonitorShared, path: Option<PathBuf>) {
    let mut has_logged = false;
    let mut logged_gpus = BTreeSet::new();
    while !shared.stop.is_cancelled() {
        let Some(permit) = shared.nvml_gate.try_acquire() else {
            sleep_unless_stopped(shared, NVML_HANG_CHECK_INTERVAL);
            continue;
        };
        let result = nvml::open(path.as_deref()).map_err(|error| error.to_string()).and_then(|nvml| {
            let events = nvml::NvmlEventListener::register_all(&nvml)?;
            let unlogged = events.unsupported_gpus.iter().filter(|gpu| logged_gpus.insert(gpu.index));
            for nvml::GpuWithoutEventSupport { index, reason } in unlogged {
                log::warn!(index, reason; "a GPU reports no events; relying on its readings and the kernel's log");
            }
            while !shared.stop.is_cancelled() && !shared.nvml_gate.is_closed() {
                match events.wait(NVML_EVENT_WAIT_MS)? {
                    nvml::NvmlEvent::Xid { id, code } => {
                        shared.update_tracker(|tracker, now, wall| tracker.handle_xid(&id, code, now, wall));
                        shared.reader_wakeup.notify();
                    }
                    nvml::NvmlEvent::GpuLost => {
                        shared.reader_wakeup.notify();
                        // From now on every wait returns at once.
                        sleep_unless_stopped(shared, Duration::from_millis(NVML_EVENT_WAIT_MS.into()));
                    }
                    nvml::NvmlEvent::Other => shared.reader_wakeup.notify(),
                    nvml::NvmlEvent::TimedOut => {}
                }
            }
            Ok(())
        });
        drop(permit);
        if shared.nvml_gate.is_closed() {
            continue;
        }
        if let Err(reason) = result
            && !std::mem::replace(&mut has_logged, true)
        {
            log::info!(reason; "NVML reports no events; reading them from the kernel's log");
        }
        if !sleep_unless_stopped(shared, GPU_MONITOR_REOPEN_BACKOFF) {
            return;
        }
    }
}

/// The thread that follows the kernel's log. It ends with the process, because a blocking read
/// cannot be cancelled.
fn follow_kernel_log(shared: &GpuMonitorShared, path: Option<PathBuf>) {
    let mut has_logged = false;
    let mut since = shared.log_cursor.start_position();
    loop {
        let opened = kernel_log::KernelLogReader::open(path.as_deref(), since);
        let reason = match opened {
            Ok((mut reader, child)) => {
                *shared
                    .journal_process
                    .lock()
                    .expect("no panic while the lock is held") = child;
                while let Some(line) = reader.next_xid() {
                    shared.update_tracker(|tracker, now, wall| {
                        match tracker.find_by_pci_slot(&line.pci_slot) {
                            Some(id) => tracker.handle_xid(&id, line.code, now, wall),
                            None => Vec::new(),
                        }
                    });
                    shared.reader_wakeup.notify();
                }
                shared.stop_journal_process();
                // Messages that arrive before the log is open again are read then.
                since = kernel_log::KernelLogStartPosition::Time(wall_ms() / 1_000 - 1);
                "it ended".to_owned()
            }
            Err(error) => error.to_string(),
        };
        if !std::mem::replace(&mut has_logged, true) {
            log::info!(reason; "cannot read the kernel's log; relying on NVML");
        }
        if !sleep_unless_stopped(shared, GPU_MONITOR_REOPEN_BACKOFF) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_before_the_wait_wakes_it_once() {
        let bell = GpuReaderWakeup::default();
        bell.notify();
        // This would take an hour if the ring were lost.
        bell.wait(Duration::from_secs(3_600));
        assert!(!*bell.is_notified.lock().unwrap());
        bell.wait(Duration::from_millis(1));
    }
}
