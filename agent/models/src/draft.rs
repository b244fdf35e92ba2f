//! What a model does for speculative decoding: it checks proposed tokens, and may propose some itself.
//!
//! **Checking.** The proposals follow a sequence's next token in an ordinary chunk that wants all logits.
//! Rejected ones stay in the cache until later tokens overwrite them. For what a model keeps outside of
//! the cache, the chunk says how many tokens are [`tentative`](crate::state::StateUse::tentative), and a
//! later [`Keep`](crate::state::StateChange::Keep) says how many remain.
//!
//! **Proposing.** With [`Options::draft_layers`](crate::Options::draft_layers), a model loads its
//! checkpoint's draft layers, and fills their cache in every ordinary step. A *round* of proposals is a
//! series of batches with [`Batch::draft`] 0, 1, 2, … Each chunk has one token and gets one row of logits,
//! from which the engine draws the next proposal:
//!
//! - At depth 0, the chunk starts after the tokens that the model has kept. Its token was drawn for that
//!   position, and is not computed yet.
//! - At depth `d`, it starts `d` positions later, and its token is the last proposal. Sequences may leave
//!   a round at any depth.
//!
//! Such a batch changes neither blocks nor states beforehand, and a round may be repeated. Its logits never
//! affect an answer. The layers need the hidden row before a chunk, so with them every model has state.

use izar_common::chat::Token;
use izar_common::draft::DraftModel;
use izar_common::wire::agent::EngineOptions;
use izar_formats::model::weights::Source;
use izar_kernels::TOKENS;
use izar_sizing::{Footprint, draft_options};

use crate::{Batch, Chunk, Error, Loaded, Options, Wants};

/// The most tokens that are proposed for a sequence in one step. With the token before them, they
/// complete at most one block.
pub const MOST_TOKENS: usize = TOKENS - 1;

/// The most rows in a step with proposals, which is the largest graph of a card.
pub const MOST_ROWS: usize = 128;

impl Batch {
    /// Adds tokens for the sequence of another batch's chunk.
    pub fn push_like(&mut self, chunk: &Chunk, start: usize, tokens: &[Token], wants: Wants) {
        self.push(start, tokens, wants, &chunk.blocks);
        let added = self.chunks.last_mut().expect("it was just added");
        added.state.sequence = chunk.state.sequence;
        added.images.places.clone_from(&chunk.images.places);
    }
}

/// Reads the headers of a draft model.
pub fn footprint(draft: &DraftModel) -> Result<Footprint, Error> {
    Source::of(&draft.manifest, &draft.files, draft.key.as_ref())
        .and_then(|source| Footprint::read(&source))
        .map_err(|error| failed(draft, error.into()))
}

/// Loads a draft model beside a model with these options and this many blocks.
pub fn load(draft: &DraftModel, engine: &EngineOptions, blocks: usize) -> Result<Loaded, Error> {
    let mut engine = draft_options(engine);
    let cache = footprint(draft)?.cache(&engine);
    engine.cache_bytes = cache.bytes_for((blocks * TOKENS) as u64);
    let options = Options::of(&engine)?;
    crate::load(&draft.manifest, &draft.files, draft.key.as_ref(), &options)
        .map_err(|error| failed(draft, error))
}

fn failed(draft: &DraftModel, error: Error) -> Error {
    Error::Draft(draft.manifest.name.clone(), error.into())
}
