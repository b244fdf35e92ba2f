//! Asks a controller which of the backups in a place are from its site's history.

use izar_backup::lineage::Lineage;
use izar_client::admin::Admin;
use izar_store::place::Stored;

const ROUTE: &str = "/v1/backup/history";
/// How far the audit record of a backup may be from the time in its header.
const MARGIN_MS: u64 = 2 * 86_400_000;

/// Returns what is needed to judge `all`, or `None` if the controller is older than version 0.3.0.
pub async fn ask(admin: &Admin, all: &[Stored]) -> anyhow::Result<Option<Lineage>> {
    let Some(lineage) = admin.get_if_known::<Lineage>(ROUTE).await? else {
        return Ok(None);
    };
    let undecided_ms: Vec<_> = all
        .iter()
        .flat_map(|one| &one.header)
        .filter(|header| lineage.is_namesake(header) && lineage.owns(header).is_none())
        .map(|header| header.taken_ms)
        .collect();
    let Some((first_ms, last_ms)) = undecided_ms.iter().min().zip(undecided_ms.iter().max()) else {
        return Ok(Some(lineage));
    };

    let since_ms = first_ms.saturating_sub(MARGIN_MS);
    let until_ms = last_ms.saturating_add(MARGIN_MS);
    let path = format!("{ROUTE}?since_ms={since_ms}&until_ms={until_ms}");
    // A damaged trail must not stop backups.
    Ok(Some(admin.get(&path).await.unwrap_or_else(|error| {
        eprintln!("warning: backups from before feature level 3 stay, because the audit trail cannot be searched for them: {error:#}");
        lineage
    })))
}

/// The highest number that a backup of the site's current history has among `all`.
pub fn highest_serial(lineage: &Lineage, all: &[Stored]) -> Option<u64> {
    let id = lineage.history.as_ref()?.id;
    all.iter()
        .filter_map(|one| one.header.as_ref()?.history.as_ref())
        .filter(|history| history.id == id)
        .map(|history| history.serial)
        .max()
}
