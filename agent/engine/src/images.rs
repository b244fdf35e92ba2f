//! The images of sequences: where they are, which one must be encoded next, and the features of recent ones. Pure,
//! except for [`ImageEncoder`], which runs on the executor.
//!
//! An image is encoded only when a prompt reaches a placeholder that the prefix cache does not have. The
//! features are kept, so another question about the same image is quick even if it comes before the image.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use izar_common::chat::{TokenId, WorkerJob};
use izar_common::id::Hash;
use izar_common::image::{PreprocessedImage, is_placeholder};
use izar_models::images::{
    ChunkImages, IMAGE_FEATURE_CACHE_BYTES, ImageEncodingFuture, ImageFeatures,
    ImagePlaceholderRange, VisionTower,
};

/// How long a step without tokens encodes. A new job waits for its end.
const IMAGE_ENCODE_TIME_SLICE: Duration = Duration::from_millis(50);

/// Identifies an image's features. With the salt, response times do not reveal another tenant's images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageCacheKey {
    salt: [u8; 16],
    image_hash: Hash,
}

/// Tells the executor to begin or continue the encoding of an image.
#[derive(Debug, Clone)]
pub struct ImageEncodeRequest {
    pub key: ImageCacheKey,
    pub image: PreprocessedImage,
}

/// The outcome of an [`ImageEncodeRequest`].
#[derive(Debug)]
pub struct ImageEncodeResult {
    pub key: ImageCacheKey,
    /// The image's features, or why there are none.
    pub features: Result<Arc<ImageFeatures>, String>,
}

/// The images of one sequence.
#[derive(Debug, Default)]
pub struct SequenceImages {
    placeholder_ranges: Vec<ImagePlaceholderRange>,
    encode_requests: Vec<ImageEncodeRequest>,
    pinned_features: Option<RetainedImageFeatures>,
}

/// The features of one image of a sequence. They stay here even if the cache drops them.
#[derive(Debug)]
struct RetainedImageFeatures {
    image_index: usize,
    features: Arc<ImageFeatures>,
}

/// The features of recent images, the least recently used first.
#[derive(Debug, Default)]
pub struct ImageFeatureCache(VecDeque<(ImageCacheKey, Arc<ImageFeatures>)>);

/// A model's vision tower, and the image that it is encoding.
pub struct ImageEncoder {
    tower: Arc<dyn VisionTower>,
    in_progress: Option<(ImageCacheKey, ImageEncodingFuture)>,
}

impl SequenceImages {
    /// Finds the images of a job in its prompt, or says why they do not fit it.
    pub fn from_job(job: &WorkerJob) -> Result<Self, String> {
        const IMAGE_MISMATCH_MESSAGE: &str = "the prompt does not match its images";
        let mut prompt_placeholders =
            (job.prompt.iter().copied().enumerate()).filter(|(_, t)| is_placeholder(*t));
        let mut images = Self::default();
        for image in job.task.images() {
            let mut positions = Vec::new();
            for placeholder in image.placeholders() {
                let (position, _) = prompt_placeholders
                    .next()
                    .filter(|(_, t)| *t == placeholder)
                    .ok_or(IMAGE_MISMATCH_MESSAGE)?;
                positions.push(position);
            }
            let (Some(&start), Some(&last)) = (positions.first(), positions.last()) else {
                return Err(IMAGE_MISMATCH_MESSAGE.into());
            };
            if last + 1 == job.prompt.len() || image.pixels.len() != image.byte_len() {
                return Err(IMAGE_MISMATCH_MESSAGE.into());
            }
            images.placeholder_ranges.push(ImagePlaceholderRange {
                start,
                end: last + 1,
                views: image.views.clone(),
            });
            images.encode_requests.push(ImageEncodeRequest {
                key: ImageCacheKey {
                    salt: job.cache_salt,
                    image_hash: image.id,
                },
                image: image.clone(),
            });
        }
        if prompt_placeholders.next().is_some() {
            return Err(IMAGE_MISMATCH_MESSAGE.into());
        }
        if job.sampling.echo && !images.is_empty() {
            return Err("a prompt with images has no log-probabilities".into());
        }
        Ok(images)
    }

    pub fn is_empty(&self) -> bool {
        self.placeholder_ranges.is_empty()
    }

    /// Pins the features of the first image that ends after `position`, if the cache has them.
    pub fn pin_next_features(&mut self, position: usize, cache: &mut ImageFeatureCache) {
        let index = self.next_index(position);
        if self
            .pinned_features
            .as_ref()
            .is_none_or(|pinned| pinned.image_index != index)
        {
            let features = self
                .encode_requests
                .get(index)
                .and_then(|request| cache.get(request.key));
            self.pinned_features = features.map(|features| RetainedImageFeatures {
                image_index: index,
                features,
            });
        }
    }

    /// How many tokens from `position` on can be computed with the pinned features.
    pub fn computable_tokens(&self, position: usize) -> usize {
        let first_missing = self.next_index(position) + usize::from(self.pinned_features.is_some());
        let range = self.placeholder_ranges.get(first_missing);
        range.map_or(usize::MAX, |range| range.start.saturating_sub(position))
    }

    /// The image that must be encoded before the token at `position` can be computed.
    pub fn blocking_image(&self, position: usize) -> Option<&ImageEncodeRequest> {
        (self.computable_tokens(position) == 0)
            .then(|| &self.encode_requests[self.next_index(position)])
    }

    /// The images for a chunk that is within [`Self::computable_tokens`]. `tokens` end with the chunk, which begins at
    /// `start`.
    pub fn for_chunk(&self, tokens: &[TokenId], start: usize) -> ChunkImages {
        let mut chunk = ChunkImages {
            places: self.placeholder_ranges.clone(),
            features: ImageFeatures::default(),
        };
        if let Some(pinned) = &self.pinned_features {
            let ImageFeatures { width, values } = &*pinned.features;
            let values_before = |end: usize| {
                let image_tokens = tokens
                    .get(self.placeholder_ranges[pinned.image_index].start..end)
                    .unwrap_or_default();
                width * image_tokens.iter().filter(|t| is_placeholder(**t)).count()
            };
            chunk.features = ImageFeatures {
                width: *width,
                values: values[values_before(start)..values_before(tokens.len())].to_vec(),
            };
        }
        chunk
    }

    /// The index of the first image that ends after `position`.
    fn next_index(&self, position: usize) -> usize {
        self.placeholder_ranges
            .partition_point(|range| range.end <= position)
    }
}

impl ImageFeatureCache {
    /// The newest features always stay, however large they are.
    pub fn insert(&mut self, key: ImageCacheKey, features: Arc<ImageFeatures>) {
        let size = |features: &ImageFeatures| size_of_val(&features.values[..]);
        let mut bytes = size(&features) + self.0.iter().map(|(_, f)| size(f)).sum::<usize>();
        while bytes > IMAGE_FEATURE_CACHE_BYTES
            && let Some((_, oldest)) = self.0.pop_front()
        {
            bytes -= size(&oldest);
        }
        self.0.push_back((key, features));
    }

    fn get(&mut self, key: ImageCacheKey) -> Option<Arc<ImageFeatures>> {
        let at = self.0.iter().position(|(other, _)| *other == key)?;
        let (_, features) = self.0.remove(at)?;
        self.0.push_back((key, features.clone()));
        Some(features)
    }
}

impl ImageEncoder {
    pub fn new(tower: Arc<dyn VisionTower>) -> Self {
        Self {
            tower,
            in_progress: None,
        }
    }

    /// Encodes a part of an image, and forgets any other. `forward_time` is how long the tokens of the same step took.
    /// Encoding takes at most as long again, so answers slow down no more than beside a long prefill.
    pub fn encode_slice(
        &mut self,
        request: ImageEncodeRequest,
        forward_time: Option<Duration>,
        abort_flag: &AtomicBool,
    ) -> Option<ImageEncodeResult> {
        let deadline = Instant::now() + forward_time.unwrap_or(IMAGE_ENCODE_TIME_SLICE);
        let ImageEncodeRequest { key, image } = request;
        let rows = image.tokens as usize;
        let mut encoding = match self.in_progress.take() {
            Some((current_key, encoding)) if current_key == key => encoding,
            _ => self.tower.clone().encode(image),
        };
        let mut context = Context::from_waker(Waker::noop());
        loop {
            let started_at = Instant::now();
            if let Poll::Ready(result) = encoding.as_mut().poll(&mut context) {
                let check_size = |features: ImageFeatures| {
                    if features.values.len() == rows * features.width {
                        Ok(Arc::new(features))
                    } else {
                        Err("the image was prepared for another model".to_owned())
                    }
                };
                let features = result.and_then(check_size);
                return Some(ImageEncodeResult { key, features });
            }
            // The next piece would take about as long as this one.
            if abort_flag.load(Relaxed) || Instant::now() + started_at.elapsed() >= deadline {
                self.in_progress = Some((key, encoding));
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests;
