//! The object store: how it is doing, and the adoption of its objects after a restore.

use std::time::Duration;

use axum::Json;
use axum::extract::State as Extract;
use axum::extract::rejection::JsonRejection;
use izar_admin_types::storage::{Adoption, ObjectStore};
use izar_state::command::Command;
use izar_state::items::objects::Queue;
use tokio::time::{Instant, sleep};

use super::error::Error;
use super::{Control, Shared};

/// How long a tenant's restore waits for the store to take a part, and how often it looks.
const STALL: Duration = Duration::from_secs(45);
const LOOK: Duration = Duration::from_millis(100);

/// `GET /v1/objects`. Needs no quorum.
pub(super) async fn show(Extract(control): Shared) -> Json<ObjectStore> {
    let objects = &control.parts.objects;
    let (active, problem) = (objects.is_active(), objects.problem());
    let read_only = control.is_drill();
    Json(control.parts.raft.state().read(|state| {
        ObjectStore {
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
            pending_deletions: state.count_object_tasks(Queue::FileDeletions),
            pending_moves: state.count_object_tasks(Queue::Moves),
        }
    }))
}

/// `POST /v1/objects/adopt`.
pub(super) async fn adopt(
    Extract(control): Shared,
    body: Result<Json<Adoption>, JsonRejection>,
) -> Result<Json<ObjectStore>, Error> {
    let Json(Adoption { lost }) = body.map_err(|error| Error::Invalid(error.body_text()))?;
    control.refuse_in_drill()?;
    let order = control.parts.objects.adoption(lost).await?;
    control.order(Command::Objects(order)).await?;
    Ok(show(Extract(control)).await)
}

/// Slows a tenant's restore to the pace of the store.
pub(super) async fn wait_for_room(control: &Control) -> Result<(), Error> {
    let objects = &control.parts.objects;
    let began = Instant::now();
    while objects.is_behind() {
        objects.check_writable()?;
        if began.elapsed() > STALL {
            return Err(Error::ObjectStore(
                "too many files wait for it; see: izar objects".into(),
            ));
        }
        sleep(LOOK).await;
    }
    Ok(())
}
