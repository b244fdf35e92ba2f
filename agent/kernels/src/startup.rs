//! The stages in which a worker starts on a GPU: their timeouts, and the events that the worker reports about them.
//!
//! A call into a GPU's driver cannot be cancelled, so a watchdog thread times each stage. The GPUs belong to the whole
//! process, and so does the listener: the agent's socket in a worker, the report in a probe, and otherwise standard
//! error.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use izar_common::wire::agent::ComputeDevice;
use izar_common::wire::worker::CalibrationProgress;

/// The environment variable with the timeout in seconds. An agent sets it for its workers.
pub const STARTUP_STAGE_TIMEOUT_ENV: &str = "IZAR_CARD_TIMEOUT_S";

/// The environment variable that turns CUDA graphs off with 0. An agent sets it for its workers.
pub const CUDA_GRAPHS_ENV_VAR: &str = "IZAR_CARD_GRAPHS";

/// How the names of the stages that replay CUDA graphs begin, and what a worker says of any stage that hangs. Its agent
/// looks for these texts.
pub const GRAPH_CHECK_STAGE_NAME: &str = "trying a graph with sums";
pub const WARMUP_STAGE_NAME: &str = "warming up";
pub const STAGE_TIMEOUT_MESSAGE: &str = "did not finish within";

/// How the name of the stage begins in which GPUs first exchange data. A server's PCIe settings can make it hang.
pub const ALL_REDUCE_CHECK_STAGE_NAME: &str = "checking sums over NCCL";
const ALL_REDUCE_HANG_ADVICE: &str = "PCIe ACS or the IOMMU can block sums between cards: turn them off, or set \
     NCCL_P2P_DISABLE=1 for the agent; otherwise, ";

/// Long enough to compile the kernels of a stage, and short enough to report a hang within a minute.
const DEFAULT_STARTUP_STAGE_TIMEOUT: Duration = Duration::from_secs(50);

/// The timeouts that can be set, in seconds.
pub const STARTUP_TIMEOUT_RANGE_S: std::ops::RangeInclusive<u64> = 1..=86_400;

/// A matrix may take this many timeouts to reach the GPU: one core converts the largest in minutes.
const WEIGHT_UPLOAD_TIMEOUT_FACTOR: u32 = 10;

type GpuStartupEventCallback = Box<dyn Fn(ModelStartupEvent) + Send>;

static GPU_STARTUP_LISTENER: Mutex<Option<GpuStartupEventCallback>> = Mutex::new(None);
static WEIGHT_UPLOAD_COUNT: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelStartupEvent {
    Began(String),
    Ended(String, Duration),
    /// The calibration has begun or advanced. It runs on the CPU, before any stage.
    Calibrating(CalibrationProgress),
    /// A fast path has failed its check, and a slower one replaces it.
    FellBack(String),
    /// The model may answer worse or more slowly than it should. This also happens on a CPU.
    Warning(String),
    /// Some thread may never return. The listener must end the process.
    Failed(String),
}

/// A stage of the start, which ends when it is dropped.
pub struct StartupStageGuard {
    name: String,
    begun: Instant,
    _watchdog: SyncSender<()>,
}

/// Sends the events of this process to `listener`.
pub fn set_listener(listener: impl Fn(ModelStartupEvent) + Send + 'static) {
    *GPU_STARTUP_LISTENER
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = Some(Box::new(listener));
}

/// The timeout that the environment sets, or the default.
pub fn timeout() -> anyhow::Result<Duration> {
    let Some(text) = std::env::var_os(STARTUP_STAGE_TIMEOUT_ENV) else {
        return Ok(DEFAULT_STARTUP_STAGE_TIMEOUT);
    };
    match text.to_string_lossy().parse() {
        Ok(seconds) if STARTUP_TIMEOUT_RANGE_S.contains(&seconds) => {
            Ok(Duration::from_secs(seconds))
        }
        _ => anyhow::bail!(
            "{STARTUP_STAGE_TIMEOUT_ENV}: {text:?} is not a number of seconds from 1 to {}",
            STARTUP_TIMEOUT_RANGE_S.end()
        ),
    }
}

/// Whether the environment allows graphs.
pub fn allows_graphs() -> anyhow::Result<bool> {
    match std::env::var_os(CUDA_GRAPHS_ENV_VAR) {
        Some(text) if text == "0" => Ok(false),
        Some(text) if text != "1" => {
            anyhow::bail!("{CUDA_GRAPHS_ENV_VAR}: {text:?} is neither 0 nor 1")
        }
        _ => Ok(true),
    }
}

/// Begins a stage. A CPU has none.
#[must_use]
pub fn begin_stage(device: ComputeDevice, action: &str) -> Option<StartupStageGuard> {
    begin_with_watchdog(device, action, 1, || 0)
}

/// Begins the stage that reads the weights. It may go on for as long as [`record_upload`] is called.
#[must_use]
pub fn begin_reading_weights(device: ComputeDevice) -> Option<StartupStageGuard> {
    let uploads = || WEIGHT_UPLOAD_COUNT.load(Relaxed);
    begin_with_watchdog(
        device,
        "reading the weights",
        WEIGHT_UPLOAD_TIMEOUT_FACTOR,
        uploads,
    )
}

/// Notes that some weights have reached a GPU.
pub fn record_upload() {
    WEIGHT_UPLOAD_COUNT.fetch_add(1, Relaxed);
}

pub fn report(event: ModelStartupEvent) {
    let listener = GPU_STARTUP_LISTENER
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    match (&*listener, event) {
        (Some(listener), event) => listener(event),
        (None, ModelStartupEvent::Began(_) | ModelStartupEvent::Ended(..)) => {}
        (None, ModelStartupEvent::Calibrating(_)) => {}
        (None, ModelStartupEvent::FellBack(reason)) => eprintln!("izar-agent: {reason}"),
        (None, ModelStartupEvent::Warning(reason)) => eprintln!("izar-agent: warning: {reason}"),
        (None, ModelStartupEvent::Failed(reason)) => {
            eprintln!("izar-agent: {reason}");
            crate::cuda::exit::immediately(1);
        }
    }
}

fn begin_with_watchdog(
    device: ComputeDevice,
    action: &str,
    timeout_factor: u32,
    progress: fn() -> u64,
) -> Option<StartupStageGuard> {
    let limit = match device {
        ComputeDevice::Cpu => return None,
        // `main` has refused a variable that is not valid.
        ComputeDevice::Cuda(_) | ComputeDevice::AnyCuda => {
            timeout().unwrap_or(DEFAULT_STARTUP_STAGE_TIMEOUT) * timeout_factor
        }
        // Lavapipe can take minutes for anything.
        ComputeDevice::Wgpu => Duration::MAX,
    };
    let name = format!("{device}: {action}");
    report(ModelStartupEvent::Began(name.clone()));
    let advice = if action.starts_with(ALL_REDUCE_CHECK_STAGE_NAME) {
        ALL_REDUCE_HANG_ADVICE
    } else {
        ""
    };
    let timeout_message = format!(
        "{name} {STAGE_TIMEOUT_MESSAGE} {} s; {advice}look for a fault with `nvidia-smi`, or raise \
         engine.card_timeout_s ({STARTUP_STAGE_TIMEOUT_ENV})",
        limit.as_secs()
    );
    let (watcher, ended) = sync_channel(0);
    std::thread::spawn(move || {
        let mut last_progress = progress();
        while ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            if std::mem::replace(&mut last_progress, progress()) == last_progress {
                let last_kernel = crate::gpu_counters::last_kernel();
                let suffix = last_kernel.map(|kernel| format!("; the last kernel was {kernel}"));
                return report(ModelStartupEvent::Failed(
                    timeout_message + &suffix.unwrap_or_default(),
                ));
            }
        }
    });
    Some(StartupStageGuard {
        name,
        begun: Instant::now(),
        _watchdog: watcher,
    })
}

impl Drop for StartupStageGuard {
    fn drop(&mut self) {
        let name = std::mem::take(&mut self.name);
        report(ModelStartupEvent::Ended(name, self.begun.elapsed()));
    }
}
