//! Completes a prompt, in the same steps for local and hosted models: adds the stored turns, and applies the word list
//! and the guard (`gate`).

use super::PromptAwaitingAdmission;
use super::history::ConversationHistory;
use crate::InferenceService;
use crate::contexts::PendingConversationExchange;
use crate::error::Error;
use crate::gate::{ContentGateResult, GatedTextPurpose};
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;

/// Returns the gate's result, and the exchange that will be stored. The request's own files must have been read.
pub async fn assemble_prompt(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &mut PromptAwaitingAdmission,
    memory: &mut MemoryReservation,
) -> Result<(ContentGateResult, Option<PendingConversationExchange>), Error> {
    let purpose = if request.options.is_document_scan {
        GatedTextPurpose::Indexing
    } else {
        GatedTextPurpose::Chat(inference.location_of(model, &request.caller.project.id))
    };
    let gate = inference
        .content_gate(
            &request.caller,
            request.ctx.turn_id,
            Some(&request.model_name),
            purpose,
        )
        .await?;
    let Some(mut history) = ConversationHistory::load(inference, model, request, memory).await?
    else {
        return Ok((gate.check_prompt(model, request, None).await?, None));
    };
    // A stored conversation can be far longer than what the model reads, and guards are slow.
    if gate.has_guard() {
        Box::pin(history.skip_oldest_turns(inference, model, request, memory)).await?;
    }
    let gate_result = gate
        .check_prompt(model, request, Some(&mut history))
        .await?;
    let pending_exchange = Box::pin(history.complete_prompt(
        inference,
        model,
        request,
        memory,
        gate_result.gate_proof,
    ))
    .await?;
    Ok((gate_result, pending_exchange))
}
