//! Shows how this controller confines the process that reads uploads.

use axum::Json;
use izar_admin_types::reader::{DocumentReaderStatus, SandboxRestrictions};
use izar_documents::reader;
use tokio::sync::Mutex;

use super::error::Error;

/// Each call starts a process, so calls run one at a time.
static SANDBOX_PROBE_LOCK: Mutex<()> = Mutex::const_new(());

/// `GET /v1/reader`.
pub async fn show() -> Result<Json<DocumentReaderStatus>, Error> {
    let _lock = SANDBOX_PROBE_LOCK.lock().await;
    let status = reader::probe_capabilities()
        .await
        .map_err(|error| Error::Internal(error.to_string()))?;
    let reader::SandboxStatus { seccomp, landlock } = status.sandbox;
    Ok(Json(DocumentReaderStatus {
        confinement: SandboxRestrictions { seccomp, landlock },
        libreoffice: status.has_libreoffice,
        allow_unconfined: status.allows_unconfined,
    }))
}
