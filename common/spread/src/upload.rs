//! Sends pieces, on controllers and agents alike.
//!
//! Only a few are sent at once, because a piece can be passed on only when all of it has arrived.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use izar_common::blob::BlobStore;
use izar_common::id::Hash;
use izar_common::quic::{self, StreamReceiver, StreamSender, bulk};
use izar_common::tasks;
use rand::seq::SliceRandom;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::complete_file::CompleteFile;
use crate::download::FileDownload;
use crate::picker::PIECE_CANDIDATE_WINDOW;
use crate::pieces::PieceLayout;
use crate::protocol::{PieceRequest, PieceResponse, STREAM_STALL_TIMEOUT, send_response};
use crate::{lock, offload_io};

/// Pieces that are sent at once. After `UPLOAD_SLOT_HOLD_TIMEOUT`, a slow receiver no longer occupies a slot.
const MAX_CONCURRENT_PIECE_UPLOADS: usize = 8;
const UPLOAD_SLOT_HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// Pieces in memory, including those for slow receivers: at most 128 MiB.
const MAX_BUFFERED_PIECES: usize = 32;
/// How long a request waits for one of its pieces to arrive here, and then for an upload slot.
const PIECE_AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(1);
const UPLOAD_SLOT_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const PIECE_SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Limits the files whose sent pieces are counted, and the files that are being verified.
const MAX_UPLOADER_TRACKED_FILES: usize = 64;
/// However many agents report damage, an unchanged file is read only once in this time.
const MIN_FILE_REVERIFY_INTERVAL: Duration = Duration::from_secs(600);

pub struct PieceUploader {
    store: BlobStore,
    upload_slots: Semaphore,
    buffer_permits: Semaphore,
    /// How often each piece of a file was sent.
    send_counts: Mutex<HashMap<Hash, Vec<u8>>>,
    verifying: Arc<Mutex<HashSet<Hash>>>,
}

enum UploadableFile {
    Complete(CompleteFile),
    Downloading(Arc<FileDownload>),
}

impl PieceUploader {
    pub fn new(store: BlobStore) -> Self {
        Self {
            store,
            upload_slots: Semaphore::new(MAX_CONCURRENT_PIECE_UPLOADS),
            buffer_permits: Semaphore::new(MAX_BUFFERED_PIECES),
            send_counts: Mutex::default(),
            verifying: Arc::default(),
        }
    }

    /// Responds to `PieceRequest::Want`, from the file's download if it has one.
    pub async fn serve(
        &self,
        hash: Hash,
        requested: &[u32],
        download: Option<Arc<FileDownload>>,
        mut tx: StreamSender,
        rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        ensure!(
            requested.len() <= PIECE_CANDIDATE_WINDOW,
            "too many pieces are requested"
        );
        let file = match download {
            Some(download) => UploadableFile::Downloading(download),
            None => match self.open(hash).await {
                Ok(complete) => UploadableFile::Complete(complete),
                Err(response) => return send_response(&mut tx, &response).await,
            },
        };
        if requested
            .iter()
            .any(|index| *index >= file.layout().piece_count())
        {
            self.verify_in_background(hash);
            return send_response(
                &mut tx,
                &PieceResponse::Failed("its copy is too short".into()),
            )
            .await;
        }
        if timeout(PIECE_AVAILABILITY_TIMEOUT, file.wait_for_any(requested))
            .await
            .is_err()
        {
            return send_response(&mut tx, &PieceResponse::NotYet).await;
        }
        let queued = async {
            (
                self.buffer_permits.acquire().await,
                self.upload_slots.acquire().await,
            )
        };
        let Ok((_buffer, slot)) = timeout(UPLOAD_SLOT_WAIT_TIMEOUT, queued).await else {
            return send_response(&mut tx, &PieceResponse::NotYet).await;
        };

        let mut sending = std::pin::pin!(self.send_piece(hash, file, tx, rx));
        if let Ok(sent) = timeout(UPLOAD_SLOT_HOLD_TIMEOUT, &mut sending).await {
            return sent;
        }
        drop(slot);
        timeout(PIECE_SEND_TIMEOUT, sending).await?
    }

    /// Opens a complete file, or returns the response to send instead.
    pub async fn open(&self, hash: Hash) -> Result<CompleteFile, PieceResponse> {
        let store = self.store.clone();
        offload_io(move || CompleteFile::open(&store, &hash))
            .await
            .map_err(|error| {
                self.verify_in_background(hash);
                match error.kind() {
                    io::ErrorKind::NotFound => PieceResponse::Missing,
                    _ => PieceResponse::Failed(format!("cannot open the file: {error}")),
                }
            })
    }

    /// Verifies a file in the background. If it is damaged or lost, the store reports that.
    pub fn verify_in_background(&self, hash: Hash) {
        let mut running = lock(&self.verifying);
        if running.len() >= MAX_UPLOADER_TRACKED_FILES || !running.insert(hash) {
            return;
        }
        let store = self.store.clone();
        let checking = self.verifying.clone();
        bulk::runtime().spawn(tasks::reporting_panic("file-check", async move {
            if let Err(error) = store.verify(hash, MIN_FILE_REVERIFY_INTERVAL).await {
                log::debug!(hash:%, error:%; "cannot check a file that was requested");
            }
            lock(&checking).remove(&hash);
        }));
    }

    async fn send_piece(
        &self,
        hash: Hash,
        file: UploadableFile,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        send_response(&mut tx, &PieceResponse::Turn).await?;
        let PieceRequest::Take(requested) =
            timeout(STREAM_STALL_TIMEOUT, rx.expect::<PieceRequest>()).await??
        else {
            bail!("the agent did not say which pieces it takes");
        };
        let Some(index) =
            self.pick_least_sent(hash, file.layout(), file.available_pieces(&requested))
        else {
            return send_response(&mut tx, &PieceResponse::NotYet).await;
        };
        // Before reading, so that the agent stops asking others for this piece.
        send_response(&mut tx, &PieceResponse::Piece(index)).await?;

        let piece = offload_io(move || file.read_piece(index))
            .await
            .inspect_err(|_| self.verify_in_background(hash))?;
        // Behind other requests, and behind tokens if this is a session's connection.
        tx.get_mut().set_priority(-1)?;
        tx.get_mut().write_chunk(piece.into()).await?;
        quic::finish(&mut tx);
        quic::stopped(&mut tx).await;
        Ok(())
    }

    fn pick_least_sent(
        &self,
        hash: Hash,
        layout: PieceLayout,
        mut pieces: Vec<u32>,
    ) -> Option<u32> {
        pieces.shuffle(&mut rand::rng());
        let mut send_counts = lock(&self.send_counts);
        if send_counts.len() >= MAX_UPLOADER_TRACKED_FILES {
            send_counts.retain(|file, _| *file == hash);
        }
        let counts = send_counts.entry(hash).or_default();
        counts.resize(layout.piece_count() as usize, 0);

        let index = pieces
            .into_iter()
            .min_by_key(|index| counts[*index as usize])?;
        counts[index as usize] = counts[index as usize].saturating_add(1);
        Some(index)
    }
}

impl UploadableFile {
    fn layout(&self) -> PieceLayout {
        match self {
            Self::Complete(file) => file.layout,
            Self::Downloading(download) => download.layout,
        }
    }

    fn available_pieces(&self, requested: &[u32]) -> Vec<u32> {
        let count = self.layout().piece_count();
        match self {
            Self::Complete(_) => requested
                .iter()
                .copied()
                .filter(|index| *index < count)
                .collect(),
            Self::Downloading(download) => download.available_pieces(requested),
        }
    }

    async fn wait_for_any(&self, requested: &[u32]) {
        if let Self::Downloading(download) = self {
            let mut progress = download.progress.subscribe();
            while download.available_pieces(requested).is_empty()
                && progress.changed().await.is_ok()
            {}
        }
    }

    fn read_piece(&self, index: u32) -> io::Result<Vec<u8>> {
        match self {
            Self::Complete(file) => file.read_piece(index),
            Self::Downloading(download) => download.read_piece(index),
        }
    }
}
