//! `izar tune import` and `export`. Both stream, so an adapter need not fit into memory.

use std::io::{self, Write};
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use http_body_util::BodyExt;
use izar_terminal::printable;
use serde_json::Value;

use super::ADAPTERS_API_PATH;
use super::peft::{self, PeftFolderWriter};
use crate::api::{ApiErrorResponse, InferenceApiClient, json_text};

/// Imports a folder, and returns the new model.
pub async fn import(
    api: &InferenceApiClient,
    folder: &Path,
    model: &str,
    suffix: &str,
) -> anyhow::Result<Value> {
    let (converter, settings) = peft::open(folder)?;
    // Read all parts before the upload, so that an invalid weight does not look like a broken connection.
    for index in 0..converter.part_count() {
        converter
            .read_part(index)
            .with_context(|| peft::unusable_adapter_message(folder))?;
    }
    let base_model = settings.base_model.unwrap_or_default();
    let mut fields = vec![
        ("model", model),
        ("suffix", suffix),
        ("base_model_name_or_path", base_model.as_str()),
    ];
    if settings.selects_layers {
        fields.push(("layers_to_transform", "true"));
    }
    let bytes = converter.bytes();
    let parts = (0..converter.part_count()).map(move |index| {
        converter
            .read_part(index)
            .map(Bytes::from)
            .map_err(io::Error::other)
    });
    let imported = api
        .post_multipart_stream(
            ADAPTERS_API_PATH,
            &fields,
            peft::ADAPTER_WEIGHTS_FILE,
            bytes,
            parts,
        )
        .await
        .map_err(|error| explain_size_refusal(error, bytes))?;
    for warning in imported["warnings"].as_array().into_iter().flatten() {
        eprintln!("warning: {}", printable::line(&json_text(warning)));
    }
    Ok(imported)
}

/// Writes an adapter to a new folder, and returns its model.
pub async fn export(api: &InferenceApiClient, adapter: &str, path: &Path) -> anyhow::Result<Value> {
    let mut content = api
        .stream(&format!("{ADAPTERS_API_PATH}/{adapter}/content"))
        .await?;
    let model = match api.get(&format!("/v1/models/{adapter}")).await {
        Ok(model) => model,
        // Its base model may be undeployed.
        Err(error) => {
            let adapters = api.list_all(ADAPTERS_API_PATH).await.unwrap_or_default();
            adapters
                .into_iter()
                .find(|one| one["id"] == adapter)
                .ok_or(error)?
        }
    };
    let mut folder = PeftFolderWriter::create(path)?;
    let download = async {
        while let Some(frame) = content.frame().await {
            let data = frame.context("download the adapter")?.into_data();
            let written = folder.weights.write_all(&data.unwrap_or_default());
            written.with_context(|| format!("write {}", path.display()))?;
        }
        anyhow::Ok(())
    };
    // Returning removes the unfinished folder, which holds plaintext.
    tokio::select! {
        done = download => done?,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("the export was interrupted"),
    }
    folder.finish(
        &json_text(&model["parent"]),
        model["examples"].as_u64(),
        Value::Null,
    )?;
    Ok(model)
}

/// Says how large an adapter is, if that is why it was refused.
fn explain_size_refusal(error: anyhow::Error, bytes: usize) -> anyhow::Error {
    let advice = match error.downcast_ref::<ApiErrorResponse>() {
        Some(ApiErrorResponse { status: 413, .. }) => "raise the proxy's limit for bodies",
        Some(ApiErrorResponse { code, .. }) if code == "storage_full" => {
            "all of it must fit into the tenant's storage, which `izar tenants set --context-mib` raises"
        }
        _ => return error,
    };
    let mib = bytes.div_ceil(1 << 20);
    error.context(format!("the adapter has {mib} MiB as f32; {advice}"))
}
