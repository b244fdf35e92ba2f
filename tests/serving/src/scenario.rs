//! What a seed decides before its history begins: the site, the load, the fault, and the times.

use rand::Rng;
use rand::rngs::StdRng;

use crate::engine::Ailment::{self, *};

/// Consecutive seeds take these in turn.
const FAULTS: [Fault; 14] = [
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

/// The checks look closely at this much of the fault's end, and of the history's.
pub const WINDOW_MS: u64 = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// One request does this to every engine that computes it. Its client sends it again and again.
    Poison(Ailment),
    /// An operator kills the worker of a long stream, again and again.
    Kills,
    Sick(Ailment),
    /// All engines stand still once, under requests with deadlines.
    Stall,
    /// A third of the requests fail on every engine.
    BadRequests,
    /// Twice as many requests as the replicas can take, perhaps while servers are sick.
    Overload(Option<Ailment>),
}

#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    pub fault: Fault,
    pub controllers: usize,
    pub replicas: u32,
    pub max_replicas: u32,
    pub max_batch: u32,
    pub has_fallback: bool,
    /// How many replicas fall sick. Of several, at least one stays healthy.
    pub victims: u32,
    /// The fault is the server's, so a restart does not cure it.
    pub outlasts_restart: bool,
    /// An engine must answer a trial before it is ready, as external ones must.
    pub has_trial: bool,
    /// The tokens that a poison gets from each worker before it strikes.
    pub fuse: u32,
    /// How many times as long a crawling engine takes.
    pub slowness: u64,
    /// The mean time between ordinary calls. One replica can take them all.
    pub call_every_ms: u64,
    pub load_ms: u64,
    pub hang_timeout_ms: u64,
    /// The longest delay of reports and plans.
    pub lag_ms: u64,
}

impl Scenario {
    pub fn draw(seed: u32, rng: &mut StdRng) -> Self {
        let fault = FAULTS[seed as usize % FAULTS.len()];
        let is_overload = matches!(fault, Fault::Overload(_));
        let replicas = pick(rng, &[1, 2, 2, 3, 3, 4]);
        let max_batch = pick(rng, if is_overload { &[1, 2] } else { &[4, 8, 32] });
        Self {
            fault,
            controllers: rng.random_range(1..=3),
            replicas,
            max_replicas: replicas + rng.random_range(0..=1),
            max_batch,
            has_fallback: rng.random(),
            victims: if replicas > 2 {
                pick(rng, &[1, 1, 2])
            } else {
                1
            },
            outlasts_restart: rng.random::<bool>()
                || is_overload
                || fault == Fault::Sick(CannotStart),
            has_trial: rng.random(),
            fuse: pick(rng, &[0, 0, 1, 3, 12]),
            slowness: pick(rng, &[12, 20, 40]),
            call_every_ms: if is_overload {
                3_000
            } else {
                rng.random_range(400..1_000)
            },
            load_ms: pick(rng, &[500, 2_000, 5_000, 15_000]),
            // Neither a stall nor the step of a full, crawling batch may count as a hang.
            hang_timeout_ms: if matches!(fault, Fault::Stall | Fault::Sick(Crawls)) {
                120_000
            } else {
                pick(rng, &[5_000, 10_000])
            },
            lag_ms: pick(rng, &[0, 100, 400]),
        }
    }

    /// Each has room for one worker, and every victim has one to move to.
    pub fn servers(&self) -> usize {
        (self.max_replicas + self.victims + u32::from(self.has_fallback)) as usize
    }

    /// Whether a new process with this ailment never becomes ready.
    pub fn prevents_start(&self, ailment: Ailment) -> bool {
        ailment == CannotStart || (self.has_trial && matches!(ailment, Hangs | FailsEverything))
    }

    /// The time to notice that a worker is gone, and to start it again.
    pub fn restart_ms(&self) -> u64 {
        let hangs = matches!(self.fault, Fault::Poison(Hangs) | Fault::Sick(Hangs));
        self.load_ms + 5_000 + if hangs { self.hang_timeout_ms } else { 0 }
    }

    /// When the first call is made.
    pub fn opens_ms(&self) -> u64 {
        self.load_ms + 3_000
    }

    pub fn strikes_ms(&self) -> u64 {
        self.opens_ms() + 15_000
    }

    /// When the fault ends. By then, Izar has had time to restart each victim four times, and to move it.
    pub fn heals_ms(&self) -> u64 {
        self.strikes_ms()
            + match self.fault {
                Fault::Stall | Fault::BadRequests => 20_000,
                Fault::Overload(_) => 30_000 + 4 * self.restart_ms(),
                Fault::Sick(Crawls | FailsRequests) => 70_000 + 2 * self.restart_ms() + WINDOW_MS,
                Fault::Sick(_) => {
                    20_000 + 5 * u64::from(self.victims) * self.restart_ms() + WINDOW_MS
                }
                Fault::Poison(_) | Fault::Kills => 5 * self.restart_ms() + WINDOW_MS,
            }
    }

    /// From then on, nothing may show that there was a fault.
    pub fn recovers_ms(&self) -> u64 {
        self.heals_ms()
            + match self.fault {
                Fault::Stall | Fault::BadRequests | Fault::Poison(_) | Fault::Kills => 8_000,
                // It has a backlog of up to two minutes.
                Fault::Sick(Crawls) if self.replicas == 1 => 180_000,
                Fault::Sick(_) | Fault::Overload(_) => 35_000 + self.restart_ms(),
            }
    }

    /// When the last call is made.
    pub fn closes_ms(&self) -> u64 {
        self.recovers_ms() + WINDOW_MS
    }
}

fn pick<T: Copy>(rng: &mut StdRng, among: &[T]) -> T {
    among[rng.random_range(0..among.len())]
}
