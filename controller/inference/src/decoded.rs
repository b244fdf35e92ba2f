//! Decodes the files of images in reader processes, and keeps the results for a while, because every turn
//! of a conversation has its images again.

use std::time::Duration;

use izar_common::id::{Hash, TenantId};
use izar_common::image::Image;
use izar_documents::reader;
use izar_text::Processor;
use moka::policy::EvictionPolicy;

use crate::Inference;
use crate::error::Error;
use crate::input::Pixels;
use crate::memory::Charge;
use crate::models::Served;

/// The part of `limits.memory_bytes` that the cache may take in addition.
const MEMORY_PART: usize = 4;
/// Roughly what the name of an entry and its bookkeeping take in memory.
const OVERHEAD_BYTES: usize = 512;
/// How long an image is kept after its last use.
const IDLE: Duration = Duration::from_secs(600);
/// How often old and erased images are dropped.
const SWEEP: Duration = Duration::from_secs(1);

/// The decoded images of all tenants.
pub struct Cache(moka::sync::Cache<Name, Image>);

#[derive(PartialEq, Eq, Hash)]
struct Name {
    tenant: TenantId,
    /// It changes with each of the tenant's erasures.
    epoch: String,
    revision: Hash,
    digest: Hash,
    pixels: Pixels,
}

impl Cache {
    pub fn new(memory_bytes: usize) -> Self {
        let cache = moka::sync::Cache::builder()
            .max_capacity((memory_bytes / MEMORY_PART) as u64)
            .weigher(|_, image: &Image| (OVERHEAD_BYTES + image.pixels.len()) as u32)
            .eviction_policy(EvictionPolicy::lru())
            .time_to_idle(IDLE);
        Self(cache.build())
    }

    pub fn bytes(&self) -> u64 {
        self.0.weighted_size()
    }
}

/// Returns the image of the file with this digest, and charges `memory` for it. `file` is awaited only if
/// it has to be decoded. A bad file is an error about `field`.
pub async fn image<F: AsRef<[u8]>>(
    inference: &Inference,
    (served, pixels): (&Served, Pixels),
    tenant: &TenantId,
    (field, digest): (&str, Hash),
    file: impl Future<Output = Result<F, Error>>,
    memory: &mut Charge,
) -> Result<Image, Error> {
    let name = Name {
        tenant: tenant.clone(),
        epoch: epoch(inference, tenant),
        revision: served.revision,
        digest,
        pixels,
    };
    let cache = &inference.decoded.0;
    let mut known = cache.get(&name);
    let mut _place = None;
    if known.is_none() {
        _place = Some(inference.budget.shares.images.enter(tenant).await?);
        // Requests that came together often have the same image.
        known = cache.get(&name);
    }
    let image = match known {
        Some(image) => image,
        None => {
            let image = decode(
                served,
                pixels,
                field,
                file.await?.as_ref(),
                memory.another(),
            )
            .await?;
            cache.insert(name, image.clone());
            image
        }
    };
    memory.grow(image.pixels.len())?;
    Ok(image)
}

/// Frees the pixels of old and erased images, until it is dropped.
pub async fn sweep(inference: &Inference) {
    let cache = &inference.decoded.0;
    loop {
        tokio::time::sleep(SWEEP).await;
        for (name, _) in cache {
            if name.epoch != epoch(inference, &name.tenant) {
                cache.invalidate(&*name);
            }
        }
        cache.run_pending_tasks();
    }
}

async fn decode(
    served: &Served,
    pixels: Pixels,
    field: &str,
    file: &[u8],
    mut memory: Charge,
) -> Result<Image, Error> {
    let wrong = |reason: String| Error::invalid(field, format!("`{field}`: {reason}"));
    let processor = served.text.vision();
    let processor = processor.ok_or_else(|| wrong("the model reads only text".to_owned()))?;
    izar_documents::image::check_start(file).map_err(|error| wrong(error.to_string()))?;

    let reserve = |bytes| memory.grow(bytes).map_err(Error::from);
    match reader::image(file, &scaled(processor, pixels)?, reserve).await {
        Err(Error::Invalid { message, .. }) => Err(wrong(message)),
        decoded => decoded,
    }
}

/// Applies a client's bounds, within the model's own greatest size.
fn scaled(processor: &Processor, pixels: Pixels) -> Result<Processor, Error> {
    let mut processor = processor.clone();
    match &mut processor {
        _ if pixels == Pixels::default() => {}
        Processor::Qwen(qwen) => {
            qwen.max_pixels = pixels.most.unwrap_or(u32::MAX).min(qwen.max_pixels);
            qwen.min_pixels = pixels.least.unwrap_or(qwen.min_pixels).min(qwen.max_pixels);
        }
        _ => {
            let detail =
                "this model scales its images by a rule of its own, not to a number of pixels";
            return Err(Error::unsupported("mm_processor_kwargs", detail));
        }
    }
    Ok(processor)
}

fn epoch(inference: &Inference, tenant: &TenantId) -> String {
    let state = inference.raft.state();
    state.read(|state| state.cache_epoch(tenant))
}
