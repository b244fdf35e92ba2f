//! What the engine and the decoders know about images.
//!
//! A [`Tower`] turns an image into one row of features for each of its placeholders. The engine passes
//! those rows with the chunk that has the placeholders, and the decoder uses them in place of embeddings.
//!
//! Encoding takes far longer than a step. So it is a future, which the executor polls between the steps
//! of other sequences. Nothing wakes it: it is pending only at a [`pause`].

mod rows;

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use izar_common::image::{Image, Size};
pub use izar_sizing::FEATURE_BYTES;
use serde::{Deserialize, Serialize};

pub(crate) use rows::ImageRows;

/// A vision encoder with its projection into the decoder.
pub trait Tower: Send + Sync {
    /// The result depends on the image alone, to the last bit.
    fn encode(self: Arc<Self>, image: Image) -> Encoding;
    /// The memory of the weights, in bytes.
    fn weight_bytes(&self) -> usize;
}

/// An image that is being encoded. It fails if the image was prepared for another model.
pub type Encoding = Pin<Box<dyn Future<Output = Result<Features, String>> + Send>>;

/// `[placeholders, width]`. A row begins with the embedding. If a model adds features to its first
/// layers too, those follow, layer by layer.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Features {
    pub width: usize,
    pub values: Vec<f32>,
}

/// Where an image is in its sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The position of its first placeholder, and the one after its last.
    pub start: usize,
    pub end: usize,
    pub views: Vec<Size>,
}

/// The images of a chunk.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ChunkImages {
    /// All images of the sequence, because they can shift the rotary positions of later tokens.
    pub places: Vec<Place>,
    /// A row for each placeholder among the chunk's tokens. They all belong to one image.
    pub features: Features,
}

/// Lets the executor compute a step for other sequences. Their answers wait for the work between two
/// pauses.
pub async fn pause() {
    let mut has_paused = false;
    std::future::poll_fn(|_| match std::mem::replace(&mut has_paused, true) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}
