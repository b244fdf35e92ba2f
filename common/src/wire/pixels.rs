//! The frames that carry the pixels of a job's images, which the job itself names only by hash.
//!
//! After a `Submit` with images, the agent replies with [`Lacking`], and the controller sends those images
//! as [`Part`]s. A worker gets the pixels of all images straight before their job.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Wire;
use super::peer::raw;
use crate::chat::Job;
use crate::image::Image;

/// The most bytes in one frame.
const PART_BYTES: usize = 256 << 10;

/// The indexes of the job's images that the agent does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacking(pub Vec<u32>);
impl Wire for Lacking {
    const TYPE: u16 = 28;
    const LIMIT: usize = 64 << 10;
}

/// The next bytes of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part(#[serde(with = "raw")] pub Vec<u8>);
impl Wire for Part {
    const TYPE: u16 = 29;
    const LIMIT: usize = PART_BYTES + 64;
}

/// What a worker has received for its next job.
#[derive(Debug, Default)]
pub struct Received(Vec<u8>);

/// Cuts the pixels of one image into frames.
pub fn parts(image: &Image) -> impl Iterator<Item = Part> {
    image
        .pixels
        .chunks(PART_BYTES)
        .map(|part| Part(part.to_vec()))
}

impl Received {
    pub fn push(&mut self, part: Part) {
        self.0.extend(part.0);
    }

    /// Gives the job's images their pixels. If too few have arrived, the last images stay incomplete.
    pub fn complete(&mut self, mut job: Job) -> Job {
        let mut pixels = Bytes::from(std::mem::take(&mut self.0));
        for image in job.task.images_mut() {
            image.pixels = pixels.split_to(image.bytes().min(pixels.len()));
        }
        job
    }
}
