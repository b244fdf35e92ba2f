//! `izar backup list`: the backups in a place, their histories, and what each incremental one needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use izar_backup::lineage::Lineage;
use izar_store::place::{Place, Stored};
use izar_store::survey::Survey;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use super::history;
use crate::{Common, show};

/// How long to wait for a controller. The list must also work when the cluster is gone.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
const COLUMNS: [&str; 9] = [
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
struct Listed<'a> {
    #[serde(flatten)]
    stored: &'a Stored,
    /// The files that a restore also reads, newest first.
    bases: Vec<String>,
    /// Whether another history made it under its site's name.
    foreign: bool,
    /// Why its chain cannot be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    broken: Option<String>,
}

pub(super) async fn run(to: &str, common: &Common) -> anyhow::Result<()> {
    let mut all = Place::parse(to)?.list().await?;
    all.sort_by_key(|stored| stored.header.as_ref().map_or(0, |header| header.taken_ms));
    let asked = timeout(ASK_TIMEOUT, history::ask(&common.admin(), &all)).await;
    let lineage = asked.ok().and_then(Result::ok).flatten();
    let foreign = find_foreign(&all, lineage.as_ref());
    let listed = all.iter().map(|stored| {
        let bases = stored.bases(&all);
        Listed {
            stored,
            foreign: foreign.contains(&stored.name),
            broken: bases.as_ref().err().map(ToString::to_string),
            bases: bases.unwrap_or_default(),
        }
    });
    let listed: Vec<_> = listed.collect();
    show::print(common.json, &json!({ "backups": listed }), |_| {
        show::table(&COLUMNS, &listed.iter().map(row).collect::<Vec<_>>())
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

/// Judges each site by its controller's lineage, or else by its last backup in `all`.
fn find_foreign(all: &[Stored], lineage: Option<&Lineage>) -> BTreeSet<String> {
    let mut latest = BTreeMap::new();
    for header in all.iter().flat_map(|one| &one.header) {
        let last = latest
            .entry((&header.cluster, &header.site))
            .or_insert(header);
        // Within one history, the log tells the order better than a clock.
        let is_same = header.history_id().is_some() && header.history_id() == last.history_id();
        if !is_same || header.applied > last.applied {
            *last = header;
        }
    }
    let surveys = latest.into_values().map(|latest| match lineage {
        Some(lineage) if lineage.is_namesake(latest) => Survey::by_lineage(all.to_vec(), lineage),
        _ => Survey::by_headers(all.to_vec(), latest),
    });
    surveys.flat_map(|survey| survey.foreign).collect()
}

fn row(listed: &Listed<'_>) -> Vec<String> {
    let name = listed.stored.name.as_str();
    let size = show::bytes(listed.stored.bytes);
    let Some(header) = &listed.stored.header else {
        return [name, "DAMAGED", "-", "-", "-", &size, "-", "-", "-"]
            .map(String::from)
            .into();
    };
    let kind = match (&listed.broken, listed.bases.len()) {
        (Some(why), _) => format!("BROKEN: {why}"),
        (None, 0) => "full".to_owned(),
        (None, place) => format!("incremental {place}"),
    };
    let id = show::or_dash(header.history_id());
    vec![
        name.to_owned(),
        show::time(header.taken_ms),
        format!("{}/{}", header.cluster, header.site),
        header.incarnation.to_string(),
        header.applied.to_string(),
        size,
        if header.models { "with weights" } else { "-" }.to_owned(),
        if listed.foreign {
            format!("{id} FOREIGN")
        } else {
            id
        },
        kind,
    ]
}
