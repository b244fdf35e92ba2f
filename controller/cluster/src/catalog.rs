//! The model catalog: keeps every registered model's files on this controller, and its tokenizer (with the chat
//! template) ready in memory.
//!
//! Any controller can receive a request for any model, and agents fetch files from whichever controller they reach, so
//! every controller has the same files. Missing files come from the other controllers, or else from the other site;
//! weights cross that link only if they are deployed here, or after those, as a deployment's previous revision.
//! Tokenizers have a fetch queue of their own, so that requests do not wait for another model's gigabytes of weights.
//! The files of removed models are deleted (`sweep`).
//!
//! With an object store, controllers copy only tokenizers from each other. Whoever has the weights moves them to that
//! store.

mod fetch_queue;
pub mod sweep;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use izar_common::blob;
use izar_common::id::{Hash, NodeId, NodeRole};
use izar_common::manifest::{ManifestFileEntry, ModelManifest};
use izar_common::quic::{self, ConnectionProfile, QuicEndpoint};
use izar_common::tasks::{self, spawn_blocking};
use izar_state::ReplicatedConfig;
use izar_text::{ModelTokenizer, TokenizerBundle};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::sites::PartnerSiteLink;
use fetch_queue::{ModelFetchQueue, NextModelFetchAction};

/// Failed attempts at a file before a warning is logged. They take about a second and a half, in
/// which a peer may be starting.
const MODEL_FETCH_FAILURES_BEFORE_WARNING: u32 = 3;

/// Whether one part of a model is on this controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ModelPartFetchStatus {
    /// It is still being fetched or read.
    Missing,
    Here,
    /// The last attempt failed. There will be another one, unless the file itself is unusable.
    Failed(String),
}

/// The parts of a model on this controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LocalModelStatus {
    /// Whether this controller can encode prompts for it.
    pub text: ModelPartFetchStatus,
    /// Whether agents can fetch the model's files from this controller.
    pub files: ModelPartFetchStatus,
}

/// A handle to the catalog. Cheap to clone.
#[derive(Clone)]
pub struct ModelCatalog(Arc<ModelCatalogShared>);

struct ModelCatalogShared {
    store: blob::BlobStore,
    endpoint: Arc<QuicEndpoint>,
    /// Returns the other controllers, which may change.
    peers: Box<dyn Fn() -> Vec<(NodeId, SocketAddr)> + Send + Sync>,
    partner: Option<PartnerSiteLink>,
    tokenizers: RwLock<HashMap<Hash, Arc<ModelTokenizer>>>,
    /// The status of each part. Only the task that fetches the part changes it.
    tokenizer_statuses: ModelPartStatusMap,
    file_statuses: ModelPartStatusMap,
}

type ModelPartStatusMap = RwLock<BTreeMap<Hash, ModelPartFetchStatus>>;

impl fmt::Debug for ModelCatalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelCatalog")
            .field("model_statuses", &self.model_statuses())
            .finish_non_exhaustive()
    }
}

/// The part of the models that a fetch queue is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelFetchQueueKind {
    Tokenizer,
    Files,
}

/// Why a file is missing or unusable.
enum ModelFileError {
    /// Another attempt may succeed.
    Unavailable(String),
    /// The file has the registered content, but cannot be used.
    Unusable(String),
}

impl ModelCatalog {
    /// Starts to follow the configuration. The tasks end when `stop` is cancelled; a later start continues their
    /// downloads.
    pub fn start(
        config: watch::Receiver<Arc<ReplicatedConfig>>,
        store: blob::BlobStore,
        endpoint: Arc<QuicEndpoint>,
        peers: impl Fn() -> Vec<(NodeId, SocketAddr)> + Send + Sync + 'static,
        partner: Option<PartnerSiteLink>,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let tokenizers = RwLock::default();
        let (tokenizer_statuses, file_statuses) = Default::default();
        let catalog = Self(Arc::new(ModelCatalogShared {
            store,
            endpoint,
            peers: Box::new(peers),
            partner,
            tokenizers,
            tokenizer_statuses,
            file_statuses,
        }));
        for kind in [ModelFetchQueueKind::Tokenizer, ModelFetchQueueKind::Files] {
            let catalog = catalog.clone();
            let config = config.clone();
            let stop = stop.clone();
            tasks.spawn(stop.run_until_cancelled_owned(tasks::restarting(
                "catalog",
                (catalog, config),
                move |(catalog, config)| catalog.run(kind, config),
            )));
        }
        catalog
    }

    /// The tokenizer of a model revision, once it is loaded.
    pub fn tokenizer(&self, revision: &Hash) -> Option<Arc<ModelTokenizer>> {
        self.0
            .tokenizers
            .read()
            .expect("no panic while texts are held")
            .get(revision)
            .cloned()
    }

    /// Whether the tokenizer of a revision is loaded, or why not. A loaded tokenizer outlasts the loss of its file.
    pub fn tokenizer_status(&self, revision: &Hash) -> ModelPartFetchStatus {
        if self.tokenizer(revision).is_some() {
            return ModelPartFetchStatus::Here;
        }
        let statuses = self
            .0
            .tokenizer_statuses
            .read()
            .expect("no panic while parts are held");
        statuses
            .get(revision)
            .cloned()
            .unwrap_or(ModelPartFetchStatus::Missing)
    }

    /// What this controller has of each registered model, for operators.
    pub fn model_statuses(&self) -> BTreeMap<Hash, LocalModelStatus> {
        let files = self
            .statuses(ModelFetchQueueKind::Files)
            .read()
            .expect("no panic while parts are held")
            .clone();
        let tokenizer_statuses = self
            .statuses(ModelFetchQueueKind::Tokenizer)
            .read()
            .expect("no panic while parts are held");
        let model_status = |(revision, tokenizer): (&Hash, &ModelPartFetchStatus)| {
            let files = files
                .get(revision)
                .cloned()
                .unwrap_or(ModelPartFetchStatus::Missing);
            (
                *revision,
                LocalModelStatus {
                    text: tokenizer.clone(),
                    files,
                },
            )
        };
        tokenizer_statuses.iter().map(model_status).collect()
    }
    fn statuses(&self, kind: ModelFetchQueueKind) -> &ModelPartStatusMap {
        match kind {
            ModelFetchQueueKind::Tokenizer => &self.0.tokenizer_statuses,
            ModelFetchQueueKind::Files => &self.0.file_statuses,
        }
    }

    /// Fetches one file after the other, until the configuration's sender is gone.
    async fn run(
        self,
        kind: ModelFetchQueueKind,
        mut config: watch::Receiver<Arc<ReplicatedConfig>>,
    ) {
        let mut queue = ModelFetchQueue::default();
        let mut losses = self.0.store.subscribe_losses();
        loop {
            let current = config.borrow_and_update().clone();
            self.sync_models(kind, &current, &mut queue);
            match queue.next_action(Instant::now()) {
                NextModelFetchAction::Fetch { revision, file } => {
                    let deployed = deployed_revisions(&current);
                    let is_urgent =
                        kind == ModelFetchQueueKind::Tokenizer || deployed.contains(&revision);
                    let is_previous = !is_urgent
                        && !deployed.iter().any(|other| queue.is_under_way(other))
                        && self.is_previous_revision(&current, revision);
                    let is_needed = is_urgent || is_previous;
                    // A copy can take hours, and must not hold up a new deployment. It continues later.
                    let is_overtaken =
                        |new: &Arc<ReplicatedConfig>| !deployed_revisions(new).is_subset(&deployed);
                    tokio::select! {
                        () = self.fetch_next_file(kind, &mut queue, revision, &file, is_needed) => {}
                        true = async { config.wait_for(is_overtaken).await.is_ok() }, if is_previous => {}
                    }
                }
                NextModelFetchAction::WaitUntil(when) => {
                    tokio::select! {
                        changed = config.changed() => if changed.is_err() { return },
                        () = tokio::time::sleep_until(when) => {}
                        Ok(loss) = losses.recv() => self.requeue_lost_file(kind, &current, &mut queue, loss),
                    }
                }
                NextModelFetchAction::Idle => {
                    tokio::select! {
                        changed = config.changed() => if changed.is_err() { return },
                        loss = losses.recv() => if let Ok(loss) = loss {
                            self.requeue_lost_file(kind, &current, &mut queue, loss);
                        },
                    }
                }
            }
        }
    }

    fn is_previous_revision(&self, config: &ReplicatedConfig, revision: Hash) -> bool {
        let partner = self.0.partner.as_ref();
        partner.is_some_and(|link| link.previous_revisions(config).contains(&revision))
    }

    /// Adds newly registered models and drops removed ones.
    fn sync_models(
        &self,
        kind: ModelFetchQueueKind,
        config: &ReplicatedConfig,
        queue: &mut ModelFetchQueue,
    ) {
        let files = config.models.iter().map(|(revision, model)| match kind {
            ModelFetchQueueKind::Tokenizer => (*revision, vec![model.manifest.text.clone()]),
            ModelFetchQueueKind::Files => (*revision, model.manifest.files.clone()),
        });
        if !queue.sync_models(files.collect()) {
            return;
        }
        if kind == ModelFetchQueueKind::Tokenizer {
            let mut tokenizers = self
                .0
                .tokenizers
                .write()
                .expect("no panic while texts are held");
            tokenizers.retain(|revision, _| config.models.contains_key(revision));
        }
        let mut statuses = self
            .statuses(kind)
            .write()
            .expect("no panic while parts are held");
        statuses.retain(|revision, _| config.models.contains_key(revision));
        for revision in config.models.keys() {
            statuses
                .entry(*revision)
                .or_insert(ModelPartFetchStatus::Missing);
        }
        for revision in queue.complete_models() {
            statuses.insert(revision, ModelPartFetchStatus::Here);
        }
    }

    /// Queues a lost file for every model that has it.
    fn requeue_lost_file(
        &self,
        kind: ModelFetchQueueKind,
        config: &ReplicatedConfig,
        queue: &mut ModelFetchQueue,
        loss: blob::DamagedOrMissingBlob,
    ) {
        let (blob::DamagedOrMissingBlob::Damaged(hash) | blob::DamagedOrMissingBlob::Missing(hash)) =
            loss;
        for (revision, model) in &config.models {
            let files = match kind {
                ModelFetchQueueKind::Tokenizer => std::slice::from_ref(&model.manifest.text),
                ModelFetchQueueKind::Files => &model.manifest.files[..],
            };
            if let Some(file) = files.iter().find(|file| file.hash == hash)
                && queue.requeue(revision, file)
            {
                self.set_status(kind, *revision, ModelPartFetchStatus::Missing);
            }
        }
    }

    /// Whether such files go to the object store.
    fn uses_object_store(&self, kind: ModelFetchQueueKind) -> bool {
        kind == ModelFetchQueueKind::Files && self.0.store.moves_files_to_remote()
    }

    fn set_status(&self, kind: ModelFetchQueueKind, revision: Hash, status: ModelPartFetchStatus) {
        self.statuses(kind)
            .write()
            .expect("no panic while parts are held")
            .insert(revision, status);
    }

    async fn fetch_next_file(
        &self,
        kind: ModelFetchQueueKind,
        queue: &mut ModelFetchQueue,
        revision: Hash,
        file: &ManifestFileEntry,
        is_needed: bool,
    ) {
        let result = match self.ensure_stored(kind, file, is_needed).await {
            Ok(()) if kind == ModelFetchQueueKind::Tokenizer => {
                self.load_tokenizer(revision, file).await
            }
            other => other,
        };
        match result {
            Ok(()) => {
                if queue.record_success(&revision) {
                    self.set_status(kind, revision, ModelPartFetchStatus::Here);
                    log::debug!(revision:%, file = file.name; "a model part is complete");
                }
            }
            Err(ModelFileError::Unavailable(reason)) => {
                // With two sites, other controllers wait for the leader's copy, however long it takes.
                let is_expected =
                    self.uses_object_store(kind)
                        || self.0.partner.as_ref().is_some_and(|partner_link| {
                            !is_needed || !partner_link.may_fetch_files()
                        });
                if queue.record_failure(&revision, Instant::now())
                    == MODEL_FETCH_FAILURES_BEFORE_WARNING
                    && !is_expected
                {
                    log::warn!(revision:%, file = file.name, reason; "model file cannot be fetched yet");
                }
                self.set_status(kind, revision, ModelPartFetchStatus::Failed(reason));
            }
            Err(ModelFileError::Unusable(reason)) => {
                queue.give_up(&revision);
                log::error!(revision:%, file = file.name, reason; "model text is unusable");
                self.set_status(kind, revision, ModelPartFetchStatus::Failed(reason));
            }
        }
    }

    /// Makes sure that a file is in the store, asking one peer after the other for it.
    async fn ensure_stored(
        &self,
        kind: ModelFetchQueueKind,
        file: &ManifestFileEntry,
        is_needed: bool,
    ) -> Result<(), ModelFileError> {
        let _sweep_guard = self.0.store.block_sweeps().await;
        if self.0.store.has(&file.hash) || self.0.store.is_remote(&file.hash) {
            return Ok(());
        }
        let mut reasons = Vec::new();
        let uses_object_store = self.uses_object_store(kind);
        if uses_object_store {
            reasons.push("it is not in the object store yet".to_owned());
        }
        for (node, address) in (self.0.peers)().iter().filter(|_| !uses_object_store) {
            match self.fetch_from(node, *address, file).await {
                Ok(()) => return Ok(()),
                Err(reason) => reasons.push(format!("{node}: {reason}")),
            }
        }
        if let Some(partner_link) = &self.0.partner
            && is_needed
            && partner_link.may_fetch_files()
        {
            match partner_link.fetch_model_file(file).await {
                Ok(()) => return Ok(()),
                Err(failure) => reasons.push(failure.to_string()),
            }
        }
        let no_peers = "there is no other controller to fetch it from".to_owned();
        Err(ModelFileError::Unavailable(if reasons.is_empty() {
            no_peers
        } else {
            reasons.join("; ")
        }))
    }

    async fn fetch_from(
        &self,
        node: &NodeId,
        address: SocketAddr,
        file: &ManifestFileEntry,
    ) -> Result<(), String> {
        let profile = if izar_spread::is_sent_in_pieces(file.bytes) {
            ConnectionProfile::Bulk
        } else {
            ConnectionProfile::Requests
        };
        let connecting =
            self.0
                .endpoint
                .connect(address, NodeRole::Controller, Some(node), profile);
        let connection: quic::PeerConnection = connecting.await.map_err(|e| e.to_string())?;
        let result = blob::fetch(&connection, file, &self.0.store, |_| ()).await;
        connection.close("done");
        result.map_err(|e| e.to_string())
    }

    /// Reads a tokenizer bundle from the store, and keeps the tokenizer in memory.
    async fn load_tokenizer(
        &self,
        revision: Hash,
        file: &ManifestFileEntry,
    ) -> Result<(), ModelFileError> {
        let path = self.0.store.path(&file.hash);
        match self.0.store.verify(file.hash, Duration::MAX).await {
            Ok(true) => {}
            Ok(false) => {
                return Err(ModelFileError::Unavailable(format!(
                    "{} is damaged",
                    path.display()
                )));
            }
            Err(error) => {
                return Err(ModelFileError::Unavailable(format!(
                    "cannot read it: {error}"
                )));
            }
        }
        let work = move || -> Result<ModelTokenizer, ModelFileError> {
            let json = std::fs::read(path)
                .map_err(|e| ModelFileError::Unavailable(format!("cannot read it: {e}")))?;
            let bundle: TokenizerBundle = serde_json::from_slice(&json)
                .map_err(|e| ModelFileError::Unusable(e.to_string()))?;
            ModelTokenizer::new(&bundle).map_err(|e| ModelFileError::Unusable(e.to_string()))
        };
        let loaded = spawn_blocking(work).await;
        let tokenizer =
            loaded.map_err(|e| ModelFileError::Unusable(format!("reading it failed: {e}")))??;
        self.0
            .tokenizers
            .write()
            .expect("no panic while texts are held")
            .insert(revision, Arc::new(tokenizer));
        Ok(())
    }
}

/// Whether a controller has a whole model, on its disk or in the object store. Blocks on disk I/O.
pub fn has_all_files(store: &blob::BlobStore, manifest: &ModelManifest) -> bool {
    let mut files = manifest.all_files();
    files.all(|file| store.has(&file.hash) || store.is_remote(&file.hash))
}

/// The revisions that this site's deployments run, or would run if their last change had started.
fn deployed_revisions(config: &ReplicatedConfig) -> BTreeSet<Hash> {
    let running = config.deployments.values();
    let deployments = running.chain(config.reverted_deployments.values());
    deployments.flat_map(|one| one.revisions()).collect()
}

#[cfg(test)]
mod tests;
