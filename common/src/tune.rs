//! The requests that controllers send to workers to train and serve LoRA adapters.
//!
//! Workers keep adapters and training runs in memory only, and may forget them at any time. The
//! controller then sends them again, from the tenant's storage.

use serde::{Deserialize, Serialize};

use crate::chat::TokenId;
use crate::id::{Hash, ItemId};
use crate::wire::Extensible;
use crate::wire::peer::raw_bytes;

/// The most bytes in one request or response.
pub const MAX_ADAPTER_PART_BYTES: usize = 1 << 20;

/// The largest adapter or checkpoint.
pub const MAX_ADAPTER_BYTES: usize = 1 << 30;

/// The highest rank of an adapter.
pub const MAX_LORA_RANK: usize = 128;

/// A job that gets exactly one [`FineTuningWorkerResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FineTuningWorkerRequest {
    /// Uploads a part of an adapter or a checkpoint that has `total` bytes. Parts must come in order.
    Put {
        name: ItemId,
        content: TuningUploadKind,
        offset: u32,
        total: u32,
        #[serde(with = "raw_bytes")]
        bytes: Vec<u8>,
    },
    /// Reads a part of a run's checkpoint.
    Get {
        run: ItemId,
        offset: u32,
    },
    Train(TrainingStepRequest),
    /// Asks whether the worker has the memory for all steps of a job. If so, it loads the frozen weights.
    Check(Extensible<TrainingMemoryQuery>),
    Evaluate(Extensible<LossEvaluationBatch>),
}

/// What is sent to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TuningUploadKind {
    /// An adapter to serve.
    Adapter,
    /// A run to continue: three adapters of the same shape, one after the other. They are the weights,
    /// and the optimizer's first and second moments.
    Checkpoint,
}

/// One update of an adapter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrainingStepRequest {
    pub run: ItemId,
    /// Counts from 1. The first step creates the run.
    pub number: u32,
    pub rank: u32,
    pub learning_rate: f32,
    pub examples: Vec<TrainingExample>,
}

/// What decides how much memory a job takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingMemoryQuery {
    pub rank: u32,
    /// The tokens of its longest example.
    pub tokens: u32,
    /// A job that has not begun must leave a margin, which it may use up later.
    pub has_begun: bool,
}

/// A worker's response to a [`TrainingMemoryQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingMemoryFit {
    pub checkpoint_bytes: u64,
    /// Set if its memory does not suffice, with the numbers.
    pub shortage: Option<String>,
}

/// Examples whose loss is measured. Nothing is learned from them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossEvaluationBatch {
    /// `None` stands for the base model.
    pub run: Option<ItemId>,
    pub examples: Vec<TrainingExample>,
}

/// A text to learn from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingExample {
    pub tokens: Vec<TokenId>,
    /// The number of prompt tokens, at least 1. The model learns to predict the others.
    pub prompt: u32,
}

/// The result of an [`FineTuningWorkerRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FineTuningWorkerResponse {
    /// The worker does not have the adapter or the run. This also ends a job that names an adapter.
    Missing,
    /// `base` is set once the worker needs no more parts. It identifies the weights that the adapter fits.
    Stored { base: Option<Hash> },
    Part {
        total: u32,
        #[serde(with = "raw_bytes")]
        bytes: Vec<u8>,
    },
    /// The mean cross-entropy of the predicted tokens before the update, in nats. This also answers an
    /// [`LossEvaluationBatch`].
    Trained { loss: f32 },
    /// Answers a [`TrainingMemoryQuery`].
    Checked(Extensible<TrainingMemoryFit>),
}

impl TrainingExample {
    /// The number of tokens that count in its loss.
    pub fn predicted_tokens(&self) -> usize {
        self.tokens.len() - self.prompt as usize
    }
}

/// Divides examples into batches of up to `max_tokens` tokens, in order. A longer example is alone in its batch.
pub fn batches(
    mut rest: &[TrainingExample],
    max_tokens: usize,
) -> impl Iterator<Item = &[TrainingExample]> {
    std::iter::from_fn(move || {
        let mut tokens = 0;
        let fitting = rest.iter().take_while(|example| {
            tokens += example.tokens.len();
            tokens <= max_tokens
        });
        rest.split_off(..fitting.count().max(1))
    })
}
