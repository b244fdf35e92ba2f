//! Gets the pixels of a job's images: from the controller, or from an earlier job with the same images,
//! because every turn of a conversation names all of them again. They never reach a disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use izar_common::chat::Job;
use izar_common::id::Hash;
use izar_common::image::{Image, JOB_BYTES};
use izar_common::quic::{Receiver, Sender};
use izar_common::wire::pixels::{Lacking, Part};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory for the pixels of all jobs that are running or waiting. Workers have a copy.
const RUNNING_BYTES: usize = 8 * JOB_BYTES;

/// Memory for the pixels of earlier jobs.
const CACHE_BYTES: u64 = JOB_BYTES as u64;

/// How long unused pixels are kept. It is short, because their conversation may have been erased.
const IDLE: Duration = Duration::from_secs(60);

/// A handle, cheap to clone.
#[derive(Clone)]
pub struct Pixels {
    /// By the tenant's salt and the image's id.
    recent: moka::sync::Cache<([u8; 16], Hash), Bytes>,
    running_bytes: Arc<Semaphore>,
}

impl Default for Pixels {
    fn default() -> Self {
        let recent = moka::sync::Cache::builder()
            .weigher(|_, pixels: &Bytes| pixels.len() as u32)
            .max_capacity(CACHE_BYTES)
            .time_to_idle(IDLE);
        Self {
            recent: recent.build(),
            running_bytes: Arc::new(Semaphore::new(RUNNING_BYTES)),
        }
    }
}

impl Pixels {
    /// Fills in the pixels of a job that has just arrived on this stream. Their memory counts until the
    /// permit is dropped. After an error, another agent may still take the job.
    pub async fn fetch(
        &self,
        job: &mut Job,
        tx: &mut Sender,
        rx: &mut Receiver,
    ) -> anyhow::Result<Option<OwnedSemaphorePermit>> {
        let (salt, images) = (job.cache_salt, job.task.images_mut());
        if images.is_empty() {
            return Ok(None);
        }
        let Some(permit) = self.reserve(images) else {
            tx.send(&Lacking(Vec::new())).await?;
            anyhow::bail!("the agent has no memory for more images");
        };

        let mut lacking = Vec::new();
        for (index, image) in (0..).zip(&mut *images) {
            match self.recent.get(&(salt, image.id)) {
                Some(pixels) => image.pixels = pixels,
                None => lacking.push(index),
            }
        }
        tx.send(&Lacking(lacking.clone())).await?;
        for index in lacking {
            let image = &mut images[index as usize];
            image.pixels = receive(rx, image.bytes()).await?;
            self.recent.insert((salt, image.id), image.pixels.clone());
        }
        Ok(Some(permit))
    }

    /// Frees expired pixels even while no job arrives.
    pub async fn expire(self) {
        loop {
            tokio::time::sleep(IDLE).await;
            self.recent.run_pending_tasks();
        }
    }

    fn reserve(&self, images: &[Image]) -> Option<OwnedSemaphorePermit> {
        let bytes = images
            .iter()
            .map(Image::bytes)
            .fold(0, usize::saturating_add);
        let bytes = u32::try_from(bytes).ok()?;
        self.running_bytes
            .clone()
            .try_acquire_many_owned(bytes)
            .ok()
    }
}

async fn receive(rx: &mut Receiver, bytes: usize) -> anyhow::Result<Bytes> {
    let mut pixels = Vec::with_capacity(bytes);
    while pixels.len() < bytes {
        let Part(part) = rx.expect().await.context("receive an image")?;
        ensure!(
            pixels.len() + part.len() <= bytes,
            "an image has too many pixels"
        );
        pixels.extend(part);
    }
    Ok(pixels.into())
}
