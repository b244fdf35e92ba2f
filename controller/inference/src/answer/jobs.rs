//! The jobs that a turn gives to workers, one for each choice.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use futures_util::future::{FutureExt, MaybeDone};
use izar_cluster::agents::{JobStream, NoPlace};
use izar_common::chat::Job;

use crate::Inference;
use crate::admit::Admitted;
use crate::error::Error;

pub fn job(inference: &Inference, request: &Admitted, choice: u32, attempt: u32) -> Job {
    Job {
        turn: request.ctx.turn,
        choice,
        attempt,
        deployment: request.served.deployment.clone(),
        revision: request.served.revision,
        task: request.work.task.clone(),
        prompt: request.work.prompt.clone(),
        delivered: Vec::new(),
        sampling: request.work.sampling.clone(),
        cache_salt: request
            .served
            .cache_salt(inference.pepper.cache_salt(&request.caller.tenant)),
        // A resumed stream continues with exactly the same tokens only on a worker with the same
        // numerics.
        numerics: request.delivery.cursor.numerics,
        class: request.ctx.urgency.class,
        capsule: request.work.capsule.clone(),
    }
}

/// Polls each job once and returns the first refusal. Whether a worker has room is known without
/// waiting, and a request without a worker needs no record.
pub async fn refused<F>(jobs: &mut [MaybeDone<F>]) -> Option<NoPlace>
where
    F: Future<Output = Result<JobStream, NoPlace>> + Unpin,
{
    for job in jobs {
        let _ = poll_fn(|cx| Poll::Ready(job.poll_unpin(cx))).await;
        if matches!(job, MaybeDone::Done(Err(_))) {
            return Pin::new(job).take_output()?.err();
        }
    }
    None
}

/// Continues every choice of a turn.
pub async fn resume_all(
    inference: &Inference,
    request: &Admitted,
) -> Result<Vec<JobStream>, Error> {
    let resumed = (0..request.work.choices).map(|choice| resume(inference, request, choice));
    futures_util::future::join_all(resumed)
        .await
        .into_iter()
        .collect()
}

/// Reads a choice from the agent that keeps its tokens. If no agent has them, a worker computes the
/// choice again from the start.
async fn resume(
    inference: &Inference,
    request: &Admitted,
    choice: u32,
) -> Result<JobStream, Error> {
    let has_begun = request.delivery.cursor.events[choice as usize] > 0;
    match inference.agents.attach(request.ctx.turn, choice).await {
        Some(stream) => Ok(stream),
        // An external engine would not repeat the part that the client has.
        None if has_begun && request.served.engine.external.is_some() => Err(Error::UnknownStream),
        None => Ok(inference
            .agents
            .submit(job(inference, request, choice, 0))
            .await?),
    }
}
