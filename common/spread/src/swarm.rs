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
use izar_common::blob::Store;
use izar_common::id::Hash;
use izar_common::quic::{Connection, Endpoint, Receiver, Sender, bulk};
use izar_common::tasks;
use izar_common::wire::handshake::Open;
use izar_common::wire::{Tagged, level};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::download::Download;
use crate::protocol::{Answer, FILES, Offer, Request, STALL, ask, reply};
use crate::upload::Uploads;
use crate::{blocking, lock};

/// Files that an agent downloads at once, so that the end of one does not leave the link idle.
const DOWNLOADS: usize = 3;

/// How agents pass model files on to each other.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Whether this agent exchanges model files with other agents. Default true. If not, it fetches
    /// them only from controllers.
    pub between_agents: bool,
    /// The UDP port that other agents connect to. The default, 0, picks a free one.
    pub port: u16,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            between_agents: true,
            port: 0,
        }
    }
}

/// An agent's exchange of model files with the other nodes of its site.
pub struct Swarm {
    pub(crate) endpoint: Endpoint,
    pub(crate) store: Store,
    pub(crate) between_agents: bool,
    pub(crate) download_turns: Semaphore,
    downloads: Mutex<HashMap<Hash, Arc<Download>>>,
    sessions: Mutex<Vec<Session>>,
    uploads: Uploads,
}

struct Session {
    connection: Connection,
    /// The `files` of its last assignment.
    allowed: Vec<u64>,
}

impl Swarm {
    /// Binds a socket beside the agent's `endpoint`, and serves other agents until `stop`.
    pub fn start(
        endpoint: &Endpoint,
        store: Store,
        settings: Settings,
    ) -> anyhow::Result<Arc<Self>> {
        let swarm = Arc::new(Self {
            endpoint: endpoint
                .for_files(settings.port, settings.between_agents)
                .context("spread.port")?,
            uploads: Uploads::new(store.clone()),
            store,
            between_agents: settings.between_agents,
            download_turns: Semaphore::new(DOWNLOADS),
            downloads: Mutex::default(),
            sessions: Mutex::default(),
        });
        let serving = swarm.clone();
        bulk::runtime().spawn(tasks::indispensable("piece-listener", async move {
            while let Some(connection) = serving.endpoint.accept().await {
                tokio::spawn(tasks::job(
                    "piece-connection",
                    serving.clone().serve(connection),
                ));
            }
        }));
        Ok(swarm)
    }

    /// Uses a controller for as long as this session is open, unless it is too old.
    pub fn join(&self, session: &Connection) {
        if session.level() < level::SECOND {
            return;
        }
        let mut sessions = lock(&self.sessions);
        sessions.retain(Session::is_open);
        sessions.push(Session {
            connection: session.clone(),
            allowed: Vec::new(),
        });
    }

    /// Notes the `files` of an assignment. The first ones make this agent a source for others.
    pub fn allow(self: &Arc<Self>, connection: &Connection, files: &[u64]) {
        let mut sessions = lock(&self.sessions);
        let is_same =
            |session: &&mut Session| session.connection.stable_id() == connection.stable_id();
        let Some(session) = sessions.iter_mut().find(is_same) else {
            return;
        };
        if self.between_agents && session.allowed.is_empty() && !files.is_empty() {
            let (swarm, connection) = (self.clone(), connection.clone());
            tokio::spawn(tasks::job("piece-offer", async move {
                if let Err(error) = swarm.offer(&connection).await {
                    log::debug!(error:%; "cannot tell a controller which model files are here");
                }
            }));
        }
        session.allowed = files.to_vec();
    }

    /// Closes the socket and all transfers.
    pub async fn stop(&self) {
        self.endpoint.close().await;
    }

    /// The open sessions, in the same order on every agent.
    pub(crate) fn controllers(&self) -> Vec<Connection> {
        let sessions = lock(&self.sessions);
        let open = sessions.iter().filter(|session| session.is_open());
        let mut connections: Vec<_> = open.map(|session| session.connection.clone()).collect();
        connections.sort_by_key(|connection| connection.peer().node.clone());
        connections
    }

    /// Passes on the pieces of a download until the result is dropped.
    pub(crate) fn share(&self, download: &Arc<Download>) -> Shared<'_> {
        lock(&self.downloads).insert(download.hash, download.clone());
        Shared(self, download.hash)
    }

    async fn offer(&self, session: &Connection) -> anyhow::Result<()> {
        let store = self.store.clone();
        let offer = Offer {
            port: self.endpoint.local_addr().port(),
            files: blocking(move || files_in(&store)).await?,
        };
        ask(session, &Request::Offer(Tagged(offer))).await.map(drop)
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        while let Ok((Open::Pieces, tx, rx)) = connection.accept_bi().await {
            let (swarm, connection) = (self.clone(), connection.clone());
            tokio::spawn(tasks::job("piece-request", async move {
                if let Err(error) = swarm.answer(&connection, tx, rx).await {
                    log::debug!(agent:% = connection.peer().node, error:%; "a request for pieces ended early");
                }
            }));
        }
        connection.close("done");
    }

    async fn answer(
        &self,
        connection: &Connection,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        let request = timeout(STALL, rx.expect::<Request>()).await?;
        match request.inspect_err(|error| connection.refuse_frame(error))? {
            Request::Want(hash, _) | Request::Damaged(hash) if !self.is_allowed(hash) => {
                reply(&mut tx, &Answer::Missing).await
            }
            Request::Want(hash, wanted) => {
                self.uploads
                    .serve(hash, &wanted, self.download(hash), tx, rx)
                    .await
            }
            Request::Damaged(hash) => {
                match self.download(hash) {
                    Some(download) => download.is_suspect.store(true, Relaxed),
                    None => self.uploads.check(hash),
                }
                reply(&mut tx, &Answer::Noted).await
            }
            _ => bail!("agents do not answer this request"),
        }
    }

    fn is_allowed(&self, hash: Hash) -> bool {
        let allows = |session: &Session| {
            session.is_open() && session.allowed.binary_search(&hash.short()).is_ok()
        };
        lock(&self.sessions).iter().any(allows)
    }

    fn download(&self, hash: Hash) -> Option<Arc<Download>> {
        lock(&self.downloads).get(&hash).cloned()
    }
}

impl Session {
    fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }
}

pub(crate) struct Shared<'a>(&'a Swarm, Hash);

impl Drop for Shared<'_> {
    fn drop(&mut self) {
        lock(&self.0.downloads).remove(&self.1);
    }
}

/// Complete files and partial ones. Blocks on the disk.
fn files_in(store: &Store) -> io::Result<Vec<u64>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(store.dir())?.take(FILES) {
        let path = entry?.path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        files.extend(stem.parse::<Hash>().ok().map(|hash| hash.short()));
    }
    Ok(files)
}
