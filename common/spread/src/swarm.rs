//! An agent's part: its socket for model files, and what it passes on to other agents.
//!
//! A file is passed on only while the assignment of an open session names it. A session delivers
//! revocations before assignments. So an agent that is cut off, and could miss the revocation of a
//! certificate or the removal of a model, passes on nothing.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use anyhow::{Context, bail};
use izar_common::blob::BlobStore;
use izar_common::id::Hash;
use izar_common::quic::{PeerConnection, QuicEndpoint, StreamReceiver, StreamSender, bulk};
use izar_common::tasks;
use izar_common::wire::Extensible;
use izar_common::wire::handshake::StreamKind;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::download::FileDownload;
use crate::protocol::{
    AgentSharedFiles, MAX_TRACKED_FILES_PER_AGENT, PieceRequest, PieceResponse,
    STREAM_STALL_TIMEOUT, send_request, send_response,
};
use crate::upload::PieceUploader;
use crate::{lock, offload_io};

/// Files that an agent downloads at once, so that the end of one does not leave the link idle.
const MAX_CONCURRENT_FILE_DOWNLOADS: usize = 3;

/// How agents pass model files on to each other.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SpreadSettings {
    /// Whether this agent exchanges model files with other agents. Default true. If not, it fetches
    /// them only from controllers.
    pub between_agents: bool,
    /// The UDP port that other agents connect to. The default, 0, picks a free one.
    pub port: u16,
}

impl Default for SpreadSettings {
    fn default() -> Self {
        Self {
            between_agents: true,
            port: 0,
        }
    }
}

/// An agent's transfers of model files to and from the other nodes of its site.
pub struct AgentSwarm {
    pub(crate) endpoint: QuicEndpoint,
    pub(crate) store: BlobStore,
    pub(crate) between_agents: bool,
    pub(crate) download_permits: Semaphore,
    downloads: Mutex<HashMap<Hash, Arc<FileDownload>>>,
    sessions: Mutex<Vec<ControllerSession>>,
    uploader: PieceUploader,
}

struct ControllerSession {
    connection: PeerConnection,
    /// The `files` of its last assignment.
    allowed_files: Vec<u64>,
}

impl AgentSwarm {
    /// Binds a socket beside the agent's `endpoint`, and serves other agents until `stop`.
    pub fn start(
        endpoint: &QuicEndpoint,
        store: BlobStore,
        settings: SpreadSettings,
    ) -> anyhow::Result<Arc<Self>> {
        let swarm = Arc::new(Self {
            endpoint: endpoint
                .bind_file_port(settings.port, settings.between_agents)
                .context("spread.port")?,
            uploader: PieceUploader::new(store.clone()),
            store,
            between_agents: settings.between_agents,
            download_permits: Semaphore::new(MAX_CONCURRENT_FILE_DOWNLOADS),
            downloads: Mutex::default(),
            sessions: Mutex::default(),
        });
        let serving = swarm.clone();
        bulk::runtime().spawn(tasks::process_critical_until_done(
            "piece-listener",
            async move {
                while let Some(connection) = serving.endpoint.accept().await {
                    tokio::spawn(tasks::reporting_panic(
                        "piece-connection",
                        serving.clone().serve_connection(connection),
                    ));
                }
            },
        ));
        Ok(swarm)
    }

    /// Uses a controller for as long as this session is open.
    pub fn add_controller(&self, session: &PeerConnection) {
        let mut sessions = lock(&self.sessions);
        sessions.retain(ControllerSession::is_open);
        sessions.push(ControllerSession {
            connection: session.clone(),
            allowed_files: Vec::new(),
        });
    }

    /// Notes the `files` of an assignment. The first ones make this agent a source for others.
    pub fn allow_sharing(self: &Arc<Self>, connection: &PeerConnection, files: &[u64]) {
        let mut sessions = lock(&self.sessions);
        let is_same = |session: &&mut ControllerSession| {
            session.connection.stable_id() == connection.stable_id()
        };
        let Some(session) = sessions.iter_mut().find(is_same) else {
            return;
        };
        if self.between_agents && session.allowed_files.is_empty() && !files.is_empty() {
            let swarm = self.clone();
            let connection = connection.clone();
            tokio::spawn(tasks::reporting_panic("piece-offer", async move {
                if let Err(error) = swarm.send_offer(&connection).await {
                    log::debug!(error:%; "cannot tell a controller which model files are here");
                }
            }));
        }
        session.allowed_files = files.to_vec();
    }

    /// Closes the socket and all transfers.
    pub async fn stop(&self) {
        self.endpoint.close().await;
    }

    /// The open sessions, in the same order on every agent.
    pub(crate) fn controller_sessions(&self) -> Vec<PeerConnection> {
        let sessions = lock(&self.sessions);
        let open = sessions.iter().filter(|session| session.is_open());
        let mut connections: Vec<_> = open.map(|session| session.connection.clone()).collect();
        connections.sort_by_key(|connection| connection.peer().node.clone());
        connections
    }

    /// Passes on the pieces of a download until the result is dropped.
    pub(crate) fn share(&self, download: &Arc<FileDownload>) -> DownloadSeedingGuard<'_> {
        lock(&self.downloads).insert(download.hash, download.clone());
        DownloadSeedingGuard(self, download.hash)
    }

    async fn send_offer(&self, session: &PeerConnection) -> anyhow::Result<()> {
        let store = self.store.clone();
        let offer = AgentSharedFiles {
            port: self.endpoint.local_addr().port(),
            files: offload_io(move || list_files(&store)).await?,
        };
        send_request(session, &PieceRequest::Offer(Extensible(offer)))
            .await
            .map(drop)
    }

    async fn serve_connection(self: Arc<Self>, connection: PeerConnection) {
        while let Ok((StreamKind::Pieces, tx, rx)) = connection.accept_bi().await {
            let swarm = self.clone();
            let connection = connection.clone();
            tokio::spawn(tasks::reporting_panic("piece-request", async move {
                if let Err(error) = swarm.handle_request(&connection, tx, rx).await {
                    log::debug!(agent:% = connection.peer().node, error:%; "a request for pieces ended early");
                }
            }));
        }
        connection.close("done");
    }

    async fn handle_request(
        &self,
        connection: &PeerConnection,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        let request = timeout(STREAM_STALL_TIMEOUT, rx.expect::<PieceRequest>()).await?;
        match request.inspect_err(|error| connection.refuse_frame(error))? {
            PieceRequest::Want(hash, _) | PieceRequest::Damaged(hash) if !self.is_allowed(hash) => {
                send_response(&mut tx, &PieceResponse::Missing).await
            }
            PieceRequest::Want(hash, requested) => {
                self.uploader
                    .serve(hash, &requested, self.download(hash), tx, rx)
                    .await
            }
            PieceRequest::Damaged(hash) => {
                match self.download(hash) {
                    Some(download) => download.is_suspect.store(true, Relaxed),
                    None => self.uploader.verify_in_background(hash),
                }
                send_response(&mut tx, &PieceResponse::Noted).await
            }
            _ => bail!("agents do not answer this request"),
        }
    }

    fn is_allowed(&self, hash: Hash) -> bool {
        let allows = |session: &ControllerSession| {
            session.is_open() && session.allowed_files.binary_search(&hash.short()).is_ok()
        };
        lock(&self.sessions).iter().any(allows)
    }

    fn download(&self, hash: Hash) -> Option<Arc<FileDownload>> {
        lock(&self.downloads).get(&hash).cloned()
    }
}

impl ControllerSession {
    fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }
}

/// Keeps a download available to other agents until it is dropped.
pub(crate) struct DownloadSeedingGuard<'a>(&'a AgentSwarm, Hash);

impl Drop for DownloadSeedingGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.downloads).remove(&self.1);
    }
}

/// Returns the short hashes of the store's complete and partial files. Blocks on the disk.
fn list_files(store: &BlobStore) -> io::Result<Vec<u64>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(store.dir())?.take(MAX_TRACKED_FILES_PER_AGENT) {
        let path = entry?.path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        files.extend(stem.parse::<Hash>().ok().map(|hash| hash.short()));
    }
    Ok(files)
}
