//! `izar backup list`: the backups in a place, and what each incremental one needs.

use izar_store::place::{Place, Stored};
use serde::Serialize;
use serde_json::json;

use crate::{Common, show};

const COLUMNS: [&str; 8] = [
    "BACKUP",
    "TAKEN (UTC)",
    "OF",
    "LIFE",
    "APPLIED",
    "SIZE",
    "MODELS",
    "KIND",
];

#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    stored: &'a Stored,
    /// The files that a restore also reads, newest first.
    bases: Vec<String>,
    /// Why its chain cannot be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    broken: Option<String>,
}

pub(super) async fn run(place: &Place, common: &Common) -> anyhow::Result<()> {
    let mut all = place.list().await?;
    all.sort_by_key(|stored| stored.header.as_ref().map_or(0, |header| header.taken_ms));
    let listed = all.iter().map(|stored| {
        let bases = stored.bases(&all);
        Listed {
            stored,
            broken: bases.as_ref().err().map(ToString::to_string),
            bases: bases.unwrap_or_default(),
        }
    });
    let listed: Vec<_> = listed.collect();
    show::print(common.json, &json!({ "backups": listed }), |_| {
        show::table(&COLUMNS, &listed.iter().map(row).collect::<Vec<_>>())
    })
}

fn row(listed: &Listed<'_>) -> Vec<String> {
    let name = listed.stored.name.as_str();
    let size = show::bytes(listed.stored.bytes);
    let Some(header) = &listed.stored.header else {
        return [name, "DAMAGED", "-", "-", "-", &size, "-", "-"]
            .map(String::from)
            .into();
    };
    let kind = match (&listed.broken, listed.bases.len()) {
        (Some(why), _) => format!("BROKEN: {why}"),
        (None, 0) => "full".to_owned(),
        (None, place) => format!("incremental {place}"),
    };
    vec![
        name.to_owned(),
        show::time(header.taken_ms),
        format!("{}/{}", header.cluster, header.site),
        header.incarnation.to_string(),
        header.applied.to_string(),
        size,
        if header.models { "with weights" } else { "-" }.to_owned(),
        kind,
    ]
}
