//! `izar tune import` and `export`. Both stream, so an adapter need not fit into memory.

use std::io::{self, Write};
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use http_body_util::BodyExt;
use izar_terminal::printable;
use serde_json::Value;

use super::ADAPTERS;
use super::peft::{self, NewFolder};
use crate::api::{Api, Refused, text};

/// Imports a folder, and returns the new model.
pub async fn import(api: &Api, folder: &Path, model: &str, suffix: &str) -> anyhow::Result<Value> {
    // It is converted here, because older controllers would ignore its settings.
    let (file, settings) = peft::open(folder)?;
    // A bad number must not look like a broken connection.
    for index in 0..file.parts() {
        file.part(index).with_context(|| peft::unusable(folder))?;
    }
    let base = settings.base.unwrap_or_default();
    let fields = [
        ("model", model),
        ("suffix", suffix),
        ("base_model_name_or_path", base.as_str()),
    ];
    let bytes = file.bytes();
    let parts = (0..file.parts())
        .map(move |index| file.part(index).map(Bytes::from).map_err(io::Error::other));
    let imported = api
        .form_of_parts(ADAPTERS, &fields, peft::WEIGHTS, bytes, parts)
        .await
        .map_err(|error| explain_size(error, bytes))?;
    for warning in imported["warnings"].as_array().into_iter().flatten() {
        eprintln!("warning: {}", printable::line(&text(warning)));
    }
    Ok(imported)
}

/// Writes an adapter to a new folder, and returns its model.
pub async fn export(api: &Api, adapter: &str, path: &Path) -> anyhow::Result<Value> {
    let mut content = api.stream(&format!("{ADAPTERS}/{adapter}/content")).await?;
    let model = match api.get(&format!("/v1/models/{adapter}")).await {
        Ok(model) => model,
        // Its base model may be undeployed. Older controllers have no list.
        Err(error) => {
            let all = api.list(ADAPTERS).await.unwrap_or_default();
            all.into_iter()
                .find(|one| one["id"] == adapter)
                .ok_or(error)?
        }
    };
    let mut folder = NewFolder::create(path)?;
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
        &text(&model["parent"]),
        model["examples"].as_u64(),
        Value::Null,
    )?;
    Ok(model)
}

/// Says how large an adapter is, if that is why it was refused.
fn explain_size(error: anyhow::Error, bytes: usize) -> anyhow::Error {
    let advice = match error.downcast_ref::<Refused>() {
        Some(Refused { status: 413, .. }) => {
            "raise the proxy's limit for bodies, or limits.memory_bytes on controllers before 0.4.0"
        }
        Some(Refused { code, .. }) if code == "storage_full" => {
            "all of it must fit into the tenant's storage, which `izar tenants set --context-mib` raises"
        }
        _ => return error,
    };
    let mib = bytes.div_ceil(1 << 20);
    error.context(format!("the adapter has {mib} MiB as f32; {advice}"))
}
