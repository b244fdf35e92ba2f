//! Keeps a list of this controller's damage for its alarm, which must not wait for the disk.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use izar_admin_types::storage;
use izar_common::{blob, incidents};
use izar_consensus::raft::Raft;
use izar_consensus::scrub;
use tokio::sync::watch;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A member that was just restored or replaced lacks data too, until it has fetched it.
const FETCH_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Damage {
    pub raft: Raft,
    pub data_dir: PathBuf,
    pub models: blob::Store,
    pub found: watch::Sender<Vec<String>>,
}

impl Damage {
    /// What is damaged now, or else what was mended lately.
    pub fn findings(&self) -> Vec<String> {
        let found = self.found.borrow().clone();
        if found.is_empty() {
            return incidents::DAMAGE.recent();
        }
        found
    }

    /// Looks for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut last_missing = 0;
        let mut last_progress = Instant::now();
        loop {
            let looking = scrub::damage(
                self.raft.clone(),
                self.data_dir.clone(),
                self.models.clone(),
            );
            let findings = match looking.await {
                Ok(damage) => {
                    let missing = damage.missing_texts + damage.missing_segments;
                    if missing == 0 || missing < last_missing {
                        last_progress = Instant::now();
                    }
                    last_missing = missing;
                    describe(damage, last_progress.elapsed() >= FETCH_WITHIN)
                }
                Err(error) => vec![format!("{error:#}")],
            };
            self.found.send_replace(findings);
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn describe(damage: storage::Damage, is_fetch_stuck: bool) -> Vec<String> {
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
