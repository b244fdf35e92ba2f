//! Moves the files of models from this controller's disk to the store. Their tokenizers stay.
//!
//! A file becomes numbered objects, not one multipart upload: a move can continue after a crash, and leaves nothing
//! that a listing does not show. A controller deletes its copy only after it has read every byte back from the store.
//! So importing a model again also repairs its objects.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use izar_common::blob::{self, RemoteBlobStore};
use izar_common::id::Hash;
use izar_common::manifest::ManifestFileEntry;
use izar_common::read_at::ReadAt;
use izar_common::tasks::spawn_blocking;
use izar_state::items::objects::{ModelFileObject, ObjectStoreCommand};

use super::health::ObjectStoreActivityKind;
use super::reader::{MODEL_OBJECT_CHUNK_BYTES, S3ModelFileReader, chunk_name};
use super::{Error, ObjectStore, S3Bucket};

/// How often the disk is searched for files to move.
const MODEL_UPLOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each chunk that is being moved is in memory twice.
const MAX_CONCURRENT_MODEL_CHUNK_UPLOADS: usize = 4;
/// A file is hashed before it moves, unless that was done this recently, as by its import.
const SKIP_MODEL_REHASH_WITHIN: Duration = Duration::from_secs(3600);

/// Files that are in the store, but still on this disk.
type UploadedModelFilesStillOnDisk = HashMap<Hash, ModelFileObject>;

impl RemoteBlobStore for ObjectStore {
    fn open(&self, hash: &Hash) -> Option<Arc<dyn ReadAt>> {
        let bucket = self.bucket.clone()?;
        let file = self.model_file(hash).filter(|file| file.is_complete)?;
        Some(Arc::new(S3ModelFileReader::new(
            bucket,
            file,
            self.runtime.clone(),
        )))
    }

    fn accepts_new_files(&self) -> bool {
        self.is_active() && self.bucket().is_ok_and(|bucket| bucket.settings.models)
    }
}

impl ObjectStore {
    pub(super) async fn move_models(&self, bucket: &S3Bucket, disk: &blob::BlobStore) {
        let mut uploaded = UploadedModelFilesStillOnDisk::new();
        loop {
            tokio::time::sleep(MODEL_UPLOAD_POLL_INTERVAL).await;
            if self.accepts_new_files() {
                let moved = self.move_files(bucket, disk, &mut uploaded).await;
                self.health.record(ObjectStoreActivityKind::Models, moved);
            }
        }
    }

    async fn move_files(
        &self,
        bucket: &S3Bucket,
        disk: &blob::BlobStore,
        uploaded: &mut UploadedModelFilesStillOnDisk,
    ) -> Result<(), Error> {
        let config = self.raft.config().borrow().clone();
        let owned_disk = disk.clone();
        let local_files: Vec<ManifestFileEntry> = run_blocking(move || {
            let files = config
                .models
                .values()
                .flat_map(|model| &model.manifest.files);
            Ok(files
                .filter(|file| owned_disk.has(&file.hash))
                .cloned()
                .collect())
        })
        .await?;

        let mut result = Ok(());
        for file in local_files {
            if !uploaded.contains_key(&file.hash) {
                match self.upload_file(bucket, disk, &file).await {
                    Ok(stored) => uploaded.extend(stored.map(|stored| (file.hash, stored))),
                    Err(error) => result = Err(error),
                }
            }
            self.delete_local_copies(disk, uploaded).await?;
        }
        result
    }

    /// Returns `None` if the file has to stay here, or is gone.
    async fn upload_file(
        &self,
        bucket: &S3Bucket,
        disk: &blob::BlobStore,
        file: &ManifestFileEntry,
    ) -> Result<Option<ModelFileObject>, Error> {
        let ManifestFileEntry { hash, bytes, .. } = *file;
        self.check_writable()?;
        self.own_space().await?;
        if self.model_file(&hash).is_none() {
            self.propose(ObjectStoreCommand::BeginModelFile { hash, bytes })
                .await?;
        }
        let Some(stored) = self
            .model_file(&hash)
            .filter(|stored| self.owns(stored.space))
        else {
            return Ok(None);
        };
        if !disk
            .verify(hash, SKIP_MODEL_REHASH_WITHIN)
            .await
            .map_err(disk_error)?
        {
            return Ok(None);
        }

        let path = disk.path(&hash);
        let source = Arc::new(run_blocking(move || std::fs::File::open(path)).await?);
        stream::iter(0..bytes.div_ceil(MODEL_OBJECT_CHUNK_BYTES))
            .map(|number| self.upload_chunk(bucket, source.clone(), &stored, number))
            .buffer_unordered(MAX_CONCURRENT_MODEL_CHUNK_UPLOADS)
            .try_collect::<()>()
            .await?;
        self.propose(ObjectStoreCommand::CompleteModelFile {
            hash,
            began: stored.began,
        })
        .await?;
        Ok(Some(ModelFileObject {
            is_complete: true,
            ..stored
        }))
    }

    async fn upload_chunk(
        &self,
        bucket: &S3Bucket,
        source: Arc<std::fs::File>,
        file: &ModelFileObject,
        number: u64,
    ) -> Result<(), Error> {
        // Nothing may be written into a folder whose deletion has been ordered.
        self.raft.read_index().await?;
        if self
            .model_file(&file.hash)
            .is_none_or(|current| current.began != file.began)
        {
            return Ok(());
        }
        let offset = number * MODEL_OBJECT_CHUNK_BYTES;
        let length = MODEL_OBJECT_CHUNK_BYTES.min(file.bytes - offset);
        let chunk = run_blocking(move || {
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
            return Err(bucket.damaged_error(&name).into());
        }
        Ok(())
    }

    /// Does nothing while an import, a fetch or a backup holds the disk's files.
    async fn delete_local_copies(
        &self,
        disk: &blob::BlobStore,
        uploaded: &mut UploadedModelFilesStillOnDisk,
    ) -> Result<(), Error> {
        if uploaded.is_empty() {
            return Ok(());
        }
        let disk = disk.clone();
        let Some(sweep) = run_blocking(move || disk.start_sweep()).await? else {
            return Ok(());
        };
        // A model may have been removed, and imported again, since its files were copied.
        let mut stored = std::mem::take(uploaded);
        stored.retain(|hash, file| self.model_file(hash).as_ref() == Some(&*file));
        let removed =
            run_blocking(move || sweep.keep_only(|hash| !stored.contains_key(hash))).await?;
        log::info!(files = removed.files, bytes = removed.bytes; "moved model files to the object store");
        Ok(())
    }

    fn model_file(&self, hash: &Hash) -> Option<ModelFileObject> {
        self.raft
            .state()
            .read(|state| state.model_file(hash).cloned())
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = spawn_blocking(work).await;
    done.map_err(io::Error::other).flatten().map_err(disk_error)
}

fn disk_error(error: io::Error) -> Error {
    let detail = format!("cannot move a model file from this controller's disk: {error}");
    izar_s3::Error::new("a disk fails", detail).into()
}
