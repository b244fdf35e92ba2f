//! Reads stored files slowly in the background, to find damage while other nodes still have a copy.
//!
//! This is the schedule, and the pass over a blob store. The result of the last pass is in the data
//! directory, for `izar doctor` and so that a restart does not cause another pass.

use std::io;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::blob::BlobStore;
use crate::clock::wall_ms;
use crate::durable::{self, NewFileReadAccess};
use crate::id::Hash;
use crate::tasks::spawn_blocking;

const SCRUB_REPORT_FILE: &str = "scrub.json";
/// The first pass waits this long after a start, to leave the disk to loading models.
const SCRUB_STARTUP_DELAY: Duration = Duration::from_secs(600);
/// The most errors that a report lists. A failed disk has one for every file.
const MAX_REPORTED_SCRUB_ERRORS: usize = 20;

/// The table `[scrub]` of both daemons.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DiskScrubSettings {
    /// Seconds from the end of one pass to the next. Default 86,400, at least 1.
    pub pause_s: NonZeroU32,
    /// How fast a pass reads at most. Default 32, at least 1.
    pub mib_per_s: NonZeroU32,
}

/// The result of the last pass. Fields may be added.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScrubReport {
    pub models_folder: PathBuf,
    /// In Unix milliseconds; `None` until the first pass has ended.
    pub finished_ms: Option<u64>,
    /// What could not be read, and is not mended automatically.
    pub errors: Vec<String>,
}

impl Default for DiskScrubSettings {
    fn default() -> Self {
        Self {
            pause_s: NonZeroU32::new(86_400).expect("not zero"),
            mib_per_s: NonZeroU32::new(32).expect("not zero"),
        }
    }
}

impl DiskScrubSettings {
    /// Scrubs the model files for ever. `scrub_others` scrubs what else the node stores, and returns its errors.
    /// Cancellation-safe.
    pub async fn run<F: Future<Output = Vec<String>>>(
        self,
        data_dir: PathBuf,
        models: BlobStore,
        scrub_others: impl Fn() -> F,
    ) {
        let dir = data_dir.clone();
        let last = spawn_blocking(move || ScrubReport::read(&dir).unwrap_or_default()).await;
        let mut report = ScrubReport {
            models_folder: std::path::absolute(models.dir()).unwrap_or_default(),
            ..last.unwrap_or_default()
        };
        loop {
            if let Err(error) = report.write(&data_dir).await {
                log::warn!(error:%; "cannot write scrub.json");
            }
            sleep(self.delay_until_next_pass(&report, wall_ms())).await;

            report.errors = scrub_others().await;
            report.errors.extend(self.run_pass(&models).await);
            report.errors.truncate(MAX_REPORTED_SCRUB_ERRORS);
            report.finished_ms = Some(wall_ms());
            for error in &report.errors {
                log::error!(error:%; "the scrub cannot read a stored file; see docs/operating.md#damage");
            }
        }
    }

    /// Hashes every file of a store, which sets damaged ones aside. Returns the errors.
    pub async fn run_pass(self, store: &BlobStore) -> Vec<String> {
        let dir = store.dir().to_owned();
        let listed = spawn_blocking(move || list_hashes(&dir)).await;
        let hashes = match listed.map_err(io::Error::other).flatten() {
            Ok(hashes) => hashes,
            Err(error) => return vec![format!("list {}: {error}", store.dir().display())],
        };
        let mut errors = Vec::new();
        for hash in hashes {
            if let Err(error) = store.rehash(hash, |bytes| self.throttle_delay(bytes)).await {
                errors.push(format!("read {}: {error}", store.path(&hash).display()));
            }
        }
        errors
    }

    /// How long to wait after reading this many bytes.
    pub fn throttle_delay(self, bytes: u64) -> Duration {
        Duration::from_secs(bytes) / (1 << 20) / self.mib_per_s.get()
    }

    fn delay_until_next_pass(self, last: &ScrubReport, now_ms: u64) -> Duration {
        let interval = Duration::from_secs(self.pause_s.get().into());
        let elapsed = Duration::from_millis(now_ms.saturating_sub(last.finished_ms.unwrap_or(0)));
        interval
            .saturating_sub(elapsed)
            .max(SCRUB_STARTUP_DELAY.min(interval))
    }
}

impl ScrubReport {
    /// Reads a node's report. Blocks on the disk.
    pub fn read(data_dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&std::fs::read(
            data_dir.join(SCRUB_REPORT_FILE),
        )?)?)
    }

    async fn write(&self, data_dir: &Path) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        let path = data_dir.join(SCRUB_REPORT_FILE);
        spawn_blocking(move || durable::write(&path, &json, NewFileReadAccess::Any)).await?
    }
}

fn list_hashes(dir: &Path) -> io::Result<Vec<Hash>> {
    let mut hashes = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        hashes.extend(entry?.file_name().to_string_lossy().parse::<Hash>().ok());
    }
    Ok(hashes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_keeps_its_rate_and_its_schedule_across_restarts() {
        let settings = DiskScrubSettings::default();
        assert_eq!(settings.throttle_delay(64 << 20), Duration::from_secs(2));
        let now_ms = 1 << 40;
        let pause_s = |finished_ms| {
            settings
                .delay_until_next_pass(
                    &ScrubReport {
                        finished_ms,
                        ..ScrubReport::default()
                    },
                    now_ms,
                )
                .as_secs()
        };
        assert_eq!(
            [None, Some(now_ms - 400_000), Some(u64::MAX)].map(pause_s),
            [600, 86_000, 86_400]
        );
    }
}
