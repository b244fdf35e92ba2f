//! Reports of work, which tell a busy worker from a broken one.
//!
//! A job gets no output while it waits, or while its prompt is read, and both can take many minutes. So a worker that
//! makes progress lists such jobs for its agent ([`WorkerProgress`]). The agent tells each job's controller
//! (`JobEvent::Progress`), and sends the totals to all controllers ([`AgentWorkReport`]).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Extensible, WireMessage};
use crate::id::{TurnId, WorkerId};

/// How often a worker that makes progress sends a [`WorkerProgress`].
pub const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A report lists this many of a worker's unread prompts. The last entry includes the tokens of all further ones.
pub const MAX_REPORTED_PREFILLS: usize = 64;

/// Why a job gets no output, although its worker makes progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStage {
    /// It waits for a batch slot or for KV cache, and would lose nothing by moving.
    Waiting,
    /// Its prompt is being read (prefill).
    Reading,
}

/// From a worker that has made progress since its last such message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerProgress {
    /// The jobs that cannot have output yet. A job that should have some is left out, so that it moves if it is stuck.
    pub jobs: Vec<JobProgress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobProgress {
    /// The agent's number for the job.
    pub job_id: u64,
    pub stage: JobStage,
    /// The tokens to read before its next output.
    pub unread_tokens: u32,
}

/// From an agent: the work of its ready workers. Sent after a report, when it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentWorkReport {
    pub workers: BTreeMap<WorkerId, Extensible<WorkerWork>>,
}

/// What a worker's process has done, and has still to do. Its free KV cache is in its `WorkerLoad`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerWork {
    /// Its jobs, without probes.
    pub requests: u32,
    /// Those of them that have a grammar, which an external engine cannot continue on another worker.
    pub structured_requests: u32,
    /// Prompt tokens that it has read, or found in its cache.
    pub read_tokens: u64,
    /// Tokens and vectors that it has produced.
    pub written_tokens: u64,
    /// Prompt tokens that it has yet to read, and those of them whose jobs do not wait.
    pub unread_tokens: u64,
    pub reading_tokens: u64,
    /// How long it took for `probe::timed_job` right after loading, if that was measured.
    pub baseline_probe_us: Option<u64>,
    /// The prompts that a new job would wait behind, the oldest first. `None` if there are none.
    pub prefills: Option<Vec<PendingPrefill>>,
    /// How fast it has lately computed prompts, if it has had long enough ones.
    pub prefill_tokens_per_s: Option<u32>,
    /// From the first output to the end, for its last jobs.
    pub mean_answer_ms: Option<u64>,
}

/// A prompt that has no output yet. Its turn lets a controller recognize its own, which it has counted already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingPrefill {
    pub turn: TurnId,
    /// An estimate of what is left to compute, without the cached tokens.
    pub tokens: u32,
}

/// Follows `JobRequestIdentity` on a job's stream: how many of the job's tokens its controller expects in the worker's
/// cache. So the agent can report the rest at once, before the engine has looked at the prompt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedCacheHit {
    pub tokens: u32,
}
impl WireMessage for ExpectedCacheHit {
    const MESSAGE_TYPE: u16 = 92;
    const MAX_PAYLOAD_BYTES: usize = 16;
}
