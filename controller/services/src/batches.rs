//! Batches: files of requests that are answered when workers have spare capacity.
//!
//! Any controller stores a batch (`labels`), and the leader runs it (`runner`). The leader reads the file (`input`,
//! `parser`), runs each `line`, and saves the `results`, which finally become the `output`. Only a [`BatchLineHandler`] knows
//! how to parse and answer the body of a line.

mod buffered_writer;
mod input;
mod job;
mod labels;
mod line;
mod output;
mod parser;
mod results;
mod runner;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_cluster::sites::gate::SiteAdmissionGate;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, TurnId};
use izar_config::limits::ApiLimits;
use izar_consensus::raft::RaftHandle;
use izar_inference::InferenceHandles;
use izar_inference::auth::ApiCaller;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::end_user::EndUserNameHash;
use izar_inference::error::Error;
use izar_inference::items::ProjectItemStore;
use izar_inference::keys::ApiKeyAuthenticator;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::batches::MAX_UNFINISHED_BATCHES;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use izar_state::turns::TurnRecord;
use serde::de::IgnoredAny;

use labels::SavedResultChunkMetadata;
pub use labels::{BatchOutcome, BatchProgress, BatchSpec, BatchStopReason, TimestampedBatchEvent};
pub use runner::run;

/// What the id of a batch begins with.
pub const BATCH_ID_PREFIX: &str = "batch_";

/// Stores batches, and reports their progress.
pub struct BatchService {
    raft: RaftHandle,
    items: Arc<ProjectItemStore>,
    keys: Arc<ApiKeyAuthenticator>,
    budget: Arc<MemoryAndThreadBudget>,
    limits: Arc<ApiLimits>,
    site_gate: SiteAdmissionGate,
    endpoints: BatchApiHooks,
}

/// What batches need from the API.
pub struct BatchApiHooks {
    /// The routes that a batch may name.
    pub routes: Vec<Box<dyn BatchLineHandler>>,
    /// Writes the body of a line that has failed.
    pub write_error: fn(&Error) -> Vec<u8>,
}

/// Answers the lines for one endpoint as if a client had sent them.
pub trait BatchLineHandler: Send + Sync {
    /// The `endpoint` of its batches.
    fn path(&self) -> &'static str;

    /// The scope that its requests need.
    fn operation(&self) -> ApiOperationScope;

    /// Whether the memory of an answer is already reserved from its key's budget.
    fn reserves_answer_memory(&self) -> bool;

    fn answer(&self, line: BatchLineAttempt) -> BoxFuture<'_, Result<BatchLineAnswer, Error>>;
}

/// One attempt at a request of a batch. Its key has been checked.
pub struct BatchLineAttempt {
    pub ctx: RequestContext,
    pub caller: ApiCaller,
    pub body: Bytes,
    /// An earlier turn of this line. Unless the request has several prompts, it repeats that turn, and so counts only
    /// once.
    pub earlier_turn: Option<TurnRecord>,
    /// Whether the last quarter of the batch's completion window is still ahead.
    pub can_wait: bool,
}

/// The whole answer to a request of a batch.
pub struct BatchLineAnswer {
    pub turn: TurnId,
    pub body: Bytes,
    /// What a direct call would get in `X-Izar-Omitted`.
    pub omitted: Option<String>,
}

/// What is stored of a batch.
pub struct StoredBatchRecord {
    pub spec: BatchSpec,
    pub progress: BatchProgress,
    pub stop: Option<TimestampedBatchEvent<BatchStopReason>>,
    pub end: Option<TimestampedBatchEvent<BatchOutcome>>,
}

impl BatchService {
    pub fn new(
        handles: &InferenceHandles,
        raft: RaftHandle,
        endpoints: BatchApiHooks,
    ) -> Arc<Self> {
        Arc::new(Self {
            raft,
            items: handles.items.clone(),
            keys: handles.keys.clone(),
            budget: handles.budget.clone(),
            limits: handles.limits.clone(),
            site_gate: handles.site_gate.clone(),
            endpoints,
        })
    }

    /// Stores a batch for the file `input`. Its lines count as requests from `address`, and of `user`.
    pub async fn create(
        &self,
        caller: &ApiCaller,
        (address, user): (IpAddr, Option<EndUserNameHash>),
        input: ItemId,
        endpoint: String,
        metadata: Option<BTreeMap<String, String>>,
        output_lifetime_s: Option<u64>,
    ) -> Result<ProjectItem, Error> {
        let item = self.items.new_item(caller, ItemKind::BatchJob, Vec::new());
        let start_ms = self
            .raft
            .state()
            .read(|state| state.short_deadline_base_ms(item.id.0.ms()));
        let spec = BatchSpec {
            input,
            endpoint,
            metadata,
            address,
            expires_ms: start_ms.saturating_add(self.limits.batch_window_ms),
            line_bytes: self.limits.body_bytes,
            image_line_bytes: self.limits.image_body_bytes,
            output_lifetime_s,
            user,
        };
        self.check_access(caller, &spec)?;
        match self.items.put(item, &spec, &[]).await {
            // The state is full of this project's batches.
            Err(Error::Overloaded) => Err(Error::QueueFull {
                reason: format!(
                    "this project is at its limit of {MAX_UNFINISHED_BATCHES} unfinished batches"
                ),
                retry_after_s: 10,
            }),
            result => result,
        }
    }

    /// Tells the leader to stop a batch.
    pub async fn cancel(&self, caller: &ApiCaller, batch: &ProjectItem) -> Result<(), Error> {
        let stop = self
            .items
            .new_item(caller, ItemKind::BatchStop, batch.lineage());
        self.items
            .put(stop, &BatchStopReason::Cancelled, &[])
            .await
            .map(drop)
    }

    /// Reads a batch, as far as this controller has applied the log.
    pub async fn status(&self, batch: &ProjectItem) -> Result<StoredBatchRecord, Error> {
        let spec = self.items.read_label(batch).await?;
        let progress = self.progress(batch).await?;
        let stop = labels::read_marker(self, batch, ItemKind::BatchStop).await?;
        let end = labels::read_marker::<BatchOutcome>(self, batch, ItemKind::BatchEnd).await?;
        let progress = end.as_ref().map_or(progress, |end| end.label.progress);
        Ok(StoredBatchRecord {
            spec,
            progress,
            stop,
            end,
        })
    }

    /// The progress of a batch that has not ended.
    async fn progress(&self, batch: &ProjectItem) -> Result<BatchProgress, Error> {
        let newest = self.raft.state().read(|state| {
            state
                .owned_items(batch, ItemKindDiscriminant::BatchResults)
                .next_back()
        });
        let Some(newest) = newest else {
            return Ok(BatchProgress::default());
        };
        match self
            .items
            .read_label::<SavedResultChunkMetadata<IgnoredAny>>(&newest)
            .await
        {
            // The batch has just ended.
            Err(Error::UnknownItem { .. }) => Ok(BatchProgress::default()),
            saved => Ok(saved?.progress),
        }
    }

    /// Checks a key's expiry, networks and operations. Each line checks models, quotas and the word list.
    fn check_access(&self, caller: &ApiCaller, spec: &BatchSpec) -> Result<(), Error> {
        caller.check_scopes(ApiOperationScope::Files, spec.address, wall_ms())?;
        let operation = self.find_route(&spec.endpoint)?.operation();
        caller.check_scopes(operation, spec.address, wall_ms())
    }

    /// Finds the route that a batch names.
    fn find_route(&self, endpoint: &str) -> Result<&dyn BatchLineHandler, Error> {
        let routes = &self.endpoints.routes;
        let found = routes.iter().find(|route| route.path() == endpoint);
        found.map(Box::as_ref).ok_or_else(|| {
            let paths: Vec<_> = routes.iter().map(|route| route.path()).collect();
            Error::invalid(
                "endpoint",
                format!("`endpoint` must be one of {}", paths.join(", ")),
            )
        })
    }
}
