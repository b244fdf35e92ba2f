//! Collects the agent's failed tasks and damaged files, for which the controllers raise alerts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use izar_common::scrub::Report;
use izar_common::wire::agent::Troubles;
use izar_common::{blob, incidents, tasks};
use tokio::sync::watch;

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Findings that are sent. A failed disk has one for every file.
const FINDINGS: usize = 16;

/// Keeps `found` up to date for ever. Cancellation-safe.
pub async fn watch(data_dir: PathBuf, found: watch::Sender<Troubles>) {
    loop {
        let data_dir = data_dir.clone();
        let damage = tasks::blocking(move || damage(&data_dir)).await;
        let panics = incidents::PANICS.recent();
        found.send_replace(Troubles { panics, damage });
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// What is damaged now, or else what was mended lately.
fn damage(data_dir: &Path) -> Vec<String> {
    let report = Report::read(data_dir).unwrap_or_default();
    // The scrub reports a folder that cannot be listed.
    let files = blob::damaged_in(&report.models_folder).unwrap_or_default();
    let mut findings = report.errors;
    findings.extend(
        files
            .iter()
            .map(|path| format!("{} is damaged", path.display())),
    );
    findings.truncate(FINDINGS);
    if findings.is_empty() {
        return incidents::DAMAGE.recent();
    }
    findings
}
