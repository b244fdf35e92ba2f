//! A record that owns its fields, so that another thread can send it to the journal.

use log::kv::{Key, Value, VisitSource};
use log::{Level, Record};
use systemd_journal_logger::JournalLog;

use super::JOURNAL_MESSAGE_ID_KEY;

pub struct OwnedLogRecord {
    level: Level,
    target: String,
    module: Option<&'static str>,
    file: Option<&'static str>,
    line: Option<u32>,
    message: String,
    fields: Vec<(String, String)>,
}

impl OwnedLogRecord {
    pub fn new(record: &Record<'_>) -> Self {
        let mut owned = Self {
            level: record.level(),
            target: record.target().to_owned(),
            module: record.module_path_static(),
            file: record.file_static(),
            line: record.line(),
            message: record.args().to_string(),
            fields: Vec::new(),
        };
        // The visitor never fails.
        let _ = record.key_values().visit(&mut owned);
        owned
    }

    /// Any field may hold the secret, so the redacted line replaces them all.
    pub fn redact(&mut self, line: &str) {
        self.message = line.trim_end().to_owned();
        self.fields.retain(|(key, _)| key == JOURNAL_MESSAGE_ID_KEY);
    }

    /// Blocks while journald does not read.
    pub fn send(&self, journal: &JournalLog) -> std::io::Result<()> {
        journal.journal_send(
            &Record::builder()
                .level(self.level)
                .target(&self.target)
                .module_path_static(self.module)
                .file_static(self.file)
                .line(self.line)
                .args(format_args!("{}", self.message))
                .key_values(&self.fields)
                .build(),
        )
    }
}

impl<'kvs> VisitSource<'kvs> for OwnedLogRecord {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), log::kv::Error> {
        self.fields.push((key.to_string(), value.to_string()));
        Ok(())
    }
}
