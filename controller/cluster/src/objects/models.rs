//! Moves the files of models from this controller's disk to the store. Their texts stay.
//!
//! A file becomes numbered objects, not one upload in parts: a move can continue after a crash, and leaves
//! nothing that a listing does not show. A controller deletes its copy only after it has read every byte back
//! from the store. So importing a model again also mends its objects.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use izar_common::blob::{self, Remote};
use izar_common::id::Hash;
use izar_common::manifest::File;
use izar_common::read_at::ReadAt;
use izar_common::tasks::spawn_blocking;
use izar_state::items::objects::{ModelFile, Order};

use super::health::Activity;
use super::reader::{CHUNK_BYTES, Reader, chunk_name};
use super::{Bucket, Error, Objects};

/// How often the disk is searched for files to move.
const PAUSE: Duration = Duration::from_secs(1);
/// Each chunk that is being moved is in memory twice.
const CHUNKS_AT_ONCE: usize = 4;
/// A file is hashed before it moves, unless that was done this recently, as by its import.
const CHECKED_WITHIN: Duration = Duration::from_secs(3600);

/// Files that are in the store, but still on this disk.
type Copied = HashMap<Hash, ModelFile>;

impl Remote for Objects {
    fn open(&self, hash: &Hash) -> Option<Arc<dyn ReadAt>> {
        let bucket = self.bucket.clone()?;
        let file = self.model_file(hash).filter(|file| file.is_complete)?;
        Some(Arc::new(Reader::new(bucket, file, self.runtime.clone())))
    }

    fn takes_files(&self) -> bool {
        self.is_active() && self.bucket().is_ok_and(|bucket| bucket.settings.models)
    }
}

impl Objects {
    pub(super) async fn move_models(&self, bucket: &Bucket, disk: &blob::Store) {
        let mut copied = Copied::new();
        loop {
            tokio::time::sleep(PAUSE).await;
            if self.takes_files() {
                let moved = self.move_files(bucket, disk, &mut copied).await;
                self.health.note(Activity::Models, moved);
            }
        }
    }

    async fn move_files(
        &self,
        bucket: &Bucket,
        disk: &blob::Store,
        copied: &mut Copied,
    ) -> Result<(), Error> {
        let config = self.raft.config().borrow().clone();
        let searched = disk.clone();
        let here: Vec<File> = blocking(move || {
            let files = config
                .models
                .values()
                .flat_map(|model| &model.manifest.files);
            Ok(files
                .filter(|file| searched.has(&file.hash))
                .cloned()
                .collect())
        })
        .await?;

        let mut result = Ok(());
        for file in here {
            if !copied.contains_key(&file.hash) {
                match self.copy_file(bucket, disk, &file).await {
                    Ok(stored) => copied.extend(stored.map(|stored| (file.hash, stored))),
                    Err(error) => result = Err(error),
                }
            }
            self.delete_copies(disk, copied).await?;
        }
        result
    }

    /// Returns `None` if the file has to stay here, or is gone.
    async fn copy_file(
        &self,
        bucket: &Bucket,
        disk: &blob::Store,
        file: &File,
    ) -> Result<Option<ModelFile>, Error> {
        let File { hash, bytes, .. } = *file;
        self.check_writable()?;
        self.own_space().await?;
        if self.model_file(&hash).is_none() {
            self.order(Order::BeginModelFile { hash, bytes }).await?;
        }
        let Some(stored) = self
            .model_file(&hash)
            .filter(|stored| self.owns(stored.space))
        else {
            return Ok(None);
        };
        if !disk
            .verify(hash, CHECKED_WITHIN)
            .await
            .map_err(disk_error)?
        {
            return Ok(None);
        }

        let path = disk.path(&hash);
        let source = Arc::new(blocking(move || std::fs::File::open(path)).await?);
        stream::iter(0..bytes.div_ceil(CHUNK_BYTES))
            .map(|number| self.copy_chunk(bucket, source.clone(), &stored, number))
            .buffer_unordered(CHUNKS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        self.order(Order::CompleteModelFile {
            hash,
            began: stored.began,
        })
        .await?;
        Ok(Some(ModelFile {
            is_complete: true,
            ..stored
        }))
    }

    async fn copy_chunk(
        &self,
        bucket: &Bucket,
        source: Arc<std::fs::File>,
        file: &ModelFile,
        number: u64,
    ) -> Result<(), Error> {
        // Nothing may be written into a folder whose deletion has been ordered.
        self.raft.read_index().await?;
        if self
            .model_file(&file.hash)
            .is_none_or(|now| now.began != file.began)
        {
            return Ok(());
        }
        let offset = number * CHUNK_BYTES;
        let length = CHUNK_BYTES.min(file.bytes - offset);
        let chunk = blocking(move || {
            let mut chunk = vec![0; length as usize];
            source.read_range(&mut chunk, offset)?;
            Ok(Bytes::from(chunk))
        })
        .await?;

        let name = chunk_name(file, number);
        // A store refuses a range of an object that was cut to nothing.
        if matches!(bucket.get(&name, 0..length).await, Ok(Some(stored)) if stored == chunk) {
            return Ok(());
        }
        bucket.put(&name, chunk.clone()).await?;
        if bucket.get(&name, 0..length).await? != Some(chunk) {
            return Err(bucket.damaged(&name).into());
        }
        Ok(())
    }

    /// Does nothing while an import, a fetch or a backup holds the disk's files.
    async fn delete_copies(&self, disk: &blob::Store, copied: &mut Copied) -> Result<(), Error> {
        if copied.is_empty() {
            return Ok(());
        }
        let disk = disk.clone();
        let Some(sweep) = blocking(move || disk.sweep()).await? else {
            return Ok(());
        };
        // A model may have been removed, and imported again, since its files were copied.
        let mut stored = std::mem::take(copied);
        stored.retain(|hash, file| self.model_file(hash).as_ref() == Some(&*file));
        let removed = blocking(move || sweep.keep_only(|hash| !stored.contains_key(hash))).await?;
        log::info!(files = removed.files, bytes = removed.bytes; "moved model files to the object store");
        Ok(())
    }

    fn model_file(&self, hash: &Hash) -> Option<ModelFile> {
        self.raft
            .state()
            .read(|state| state.model_file(hash).cloned())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(io::Error::other).flatten().map_err(disk_error)
}

fn disk_error(error: io::Error) -> Error {
    let detail = format!("cannot move a model file from this controller's disk: {error}");
    izar_s3::Error::new("a disk fails", detail).into()
}
