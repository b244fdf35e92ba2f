//! What the simulated parts share: the time, the random numbers, the replicated state, the messages on their way,
//! and the facts that the checks need. A command commits at once; controllers learn of it late.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use izar_common::chat::{JobEvent, TokenId, WorkerJob};
use izar_common::health::AgentReport;
use izar_common::id::{DeploymentId, NodeId, TurnId, WorkerId};
use izar_common::prefix::{PrefixBlockHasher, PrefixCacheSketch, PromptBlocks};
use izar_common::quic::ReaderDeparture;
use izar_common::wire::faults::{JobRequestIdentity, WorkerFaultCommand, WorkerFaultReport};
use izar_common::wire::work::{AgentWorkReport, ExpectedCacheHit};
use izar_state::command::{Command, CommandReply};
use izar_state::fixture::{self, name};
use izar_state::{ReplicatedConfig, ReplicatedState};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::bugs::Bug;
use crate::clients::Call;
use crate::scenario::Scenario;

/// The shortest tick of a history, and the only one at small scale.
pub const FINE_TICK_MS: u64 = 50;

pub struct World {
    pub scenario: Scenario,
    pub bug: Option<Bug>,
    pub rng: StdRng,
    /// The end of the current tick, and its length.
    pub now_ms: u64,
    pub tick_ms: u64,
    /// Only differences from it are used.
    epoch: Instant,
    /// A copy of `now_ms`, for [`World::clock`].
    clock_ms: Arc<AtomicU64>,
    state: ReplicatedState,
    pub config: Rc<ReplicatedConfig>,
    /// The model that has the faults, and then its fall-back, if it has one.
    pub route: Vec<DeploymentId>,
    pub servers: Vec<NodeId>,
    /// The blocks of the system prompt that a history's calls share. The rest of each prompt is unique, so it is never hashed.
    pub shared_blocks: Rc<PromptBlocks>,
    pub to_agents: MessageQueue<ToAgent>,
    pub to_controllers: MessageQueue<ToController>,
    pub opened_streams: u64,
    pub calls: Vec<Call>,
    pub facts: Facts,
    pub story: String,
    pub is_verbose: bool,
}

/// What has really happened, whatever Izar believes.
#[derive(Default)]
pub struct Facts {
    /// The servers that have had a failing engine.
    pub faulty_servers: BTreeSet<NodeId>,
    /// The servers on which Izar has taken out or restarted a worker.
    pub blamed_servers: BTreeSet<NodeId>,
    /// The engines that the poison has made fail.
    pub poisonings: u32,
    /// The requests that sick engines have failed.
    pub errors: usize,
    /// The jobs that were failed for making no progress.
    pub silence_timeouts: u32,
    /// The answers that needed a new job because theirs had been stopped, although it was not being moved.
    pub continued_answers: u32,
    /// The jobs that began before a token that their client had.
    pub repeated_jobs: u32,
    /// The agents that a controller has taken for dead.
    pub given_up_agents: BTreeSet<NodeId>,
    /// Where and when a worker of the first model was restarted on a controller's order.
    pub restarts: Vec<(NodeId, u64)>,
    /// When processes that served have ended, for any reason.
    pub exits_ms: Vec<u64>,
    /// When a worker last became ready.
    pub last_ready_ms: u64,
}

/// Identifies a job's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    pub controller: usize,
    pub number: u64,
}

pub enum ToAgent {
    Submit(StreamId, WorkerId, Box<SubmittedJob>),
    /// Goes to every agent. Only one that has the answer replies.
    Resume(StreamId, TurnId),
    Leave(StreamId, ReaderDeparture),
    Remedy(WorkerFaultCommand),
}

/// The first messages on a job's stream.
pub struct SubmittedJob {
    pub job: WorkerJob,
    pub origin: Option<JobRequestIdentity>,
    pub cache_hit: ExpectedCacheHit,
}

pub enum ToController {
    Call(usize),
    Config(Rc<ReplicatedConfig>),
    Report(Box<AgentUpdate>),
    Found(StreamId, NodeId, WorkerId),
    Event(StreamId, NodeId, JobEvent),
}

/// An agent's report, with the messages that follow it if they have changed.
#[derive(Clone)]
pub struct AgentUpdate {
    pub agent: NodeId,
    pub report: AgentReport,
    pub faults: Option<WorkerFaultReport>,
    pub work: Option<AgentWorkReport>,
    pub sketch: Option<(WorkerId, PrefixCacheSketch)>,
}

/// Messages with their receivers, by the time of their arrival.
pub struct MessageQueue<T>(BTreeMap<u64, Vec<(usize, T)>>);

impl<T> MessageQueue<T> {
    pub fn send(&mut self, to: usize, arrives_ms: u64, message: T) {
        self.0.entry(arrives_ms).or_default().push((to, message));
    }

    pub fn arrived(&mut self, now_ms: u64) -> Vec<(usize, T)> {
        let mut arrived = Vec::new();
        while let Some(first) = self.0.first_entry().filter(|one| *one.key() <= now_ms) {
            arrived.append(&mut first.remove());
        }
        arrived
    }
}

impl World {
    pub fn new(scenario: Scenario, rng: StdRng, bug: Option<Bug>, is_verbose: bool) -> Self {
        let mut route = vec![name("chat")];
        route.extend(scenario.has_fallback.then(|| name("fallback")));
        let shared_prefix: Vec<TokenId> = (0..scenario.workload.shared_prefix_tokens).collect();
        Self {
            scenario,
            bug,
            rng,
            now_ms: 0,
            tick_ms: 0,
            epoch: Instant::now(),
            clock_ms: Arc::default(),
            state: ReplicatedState::new(name("east")),
            config: Rc::default(),
            route,
            servers: (0..scenario.servers())
                .map(|nth| name(&format!("a{nth}")))
                .collect(),
            shared_blocks: PromptBlocks::new(&PrefixBlockHasher::new([0; 16]), &shared_prefix)
                .into(),
            to_agents: MessageQueue(BTreeMap::new()),
            to_controllers: MessageQueue(BTreeMap::new()),
            opened_streams: 0,
            calls: Vec::new(),
            facts: Facts::default(),
            story: String::new(),
            is_verbose,
        }
    }

    pub fn begin_tick(&mut self, tick_ms: u64) {
        self.tick_ms = tick_ms;
        self.now_ms += tick_ms;
        self.clock_ms.store(self.now_ms, Ordering::Relaxed);
    }

    pub fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now_ms)
    }

    /// [`World::now`], for shipped code that reads the time itself.
    pub fn clock(&self) -> impl Fn() -> Instant + Send + Sync + use<> {
        let epoch = self.epoch;
        let clock_ms = self.clock_ms.clone();
        move || epoch + Duration::from_millis(clock_ms.load(Ordering::Relaxed))
    }

    /// Whether this tick contains a moment.
    pub fn reaches(&self, at_ms: u64) -> bool {
        at_ms <= self.now_ms && self.now_ms < at_ms + self.tick_ms
    }

    /// Whether a periodic timer fires in this tick, on a clock that is ahead by `offset_ms`.
    pub fn is_due(&self, period: Duration, offset_ms: u64) -> bool {
        (self.now_ms + offset_ms) % (period.as_millis() as u64) < self.tick_ms
    }

    /// Whether something that happens once in `mean_ms` on average happens in this tick.
    pub fn happens(&mut self, mean_ms: u64) -> bool {
        self.rng.random_range(0..mean_ms) < self.tick_ms
    }

    pub fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Returns whether the state has accepted the command.
    pub fn commit(&mut self, command: Command) -> bool {
        let applied = fixture::apply(&mut self.state, vec![command]);
        self.config = Rc::new(self.state.config_snapshot());
        for controller in 0..self.scenario.controllers {
            let arrives_ms = self.now_ms + self.scenario.lag_ms * controller as u64 / 2;
            let message = ToController::Config(self.config.clone());
            self.to_controllers.send(controller, arrives_ms, message);
        }
        applied.replies == [CommandReply::Done]
    }

    pub fn send_to_agent(&mut self, agent: &NodeId, message: ToAgent) {
        let to = self.servers.iter().position(|one| one == agent);
        self.to_agents
            .send(to.expect("the agent exists"), self.now_ms, message);
    }

    /// Adds a line to the story.
    pub fn log(&mut self, line: fmt::Arguments<'_>) {
        self.story += &format!("{:8.2} s  {line}\n", self.now_ms as f64 / 1000.0);
    }

    /// The same, with `--verbose`.
    pub fn trace(&mut self, line: fmt::Arguments<'_>) {
        if self.is_verbose {
            self.log(line);
        }
    }

    /// Differs if any call has gone differently.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.calls.hash(&mut hasher);
        hasher.finish()
    }
}
