//! Connects to one controller or agent, and pulls pieces from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use futures_util::future::try_join_all;
use izar_common::id::Role;
use izar_common::quic::{Connection, Endpoint, Profile, Receiver};
use izar_common::tasks;
use izar_common::wire::handshake::Open;
use tokio::io::AsyncReadExt;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::download::Download;
use crate::protocol::{Answer, Peer, Request, STALL, ask, exchange};
use crate::{blocking, lock};

/// Requests at once to a controller, which may be the only source, and may read from an object store.
const CONTROLLER_REQUESTS: usize = 4;
/// After this time a source makes room for another, which may be faster or have other pieces.
const ROTATE: Duration = Duration::from_secs(20);
/// The pause while all missing pieces are on their way.
const IDLE: Duration = Duration::from_millis(200);
/// The pause before an unreachable node is dialled again.
pub const REDIAL: Duration = Duration::from_secs(10);

/// Why a source is given up.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("it does not have the file")]
    Missing,
    #[error("it sent a damaged piece")]
    Damaged,
    #[error("{0:#}")]
    Lost(#[from] anyhow::Error),
}

pub struct Source {
    pub peer: Peer,
    pub role: Role,
    endpoint: Endpoint,
    /// Held while dialling, so that all files share one connection.
    link: Mutex<Link>,
}

enum Link {
    New,
    Open(Connection),
    Unreachable(Instant),
}

/// A piece that is on its way. If this is dropped before it has arrived, it is wanted again.
struct Claim<'a> {
    download: &'a Download,
    index: u32,
    since: Instant,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        lock(&self.download.picker).release(self.index, self.since);
    }
}

impl Source {
    pub fn new(endpoint: Endpoint, peer: Peer, role: Role) -> Self {
        Self {
            peer,
            role,
            endpoint,
            link: Mutex::new(Link::New),
        }
    }

    /// Pulls pieces for a while. A controller's `session` is used if no other connection gets through.
    pub async fn pull(
        &self,
        download: &Arc<Download>,
        session: Option<Connection>,
    ) -> Result<(), Failure> {
        let connection = &self
            .connect()
            .await
            .or(session)
            .context("it is unreachable")?;
        let requests = match self.role {
            Role::Controller => CONTROLLER_REQUESTS,
            Role::Agent => 1,
        };
        let end = Instant::now() + ROTATE;
        let loops = (0..requests).map(|_| async move {
            while Instant::now() < end {
                pull_one(connection, download).await?;
            }
            Ok::<(), Failure>(())
        });
        let pulled = try_join_all(loops).await;

        if let Err(Failure::Damaged) = pulled {
            log::warn!(source:% = self.peer.node, hash:% = download.hash; "a piece of a model file arrived damaged; using other sources");
            // In its own task, because the download may end first.
            let (connection, complaint) = (connection.clone(), Request::Damaged(download.hash));
            tokio::spawn(tasks::job("piece-complaint", async move {
                ask(&connection, &complaint).await
            }));
        }
        pulled.map(drop)
    }

    pub async fn connect(&self) -> Option<Connection> {
        let mut link = self.link.lock().await;
        match &*link {
            Link::Open(connection) if connection.close_reason().is_none() => {
                return Some(connection.clone());
            }
            Link::Unreachable(since) if since.elapsed() < REDIAL => return None,
            _ => {}
        }
        let Peer { node, address } = &self.peer;
        match self
            .endpoint
            .connect(*address, self.role, Some(node), Profile::Bulk)
            .await
        {
            Ok(connection) => {
                *link = Link::Open(connection.clone());
                Some(connection)
            }
            Err(error) => {
                if !matches!(*link, Link::Unreachable(_)) {
                    log::info!(source:% = node, error:%; "cannot reach a source of model files");
                }
                *link = Link::Unreachable(Instant::now());
                None
            }
        }
    }
}

async fn pull_one(connection: &Connection, download: &Arc<Download>) -> Result<(), Failure> {
    let wanted = || lock(&download.picker).wanted(Instant::now());
    let pieces = wanted();
    if pieces.is_empty() {
        sleep(IDLE).await;
        return Ok(());
    }
    let (mut tx, mut rx) = connection
        .open_bi(Open::Pieces)
        .await
        .context("ask for a piece")?;
    let mut answer = exchange(&mut tx, &mut rx, &Request::Want(download.hash, pieces)).await?;
    if answer == Answer::Turn {
        answer = exchange(&mut tx, &mut rx, &Request::Take(wanted())).await?;
    }
    let index = match answer {
        Answer::Piece(index) => index,
        Answer::NotYet => return Ok(()),
        Answer::Missing => return Err(Failure::Missing),
        _ => return Err(anyhow!("its answer does not fit the request").into()),
    };

    let since = Instant::now();
    if !lock(&download.picker).claim(index, since) {
        // Another source has just chosen it, too. Dropping the stream stops this one.
        return Ok(());
    }
    let _claim = Claim {
        download,
        index,
        since,
    };
    let piece = receive(rx, download.layout.length(index)).await?;
    let (download, from) = (download.clone(), connection.peer().role);
    let is_intact = blocking(move || Ok(download.add(index, &piece, from)))
        .await
        .context("check a piece")?;
    is_intact.then_some(()).ok_or(Failure::Damaged)
}

async fn receive(rx: Receiver, length: usize) -> anyhow::Result<Vec<u8>> {
    let (mut stream, start) = rx.into_parts();
    let mut piece = Vec::with_capacity(length);
    piece.extend_from_slice(&start);
    while piece.len() < length {
        let count = timeout(STALL, stream.read_buf(&mut piece))
            .await
            .context("it stopped sending")??;
        ensure!(count > 0, "it cannot read the file");
    }
    Ok(piece)
}
