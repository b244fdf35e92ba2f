//! A controller's lists of piece hashes. Each is made when an agent first needs it, and kept on disk.
//!
//! The same pass hashes the whole file, so a damaged copy never yields a list.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_common::blob::{self, Hasher, Store};
use izar_common::id::Hash;
use izar_common::quic::bulk;
use izar_common::tasks;
use izar_common::wire;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::pieces::is_spread;
use crate::protocol::Answer;
use crate::stored::Stored;
use crate::{blocking, lock};

/// Files that are hashed at once, each on two threads.
const AT_ONCE: usize = 4;
/// How long a request waits for a list before it is told the progress.
const WAIT: Duration = Duration::from_secs(5);
/// How long a result stays in memory, for agents that ask at about the same time.
const REMEMBER: Duration = Duration::from_secs(5);

pub struct Lists {
    store: Store,
    /// At most one for each stored file.
    recent: Mutex<HashMap<Hash, watch::Receiver<Option<Arc<Answer>>>>>,
    hashing: Semaphore,
    hashed_pieces: AtomicU64,
}

impl Lists {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            recent: Mutex::default(),
            hashing: Semaphore::new(AT_ONCE),
            hashed_pieces: AtomicU64::new(0),
        }
    }

    /// Answers `Request::List`.
    pub async fn answer(self: &Arc<Self>, hash: Hash, file: Stored) -> Arc<Answer> {
        let mut result = lock(&self.recent)
            .entry(hash)
            .or_insert_with(|| self.clone().start(hash, file))
            .clone();
        drop(timeout(WAIT, result.wait_for(Option::is_some)).await);
        let answer = result.borrow().clone();
        answer.unwrap_or_else(|| Arc::new(Answer::Hashing(self.hashed_pieces.load(Relaxed))))
    }

    /// The list on disk, if it is intact.
    pub async fn saved(&self, hash: Hash) -> Option<Answer> {
        let frame = tokio::fs::read(self.store.piece_list(&hash)).await.ok()?;
        let (answer, _) = wire::decode::<Answer>(&frame).ok()?;
        matches!(&answer, Answer::List(list) if list.starts_with(&hash.0)).then_some(answer)
    }

    /// Has a list made again when it is next needed.
    pub async fn forget(&self, hash: Hash) {
        let path = self.store.piece_list(&hash);
        // Usually another controller has made it.
        let _ = blocking(move || std::fs::remove_file(path)).await;
    }

    fn start(self: Arc<Self>, hash: Hash, file: Stored) -> watch::Receiver<Option<Arc<Answer>>> {
        let (done, result) = watch::channel(None);
        bulk::runtime().spawn(tasks::indispensable("piece-list", async move {
            let answer = match self.clone().load(hash, file).await {
                Ok(list) => list,
                Err(error) => {
                    // Sets a damaged copy aside, so that the controller fetches it again.
                    let store = self.store.clone();
                    tokio::spawn(tasks::job("file-check", async move {
                        store.verify(hash, Duration::ZERO).await
                    }));
                    Answer::Failed(error.to_string())
                }
            };
            done.send_replace(Some(Arc::new(answer)));
            sleep(REMEMBER).await;
            lock(&self.recent).remove(&hash);
        }));
        result
    }

    async fn load(self: Arc<Self>, hash: Hash, file: Stored) -> io::Result<Answer> {
        let path = self.store.piece_list(&hash);
        if let Some(list) = self.saved(hash).await {
            return Ok(list);
        }

        let _turn = self.hashing.acquire().await;
        let lists = self.clone();
        blocking(move || {
            let list = Answer::List(lists.make(hash, &file)?);
            // The frame's checksum finds an interrupted write.
            if let Err(error) = std::fs::write(&path, wire::to_bytes(&list)) {
                log::warn!(path:% = path.display(), error:%; "cannot save the hashes of a file's pieces");
            }
            Ok(list)
        })
        .await
    }

    fn make(&self, hash: Hash, file: &Stored) -> io::Result<Vec<u8>> {
        if !is_spread(file.layout.0) {
            return Err(io::Error::other("its copy has the wrong size"));
        }
        let mut list = hash.0.to_vec();
        let mut whole = Hasher::default();
        std::thread::scope(|scope| {
            let (pieces, queue) = std::sync::mpsc::sync_channel::<Vec<u8>>(1);
            scope.spawn(|| queue.into_iter().for_each(|piece| whole.update(&piece)));
            for index in 0..file.layout.count() {
                let piece = file.read(index)?;
                list.extend(blob::hash(&piece).0);
                pieces.send(piece).map_err(io::Error::other)?;
                self.hashed_pieces.fetch_add(1, Relaxed);
            }
            io::Result::Ok(())
        })?;
        if whole.finish() != hash {
            return Err(io::Error::other("its copy is damaged"));
        }
        Ok(list)
    }
}
