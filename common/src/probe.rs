//! The job that tries whether a worker works. It holds no user's text, and any healthy worker can do it.

use crate::chat::{Class, Inputs, Job, Sampling, Task, Token};
use crate::engines::EngineKind;
use crate::id::{DeploymentId, Hash, TurnId};
use crate::manifest::Manifest;

/// Every vocabulary has these.
const PROMPT: [Token; 4] = [10, 11, 12, 13];

/// A tenth of a second.
const SILENCE_BYTES: usize = 3_200;

/// A job for `tokens` tokens, or for what else the model makes. It is urgent, so that it overtakes a backlog.
pub fn job(deployment: &DeploymentId, revision: Hash, manifest: &Manifest, tokens: u32) -> Job {
    let task = match manifest.engine() {
        EngineKind::Echo | EngineKind::Decoder | EngineKind::External => Task::Answer,
        EngineKind::Speech => Task::Transcribe(vec![0; SILENCE_BYTES]),
        EngineKind::Encoder => Task::Embed(Inputs {
            lengths: vec![PROMPT.len() as u32],
            delivered: 0,
        }),
    };
    Job {
        turn: TurnId(0),
        choice: 0,
        attempt: 0,
        deployment: deployment.clone(),
        revision,
        task,
        prompt: PROMPT.into(),
        delivered: Vec::new(),
        sampling: Sampling {
            max_tokens: tokens,
            temperature: 0.0,
            ignore_eos: true,
            ..Sampling::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: Class::Urgent,
        capsule: Vec::new(),
    }
}

/// Whether [`job`] has made this job.
pub fn is_probe(job: &Job) -> bool {
    job.class == Class::Urgent && job.prompt == PROMPT && job.cache_salt == [0; 16]
}
