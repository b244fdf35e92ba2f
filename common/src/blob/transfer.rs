//! Transfers a file by its hash over a stream: `BlobRequest`, `BlobResponse`, then the raw bytes.
//!
//! A separate thread writes to disk (`PartialBlobWriter`), fed through a short queue, so that network and
//! disk do not wait for each other at every piece.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use ring::digest;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::timeout;

use super::{BlobStore, IO_PIECE_BYTES, digest_to_hash, hash_reader};
use crate::id::Hash;
use crate::manifest;
use crate::quic::{self, PeerConnection, StreamReceiver, StreamSender};
use crate::read_at::SequentialFileReader;
use crate::tasks;
use crate::tasks::spawn_blocking;
use crate::wire;
use crate::wire::handshake::StreamKind;
use crate::wire::peer::{BlobRequest, BlobResponse};

/// The longest time without any progress. It covers a busy disk, or the wait for a send permit.
const BLOB_TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Pieces between the network and the disk: enough to keep both busy.
const BLOB_PIECE_QUEUE_CAPACITY: usize = 4;
/// Lower than the connection's other streams: a model may take a minute, a token must not.
const BLOB_STREAM_PRIORITY: i32 = -1;
/// A file that is sent to many peers is checked only once in this time.
const SERVED_BLOB_REVERIFY_INTERVAL: Duration = Duration::from_secs(600);

/// Why a file could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum BlobFetchError {
    /// Another peer may have it.
    #[error("the peer does not have the file {0}")]
    Missing(Hash),
    /// The received data is deleted; another peer may have the right file.
    #[error("the content received for {0} has a different hash")]
    WrongHash(Hash),
    #[error("the peer's file {hash} has {got} bytes, expected {expected}")]
    WrongLength { hash: Hash, got: u64, expected: u64 },
    /// The received data is kept, and a retry resumes there.
    #[error("the peer disconnected or stopped sending {hash}: {reason}")]
    Interrupted { hash: Hash, reason: String },
    /// A local problem, so other peers cannot help.
    #[error("cannot store the file {hash}: {reason}")]
    Disk { hash: Hash, reason: io::Error },
}

/// Fetches a file from a peer into the store. Does nothing if the store already has it.
///
/// `progress` is called with the number of bytes that have arrived. A fetch that fails or is
/// dropped keeps its data, unless the hash was wrong, and the next fetch resumes there. If two
/// fetch the same file, the second one waits.
pub async fn fetch(
    conn: &PeerConnection,
    file: &manifest::ManifestFileEntry,
    store: &BlobStore,
    progress: impl Fn(u64) + Send,
) -> Result<(), BlobFetchError> {
    let hash = file.hash;
    let fetch_guard = store.fetch_lock(&hash).lock_owned().await;
    if store.has(&hash) {
        progress(file.bytes);
        return Ok(());
    }
    let disk = |reason| BlobFetchError::Disk { hash, reason };
    let path = store.partial_path(&hash);
    let expected = file.bytes;
    let target = store.clone();
    let writer = blocking_io(move || {
        target.check_free_space(expected.saturating_sub(target.received_bytes(&hash)))?;
        PartialBlobWriter::open(path, expected, fetch_guard)
    })
    .await
    .map_err(disk)?;
    let mut received_bytes = writer.bytes;
    progress(received_bytes);

    let (pieces, queue) = mpsc::channel::<Bytes>(BLOB_PIECE_QUEUE_CAPACITY);
    let target = store.clone();
    let write_task = spawn_blocking(move || writer.write_pieces(queue, &target));
    // If everything has arrived and only the check is missing, there is nothing to request.
    let received = if received_bytes == file.bytes {
        drop(pieces);
        Ok(())
    } else {
        receive(conn, file, &mut received_bytes, &progress, pieces).await
    };
    let writer = write_task
        .await
        .map_err(|error| disk(io::Error::other(error)))?
        .map_err(disk)?;
    received?;
    let store = store.clone();
    if blocking_io(move || writer.verify_and_publish(&store, &hash))
        .await
        .map_err(disk)?
    {
        Ok(())
    } else {
        Err(BlobFetchError::WrongHash(hash))
    }
}

pub(super) async fn blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Requests the rest of a file and passes it on in pieces, including those that arrived before the
/// peer disconnected.
async fn receive(
    conn: &PeerConnection,
    file: &manifest::ManifestFileEntry,
    received_bytes: &mut u64,
    progress: &(impl Fn(u64) + Send),
    pieces: mpsc::Sender<Bytes>,
) -> Result<(), BlobFetchError> {
    let hash = file.hash;
    let interrupted = |reason: String| BlobFetchError::Interrupted { hash, reason };
    let request = async {
        let (mut tx, mut rx) = conn
            .open_bi(StreamKind::Blob)
            .await
            .map_err(|e| e.to_string())?;
        tx.send(&BlobRequest {
            hash,
            offset: *received_bytes,
        })
        .await
        .map_err(|e| e.to_string())?;
        quic::finish(&mut tx);
        let response = rx
            .expect::<BlobResponse>()
            .await
            .map_err(|e: wire::Error| {
                conn.refuse_frame(&e);
                e.to_string()
            })?;
        Ok::<_, String>((response, rx))
    };
    let (response, rx) = match timeout(BLOB_TRANSFER_STALL_TIMEOUT, request).await {
        Ok(result) => result.map_err(interrupted)?,
        Err(_) => return Err(interrupted("no answer".into())),
    };
    match response {
        BlobResponse::Missing => return Err(BlobFetchError::Missing(hash)),
        BlobResponse::Found { bytes } if bytes != file.bytes => {
            return Err(BlobFetchError::WrongLength {
                hash,
                got: bytes,
                expected: file.bytes,
            });
        }
        BlobResponse::Found { .. } => {}
    }
    let (mut stream, mut piece) = rx.into_parts();
    let mut remaining =
        file.bytes - *received_bytes - (piece.len() as u64).min(file.bytes - *received_bytes);
    loop {
        let mut failed = None;
        while remaining > 0 && piece.len() < IO_PIECE_BYTES {
            piece.reserve(IO_PIECE_BYTES - piece.len());
            let mut limited = (&mut stream).take(remaining);
            match timeout(BLOB_TRANSFER_STALL_TIMEOUT, limited.read_buf(&mut piece)).await {
                Ok(Ok(0)) => failed = Some("the stream ended".to_owned()),
                Ok(Ok(count)) => remaining -= count as u64,
                Ok(Err(error)) => failed = Some(error.to_string()),
                Err(_) => failed = Some("no data arrived for too long".to_owned()),
            }
            if failed.is_some() {
                break;
            }
        }
        // The writing thread stops early only if the disk fails, and reports that itself.
        let count = piece.len() as u64;
        let full = std::mem::take(&mut piece).freeze();
        if pieces.send(full).await.is_err() {
            return Ok(());
        }
        *received_bytes += count;
        progress((*received_bytes).min(file.bytes));
        match failed {
            Some(reason) => return Err(interrupted(reason)),
            None if remaining == 0 => return Ok(()),
            None => {}
        }
    }
}

/// A partial file that is being completed.
struct PartialBlobWriter {
    path: PathBuf,
    file: File,
    digest: digest::Context,
    bytes: u64,
    /// Held until the last piece is written, even if the fetch itself is dropped.
    _fetch_guard: OwnedMutexGuard<()>,
}

impl PartialBlobWriter {
    /// Opens the partial file and hashes its content. If it is longer than `expected`, it belongs
    /// to another file and starts again from nothing.
    fn open(path: PathBuf, expected: u64, fetch_guard: OwnedMutexGuard<()>) -> io::Result<Self> {
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        if file.metadata()?.len() > expected {
            file.set_len(0)?;
        }
        let mut digest = digest::Context::new(&digest::SHA256);
        let bytes = hash_reader(&mut file, &mut digest)?;
        Ok(Self {
            path,
            file,
            digest,
            bytes,
            _fetch_guard: fetch_guard,
        })
    }

    /// Writes pieces until the queue ends.
    fn write_pieces(
        mut self,
        mut pieces: mpsc::Receiver<Bytes>,
        store: &BlobStore,
    ) -> io::Result<Self> {
        while let Some(piece) = pieces.blocking_recv() {
            // Others write to this disk meanwhile.
            store.check_free_space(piece.len() as u64)?;
            self.file.write_all(&piece)?;
            self.digest.update(&piece);
            self.bytes += piece.len() as u64;
        }
        Ok(self)
    }

    /// Publishes the file if its hash is right; otherwise deletes it and returns false.
    fn verify_and_publish(self, store: &BlobStore, hash: &Hash) -> io::Result<bool> {
        if digest_to_hash(self.digest.finish()) != *hash {
            std::fs::remove_file(&self.path)?;
            return Ok(false);
        }
        store.publish(&self.path, hash)?;
        Ok(true)
    }
}

/// Answers one request for a file, on the stream that a peer opened with `StreamKind::Blob`.
pub async fn serve(store: &BlobStore, tx: StreamSender, rx: StreamReceiver) -> anyhow::Result<()> {
    serve_from_either([store, store], tx, rx).await
}

/// Like `serve`, from whichever of two stores has the file.
pub async fn serve_from_either(
    stores: [&BlobStore; 2],
    tx: StreamSender,
    rx: StreamReceiver,
) -> anyhow::Result<()> {
    handle_request(stores, None, tx, rx).await
}

/// Like `serve`, at no more than this many bytes per second.
pub async fn serve_throttled(
    bytes_per_s: u64,
    store: &BlobStore,
    tx: StreamSender,
    rx: StreamReceiver,
) -> anyhow::Result<()> {
    handle_request([store, store], Some(bytes_per_s), tx, rx).await
}

async fn handle_request(
    stores: [&BlobStore; 2],
    bytes_per_s: Option<u64>,
    tx: StreamSender,
    mut rx: StreamReceiver,
) -> anyhow::Result<()> {
    let request: BlobRequest = timeout(BLOB_TRANSFER_STALL_TIMEOUT, rx.expect()).await??;
    let store = if stores[1].has(&request.hash) {
        stores[1]
    } else {
        stores[0]
    };
    let hash = request.hash;
    let sent = send(store, request, bytes_per_s, tx).await;

    // The peer checks what it receives, but does not report back, so this node verifies its own copy. A check before
    // sending would make the peer wait too long, and one in this task would delay a shutdown.
    let store = store.clone();
    tokio::spawn(tasks::reporting_panic("file-check", async move {
        if let Err(error) = store.verify(hash, SERVED_BLOB_REVERIFY_INTERVAL).await {
            log::debug!(hash:%, error:%; "cannot check a file that was requested");
        }
    }));
    sent
}

async fn send(
    store: &BlobStore,
    request: BlobRequest,
    bytes_per_s: Option<u64>,
    mut tx: StreamSender,
) -> anyhow::Result<()> {
    let _permit = store
        .0
        .send_permits
        .acquire()
        .await
        .expect("the semaphore is never closed");
    let source = store.clone();
    let opened = blocking_io(move || {
        let file = SequentialFileReader::new(source.reader(&request.hash)?, request.offset)?;
        let bytes = file.length;
        Ok((file, bytes))
    })
    .await;
    let (file, bytes) = match opened {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tx.send(&BlobResponse::Missing).await?;
            quic::finish(&mut tx);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let _ = tx.get_mut().set_priority(BLOB_STREAM_PRIORITY);
    tx.send(&BlobResponse::Found { bytes }).await?;
    let sent = send_rest(&mut tx, file, bytes_per_s).await;
    // A truncated file must not look complete.
    if sent.is_ok() {
        quic::finish(&mut tx)
    } else {
        quic::reset(&mut tx)
    }
    sent
}

async fn send_rest(
    tx: &mut StreamSender,
    mut file: SequentialFileReader,
    bytes_per_s: Option<u64>,
) -> anyhow::Result<()> {
    loop {
        let started = tokio::time::Instant::now();
        let (returned_file, piece) = blocking_io(move || {
            let mut piece = Vec::with_capacity(IO_PIECE_BYTES);
            (&mut file)
                .take(IO_PIECE_BYTES as u64)
                .read_to_end(&mut piece)?;
            Ok((file, piece))
        })
        .await?;
        file = returned_file;
        if piece.is_empty() {
            return Ok(());
        }
        let due = bytes_per_s.map(|bytes_per_s| {
            started + Duration::from_secs_f64(piece.len() as f64 / bytes_per_s as f64)
        });
        // A piece may leave in parts as the peer's window allows. On any usable link, the whole piece takes less than
        // `BLOB_TRANSFER_STALL_TIMEOUT`.
        timeout(
            BLOB_TRANSFER_STALL_TIMEOUT,
            tx.get_mut().write_chunk(piece.into()),
        )
        .await??;
        if let Some(due) = due {
            tokio::time::sleep_until(due).await;
        }
    }
}

#[cfg(test)]
mod tests;
