//! Finds and shows what a backup lacks. An incomplete backup is kept, but its command fails.

use std::collections::BTreeSet;

use anyhow::ensure;
use izar_admin_types::storage::{BackupGaps, SentBackupReport};
use izar_backup::BackupHeader;
use izar_client::admin::AdminClient;
use izar_store::location::BackupLocation;

/// Asks the controller what is missing from a backup that it has just sent.
pub async fn fetch_coverage(
    admin: &AdminClient,
    header: &BackupHeader,
    location: &BackupLocation,
) -> anyhow::Result<BackupGaps> {
    let sent: SentBackupReport = admin
        .get(&format!("/v1/backup/sent/{}", header.nonce))
        .await?;
    if let Some(why) = &sent.full_because {
        eprintln!("this is a full backup: {why}");
    }
    check_stored_segments(sent, location).await
}

/// Returns the reported coverage, in which audit segments that are not stored next to the backup count as missing.
pub async fn check_stored_segments(
    sent: SentBackupReport,
    location: &BackupLocation,
) -> anyhow::Result<BackupGaps> {
    let stored_names: BTreeSet<_> = location.names().await?.into_iter().collect();
    let mut coverage = sent.coverage;
    coverage.missing.extend(
        sent.segments
            .into_iter()
            .filter(|name| !stored_names.contains(name)),
    );
    Ok(coverage)
}

/// Formats a line for each thing that is not in the backup.
pub fn format_gaps(coverage: &BackupGaps) -> String {
    let omitted = coverage
        .omitted
        .iter()
        .map(|what| format!("left out by design: {what}\n"));
    let missing = coverage
        .missing
        .iter()
        .map(|what| format!("MISSING: {what}\n"));
    omitted.chain(missing).collect()
}

/// Fails if the backup lacks something that it is meant to hold.
pub fn ensure_complete(coverage: &BackupGaps) -> anyhow::Result<()> {
    ensure!(
        coverage.missing.is_empty(),
        "the backup is incomplete: it lacks {}; see docs/backup.md",
        coverage.missing.join(", ")
    );
    Ok(())
}
