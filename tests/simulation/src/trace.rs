//! What happens in one history: its story, the controllers' logs, the counts, and how it ends.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use log::kv::{self, VisitSource};
use serde::{Deserialize, Serialize};

use crate::kernel;

/// The most lines in the story of a failure, and how many of them may be warnings of controllers.
const STORY_LINES: usize = 40;
const WARNING_LINES: usize = 6;

static TRACE: Mutex<Trace> = Mutex::new(Trace {
    shape: String::new(),
    is_verbose: false,
    lines: Vec::new(),
    counts: BTreeMap::new(),
});

/// The result of a history.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Its sites and their sizes.
    pub shape: String,
    /// Equal digests mean that the same threads ran at the same times, and sent and wrote the same bytes.
    pub digest: u64,
    pub simulated_s: u64,
    pub failure: Option<String>,
    pub story: Vec<String>,
    pub counts: BTreeMap<String, u64>,
}

struct Trace {
    shape: String,
    is_verbose: bool,
    lines: Vec<(Kind, String)>,
    counts: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Story,
    Warning,
    Detail,
}

/// Takes the log lines of all controllers.
struct Logger;

/// Writes the key-values of a log line.
struct Fields<'a>(&'a mut String);

/// Begins the trace. From now on, any panic fails the history.
pub fn begin(shape: String, is_verbose: bool) {
    trace().shape = shape;
    trace().is_verbose = is_verbose;
    log::set_logger(&Logger).expect("there is no other logger");
    log::set_max_level(log::LevelFilter::Info);
    std::panic::set_hook(Box::new(|panic| {
        // A panic in the kernel cannot be reported otherwise.
        if kernel::is_entered() {
            return eprintln!("{panic}");
        }
        let machine = kernel::with(|kernel| kernel.here().name.clone());
        fail(format_args!("a thread panicked on {machine:?}: {panic}"))
    }));
}

/// Adds a fault or an operator's step to the story.
pub fn tell(what: impl Display) {
    add(Kind::Story, what);
}

/// Adds a line that only `--verbose` shows.
pub fn note(what: impl Display) {
    add(Kind::Detail, what);
}

/// Counts something that `coverage` lists.
pub fn count(what: &str) {
    let counts = &mut trace().counts;
    match counts.get_mut(what) {
        Some(count) => *count += 1,
        None => drop(counts.insert(what.to_owned(), 1)),
    }
}

/// How often something was counted, or logged by a controller.
pub fn counted(what: &str) -> u64 {
    trace().counts.get(what).copied().unwrap_or(0)
}

/// Ends the history, because a promise is broken.
pub fn fail(why: impl Display) -> ! {
    end(Some(why.to_string()))
}

/// Prints the report, and ends the process.
pub fn end(failure: Option<String>) -> ! {
    let mut trace = trace();
    let mut counts = std::mem::take(&mut trace.counts);
    let digest = kernel::with(|kernel| {
        counts.extend(
            kernel
                .counts
                .iter()
                .map(|(what, count)| (what.to_string(), *count)),
        );
        kernel.digest()
    });
    let report = Report {
        shape: trace.shape.clone(),
        digest,
        simulated_s: kernel::running_time().as_secs(),
        story: trace.story(),
        failure,
        counts,
    };
    // The runner may be gone. A panic would wait for the trace for ever.
    let _ = serde_json::to_writer(std::io::stdout(), &report);
    let _ = std::io::stdout().flush();
    kernel::power_off()
}

fn trace() -> MutexGuard<'static, Trace> {
    TRACE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn add(kind: Kind, what: impl Display) {
    let seconds = kernel::running_time().as_secs_f64();
    let machine = kernel::with(|kernel| kernel.here().name.clone());
    let line = format!("{seconds:8.3} s  {machine:3} {what}");
    trace().lines.push((kind, line));
}

impl Trace {
    fn story(&self) -> Vec<String> {
        let mut warnings = 0;
        let mut is_shown = |kind| {
            warnings += usize::from(kind == Kind::Warning);
            self.is_verbose
                || kind == Kind::Story
                || (kind == Kind::Warning && warnings <= WARNING_LINES)
        };
        let most = if self.is_verbose {
            usize::MAX
        } else {
            STORY_LINES
        };
        let shown = self.lines.iter().rev().filter(|(kind, _)| is_shown(*kind));
        let mut story: Vec<_> = shown.take(most).map(|(_, line)| line.clone()).collect();
        story.reverse();
        story
    }
}

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let mut line = record.args().to_string();
        if record.args().as_str().is_some() {
            count(&line);
        }
        let _ = record.key_values().visit(&mut Fields(&mut line));
        let is_warning = record.level() <= log::Level::Warn;
        let kind = if is_warning {
            Kind::Warning
        } else {
            Kind::Detail
        };
        add(kind, format_args!("{} {line}", record.level()));
    }

    fn flush(&self) {}
}

impl<'kvs> VisitSource<'kvs> for Fields<'_> {
    fn visit_pair(&mut self, key: kv::Key<'kvs>, value: kv::Value<'kvs>) -> Result<(), kv::Error> {
        if key.as_str() != "message_id" {
            write!(self.0, " {key}={value}")?;
        }
        Ok(())
    }
}
