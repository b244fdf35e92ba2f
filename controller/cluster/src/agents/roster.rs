//! The connected agents, and the jobs that are sent to them. Knows nothing about Raft.

mod faults;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use izar_common::chat::{Job, Task};
use izar_common::clock::wall_ms;
use izar_common::health::gpu::Health;
use izar_common::health::{Report, WorkerReport};
use izar_common::id::{DeploymentId, Hash, NodeId, TurnId, WorkerId};
use izar_common::manifest::Kind;
use izar_common::prefix::{BLOCK, Name, Namer, Sketch};
use izar_common::quic::{self, Connection};
use izar_common::wire::agent::{FellBack, Recall, Recalled, Resume, Resumed, Submit};
use izar_common::wire::faults::{Fingerprint, Origin, Suspicion};
use izar_common::wire::handshake::Open;
use izar_common::wire::level;
use izar_scheduler::copies::Copies;
use izar_scheduler::fleet::{AgentView, Fleet};
use izar_scheduler::paces::Paces;
use izar_scheduler::prefixes::Prefixes;
use izar_scheduler::queue::Room;
use izar_scheduler::room;
use izar_scheduler::routing::{self, NoPlace, PREFIX_BLOCKS, Place, Requirements};
use izar_scheduler::sick::Triage;
use izar_state::{Config, Deployment};
use tokio::sync::{Notify, watch};

use super::job::{Counted, JobStream, Seat, Watch};

/// How long agents may take to say whether they have an answer. The client is waiting, and the
/// answer can be computed again.
const ATTACH_LIMIT: Duration = Duration::from_millis(500);

/// Tokens of prompt and delivered answer that one job may carry: the frame's limit. Contexts are
/// far shorter, and the gateway refuses longer prompts earlier.
pub const JOB_TOKENS: usize = 1_000_000;

/// Sessions and the fleet, under one lock that is never held over an await.
pub struct Roster {
    config: watch::Receiver<Arc<Config>>,
    soft: Mutex<Soft>,
    asks: AtomicU64,
    /// Notified when there may be room for a job, because one has ended or an agent has reported.
    pub freed: Notify,
    /// Notified when an agent connects or disconnects, or one of its workers changes.
    pub moved: Notify,
}

struct Soft {
    fleet: Fleet,
    prefixes: Prefixes,
    paces: Paces,
    /// The same for prompts, until the first output.
    prompt_paces: Paces,
    triage: Triage,
    copies: Copies,
    /// What agents have not been told yet. There is at most one for each suspect.
    acquittals: Vec<(NodeId, Fingerprint)>,
    sessions: HashMap<NodeId, Connection>,
    /// What the clock showed at the last look.
    clock_ms: u64,
}

impl Soft {
    /// Reads the clock, and corrects the times that it gave if it has been set back since.
    fn now_ms(&mut self) -> u64 {
        let now_ms = wall_ms();
        if now_ms < self.clock_ms {
            self.fleet.rewind(now_ms);
            self.paces = Paces::default();
            self.prompt_paces = Paces::default();
            self.triage = Triage::default();
        }
        self.clock_ms = now_ms;
        now_ms
    }
}

impl Roster {
    pub fn new(config: watch::Receiver<Arc<Config>>) -> Self {
        let (fleet, prefixes) = (Fleet::new(wall_ms()), Prefixes::default());
        let soft = Soft {
            clock_ms: fleet.since_ms,
            fleet,
            prefixes,
            paces: Paces::default(),
            prompt_paces: Paces::default(),
            triage: Triage::default(),
            copies: Copies::default(),
            acquittals: Vec::new(),
            sessions: HashMap::new(),
        };
        Self {
            config,
            soft: Mutex::new(soft),
            asks: AtomicU64::new(0),
            freed: Notify::new(),
            moved: Notify::new(),
        }
    }

    fn soft(&self) -> MutexGuard<'_, Soft> {
        self.soft.lock().expect("no panic while the fleet is held")
    }

    /// Uses the fleet without copying it. Every job waits meanwhile.
    pub fn with_fleet<T>(&self, visit: impl FnOnce(&mut Fleet) -> T) -> T {
        visit(&mut self.soft().fleet)
    }

    /// Returns a copy of what is known now.
    pub fn fleet(&self) -> Fleet {
        let mut soft = self.soft();
        soft.now_ms();
        soft.fleet.clone()
    }

    /// Counts a new connection. Returns whether it must be refused, because it comes from a clone of an agent
    /// that has a session.
    pub fn is_clone(&self, agent: &NodeId, connection: &Connection) -> bool {
        let soft = &mut *self.soft();
        let (Some(session), Some(view)) =
            (soft.sessions.get(agent), soft.fleet.agents.get_mut(agent))
        else {
            return false;
        };
        let was_known = view.is_cloned();
        view.takeovers.count(wall_ms());
        if view.is_cloned() && !was_known {
            log::error!(agent:%, kept:% = session.remote_addr(), refused:% = connection.remote_addr(); "two agents have the same name; give one its own certificate");
        }
        view.is_cloned()
    }

    /// Registers an agent's session and closes its older one, if any. Returns false if the fleet is
    /// full.
    pub fn join(&self, agent: &NodeId, connection: &Connection) -> bool {
        let mut soft = self.soft();
        if !soft.fleet.connect(agent, wall_ms()) {
            return false;
        }
        if let Some(view) = soft.fleet.agents.get_mut(agent) {
            view.level = connection.level();
        }
        soft.prefixes.forget(agent);
        if let Some(old) = soft.sessions.insert(agent.clone(), connection.clone()) {
            old.close("replaced by a newer session of the same agent");
        }
        drop(soft);
        self.moved.notify_one();
        true
    }

    /// Removes an agent's session, unless a newer one has replaced it.
    pub fn leave(&self, agent: &NodeId, connection: &Connection) -> bool {
        let mut soft = self.soft();
        let current = soft.sessions.get(agent).map(Connection::stable_id);
        if current != Some(connection.stable_id()) {
            return false;
        }
        soft.sessions.remove(agent);
        soft.fleet.disconnect(agent);
        soft.prefixes.forget(agent);
        drop(soft);
        self.moved.notify_one();
        true
    }

    /// Forgets a disconnected agent; returns whether there was one.
    pub fn forget(&self, agent: &NodeId) -> bool {
        self.soft().fleet.forget(agent)
    }

    /// Stores a report, unless a newer session has replaced this one.
    pub fn report(&self, agent: &NodeId, connection: &Connection, report: Report) {
        let mut soft = self.soft();
        if soft.sessions.get(agent).map(Connection::stable_id) != Some(connection.stable_id()) {
            return;
        }
        let states = |workers: &[WorkerReport]| {
            workers
                .iter()
                .map(|w| (w.worker.clone(), w.state))
                .collect::<Vec<_>>()
        };
        let gpus = |health: &Health| {
            health
                .gpus
                .iter()
                .map(|gpu| (gpu.id.clone(), gpu.state))
                .collect::<Vec<_>>()
        };
        let look = |report: &Report| {
            let health = &report.health;
            (
                states(&report.workers),
                gpus(health),
                health.fault.clone(),
                health.last_repair.clone(),
            )
        };
        let before = soft
            .fleet
            .agents
            .get(agent)
            .and_then(|view| view.report.as_deref().map(look));
        let moved = before.is_none_or(|before| before != look(&report));
        soft.prefixes.report(agent, &report);
        let now_ms = soft.now_ms();
        soft.fleet.report(agent, report, now_ms);
        drop(soft);
        self.freed.notify_one();
        if moved {
            self.moved.notify_one();
        }
    }

    /// The revision of a deployment that new requests are tokenized for.
    pub fn revision(&self, config: &Config, deployment: &Deployment) -> Hash {
        routing::revision(&self.soft().fleet, config, deployment)
    }

    /// Stores which prompt prefixes a worker has cached, unless a newer session has replaced this
    /// one.
    pub fn sketch(
        &self,
        agent: &NodeId,
        connection: &Connection,
        worker: &WorkerId,
        sketch: Sketch,
    ) {
        let mut soft = self.soft();
        if soft.sessions.get(agent).map(Connection::stable_id) == Some(connection.stable_id()) {
            soft.prefixes.sketch(agent, worker, sketch);
        }
    }

    /// Stores what an agent says beside its reports, unless a newer session has replaced this one.
    pub fn update(
        &self,
        agent: &NodeId,
        connection: &Connection,
        change: impl FnOnce(&mut AgentView),
    ) {
        let mut soft = self.soft();
        if soft.sessions.get(agent).map(Connection::stable_id) == Some(connection.stable_id())
            && let Some(view) = soft.fleet.agents.get_mut(agent)
        {
            change(view);
        }
    }

    /// Stores why a worker uses slower kernels.
    pub fn fell_back(&self, agent: &NodeId, connection: &Connection, message: FellBack) {
        let mut soft = self.soft();
        if soft.sessions.get(agent).map(Connection::stable_id) == Some(connection.stable_id())
            && let Some(view) = soft.fleet.agents.get_mut(agent)
            && view
                .workers()
                .iter()
                .any(|known| known.worker == message.worker)
        {
            view.fall_backs.insert(message.worker, message.reasons);
        }
    }

    pub fn connection(&self, agent: &NodeId) -> Option<Connection> {
        self.soft().sessions.get(agent).cloned()
    }

    /// Number of this controller's jobs on an agent.
    pub fn jobs(&self, agent: &NodeId) -> u32 {
        self.soft()
            .fleet
            .agents
            .get(agent)
            .map_or(0, |view| view.jobs())
    }

    pub(super) fn end(&self, agent: &NodeId, worker: &WorkerId) {
        self.soft().fleet.end(agent, worker);
        self.freed.notify_one();
    }

    /// Returns how many jobs the workers of a deployment can take.
    pub fn room(&self, deployment: &DeploymentId, revision: Hash) -> Room {
        let config = self.config.borrow().clone();
        let required = Requirements::any(deployment, revision, wall_ms());
        room::room(&self.soft().fleet, &config, &required)
    }

    /// Chooses a worker and counts the job for it.
    fn place(
        self: &Arc<Self>,
        job: &Job,
        avoid: &[WorkerId],
        watch: Option<&Watch>,
    ) -> Result<(Counted, Connection, Suspicion), NoPlace> {
        let config = self.config.borrow().clone();
        let names = names(job, &config);
        let (now_ms, mut soft) = (wall_ms(), self.soft());
        let chosen = watch.and_then(|watch| watch.chosen.as_ref());
        let copy = watch.and_then(|watch| soft.copies.worker(&watch.request));
        let required = Requirements {
            deployment: &job.deployment,
            revision: job.revision,
            numerics: job.numerics,
            avoid,
            request: watch.map(|watch| &watch.request),
            beside: watch
                .and_then(|watch| watch.first.get())
                .or(copy.as_ref())
                .filter(|_| job.attempt == 0 && avoid.is_empty()),
            chosen,
            class: job.class,
            tokens: u32::try_from(job.prompt.len() + job.delivered.len()).unwrap_or(u32::MAX),
            names: &names,
            now_ms,
            rotation: self.asks.fetch_add(1, Ordering::Relaxed),
        };
        let place = routing::place(&soft.fleet, &soft.prefixes, &config, &required)?;
        let connection = soft
            .sessions
            .get(&place.agent)
            .expect("a connected agent has a session")
            .clone();
        soft.fleet.begin(&place.agent, &place.worker);
        soft.prefixes.sent(&place.worker, &names, required.now_ms);
        let Place {
            agent,
            worker,
            numerics,
            why,
            suspicion,
        } = place;
        if let Some(watch) = watch {
            watch.first.get_or_init(|| worker.clone());
            soft.copies.placed(&watch.request, job.class, &worker);
        }
        // An external engine cannot continue a grammar.
        let is_pinned = job.sampling.grammar.is_some()
            && config
                .plan
                .workers
                .get(&worker)
                .is_some_and(|place| place.engine.external.is_some());
        // A job that was moved once, or that had to take a slow worker, stays. It would otherwise
        // move in circles.
        let stays = job.attempt > 0
            || is_pinned
            || chosen.is_some()
            || soft.fleet.agents[&agent].is_sick(&worker);
        let prompt = why.tokens - why.chosen.cached_tokens;
        let (roster, why, sent) = (self.clone(), Some(why), Instant::now());
        Ok((
            Counted {
                roster,
                agent,
                worker,
                numerics,
                why,
                sent,
                stays,
                prompt: (prompt > 0).then_some(prompt),
            },
            connection,
            suspicion,
        ))
    }

    /// Finds the agent that still has the answer of a job which another controller started, and
    /// reads it from its beginning.
    pub async fn attach(self: &Arc<Self>, turn: TurnId, choice: u32) -> Option<JobStream> {
        self.ask_all(|agent, connection| self.required(agent, connection, turn, choice))
            .await
    }

    /// Finds the sealed request of a turn which another controller started.
    pub async fn recall(&self, turn: TurnId) -> Option<Vec<u8>> {
        let recall = |_, connection: Connection| async move {
            let asking = async {
                let (mut tx, mut rx) = connection.open_bi(Open::Recall).await.ok()?;
                tx.send(&Recall { turn }).await.ok()?;
                quic::finish(&mut tx);
                rx.expect::<Recalled>().await.ok()?.capsule
            };
            tokio::time::timeout(ATTACH_LIMIT, asking).await.ok()?
        };
        self.ask_all(recall).await
    }

    /// Asks all agents at once and returns the first answer.
    async fn ask_all<T, F: Future<Output = Option<T>>>(
        &self,
        required: impl Fn(NodeId, Connection) -> F,
    ) -> Option<T> {
        let sessions: Vec<(NodeId, Connection)> = self
            .soft()
            .sessions
            .iter()
            .map(|(agent, connection)| (agent.clone(), connection.clone()))
            .collect();
        let mut asked: FuturesUnordered<_> = sessions
            .into_iter()
            .map(|(agent, connection)| required(agent, connection))
            .collect();
        while let Some(found) = asked.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    async fn required(
        self: &Arc<Self>,
        agent: NodeId,
        connection: Connection,
        turn: TurnId,
        choice: u32,
    ) -> Option<JobStream> {
        let asking = async {
            let (mut tx, mut rx) = connection.open_bi(Open::Resume).await.ok()?;
            tx.send(&Resume { turn, choice }).await.ok()?;
            quic::finish(&mut tx);
            match rx.expect::<Resumed>().await.ok()? {
                Resumed::Found { worker, numerics } => Some((worker, numerics, tx, rx)),
                Resumed::Missing => None,
            }
        };
        let (worker, numerics, tx, rx) =
            tokio::time::timeout(ATTACH_LIMIT, asking).await.ok()??;
        self.soft().fleet.begin(&agent, &worker);
        // Another controller placed it there, perhaps because no other worker could take it.
        let stays = self
            .soft()
            .fleet
            .agents
            .get(&agent)
            .is_some_and(|view| view.is_sick(&worker));
        let (roster, why, sent) = (self.clone(), None, Instant::now());
        Some(JobStream::running(
            Counted {
                roster,
                agent,
                worker,
                numerics,
                why,
                sent,
                stays,
                prompt: None,
            },
            tx,
            rx,
        ))
    }

    /// Sends a job to the best worker; `avoid` names workers that have just failed it.
    ///
    /// Dropping the future cancels the job.
    pub async fn submit(
        self: &Arc<Self>,
        job: Job,
        avoid: &[WorkerId],
        watch: Option<&Watch>,
    ) -> Result<JobStream, NoPlace> {
        let (counted, connection, suspicion) = self.place(&job, avoid, watch)?;
        let origin = watch.map(|watch| watch.origin(suspicion));
        Ok(send(counted, &connection, job, origin).await)
    }

    /// Sends a job to a particular worker.
    pub async fn submit_to(
        self: &Arc<Self>,
        seat: &Seat,
        job: Job,
        watch: Option<&Watch>,
    ) -> JobStream {
        let origin = watch.map(|watch| {
            let judged = self.soft().fleet.suspects.judge(&watch.request);
            watch.origin(judged.unwrap_or(Suspicion::LastChance))
        });
        let Seat {
            agent,
            worker,
            numerics,
        } = seat.clone();
        let connection = self.connection(&agent);
        self.soft().fleet.begin(&agent, &worker);
        let (roster, sent) = (self.clone(), Instant::now());
        let counted = Counted {
            roster,
            agent,
            worker,
            numerics,
            why: None,
            sent,
            stays: true,
            prompt: None,
        };
        match connection {
            Some(connection) => send(counted, &connection, job, origin).await,
            None => JobStream::unreached(counted, format!("agent {} is not connected", seat.agent)),
        }
    }
}

async fn send(
    counted: Counted,
    connection: &Connection,
    job: Job,
    origin: Option<Origin>,
) -> JobStream {
    let tokens = job.prompt.len() + job.delivered.len();
    if tokens > JOB_TOKENS {
        let reason = format!("the job has {tokens} tokens, the limit is {JOB_TOKENS}");
        return JobStream::refused(counted, reason);
    }
    if !job.task.images().is_empty() && connection.level() < level::SECOND {
        let reason = format!("agent {} is too old for images; restart it", counted.agent);
        return JobStream::unreached(counted, reason);
    }
    if matches!(&job.task, Task::Tune(order) if connection.level() < order.level()) {
        let reason = format!(
            "agent {} is too old for this order; upgrade it",
            counted.agent
        );
        return JobStream::unreached(counted, reason);
    }
    let origin = origin.filter(|_| connection.level() >= level::FOURTH);
    let open = if origin.is_some() {
        Open::WatchedJob
    } else {
        Open::Job
    };
    let (tx, rx) = match connection.open_bi(open).await {
        Ok(streams) => streams,
        Err(error) => {
            let reason = format!("cannot reach agent {}: {error}", counted.agent);
            return JobStream::unreached(counted, reason);
        }
    };
    let submit = Submit {
        worker: counted.worker.clone(),
        job,
    };
    let mut stream = JobStream::running(counted, tx, rx);
    stream.submit(&submit, origin).await;
    stream
}

/// Names the part of a job that a worker can have in its cache: the known tokens, in full blocks.
/// Embeddings and the echo model use no cache.
fn names(job: &Job, config: &Config) -> Vec<Name> {
    let kind = config
        .models
        .get(&job.revision)
        .map(|model| &model.manifest.kind);
    if !job.task.is_answer() || matches!(kind, None | Some(Kind::Echo { .. })) {
        return Vec::new();
    }
    let known = job
        .prompt
        .iter()
        .chain(&job.delivered)
        .copied()
        .take(PREFIX_BLOCKS * BLOCK);
    Namer::new(job.cache_salt).names(&known.collect::<Vec<_>>(), PREFIX_BLOCKS)
}
