//! The steps in which a worker starts on a card: their deadlines, and what the worker tells about them.
//!
//! A call into a card's driver cannot be cancelled, so another thread watches each step. The cards
//! belong to the whole process, and so does the listener: the agent's socket in a worker, the report
//! in a probe, and otherwise standard error.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use izar_common::wire::agent::Device;

/// The environment variable with the deadline in seconds. An agent sets it for its workers.
pub const TIMEOUT_VARIABLE: &str = "IZAR_CARD_TIMEOUT_S";

/// The environment variable that turns graphs off with 0. An agent sets it for its workers.
pub const GRAPHS_VARIABLE: &str = "IZAR_CARD_GRAPHS";

/// How the steps begin that replay graphs, and what a worker says of any step that hangs. Its agent looks for these.
pub const TRYING_GRAPHS: &str = "trying a graph with sums";
pub const WARMING_UP: &str = "warming up";
pub const LATE: &str = "did not finish within";

/// Long enough to compile the kernels of a step, and short enough to report a hang within a minute.
const TIMEOUT: Duration = Duration::from_secs(50);

/// The deadlines that can be set, in seconds.
pub const TIMEOUTS_S: std::ops::RangeInclusive<u64> = 1..=86_400;

/// A matrix may take this many deadlines to reach the card: one core converts the largest in minutes.
const TIMEOUTS_PER_MATRIX: u32 = 10;

type Listener = Box<dyn Fn(Event) + Send>;

static LISTENER: Mutex<Option<Listener>> = Mutex::new(None);
static UPLOADS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Began(String),
    Ended(String, Duration),
    /// A fast path has failed its check, and a slower one replaces it.
    FellBack(String),
    /// The model may answer worse than it should. This also happens on a CPU.
    Warning(String),
    /// Some thread may never return. The listener must end the process.
    Failed(String),
}

/// A step, which ends when it is dropped.
pub struct Step {
    name: String,
    begun: Instant,
    _watcher: SyncSender<()>,
}

/// Sends the events of this process to `listener`.
pub fn listen(listener: impl Fn(Event) + Send + 'static) {
    *LISTENER.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(listener));
}

/// The deadline that the environment sets, or the default.
pub fn timeout() -> anyhow::Result<Duration> {
    let Some(text) = std::env::var_os(TIMEOUT_VARIABLE) else {
        return Ok(TIMEOUT);
    };
    match text.to_string_lossy().parse() {
        Ok(seconds) if TIMEOUTS_S.contains(&seconds) => Ok(Duration::from_secs(seconds)),
        _ => anyhow::bail!(
            "{TIMEOUT_VARIABLE}: {text:?} is not a number of seconds from 1 to {}",
            TIMEOUTS_S.end()
        ),
    }
}

/// Whether the environment allows graphs.
pub fn allows_graphs() -> anyhow::Result<bool> {
    match std::env::var_os(GRAPHS_VARIABLE) {
        Some(text) if text == "0" => Ok(false),
        Some(text) if text != "1" => {
            anyhow::bail!("{GRAPHS_VARIABLE}: {text:?} is neither 0 nor 1")
        }
        _ => Ok(true),
    }
}

/// Begins a step. A CPU has none.
#[must_use]
pub fn step(device: Device, action: &str) -> Option<Step> {
    begin(device, action, 1, || 0)
}

/// Begins the step that reads the weights. It may go on for as long as [`uploaded`] is called.
#[must_use]
pub fn reading_weights(device: Device) -> Option<Step> {
    let uploads = || UPLOADS.load(Relaxed);
    begin(device, "reading the weights", TIMEOUTS_PER_MATRIX, uploads)
}

/// Notes that some weights have reached a card.
pub fn uploaded() {
    UPLOADS.fetch_add(1, Relaxed);
}

pub fn report(event: Event) {
    let listener = LISTENER.lock().unwrap_or_else(PoisonError::into_inner);
    match (&*listener, event) {
        (Some(listener), event) => listener(event),
        (None, Event::Began(_) | Event::Ended(..)) => {}
        (None, Event::FellBack(reason)) => eprintln!("izar-agent: {reason}"),
        (None, Event::Warning(reason)) => eprintln!("izar-agent: warning: {reason}"),
        (None, Event::Failed(reason)) => {
            eprintln!("izar-agent: {reason}");
            crate::cuda::exit::now(1);
        }
    }
}

fn begin(device: Device, action: &str, timeouts: u32, progress: fn() -> u64) -> Option<Step> {
    let limit = match device {
        Device::Cpu => return None,
        // `main` has refused a variable that is not valid.
        Device::Cuda(_) | Device::AnyCuda => timeout().unwrap_or(TIMEOUT) * timeouts,
        // Lavapipe can take minutes for anything.
        Device::Wgpu => Duration::MAX,
    };
    let name = format!("{device}: {action}");
    report(Event::Began(name.clone()));
    let late = format!(
        "{name} {LATE} {} s; look for a fault with `nvidia-smi`, or raise \
         engine.card_timeout_s ({TIMEOUT_VARIABLE})",
        limit.as_secs()
    );
    let (watcher, ended) = sync_channel(0);
    std::thread::spawn(move || {
        let mut seen = progress();
        while ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            if std::mem::replace(&mut seen, progress()) == seen {
                return report(Event::Failed(late));
            }
        }
    });
    Some(Step {
        name,
        begun: Instant::now(),
        _watcher: watcher,
    })
}

impl Drop for Step {
    fn drop(&mut self) {
        let name = std::mem::take(&mut self.name);
        report(Event::Ended(name, self.begun.elapsed()));
    }
}
