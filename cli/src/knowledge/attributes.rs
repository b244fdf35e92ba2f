//! `izar knowledge set`: changes some attributes of a document, and keeps the others.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list;
use crate::api::{Api, Refused, text};
use crate::{printable, show};

/// How often the change is computed, if others change the same document at the same time.
const ATTEMPTS: usize = 64;

pub async fn run(
    api: &Api,
    store: &str,
    name: &str,
    set: Value,
    unset: &[String],
    as_json: bool,
) -> anyhow::Result<()> {
    let is_outdated =
        |error: &anyhow::Error| matches!(error.downcast_ref(), Some(Refused { status: 409, .. }));
    let mut attempt = 1;
    let changed = loop {
        match try_change(api, store, name, &set, unset).await {
            Err(error) if is_outdated(&error) && attempt < ATTEMPTS => attempt += 1,
            ended => break ended?,
        }
    };
    show::print(as_json, &changed, |changed| {
        let name = text(&changed["filename"]);
        printable::line(&format!("{name} now has {}", changed["attributes"])) + "\n"
    })
}

async fn try_change(
    api: &Api,
    store: &str,
    name: &str,
    set: &Value,
    unset: &[String],
) -> anyhow::Result<Value> {
    let document = list::only(api, store, name).await?;
    let was = document["attributes"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    let mut attributes = was.clone();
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
    // Older controllers ignore the second field.
    let body = json!({"attributes": attributes, "expected_attributes": was});
    api.post(&path, &body).await
}
