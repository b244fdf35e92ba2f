//! Remembers the last order on disk before its repair begins, so that no repair is ever done twice,
//! even if the agent or the server stops in between.
//!
//! One small file, always replaced as a whole. The last order is enough, because their ids only
//! grow. If the file cannot be read, no repair begins: it might be a second time.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::durable::{self, NewFileReadAccess};
use izar_common::health::gpu::GpuRepairOutcome;
use serde::{Deserialize, Serialize};

/// The last order that was begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairJournalEntry {
    pub id: u64,
    /// The server's boot in which it began.
    pub boot: String,
    /// Its outcome and the reason, once it has ended.
    pub ended: Option<(GpuRepairOutcome, String)>,
}

/// Reads and writes the file.
#[derive(Debug)]
pub struct RepairJournal {
    folder: PathBuf,
}

impl RepairJournal {
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    fn path(&self) -> PathBuf {
        self.folder.join("order.json")
    }

    pub fn last_entry(&self) -> anyhow::Result<Option<RepairJournalEntry>> {
        let path = self.path();
        match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .with_context(|| format!("read {}", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Records that a repair begins. When this returns, the record is on disk.
    pub fn record_start(&self, id: u64, boot: &str) -> anyhow::Result<()> {
        self.write(&RepairJournalEntry {
            id,
            boot: boot.to_owned(),
            ended: None,
        })
    }

    /// Records how the repair ended.
    pub fn record_end(
        &self,
        id: u64,
        boot: &str,
        outcome: GpuRepairOutcome,
        reason: &str,
    ) -> anyhow::Result<()> {
        self.write(&RepairJournalEntry {
            id,
            boot: boot.to_owned(),
            ended: Some((outcome, reason.to_owned())),
        })
    }

    fn write(&self, entry: &RepairJournalEntry) -> anyhow::Result<()> {
        let path = self.path();
        let bytes = serde_json::to_vec(entry).context("write an order as JSON")?;
        durable::write(&path, &bytes, NewFileReadAccess::Any)
            .with_context(|| format!("write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_knows_the_last_order() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(RepairJournal::new(dir.path()).last_entry().unwrap(), None);
        RepairJournal::new(dir.path())
            .record_start(7, "b1")
            .unwrap();
        let entry = RepairJournalEntry {
            id: 7,
            boot: "b1".into(),
            ended: None,
        };
        assert_eq!(
            RepairJournal::new(dir.path()).last_entry().unwrap(),
            Some(entry.clone())
        );
        RepairJournal::new(dir.path())
            .record_end(7, "b1", GpuRepairOutcome::Failed, "in use")
            .unwrap();
        let ended = Some((GpuRepairOutcome::Failed, "in use".to_owned()));
        assert_eq!(
            RepairJournal::new(dir.path()).last_entry().unwrap(),
            Some(RepairJournalEntry { ended, ..entry })
        );
    }

    #[test]
    fn a_file_that_cannot_be_read_or_written_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("order.json"), "{\"id\":").unwrap();
        assert!(RepairJournal::new(dir.path()).last_entry().is_err());
        assert!(
            RepairJournal::new(&dir.path().join("nowhere"))
                .record_start(7, "b1")
                .is_err()
        );
    }
}
