//! What the unit tests of several modules share.

use izar_common::chat::{JobTask, PriorityClass, SamplingOptions, TokenId, WorkerJob};
use izar_common::id::{DeploymentId, Hash, TurnId};

pub fn job(prompt: &[TokenId], delivered: &[TokenId], max_tokens: u32) -> WorkerJob {
    WorkerJob {
        turn: TurnId(1),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("d").unwrap(),
        revision: Hash([0; 32]),
        task: JobTask::Answer,
        prompt: prompt.to_vec(),
        delivered: delivered.to_vec(),
        sampling: SamplingOptions {
            temperature: 0.0,
            seed: 9,
            max_tokens,
            ..SamplingOptions::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::default(),
        sealed_request: Vec::new(),
    }
}
