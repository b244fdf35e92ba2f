//! Transfers a file by its hash over a stream: `BlobRequest`, `BlobAnswer`, then the raw bytes.
//!
//! A separate thread writes to disk (`Landing`), fed through a short queue, so that network and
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

use super::{PIECE_BYTES, Store, finish, hash_reader};
use crate::id::Hash;
use crate::manifest;
use crate::quic::{self, Connection, Receiver, Sender};
use crate::read_at::Sequential;
use crate::tasks;
use crate::tasks::spawn_blocking;
use crate::wire;
use crate::wire::handshake::Open;
use crate::wire::peer::{BlobAnswer, BlobRequest};

/// The longest time without any progress. It covers a busy disk or waiting for a turn.
const STALL: Duration = Duration::from_secs(30);
/// Pieces between the network and the disk: enough to keep both busy.
const PIECES_IN_FLIGHT: usize = 4;
/// Lower than the connection's other streams: a model may take a minute, a token must not.
const PRIORITY: i32 = -1;
/// A file that is sent to many peers is checked only once in this time.
const CHECK_AGAIN: Duration = Duration::from_secs(600);

/// Why a file could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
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
    conn: &Connection,
    file: &manifest::File,
    store: &Store,
    progress: impl Fn(u64) + Send,
) -> Result<(), FetchError> {
    let hash = file.hash;
    let alone = store.fetch_lock(&hash).lock_owned().await;
    if store.has(&hash) {
        progress(file.bytes);
        return Ok(());
    }
    let disk = |reason| FetchError::Disk { hash, reason };
    let (path, expected) = (store.partial(&hash), file.bytes);
    let target = store.clone();
    let landing = blocking(move || {
        target.check_room(expected.saturating_sub(target.received(&hash)))?;
        Landing::open(path, expected, alone)
    })
    .await
    .map_err(disk)?;
    let mut here = landing.bytes;
    progress(here);

    let (pieces, queue) = mpsc::channel::<Bytes>(PIECES_IN_FLIGHT);
    let target = store.clone();
    let keeper = spawn_blocking(move || landing.take(queue, &target));
    // If everything has arrived and only the check is missing, there is nothing to request.
    let received = if here == file.bytes {
        drop(pieces);
        Ok(())
    } else {
        receive(conn, file, &mut here, &progress, pieces).await
    };
    let landing = keeper
        .await
        .map_err(|error| disk(io::Error::other(error)))?
        .map_err(disk)?;
    received?;
    let store = store.clone();
    if blocking(move || landing.keep(&store, &hash))
        .await
        .map_err(disk)?
    {
        Ok(())
    } else {
        Err(FetchError::WrongHash(hash))
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Requests the rest of a file and passes it on in pieces, including those that arrived before the
/// peer disconnected.
async fn receive(
    conn: &Connection,
    file: &manifest::File,
    here: &mut u64,
    progress: &(impl Fn(u64) + Send),
    pieces: mpsc::Sender<Bytes>,
) -> Result<(), FetchError> {
    let hash = file.hash;
    let interrupted = |reason: String| FetchError::Interrupted { hash, reason };
    let ask = async {
        let (mut tx, mut rx) = conn.open_bi(Open::Blob).await.map_err(|e| e.to_string())?;
        tx.send(&BlobRequest {
            hash,
            offset: *here,
        })
        .await
        .map_err(|e| e.to_string())?;
        quic::finish(&mut tx);
        let answer = rx.expect::<BlobAnswer>().await.map_err(|e: wire::Error| {
            conn.refuse_frame(&e);
            e.to_string()
        })?;
        Ok::<_, String>((answer, rx))
    };
    let (answer, rx) = match timeout(STALL, ask).await {
        Ok(asked) => asked.map_err(interrupted)?,
        Err(_) => return Err(interrupted("no answer".into())),
    };
    match answer {
        BlobAnswer::Missing => return Err(FetchError::Missing(hash)),
        BlobAnswer::Found { bytes } if bytes != file.bytes => {
            return Err(FetchError::WrongLength {
                hash,
                got: bytes,
                expected: file.bytes,
            });
        }
        BlobAnswer::Found { .. } => {}
    }
    let (mut stream, mut piece) = rx.into_parts();
    let mut left = file.bytes - *here - (piece.len() as u64).min(file.bytes - *here);
    loop {
        let mut failed = None;
        while left > 0 && piece.len() < PIECE_BYTES {
            piece.reserve(PIECE_BYTES - piece.len());
            let mut limited = (&mut stream).take(left);
            match timeout(STALL, limited.read_buf(&mut piece)).await {
                Ok(Ok(0)) => failed = Some("the stream ended".to_owned()),
                Ok(Ok(count)) => left -= count as u64,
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
        *here += count;
        progress((*here).min(file.bytes));
        match failed {
            Some(reason) => return Err(interrupted(reason)),
            None if left == 0 => return Ok(()),
            None => {}
        }
    }
}

/// A partial file that is being completed.
struct Landing {
    path: PathBuf,
    file: File,
    digest: digest::Context,
    bytes: u64,
    /// Held until the last piece is written, even if the fetch itself is dropped.
    _alone: OwnedMutexGuard<()>,
}

impl Landing {
    /// Opens the partial file and hashes its content. If it is longer than `expected`, it belongs
    /// to another file and starts again from nothing.
    fn open(path: PathBuf, expected: u64, alone: OwnedMutexGuard<()>) -> io::Result<Self> {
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
            _alone: alone,
        })
    }

    /// Writes pieces until the queue ends.
    fn take(mut self, mut pieces: mpsc::Receiver<Bytes>, store: &Store) -> io::Result<Self> {
        while let Some(piece) = pieces.blocking_recv() {
            // Others write to this disk meanwhile.
            store.check_room(piece.len() as u64)?;
            self.file.write_all(&piece)?;
            self.digest.update(&piece);
            self.bytes += piece.len() as u64;
        }
        Ok(self)
    }

    /// Gives the file its name if the hash is right; otherwise deletes it and returns false.
    fn keep(self, store: &Store, hash: &Hash) -> io::Result<bool> {
        if finish(self.digest.finish()) != *hash {
            std::fs::remove_file(&self.path)?;
            return Ok(false);
        }
        store.name(&self.path, hash)?;
        Ok(true)
    }
}

/// Answers one request for a file, on the stream that a peer opened with `Open::Blob`.
pub async fn serve(store: &Store, tx: Sender, rx: Receiver) -> anyhow::Result<()> {
    serve_from([store, store], tx, rx).await
}

/// Like `serve`, from whichever of two stores has the file.
pub async fn serve_from(stores: [&Store; 2], tx: Sender, rx: Receiver) -> anyhow::Result<()> {
    answer(stores, None, tx, rx).await
}

/// Like `serve`, at no more than this many bytes per second.
pub async fn serve_at(rate: u64, store: &Store, tx: Sender, rx: Receiver) -> anyhow::Result<()> {
    answer([store, store], Some(rate), tx, rx).await
}

async fn answer(
    stores: [&Store; 2],
    rate: Option<u64>,
    tx: Sender,
    mut rx: Receiver,
) -> anyhow::Result<()> {
    let request: BlobRequest = timeout(STALL, rx.expect()).await??;
    let store = if stores[1].has(&request.hash) {
        stores[1]
    } else {
        stores[0]
    };
    let hash = request.hash;
    let sent = send(store, request, rate, tx).await;

    // The peer checks what it gets, but does not report back. A check before sending would make it wait
    // too long, and one in this task would delay a shutdown.
    let store = store.clone();
    tokio::spawn(tasks::job("file-check", async move {
        if let Err(error) = store.verify(hash, CHECK_AGAIN).await {
            log::debug!(hash:%, error:%; "cannot check a file that was requested");
        }
    }));
    sent
}

async fn send(
    store: &Store,
    request: BlobRequest,
    rate: Option<u64>,
    mut tx: Sender,
) -> anyhow::Result<()> {
    let _turn = store
        .0
        .serving
        .acquire()
        .await
        .expect("the semaphore is never closed");
    let source = store.clone();
    let opened = blocking(move || {
        let file = Sequential::new(source.reader(&request.hash)?, request.offset)?;
        let bytes = file.length;
        Ok((file, bytes))
    })
    .await;
    let (file, bytes) = match opened {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tx.send(&BlobAnswer::Missing).await?;
            quic::finish(&mut tx);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let _ = tx.get_mut().set_priority(PRIORITY);
    tx.send(&BlobAnswer::Found { bytes }).await?;
    let sent = send_rest(&mut tx, file, rate).await;
    // A truncated file must not look complete.
    if sent.is_ok() {
        quic::finish(&mut tx)
    } else {
        quic::reset(&mut tx)
    }
    sent
}

async fn send_rest(tx: &mut Sender, mut file: Sequential, rate: Option<u64>) -> anyhow::Result<()> {
    loop {
        let begun = tokio::time::Instant::now();
        let (back, piece) = blocking(move || {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            (&mut file)
                .take(PIECE_BYTES as u64)
                .read_to_end(&mut piece)?;
            Ok((file, piece))
        })
        .await?;
        file = back;
        if piece.is_empty() {
            return Ok(());
        }
        let due =
            rate.map(|rate| begun + Duration::from_secs_f64(piece.len() as f64 / rate as f64));
        // A piece may leave in parts as the peer's window allows. On any usable link, the whole
        // piece takes less than a stall.
        timeout(STALL, tx.get_mut().write_chunk(piece.into())).await??;
        if let Some(due) = due {
            tokio::time::sleep_until(due).await;
        }
    }
}

#[cfg(test)]
mod tests;
