//! A model's files on this server: fetched by hash from controllers and other agents, then kept. The key of
//! encrypted files is fetched, too, but never stored. A worker keeps the result of calibrating beside them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use izar_common::blob::{self, BlobFetchError, BlobStore, DamagedOrMissingBlob};
use izar_common::id::Hash;
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::quic::PeerConnection;
use izar_common::seal::DataKey;
use izar_common::wire::agent::{ModelKeyRequest, ModelKeyResponse};
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::worker::CalibrationFile;
use izar_spread::{AgentSwarm, ModelFileFetcher, is_sent_in_pieces};
use tokio::sync::Semaphore;

/// How many files an agent fetches at once without splitting them into pieces. They share a connection with answers.
const MAX_CONCURRENT_WHOLE_FILE_FETCHES: usize = 1;
/// How many files of a model are requested at once. Controllers hash the later ones while the first
/// ones arrive.
const MAX_CONCURRENT_MODEL_FILE_FETCHES: usize = 6;
/// How many files of a model are hashed at once, each on a thread: enough for a fast disk.
const MAX_CONCURRENT_MODEL_FILE_HASHES: usize = 8;
/// A model up to this size is hashed at every load, which takes about a second. Of a larger one, only
/// the files are hashed that this agent has not checked yet, or that have changed since.
const MAX_ALWAYS_HASHED_MODEL_BYTES: u64 = 1 << 30;
/// The backoff before a file that no controller has is requested again.
const MISSING_FILE_RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// How long a controller may take to send a model's key: longer than it waits for its KMS.
const MODEL_KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// The controllers with an open session, from which files can be fetched.
#[derive(Clone)]
pub struct ModelFileSources {
    connections: Arc<Mutex<BTreeMap<SocketAddr, PeerConnection>>>,
    whole_fetch_permits: Arc<Semaphore>,
    /// Without it, every file comes whole from one controller.
    swarm: Option<Arc<AgentSwarm>>,
}

impl Default for ModelFileSources {
    fn default() -> Self {
        Self {
            connections: Arc::default(),
            whole_fetch_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_WHOLE_FILE_FETCHES)),
            swarm: None,
        }
    }
}

/// The paths of a model's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelFilePaths {
    /// In the manifest's order.
    pub model: Vec<PathBuf>,
    /// `None` for the echo model, whose vocabulary is built in.
    pub tokenizer_bundle: Option<PathBuf>,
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
    Fetch {
        file: String,
        source: BlobFetchError,
    },
    #[error("fetching {file}: {source}")]
    PieceFetch {
        file: String,
        source: izar_spread::Error,
    },
    #[error("no controller can provide the model's key: {0}")]
    Key(String),
    #[error("{0}")]
    NoSpace(std::io::Error),
    #[error("cannot check {}: {source}", path.display())]
    Check {
        path: PathBuf,
        source: std::io::Error,
    },
}

/// Checks the free disk space, so that a fetch fails before the first byte, rather than hours later at the last file.
async fn check_free_space(files: &[&ManifestFileEntry], store: &BlobStore) -> Result<(), Error> {
    let sizes: BTreeMap<Hash, u64> = files.iter().map(|file| (file.hash, file.bytes)).collect();
    let store = store.clone();
    let check = move || {
        let missing =
            |(hash, bytes): (Hash, u64)| bytes.saturating_sub(store.allocated_bytes(&hash));
        store.check_free_space(sizes.into_iter().map(missing).sum())
    };
    izar_common::tasks::blocking(check)
        .await
        .map_err(Error::NoSpace)
}

/// Where a worker keeps the calibration of a revision. It is derived from the largest file, which holds weights, so
/// it is removed with them.
pub async fn calibration_file(manifest: &ModelManifest, store: &BlobStore) -> CalibrationFile {
    let largest = manifest.files.iter().max_by_key(|file| file.bytes);
    let source = largest.unwrap_or(&manifest.text).hash;
    let path = store.derived_path(&source, &format!("calibration-{}", manifest.revision()));
    let store = store.clone();
    let spare_bytes = izar_common::tasks::blocking(move || store.spare_bytes()).await;
    CalibrationFile { path, spare_bytes }
}

/// Returns the reason to stop a worker, once a file of its models is found to be damaged.
pub async fn until_damaged(manifests: &[&ModelManifest], store: &BlobStore) -> String {
    let files: Vec<_> = manifests
        .iter()
        .flat_map(|model| model.all_files())
        .collect();
    let mut losses = store.subscribe_losses();
    loop {
        if let Ok(DamagedOrMissingBlob::Damaged(hash)) = losses.recv().await
            && let Some(file) = files.iter().find(|file| file.hash == hash)
        {
            return format!("{} is damaged", file.name);
        }
    }
}

impl ModelFileSources {
    pub fn new(swarm: Arc<AgentSwarm>) -> Self {
        Self {
            swarm: Some(swarm),
            ..Self::default()
        }
    }

    /// Notes the files that a controller allows this agent to pass on.
    pub fn allow_sharing(&self, session: &PeerConnection, files: &[u64]) {
        if let Some(swarm) = &self.swarm {
            swarm.allow_sharing(session, files);
        }
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, PeerConnection>> {
        self.connections
            .lock()
            .expect("no panic while the lock is held")
    }
    pub fn add_controller(&self, controller: SocketAddr, connection: PeerConnection) {
        if let Some(swarm) = &self.swarm {
            swarm.add_controller(&connection);
        }
        self.connections().insert(controller, connection);
    }
    pub fn remove_controller(&self, controller: SocketAddr) {
        self.connections().remove(&controller);
    }

    /// Fetches the files of a model that are missing or damaged here, and returns the paths of all.
    ///
    /// Reports progress as text. If the future is dropped, files fetched so far are kept.
    pub async fn fetch(
        &self,
        manifest: &ModelManifest,
        store: &BlobStore,
        progress: impl Fn(String) + Sync,
    ) -> Result<ModelFilePaths, Error> {
        let _sweep_blocker = store.block_sweeps().await;
        progress("checking the model's files".into());
        verify_files(manifest, store).await?;
        let tokenizer_bundle =
            (!matches!(manifest.kind, ModelFormat::Echo { .. })).then_some(&manifest.text);
        let mut missing: Vec<_> = manifest.files.iter().chain(tokenizer_bundle).collect();
        missing.retain(|file| !store.has(&file.hash));
        check_free_space(&missing, store).await?;
        self.fetch_all(&missing, store, &progress).await?;
        let model = manifest
            .files
            .iter()
            .map(|file| store.path(&file.hash))
            .collect();
        Ok(ModelFilePaths {
            model,
            tokenizer_bundle: tokenizer_bundle.map(|file| store.path(&file.hash)),
        })
    }

    /// Asks one controller after the other for the key of an encrypted model.
    pub async fn fetch_key(&self, revision: Hash) -> Result<DataKey, Error> {
        let request_key = async |connection: &PeerConnection| -> anyhow::Result<DataKey> {
            let (mut tx, mut rx) = connection.open_bi(StreamKind::ModelKey).await?;
            tx.send(&ModelKeyRequest { revision }).await?;
            let ModelKeyResponse(reply) =
                rx.next().await?.context("the controller did not reply")?;
            reply.map_err(anyhow::Error::msg)
        };
        let connections: Vec<_> = self.connections().values().cloned().collect();
        let mut last_error = Error::NoController;
        for connection in connections {
            last_error = Error::Key(
                match tokio::time::timeout(MODEL_KEY_TIMEOUT, request_key(&connection)).await {
                    Ok(Ok(key)) => return Ok(key),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "the controller did not reply in time".to_owned(),
                },
            );
        }
        Err(last_error)
    }

    async fn fetch_all(
        &self,
        files: &[&ManifestFileEntry],
        store: &BlobStore,
        report: &(dyn Fn(String) + Sync),
    ) -> Result<(), Error> {
        let fetcher = &self.swarm.clone().map(ModelFileFetcher::new);
        let request_permits = &Semaphore::new(MAX_CONCURRENT_MODEL_FILE_FETCHES);
        let progress = &FetchProgress::new(files, report);
        let fetches = (0..files.len()).map(|index| async move {
            let _permit = request_permits.acquire().await;
            let file = files[index];
            let on_bytes = |bytes| progress.update(index, bytes);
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
                tokio::time::sleep(MISSING_FILE_RETRY_BACKOFF).await;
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
        fetcher: Option<&ModelFileFetcher>,
        file: &ManifestFileEntry,
        store: &BlobStore,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), Error> {
        let connections: Vec<_> = self.connections().values().cloned().collect();
        if connections.is_empty() {
            return Err(Error::NoController);
        }
        let name = || file.name.clone();
        if let Some(fetcher) = fetcher.filter(|_| is_sent_in_pieces(file.bytes)) {
            return match fetcher.fetch(file, progress).await {
                Ok(_) => Ok(()),
                Err(izar_spread::Error::Missing) => Err(Error::Missing { file: name() }),
                Err(source) => Err(Error::PieceFetch {
                    file: name(),
                    source,
                }),
            };
        }

        let _permit = self
            .whole_fetch_permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let mut last_error = Error::Missing { file: name() };
        for connection in &connections {
            match blob::fetch(connection, file, store, progress).await {
                Ok(()) => return Ok(()),
                Err(BlobFetchError::Missing { .. }) => {}
                Err(source) => {
                    last_error = Error::Fetch {
                        file: name(),
                        source,
                    }
                }
            }
        }
        Err(last_error)
    }
}

/// Adds up the bytes of several files, and reports each new percentage.
struct FetchProgress<'a> {
    bytes_per_file: Vec<AtomicU64>,
    total_bytes: u64,
    last_percent: AtomicU64,
    report: &'a (dyn Fn(String) + Sync),
}

impl<'a> FetchProgress<'a> {
    fn new(files: &[&ManifestFileEntry], report: &'a (dyn Fn(String) + Sync)) -> Self {
        Self {
            bytes_per_file: files.iter().map(|_| AtomicU64::new(0)).collect(),
            total_bytes: files.iter().map(|file| file.bytes).sum(),
            last_percent: AtomicU64::new(u64::MAX),
            report,
        }
    }

    fn update(&self, index: usize, bytes: u64) {
        self.bytes_per_file[index].store(bytes, Relaxed);
        let done: u64 = self
            .bytes_per_file
            .iter()
            .map(|bytes| bytes.load(Relaxed))
            .sum();
        let percent = done.saturating_mul(100) / self.total_bytes.max(1);
        if self.last_percent.swap(percent, Relaxed) != percent {
            (self.report)(format!(
                "model files: {percent} % of {} MB",
                self.total_bytes.div_ceil(1_000_000)
            ));
        }
    }
}

/// Verifies the hashes of a model's files. Damaged ones are moved away, so that they count as missing.
async fn verify_files(manifest: &ModelManifest, store: &BlobStore) -> Result<(), Error> {
    let bytes: u64 = manifest.all_files().map(|file| file.bytes).sum();
    let max_age = if bytes <= MAX_ALWAYS_HASHED_MODEL_BYTES {
        Duration::ZERO
    } else {
        Duration::MAX
    };
    let thread_permits = &Semaphore::new(MAX_CONCURRENT_MODEL_FILE_HASHES);
    let hashes: Vec<Hash> = manifest.all_files().map(|file| file.hash).collect();
    let checks = hashes.into_iter().map(|hash| async move {
        let _permit = thread_permits.acquire().await;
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
