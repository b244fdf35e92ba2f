//! What a model does for speculative decoding: it verifies draft tokens, and may propose some itself.
//!
//! **Verifying.** The draft tokens follow a sequence's next token in an ordinary chunk that asks for all logits.
//! Rejected ones stay in the KV cache until later tokens overwrite them. For what a model keeps outside of the KV
//! cache, the chunk has a [`draft_token_count`](crate::state::ChunkSequenceStatePlan::draft_token_count), and a later
//! [`Keep`](crate::state::SequenceStateChange::Keep) says how many remain.
//!
//! **Proposing.** With [`ModelOptions::loads_draft_layers`](crate::ModelOptions::loads_draft_layers), a model loads its
//! checkpoint's draft layers, and fills their KV cache in every ordinary step. A *round* of proposals is a series of
//! batches with [`ForwardBatch::draft_depth`] 0, 1, 2, … Each chunk has one token and gets one row of logits, from which the
//! engine samples the next draft token:
//!
//! - At depth 0, the chunk starts after the tokens that the model has kept. Its token was sampled for that
//!   position, and is not computed yet.
//! - At depth `d`, it starts `d` positions later, and its token is the last draft token. Sequences may leave
//!   a round at any depth.
//!
//! Such a batch changes neither KV blocks nor states beforehand, and a round may be repeated. Its logits never affect
//! an answer. Draft layers need the hidden state before a chunk, so with them every model has state.

use izar_common::chat::TokenId;
use izar_common::draft::DraftModel;
use izar_common::wire::agent::EngineOptions;
use izar_formats::model::weights::WeightSource;
use izar_kernels::BLOCK_TOKENS;
use izar_sizing::{ModelFootprint, draft_options};

use crate::{Error, ForwardBatch, LoadedModel, LogitsSelection, ModelOptions, SequenceChunk};

/// The most tokens that are proposed for a sequence in one step. With the token before them, they
/// complete at most one block.
pub const MAX_DRAFT_TOKENS: usize = BLOCK_TOKENS - 1;

/// The most rows in a step with draft tokens, which is the size of the largest CUDA graph.
pub const MAX_SPECULATIVE_STEP_ROWS: usize = 128;

impl ForwardBatch {
    /// Adds tokens for the sequence of another batch's chunk.
    pub fn push_for_sequence(
        &mut self,
        chunk: &SequenceChunk,
        start: usize,
        tokens: &[TokenId],
        logits_selection: LogitsSelection,
    ) {
        self.push(start, tokens, logits_selection, &chunk.block_table);
        let added = self.chunks.last_mut().expect("it was just added");
        added.state.sequence = chunk.state.sequence;
        added.images.places.clone_from(&chunk.images.places);
    }
}

/// Reads the headers of a draft model.
pub fn read_footprint(draft: &DraftModel) -> Result<ModelFootprint, Error> {
    WeightSource::from_manifest(&draft.manifest, &draft.files, draft.key.as_ref())
        .and_then(|source| ModelFootprint::read(&source))
        .map_err(|error| draft_error(draft, error.into()))
}

/// Loads a draft model beside a target model with these options and this many KV blocks.
pub fn load(
    draft: &DraftModel,
    engine: &EngineOptions,
    kv_blocks: usize,
) -> Result<LoadedModel, Error> {
    let mut engine = draft_options(engine);
    // The target model verifies every token, so a poor draft changes no answer.
    engine.limits_rounding_loss = false;
    let cache_sizing = read_footprint(draft)?.kv_cache(&engine);
    engine.cache_bytes = cache_sizing.bytes_for((kv_blocks * BLOCK_TOKENS) as u64);
    let options = ModelOptions::from_engine_options(&engine)?;
    crate::load(&draft.manifest, &draft.files, draft.key.as_ref(), &options)
        .map_err(|error| draft_error(draft, error))
}

fn draft_error(draft: &DraftModel, error: Error) -> Error {
    Error::DraftModel(draft.manifest.name.clone(), error.into())
}
