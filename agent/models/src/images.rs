//! What the engine and the decoders know about images.
//!
//! A [`VisionTower`] turns an image into one row of features for each of its placeholders. The engine passes
//! those rows with the chunk that has the placeholders, and the decoder uses them in place of embeddings.
//!
//! Encoding takes far longer than a step. So it is a future, which the executor polls between the steps of other
//! sequences. Nothing wakes it: it is pending only at a [`yield_now`].

mod rows;

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use izar_common::image::{ImageSize, PreprocessedImage};
pub use izar_sizing::IMAGE_FEATURE_CACHE_BYTES;
use serde::{Deserialize, Serialize};

pub(crate) use rows::ImagePlaceholderRows;

/// A vision encoder with its projection into the decoder.
pub trait VisionTower: Send + Sync {
    /// The result depends on the image alone, to the last bit.
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture;
    /// The memory of the weights, in bytes.
    fn weight_bytes(&self) -> usize;
}

/// An image that is being encoded. It fails if the image was prepared for another model.
pub type ImageEncodingFuture = Pin<Box<dyn Future<Output = Result<ImageFeatures, String>> + Send>>;

/// An image's features, `[placeholders, width]`. A row begins with the embedding. If a model adds features to its first
/// layers too (DeepStack), those follow, layer by layer.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ImageFeatures {
    pub width: usize,
    pub values: Vec<f32>,
}

/// Where an image's placeholder tokens are in their sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePlaceholderRange {
    /// The position of its first placeholder, and the one after its last.
    pub start: usize,
    pub end: usize,
    pub views: Vec<ImageSize>,
}

/// The images of a chunk.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ChunkImages {
    /// All images of the sequence, because they can shift the rotary positions of later tokens.
    pub places: Vec<ImagePlaceholderRange>,
    /// A row for each placeholder among the chunk's tokens. They all belong to one image.
    pub features: ImageFeatures,
}

/// Lets the executor compute a step for other sequences. Their answers wait for the work between two yields.
pub async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|_| {
        if std::mem::replace(&mut has_yielded, true) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}
