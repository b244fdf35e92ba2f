//! Work on items that no client waits for: the leader indexes documents and runs tuning jobs.
//!
//! The state says what is unfinished, so a new leader needs no hand-over. It indexes a document from its
//! beginning, and continues a job from its last checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_common::tasks;
use izar_consensus::raft::Raft;
use izar_inference::error::{Error, fallible};
use izar_inference::health::Health;
use izar_inference::internal;
use izar_inference::items::{Failure, Items};
use izar_state::items::{Class, Item, Kind};
use izar_state::{Shared, State};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::file_tags::FileTags;
use crate::knowledge::{self, Knowledge};
use crate::tuning::Tuning;
use crate::tuning::slots::{SLOTS, Slots};

/// How many documents the site works on at once, unless more tenants have one.
const DOCUMENTS: usize = 4;

/// The shortest time between two looks at the state.
const LOOK: Duration = Duration::from_millis(20);

/// How often it looks without any change to items, for example to notice that the other site was lost.
const LOOK_ANYWAY: Duration = Duration::from_secs(10);

/// How long work is repeated while it keeps failing for a passing reason.
const PATIENCE: Duration = Duration::from_secs(3600);

/// Works through the unfinished documents and jobs, and tags files.
pub struct Runner {
    pub raft: Raft,
    pub health: Arc<Health>,
    pub items: Arc<Items>,
    pub tags: Arc<FileTags>,
    pub knowledge: Knowledge,
    pub tuning: Arc<Tuning>,
}

impl Runner {
    /// Works whenever this controller leads, until it is dropped.
    pub async fn run(self: Arc<Self>) {
        self.health.settle().await;
        tokio::select! {
            () = run_backlog(self.clone()) => {}
            () = self.tags.run() => {}
        }
    }
}

async fn run_backlog(runner: Arc<Runner>) {
    let (mut applied, mut running) = (runner.raft.applied(), BTreeMap::new());
    let (mut seen, mut looked) = (None, Instant::now());
    let slots = Arc::new(Slots::default());
    loop {
        let leads = runner.raft.leadership().borrow().here;
        let now = Some((leads, runner.raft.state().read(State::items_version)));
        if seen != now || looked.elapsed() >= LOOK_ANYWAY {
            (seen, looked) = (now, Instant::now());
            let due = if leads {
                due(runner.raft.state())
            } else {
                Vec::new()
            };
            slots.set_jobs(due.iter().filter(|item| item.kind == Kind::Job).count());
            running.retain(|id, _| due.iter().any(|item| item.id == *id));
            for item in due {
                let start = || {
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "item-retries",
                        (runner.clone(), slots.clone(), item.clone()),
                        |(runner, slots, item)| complete(runner, slots, item),
                    )))
                };
                running.entry(item.id).or_insert_with(start);
            }
        }
        sleep(LOOK).await;
        if let Ok(Err(_)) = tokio::time::timeout(LOOK_ANYWAY, applied.changed()).await {
            return;
        }
    }
}

/// Each tenant's oldest document and oldest job, so that none waits for another's backlog. Places that
/// are left go to the next ones.
fn due(state: &Shared) -> Vec<Item> {
    let mut due = Vec::new();
    for (class, count) in [(Class::Document, DOCUMENTS), (Class::Job, SLOTS)] {
        let mut firsts = Vec::new();
        for tenant in state.read(|state| state.tenants_with_backlog(class)) {
            let oldest = state.read(|state| state.backlog(class, &tenant, count));
            firsts.extend(oldest.into_iter().enumerate());
        }
        firsts.sort_unstable_by_key(|(place, item)| (*place, item.id));
        let tenants = firsts.partition_point(|(place, _)| *place == 0);
        due.extend(
            firsts
                .into_iter()
                .take(count.max(tenants))
                .map(|(_, item)| item),
        );
    }
    due
}

/// Works until the item has a result or a failure. `run` then drops the task.
async fn complete(runner: Arc<Runner>, slots: Arc<Slots>, item: Item) {
    let mut failing_since = Instant::now();
    loop {
        let began = Instant::now();
        let Err(error) = attempt(&runner, &slots, &item).await else {
            return;
        };
        // A job that ran for minutes has saved its progress.
        if item.kind == Kind::Job && began.elapsed() > PATIENCE / 10 {
            failing_since = Instant::now();
        }
        // Work waits for as long as the object store fails. A single lost object is no such failure.
        if matches!(error, Error::ObjectStore { .. }) && runner.items.is_store_failing() {
            failing_since = Instant::now();
        }
        if !error.row().repeatable || failing_since.elapsed() > PATIENCE {
            let failure = match &error {
                Error::Invalid { .. } | Error::Unsupported { .. } => {
                    Failure::Invalid(error.to_string())
                }
                Error::WrongKey => {
                    Failure::Server("the API key that ordered it was revoked".to_owned())
                }
                _ => Failure::Server(error.to_string()),
            };
            let ending = runner.items.child(&item, Kind::Failure);
            if runner.items.put(ending, &failure, &[]).await.is_ok() {
                return;
            }
        }
        internal::pause(&error).await;
    }
}

async fn attempt(runner: &Runner, slots: &Slots, item: &Item) -> Result<(), Error> {
    match item.kind {
        Kind::Document => fallible("document", knowledge::ingest(&runner.knowledge, item)).await,
        _ => fallible("tuning", runner.tuning.train(slots, item)).await,
    }
}
