//! The object store: its status, and the adoption of its objects after a restore.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use izar_admin_types::storage::{ObjectStoreStatus, RestoreObjectAdoptionRequest};
use izar_state::command::Command;
use izar_state::items::objects::ObjectStoreTaskKind;
use tokio::time::{Instant, sleep};

use super::error::Error;
use super::{ControlApi, ControlApiState};

/// How long a tenant's restore waits for the store to take a part, and how often it polls.
const OBJECT_UPLOAD_BACKLOG_TIMEOUT: Duration = Duration::from_secs(45);
const UPLOAD_BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `GET /v1/objects`. Needs no quorum.
pub(super) async fn show(State(control): ControlApiState) -> Json<ObjectStoreStatus> {
    let objects = &control.deps.objects;
    let active = objects.is_active();
    let problem = objects.problem();
    let read_only = control.is_drill();
    Json(control.deps.raft.state().read(|state| {
        ObjectStoreStatus {
            url: objects.url().map(str::to_owned),
            active,
            read_only,
            problem,
            versioned: objects.has_versions(),
            folders: state
                .spaces()
                .iter()
                .map(|space| space.id.to_string())
                .collect(),
            needs_adoption: !read_only
                && state
                    .spaces()
                    .iter()
                    .any(|space| !state.owns_space(space.id)),
            pending_deletions: state.count_object_tasks(ObjectStoreTaskKind::FileDeletions),
            pending_moves: state.count_object_tasks(ObjectStoreTaskKind::Moves),
        }
    }))
}

/// `POST /v1/objects/adopt`.
pub(super) async fn adopt(
    State(control): ControlApiState,
    body: Result<Json<RestoreObjectAdoptionRequest>, JsonRejection>,
) -> Result<Json<ObjectStoreStatus>, Error> {
    let Json(RestoreObjectAdoptionRequest { lost }) =
        body.map_err(|error| Error::Invalid(error.body_text()))?;
    control.refuse_in_drill()?;
    let command = control.deps.objects.prepare_adoption(lost).await?;
    control.propose(Command::Objects(command)).await?;
    Ok(show(State(control)).await)
}

/// Backpressure: slows a tenant's restore to the speed of the object store.
pub(super) async fn wait_for_upload_backlog(control: &ControlApi) -> Result<(), Error> {
    let objects = &control.deps.objects;
    let began = Instant::now();
    while objects.has_upload_backlog() {
        objects.check_writable()?;
        if began.elapsed() > OBJECT_UPLOAD_BACKLOG_TIMEOUT {
            return Err(Error::ObjectStore(
                "too many files wait for it; see: izar objects".into(),
            ));
        }
        sleep(UPLOAD_BACKLOG_POLL_INTERVAL).await;
    }
    Ok(())
}
