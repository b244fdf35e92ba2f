//! What the simulated parts share: the time, the random numbers, the replicated state, the messages on their way,
//! and the facts that the checks need. A command commits at once; controllers learn of it late.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::{Duration, Instant};

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::health::AgentReport;
use izar_common::id::{DeploymentId, NodeId, WorkerId};
use izar_common::wire::faults::{JobRequestIdentity, WorkerFaultCommand, WorkerFaultReport};
use izar_state::command::{Command, CommandReply};
use izar_state::fixture::{self, name};
use izar_state::{ReplicatedConfig, ReplicatedState};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::bugs::Bug;
use crate::clients::Call;
use crate::scenario::Scenario;

/// Time passes in these steps.
pub const TICK_MS: u64 = 50;

pub struct World {
    pub scenario: Scenario,
    pub bug: Option<Bug>,
    pub rng: StdRng,
    pub now_ms: u64,
    /// Only differences from it are used.
    epoch: Instant,
    state: ReplicatedState,
    pub config: Rc<ReplicatedConfig>,
    /// The model that the faults strike, and then its fall-back, if it has one.
    pub route: Vec<DeploymentId>,
    pub servers: Vec<NodeId>,
    pub to_agents: Mail<Down>,
    pub to_controllers: Mail<Up>,
    pub calls: Vec<Call>,
    pub facts: Facts,
    pub story: String,
    pub is_verbose: bool,
}

/// What has really happened, whatever Izar believes.
#[derive(Default)]
pub struct Facts {
    /// The servers that have had a sick engine.
    pub afflicted: BTreeSet<NodeId>,
    /// The servers on which Izar has taken out or restarted a worker.
    pub blamed: BTreeSet<NodeId>,
    /// The engines that the poison has struck.
    pub poisonings: u32,
    /// The requests that sick engines have failed.
    pub errors: usize,
    /// Where and when a worker of the first model was restarted on a controller's order.
    pub restarts: Vec<(NodeId, u64)>,
}

/// Identifies a job's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    pub controller: usize,
    pub number: u64,
}

pub enum Down {
    Submit(
        StreamId,
        WorkerId,
        Box<WorkerJob>,
        Option<JobRequestIdentity>,
    ),
    Cancel(StreamId),
    Remedy(WorkerFaultCommand),
}

pub enum Up {
    Call(usize),
    Config(Rc<ReplicatedConfig>),
    Report(NodeId, Box<AgentReport>, Option<WorkerFaultReport>),
    Event(StreamId, JobEvent),
}

/// Messages with their receivers, by the time of their arrival.
pub struct Mail<T>(BTreeMap<u64, Vec<(usize, T)>>);

impl<T> Mail<T> {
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
    pub fn new(seed: u32, bug: Option<Bug>, is_verbose: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.into());
        let scenario = Scenario::draw(seed, &mut rng);
        let mut route = vec![name("chat")];
        route.extend(scenario.has_fallback.then(|| name("fallback")));
        Self {
            scenario,
            bug,
            rng,
            now_ms: 0,
            epoch: Instant::now(),
            state: ReplicatedState::new(name("east")),
            config: Rc::default(),
            route,
            servers: (0..scenario.servers())
                .map(|nth| name(&format!("a{nth}")))
                .collect(),
            to_agents: Mail(BTreeMap::new()),
            to_controllers: Mail(BTreeMap::new()),
            calls: Vec::new(),
            facts: Facts::default(),
            story: String::new(),
            is_verbose,
        }
    }

    pub fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now_ms)
    }

    /// Whether something that happens once in `mean_ms` on average happens in this tick.
    pub fn happens(&mut self, mean_ms: u64) -> bool {
        self.rng.random_range(0..mean_ms) < TICK_MS
    }

    /// Returns whether the state has accepted the command.
    pub fn commit(&mut self, command: Command) -> bool {
        let applied = fixture::apply(&mut self.state, vec![command]);
        self.config = Rc::new(self.state.config_snapshot());
        for controller in 0..self.scenario.controllers {
            let arrives_ms = self.now_ms + self.scenario.lag_ms * controller as u64 / 2;
            self.to_controllers
                .send(controller, arrives_ms, Up::Config(self.config.clone()));
        }
        applied.replies == [CommandReply::Done]
    }

    pub fn send_down(&mut self, agent: &NodeId, message: Down) {
        let to = self.servers.iter().position(|one| one == agent);
        self.to_agents
            .send(to.expect("the agent exists"), self.now_ms, message);
    }

    /// Adds a line to the story.
    pub fn tell(&mut self, line: fmt::Arguments<'_>) {
        self.story += &format!("{:8.2} s  {line}\n", self.now_ms as f64 / 1000.0);
    }

    /// The same, with `--verbose`.
    pub fn trace(&mut self, line: fmt::Arguments<'_>) {
        if self.is_verbose {
            self.tell(line);
        }
    }

    /// Differs if any call has gone differently.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.calls.hash(&mut hasher);
        hasher.finish()
    }
}
