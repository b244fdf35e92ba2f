//! Messages between agents and controllers about workers that crash, and about the requests that may be the cause
//! (poison requests).
//!
//! Agents remember crashes and report them to every controller. So the crash history needs no quorum, and outlasts a
//! controller.

use serde::{Deserialize, Serialize};

use super::{Extensible, WireMessage};
use crate::chat::{JobTask, SamplingOptions, TokenId};
use crate::id::{ApiKeyId, DeploymentId, Hash, ProjectId, TurnId, WorkerId};
use crate::seal::HmacPepper;

/// How long a crash counts against its suspects, after the last crash that they were in. The time in which the worker
/// is not ready does not count, so a request reaches its third crash however long a model loads.
pub const CRASH_SUSPICION_WINDOW_MS: u64 = 30 * 60_000;

/// Most bad requests crash a worker during their prefill, or before they have this many outputs.
pub const EARLY_CRASH_OUTPUTS: u32 = 8;

/// A request is refused for a crash in its last chance, so that must last long enough to tell it from its neighbours.
const LAST_CHANCE_OUTPUTS: u32 = 64;

/// Identifies a request across its retries, by keyed digests that differ between projects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRetryFingerprint {
    /// The digest of what one deployment's workers get, whichever API dialect the request used.
    pub work: u64,
    /// The digest of the body, if it names a route, because each of a route's models gets other tokens.
    pub body: Option<u64>,
}

/// The request behind a job. Follows `SubmitJob` on a `StreamKind::WatchedJob`, and makes the job crash-watched. Every
/// job has one, so it is not [`Extensible`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRequestIdentity {
    pub request: RequestRetryFingerprint,
    pub key: ApiKeyId,
    pub suspicion: CrashSuspicionLevel,
}
impl WireMessage for JobRequestIdentity {
    const MESSAGE_TYPE: u16 = 42;
    const MAX_PAYLOAD_BYTES: usize = 1 << 10;
}

/// How strongly a request is suspected of crashing workers, at the time when it is placed. A suspect is isolated only
/// for its first outputs, because others would wait for all of a long answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CrashSuspicionLevel {
    #[default]
    None,
    /// The request had run for a while when a worker crashed. It may run beside other bystanders.
    Bystander,
    /// The request had just begun when a worker crashed. It runs beside no other suspect.
    Likely,
    /// The request was in two crashes. It runs beside no other suspect, and the next crash is blamed on it.
    LastChance,
}

/// From an agent: sent on every session, and when it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerFaultReport {
    /// The number of the last crash, even if that no longer counts.
    pub last: u64,
    /// The oldest first.
    pub crashes: Vec<Extensible<WorkerCrash>>,
    /// Workers that have failed their probes, and are queued for a restart.
    pub broken: Vec<WorkerId>,
}

/// A worker has crashed, hung or stopped answering while it had requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCrash {
    /// Counts the crashes on its agent.
    pub number: u64,
    pub deployment: DeploymentId,
    pub worker: WorkerId,
    /// The worker is not ready yet, but is still expected back.
    pub is_awaited: bool,
    /// The worker's requests, each listed once.
    pub suspects: Vec<CrashSuspectRequest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashSuspectRequest {
    pub origin: JobRequestIdentity,
    /// Tokens or vectors that the request had received from this worker.
    pub outputs: u32,
}

/// Ends a watched job whose worker is gone or takes no jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLostNotice {
    pub reason: String,
    /// The controller must know this before it places the job again, which is sooner than the next [`WorkerFaultReport`].
    pub crash: Option<Extensible<WorkerCrash>>,
}

/// The reason of the [`WorkerLostNotice`] that ends the kept tokens of a job which was stopped because nobody read it.
/// Nothing has failed, and a new job can continue after those tokens.
pub const JOB_UNREAD_REASON: &str = "the job was stopped because nobody read it";

/// From a controller: the only frame of an `StreamKind::Remedy`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerFaultCommand {
    Restart(Extensible<RestartWorker>),
    /// The request has finished, so it has caused no crash.
    Acquit(RequestRetryFingerprint),
    /// A newer attempt at the job runs on another agent. Needs feature level 6.
    Supersede(Extensible<SupersededJob>),
}
impl WireMessage for WorkerFaultCommand {
    const MESSAGE_TYPE: u16 = 43;
    const MAX_PAYLOAD_BYTES: usize = 8 << 10;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupersededJob {
    pub turn: TurnId,
    pub choice: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartWorker {
    pub worker: WorkerId,
    /// The worker's restart count as last reported, so that requests from several controllers restart it once.
    pub restarts: u32,
    pub reason: String,
}

impl RequestRetryFingerprint {
    /// Leaves out the seed and the answer's length, which Izar may choose anew for each retry.
    pub fn new(
        pepper: &HmacPepper,
        project: &ProjectId,
        deployment: &DeploymentId,
        (task, prompt, sampling): (&JobTask, &[TokenId], &SamplingOptions),
        body: Option<Hash>,
    ) -> Self {
        let output_options = (&sampling.grammar, sampling.logprobs, sampling.echo);
        let work = super::encode_payload(&(deployment, task, prompt, output_options));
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

impl CrashSuspicionLevel {
    /// The outputs after which a suspect may run beside any other.
    pub fn isolated_outputs(self) -> u32 {
        match self {
            Self::None => 0,
            Self::Bystander | Self::Likely => EARLY_CRASH_OUTPUTS,
            Self::LastChance => LAST_CHANCE_OUTPUTS,
        }
    }
}

impl WorkerCrash {
    pub fn find_suspect(&self, request: &RequestRetryFingerprint) -> Option<&CrashSuspectRequest> {
        let mut suspects = self.suspects.iter();
        suspects.find(|suspect| suspect.origin.request.matches(request))
    }

    pub fn clear_suspect(&mut self, request: &RequestRetryFingerprint) {
        self.suspects
            .retain(|suspect| !suspect.origin.request.matches(request));
    }
}
