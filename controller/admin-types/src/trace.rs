//! What happened to a request on one controller, and why it went to its worker, for `izar explain`.

use std::fmt;

use izar_common::chat::PriorityClass;
use izar_common::draft::DraftTokenCounts;
use izar_common::id::{ApiKeyId, NodeId, TurnId, WorkerId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How many events of a request are kept. Further ones are only counted.
pub const MAX_REQUEST_TRACE_EVENTS: usize = 64;

/// Everything that happened to one request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RequestTrace {
    pub turn: TurnId,
    pub key: ApiKeyId,
    /// The deployment, or the name that the client sent if the request was refused early.
    pub model: String,
    /// Unix time in milliseconds.
    pub started_ms: u64,
    pub running: bool,
    pub events: Vec<TraceEvent>,
    /// How many events there were beyond [`EVENTS`].
    pub more: u32,
    /// What was left out of the request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
    /// The tokens that were proposed for its answers, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drafted: Option<DraftTokenCounts>,
}

/// Something that happened to a request, in milliseconds after it started on this controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TraceEvent {
    pub at_ms: u64,
    #[serde(flatten)]
    pub what: TraceEventKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum TraceEventKind {
    /// The client resumed its stream, or repeated its request.
    Resumed,
    /// It waited in a queue. `ahead`: how many requests of its class or of more urgent ones were
    /// waiting when it arrived.
    Waited {
        class: PriorityClass,
        ahead: u32,
        waited_ms: u64,
    },
    Placed {
        choice: u32,
        agent: NodeId,
        worker: WorkerId,
        why: Box<RoutingDecision>,
    },
    /// An agent still had the answer, or was still computing it, and the choice is read from there.
    Attached {
        choice: u32,
        agent: NodeId,
        worker: WorkerId,
    },
    FirstToken,
    /// The worker of a choice failed. Another one continues after the last token that arrived.
    Lost {
        choice: u32,
        worker: WorkerId,
        reason: String,
    },
    Refused {
        code: String,
        reason: String,
    },
    Ended {
        /// As in `izar turns list`.
        outcome: String,
        tokens: u32,
    },
}

/// Why this worker was chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RoutingDecision {
    /// Tokens that were already known: the prompt, and the delivered part of the answer.
    #[serde(rename = "tokens")]
    pub known_tokens: u32,
    pub chosen: RoutingCandidate,
    /// The best of the other workers, if another one could have taken the job.
    #[serde(rename = "other")]
    pub runner_up: Option<RoutingCandidate>,
    /// Number of workers that could have taken the job.
    pub candidates: u32,
}

/// The properties of a worker that matter for a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RoutingCandidate {
    pub worker: WorkerId,
    /// Known tokens that are in its cache.
    pub cached_tokens: u32,
    /// Tokens of other prompts that it has yet to compute, and that the job waits behind.
    #[serde(default)]
    pub queued_tokens: u64,
    /// Jobs that it has, and how many of them can run at once.
    pub jobs: u32,
    pub max_batch: u32,
    /// Cost of the job on this worker, in prompt tokens.
    pub cost: u64,
    /// Whether its tokens may differ from those that an uninterrupted answer would have had.
    pub inexact: bool,
    /// Whether it failed this job before, its agent is late or gets no new work, or it is retiring.
    #[serde(rename = "doubtful")]
    pub is_last_resort: bool,
}

impl RoutingDecision {
    /// The known tokens that the chosen worker must compute.
    pub fn uncached_tokens(&self) -> u32 {
        self.known_tokens - self.chosen.cached_tokens
    }
}

impl fmt::Display for RoutingDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, best of {}",
            self.chosen.describe(self.known_tokens),
            self.candidates
        )?;
        self.runner_up.as_ref().map_or(Ok(()), |runner_up| {
            write!(f, "; then {}", runner_up.describe(self.known_tokens))
        })
    }
}

impl RoutingCandidate {
    fn describe(&self, tokens: u32) -> String {
        let Self {
            worker,
            cached_tokens,
            jobs,
            max_batch,
            ..
        } = self;
        let queued = match self.queued_tokens {
            0 => String::new(),
            tokens => format!(", behind {tokens} tokens"),
        };
        let inexact = if self.inexact {
            ", with other numerics"
        } else {
            ""
        };
        let last_resort_note = if self.is_last_resort {
            ", late, leaving or after a failure"
        } else {
            ""
        };
        format!(
            "{worker} ({cached_tokens} of {tokens} tokens cached{queued}, {jobs} jobs for {max_batch} places{inexact}{last_resort_note})"
        )
    }
}
