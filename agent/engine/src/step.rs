//! One step of a language model, and the tokens and scores that come of it. Pure.
//!
//! `batch` plans a step, `draft` may add proposals to it, and `executor` computes it.

use std::collections::HashMap;

use izar_common::chat::{Logprobs, Token};
use izar_models::{Batch, Wants};

use crate::images;
use crate::sampler::{self, Drawer, Failure};
use crate::sequence::{Opening, SequenceId};

/// One step of the executor.
#[derive(Debug, Default)]
pub struct Step {
    pub closed: Vec<SequenceId>,
    pub opened: Vec<(SequenceId, Drawer)>,
    /// The tokens of the opened sequences, if the engine drafts.
    pub openings: Vec<Opening>,
    pub batch: Batch,
    /// Set if the executor may append proposals to the chunks.
    pub room: Option<Room>,
    /// The sequences that draw a token from the last logits of their chunk, in the order of the
    /// chunks.
    pub draws: Vec<SequenceId>,
    /// What the other rows of logits are for, in the order of the rows.
    pub scores: Vec<Score>,
    /// Whether it was planned before its tokens were known. See [`Step::follow`].
    pub is_ahead: bool,
    /// The image of which a part is encoded after the tokens.
    pub encode: Option<images::Order>,
}

impl Step {
    /// Completes a step that was planned ahead with the tokens that the step before it drew. A
    /// sequence whose draw failed does not draw again.
    pub fn follow(&mut self, tokens: &HashMap<SequenceId, Token>) {
        let rows = self.batch.tokens.iter_mut().zip(&mut self.batch.chunks);
        for (id, (token, chunk)) in self.draws.iter().zip(rows) {
            match tokens.get(id) {
                Some(drawn) => *token = *drawn,
                None => chunk.wants = Wants::Nothing,
            }
        }
        self.draws.retain(|id| tokens.contains_key(id));
    }
}

/// The proposals that a step may have. Each of its chunks has one token, and the blocks for its proposals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Room {
    /// For each chunk.
    pub each: Vec<usize>,
    pub total: usize,
}

/// Known tokens whose log-probabilities were requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Score {
    pub sequence: SequenceId,
    /// The first row of logits. Each token has one row.
    pub row: usize,
    pub tokens: Vec<Token>,
    /// The number of alternatives to each token.
    pub count: u8,
}

/// The log-probabilities for a [`Score`], or why there are none.
pub type Scored = (SequenceId, Result<Vec<Logprobs>, Failure>);

/// A drawn token, or why there is none.
pub type Drawn = (SequenceId, Result<sampler::Drawn, Failure>);

/// The drawer of each open answer.
pub type Drawers = HashMap<SequenceId, Drawer>;
