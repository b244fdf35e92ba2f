//! `izar knowledge set`: changes some attributes of a document, and keeps the others.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list;
use crate::api::{ApiErrorResponse, InferenceApiClient, json_text};
use crate::{printable, show};

/// How often the change is tried, if others change the same document at the same time.
const MAX_DOCUMENT_UPDATE_ATTEMPTS: usize = 64;

pub async fn run(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    set: Value,
    unset: &[String],
    as_json: bool,
) -> anyhow::Result<()> {
    let is_conflict = |error: &anyhow::Error| {
        matches!(
            error.downcast_ref(),
            Some(ApiErrorResponse { status: 409, .. })
        )
    };
    let mut attempt = 1;
    let changed = loop {
        match try_change(api, store_id, name, &set, unset).await {
            Err(error) if is_conflict(&error) && attempt < MAX_DOCUMENT_UPDATE_ATTEMPTS => {
                attempt += 1
            }
            result => break result?,
        }
    };
    show::print(as_json, &changed, |changed| {
        let name = json_text(&changed["filename"]);
        printable::line(&format!("{name} now has {}", changed["attributes"])) + "\n"
    })
}

async fn try_change(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    set: &Value,
    unset: &[String],
) -> anyhow::Result<Value> {
    let document = list::find_one_document(api, store_id, name).await?;
    let previous = document["attributes"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    let mut attributes = previous.clone();
    for key in unset {
        ensure!(
            attributes.remove(key).is_some(),
            "{name} has no attribute {key}; nothing was changed"
        );
    }
    attributes.extend(set.as_object().cloned().unwrap_or_default());

    let path = format!(
        "/v1/vector_stores/{store_id}/files/{}",
        json_text(&document["id"])
    );
    let body = json!({"attributes": attributes, "expected_attributes": previous});
    api.post(&path, &body).await
}
