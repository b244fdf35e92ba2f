//! Remembers the last order on disk before its repair begins, so that no repair is ever done twice,
//! even if the agent or the server stops in between.
//!
//! One small file, always replaced as a whole. The last order is enough, because their ids only
//! grow. If the file cannot be read, no repair begins: it might be a second time.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::durable::{self, Readers};
use izar_common::health::gpu::RepairOutcome;
use serde::{Deserialize, Serialize};

/// The last order that was begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: u64,
    /// The server's boot in which it began.
    pub boot: String,
    /// Its outcome and the reason, once it has ended.
    pub ended: Option<(RepairOutcome, String)>,
}

/// Reads and writes the file.
#[derive(Debug)]
pub struct Journal {
    folder: PathBuf,
}

impl Journal {
    pub fn at(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    fn path(&self) -> PathBuf {
        self.folder.join("order.json")
    }

    pub fn last(&self) -> anyhow::Result<Option<Entry>> {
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
    pub fn begin(&self, id: u64, boot: &str) -> anyhow::Result<()> {
        self.write(&Entry {
            id,
            boot: boot.to_owned(),
            ended: None,
        })
    }

    /// Records how the repair ended.
    pub fn end(
        &self,
        id: u64,
        boot: &str,
        outcome: RepairOutcome,
        reason: &str,
    ) -> anyhow::Result<()> {
        self.write(&Entry {
            id,
            boot: boot.to_owned(),
            ended: Some((outcome, reason.to_owned())),
        })
    }

    fn write(&self, entry: &Entry) -> anyhow::Result<()> {
        let path = self.path();
        let bytes = serde_json::to_vec(entry).context("write an order as JSON")?;
        durable::write(&path, &bytes, Readers::Any)
            .with_context(|| format!("write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_knows_the_last_order() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Journal::at(dir.path()).last().unwrap(), None);
        Journal::at(dir.path()).begin(7, "b1").unwrap();
        let entry = Entry {
            id: 7,
            boot: "b1".into(),
            ended: None,
        };
        assert_eq!(Journal::at(dir.path()).last().unwrap(), Some(entry.clone()));
        Journal::at(dir.path())
            .end(7, "b1", RepairOutcome::Failed, "in use")
            .unwrap();
        let ended = Some((RepairOutcome::Failed, "in use".to_owned()));
        assert_eq!(
            Journal::at(dir.path()).last().unwrap(),
            Some(Entry { ended, ..entry })
        );
    }

    #[test]
    fn a_file_that_cannot_be_read_or_written_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("order.json"), "{\"id\":").unwrap();
        assert!(Journal::at(dir.path()).last().is_err());
        assert!(
            Journal::at(&dir.path().join("nowhere"))
                .begin(7, "b1")
                .is_err()
        );
    }
}
