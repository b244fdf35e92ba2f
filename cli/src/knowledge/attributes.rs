//! `izar knowledge set`: changes some attributes of a document, and keeps the others.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list;
use crate::api::{Api, text};
use crate::{printable, show};

pub async fn run(
    api: &Api,
    store: &str,
    name: &str,
    set: Value,
    unset: &[String],
    as_json: bool,
) -> anyhow::Result<()> {
    let document = list::only(api, store, name).await?;
    let mut attributes = document["attributes"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    for key in unset {
        ensure!(
            attributes.remove(key).is_some(),
            "{name} has no attribute {key}; nothing was changed"
        );
    }
    for (key, value) in set.as_object().cloned().unwrap_or_default() {
        ensure!(
            !key.is_empty() && key == key.trim(),
            "write KEY=VALUE without spaces around the key; nothing was changed"
        );
        attributes.insert(key, value);
    }

    let path = format!("/v1/vector_stores/{store}/files/{}", text(&document["id"]));
    let changed = api.post(&path, &json!({"attributes": attributes})).await?;
    show::print(as_json, &changed, |changed| {
        let name = text(&changed["filename"]);
        printable::line(&format!("{name} now has {}", changed["attributes"])) + "\n"
    })
}
