//! What agents and controllers tell each other about workers that fail, and about the requests that may be the
//! cause. Needs level 4.
//!
//! Agents remember crashes and tell every controller. So the memory needs no quorum, and outlasts a controller.

use serde::{Deserialize, Serialize};

use super::{Tagged, Wire};
use crate::chat::{Sampling, Task, Token};
use crate::id::{DeploymentId, Hash, KeyId, ProjectId, WorkerId};
use crate::seal::Pepper;

/// How long a crash counts against its suspects. A large model must be able to load three times in it.
pub const CRASH_MEMORY_MS: u64 = 30 * 60_000;

/// Identifies a request across its retries, by keyed digests that differ between projects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Of what one deployment's workers get, whichever dialect has brought it.
    pub work: u64,
    /// Of the body, if it names a route, whose models each get other tokens.
    pub body: Option<u64>,
}

/// Follows `Submit` on an `Open::WatchedJob`. Every job has one, so it is not [`Tagged`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub request: Fingerprint,
    pub key: KeyId,
    pub suspicion: Suspicion,
}
impl Wire for Origin {
    const TYPE: u16 = 42;
    const LIMIT: usize = 1 << 10;
}

/// What speaks against a request when it is placed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Suspicion {
    #[default]
    None,
    /// It had run for a while when a worker crashed. It may run beside others of its kind.
    Bystander,
    /// It had just begun when a worker crashed. It runs beside no other suspect.
    Likely,
    /// It was in two crashes. It runs beside no other suspect, and the next crash is its own.
    LastChance,
}

/// From an agent: sent on every session, and when it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// The number of the last crash, even if that no longer counts.
    pub last: u64,
    /// The oldest first.
    pub crashes: Vec<Tagged<Crash>>,
    /// Workers that have failed their probes, and wait for their turn to restart.
    pub broken: Vec<WorkerId>,
}

/// A worker has crashed, hung or stopped answering while it had requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crash {
    /// Counts the crashes on its agent.
    pub number: u64,
    pub deployment: DeploymentId,
    pub worker: WorkerId,
    /// The worker is not ready yet, but is still expected back.
    pub is_awaited: bool,
    /// Each request once.
    pub suspects: Vec<Suspect>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspect {
    pub origin: Origin,
    /// Tokens or vectors that it had got from this worker.
    pub outputs: u32,
}

/// Ends a watched job whose worker is gone or takes no jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub reason: String,
    /// The controller must know this before it places the job again, which is sooner than the next [`Faults`].
    pub crash: Option<Tagged<Crash>>,
}

/// From a controller: the only frame of an `Open::Remedy`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    Restart(Tagged<Restart>),
    /// The request has finished, so it has caused no crash.
    Acquit(Fingerprint),
}
impl Wire for Remedy {
    const TYPE: u16 = 43;
    const LIMIT: usize = 8 << 10;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    pub worker: WorkerId,
    /// As last reported, so that the orders of several controllers restart it once.
    pub restarts: u32,
    pub reason: String,
}

impl Fingerprint {
    /// Leaves out the seed and the answer's length, which Izar may choose anew for each retry.
    pub fn new(
        pepper: &Pepper,
        project: &ProjectId,
        deployment: &DeploymentId,
        (task, prompt, sampling): (&Task, &[Token], &Sampling),
        body: Option<Hash>,
    ) -> Self {
        let form = (&sampling.grammar, sampling.logprobs, sampling.echo);
        let work = super::payload(&(deployment, task, prompt, form));
        let digest = |bytes: &[u8]| {
            let parts = [b"fingerprint", project.as_str().as_bytes(), bytes];
            pepper.keyed_hash_of(&parts).short()
        };
        Self {
            work: digest(&work),
            body: body.map(|body| digest(&body.0)),
        }
    }

    /// Whether both are the same request.
    pub fn matches(&self, other: &Self) -> bool {
        self.work == other.work || (self.body.is_some() && self.body == other.body)
    }
}

impl Crash {
    pub fn suspect(&self, request: &Fingerprint) -> Option<&Suspect> {
        let mut suspects = self.suspects.iter();
        suspects.find(|suspect| suspect.origin.request.matches(request))
    }

    pub fn acquit(&mut self, request: &Fingerprint) {
        self.suspects
            .retain(|suspect| !suspect.origin.request.matches(request));
    }
}
