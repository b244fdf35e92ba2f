//! Decodes image files in reader processes, and caches the results for a while, because every turn of a conversation
//! has its images again.

use std::time::Duration;

use izar_common::id::{Hash, TenantId};
use izar_common::image::PreprocessedImage;
use izar_documents::reader;
use izar_text::ImageProcessor;
use moka::policy::EvictionPolicy;

use crate::InferenceService;
use crate::error::Error;
use crate::input::ImagePixelLimits;
use crate::memory::MemoryReservation;
use crate::models::ResolvedModel;

/// The cache may take `limits.memory_bytes` divided by this, in addition to that limit.
const IMAGE_CACHE_MEMORY_DIVISOR: usize = 4;
/// Roughly what the key of an entry and its bookkeeping take in memory.
const IMAGE_CACHE_ENTRY_OVERHEAD_BYTES: usize = 512;
/// How long an image is kept after its last use.
const CACHED_IMAGE_IDLE_TTL: Duration = Duration::from_secs(600);
/// How often old and erased images are dropped.
const IMAGE_CACHE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The decoded images of all tenants.
pub struct DecodedImageCache(moka::sync::Cache<ImageCacheKey, PreprocessedImage>);

#[derive(PartialEq, Eq, Hash)]
struct ImageCacheKey {
    tenant: TenantId,
    /// It changes with each of the tenant's erasures.
    epoch: String,
    revision: Hash,
    digest: Hash,
    pixel_limits: ImagePixelLimits,
}

impl DecodedImageCache {
    pub fn new(memory_bytes: usize) -> Self {
        let cache = moka::sync::Cache::builder()
            .max_capacity((memory_bytes / IMAGE_CACHE_MEMORY_DIVISOR) as u64)
            .weigher(|_, image: &PreprocessedImage| {
                (IMAGE_CACHE_ENTRY_OVERHEAD_BYTES + image.pixels.len()) as u32
            })
            .eviction_policy(EvictionPolicy::lru())
            .time_to_idle(CACHED_IMAGE_IDLE_TTL);
        Self(cache.build())
    }

    pub fn memory_bytes(&self) -> u64 {
        self.0.weighted_size()
    }
}

/// Returns the image of the file with this digest, and reserves `memory` for it. `file` is awaited only if it has to be
/// decoded. A bad file is an error about `field`.
pub async fn get_or_decode<F: AsRef<[u8]>>(
    inference: &InferenceService,
    (model, pixel_limits): (&ResolvedModel, ImagePixelLimits),
    tenant: &TenantId,
    (field, digest): (&str, Hash),
    file: impl Future<Output = Result<F, Error>>,
    memory: &mut MemoryReservation,
) -> Result<PreprocessedImage, Error> {
    let key = ImageCacheKey {
        tenant: tenant.clone(),
        epoch: cache_epoch(inference, tenant),
        revision: model.revision,
        digest,
        pixel_limits,
    };
    let cache = &inference.decoded_images.0;
    let mut cached = cache.get(&key);
    let mut _decoder_permit = None;
    if cached.is_none() {
        _decoder_permit = Some(inference.budget.pools.image_readers.acquire(tenant).await?);
        // Requests that came together often have the same image.
        cached = cache.get(&key);
    }
    let image = match cached {
        Some(image) => image,
        None => {
            let image = decode(
                model,
                pixel_limits,
                field,
                file.await?.as_ref(),
                memory.new_for_same_key(),
            )
            .await?;
            cache.insert(key, image.clone());
            image
        }
    };
    memory.grow(image.pixels.len())?;
    Ok(image)
}

/// Frees the pixels of old and erased images, until it is dropped.
pub async fn run_sweeper(inference: &InferenceService) {
    let cache = &inference.decoded_images.0;
    loop {
        tokio::time::sleep(IMAGE_CACHE_SWEEP_INTERVAL).await;
        for (key, _) in cache {
            if key.epoch != cache_epoch(inference, &key.tenant) {
                cache.invalidate(&*key);
            }
        }
        cache.run_pending_tasks();
    }
}

async fn decode(
    model: &ResolvedModel,
    pixel_limits: ImagePixelLimits,
    field: &str,
    file: &[u8],
    mut memory: MemoryReservation,
) -> Result<PreprocessedImage, Error> {
    let invalid = |reason: String| Error::invalid(field, format!("`{field}`: {reason}"));
    let processor = model.tokenizer.image_processor();
    let processor = processor.ok_or_else(|| invalid("the model reads only text".to_owned()))?;
    izar_documents::image::check_start(file).map_err(|error| invalid(error.to_string()))?;

    let reserve = |bytes| memory.grow(bytes).map_err(Error::from);
    match reader::decode_image(file, &with_pixel_bounds(processor, pixel_limits)?, reserve).await {
        Err(Error::Invalid { message, .. }) => Err(invalid(message)),
        decoded => decoded,
    }
}

/// Applies a client's pixel bounds, within the model's own maximum.
fn with_pixel_bounds(
    processor: &ImageProcessor,
    pixel_limits: ImagePixelLimits,
) -> Result<ImageProcessor, Error> {
    let mut processor = processor.clone();
    match &mut processor {
        _ if pixel_limits == ImagePixelLimits::default() => {}
        ImageProcessor::Qwen(qwen) => {
            qwen.max_pixels = pixel_limits
                .max_pixels
                .unwrap_or(u32::MAX)
                .min(qwen.max_pixels);
            qwen.min_pixels = pixel_limits
                .min_pixels
                .unwrap_or(qwen.min_pixels)
                .min(qwen.max_pixels);
        }
        _ => {
            let detail =
                "this model scales its images by a rule of its own, not to a number of pixels";
            return Err(Error::unsupported("mm_processor_kwargs", detail));
        }
    }
    Ok(processor)
}

fn cache_epoch(inference: &InferenceService, tenant: &TenantId) -> String {
    let state = inference.raft.state();
    state.read(|state| state.cache_epoch(tenant))
}
