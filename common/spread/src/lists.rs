//! A controller's lists of piece hashes. Each is made when an agent first needs it, and kept on disk.
//!
//! The same pass hashes the whole file, so a damaged copy never yields a list.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_common::blob::{self, BlobStore, Sha256Hasher};
use izar_common::id::Hash;
use izar_common::quic::bulk;
use izar_common::tasks;
use izar_common::wire;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::complete_file::CompleteFile;
use crate::pieces::is_sent_in_pieces;
use crate::protocol::PieceResponse;
use crate::{lock, offload_io};

/// Files that are hashed at once, each on two threads.
const MAX_CONCURRENT_FILE_HASHES: usize = 4;
/// How long a request waits for a hash list before it gets the progress instead.
const HASH_LIST_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a result stays in memory, for agents that ask at about the same time.
const HASH_LIST_CACHE_TTL: Duration = Duration::from_secs(5);

pub struct PieceHashStore {
    store: BlobStore,
    /// At most one for each stored file.
    recent: Mutex<HashMap<Hash, watch::Receiver<Option<Arc<PieceResponse>>>>>,
    hashing_permits: Semaphore,
    hashed_pieces: AtomicU64,
}

impl PieceHashStore {
    pub fn new(store: BlobStore) -> Self {
        Self {
            store,
            recent: Mutex::default(),
            hashing_permits: Semaphore::new(MAX_CONCURRENT_FILE_HASHES),
            hashed_pieces: AtomicU64::new(0),
        }
    }

    /// Responds to `PieceRequest::List`.
    pub async fn respond(self: &Arc<Self>, hash: Hash, file: CompleteFile) -> Arc<PieceResponse> {
        let mut result = lock(&self.recent)
            .entry(hash)
            .or_insert_with(|| self.clone().spawn_load(hash, file))
            .clone();
        drop(timeout(HASH_LIST_WAIT_TIMEOUT, result.wait_for(Option::is_some)).await);
        let response = result.borrow().clone();
        response
            .unwrap_or_else(|| Arc::new(PieceResponse::Hashing(self.hashed_pieces.load(Relaxed))))
    }

    /// The list on disk, if it is intact.
    pub async fn read_saved(&self, hash: Hash) -> Option<PieceResponse> {
        let frame = tokio::fs::read(self.store.piece_list_path(&hash))
            .await
            .ok()?;
        let (response, _) = wire::decode::<PieceResponse>(&frame).ok()?;
        matches!(&response, PieceResponse::List(list) if list.starts_with(&hash.0))
            .then_some(response)
    }

    /// Deletes a saved list, so that it is computed again when it is next needed.
    pub async fn invalidate(&self, hash: Hash) {
        let path = self.store.piece_list_path(&hash);
        // The file is usually absent, because another controller has made the list.
        let _ = offload_io(move || std::fs::remove_file(path)).await;
    }

    fn spawn_load(
        self: Arc<Self>,
        hash: Hash,
        file: CompleteFile,
    ) -> watch::Receiver<Option<Arc<PieceResponse>>> {
        let (done, result) = watch::channel(None);
        bulk::runtime().spawn(tasks::process_critical_until_done(
            "piece-list",
            async move {
                let response = match self.clone().load_or_compute(hash, file).await {
                    Ok(list) => list,
                    Err(error) => {
                        // Moves a damaged copy away, so that the controller fetches it again.
                        let store = self.store.clone();
                        tokio::spawn(tasks::reporting_panic("file-check", async move {
                            store.verify(hash, Duration::ZERO).await
                        }));
                        PieceResponse::Failed(error.to_string())
                    }
                };
                done.send_replace(Some(Arc::new(response)));
                sleep(HASH_LIST_CACHE_TTL).await;
                lock(&self.recent).remove(&hash);
            },
        ));
        result
    }

    async fn load_or_compute(
        self: Arc<Self>,
        hash: Hash,
        file: CompleteFile,
    ) -> io::Result<PieceResponse> {
        let path = self.store.piece_list_path(&hash);
        if let Some(list) = self.read_saved(hash).await {
            return Ok(list);
        }

        let _permit = self.hashing_permits.acquire().await;
        let lists = self.clone();
        offload_io(move || {
            let list = PieceResponse::List(lists.compute(hash, &file)?);
            // The frame's checksum finds an interrupted write.
            if let Err(error) = std::fs::write(&path, wire::to_bytes(&list)) {
                log::warn!(path:% = path.display(), error:%; "cannot save the hashes of a file's pieces");
            }
            Ok(list)
        })
        .await
    }

    fn compute(&self, hash: Hash, file: &CompleteFile) -> io::Result<Vec<u8>> {
        if !is_sent_in_pieces(file.layout.0) {
            return Err(io::Error::other("its copy has the wrong size"));
        }
        let mut list = hash.0.to_vec();
        let mut file_hasher = Sha256Hasher::default();
        std::thread::scope(|scope| {
            let (pieces, queue) = std::sync::mpsc::sync_channel::<Vec<u8>>(1);
            scope.spawn(|| {
                queue
                    .into_iter()
                    .for_each(|piece| file_hasher.update(&piece))
            });
            for index in 0..file.layout.piece_count() {
                let piece = file.read_piece(index)?;
                list.extend(blob::hash(&piece).0);
                pieces.send(piece).map_err(io::Error::other)?;
                self.hashed_pieces.fetch_add(1, Relaxed);
            }
            io::Result::Ok(())
        })?;
        if file_hasher.finish() != hash {
            return Err(io::Error::other("its copy is damaged"));
        }
        Ok(list)
    }
}
