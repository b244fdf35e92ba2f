//! Logging for the daemons: one line for each record, with the key-values after the message.
//!
//! Under journald the key-values become journal fields; otherwise lines go to standard error:
//! `2026-11-24T12:00:00.000Z WARN  izar_agent::link report is late agent=a1 late_ms=900`. Line
//! breaks in messages and values are escaped, so that a name from outside cannot forge a record.
//! Callers must never log prompts, answers or keys. An API key that a user typed into a name is
//! redacted here.
//!
//! Whatever reads the log may stall, so a thread of its own writes it, from a bounded queue. Call
//! `log::logger().flush()` before the process ends.

mod journal;
mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use jiff::Timestamp;
use log::kv::{Key, Value, VisitSource};
use log::{Level, LevelFilter, Log, Metadata, Record};
use systemd_journal_logger::{JournalLog, connected_to_journal};

use crate::{secret_scan, tasks};
use journal::OwnedLogRecord;
use queue::LogQueue;

/// Libraries whose records at INFO and below only interest their authors.
const NOISY_LIBRARIES: [&str; 10] = [
    "rustls",
    "quinn",
    "tracing",
    "h2",
    "hyper",
    "mio",
    "tokio_util",
    "raft",
    "tokenizers",
    "cubecl",
];

/// Modules that are never shown. `tracing` turns its spans into records, which mean nothing without
/// their events. CubeCL warns that it has no database, which is intended (`vendor/turso`).
const MUTED_LOG_MODULES: [&str; 2] = ["tracing::span", "cubecl_environment::persistence::storage"];

/// The key-value that names a record's event (see `events`). It becomes a journal field and is left
/// out of lines.
const JOURNAL_MESSAGE_ID_KEY: &str = "message_id";

/// Set for a child whose standard error is a pipe to a parent under journald. Its records go to both.
pub const LOG_TO_JOURNAL_ENV: &str = "IZAR_LOG_TO_JOURNAL";

/// How long a process that ends or panics waits for its last records to be written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static LOG_WARNING_HOOK: OnceLock<fn(&Record<'_>)> = OnceLock::new();
static LOG_QUEUE: LogQueue<QueuedLogOutput> = LogQueue::new();
/// Whether standard error goes through the queue, as the journal's records always do.
static IS_STDERR_QUEUED: AtomicBool = AtomicBool::new(false);

/// Standard error, which never blocks after [`init_daemon`]. Write whole lines: each write is kept or
/// dropped as a whole.
pub struct NonBlockingStderr;

impl io::Write for NonBlockingStderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if IS_STDERR_QUEUED.load(Relaxed) {
            LOG_QUEUE.push(QueuedLogOutput::Text(bytes.to_vec()), bytes.len());
        } else {
            io::stderr().write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        LOG_QUEUE.flush(LOG_FLUSH_TIMEOUT);
        Ok(())
    }
}

/// Like [`init`], and keeps a stalled reader of standard error from blocking records and panics.
pub fn init_daemon(level: Option<&str>) {
    IS_STDERR_QUEUED.store(true, Relaxed);
    init(level);
    std::panic::set_hook(Box::new(print_panic));
}

/// Sends the process's records to the journal or to standard error. Lines are written at once, so a
/// worker that crashes loses none. Its agent always reads them.
///
/// `level`: `off`, `error`, `warn`, `info` (the default), `debug` or `trace`; any other word logs a
/// warning and means `info`. Only the first call has an effect.
pub fn init(level: Option<&str>) {
    let parsed_level = level.map(|text| text.parse::<LevelFilter>().map_err(|_| text));
    let filter = match parsed_level {
        Some(Ok(filter)) => filter,
        Some(Err(_)) | None => LevelFilter::Info,
    };
    let journal = (connected_to_journal() || std::env::var_os(LOG_TO_JOURNAL_ENV).is_some())
        .then(JournalLog::new)
        .and_then(Result::ok);
    let writes_stderr = journal.is_none() || !connected_to_journal();
    if log::set_boxed_logger(Box::new(ProcessLogger {
        filter,
        has_journal: journal.is_some(),
        writes_stderr,
    }))
    .is_ok()
    {
        log::set_max_level(filter);
        if journal.is_some() || IS_STDERR_QUEUED.load(Relaxed) {
            tasks::thread("log", move || write_queued(journal.as_ref()))
                .expect("the system has room for a thread");
        }
    }
    if let Some(Err(text)) = parsed_level {
        log::warn!(level = text; "unknown log level, info is used");
    }
}

/// Passes every warning and error to `hook`, whatever the log's level, because a library may report a failure in no
/// other way. A process that has not called [`init`] stays silent. Only the first hook counts.
pub fn set_warning_hook(hook: fn(&Record<'_>)) {
    LOG_WARNING_HOOK.get_or_init(|| hook);
    init(Some("off"));
    log::set_max_level(log::max_level().max(LevelFilter::Warn));
}

/// Writes a plain line, which is not a log record, to [`NonBlockingStderr`].
pub fn print_line(text: impl Display) {
    let _ = NonBlockingStderr.write_all(format!("{text}\n").as_bytes());
}

/// How many records and lines were dropped because the log was not read.
pub fn dropped_count() -> u64 {
    LOG_QUEUE.dropped()
}

/// Whether this process's standard error is the journal.
pub fn is_under_journald() -> bool {
    connected_to_journal()
}

/// Whether a line of standard error is one of our records, and not the text of a library or a panic.
pub fn is_record(line: &str) -> bool {
    line.split_once(' ')
        .is_some_and(|(time, _)| time.parse::<Timestamp>().is_ok())
}

enum QueuedLogOutput {
    Text(Vec<u8>),
    Record(OwnedLogRecord),
}

struct ProcessLogger {
    filter: LevelFilter,
    has_journal: bool,
    /// Whether records go to standard error.
    writes_stderr: bool,
}

impl Log for ProcessLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_enabled(self.filter, metadata.level(), metadata.target())
    }

    fn log(&self, record: &Record<'_>) {
        if record.level() <= Level::Warn
            && let Some(hook) = LOG_WARNING_HOOK.get()
        {
            hook(record);
        }
        if !self.enabled(record.metadata()) {
            return;
        }
        let line = format_line(crate::clock::wall_ms(), record);
        let redacted = secret_scan::redact(&line);
        if self.has_journal {
            let mut owned = OwnedLogRecord::new(record);
            if redacted != line {
                owned.redact(&redacted);
            }
            LOG_QUEUE.push(QueuedLogOutput::Record(owned), line.len());
        }
        if self.writes_stderr {
            let _ = NonBlockingStderr.write_all(redacted.as_bytes());
        }
    }

    fn flush(&self) {
        LOG_QUEUE.flush(LOG_FLUSH_TIMEOUT);
    }
}

/// Runs for as long as the process does.
fn write_queued(journal: Option<&JournalLog>) {
    loop {
        let dropped = LOG_QUEUE.write_next(|entry| {
            // If logging itself fails, there is nowhere to report it.
            let _ = match entry {
                QueuedLogOutput::Text(bytes) => io::stderr().write_all(&bytes),
                QueuedLogOutput::Record(record) => {
                    journal.map_or(Ok(()), |journal| record.send(journal))
                }
            };
        });
        if dropped > 0 {
            log::warn!(dropped; "log lines were dropped, because the log was not read in time");
        }
    }
}

/// Prints what the standard hook would. It flushes, because the panic may end the process.
fn print_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    print_line(format_args!("thread '{name}' {panic}"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        print_line(backtrace);
    }
    LOG_QUEUE.flush(LOG_FLUSH_TIMEOUT);
}

/// Decides whether a record is shown.
fn is_enabled(filter: LevelFilter, level: Level, target: &str) -> bool {
    let library = target.split(':').next().unwrap_or(target);
    let noisy = NOISY_LIBRARIES
        .iter()
        .any(|name| library == *name || library.starts_with(&format!("{name}_")));
    let is_muted = MUTED_LOG_MODULES
        .iter()
        .any(|module| target.starts_with(module));
    level <= filter && !(noisy && level > Level::Warn) && !is_muted
}

fn format_line(now_ms: u64, record: &Record<'_>) -> String {
    let mut out = String::with_capacity(160);
    let _ = write!(
        out,
        "{} {:<5} {} ",
        format_timestamp(now_ms),
        record.level(),
        record.target()
    );
    push_escaped(&mut out, record.args(), false);
    // The visitor never fails; a value that cannot be formatted is left out.
    let _ = record.key_values().visit(&mut LogFieldFormatter(&mut out));
    out.push('\n');
    out
}

struct LogFieldFormatter<'a>(&'a mut String);

impl<'kvs> VisitSource<'kvs> for LogFieldFormatter<'_> {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), log::kv::Error> {
        if key.as_str() == JOURNAL_MESSAGE_ID_KEY {
            return Ok(());
        }
        self.0.push(' ');
        push_escaped(self.0, &key, false);
        self.0.push('=');
        push_escaped(self.0, &value, true);
        Ok(())
    }
}

/// Appends a text without line breaks. Values that contain blanks are quoted, so that their end is
/// visible.
fn push_escaped(out: &mut String, text: &dyn Display, quote: bool) {
    let start = out.len();
    let _ = write!(out, "{text}");
    let written = &out[start..];
    let control = written.chars().any(char::is_control);
    if control || (quote && (written.is_empty() || written.contains([' ', '"', '=']))) {
        let escaped = format!("{written:?}");
        out.truncate(start);
        // A message is escaped, but not quoted.
        out.push_str(if quote {
            &escaped
        } else {
            &escaped[1..escaped.len() - 1]
        });
    }
}

/// RFC 3339 in UTC with milliseconds.
pub fn format_timestamp(ms: u64) -> String {
    let time = Timestamp::from_millisecond(ms as i64).unwrap_or(Timestamp::MAX);
    format!("{time:.3}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_one_line_whatever_its_values_are() {
        let pairs = [
            ("message_id", crate::events::AGENT_LOST),
            ("agent", "a1"),
            ("reason", "it \"broke\"\nERROR forged"),
            ("empty", ""),
        ];
        let record = Record::builder()
            .level(Level::Warn)
            .target("izar_agent::link")
            .args(format_args!("report is late"))
            .key_values(&pairs)
            .build();
        assert_eq!(
            format_line(1_795_521_600_000, &record),
            "2026-11-24T12:00:00.000Z WARN  izar_agent::link report is late agent=a1 \
             reason=\"it \\\"broke\\\"\\nERROR forged\" empty=\"\"\n"
        );
    }

    #[test]
    fn libraries_only_log_warnings_and_errors() {
        let shown = |level, target| is_enabled(LevelFilter::Debug, level, target);
        assert!(shown(Level::Debug, "crate::quic") && !shown(Level::Trace, "crate::quic"));
        assert!(
            shown(Level::Warn, "quinn_proto::connection")
                && !shown(Level::Info, "quinn_proto::connection")
        );
        assert!(
            !shown(Level::Debug, "rustls::client::hs")
                && !shown(Level::Error, "tracing::span::active")
        );
        assert!(shown(Level::Info, "rafters::mine"));
    }
}
