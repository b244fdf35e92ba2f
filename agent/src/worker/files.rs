//! A model's files on this server: fetched by hash from controllers and other agents, then kept. The key of
//! encrypted files is fetched, too, but never stored.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use izar_common::blob::{self, FetchError, Loss, Store};
use izar_common::id::Hash;
use izar_common::manifest::{File, Kind, Manifest};
use izar_common::quic::Connection;
use izar_common::seal::DataKey;
use izar_common::wire::agent::{KeyReply, KeyRequest};
use izar_common::wire::handshake::Open;
use izar_common::wire::level;
use izar_spread::{Fetcher, Swarm, is_spread};
use tokio::sync::Semaphore;

/// How many files an agent fetches whole at once. They share a connection with answers.
const WHOLE_AT_ONCE: usize = 1;
/// How many files of a model are requested at once. Controllers hash the later ones while the first
/// ones arrive.
const REQUESTED_AT_ONCE: usize = 6;
/// How many files of a model are hashed at once, each on a thread: enough for a fast disk.
const CHECKED_AT_ONCE: usize = 8;
/// A model up to this size is hashed at every load, which takes about a second. Of a larger one, only
/// the files are hashed that this agent has not checked yet, or that have changed since.
const ALWAYS_HASHED_BYTES: u64 = 1 << 30;
/// The pause before a file that no controller has is requested again.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// How long a controller may take to send a model's key: longer than it waits for its KMS.
const KEY_WITHIN: Duration = Duration::from_secs(10);

/// The controllers with an open session, from which files can be fetched.
#[derive(Clone)]
pub struct Sources {
    connections: Arc<Mutex<BTreeMap<SocketAddr, Connection>>>,
    turn: Arc<Semaphore>,
    /// Without it, every file comes whole from one controller.
    swarm: Option<Arc<Swarm>>,
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            connections: Arc::default(),
            turn: Arc::new(Semaphore::new(WHOLE_AT_ONCE)),
            swarm: None,
        }
    }
}

/// The paths of a model's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// In the manifest's order.
    pub model: Vec<PathBuf>,
    /// The text bundle; `None` for the echo model, whose vocabulary is built in.
    pub text: Option<PathBuf>,
}

/// Why a model's files could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no controller is connected")]
    NoController,
    #[error(
        "waiting for a controller to have {file}; if izar models list shows no progress, import it again"
    )]
    Missing { file: String },
    #[error("fetching {file}: {source}")]
    Fetch { file: String, source: FetchError },
    #[error("fetching {file}: {source}")]
    Spread {
        file: String,
        source: izar_spread::Error,
    },
    #[error("no controller can provide the model's key: {0}")]
    Key(String),
    #[error("{0}")]
    Room(std::io::Error),
    #[error("cannot check {}: {source}", path.display())]
    Check {
        path: PathBuf,
        source: std::io::Error,
    },
}

/// Fails before the first byte, rather than hours later at the last file.
async fn check_room(files: &[&File], store: &Store) -> Result<(), Error> {
    let sizes: BTreeMap<Hash, u64> = files.iter().map(|file| (file.hash, file.bytes)).collect();
    let store = store.clone();
    let check = move || {
        let missing = |(hash, bytes): (Hash, u64)| bytes.saturating_sub(store.allocated(&hash));
        store.check_room(sizes.into_iter().map(missing).sum())
    };
    izar_common::tasks::blocking(check)
        .await
        .map_err(Error::Room)
}

/// Returns the reason to stop a worker, once a file of its models is found to be damaged.
pub async fn damaged(manifests: &[&Manifest], store: &Store) -> String {
    let files: Vec<_> = manifests
        .iter()
        .flat_map(|model| model.all_files())
        .collect();
    let mut losses = store.losses();
    loop {
        if let Ok(Loss::Damaged(hash)) = losses.recv().await
            && let Some(file) = files.iter().find(|file| file.hash == hash)
        {
            return format!("{} is damaged", file.name);
        }
    }
}

impl Sources {
    pub fn new(swarm: Arc<Swarm>) -> Self {
        Self {
            swarm: Some(swarm),
            ..Self::default()
        }
    }

    /// Notes the files that a controller allows this agent to pass on.
    pub fn allow(&self, session: &Connection, files: &[u64]) {
        if let Some(swarm) = &self.swarm {
            swarm.allow(session, files);
        }
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, Connection>> {
        self.connections
            .lock()
            .expect("no panic while the lock is held")
    }
    pub fn add(&self, controller: SocketAddr, connection: Connection) {
        if let Some(swarm) = &self.swarm {
            swarm.join(&connection);
        }
        self.connections().insert(controller, connection);
    }
    pub fn remove(&self, controller: SocketAddr) {
        self.connections().remove(&controller);
    }

    /// Fetches the files of a model that are missing or damaged here, and returns the paths of all.
    ///
    /// Reports progress as text. If the future is dropped, files fetched so far are kept.
    pub async fn fetch(
        &self,
        manifest: &Manifest,
        store: &Store,
        progress: impl Fn(String) + Sync,
    ) -> Result<Files, Error> {
        let _hold = store.hold().await;
        progress("checking the model's files".into());
        check(manifest, store).await?;
        let text = Some(&manifest.text).filter(|_| !matches!(manifest.kind, Kind::Echo { .. }));
        let mut missing: Vec<_> = manifest.files.iter().chain(text).collect();
        missing.retain(|file| !store.has(&file.hash));
        check_room(&missing, store).await?;
        self.fetch_all(&missing, store, &progress).await?;
        let model = manifest
            .files
            .iter()
            .map(|file| store.path(&file.hash))
            .collect();
        Ok(Files {
            model,
            text: text.map(|file| store.path(&file.hash)),
        })
    }

    /// Asks one controller after the other for the key of an encrypted model.
    pub async fn key(&self, revision: Hash) -> Result<DataKey, Error> {
        let ask = async |connection: &Connection| -> anyhow::Result<DataKey> {
            let (mut tx, mut rx) = connection.open_bi(Open::ModelKey).await?;
            tx.send(&KeyRequest { revision }).await?;
            let KeyReply(reply) = rx.next().await?.context("the controller did not reply")?;
            reply.map_err(anyhow::Error::msg)
        };
        let connections: Vec<_> = self.connections().values().cloned().collect();
        let mut failed = Error::NoController;
        for connection in connections {
            failed = Error::Key(
                match tokio::time::timeout(KEY_WITHIN, ask(&connection)).await {
                    Ok(Ok(key)) => return Ok(key),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "the controller did not reply in time".to_owned(),
                },
            );
        }
        Err(failed)
    }

    async fn fetch_all(
        &self,
        files: &[&File],
        store: &Store,
        report: &(dyn Fn(String) + Sync),
    ) -> Result<(), Error> {
        let fetcher = &self.swarm.clone().map(Fetcher::new);
        let requested = &Semaphore::new(REQUESTED_AT_ONCE);
        let progress = &Progress::new(files, report);
        let fetches = (0..files.len()).map(|index| async move {
            let _request = requested.acquire().await;
            let file = files[index];
            let on_bytes = |bytes| progress.note(index, bytes);
            on_bytes(0);
            while let Err(error) = self
                .fetch_one(fetcher.as_ref(), file, store, &on_bytes)
                .await
            {
                // The controllers may still be fetching it from the other site, which can take hours.
                let Error::Missing { .. } = error else {
                    return Err(error);
                };
                report(error.to_string());
                tokio::time::sleep(ASK_AGAIN).await;
            }
            on_bytes(file.bytes);
            Ok(())
        });
        // Unlike `try_join_all`, this reports a failure at once, however many files there are.
        fetches
            .collect::<FuturesUnordered<_>>()
            .try_collect::<()>()
            .await
    }

    async fn fetch_one(
        &self,
        fetcher: Option<&Fetcher>,
        file: &File,
        store: &Store,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), Error> {
        let mut connections: Vec<_> = self.connections().values().cloned().collect();
        if connections.is_empty() {
            return Err(Error::NoController);
        }
        let name = || file.name.clone();
        let mut failed = Error::Missing { file: name() };
        if let Some(fetcher) = fetcher.filter(|_| is_spread(file.bytes)) {
            match fetcher.fetch(file, progress).await {
                Ok(_) => return Ok(()),
                Err(izar_spread::Error::Missing) => {}
                Err(source) => {
                    failed = Error::Spread {
                        file: name(),
                        source,
                    }
                }
            }
            // Controllers of version 0.1.0 send only whole files.
            connections.retain(|connection| connection.level() < level::SECOND);
        }

        let _turn = self
            .turn
            .acquire()
            .await
            .expect("the semaphore is never closed");
        for connection in &connections {
            match blob::fetch(connection, file, store, progress).await {
                Ok(()) => return Ok(()),
                Err(FetchError::Missing { .. }) => {}
                Err(source) => {
                    failed = Error::Fetch {
                        file: name(),
                        source,
                    }
                }
            }
        }
        Err(failed)
    }
}

/// Adds up the bytes of several files, and reports each new percentage.
struct Progress<'a> {
    bytes: Vec<AtomicU64>,
    total: u64,
    percent: AtomicU64,
    report: &'a (dyn Fn(String) + Sync),
}

impl<'a> Progress<'a> {
    fn new(files: &[&File], report: &'a (dyn Fn(String) + Sync)) -> Self {
        Self {
            bytes: files.iter().map(|_| AtomicU64::new(0)).collect(),
            total: files.iter().map(|file| file.bytes).sum(),
            percent: AtomicU64::new(u64::MAX),
            report,
        }
    }

    fn note(&self, index: usize, bytes: u64) {
        self.bytes[index].store(bytes, Relaxed);
        let done: u64 = self.bytes.iter().map(|bytes| bytes.load(Relaxed)).sum();
        let percent = done.saturating_mul(100) / self.total.max(1);
        if self.percent.swap(percent, Relaxed) != percent {
            (self.report)(format!(
                "model files: {percent} % of {} MB",
                self.total.div_ceil(1_000_000)
            ));
        }
    }
}

/// Sets the damaged files of a model aside, so that they count as missing.
async fn check(manifest: &Manifest, store: &Store) -> Result<(), Error> {
    let bytes: u64 = manifest.all_files().map(|file| file.bytes).sum();
    let max_age = if bytes <= ALWAYS_HASHED_BYTES {
        Duration::ZERO
    } else {
        Duration::MAX
    };
    let threads = &Semaphore::new(CHECKED_AT_ONCE);
    let hashes: Vec<Hash> = manifest.all_files().map(|file| file.hash).collect();
    let checks = hashes.into_iter().map(|hash| async move {
        let _thread = threads.acquire().await;
        store
            .verify(hash, max_age)
            .await
            .map_err(|source| Error::Check {
                path: store.path(&hash),
                source,
            })
    });
    try_join_all(checks).await.map(drop)
}
