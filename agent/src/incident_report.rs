//! Collects the agent's failed tasks and damaged files, for which the controllers raise alerts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use izar_common::scrub::ScrubReport;
use izar_common::wire::agent::AgentIncidents;
use izar_common::{blob, incidents, tasks};
use tokio::sync::watch;

const AGENT_INCIDENT_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A failed disk has a finding for every file.
const MAX_REPORTED_DAMAGE_FINDINGS: usize = 16;

/// Keeps the value in `sender` up to date for ever. Cancellation-safe.
pub async fn watch(data_dir: PathBuf, sender: watch::Sender<AgentIncidents>) {
    loop {
        let data_dir = data_dir.clone();
        let damage = tasks::blocking(move || damage_findings(&data_dir)).await;
        let panics = incidents::RECENT_TASK_PANICS.recent();
        sender.send_replace(AgentIncidents { panics, damage });
        tokio::time::sleep(AGENT_INCIDENT_POLL_INTERVAL).await;
    }
}

/// Returns what is damaged now, or else what was repaired recently.
fn damage_findings(data_dir: &Path) -> Vec<String> {
    let report = ScrubReport::read(data_dir).unwrap_or_default();
    // The scrub reports a folder that cannot be listed.
    let files = blob::list_damaged(&report.models_folder).unwrap_or_default();
    let mut findings = report.errors;
    findings.extend(
        files
            .iter()
            .map(|path| format!("{} is damaged", path.display())),
    );
    findings.truncate(MAX_REPORTED_DAMAGE_FINDINGS);
    if findings.is_empty() {
        return incidents::RECENT_DATA_DAMAGE_INCIDENTS.recent();
    }
    findings
}
