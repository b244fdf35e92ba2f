//! Work on items that no client waits for: the leader indexes documents and runs tuning jobs.
//!
//! The state says what is unfinished, so a new leader needs no hand-over. It indexes a document from its
//! beginning, and continues a job from its last checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use izar_common::tasks;
use izar_consensus::raft::RaftHandle;
use izar_inference::error::{Error, catch_panic};
use izar_inference::health::ControllerReadinessService;
use izar_inference::internal;
use izar_inference::items::{IngestOrTuningFailureReason, ProjectItemStore};
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use izar_state::{ReplicatedState, SharedReplicatedState};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::file_marks;
use crate::file_tags::FileLookupTagIndexer;
use crate::knowledge::{self, KnowledgeService};
use crate::tuning::TuningService;
use crate::tuning::slots::{MAX_CONCURRENT_TUNING_JOBS, TuningJobSlots};

/// How many documents the site works on at once, unless more tenants have one.
const MAX_CONCURRENT_INGESTS: usize = 4;

/// The shortest time between two polls of the state.
const MIN_ITEM_BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often the state is polled without any change to items.
const MAX_ITEM_BACKLOG_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How long work is retried while it keeps failing with transient errors.
const ITEM_BACKLOG_RETRY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Works through the unfinished documents and jobs, and tags and marks files.
pub struct IngestAndJobRunner {
    pub raft: RaftHandle,
    pub health: Arc<ControllerReadinessService>,
    pub items: Arc<ProjectItemStore>,
    pub file_tagger: Arc<FileLookupTagIndexer>,
    pub knowledge_service: KnowledgeService,
    pub tuning: Arc<TuningService>,
}

impl IngestAndJobRunner {
    /// Runs whenever this controller leads, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        self.health.wait_for_startup().await;
        tokio::select! {
            () = run_backlog(self.clone()) => {}
            () = self.file_tagger.run() => {}
            () = file_marks::run(&self.raft, &self.items) => {}
        }
    }
}

async fn run_backlog(runner: Arc<IngestAndJobRunner>) {
    let mut applied = runner.raft.watch_applied_index();
    let mut running = BTreeMap::new();
    let mut last_seen = None;
    let mut last_poll = Instant::now();
    let slots = Arc::new(TuningJobSlots::default());
    loop {
        let is_leader = runner.raft.leadership().borrow().is_leader;
        let current = runner.raft.state().read(|state: &ReplicatedState| {
            Some((
                is_leader,
                state.items_version(),
                state.is_partner_lost(),
                state.site_admission(),
            ))
        });
        if last_seen != current || last_poll.elapsed() >= MAX_ITEM_BACKLOG_POLL_INTERVAL {
            last_seen = current;
            last_poll = Instant::now();
            let due = if is_leader {
                due_items(runner.raft.state())
            } else {
                Vec::new()
            };
            slots.set_job_count(due.iter().filter(|item| item.kind == ItemKind::Job).count());
            running.retain(|id, _| due.iter().any(|item| item.id == *id));
            for item in due {
                let start = || {
                    AbortOnDropHandle::new(tokio::spawn(tasks::restarting(
                        "item-retries",
                        (runner.clone(), slots.clone(), item.clone()),
                        |(runner, slots, item)| run_with_retries(runner, slots, item),
                    )))
                };
                running.entry(item.id).or_insert_with(start);
            }
        }
        sleep(MIN_ITEM_BACKLOG_POLL_INTERVAL).await;
        if let Ok(Err(_)) =
            tokio::time::timeout(MAX_ITEM_BACKLOG_POLL_INTERVAL, applied.changed()).await
        {
            return;
        }
    }
}

/// Each tenant's oldest document and oldest job, so that none waits for another's backlog. Slots that are left go to
/// the next oldest.
fn due_items(state: &SharedReplicatedState) -> Vec<ProjectItem> {
    let mut due = Vec::new();
    for (category, max_concurrent) in [
        (ItemKindDiscriminant::Document, MAX_CONCURRENT_INGESTS),
        (ItemKindDiscriminant::Job, MAX_CONCURRENT_TUNING_JOBS),
    ] {
        let mut candidates = Vec::new();
        for tenant in state.read(|state| state.tenants_with_backlog(category)) {
            let oldest = state.read(|state| state.backlog(category, &tenant, max_concurrent));
            candidates.extend(oldest.into_iter().enumerate());
        }
        candidates.sort_unstable_by_key(|(rank, item)| (*rank, item.id));
        let tenant_count = candidates.partition_point(|(rank, _)| *rank == 0);
        due.extend(
            candidates
                .into_iter()
                .take(max_concurrent.max(tenant_count))
                .map(|(_, item)| item),
        );
    }
    due
}

/// Retries until the item has a result or a failure. `run` then drops the task.
async fn run_with_retries(
    runner: Arc<IngestAndJobRunner>,
    slots: Arc<TuningJobSlots>,
    item: ProjectItem,
) {
    let mut failing_since = Instant::now();
    loop {
        let began = Instant::now();
        let Err(error) = attempt(&runner, &slots, &item).await else {
            return;
        };
        // A job that ran for minutes has saved its progress.
        if item.kind == ItemKind::Job && began.elapsed() > ITEM_BACKLOG_RETRY_TIMEOUT / 10 {
            failing_since = Instant::now();
        }
        // Work waits for as long as the object store fails. A single lost object is no such failure.
        if matches!(error, Error::ObjectStore { .. }) && runner.items.is_object_store_failing() {
            failing_since = Instant::now();
        }
        if !error.http_spec().is_retryable || failing_since.elapsed() > ITEM_BACKLOG_RETRY_TIMEOUT {
            let failure = match &error {
                Error::Invalid { .. } | Error::Unsupported { .. } => {
                    IngestOrTuningFailureReason::Invalid(error.to_string())
                }
                Error::InvalidApiKey => IngestOrTuningFailureReason::Server(
                    "the API key that ordered it was revoked".to_owned(),
                ),
                _ => IngestOrTuningFailureReason::Server(error.to_string()),
            };
            let failure_item = runner.items.new_child_item(&item, ItemKind::Failure);
            if runner.items.put(failure_item, &failure, &[]).await.is_ok() {
                return;
            }
        }
        internal::wait_retry_after(&error).await;
    }
}

async fn attempt(
    runner: &IngestAndJobRunner,
    slots: &TuningJobSlots,
    item: &ProjectItem,
) -> Result<(), Error> {
    match item.kind {
        ItemKind::Document => {
            catch_panic(
                "document",
                knowledge::ingest(&runner.knowledge_service, item),
            )
            .await
        }
        _ => catch_panic("tuning", runner.tuning.train(slots, item)).await,
    }
}
