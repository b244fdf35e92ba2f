//! Gives orders about adapters to one worker, which keeps them in memory between the orders.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use izar_cluster::agents::{AgentLost, Agents, Seat, Watch};
use izar_common::chat::{Class, Job, JobEvent, Sampling, Task};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, ItemId, NodeId, TurnId, WorkerId};
use izar_common::tune::{Content, Order, Reply};
use izar_common::wire::faults::Fingerprint;
use izar_consensus::raft::Raft;
use izar_state::items::{Item, PART_BYTES};
use tokio::sync::OnceCell;

use crate::error::Error;
use crate::items::{self, Items};
use crate::models::Served;

/// While requests arrive, each step of saving is followed by a pause of this many times its length,
/// up to the limit. A request then meets at most one step, and those that it delayed can catch up.
const PAUSE_RATIO: u32 = 9;
const PAUSE_LIMIT: Duration = Duration::from_millis(200);

/// How the agents of version 0.3.0 and before refuse every order for a split model.
const NOT_WHEN_SPLIT: &str = "adapters need a deployment that is not split";

/// What a [`Visit`] needs to move adapters between workers and storage.
pub struct Adapters {
    pub(crate) raft: Raft,
    pub(crate) agents: Agents,
    pub(crate) items: Arc<Items>,
    /// At most one for each running request or job.
    pub(crate) transfers: Mutex<HashMap<Destination, Weak<Transfer>>>,
}

/// A worker, and its name for what it is sent.
type Destination = (NodeId, WorkerId, ItemId);

/// The result of sending an item. If its sender is cancelled, one of those who wait takes over.
type Transfer = OnceCell<Result<(), Error>>;

/// A series of orders to the same worker.
pub struct Visit<'a> {
    adapters: &'a Adapters,
    served: &'a Served,
    /// `None` until the scheduler has chosen the worker.
    pub seat: Option<Seat>,
    /// Workers that should not be chosen.
    pub avoid: Vec<WorkerId>,
    watch: Option<Watch>,
}

impl Adapters {
    /// The workers whose agents are too old for an order.
    pub fn too_old_for(&self, order: &Order) -> Vec<WorkerId> {
        let fleet = self.agents.fleet();
        let old = fleet
            .agents
            .values()
            .filter(|view| view.level < order.level());
        old.flat_map(|view| view.workers())
            .map(|report| report.worker.clone())
            .collect()
    }

    /// Joins the running transfer to a destination, or adds one.
    fn transfer(&self, to: Destination) -> Arc<Transfer> {
        let mut all = self
            .transfers
            .lock()
            .expect("no code panics while it holds this lock");
        all.retain(|_, one| one.upgrade().is_some_and(|one| !one.initialized()));
        let transfer = all.get(&to).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(to, Arc::downgrade(&transfer));
        transfer
    }
}

impl<'a> Visit<'a> {
    pub fn new(adapters: &'a Adapters, served: &'a Served, seat: Option<Seat>) -> Self {
        Self {
            adapters,
            served,
            seat,
            avoid: Vec::new(),
            watch: None,
        }
    }

    /// Makes all orders count as one request, so that a tuning job cannot crash one worker after another.
    pub fn for_job(mut self, job: &Item) -> Self {
        // The low half of an id is random.
        let request = Fingerprint {
            work: job.id.0.0 as u64,
            body: None,
        };
        self.watch = Some(Watch::new(request, job.key.clone()));
        self
    }

    /// Gives an order. If the worker has failed or forgotten, the error is [`Error::Interrupted`].
    pub async fn order(&mut self, order: Order) -> Result<Reply, Error> {
        let job = Job {
            turn: TurnId::random(wall_ms()),
            choice: 0,
            attempt: 0,
            deployment: self.served.deployment.clone(),
            revision: self.served.revision,
            task: Task::Tune(order),
            prompt: Vec::new(),
            delivered: Vec::new(),
            sampling: Sampling::default(),
            cache_salt: [0; 16],
            numerics: None,
            class: Class::Batch,
            capsule: Vec::new(),
        };
        let agents = &self.adapters.agents;
        if self.seat.is_none() && agents.needs_waking(&job.deployment) {
            agents
                .wake(&job.deployment, None)
                .await
                .map_err(|reason| Error::NoReplica { reason })?;
        }
        let mut stream = match &self.seat {
            Some(seat) => agents.submit_to(seat, job, self.watch.as_ref()).await,
            None => {
                agents
                    .submit_avoiding(job, &self.avoid, self.watch.as_ref())
                    .await?
            }
        };
        self.seat = Some(stream.seat());
        match stream.next().await {
            Ok(JobEvent::Tuned(Reply::Missing)) => {
                Err(interrupted("the worker has lost the adapter"))
            }
            Ok(JobEvent::Tuned(reply)) => Ok(reply),
            // Another replica may be on a newer agent.
            Ok(JobEvent::Refused { reason }) if reason == NOT_WHEN_SPLIT => Err(interrupted(
                "the agent is too old for adapters on a split model; ask an operator to upgrade it",
            )),
            Ok(JobEvent::Refused { reason }) => Err(Error::invalid("model", reason)),
            Ok(JobEvent::Failed {
                reason,
                retryable: false,
            }) => Err(Error::Failed { reason }),
            Ok(JobEvent::Failed { reason, .. }) | Err(AgentLost(reason)) => {
                Err(interrupted(&reason))
            }
            Ok(_) => Err(unexpected()),
        }
    }

    /// Sends a stored adapter or checkpoint, which the worker will know as `name`. Requests that need it
    /// there at the same time share one transfer.
    pub async fn supply(
        &mut self,
        name: ItemId,
        content: Content,
        item: &Item,
    ) -> Result<(), Error> {
        let transfer = match self.seat.clone() {
            Some(seat) => self.adapters.transfer((seat.agent, seat.worker, name)),
            None => Arc::default(),
        };
        let sending = Box::pin(self.send(name, content, item));
        transfer.get_or_init(|| sending).await.clone()
    }

    async fn send(&mut self, name: ItemId, content: Content, item: &Item) -> Result<(), Error> {
        for index in 1..item.parts {
            let bytes = self.adapters.items.part(item, index).await?;
            let offset = usize::from(index - 1) * PART_BYTES;
            if self
                .put(name, content, offset, item.bytes as usize, bytes)
                .await?
                .is_some()
            {
                break;
            }
        }
        Ok(())
    }

    /// Sends a part. Once the worker has the whole, returns the fingerprint of its model.
    pub async fn put(
        &mut self,
        name: ItemId,
        content: Content,
        offset: usize,
        total: usize,
        bytes: Vec<u8>,
    ) -> Result<Option<Hash>, Error> {
        let (offset, total) = (offset as u32, total as u32);
        match self
            .order(Order::Put {
                name,
                content,
                offset,
                total,
                bytes,
            })
            .await?
        {
            Reply::Stored { base } => Ok(base),
            _ => Err(unexpected()),
        }
    }

    /// Stores the checkpoint of a run as `item`, or only the adapter, which is its first third. Only one
    /// part is in memory at a time.
    pub async fn save(
        &mut self,
        run: ItemId,
        content: Content,
        item: Item,
        label: &impl serde::Serialize,
    ) -> Result<(), Error> {
        let (total, mut part) = self.get(run, 0).await?;
        let wanted = total / if content == Content::Adapter { 3 } else { 1 };
        let mut writer = items::Writer::begin(&self.adapters.items, item, label, wanted).await?;
        for offset in (0..wanted).step_by(PART_BYTES) {
            if offset > 0 {
                (_, part) = give_way(self.adapters, self.get(run, offset)).await?;
            }
            let bytes = part.get(..PART_BYTES.min(wanted - offset));
            give_way(self.adapters, writer.write(bytes.ok_or_else(unexpected)?)).await?;
        }
        Ok(())
    }

    /// Returns the size of a run's checkpoint, and a part of it.
    async fn get(&mut self, run: ItemId, offset: usize) -> Result<(usize, Vec<u8>), Error> {
        const { assert!(izar_common::tune::PART_BYTES >= PART_BYTES) };
        let offset = offset as u32;
        match self.order(Order::Get { run, offset }).await? {
            Reply::Part { total, bytes } => Ok((total as usize, bytes)),
            _ => Err(unexpected()),
        }
    }
}

/// Takes a step that no client waits for, and then leaves the agent's connection and the log to requests.
async fn give_way<T>(adapters: &Adapters, step: impl Future<Output = T>) -> T {
    let applied = || *adapters.raft.applied().borrow();
    let (began, before) = (Instant::now(), applied());
    let done = step.await;
    let took = began.elapsed();
    tokio::time::sleep(took).await;
    // The step itself writes at most one entry.
    if applied() > before + 1 {
        let pause = PAUSE_LIMIT.min(PAUSE_RATIO * took);
        tokio::time::sleep(pause.saturating_sub(took)).await;
    }
    done
}

fn interrupted(reason: &str) -> Error {
    Error::Interrupted {
        reason: reason.to_owned(),
    }
}

/// The error for a reply that does not belong to its order.
pub fn unexpected() -> Error {
    Error::Failed {
        reason: "the worker gave an unexpected reply".to_owned(),
    }
}
