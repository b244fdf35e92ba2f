//! `izar backup list`: the backups in a location, their histories, and the bases that each incremental one needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use izar_backup::lineage::SiteLineage;
use izar_store::location::{BackupLocation, StoredBackup};
use izar_store::ownership::BackupsByOwnership;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use super::history;
use crate::{GlobalArgs, show};

/// How long to wait for a controller. The list must also work when the cluster is gone.
const CLUSTER_LINEAGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BACKUP_TABLE_HEADERS: [&str; 9] = [
    "BACKUP",
    "TAKEN (UTC)",
    "OF",
    "LIFE",
    "APPLIED",
    "SIZE",
    "MODELS",
    "HISTORY",
    "KIND",
];

#[derive(Serialize)]
struct BackupListEntry<'a> {
    #[serde(flatten)]
    stored: &'a StoredBackup,
    /// The files that a restore also reads, newest first.
    bases: Vec<String>,
    /// Whether another history made it under its site's name.
    foreign: bool,
    /// Why its chain cannot be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    broken: Option<String>,
}

pub(super) async fn run(to: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let mut backups = BackupLocation::parse(to)?.list().await?;
    backups.sort_by_key(|stored| stored.header.as_ref().map_or(0, |header| header.taken_ms));
    let response = timeout(
        CLUSTER_LINEAGE_REQUEST_TIMEOUT,
        history::fetch_lineage(&globals.admin(), &backups),
    )
    .await;
    let lineage = response.ok().and_then(Result::ok);
    let foreign = find_foreign(&backups, lineage.as_ref());
    let entries = backups.iter().map(|stored| {
        let bases = stored.base_names(&backups);
        BackupListEntry {
            stored,
            foreign: foreign.contains(&stored.name),
            broken: bases.as_ref().err().map(ToString::to_string),
            bases: bases.unwrap_or_default(),
        }
    });
    let entries: Vec<_> = entries.collect();
    show::print(globals.json, &json!({ "backups": entries }), |_| {
        show::table(
            &BACKUP_TABLE_HEADERS,
            &entries.iter().map(table_row).collect::<Vec<_>>(),
        )
    })?;
    if !foreign.is_empty() {
        if lineage.is_none() {
            eprintln!(
                "no controller told its history, so the backup with the latest time stands for it"
            );
        }
        eprintln!(
            "FOREIGN backups are from another history of their site, and --keep never removes them. \
             To remove them, run at that site: izar backup --to {to} --remove-foreign"
        );
    }
    Ok(())
}

/// Finds the backups of other histories. Uses the controller's lineage for its own site, and the latest of `backups`
/// for any other site.
fn find_foreign(backups: &[StoredBackup], lineage: Option<&SiteLineage>) -> BTreeSet<String> {
    let mut latest = BTreeMap::new();
    for header in backups.iter().flat_map(|backup| &backup.header) {
        let last = latest
            .entry((&header.cluster, &header.site))
            .or_insert(header);
        // Within one history, the log tells the order better than a clock.
        let is_same = header.history_id().is_some() && header.history_id() == last.history_id();
        if !is_same || header.applied > last.applied {
            *last = header;
        }
    }
    let ownerships = latest.into_values().map(|latest| match lineage {
        Some(lineage) if lineage.is_same_site(latest) => {
            BackupsByOwnership::by_lineage(backups.to_vec(), lineage)
        }
        _ => BackupsByOwnership::by_headers(backups.to_vec(), latest),
    });
    ownerships.flat_map(|ownership| ownership.foreign).collect()
}

fn table_row(entry: &BackupListEntry<'_>) -> Vec<String> {
    let name = entry.stored.name.as_str();
    let size = show::bytes(entry.stored.bytes);
    let Some(header) = &entry.stored.header else {
        return [name, "DAMAGED", "-", "-", "-", &size, "-", "-", "-"]
            .map(String::from)
            .into();
    };
    let kind = match (&entry.broken, entry.bases.len()) {
        (Some(why), _) => format!("BROKEN: {why}"),
        (None, 0) => "full".to_owned(),
        (None, depth) => format!("incremental {depth}"),
    };
    let id = show::or_dash(header.history_id());
    vec![
        name.to_owned(),
        show::time(header.taken_ms),
        format!("{}/{}", header.cluster, header.site),
        header.life_number.to_string(),
        header.applied.to_string(),
        size,
        if header.models { "with weights" } else { "-" }.to_owned(),
        if entry.foreign {
            format!("{id} FOREIGN")
        } else {
            id
        },
        kind,
    ]
}
