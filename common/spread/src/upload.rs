//! Sends pieces, on controllers and agents alike.
//!
//! Only a few are sent at once, because a piece can be passed on only when all of it has arrived.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use izar_common::blob::Store;
use izar_common::id::Hash;
use izar_common::quic::{self, Receiver, Sender, bulk};
use izar_common::tasks;
use rand::seq::SliceRandom;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::download::Download;
use crate::picker::WINDOW;
use crate::pieces::Layout;
use crate::protocol::{Answer, Request, STALL, reply};
use crate::stored::Stored;
use crate::{blocking, lock};

/// Pieces that are sent at once. After `TURN`, a slow receiver no longer counts.
const TURNS: usize = 8;
const TURN: Duration = Duration::from_secs(2);
/// Pieces in memory, including those for slow receivers: at most 128 MiB.
const BUFFERS: usize = 32;
/// How long a request waits for one of its pieces to arrive here, and then for its turn.
const PIECE_WAIT: Duration = Duration::from_secs(1);
const TURN_WAIT: Duration = Duration::from_secs(15);
/// The longest time for one piece.
const SEND_WITHIN: Duration = Duration::from_secs(120);
/// Files whose sent pieces are counted, and files that are being checked.
const FILES: usize = 64;
/// However many agents complain, an unchanged file is read only once in this time.
const CHECK_AGAIN: Duration = Duration::from_secs(600);

pub struct Uploads {
    store: Store,
    turns: Semaphore,
    buffers: Semaphore,
    /// How often each piece of a file was sent.
    sent: Mutex<HashMap<Hash, Vec<u8>>>,
    checking: Arc<Mutex<HashSet<Hash>>>,
}

enum Content {
    Complete(Stored),
    Arriving(Arc<Download>),
}

impl Uploads {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            turns: Semaphore::new(TURNS),
            buffers: Semaphore::new(BUFFERS),
            sent: Mutex::default(),
            checking: Arc::default(),
        }
    }

    /// Answers `Request::Want`, from the file's download if it has one.
    pub async fn serve(
        &self,
        hash: Hash,
        wanted: &[u32],
        download: Option<Arc<Download>>,
        mut tx: Sender,
        rx: Receiver,
    ) -> anyhow::Result<()> {
        ensure!(wanted.len() <= WINDOW, "too many pieces are requested");
        let content = match download {
            Some(download) => Content::Arriving(download),
            None => match self.open(hash).await {
                Ok(stored) => Content::Complete(stored),
                Err(answer) => return reply(&mut tx, &answer).await,
            },
        };
        if wanted
            .iter()
            .any(|index| *index >= content.layout().count())
        {
            self.check(hash);
            return reply(&mut tx, &Answer::Failed("its copy is too short".into())).await;
        }
        if timeout(PIECE_WAIT, content.wait_for(wanted)).await.is_err() {
            return reply(&mut tx, &Answer::NotYet).await;
        }
        let queued = async { (self.buffers.acquire().await, self.turns.acquire().await) };
        let Ok((_buffer, turn)) = timeout(TURN_WAIT, queued).await else {
            return reply(&mut tx, &Answer::NotYet).await;
        };

        let mut sending = std::pin::pin!(self.send(hash, content, tx, rx));
        if let Ok(sent) = timeout(TURN, &mut sending).await {
            return sent;
        }
        drop(turn);
        timeout(SEND_WITHIN, sending).await?
    }

    /// Opens a complete file, or returns what to answer instead.
    pub async fn open(&self, hash: Hash) -> Result<Stored, Answer> {
        let store = self.store.clone();
        blocking(move || Stored::open(&store, &hash))
            .await
            .map_err(|error| {
                self.check(hash);
                match error.kind() {
                    io::ErrorKind::NotFound => Answer::Missing,
                    _ => Answer::Failed(format!("cannot open the file: {error}")),
                }
            })
    }

    /// Checks a file in the background. If it is damaged or lost, the store reports that.
    pub fn check(&self, hash: Hash) {
        let mut running = lock(&self.checking);
        if running.len() >= FILES || !running.insert(hash) {
            return;
        }
        let (store, checking) = (self.store.clone(), self.checking.clone());
        bulk::runtime().spawn(tasks::job("file-check", async move {
            if let Err(error) = store.verify(hash, CHECK_AGAIN).await {
                log::debug!(hash:%, error:%; "cannot check a file that was requested");
            }
            lock(&checking).remove(&hash);
        }));
    }

    async fn send(
        &self,
        hash: Hash,
        content: Content,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        reply(&mut tx, &Answer::Turn).await?;
        let Request::Take(wanted) = timeout(STALL, rx.expect::<Request>()).await?? else {
            bail!("the agent did not say which pieces it takes");
        };
        let Some(index) = self.least_sent(hash, content.layout(), content.among(&wanted)) else {
            return reply(&mut tx, &Answer::NotYet).await;
        };
        // Before reading, so that the agent stops asking others for this piece.
        reply(&mut tx, &Answer::Piece(index)).await?;

        let piece = blocking(move || content.read(index))
            .await
            .inspect_err(|_| self.check(hash))?;
        // Behind other requests, and behind tokens if this is a session's connection.
        tx.get_mut().set_priority(-1)?;
        tx.get_mut().write_chunk(piece.into()).await?;
        quic::finish(&mut tx);
        quic::stopped(&mut tx).await;
        Ok(())
    }

    fn least_sent(&self, hash: Hash, layout: Layout, mut pieces: Vec<u32>) -> Option<u32> {
        pieces.shuffle(&mut rand::rng());
        let mut sent = lock(&self.sent);
        if sent.len() >= FILES {
            sent.retain(|file, _| *file == hash);
        }
        let counts = sent.entry(hash).or_default();
        counts.resize(layout.count() as usize, 0);

        let index = pieces
            .into_iter()
            .min_by_key(|index| counts[*index as usize])?;
        counts[index as usize] = counts[index as usize].saturating_add(1);
        Some(index)
    }
}

impl Content {
    fn layout(&self) -> Layout {
        match self {
            Self::Complete(stored) => stored.layout,
            Self::Arriving(download) => download.layout,
        }
    }

    fn among(&self, wanted: &[u32]) -> Vec<u32> {
        let count = self.layout().count();
        match self {
            Self::Complete(_) => wanted
                .iter()
                .copied()
                .filter(|index| *index < count)
                .collect(),
            Self::Arriving(download) => download.among(wanted),
        }
    }

    async fn wait_for(&self, wanted: &[u32]) {
        if let Self::Arriving(download) = self {
            let mut written = download.written.subscribe();
            while download.among(wanted).is_empty() && written.changed().await.is_ok() {}
        }
    }

    fn read(&self, index: u32) -> io::Result<Vec<u8>> {
        match self {
            Self::Complete(stored) => stored.read(index),
            Self::Arriving(download) => download.read(index),
        }
    }
}
