//! The calls with which `izar models pull` sends a model's files. `POST /v1/models` then imports them.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use izar_admin_types::ModelPullUploadSession;
use izar_cluster::import::pulls;
use izar_common::blob::BlobStore;
use izar_common::id::Hash;
use izar_common::tasks::spawn_blocking;
use izar_hub::{File, MAX_PIECE_BYTES, ModelFilePath};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ControlApiState;
use super::error::Error;
use super::proposals::{UnreadJsonBody, parse_deployment_name, read_json_up_to};

/// Enough for the most files with the longest names.
const MAX_PULL_FILE_LIST_BYTES: usize = 1 << 20;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Begin {
    /// The name that the import will have. It is checked now rather than hours later.
    name: String,
    files: Vec<File>,
    #[serde(default)]
    encrypt: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct DiscardPullsResponse {
    discarded: usize,
}

/// `POST /v1/pulls`.
pub async fn begin(
    State(control): ControlApiState,
    body: UnreadJsonBody<Begin>,
) -> Result<Json<ModelPullUploadSession>, Error> {
    let request = read_json_up_to(body, MAX_PULL_FILE_LIST_BYTES).await?;
    parse_deployment_name(&request.name)?;
    let store = control.deps.blob_store.clone();
    verify_existing_files(&store, &request.files).await?;
    let peers = control.peer_disk_space().await;
    run_blocking(move || pulls::begin(&store, &peers, &request.files, request.encrypt)).await
}

/// Checks the files that are here already, so that a damaged one is downloaded instead of reused.
pub(super) async fn verify_existing_files(store: &BlobStore, files: &[File]) -> Result<(), Error> {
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
    State(control): ControlApiState,
    Path((id, file, offset)): Path<(Hash, ModelFilePath, u64)>,
    body: Body,
) -> Result<Json<()>, Error> {
    let piece = axum::body::to_bytes(body, MAX_PIECE_BYTES as usize)
        .await
        .map_err(|error| {
            Error::Invalid(format!(
                "cannot read a piece of at most {MAX_PIECE_BYTES} bytes: {error}"
            ))
        })?;
    run_blocking(move || pulls::append(&control.deps.blob_store, id, &file, offset, &piece)).await
}

/// `DELETE /v1/pulls`.
pub async fn discard(State(control): ControlApiState) -> Result<Json<DiscardPullsResponse>, Error> {
    run_blocking(move || {
        Ok(DiscardPullsResponse {
            discarded: pulls::discard(&control.deps.blob_store)?,
        })
    })
    .await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<Json<T>, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| Error::Internal(error.to_string()))?
        .map(Json)
        .map_err(|error| Error::Invalid(format!("{error:#}")))
}
