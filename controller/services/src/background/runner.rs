//! Runs the stored background requests while this controller is the leader.
//!
//! The leader acts like a client that retries its request until it has an answer. So a new leader needs no hand-over:
//! it resumes the agent's stream, or has the same tokens computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::{ProjectId, TurnId};
use izar_common::tasks;
use izar_inference::error::{Error, catch_panic};
use izar_inference::job_authorization::BackgroundJobAuthorization;
use izar_state::ReplicatedState;
use izar_state::access::policy::ApiOperationScope;
use izar_state::command::Command;
use izar_state::conversations::background::BackgroundRequestStopReason;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{
    BackgroundRequestAdmitFn, BackgroundRequestService, MIN_BACKGROUND_RESPONSE_POLL_INTERVAL,
};

/// The most requests of a project that run at once. The others wait in the state, where they cost little.
const MAX_BACKGROUND_RUNS_PER_PROJECT: usize = 32;
/// How long a request is retried while there is no capacity or no replica for it.
const BACKGROUND_REQUEST_RETRY_WINDOW: Duration = Duration::from_secs(3600);
/// How often an answer may be interrupted. The request itself may be what makes workers fail.
const MAX_BACKGROUND_ANSWER_INTERRUPTIONS: usize = 5;

/// Runs stored requests whenever this controller leads. Dropping the future cancels them on this controller.
pub async fn run(
    background_service: Arc<BackgroundRequestService>,
    admit: BackgroundRequestAdmitFn,
) {
    let mut applied = background_service.raft.watch_applied_index();
    let mut running = BTreeMap::new();
    loop {
        let is_leader = background_service.raft.leadership().borrow().is_leader;
        let due = background_service.raft.state().read(|state| {
            // A request that runs here continues under another leader, until it has ended in the state.
            running.retain(|request_id, task: &mut AbortOnDropHandle<()>| {
                !task.is_finished() && state.unfinished_background_requests().contains(request_id)
            });
            if is_leader {
                due_requests(state)
            } else {
                BTreeSet::new()
            }
        });
        for request_id in due {
            let start = || {
                AbortOnDropHandle::new(tokio::spawn(tasks::reporting_panic(
                    "background-retries",
                    run_with_retries(
                        background_service.clone(),
                        admit.clone(),
                        request_id.clone(),
                    ),
                )))
            };
            running.entry(request_id.clone()).or_insert_with(start);
        }

        sleep(MIN_BACKGROUND_RESPONSE_POLL_INTERVAL).await;
        if running.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}

/// The oldest unfinished requests of each project.
fn due_requests(state: &ReplicatedState) -> BTreeSet<(ProjectId, TurnId)> {
    let unfinished: Vec<_> = state.unfinished_background_requests().iter().collect();
    let projects = unfinished.chunk_by(|a, b| a.0 == b.0);
    projects
        .flat_map(|request_ids| request_ids.iter().take(MAX_BACKGROUND_RUNS_PER_PROJECT))
        .map(|request_id| (*request_id).clone())
        .collect()
}

/// Retries a request while this controller leads, until it has an answer or cannot get one.
async fn run_with_retries(
    background_service: Arc<BackgroundRequestService>,
    admit: BackgroundRequestAdmitFn,
    (project, turn): (ProjectId, TurnId),
) {
    let Some(request) = background_service
        .raft
        .state()
        .read(|state| state.background_request(&project, turn).cloned())
    else {
        return;
    };
    let attempt = async || {
        let admitted = admit(background_service.load(&request).await?).await?;
        let authorization = BackgroundJobAuthorization {
            key: request.key.clone(),
            operation: ApiOperationScope::Chat,
            model: admitted.model.deployment.clone(),
        };
        authorization
            .run_while_authorized(
                &background_service.keys,
                background_service.inference.answer(admitted),
            )
            .await
    };
    let began = Instant::now();
    let mut interruptions = 0;
    while background_service.raft.leadership().borrow().is_leader {
        let Err(error) = catch_panic("background-response", attempt()).await else {
            return;
        };
        interruptions += usize::from(matches!(error, Error::Interrupted { .. }));
        let row = error.http_spec();
        if !row.is_retryable
            || interruptions > MAX_BACKGROUND_ANSWER_INTERRUPTIONS
            || began.elapsed() > BACKGROUND_REQUEST_RETRY_WINDOW
        {
            let stop = BackgroundRequestStopReason::Failed {
                reason: format!(
                    "{:.500}",
                    izar_common::secret_scan::redact(&error.to_string())
                ),
            };
            // Without a quorum, the request stays unfinished and is attempted again.
            let _ = background_service
                .raft
                .propose(Command::StopBackground {
                    project,
                    turn,
                    stop,
                })
                .await;
            return;
        }
        sleep(Duration::from_secs(row.retry_after_s.unwrap_or(1).into())).await;
    }
}
