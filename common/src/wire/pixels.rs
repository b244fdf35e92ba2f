//! The frames that carry the pixels of a job's images, which the job itself names only by hash.
//!
//! After a `Submit` with images, the agent replies with [`MissingImages`], and the controller sends those images
//! as [`PixelChunk`]s. A worker gets the pixels of all images straight before their job.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::WireMessage;
use super::peer::raw_bytes;
use crate::chat::WorkerJob;
use crate::image::PreprocessedImage;

/// The most bytes in one frame.
const MAX_PIXEL_CHUNK_BYTES: usize = 256 << 10;

/// The indexes of the job's images that the agent does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingImages(pub Vec<u32>);
impl WireMessage for MissingImages {
    const MESSAGE_TYPE: u16 = 28;
    const MAX_PAYLOAD_BYTES: usize = 64 << 10;
}

/// The next bytes of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PixelChunk(#[serde(with = "raw_bytes")] pub Vec<u8>);
impl WireMessage for PixelChunk {
    const MESSAGE_TYPE: u16 = 29;
    const MAX_PAYLOAD_BYTES: usize = MAX_PIXEL_CHUNK_BYTES + 64;
}

/// The pixels that a worker has received for its next job.
#[derive(Debug, Default)]
pub struct ReceivedJobPixels(Vec<u8>);

/// Cuts the pixels of one image into frames.
pub fn chunks(image: &PreprocessedImage) -> impl Iterator<Item = PixelChunk> {
    image
        .pixels
        .chunks(MAX_PIXEL_CHUNK_BYTES)
        .map(|chunk| PixelChunk(chunk.to_vec()))
}

impl ReceivedJobPixels {
    pub fn push(&mut self, chunk: PixelChunk) {
        self.0.extend(chunk.0);
    }

    /// Gives the job's images their pixels. If too few have arrived, the last images stay incomplete.
    pub fn attach_to(&mut self, mut job: WorkerJob) -> WorkerJob {
        let mut pixels = Bytes::from(std::mem::take(&mut self.0));
        for image in job.task.images_mut() {
            image.pixels = pixels.split_to(image.byte_len().min(pixels.len()));
        }
        job
    }
}
