//! Images in a request, on their way to a model. This module does no I/O.
//!
//! A controller decodes an [`MessageAttachment`] into an [`PreprocessedImage`]: pixels in the sizes that the model reads. In
//! the prompt, the image becomes placeholders, which are tokens beyond every vocabulary and follow from
//! its hash. So whatever compares prompts, such as the prefix cache and the answer cache, tells two
//! images apart without knowing about images.

use std::fmt;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::chat::TokenId;
use crate::id::{Hash, ItemId};

/// The most bytes of pixels in one job, over all of its images.
pub const MAX_JOB_PIXEL_BYTES: usize = 256 << 20;

/// The bit that all placeholders have, and no token of a vocabulary.
const IMAGE_PLACEHOLDER_TOKEN_BIT: TokenId = 1 << 31;

/// An image in a message, as the client sent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageAttachment {
    /// The attachment's byte offset in the message's `content`.
    pub offset: usize,
    /// The part of the request that holds it, for errors.
    pub field: String,
    pub source: AttachmentSource,
}

/// Where the file of an [`MessageAttachment`] is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachmentSource {
    Data(Bytes),
    /// The id of an uploaded file, as the client wrote it.
    File(String),
}

/// A width and a height in pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSize {
    pub width: u32,
    pub height: u32,
}

/// An image as one model reads it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreprocessedImage {
    /// The hash of the other fields.
    pub id: Hash,
    /// The sizes to which the whole image was scaled, such as a large one that is cut into tiles and
    /// a small overview.
    pub views: Vec<ImageSize>,
    /// The number of its placeholders in a prompt. Other tokens may stand between them.
    pub tokens: u32,
    /// One view after another, row by row, with a byte each for red, green and blue. Frames leave them
    /// out: they travel separately, to whoever lacks them.
    #[serde(skip)]
    pub pixels: Bytes,
}

/// The images of a job, in the order of their placeholders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobImages {
    /// As in `JobTask::Adapted`.
    pub adapter: Option<ItemId>,
    pub images: Vec<PreprocessedImage>,
}

/// Whether a token of a prompt stands for a part of an image.
pub fn is_placeholder(token: TokenId) -> bool {
    token & IMAGE_PLACEHOLDER_TOKEN_BIT != 0
}

impl ImageSize {
    pub fn pixels(self) -> usize {
        self.width as usize * self.height as usize
    }
}

impl PreprocessedImage {
    pub fn new(views: Vec<ImageSize>, tokens: u32, pixels: Bytes) -> Self {
        let mut hash = Context::new(&SHA256);
        hash.update(&tokens.to_le_bytes());
        hash.update(&(views.len() as u32).to_le_bytes());
        for view in &views {
            hash.update(&view.width.to_le_bytes());
            hash.update(&view.height.to_le_bytes());
        }
        hash.update(&pixels);
        let id = hash.finish().as_ref().try_into();
        Self {
            id: Hash(id.expect("SHA-256 has 32 bytes")),
            views,
            tokens,
            pixels,
        }
    }

    /// The length that `pixels` has when they are present.
    pub fn byte_len(&self) -> usize {
        let bytes = self
            .views
            .iter()
            .map(|view| view.pixels().saturating_mul(3));
        bytes.fold(0, usize::saturating_add)
    }

    /// Each view with its pixels. Panics if the pixels are absent.
    pub fn view_pixels(&self) -> impl Iterator<Item = (ImageSize, &[u8])> {
        let mut rest = &self.pixels[..];
        self.views.iter().map(move |view| {
            let pixels = rest.split_off(..3 * view.pixels());
            (*view, pixels.expect("the pixels are present"))
        })
    }

    /// The tokens that stand for it in a prompt. Each has 31 bits of its id, and any eight in a row
    /// have 248.
    pub fn placeholders(&self) -> impl Iterator<Item = TokenId> + use<> {
        let id = self.id.0;
        (0..self.tokens as usize).map(move |index| {
            let (words, _) = id.as_chunks();
            TokenId::from_le_bytes(words[index % words.len()]) | IMAGE_PLACEHOLDER_TOKEN_BIT
        })
    }
}

/// Without the pixels, which are a user's data.
impl fmt::Debug for PreprocessedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreprocessedImage")
            .field("views", &self.views)
            .field("tokens", &self.tokens)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(width: u32, height: u32, last_byte: u8) -> PreprocessedImage {
        let mut pixels = vec![255; 3 * (width * height) as usize];
        pixels[3 * (width * height) as usize - 1] = last_byte;
        PreprocessedImage::new(vec![ImageSize { width, height }], 20, pixels.into())
    }

    #[test]
    fn images_that_differ_in_one_byte_or_in_their_shape_share_no_placeholder() {
        let first = image(4, 2, 0);
        assert_eq!(
            first.placeholders().filter(|t| is_placeholder(*t)).count(),
            20
        );
        assert!(first.placeholders().eq(image(4, 2, 0).placeholders()));

        for other in [image(4, 2, 1), image(2, 4, 0)] {
            let mut pairs = first.placeholders().zip(other.placeholders());
            assert!(pairs.all(|(ours, theirs)| ours != theirs));
        }
    }
}
