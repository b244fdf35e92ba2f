//! The calls with which `izar models pull` sends a model's files. `POST /v1/models` then imports them.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State as Extract};
use izar_admin_types::Begun;
use izar_cluster::import::pulls;
use izar_common::blob::Store;
use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_hub::{File, FilePath, PIECE_BYTES};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::error::Error;
use super::orders::{JsonBody, check_name, read_up_to};

/// Enough for the most files with the longest names.
const LIST_BYTES: usize = 1 << 20;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.pulls.Begin")]
pub struct Begin {
    /// The name that the import will have. It is checked now rather than hours later.
    name: String,
    files: Vec<File>,
    #[serde(default)]
    encrypt: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Discarded {
    discarded: usize,
}

/// `POST /v1/pulls`.
pub async fn begin(Extract(control): Shared, body: JsonBody<Begin>) -> Result<Json<Begun>, Error> {
    let order = read_up_to(body, LIST_BYTES).await?;
    check_name(&order.name)?;
    let store = control.parts.store.clone();
    set_damaged_aside(&store, &order.files).await?;
    let peers = control.peers().await;
    on_disk(move || pulls::begin(&store, &peers, &order.files, order.encrypt)).await
}

/// Checks the files that are here already, so that a damaged one is downloaded instead of reused.
pub(super) async fn set_damaged_aside(store: &Store, files: &[File]) -> Result<(), Error> {
    for file in files {
        if store.has(&file.sha256) {
            let checked = store.verify(file.sha256, Duration::MAX).await;
            checked.map_err(|error| Error::Internal(format!("check {}: {error}", file.path)))?;
        }
    }
    Ok(())
}

/// `PUT /v1/pulls/{id}/{file}/{offset}`.
pub async fn append(
    Extract(control): Shared,
    Path((id, file, offset)): Path<(Hash, FilePath, u64)>,
    body: Body,
) -> Result<Json<()>, Error> {
    let piece = axum::body::to_bytes(body, PIECE_BYTES as usize)
        .await
        .map_err(|error| {
            Error::Invalid(format!(
                "cannot read a piece of at most {PIECE_BYTES} bytes: {error}"
            ))
        })?;
    on_disk(move || pulls::append(&control.parts.store, id, &file, offset, &piece)).await
}

/// `DELETE /v1/pulls`.
pub async fn discard(Extract(control): Shared) -> Result<Json<Discarded>, Error> {
    on_disk(move || {
        Ok(Discarded {
            discarded: pulls::discard(&control.parts.store)?,
        })
    })
    .await
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<Json<T>, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Error::Internal(error.to_string()))?
        .map(Json)
        .map_err(|error| Error::Invalid(format!("{error:#}")))
}
