//! One step of a language model, and the tokens and log-probabilities that it produces. Pure.
//!
//! `batch` schedules a step, `draft` may add draft tokens to it, and `executor` computes it.

use std::collections::HashMap;

use izar_common::chat::{TokenId, TokenLogprobs};
use izar_models::{ForwardBatch, LogitsSelection};

use crate::images;
use crate::sampler::{self, Sampler, SamplingFailure};
use crate::sequence::{NewDraftSequence, SequenceId};

/// What the batch scheduler asks the executor to compute in one forward pass.
#[derive(Debug, Default)]
pub struct ScheduledStep {
    /// The sequences that have ended since the last step. The executor drops their samplers.
    pub finished_ids: Vec<SequenceId>,
    /// The samplers of the sequences that join the batch for the first time.
    pub new_samplers: Vec<(SequenceId, Sampler)>,
    /// The tokens of those sequences, if the engine drafts.
    pub new_draft_sequences: Vec<NewDraftSequence>,
    pub batch: ForwardBatch,
    /// Set if the executor may append draft tokens to the chunks.
    pub draft_capacity: Option<StepDraftTokenBudget>,
    /// The sequences that sample a token from the last logits of their chunk, in the order of the chunks.
    pub sampling_ids: Vec<SequenceId>,
    /// What the other rows of logits are for, in the order of the rows.
    pub logprob_requests: Vec<PromptLogprobsRequest>,
    /// Whether the step was scheduled before its tokens were known. See [`ScheduledStep::fill_input_tokens`].
    pub is_scheduled_ahead: bool,
    /// The image of which a part is encoded after the tokens.
    pub image_to_encode: Option<images::ImageEncodeRequest>,
}

impl ScheduledStep {
    /// Completes a step that was scheduled ahead with the tokens that the previous step has sampled. A sequence whose
    /// sampling failed does not sample again.
    pub fn fill_input_tokens(&mut self, last_tokens: &HashMap<SequenceId, TokenId>) {
        let rows = self.batch.tokens.iter_mut().zip(&mut self.batch.chunks);
        for (id, (token, chunk)) in self.sampling_ids.iter().zip(rows) {
            match last_tokens.get(id) {
                Some(sampled) => *token = *sampled,
                None => chunk.logits_selection = LogitsSelection::Nothing,
            }
        }
        self.sampling_ids.retain(|id| last_tokens.contains_key(id));
    }
}

/// How many draft tokens a step may have. Each chunk of such a step has one token so far, and its block table already
/// includes the KV blocks for that chunk's draft tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepDraftTokenBudget {
    pub per_chunk: Vec<usize>,
    pub total: usize,
}

/// Prompt tokens whose log-probabilities were requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PromptLogprobsRequest {
    pub sequence_id: SequenceId,
    /// The first row of logits. Each token has one row.
    pub first_row: usize,
    pub tokens: Vec<TokenId>,
    /// The number of alternatives to each token.
    pub top_logprobs: u8,
}

/// The log-probabilities for a [`PromptLogprobsRequest`], or why there are none.
pub type PromptLogprobsResult = (SequenceId, Result<Vec<TokenLogprobs>, SamplingFailure>);

/// A sequence's sampled token, or why there is none.
pub type SamplingResult = (SequenceId, Result<sampler::SampledToken, SamplingFailure>);

/// The sampler of each unfinished sequence.
pub type SamplersBySequence = HashMap<SequenceId, Sampler>;
