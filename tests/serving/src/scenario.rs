//! What a seed decides before its history begins: the site, the load and the fault.

mod full_scale;
mod small_scale;
mod timeline;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::engine::EngineProfile;
use crate::engine::FailureMode::{self, *};
pub use timeline::{MINUTE_MS, WINDOW_MS};

/// Consecutive seeds take the faults of both lists in turn.
const SMALL_SCALE_FAULTS: [Fault; 14] = [
    Fault::Poison(Crashes),
    Fault::Poison(Hangs),
    Fault::Poison(FailsEverything),
    Fault::Kills,
    Fault::Sick(FailsEverything),
    Fault::Sick(FailsRequests),
    Fault::Sick(Crashes),
    Fault::Sick(Hangs),
    Fault::Sick(Crawls),
    Fault::Sick(CannotStart),
    Fault::Stall,
    Fault::BadRequests,
    Fault::Overload(None),
    Fault::Overload(Some(CannotStart)),
];
const FULL_SCALE_FAULTS: [Fault; 6] = [
    Fault::None,
    Fault::Once(Crashes),
    Fault::Poison(Crashes),
    Fault::None,
    Fault::Once(Hangs),
    Fault::None,
];

/// The histories at full scale that have no fault take these in turn.
const DISTURBANCES: [Option<Disturbance>; 4] = [
    None,
    Some(Disturbance::Restarts),
    Some(Disturbance::BrokenConnections),
    Some(Disturbance::Congestion),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// Prompts have one token, and models load within seconds. That is enough for most faults, and cheap.
    Small,
    /// Prompts, answers and loads take as long as with a large model.
    Full,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The site is only busy.
    None,
    /// The busiest engine does this once, by no fault of a request.
    Once(FailureMode),
    /// One request does this to every engine that computes it. Its client sends it again and again.
    Poison(FailureMode),
    /// An operator kills the worker of a long stream, again and again.
    Kills,
    Sick(FailureMode),
    /// All engines stand still once, under requests with deadlines.
    Stall,
    /// A third of the requests fail on every engine.
    BadRequests,
    /// Twice as many requests as the replicas can take, perhaps while servers are sick.
    Overload(Option<FailureMode>),
}

/// What happens between the clients and the agents of a busy site, whose engines have no fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disturbance {
    /// The controllers are restarted in turn. Most stop in order, and some are killed.
    Restarts,
    /// The connections of clients break, and they come back within seconds.
    BrokenConnections,
    /// For minutes, events come ten times as fast as the controllers can take them.
    Congestion,
}

#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    pub scale: Scale,
    pub fault: Fault,
    pub disturbance: Option<Disturbance>,
    pub controllers: usize,
    pub replicas: u32,
    pub max_replicas: u32,
    pub max_batch: u32,
    pub has_fallback: bool,
    pub engine: EngineProfile,
    /// The first servers always take `slow_server_factor` times as long as the others.
    pub slow_servers: usize,
    pub slow_server_factor: u64,
    /// How many replicas fall sick. Of several, at least one stays healthy.
    pub victims: u32,
    /// The fault is the server's, so a restart does not cure it.
    pub outlasts_restart: bool,
    /// An engine must answer a trial before it is ready, as external ones must.
    pub has_trial: bool,
    /// The tokens that a poison gets from each worker before it takes effect.
    pub poison_after_tokens: u32,
    /// How many times as long a crawling engine takes.
    pub crawl_factor: u64,
    pub workload: Workload,
    pub load_ms: u64,
    pub hang_timeout_ms: u64,
    /// The longest delay of reports and plans.
    pub lag_ms: u64,
}

/// What the clients ask for. At small scale, only the first field is used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Workload {
    /// The mean time between ordinary calls. One replica can take them all.
    pub call_every_ms: u64,
    /// The length of the system prompt that half of them begin with.
    pub shared_prefix_tokens: u32,
    /// The long answers that begin as soon as the site serves.
    pub first_long_answers: u32,
    /// The prompts that arrive just before the fault, so that they are being read.
    pub burst_calls: u32,
    /// The mean times between documents, and between those whose clients soon give up.
    pub document_every_ms: u64,
    pub impatient_every_ms: u64,
}

impl Scenario {
    pub fn draw(seed: u32, rng: &mut StdRng) -> Self {
        let seeds_per_round = SMALL_SCALE_FAULTS.len() + FULL_SCALE_FAULTS.len();
        let round = seed as usize / seeds_per_round;
        let index = seed as usize % seeds_per_round;
        match index.checked_sub(SMALL_SCALE_FAULTS.len()) {
            None => small_scale::draw(SMALL_SCALE_FAULTS[index], rng),
            Some(index) => {
                let fault = FULL_SCALE_FAULTS[index];
                let disturbance = DISTURBANCES[(round + index) % DISTURBANCES.len()];
                let disturbance = disturbance.filter(|_| fault == Fault::None);
                full_scale::draw(fault, disturbance, round, rng)
            }
        }
    }

    /// Each has room for one worker, and every victim has one to move to.
    pub fn servers(&self) -> usize {
        (self.max_replicas + self.victims + u32::from(self.has_fallback)) as usize
    }

    /// Whether a new process with this failure never becomes ready.
    pub fn prevents_start(&self, failure: FailureMode) -> bool {
        failure == CannotStart || (self.has_trial && matches!(failure, Hangs | FailsEverything))
    }
}

fn pick<T: Copy>(rng: &mut StdRng, among: &[T]) -> T {
    among[rng.random_range(0..among.len())]
}
