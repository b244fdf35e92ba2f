//! Fetches a file: gets its piece hashes, keeps the pieces that are already here, and keeps sources busy with the rest.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::backoff::ExponentialBackoff;
use izar_common::id::NodeRole;
use izar_common::manifest::ManifestFileEntry;
use izar_common::quic::{PeerConnection, bulk};
use izar_common::tasks;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::download::{DownloadedBytesBySource, FileDownload};
use crate::pieces::{PieceHashList, PieceLayout};
use crate::protocol::{PieceRequest, PieceResponse, SwarmPeer, send_request};
use crate::source::{PieceSource, PieceSourceError, REDIAL_BACKOFF};
use crate::swarm::AgentSwarm;
use crate::{lock, offload_io};

/// Agents that a file is pulled from at once, in addition to all controllers.
const MAX_AGENT_SOURCES_PER_FILE: usize = 8;
/// The intervals between searches for sources. They start short, because agents start together.
const INITIAL_PEER_SEARCH_INTERVAL: Duration = Duration::from_millis(100);
const MAX_PEER_SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// How long a source is left alone if it lacks the file, and if it sent a damaged piece.
const MISSING_FILE_BACKOFF: Duration = Duration::from_millis(500);
const DAMAGED_PIECE_SOURCE_BACKOFF: Duration = Duration::from_secs(600);
/// A fetch fails if no piece arrives for this long.
const DOWNLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Why a file was not fetched. The next attempt keeps the pieces that have arrived.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no controller has the file")]
    Missing,
    #[error("no source delivers the file: {0}")]
    Sources(String),
    #[error("cannot store the file: {0}")]
    Disk(#[from] io::Error),
}

/// Fetches the files of one model. Its connections, at most one to each node, close with it.
pub struct ModelFileFetcher {
    swarm: Arc<AgentSwarm>,
    sources: Mutex<HashMap<SwarmPeer, Arc<PieceSource>>>,
}

impl ModelFileFetcher {
    pub fn new(swarm: Arc<AgentSwarm>) -> Self {
        Self {
            swarm,
            sources: Mutex::default(),
        }
    }

    /// Brings a file into the store. `progress` gets the bytes that are here. Cancellation-safe.
    pub async fn fetch(
        &self,
        file: &ManifestFileEntry,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<DownloadedBytesBySource, Error> {
        let store = &self.swarm.store;
        let piece_hashes = self.fetch_piece_hashes(file).await?;
        let Some(sparse) = store.open_sparse(file.hash, file.bytes).await? else {
            return Ok(DownloadedBytesBySource {
                from_earlier_download: file.bytes,
                ..DownloadedBytesBySource::default()
            });
        };
        let download = Arc::new(FileDownload::new(
            file.hash,
            PieceLayout(file.bytes),
            piece_hashes,
            sparse,
        ));
        let _sharing = self.swarm.share(&download);
        for index in 0..download.layout.piece_count() {
            let recovering = download.clone();
            if !offload_io(move || Ok(recovering.recover_piece(index))).await? {
                break;
            }
            progress(download.downloaded_bytes()?.total());
        }

        let permit = self.swarm.download_permits.acquire().await;
        let received = self.pull_pieces(&download, progress).await?;
        drop(permit);

        let finished = download.clone();
        offload_io(move || finished.file.complete()).await?;
        if download.is_suspect.load(Relaxed) && !store.rehash(file.hash, |_| Duration::ZERO).await?
        {
            return Err(io::Error::other("it was damaged on this disk").into());
        }
        let DownloadedBytesBySource {
            from_earlier_download,
            from_controllers,
            from_agents,
        } = received;
        log::info!(file = file.name, kept = from_earlier_download, from_controllers, from_agents; "fetched a model file");
        Ok(received)
    }

    async fn fetch_piece_hashes(&self, file: &ManifestFileEntry) -> Result<PieceHashList, Error> {
        // All agents ask the same controller first, so that only that one reads the whole file.
        let mut sessions = self.swarm.controller_sessions();
        let first = file.hash.short() as usize % sessions.len().max(1);
        sessions.rotate_left(first);

        let mut last_error = Error::Missing;
        for session in sessions {
            let source = self.source(peer_of(&session), NodeRole::Controller);
            let connection = source.connect().await.unwrap_or(session);
            match request_piece_hashes(&connection, file).await {
                Ok(Some(piece_hashes)) => return Ok(piece_hashes),
                Ok(None) => {}
                Err(error) => {
                    last_error = Error::Sources(format!("{}: {error:#}", source.peer.node))
                }
            }
        }
        Err(last_error)
    }

    async fn pull_pieces(
        &self,
        download: &Arc<FileDownload>,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<DownloadedBytesBySource, Error> {
        let mut download_progress = download.progress.subscribe();
        let mut pulls = ActivePiecePulls::default();
        let mut searches = JoinSet::new();
        let mut search_backoff =
            ExponentialBackoff::new(INITIAL_PEER_SEARCH_INTERVAL, MAX_PEER_SEARCH_INTERVAL);
        let mut next_search = Instant::now();
        let mut last_piece_at = Instant::now();
        loop {
            let received = download.downloaded_bytes()?;
            progress(received.total());
            if received.total() == download.layout.0 {
                return Ok(received);
            }
            tokio::select! {
                _ = download_progress.changed() => last_piece_at = Instant::now(),
                () = sleep_until(last_piece_at + DOWNLOAD_STALL_TIMEOUT) => {
                    return Err(Error::Sources(pulls.last_failure.unwrap_or("none answers".into())));
                }
                () = sleep_until(next_search) => {
                    self.pull_from_controllers(download, &mut pulls);
                    self.search_peers(download, &mut searches);
                    next_search = Instant::now() + search_backoff.next_delay();
                }
                Some(found) = searches.join_next() => {
                    for peer in found.unwrap_or_default() {
                        pulls.start(self.source(peer, NodeRole::Agent), download, None);
                    }
                }
                Some(Ok((peer, result))) = pulls.tasks.join_next() => {
                    pulls.handle_result(peer, result);
                    self.pull_from_controllers(download, &mut pulls);
                }
            }
        }
    }

    fn pull_from_controllers(&self, download: &Arc<FileDownload>, pulls: &mut ActivePiecePulls) {
        for session in self.swarm.controller_sessions() {
            let source = self.source(peer_of(&session), NodeRole::Controller);
            pulls.start(source, download, Some(session));
        }
    }

    /// Asks every controller for agents, so that every one learns of this download.
    fn search_peers(&self, download: &FileDownload, searches: &mut JoinSet<Vec<SwarmPeer>>) {
        if !self.swarm.between_agents {
            return;
        }
        for session in self.swarm.controller_sessions() {
            let request = PieceRequest::Locate(download.hash);
            searches.spawn(tasks::reporting_panic("piece-search", async move {
                let Ok(PieceResponse::Peers(mut peers)) = send_request(&session, &request).await
                else {
                    return Vec::new();
                };
                peers.shuffle(&mut rand::rng());
                peers.into_iter().map(|peer| peer.0).collect()
            }));
        }
    }

    fn source(&self, peer: SwarmPeer, role: NodeRole) -> Arc<PieceSource> {
        let new = |peer: &SwarmPeer| {
            Arc::new(PieceSource::new(
                self.swarm.endpoint.clone(),
                peer.clone(),
                role,
            ))
        };
        lock(&self.sources)
            .entry(peer)
            .or_insert_with_key(new)
            .clone()
    }
}

/// The running pulls of one file, one for each source. Dropping this stops them.
#[derive(Default)]
struct ActivePiecePulls {
    tasks: JoinSet<(SwarmPeer, Result<(), PieceSourceError>)>,
    active: HashMap<SwarmPeer, NodeRole>,
    backoff_until: HashMap<SwarmPeer, Instant>,
    last_failure: Option<String>,
}

impl ActivePiecePulls {
    /// Starts to pull, unless the source is in use, has failed recently or is one too many.
    fn start(
        &mut self,
        source: Arc<PieceSource>,
        download: &Arc<FileDownload>,
        session: Option<PeerConnection>,
    ) {
        let peer = source.peer.clone();
        let agents = self
            .active
            .values()
            .filter(|role| **role == NodeRole::Agent);
        let is_surplus =
            source.role == NodeRole::Agent && agents.count() >= MAX_AGENT_SOURCES_PER_FILE;
        let is_backing_off = self
            .backoff_until
            .get(&peer)
            .is_some_and(|when| *when > Instant::now());
        if is_surplus || is_backing_off || self.active.contains_key(&peer) {
            return;
        }
        self.active.insert(peer.clone(), source.role);
        let download = download.clone();
        let pull = async move { (peer, source.pull(&download, session).await) };
        self.tasks.spawn_on(
            tasks::reporting_panic("piece-download", pull),
            bulk::runtime(),
        );
    }

    fn handle_result(&mut self, peer: SwarmPeer, result: Result<(), PieceSourceError>) {
        let role = self.active.remove(&peer);
        let Err(failure) = result else {
            return;
        };
        let backoff = match failure {
            PieceSourceError::Missing => MISSING_FILE_BACKOFF,
            PieceSourceError::Damaged => DAMAGED_PIECE_SOURCE_BACKOFF,
            PieceSourceError::Connection(_) if role == Some(NodeRole::Controller) => {
                MAX_PEER_SEARCH_INTERVAL
            }
            PieceSourceError::Connection(_) => REDIAL_BACKOFF,
        };
        log::debug!(source:% = peer.node, failure:%; "a source of a model file failed");
        self.last_failure = Some(format!("{}: {failure}", peer.node));
        self.backoff_until.insert(peer, Instant::now() + backoff);
    }
}

fn peer_of(session: &PeerConnection) -> SwarmPeer {
    SwarmPeer {
        node: session.peer().node.clone(),
        address: session.remote_addr(),
    }
}

/// Waits for a file's piece hashes for as long as the controller makes progress. `None` if it lacks the file.
async fn request_piece_hashes(
    connection: &PeerConnection,
    file: &ManifestFileEntry,
) -> anyhow::Result<Option<PieceHashList>> {
    let mut last_progress = None;
    loop {
        match send_request(connection, &PieceRequest::List(file.hash)).await? {
            PieceResponse::List(bytes) => {
                let piece_hashes = PieceHashList::new(bytes, file.hash, PieceLayout(file.bytes));
                return piece_hashes
                    .map(Some)
                    .context("its list of pieces does not fit the file");
            }
            PieceResponse::Hashing(progress) => ensure!(
                last_progress.replace(progress) != Some(progress),
                "reading the file has stalled"
            ),
            PieceResponse::Missing => return Ok(None),
            _ => bail!("its answer does not fit the request"),
        }
    }
}
