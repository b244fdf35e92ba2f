//! Sends LoRA adapters and tuning requests to one worker, which keeps the adapters in memory between requests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use izar_cluster::agents::{
    AgentConnectionPool, JobLocation, JobLostError, RequestCrashAttribution,
};
use izar_common::chat::{JobEvent, JobTask, PriorityClass, SamplingOptions, WorkerJob};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, ItemId, NodeId, TurnId, WorkerId};
use izar_common::tune::{FineTuningWorkerRequest, FineTuningWorkerResponse, TuningUploadKind};
use izar_common::wire::faults::RequestRetryFingerprint;
use izar_consensus::raft::RaftHandle;
use izar_state::RegisteredModel;
use izar_state::items::{MAX_ITEM_PART_BYTES, ProjectItem};
use tokio::sync::OnceCell;

use crate::error::Error;
use crate::items::{self, ProjectItemStore};
use crate::models::ResolvedModel;

/// While client requests arrive, each step of saving is followed by a sleep of this many times its duration, up to
/// `MAX_ADAPTER_SAVE_SLEEP`. A request then meets at most one step, and the requests that the step delayed can catch up.
const ADAPTER_SAVE_SLEEP_FACTOR: u32 = 9;
const MAX_ADAPTER_SAVE_SLEEP: Duration = Duration::from_millis(200);

/// What a [`TuningWorkerSession`] needs to move adapters between workers and storage.
pub struct AdapterTransferService {
    pub(crate) raft: RaftHandle,
    pub(crate) agents: AgentConnectionPool,
    pub(crate) items: Arc<ProjectItemStore>,
    /// The transfers in flight: at most one for each running request or job.
    pub(crate) in_flight: Mutex<HashMap<AdapterTransferDestination, Weak<SharedAdapterTransfer>>>,
}

/// A worker, and the name under which it stores the adapter or checkpoint.
type AdapterTransferDestination = (NodeId, WorkerId, ItemId);

/// The shared result of sending an item. If the sending task is cancelled, one of the waiting tasks takes over.
type SharedAdapterTransfer = OnceCell<Result<(), Error>>;

/// A part of a checkpoint, as a worker sends it.
struct TuningCheckpointPart {
    /// The size of the whole checkpoint.
    total_bytes: usize,
    bytes: Vec<u8>,
}

/// A series of tuning requests to the same worker.
pub struct TuningWorkerSession<'a> {
    adapters: &'a AdapterTransferService,
    model: &'a ResolvedModel,
    /// `None` until the scheduler has chosen the worker.
    pub location: Option<JobLocation>,
    /// Workers that should not be chosen.
    pub avoided_workers: Vec<WorkerId>,
    crash_watch: Option<RequestCrashAttribution>,
}

impl AdapterTransferService {
    /// The number of a base model's layers, unless this controller cannot read its files.
    pub async fn base_layer_count(&self, model: &RegisteredModel) -> Option<usize> {
        Some(self.agents.footprint(model).await.ok()?.layer_count())
    }

    /// Joins the running transfer to a destination, or adds one.
    fn join_transfer(&self, destination: AdapterTransferDestination) -> Arc<SharedAdapterTransfer> {
        let mut in_flight = self
            .in_flight
            .lock()
            .expect("no code panics while it holds this lock");
        in_flight.retain(|_, entry| entry.upgrade().is_some_and(|entry| !entry.initialized()));
        let transfer = in_flight
            .get(&destination)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        in_flight.insert(destination, Arc::downgrade(&transfer));
        transfer
    }
}

impl<'a> TuningWorkerSession<'a> {
    pub fn new(
        adapters: &'a AdapterTransferService,
        model: &'a ResolvedModel,
        location: Option<JobLocation>,
    ) -> Self {
        Self {
            adapters,
            model,
            location,
            avoided_workers: Vec::new(),
            crash_watch: None,
        }
    }

    /// Makes the session count as one request in crash tracking, so that a tuning job cannot crash one worker after
    /// another.
    pub fn for_job(mut self, job: &ProjectItem) -> Self {
        // The low half of an id is random.
        let fingerprint = RequestRetryFingerprint {
            work: job.id.0.0 as u64,
            body: None,
        };
        self.crash_watch = Some(RequestCrashAttribution::new(fingerprint, job.key.clone()));
        self
    }

    /// Sends a tuning request. If the worker has failed or lost the adapter, the error is [`Error::Interrupted`].
    pub async fn call(
        &mut self,
        request: FineTuningWorkerRequest,
    ) -> Result<FineTuningWorkerResponse, Error> {
        let job = WorkerJob {
            turn: TurnId::random(wall_ms()),
            choice: 0,
            attempt: 0,
            deployment: self.model.deployment.clone(),
            revision: self.model.revision,
            task: JobTask::Tune(request),
            prompt: Vec::new(),
            delivered: Vec::new(),
            sampling: SamplingOptions::default(),
            cache_salt: [0; 16],
            numerics: None,
            class: PriorityClass::Batch,
            sealed_request: Vec::new(),
        };
        let agents = &self.adapters.agents;
        if self.location.is_none() && agents.needs_waking(&job.deployment) {
            agents
                .wake(&job.deployment, None)
                .await
                .map_err(|reason| Error::NoReplica { reason })?;
        }
        let mut stream = match &self.location {
            Some(location) => {
                agents
                    .submit_to(location, job, self.crash_watch.as_ref())
                    .await
            }
            None => {
                agents
                    .submit_avoiding(job, &self.avoided_workers, self.crash_watch.as_ref())
                    .await?
            }
        };
        self.location = Some(stream.location());
        match stream.next().await {
            Ok(JobEvent::Tuned(FineTuningWorkerResponse::Missing)) => {
                Err(interrupted("the worker has lost the adapter"))
            }
            Ok(JobEvent::Tuned(response)) => Ok(response),
            Ok(JobEvent::Refused { reason }) => Err(Error::invalid("model", reason)),
            Ok(JobEvent::Failed {
                reason,
                retryable: false,
            }) => Err(Error::Failed { reason }),
            Ok(JobEvent::Failed { reason, .. }) | Err(JobLostError(reason)) => {
                Err(interrupted(&reason))
            }
            Ok(_) => Err(unexpected_response()),
        }
    }

    /// Sends a stored adapter or checkpoint, which the worker will know as `name`. Requests that need it
    /// there at the same time share one transfer.
    pub async fn send_item(
        &mut self,
        name: ItemId,
        artifact: TuningUploadKind,
        item: &ProjectItem,
    ) -> Result<(), Error> {
        let transfer = match self.location.clone() {
            Some(location) => self
                .adapters
                .join_transfer((location.agent, location.worker, name)),
            None => Arc::default(),
        };
        let sending = Box::pin(self.send_parts(name, artifact, item));
        transfer.get_or_init(|| sending).await.clone()
    }

    async fn send_parts(
        &mut self,
        name: ItemId,
        artifact: TuningUploadKind,
        item: &ProjectItem,
    ) -> Result<(), Error> {
        for index in 1..item.parts {
            let bytes = self.adapters.items.read_part(item, index).await?;
            let offset = usize::from(index - 1) * MAX_ITEM_PART_BYTES;
            if self
                .put_part(name, artifact, offset, item.bytes as usize, bytes)
                .await?
                .is_some()
            {
                break;
            }
        }
        Ok(())
    }

    /// Sends one part. Once the worker has all parts, returns the fingerprint of its base model.
    pub async fn put_part(
        &mut self,
        name: ItemId,
        artifact: TuningUploadKind,
        offset: usize,
        total_bytes: usize,
        bytes: Vec<u8>,
    ) -> Result<Option<Hash>, Error> {
        let offset = offset as u32;
        let total_bytes = total_bytes as u32;
        match self
            .call(FineTuningWorkerRequest::Put {
                name,
                content: artifact,
                offset,
                total: total_bytes,
                bytes,
            })
            .await?
        {
            FineTuningWorkerResponse::Stored { base } => Ok(base),
            _ => Err(unexpected_response()),
        }
    }

    /// Stores the checkpoint of a run as `item`, or only the adapter, which is its first third. Only one
    /// part is in memory at a time.
    pub async fn save(
        &mut self,
        run: ItemId,
        artifact: TuningUploadKind,
        item: ProjectItem,
        label: &impl serde::Serialize,
    ) -> Result<(), Error> {
        let mut part = self.get_part(run, 0).await?;
        let saved_bytes = if artifact == TuningUploadKind::Adapter {
            part.total_bytes / 3
        } else {
            part.total_bytes
        };
        let mut writer =
            items::ProjectItemWriter::begin(&self.adapters.items, item, label, saved_bytes).await?;
        for offset in (0..saved_bytes).step_by(MAX_ITEM_PART_BYTES) {
            if offset > 0 {
                part = throttle(self.adapters, self.get_part(run, offset)).await?;
            }
            let bytes = part
                .bytes
                .get(..MAX_ITEM_PART_BYTES.min(saved_bytes - offset));
            throttle(
                self.adapters,
                writer.write(bytes.ok_or_else(unexpected_response)?),
            )
            .await?;
        }
        Ok(())
    }

    /// Fetches the part of a run's checkpoint that begins at `offset`.
    async fn get_part(
        &mut self,
        run: ItemId,
        offset: usize,
    ) -> Result<TuningCheckpointPart, Error> {
        const { assert!(izar_common::tune::MAX_ADAPTER_PART_BYTES >= MAX_ITEM_PART_BYTES) };
        let offset = offset as u32;
        match self
            .call(FineTuningWorkerRequest::Get { run, offset })
            .await?
        {
            FineTuningWorkerResponse::Part { total, bytes } => Ok(TuningCheckpointPart {
                total_bytes: total as usize,
                bytes,
            }),
            _ => Err(unexpected_response()),
        }
    }
}

/// Runs a background step, and then sleeps, so that client requests can use the agent's connection and the Raft log.
async fn throttle<T>(adapters: &AdapterTransferService, step: impl Future<Output = T>) -> T {
    let applied_index = || *adapters.raft.watch_applied_index().borrow();
    let began = Instant::now();
    let index_before = applied_index();
    let output = step.await;
    let took = began.elapsed();
    tokio::time::sleep(took).await;
    // The step itself writes at most one log entry, so more entries mean that requests are arriving.
    if applied_index() > index_before + 1 {
        let delay = MAX_ADAPTER_SAVE_SLEEP.min(ADAPTER_SAVE_SLEEP_FACTOR * took);
        tokio::time::sleep(delay.saturating_sub(took)).await;
    }
    output
}

fn interrupted(reason: &str) -> Error {
    Error::Interrupted {
        reason: reason.to_owned(),
    }
}

/// The error for a worker's response that does not match the tuning request.
pub fn unexpected_response() -> Error {
    Error::Failed {
        reason: "the worker gave an unexpected reply".to_owned(),
    }
}
