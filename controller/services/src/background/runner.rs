//! Has stored requests answered, whenever this controller leads.
//!
//! The leader acts like a client that repeats its request until it has an answer. So a new leader
//! needs no hand-over: it reads on from the agent, or has the same tokens computed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::{ProjectId, TurnId};
use izar_common::tasks;
use izar_inference::error::{Error, fallible};
use izar_inference::mandate::Mandate;
use izar_state::State;
use izar_state::access::policy::Operation;
use izar_state::command::Command;
use izar_state::conversations::background::Stop;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Admit, Backgrounds, LOOK};

/// Requests of a project that run at once. The others wait in the state, where they cost little.
const AT_ONCE: usize = 32;
/// How long a request is repeated while there is no room or no replica for it.
const PATIENCE: Duration = Duration::from_secs(3600);
/// How often its answer may break off. The request itself may be what makes workers fail.
const INTERRUPTIONS: usize = 5;

/// Has stored requests answered whenever this controller leads. Dropping the future cancels them here.
pub async fn run(backgrounds: Arc<Backgrounds>, admit: Admit) {
    let (mut applied, mut running) = (backgrounds.raft.applied(), BTreeMap::new());
    loop {
        let leads = backgrounds.raft.leadership().borrow().here;
        let due = backgrounds.raft.state().read(|state| {
            // What runs here goes on under another leader, until it has ended in the state.
            running.retain(|name, task: &mut AbortOnDropHandle<()>| {
                !task.is_finished() && state.unfinished_backgrounds().contains(name)
            });
            if leads { due(state) } else { BTreeSet::new() }
        });
        for name in due {
            let start = || {
                AbortOnDropHandle::new(tokio::spawn(tasks::job(
                    "background-retries",
                    complete(backgrounds.clone(), admit.clone(), name.clone()),
                )))
            };
            running.entry(name.clone()).or_insert_with(start);
        }

        sleep(LOOK).await;
        if running.is_empty() && applied.changed().await.is_err() {
            return;
        }
    }
}

/// The oldest unfinished requests of each project.
fn due(state: &State) -> BTreeSet<(ProjectId, TurnId)> {
    let all: Vec<_> = state.unfinished_backgrounds().iter().collect();
    let projects = all.chunk_by(|a, b| a.0 == b.0);
    projects
        .flat_map(|names| names.iter().take(AT_ONCE))
        .map(|name| (*name).clone())
        .collect()
}

/// Repeats a request while this controller leads, until it has an answer or cannot get one.
async fn complete(
    backgrounds: Arc<Backgrounds>,
    admit: Admit,
    (project, turn): (ProjectId, TurnId),
) {
    let Some(request) = backgrounds
        .raft
        .state()
        .read(|state| state.background(&project, turn).cloned())
    else {
        return;
    };
    let attempt = async || {
        let admitted = admit(backgrounds.load(&request).await?).await?;
        let mandate = Mandate {
            key: request.key.clone(),
            operation: Operation::Chat,
            model: admitted.served.deployment.clone(),
        };
        mandate
            .run(&backgrounds.keys, backgrounds.inference.answer(admitted))
            .await
    };
    let (began, mut interruptions) = (Instant::now(), 0);
    while backgrounds.raft.leadership().borrow().here {
        let Err(error) = fallible("background-response", attempt()).await else {
            return;
        };
        interruptions += usize::from(matches!(error, Error::Interrupted { .. }));
        let row = error.row();
        if !row.repeatable || interruptions > INTERRUPTIONS || began.elapsed() > PATIENCE {
            let stop = Stop::Failed {
                reason: format!("{:.500}", izar_common::key_text::redact(&error.to_string())),
            };
            // Without a quorum it stays unfinished, and is attempted again.
            let _ = backgrounds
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
