//! Keeps a list of this controller's damaged and missing data for its alarm, which must not wait for the disk.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use izar_admin_types::storage;
use izar_common::{blob, incidents};
use izar_consensus::raft::RaftHandle;
use izar_consensus::scrub;
use tokio::sync::watch;

const STORAGE_DAMAGE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Missing data is reported after this long without progress. A member that was just restored or replaced lacks data
/// too, until it has fetched it.
const MISSING_STORED_DATA_ALARM_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct StorageDamageMonitor {
    pub raft: RaftHandle,
    pub data_dir: PathBuf,
    pub models: blob::BlobStore,
    pub latest_findings: watch::Sender<Vec<String>>,
}

impl StorageDamageMonitor {
    /// What is damaged now, or else what was repaired lately.
    pub fn findings(&self) -> Vec<String> {
        let found = self.latest_findings.borrow().clone();
        if found.is_empty() {
            return incidents::RECENT_DATA_DAMAGE_INCIDENTS.recent();
        }
        found
    }

    /// Polls for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut last_missing = 0;
        let mut last_progress = Instant::now();
        loop {
            let collecting = scrub::collect_damage(
                self.raft.clone(),
                self.data_dir.clone(),
                self.models.clone(),
            );
            let findings = match collecting.await {
                Ok(damage) => {
                    let missing = damage.missing_texts + damage.missing_segments;
                    if missing == 0 || missing < last_missing {
                        last_progress = Instant::now();
                    }
                    last_missing = missing;
                    describe(
                        damage,
                        last_progress.elapsed() >= MISSING_STORED_DATA_ALARM_DELAY,
                    )
                }
                Err(error) => vec![format!("{error:#}")],
            };
            self.latest_findings.send_replace(findings);
            tokio::time::sleep(STORAGE_DAMAGE_POLL_INTERVAL).await;
        }
    }
}

fn describe(damage: storage::DataDamageReport, is_fetch_stuck: bool) -> Vec<String> {
    let mut findings = damage.scrub.errors;
    findings.extend(
        damage
            .files
            .iter()
            .map(|path| format!("{} is damaged", path.display())),
    );
    if is_fetch_stuck {
        findings.push(format!(
            "stored data is missing (texts: {}, audit segments: {})",
            damage.missing_texts, damage.missing_segments
        ));
    }
    findings
}
