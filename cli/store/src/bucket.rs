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
use izar_backup::{ENDING, HEADER_LIMIT, Header};
use izar_config::objects::split;
use izar_s3::{Access, Client};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::sync::mpsc;

use super::place::Stored;

/// Size of the first parts, without and with weights. One part is in memory at a time.
const PART_BYTES: usize = 16 << 20;
const LARGE_PART_BYTES: usize = 128 << 20;
/// Most parts that a store accepts.
const PARTS: usize = 10_000;
/// How many headers are read at a time when backups are listed.
const READERS: usize = 8;
/// Downloaded pieces that wait for the reader of a backup. Each has about 100 KB.
const PIECES: usize = 16;
/// How often a failing request is repeated. If that is not enough, there is another backup an hour later.
const RETRIES: usize = 5;

/// Backups under one prefix of a bucket.
#[derive(Debug, Clone)]
pub struct Bucket {
    client: Client,
}

impl Bucket {
    /// Parses `s3://bucket/prefix`, without connecting to the store.
    pub fn parse(url: &str) -> anyhow::Result<Self> {
        split(url)?;
        let mut access = Access::from_environment()?;
        let system_ca = Some(izar_config::system_ca()).filter(|ca| ca.exists());
        access.ca = access.ca.or(system_ca);
        let client = Client::new(url, access, RETRIES)?;
        Ok(Self { client })
    }

    fn path(&self, name: &str) -> Path {
        self.client.prefix.clone().join(name)
    }

    fn shown(&self, name: &str) -> String {
        format!("s3://{}/{}", self.client.bucket, self.path(name))
    }

    /// Starts to store a backup. `large` means that it includes weights.
    ///
    /// This would replace an object with the same name, so callers look for one first.
    pub async fn begin(&self, name: &str, large: bool) -> anyhow::Result<Upload> {
        let parts = self
            .client
            .upload(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let part_bytes = if large { LARGE_PART_BYTES } else { PART_BYTES };
        let shown = self.shown(name);
        Ok(Upload {
            bucket: self.clone(),
            shown,
            sent: 0,
            bytes: 0,
            part_bytes,
            part: Vec::new(),
            filled: 0,
            parts,
        })
    }

    /// All backups under the prefix, in no particular order.
    pub async fn list(&self) -> anyhow::Result<Vec<Stored>> {
        let prefix = Some(&self.client.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let found = self
            .client
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        let backups = found
            .objects
            .into_iter()
            .filter(|object| object.location.as_ref().ends_with(ENDING));
        stream::iter(backups)
            .map(|object| self.look(object))
            .buffered(READERS)
            .try_collect()
            .await
    }

    /// The names of all objects under the prefix.
    pub async fn names(&self) -> anyhow::Result<Vec<String>> {
        let prefix = Some(&self.client.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let found = self
            .client
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        Ok(found
            .objects
            .iter()
            .filter_map(|object| object.location.filename())
            .map(str::to_owned)
            .collect())
    }

    async fn look(&self, object: ObjectMeta) -> anyhow::Result<Stored> {
        let name = object.location.filename().unwrap_or_default().to_owned();
        let begin = match object.size.min(12 + HEADER_LIMIT as u64) {
            0 => Bytes::new(),
            some => self
                .client
                .store
                .get_range(&object.location, 0..some)
                .await
                .map_err(|error| self.explain(error))?,
        };
        let header = Header::read(&mut &begin[..]).ok().map(|(header, _)| header);
        Ok(Stored {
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
            .with_context(|| format!("remove {}", self.shown(name)))
    }

    /// Opens a backup, which only a thread that may block can read. A task of this runtime
    /// downloads it.
    pub async fn open(&self, name: &str) -> anyhow::Result<Fetched> {
        let found = self
            .client
            .store
            .get(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let (mut came, bucket) = (found.into_stream(), self.clone());
        let (sender, pieces) = mpsc::channel(PIECES);
        tokio::spawn(async move {
            while let Some(piece) = came.next().await {
                let piece =
                    piece.map_err(|error| io::Error::other(format!("{:#}", bucket.explain(error))));
                let last = piece.is_err();
                if sender.send(piece).await.is_err() || last {
                    return;
                }
            }
        });
        Ok(Fetched {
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

/// Splits the URL of a backup into the place and the name.
pub fn split_object(url: &str) -> anyhow::Result<(&str, &str)> {
    match split(url)? {
        (_, "") => bail!("`{url}` has no backup name; use s3://BUCKET/PREFIX/NAME"),
        _ => Ok(url
            .rsplit_once('/')
            .expect("there is a slash before the prefix")),
    }
}

/// A backup that is being uploaded.
pub struct Upload {
    bucket: Bucket,
    shown: String,
    parts: Box<dyn MultipartUpload>,
    /// Parts uploaded so far.
    sent: usize,
    bytes: u64,
    part_bytes: usize,
    /// The next part, and its size so far.
    part: Vec<Bytes>,
    filled: usize,
}

impl Upload {
    pub async fn write(&mut self, mut piece: Bytes) -> anyhow::Result<()> {
        self.bytes += piece.len() as u64;
        while !piece.is_empty() {
            let now = piece.split_to(piece.len().min(self.part_bytes - self.filled));
            self.filled += now.len();
            self.part.push(now);
            if self.filled == self.part_bytes {
                self.send().await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.sent < PARTS,
            "{} would have more than {PARTS} parts of {} bytes",
            self.shown,
            self.part_bytes
        );
        self.filled = 0;
        let part = PutPayload::from_iter(std::mem::take(&mut self.part));
        self.parts
            .put_part(part)
            .await
            .map_err(|error| self.bucket.explain(error))?;
        self.sent += 1;
        self.part_bytes = self.part_bytes.max(grown_part_bytes(self.sent));
        Ok(())
    }

    /// Completes the upload. Returns the location and size of the backup.
    pub async fn finish(&mut self) -> anyhow::Result<(String, u64)> {
        if self.filled > 0 {
            self.send().await?;
        }
        self.parts
            .complete()
            .await
            .map_err(|error| self.bucket.explain(error))?;
        Ok((self.shown.clone(), self.bytes))
    }

    /// Removes the uploaded parts.
    pub async fn abort(&mut self) -> anyhow::Result<()> {
        let aborted = self
            .parts
            .abort()
            .await
            .map_err(|error| self.bucket.explain(error));
        aborted.with_context(|| format!("parts of {} may be left in the bucket", self.shown))
    }
}

/// The size of the part after `sent` others. Parts grow because their number is limited, and the size
/// of a backup is not known in advance. They stay below 100 MiB for 700 GB, and are enough for 5 TB.
fn grown_part_bytes(sent: usize) -> usize {
    match sent {
        ..1_000 => PART_BYTES,
        1_000..8_000 => 96 << 20,
        8_000..8_500 => 512 << 20,
        _ => 3 << 30,
    }
}

/// Reads what a task downloads. Only for a thread that may block.
pub struct Fetched {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Read for Fetched {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.piece = piece?,
                None => return Ok(0),
            }
        }
        let now = self.piece.split_to(self.piece.len().min(out.len()));
        out[..now.len()].copy_from_slice(&now);
        Ok(now.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_split() {
        assert_eq!(split("s3://b").unwrap(), ("b", ""));
        assert_eq!(split("s3://b/izar/east/").unwrap(), ("b", "izar/east"));
        assert_eq!(
            split_object("s3://b/izar/x.izarbak").unwrap(),
            ("s3://b/izar", "x.izarbak")
        );
        assert_eq!(
            split_object("s3://b/x.izarbak").unwrap(),
            ("s3://b", "x.izarbak")
        );
        assert!(
            split("s3:///x").is_err()
                && split_object("s3://b").is_err()
                && split_object("s3://b/").is_err()
        );
    }

    #[test]
    fn the_parts_of_an_upload_hold_five_terabytes() {
        assert!((0..PARTS).map(grown_part_bytes).sum::<usize>() > 5_000_000_000_000);
    }
}
