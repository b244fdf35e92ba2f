//! Completes a prompt, in the same steps for local and hosted models: stored turns, and then the gate.

use super::Query;
use super::history::History;
use crate::Inference;
use crate::contexts::Pending;
use crate::error::Error;
use crate::gate::{Passed, Purpose, Reach};
use crate::memory::Charge;
use crate::models::Served;

/// Returns what the gate has found, and what will be stored. The request's own files have been read.
pub async fn assemble(
    inference: &Inference,
    served: &Served,
    query: &mut Query,
    memory: &mut Charge,
) -> Result<(Passed, Option<Pending>), Error> {
    let purpose = match query.options.reads_document {
        true => Purpose::Indexing,
        false => Purpose::Chat(Reach::of(served)),
    };
    let gate = inference
        .gate(&query.caller, query.ctx.turn, Some(&query.model), purpose)
        .await?;
    let Some(mut history) = History::recall(inference, served, query, memory).await? else {
        return Ok((gate.chat(served, query, None).await?, None));
    };
    // A stored conversation can be far longer than what the model reads, and guards are slow.
    if gate.has_guard() {
        Box::pin(history.shorten(inference, served, query, memory)).await?;
    }
    let passed = gate.chat(served, query, Some(&mut history)).await?;
    let pending =
        Box::pin(history.complete(inference, served, query, memory, passed.checked)).await?;
    Ok((passed, pending))
}
