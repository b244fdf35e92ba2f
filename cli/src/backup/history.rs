//! Asks a controller which of the backups in a location are from its site's history.

use izar_backup::lineage::SiteLineage;
use izar_client::admin::AdminClient;
use izar_store::location::StoredBackup;

const BACKUP_HISTORY_PATH: &str = "/v1/backup/history";
/// How far the audit record of a backup may be from the time in its header.
const BACKUP_AUDIT_RECORD_TIME_MARGIN_MS: u64 = 2 * 86_400_000;

/// Returns the lineage that tells which of `backups` are the site's own.
pub async fn fetch_lineage(
    admin: &AdminClient,
    backups: &[StoredBackup],
) -> anyhow::Result<SiteLineage> {
    let lineage: SiteLineage = admin.get(BACKUP_HISTORY_PATH).await?;
    let undecided_ms: Vec<_> = backups
        .iter()
        .flat_map(|backup| &backup.header)
        .filter(|header| lineage.is_same_site(header) && lineage.owns(header).is_none())
        .map(|header| header.taken_ms)
        .collect();
    let Some((first_ms, last_ms)) = undecided_ms.iter().min().zip(undecided_ms.iter().max()) else {
        return Ok(lineage);
    };

    let since_ms = first_ms.saturating_sub(BACKUP_AUDIT_RECORD_TIME_MARGIN_MS);
    let until_ms = last_ms.saturating_add(BACKUP_AUDIT_RECORD_TIME_MARGIN_MS);
    let path = format!("{BACKUP_HISTORY_PATH}?since_ms={since_ms}&until_ms={until_ms}");
    // A damaged trail must not stop backups.
    Ok(admin.get(&path).await.unwrap_or_else(|error| {
        eprintln!("warning: backups from before feature level 3 stay, because the audit trail cannot be searched for them: {error:#}");
        lineage
    }))
}

/// The highest serial number among those `backups` that belong to the site's current history.
pub fn highest_serial(lineage: &SiteLineage, backups: &[StoredBackup]) -> Option<u64> {
    let id = lineage.history.as_ref()?.id;
    backups
        .iter()
        .filter_map(|backup| backup.header.as_ref()?.history.as_ref())
        .filter(|history| history.id == id)
        .map(|history| history.serial)
        .max()
}
