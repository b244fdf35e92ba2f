//! Stores backups in a bucket of an S3-compatible store.
//!
//! The address and the access key come from the usual environment variables (`AWS_…`), so that no
//! secret is in a command line. A backup is uploaded in parts and appears when the last one has
//! arrived; an interrupted upload is aborted. Backups are encrypted and contain no prompts, answers
//! or keys, so the store need not be trusted. TLS still protects the access key.

use std::io::{self, Read};

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::body::Bytes;
use izar_backup::{BACKUP_EXTENSION, BackupHeader, MAX_HEADER_BYTES};
use izar_config::objects::split_bucket_url;
use izar_s3::{S3Client, S3ConnectionSettings};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::sync::mpsc;

use super::location::{CompletedUpload, StoredBackup};

/// Size of the first parts, without and with weights. One part is in memory at a time.
const UPLOAD_PART_BYTES: usize = 16 << 20;
const LARGE_UPLOAD_PART_BYTES: usize = 128 << 20;
/// Most parts that a store accepts.
const MAX_UPLOAD_PARTS: usize = 10_000;
/// How many headers are read at a time when backups are listed.
const MAX_CONCURRENT_BACKUP_HEADER_READS: usize = 8;
/// Downloaded pieces that wait for the reader of a backup. Each has about 100 KB.
const MAX_BUFFERED_DOWNLOAD_PIECES: usize = 16;
/// How often a failing request is repeated. If that is not enough, there is another backup an hour later.
const MAX_S3_RETRIES: usize = 5;

/// Backups under one prefix of a bucket.
#[derive(Debug, Clone)]
pub struct BackupBucket {
    client: S3Client,
}

impl BackupBucket {
    /// Parses `s3://bucket/prefix`, without connecting to the store.
    pub fn parse(url: &str) -> anyhow::Result<Self> {
        split_bucket_url(url)?;
        let mut access = S3ConnectionSettings::from_environment()?;
        let system_ca = Some(izar_config::system_ca()).filter(|ca| ca.exists());
        access.ca = access.ca.or(system_ca);
        let client = S3Client::new(url, access, MAX_S3_RETRIES)?;
        Ok(Self { client })
    }

    fn path(&self, name: &str) -> Path {
        self.client.prefix.clone().join(name)
    }

    fn object_url(&self, name: &str) -> String {
        format!("s3://{}/{}", self.client.bucket, self.path(name))
    }

    /// Starts to store a backup. `is_large` means that it includes weights.
    ///
    /// This would replace an object with the same name, so callers look for one first.
    pub async fn begin_upload(&self, name: &str, is_large: bool) -> anyhow::Result<BucketUpload> {
        let multipart = self
            .client
            .begin_multipart_upload(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let part_bytes = if is_large {
            LARGE_UPLOAD_PART_BYTES
        } else {
            UPLOAD_PART_BYTES
        };
        let url = self.object_url(name);
        Ok(BucketUpload {
            bucket: self.clone(),
            url,
            sent_parts: 0,
            bytes: 0,
            part_bytes,
            part: Vec::new(),
            buffered_bytes: 0,
            multipart,
        })
    }

    /// All backups under the prefix, in no particular order.
    pub async fn list(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let prefix = Some(&self.client.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let listing = self
            .client
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        let backups = listing
            .objects
            .into_iter()
            .filter(|object| object.location.as_ref().ends_with(BACKUP_EXTENSION));
        stream::iter(backups)
            .map(|object| self.read_header(object))
            .buffered(MAX_CONCURRENT_BACKUP_HEADER_READS)
            .try_collect()
            .await
    }

    /// The names of all objects under the prefix.
    pub async fn names(&self) -> anyhow::Result<Vec<String>> {
        let prefix = Some(&self.client.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let listing = self
            .client
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        Ok(listing
            .objects
            .iter()
            .filter_map(|object| object.location.filename())
            .map(str::to_owned)
            .collect())
    }

    async fn read_header(&self, object: ObjectMeta) -> anyhow::Result<StoredBackup> {
        let name = object.location.filename().unwrap_or_default().to_owned();
        let prefix = match object.size.min(12 + MAX_HEADER_BYTES as u64) {
            0 => Bytes::new(),
            length => self
                .client
                .store
                .get_range(&object.location, 0..length)
                .await
                .map_err(|error| self.explain(error))?,
        };
        let header = BackupHeader::read(&mut &prefix[..])
            .ok()
            .map(|(header, _)| header);
        Ok(StoredBackup {
            name,
            bytes: object.size,
            header,
        })
    }

    /// Removes a backup.
    pub async fn remove(&self, name: &str) -> anyhow::Result<()> {
        let removed = self.client.store.delete(&self.path(name)).await;
        removed
            .map_err(|error| self.explain(error))
            .with_context(|| format!("remove {}", self.object_url(name)))
    }

    /// Opens a backup, which only a thread that may block can read. A task of this runtime
    /// downloads it.
    pub async fn open(&self, name: &str) -> anyhow::Result<BlockingObjectReader> {
        let found = self
            .client
            .store
            .get(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let mut body = found.into_stream();
        let bucket = self.clone();
        let (sender, pieces) = mpsc::channel(MAX_BUFFERED_DOWNLOAD_PIECES);
        tokio::spawn(async move {
            while let Some(piece) = body.next().await {
                let piece =
                    piece.map_err(|error| io::Error::other(format!("{:#}", bucket.explain(error))));
                let is_last = piece.is_err();
                if sender.send(piece).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(BlockingObjectReader {
            pieces,
            piece: Bytes::new(),
        })
    }

    fn explain(&self, error: object_store::Error) -> anyhow::Error {
        let error = self.client.explain(error);
        let name = &self.client.bucket;
        if error.is_missing {
            return anyhow!(
                "bucket {name} has no such backup; izar backup list --to s3://{name}/… lists its backups (NoSuchKey)"
            );
        }
        error.into()
    }
}

/// Splits the URL of a backup into the location and the name.
pub fn split_object_url(url: &str) -> anyhow::Result<(&str, &str)> {
    match split_bucket_url(url)? {
        (_, "") => bail!("`{url}` has no backup name; use s3://BUCKET/PREFIX/NAME"),
        _ => Ok(url
            .rsplit_once('/')
            .expect("there is a slash before the prefix")),
    }
}

/// A backup that is being uploaded.
pub struct BucketUpload {
    bucket: BackupBucket,
    url: String,
    multipart: Box<dyn MultipartUpload>,
    /// Parts uploaded so far.
    sent_parts: usize,
    bytes: u64,
    part_bytes: usize,
    /// The next part, and its size so far.
    part: Vec<Bytes>,
    buffered_bytes: usize,
}

impl BucketUpload {
    pub async fn write(&mut self, mut piece: Bytes) -> anyhow::Result<()> {
        self.bytes += piece.len() as u64;
        while !piece.is_empty() {
            let chunk = piece.split_to(piece.len().min(self.part_bytes - self.buffered_bytes));
            self.buffered_bytes += chunk.len();
            self.part.push(chunk);
            if self.buffered_bytes == self.part_bytes {
                self.send_part().await?;
            }
        }
        Ok(())
    }

    async fn send_part(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.sent_parts < MAX_UPLOAD_PARTS,
            "{} would have more than {MAX_UPLOAD_PARTS} parts of {} bytes",
            self.url,
            self.part_bytes
        );
        self.buffered_bytes = 0;
        let part = PutPayload::from_iter(std::mem::take(&mut self.part));
        self.multipart
            .put_part(part)
            .await
            .map_err(|error| self.bucket.explain(error))?;
        self.sent_parts += 1;
        self.part_bytes = self.part_bytes.max(grown_part_bytes(self.sent_parts));
        Ok(())
    }

    /// Completes the upload.
    pub async fn finish(&mut self) -> anyhow::Result<CompletedUpload> {
        if self.buffered_bytes > 0 {
            self.send_part().await?;
        }
        self.multipart
            .complete()
            .await
            .map_err(|error| self.bucket.explain(error))?;
        Ok(CompletedUpload {
            kept_as: self.url.clone(),
            bytes: self.bytes,
        })
    }

    /// Removes the uploaded parts.
    pub async fn abort(&mut self) -> anyhow::Result<()> {
        let aborted = self
            .multipart
            .abort()
            .await
            .map_err(|error| self.bucket.explain(error));
        aborted.with_context(|| format!("parts of {} may be left in the bucket", self.url))
    }
}

/// The size of the part after `sent_parts` others. Parts grow because their number is limited, and the size of a backup
/// is not known in advance. They stay below 100 MiB for 700 GB, and are enough for 5 TB.
fn grown_part_bytes(sent_parts: usize) -> usize {
    match sent_parts {
        ..1_000 => UPLOAD_PART_BYTES,
        1_000..8_000 => 96 << 20,
        8_000..8_500 => 512 << 20,
        _ => 3 << 30,
    }
}

/// Reads what a task downloads. Only for a thread that may block.
pub struct BlockingObjectReader {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Read for BlockingObjectReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.piece = piece?,
                None => return Ok(0),
            }
        }
        let chunk = self.piece.split_to(self.piece.len().min(out.len()));
        out[..chunk.len()].copy_from_slice(&chunk);
        Ok(chunk.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split() {
        assert_eq!(split_bucket_url("s3://b").unwrap(), ("b", ""));
        assert_eq!(
            split_bucket_url("s3://b/izar/east/").unwrap(),
            ("b", "izar/east")
        );
        assert_eq!(
            split_object_url("s3://b/izar/x.izarbak").unwrap(),
            ("s3://b/izar", "x.izarbak")
        );
        assert_eq!(
            split_object_url("s3://b/x.izarbak").unwrap(),
            ("s3://b", "x.izarbak")
        );
        assert!(
            split_bucket_url("s3:///x").is_err()
                && split_object_url("s3://b").is_err()
                && split_object_url("s3://b/").is_err()
        );
    }

    #[test]
    fn the_parts_of_an_upload_hold_five_terabytes() {
        assert!((0..MAX_UPLOAD_PARTS).map(grown_part_bytes).sum::<usize>() > 5_000_000_000_000);
    }
}
