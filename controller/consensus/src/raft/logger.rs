//! Forwards the log records of raft-rs to `log`.
//!
//! What raft-rs logs as INFO is a detail for an operator, so it becomes DEBUG. The raft loop logs leader changes
//! itself.

use slog::{Drain, KV, Level, Never, OwnedKVList, Record};

/// Creates the logger that `RawNode` needs.
pub fn logger() -> slog::Logger {
    slog::Logger::root(SlogForwarder, slog::o!())
}

struct SlogForwarder;

impl Drain for SlogForwarder {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let level = match record.level() {
            Level::Critical | Level::Error => log::Level::Error,
            Level::Warning | Level::Info => log::Level::Debug,
            Level::Debug | Level::Trace => log::Level::Trace,
        };
        // Trace records contain log entries, which hold the names of users' keys and projects.
        if record.level() == Level::Trace || level > log::max_level() {
            return Ok(());
        }
        let mut fields = SlogFieldWriter(String::new());
        let _ = record.kv().serialize(record, &mut fields);
        let _ = values.serialize(record, &mut fields);
        log::log!(target: "raft", level, "{}{}", record.msg(), fields.0);
        Ok(())
    }
}

/// Fields as text, each as `key=value`.
struct SlogFieldWriter(String);

impl slog::Serializer for SlogFieldWriter {
    fn emit_arguments(&mut self, key: slog::Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        use std::fmt::Write;
        write!(self.0, " {key}={value}").map_err(|_| slog::Error::Other)
    }
}
