//! Shows how this controller confines the process that reads uploads.

use axum::Json;
use izar_admin_types::reader::{Confinement, Status};
use izar_documents::reader;
use tokio::sync::Mutex;

use super::error::Error;

/// Each call starts a process, so they take turns.
static PROBE: Mutex<()> = Mutex::const_new(());

/// `GET /v1/reader`.
pub async fn show() -> Result<Json<Status>, Error> {
    let _turn = PROBE.lock().await;
    let status = reader::status()
        .await
        .map_err(|error| Error::Internal(error.to_string()))?;
    let reader::Confinement { seccomp, landlock } = status.confinement;
    Ok(Json(Status {
        confinement: Confinement { seccomp, landlock },
        libreoffice: status.libreoffice,
    }))
}
