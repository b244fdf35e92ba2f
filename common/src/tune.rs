//! What controllers ask of workers to train and serve adapters.
//!
//! Workers keep adapters and training runs in memory only, and may forget them at any time. The
//! controller then sends them again, from the tenant's storage.

use serde::{Deserialize, Serialize};

use crate::chat::Token;
use crate::id::{Hash, ItemId};
use crate::wire::peer::raw;
use crate::wire::{Tagged, level};

/// The most bytes in one order or reply.
pub const PART_BYTES: usize = 1 << 20;

/// The largest adapter or checkpoint.
pub const BYTE_LIMIT: usize = 1 << 30;

/// The highest rank of an adapter.
pub const RANK_LIMIT: usize = 128;

/// A job that is answered with one [`Reply`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Gives the worker a part of something that has `total` bytes. Parts must come in order.
    Put {
        name: ItemId,
        content: Content,
        offset: u32,
        total: u32,
        #[serde(with = "raw")]
        bytes: Vec<u8>,
    },
    /// Reads a part of a run's checkpoint.
    Get {
        run: ItemId,
        offset: u32,
    },
    Train(Step),
    /// Asks whether the worker can take all steps of a job. If so, it loads the frozen weights.
    Check(Tagged<Demand>),
    Evaluate(Tagged<Evaluation>),
}

/// What is sent to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// An adapter to serve.
    Adapter,
    /// A run to continue: three adapters of the same shape, one after the other. They are the weights,
    /// and the optimizer's first and second moments.
    Checkpoint,
}

/// One update of an adapter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub run: ItemId,
    /// Counts from 1. The first step creates the run.
    pub number: u32,
    pub rank: u32,
    pub learning_rate: f32,
    pub examples: Vec<Example>,
}

/// What decides how much memory a job takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    pub rank: u32,
    /// The tokens of its longest example.
    pub tokens: u32,
    /// A job that has not begun must leave a margin, which it may use up later.
    pub has_begun: bool,
}

/// What a worker says to a [`Demand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub checkpoint_bytes: u64,
    /// Set if its memory does not suffice, with the numbers.
    pub shortage: Option<String>,
}

/// Examples whose loss is measured. Nothing is learned from them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evaluation {
    /// `None` stands for the base model.
    pub run: Option<ItemId>,
    pub examples: Vec<Example>,
}

/// A text to learn from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Example {
    pub tokens: Vec<Token>,
    /// How many tokens are given, at least 1. The model learns to predict the others.
    pub prompt: u32,
}

/// The result of an [`Order`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The worker does not have the adapter or the run. This also ends a job that names an adapter.
    Missing,
    /// `base` is set once the worker needs no more parts. It identifies the weights that the adapter fits.
    Stored { base: Option<Hash> },
    Part {
        total: u32,
        #[serde(with = "raw")]
        bytes: Vec<u8>,
    },
    /// The mean cross-entropy of the predicted tokens before the update, in nats. This also answers an
    /// [`Evaluation`].
    Trained { loss: f32 },
    /// Answers a [`Demand`].
    Checked(Tagged<Verdict>),
}

impl Order {
    /// The feature level that knows it.
    pub fn level(&self) -> u16 {
        match self {
            Self::Put { .. } | Self::Get { .. } | Self::Train(_) => level::FIRST,
            Self::Check(_) | Self::Evaluate(_) => level::FOURTH,
        }
    }
}

impl Example {
    /// The number of tokens that count in its loss.
    pub fn predicted(&self) -> usize {
        self.tokens.len() - self.prompt as usize
    }
}

/// Divides examples into batches of up to `limit` tokens, in order. A longer example is alone in its batch.
pub fn batches(mut rest: &[Example], limit: usize) -> impl Iterator<Item = &[Example]> {
    std::iter::from_fn(move || {
        let mut tokens = 0;
        let fitting = rest.iter().take_while(|example| {
            tokens += example.tokens.len();
            tokens <= limit
        });
        rest.split_off(..fitting.count().max(1))
    })
}
