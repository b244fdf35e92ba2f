//! Gets the pixels of a job's images: from the controller, or from an earlier job with the same images,
//! because every turn of a conversation names all of them again. They never reach a disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use izar_common::chat::WorkerJob;
use izar_common::id::Hash;
use izar_common::image::{MAX_JOB_PIXEL_BYTES, PreprocessedImage};
use izar_common::quic::{StreamReceiver, StreamSender};
use izar_common::wire::pixels::{MissingImages, PixelChunk};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory for the pixels of all jobs that are running or waiting. Workers have a copy.
const MAX_IN_FLIGHT_PIXEL_BYTES: usize = 8 * MAX_JOB_PIXEL_BYTES;

/// Memory for the pixels of earlier jobs.
const MAX_PIXEL_CACHE_BYTES: u64 = MAX_JOB_PIXEL_BYTES as u64;

/// How long unused pixels are kept. It is short, because their conversation may have been erased.
const PIXEL_CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The pixels of recent images, and the memory budget for those of current jobs; a handle, cheap to clone.
#[derive(Clone)]
pub struct ImagePixelCache {
    recent: moka::sync::Cache<PixelCacheKey, Bytes>,
    in_flight_bytes: Arc<Semaphore>,
}

/// Identifies an image of one tenant.
#[derive(PartialEq, Eq, Hash)]
struct PixelCacheKey {
    tenant_salt: [u8; 16],
    image_id: Hash,
}

impl Default for ImagePixelCache {
    fn default() -> Self {
        let recent = moka::sync::Cache::builder()
            .weigher(|_, pixels: &Bytes| pixels.len() as u32)
            .max_capacity(MAX_PIXEL_CACHE_BYTES)
            .time_to_idle(PIXEL_CACHE_IDLE_TIMEOUT);
        Self {
            recent: recent.build(),
            in_flight_bytes: Arc::new(Semaphore::new(MAX_IN_FLIGHT_PIXEL_BYTES)),
        }
    }
}

impl ImagePixelCache {
    /// Fills in the pixels of a job that has just arrived on this stream. Their memory counts until the
    /// permit is dropped. After an error, another agent may still take the job.
    pub async fn fetch(
        &self,
        job: &mut WorkerJob,
        tx: &mut StreamSender,
        rx: &mut StreamReceiver,
    ) -> anyhow::Result<Option<OwnedSemaphorePermit>> {
        let tenant_salt = job.cache_salt;
        let cache_key = |image_id| PixelCacheKey {
            tenant_salt,
            image_id,
        };
        let images = job.task.images_mut();
        if images.is_empty() {
            return Ok(None);
        }
        let Some(permit) = self.reserve_memory(images) else {
            tx.send(&MissingImages(Vec::new())).await?;
            anyhow::bail!("the agent has no memory for more images");
        };

        let mut missing = Vec::new();
        for (index, image) in (0..).zip(&mut *images) {
            match self.recent.get(&cache_key(image.id)) {
                Some(pixels) => image.pixels = pixels,
                None => missing.push(index),
            }
        }
        tx.send(&MissingImages(missing.clone())).await?;
        for index in missing {
            let image = &mut images[index as usize];
            image.pixels = receive_pixels(rx, image.byte_len()).await?;
            self.recent
                .insert(cache_key(image.id), image.pixels.clone());
        }
        Ok(Some(permit))
    }

    /// Frees expired pixels even while no job arrives.
    pub async fn run_expiry(self) {
        loop {
            tokio::time::sleep(PIXEL_CACHE_IDLE_TIMEOUT).await;
            self.recent.run_pending_tasks();
        }
    }

    fn reserve_memory(&self, images: &[PreprocessedImage]) -> Option<OwnedSemaphorePermit> {
        let bytes = images
            .iter()
            .map(PreprocessedImage::byte_len)
            .fold(0, usize::saturating_add);
        let bytes = u32::try_from(bytes).ok()?;
        self.in_flight_bytes
            .clone()
            .try_acquire_many_owned(bytes)
            .ok()
    }
}

async fn receive_pixels(rx: &mut StreamReceiver, bytes: usize) -> anyhow::Result<Bytes> {
    let mut pixels = Vec::with_capacity(bytes);
    while pixels.len() < bytes {
        let PixelChunk(chunk) = rx.expect().await.context("receive an image")?;
        ensure!(
            pixels.len() + chunk.len() <= bytes,
            "an image has too many pixels"
        );
        pixels.extend(chunk);
    }
    Ok(pixels.into())
}
