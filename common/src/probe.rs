//! The health probe: a job that tests whether a worker works. It holds no user's text, and any healthy worker can do
//! it.

use std::time::Duration;

use crate::chat::{EmbeddingInputs, JobTask, PriorityClass, SamplingOptions, TokenId, WorkerJob};
use crate::engines::ModelEngineKind;
use crate::id::{DeploymentId, Hash, TurnId};
use crate::manifest::ModelManifest;

/// Every vocabulary has these tokens.
const WORKER_PROBE_PROMPT_TOKENS: [TokenId; 4] = [10, 11, 12, 13];

/// A tenth of a second of audio.
const PROBE_AUDIO_BYTES: usize = 3_200;

/// Enough tokens to time the decode steps.
const TIMED_PROBE_TOKENS: u32 = 8;

/// A [`timed_job`] that takes longer has failed.
pub const TIMED_PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The job by which a worker's speed is compared with a peer's, and with its own after loading.
pub fn timed_job(deployment: &DeploymentId, revision: Hash, manifest: &ModelManifest) -> WorkerJob {
    job(deployment, revision, manifest, TIMED_PROBE_TOKENS)
}

/// A job for `max_tokens` tokens, or for an embedding or a transcript. It is urgent, so that it overtakes a backlog.
pub fn job(
    deployment: &DeploymentId,
    revision: Hash,
    manifest: &ModelManifest,
    max_tokens: u32,
) -> WorkerJob {
    let task = match manifest.engine() {
        ModelEngineKind::Echo | ModelEngineKind::Decoder | ModelEngineKind::External => {
            JobTask::Answer
        }
        ModelEngineKind::Speech => JobTask::Transcribe(vec![0; PROBE_AUDIO_BYTES]),
        ModelEngineKind::Encoder => JobTask::Embed(EmbeddingInputs {
            lengths: vec![WORKER_PROBE_PROMPT_TOKENS.len() as u32],
            delivered: 0,
        }),
    };
    WorkerJob {
        turn: TurnId(0),
        choice: 0,
        attempt: 0,
        deployment: deployment.clone(),
        revision,
        task,
        prompt: WORKER_PROBE_PROMPT_TOKENS.into(),
        delivered: Vec::new(),
        sampling: SamplingOptions {
            max_tokens,
            temperature: 0.0,
            ignore_eos: true,
            ..SamplingOptions::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::Urgent,
        sealed_request: Vec::new(),
    }
}

/// Whether [`job`] has made this job.
pub fn is_probe(job: &WorkerJob) -> bool {
    job.class == PriorityClass::Urgent
        && job.prompt == WORKER_PROBE_PROMPT_TOKENS
        && job.cache_salt == [0; 16]
}
