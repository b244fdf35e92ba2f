//! Fetches a file: gets its list, keeps what is already here, and keeps sources busy with the rest.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::id::Role;
use izar_common::manifest::File;
use izar_common::quic::{Connection, bulk};
use izar_common::tasks;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::download::{Download, Received};
use crate::pieces::{Layout, List};
use crate::protocol::{Answer, Peer, Request, ask};
use crate::source::{Failure, REDIAL, Source};
use crate::swarm::Swarm;
use crate::{blocking, lock};

/// Agents that a file is pulled from at once, in addition to all controllers.
const AGENTS: usize = 8;
/// Pauses between searches for sources. They start short, because agents start together.
const SEARCH_FIRST: Duration = Duration::from_millis(100);
const SEARCH_MOST: Duration = Duration::from_secs(2);
/// How long a source is left alone if it lacks the file, and if it sent a damaged piece.
const AFTER_MISSING: Duration = Duration::from_millis(500);
const AFTER_DAMAGE: Duration = Duration::from_secs(600);
/// A fetch fails if no piece arrives for this long.
const GIVE_UP: Duration = Duration::from_secs(90);

/// Why a file was not fetched. The next attempt keeps the pieces that have arrived.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no controller that sends pieces has the file")]
    Missing,
    #[error("no source delivers the file: {0}")]
    Sources(String),
    #[error("cannot store the file: {0}")]
    Disk(#[from] io::Error),
}

/// Fetches the files of one model. Its connections, at most one to each node, close with it.
pub struct Fetcher {
    swarm: Arc<Swarm>,
    sources: Mutex<HashMap<Peer, Arc<Source>>>,
}

impl Fetcher {
    pub fn new(swarm: Arc<Swarm>) -> Self {
        Self {
            swarm,
            sources: Mutex::default(),
        }
    }

    /// Brings a file into the store. `progress` gets the bytes that are here. Cancellation-safe.
    pub async fn fetch(
        &self,
        file: &File,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Received, Error> {
        let store = &self.swarm.store;
        let list = self.list(file).await?;
        let Some(sparse) = store.sparse(file.hash, file.bytes).await? else {
            return Ok(Received {
                kept: file.bytes,
                ..Received::default()
            });
        };
        let download = Arc::new(Download::new(file.hash, Layout(file.bytes), list, sparse));
        let _shared = self.swarm.share(&download);
        for index in 0..download.layout.count() {
            let earlier = download.clone();
            if !blocking(move || Ok(earlier.recover(index))).await? {
                break;
            }
            progress(download.received()?.total());
        }

        let turn = self.swarm.download_turns.acquire().await;
        let received = self.pull(&download, progress).await?;
        drop(turn);

        let whole = download.clone();
        blocking(move || whole.file.complete()).await?;
        if download.is_suspect.load(Relaxed) && !store.rehash(file.hash, |_| Duration::ZERO).await?
        {
            return Err(io::Error::other("it was damaged on this disk").into());
        }
        let Received {
            kept,
            from_controllers,
            from_agents,
        } = received;
        log::info!(file = file.name, kept, from_controllers, from_agents; "fetched a model file");
        Ok(received)
    }

    async fn list(&self, file: &File) -> Result<List, Error> {
        // All agents ask the same controller first, so that only that one reads the whole file.
        let mut sessions = self.swarm.controllers();
        let first = file.hash.short() as usize % sessions.len().max(1);
        sessions.rotate_left(first);

        let mut failed = Error::Missing;
        for session in sessions {
            let source = self.source(peer_of(&session), Role::Controller);
            let connection = source.connect().await.unwrap_or(session);
            match list_from(&connection, file).await {
                Ok(Some(list)) => return Ok(list),
                Ok(None) => {}
                Err(error) => failed = Error::Sources(format!("{}: {error:#}", source.peer.node)),
            }
        }
        Err(failed)
    }

    async fn pull(
        &self,
        download: &Arc<Download>,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Received, Error> {
        let mut written = download.written.subscribe();
        let mut pulls = Pulls::default();
        let mut searches = JoinSet::new();
        let mut pause = SEARCH_FIRST;
        let mut next_search = Instant::now();
        let mut last_piece = Instant::now();
        loop {
            let received = download.received()?;
            progress(received.total());
            if received.total() == download.layout.0 {
                return Ok(received);
            }
            tokio::select! {
                _ = written.changed() => last_piece = Instant::now(),
                () = sleep_until(last_piece + GIVE_UP) => {
                    return Err(Error::Sources(pulls.last_failure.unwrap_or("none answers".into())));
                }
                () = sleep_until(next_search) => {
                    self.use_controllers(download, &mut pulls);
                    self.search(download, &mut searches);
                    next_search = Instant::now() + pause;
                    pause = SEARCH_MOST.min(pause * 2);
                }
                Some(found) = searches.join_next() => {
                    for peer in found.unwrap_or_default() {
                        pulls.start(self.source(peer, Role::Agent), download, None);
                    }
                }
                Some(Ok((peer, result))) = pulls.tasks.join_next() => {
                    pulls.ended(peer, result);
                    self.use_controllers(download, &mut pulls);
                }
            }
        }
    }

    fn use_controllers(&self, download: &Arc<Download>, pulls: &mut Pulls) {
        for session in self.swarm.controllers() {
            let source = self.source(peer_of(&session), Role::Controller);
            pulls.start(source, download, Some(session));
        }
    }

    /// Asks every controller for agents, so that every one learns of this download.
    fn search(&self, download: &Download, searches: &mut JoinSet<Vec<Peer>>) {
        if !self.swarm.between_agents {
            return;
        }
        for session in self.swarm.controllers() {
            let request = Request::Locate(download.hash);
            searches.spawn(tasks::job("piece-search", async move {
                let Ok(Answer::Peers(mut peers)) = ask(&session, &request).await else {
                    return Vec::new();
                };
                peers.shuffle(&mut rand::rng());
                peers.into_iter().map(|peer| peer.0).collect()
            }));
        }
    }

    fn source(&self, peer: Peer, role: Role) -> Arc<Source> {
        let new =
            |peer: &Peer| Arc::new(Source::new(self.swarm.endpoint.clone(), peer.clone(), role));
        lock(&self.sources)
            .entry(peer)
            .or_insert_with_key(new)
            .clone()
    }
}

/// The sources of one file. Dropping this stops them.
#[derive(Default)]
struct Pulls {
    tasks: JoinSet<(Peer, Result<(), Failure>)>,
    active: HashMap<Peer, Role>,
    not_before: HashMap<Peer, Instant>,
    last_failure: Option<String>,
}

impl Pulls {
    /// Starts to pull, unless the source is in use, has failed recently or is one too many.
    fn start(
        &mut self,
        source: Arc<Source>,
        download: &Arc<Download>,
        session: Option<Connection>,
    ) {
        let peer = source.peer.clone();
        let agents = self.active.values().filter(|role| **role == Role::Agent);
        let is_surplus = source.role == Role::Agent && agents.count() >= AGENTS;
        let has_failed = self
            .not_before
            .get(&peer)
            .is_some_and(|when| *when > Instant::now());
        if is_surplus || has_failed || self.active.contains_key(&peer) {
            return;
        }
        self.active.insert(peer.clone(), source.role);
        let download = download.clone();
        let pull = async move { (peer, source.pull(&download, session).await) };
        self.tasks
            .spawn_on(tasks::job("piece-download", pull), bulk::runtime());
    }

    fn ended(&mut self, peer: Peer, result: Result<(), Failure>) {
        let role = self.active.remove(&peer);
        let Err(failure) = result else {
            return;
        };
        let pause = match failure {
            Failure::Missing => AFTER_MISSING,
            Failure::Damaged => AFTER_DAMAGE,
            Failure::Lost(_) if role == Some(Role::Controller) => SEARCH_MOST,
            Failure::Lost(_) => REDIAL,
        };
        log::debug!(source:% = peer.node, failure:%; "a source of a model file failed");
        self.last_failure = Some(format!("{}: {failure}", peer.node));
        self.not_before.insert(peer, Instant::now() + pause);
    }
}

fn peer_of(session: &Connection) -> Peer {
    Peer {
        node: session.peer().node.clone(),
        address: session.remote_addr(),
    }
}

/// Waits for a list for as long as the controller makes progress. `None` if it lacks the file.
async fn list_from(connection: &Connection, file: &File) -> anyhow::Result<Option<List>> {
    let mut hashed = None;
    loop {
        match ask(connection, &Request::List(file.hash)).await? {
            Answer::List(bytes) => {
                let list = List::new(bytes, file.hash, Layout(file.bytes));
                return list
                    .map(Some)
                    .context("its list of pieces does not fit the file");
            }
            Answer::Hashing(now) => ensure!(
                hashed.replace(now) != Some(now),
                "reading the file has stalled"
            ),
            Answer::Missing => return Ok(None),
            _ => bail!("its answer does not fit the request"),
        }
    }
}
