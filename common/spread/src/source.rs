//! Connects to one controller or agent, and pulls pieces from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::try_join_all;
use izar_common::id::NodeRole;
use izar_common::quic::{ConnectionProfile, PeerConnection, QuicEndpoint, StreamReceiver};
use izar_common::tasks;
use izar_common::wire::handshake::StreamKind;
use tokio::io::AsyncReadExt;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::download::FileDownload;
use crate::protocol::{
    PieceRequest, PieceResponse, STREAM_STALL_TIMEOUT, SwarmPeer, round_trip, send_request,
};
use crate::{lock, offload_io};

/// Requests at once to a controller, which may be the only source, and may read from an object store.
const PARALLEL_REQUESTS_PER_CONTROLLER: usize = 4;
/// After this time a source is replaced by another, which may be faster or have other pieces.
const SOURCE_ROTATION_INTERVAL: Duration = Duration::from_secs(20);
/// How often to check for new work while all missing pieces are in flight.
const PICKER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The backoff before an unreachable node is dialled again.
pub const REDIAL_BACKOFF: Duration = Duration::from_secs(10);

/// Why a source is given up.
#[derive(Debug, thiserror::Error)]
pub enum PieceSourceError {
    #[error("it does not have the file")]
    Missing,
    #[error("it sent a damaged piece")]
    Damaged,
    #[error("{0:#}")]
    Connection(#[from] anyhow::Error),
}

/// A controller or agent that pieces are pulled from.
pub struct PieceSource {
    pub peer: SwarmPeer,
    pub role: NodeRole,
    endpoint: QuicEndpoint,
    /// Held while dialling, so that all files share one connection.
    connection_state: Mutex<SourceConnectionState>,
}

enum SourceConnectionState {
    New,
    Open(PeerConnection),
    Unreachable(Instant),
}

/// A piece that is in flight. If this is dropped before the piece has arrived, it is requested again.
struct PieceClaim<'a> {
    download: &'a FileDownload,
    index: u32,
    claimed_at: Instant,
}

impl Drop for PieceClaim<'_> {
    fn drop(&mut self) {
        lock(&self.download.picker).release(self.index, self.claimed_at);
    }
}

impl PieceSource {
    pub fn new(endpoint: QuicEndpoint, peer: SwarmPeer, role: NodeRole) -> Self {
        Self {
            peer,
            role,
            endpoint,
            connection_state: Mutex::new(SourceConnectionState::New),
        }
    }

    /// Pulls pieces for a while. A controller's `session` is used if no other connection gets through.
    pub async fn pull(
        &self,
        download: &Arc<FileDownload>,
        session: Option<PeerConnection>,
    ) -> Result<(), PieceSourceError> {
        let connection = &self
            .connect()
            .await
            .or(session)
            .context("it is unreachable")?;
        let requests = match self.role {
            NodeRole::Controller => PARALLEL_REQUESTS_PER_CONTROLLER,
            NodeRole::Agent => 1,
        };
        let deadline = Instant::now() + SOURCE_ROTATION_INTERVAL;
        let loops = (0..requests).map(|_| async move {
            while Instant::now() < deadline {
                pull_piece(connection, download).await?;
            }
            Ok::<(), PieceSourceError>(())
        });
        let pulled = try_join_all(loops).await;

        if let Err(PieceSourceError::Damaged) = pulled {
            log::warn!(source:% = self.peer.node, hash:% = download.hash; "a piece of a model file arrived damaged; using other sources");
            // In its own task, because the download may end first.
            let connection = connection.clone();
            let damage_report = PieceRequest::Damaged(download.hash);
            tokio::spawn(tasks::reporting_panic("piece-complaint", async move {
                send_request(&connection, &damage_report).await
            }));
        }
        pulled.map(drop)
    }

    pub async fn connect(&self) -> Option<PeerConnection> {
        let mut state = self.connection_state.lock().await;
        match &*state {
            SourceConnectionState::Open(connection) if connection.close_reason().is_none() => {
                return Some(connection.clone());
            }
            SourceConnectionState::Unreachable(since) if since.elapsed() < REDIAL_BACKOFF => {
                return None;
            }
            _ => {}
        }
        let SwarmPeer { node, address } = &self.peer;
        match self
            .endpoint
            .connect(*address, self.role, Some(node), ConnectionProfile::Bulk)
            .await
        {
            Ok(connection) => {
                *state = SourceConnectionState::Open(connection.clone());
                Some(connection)
            }
            Err(error) => {
                if !matches!(*state, SourceConnectionState::Unreachable(_)) {
                    log::info!(source:% = node, error:%; "cannot reach a source of model files");
                }
                *state = SourceConnectionState::Unreachable(Instant::now());
                None
            }
        }
    }
}

async fn pull_piece(
    connection: &PeerConnection,
    download: &Arc<FileDownload>,
) -> Result<(), PieceSourceError> {
    let pieces_to_request = || lock(&download.picker).pieces_to_request(Instant::now());
    let pieces = pieces_to_request();
    if pieces.is_empty() {
        sleep(PICKER_POLL_INTERVAL).await;
        return Ok(());
    }
    let (mut tx, mut rx) = connection
        .open_bi(StreamKind::Pieces)
        .await
        .context("ask for a piece")?;
    let mut response =
        round_trip(&mut tx, &mut rx, &PieceRequest::Want(download.hash, pieces)).await?;
    if response == PieceResponse::Turn {
        response = round_trip(&mut tx, &mut rx, &PieceRequest::Take(pieces_to_request())).await?;
    }
    let index = match response {
        PieceResponse::Piece(index) => index,
        PieceResponse::NotYet => return Ok(()),
        PieceResponse::Missing => return Err(PieceSourceError::Missing),
        _ => return Err(anyhow!("its answer does not fit the request").into()),
    };

    let claimed_at = Instant::now();
    if !lock(&download.picker).claim(index, claimed_at) {
        // Another source has just chosen it, too. Dropping the stream stops this one.
        return Ok(());
    }
    let _claim = PieceClaim {
        download,
        index,
        claimed_at,
    };
    let piece = receive_piece(rx, download.layout.length(index)).await?;
    let download = download.clone();
    let from = connection.peer().role;
    let is_intact = offload_io(move || Ok(download.add_piece(index, &piece, from)))
        .await
        .context("check a piece")?;
    is_intact.then_some(()).ok_or(PieceSourceError::Damaged)
}

async fn receive_piece(rx: StreamReceiver, length: usize) -> anyhow::Result<Vec<u8>> {
    let (mut stream, buffered) = rx.into_parts();
    let mut piece = Vec::with_capacity(length);
    piece.extend_from_slice(&buffered);
    while piece.len() < length {
        let count = timeout(STREAM_STALL_TIMEOUT, stream.read_buf(&mut piece))
            .await
            .context("it stopped sending")??;
        ensure!(count > 0, "it cannot read the file");
    }
    Ok(piece)
}
