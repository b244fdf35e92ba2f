//! The catalog: keeps every registered model's files on this controller, and its text (tokenizer
//! and chat template) ready in memory.
//!
//! Any controller can receive a request for any model, and agents fetch files from whichever
//! controller they reach, so every controller has the same files. Missing files come from the other
//! controllers, or else from the other site; weights cross that link only once they are deployed here.
//! Texts are fetched in a lane of their own, so that requests do not wait for another
//! model's gigabytes of weights. The files of removed models are deleted (`sweep`).
//!
//! With an object store, controllers copy only texts from each other. Whoever has the weights moves them there.

mod lane;
pub mod sweep;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use izar_common::blob;
use izar_common::id::{Hash, NodeId, Role};
use izar_common::manifest::File;
use izar_common::quic::{self, Endpoint, Profile};
use izar_common::tasks::{self, spawn_blocking};
use izar_state::Config;
use izar_text::{Bundle, Text};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::sites::Sites;
use lane::{Lane, Next};

/// Failed attempts at a file before a warning is logged. They take about a second and a half, in
/// which a peer may be starting.
const QUIET_FAILURES: u32 = 3;

/// Whether one part of a model is on this controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// It is still being fetched or read.
    Missing,
    Here,
    /// The last attempt failed. There will be another one, unless the file itself is unusable.
    Failed(String),
}

/// The parts of a model on this controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Holding {
    /// Whether this controller can encode prompts for it.
    pub text: Part,
    /// Whether agents can fetch the model's files from this controller.
    pub files: Part,
}

/// A handle to the catalog. Cheap to clone.
#[derive(Clone)]
pub struct Catalog(Arc<Inner>);

struct Inner {
    store: blob::Store,
    endpoint: Arc<Endpoint>,
    /// Returns the other controllers, which may change.
    peers: Box<dyn Fn() -> Vec<(NodeId, SocketAddr)> + Send + Sync>,
    partner: Option<Sites>,
    texts: RwLock<HashMap<Hash, Arc<Text>>>,
    /// The state of each part; only its own lane changes it.
    text_parts: Parts,
    file_parts: Parts,
}

type Parts = RwLock<BTreeMap<Hash, Part>>;

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Catalog")
            .field("holdings", &self.holdings())
            .finish_non_exhaustive()
    }
}

/// The part of the models that a lane fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Texts,
    Files,
}

/// Why a file is missing or unusable.
enum Failure {
    /// Another attempt may succeed.
    Absent(String),
    /// The file has the registered content, but cannot be used.
    Unusable(String),
}

impl Catalog {
    /// Starts to follow the configuration. The tasks stop at `end`; a later start continues their
    /// downloads.
    pub fn start(
        config: watch::Receiver<Arc<Config>>,
        store: blob::Store,
        endpoint: Arc<Endpoint>,
        peers: impl Fn() -> Vec<(NodeId, SocketAddr)> + Send + Sync + 'static,
        partner: Option<Sites>,
        tasks: &TaskTracker,
        end: CancellationToken,
    ) -> Self {
        let texts = RwLock::default();
        let (text_parts, file_parts) = Default::default();
        let catalog = Self(Arc::new(Inner {
            store,
            endpoint,
            peers: Box::new(peers),
            partner,
            texts,
            text_parts,
            file_parts,
        }));
        for kind in [Kind::Texts, Kind::Files] {
            let (catalog, config, end) = (catalog.clone(), config.clone(), end.clone());
            tasks.spawn(end.run_until_cancelled_owned(tasks::restarting(
                "catalog",
                (catalog, config),
                move |(catalog, config)| catalog.run(kind, config),
            )));
        }
        catalog
    }

    /// The text of a model revision, once it is loaded.
    pub fn text(&self, revision: &Hash) -> Option<Arc<Text>> {
        self.0
            .texts
            .read()
            .expect("no panic while texts are held")
            .get(revision)
            .cloned()
    }

    /// Whether the text of a revision is loaded, or why not. A loaded text outlasts the loss of its file.
    pub fn text_part(&self, revision: &Hash) -> Part {
        if self.text(revision).is_some() {
            return Part::Here;
        }
        let parts = self
            .0
            .text_parts
            .read()
            .expect("no panic while parts are held");
        parts.get(revision).cloned().unwrap_or(Part::Missing)
    }

    /// What this controller has of each registered model, for operators.
    pub fn holdings(&self) -> BTreeMap<Hash, Holding> {
        let files = self
            .parts(Kind::Files)
            .read()
            .expect("no panic while parts are held")
            .clone();
        let texts = self
            .parts(Kind::Texts)
            .read()
            .expect("no panic while parts are held");
        let holding = |(revision, text): (&Hash, &Part)| {
            let files = files.get(revision).cloned().unwrap_or(Part::Missing);
            (
                *revision,
                Holding {
                    text: text.clone(),
                    files,
                },
            )
        };
        texts.iter().map(holding).collect()
    }
    fn parts(&self, kind: Kind) -> &Parts {
        match kind {
            Kind::Texts => &self.0.text_parts,
            Kind::Files => &self.0.file_parts,
        }
    }

    /// Fetches one file after the other, until the configuration's sender is gone.
    async fn run(self, kind: Kind, mut config: watch::Receiver<Arc<Config>>) {
        let mut lane = Lane::default();
        let mut losses = self.0.store.losses();
        loop {
            let newest = config.borrow_and_update().clone();
            self.follow(kind, &newest, &mut lane);
            match lane.next(Instant::now()) {
                Next::Fetch { revision, file } => {
                    let is_needed = kind == Kind::Texts
                        || newest
                            .deployments
                            .values()
                            .any(|wanted| wanted.uses(revision));
                    self.bring(kind, &mut lane, revision, &file, is_needed)
                        .await
                }
                Next::WaitUntil(when) => {
                    tokio::select! {
                        changed = config.changed() => if changed.is_err() { return },
                        () = tokio::time::sleep_until(when) => {}
                        Ok(loss) = losses.recv() => self.fetch_again(kind, &newest, &mut lane, loss),
                    }
                }
                Next::Idle => {
                    tokio::select! {
                        changed = config.changed() => if changed.is_err() { return },
                        loss = losses.recv() => if let Ok(loss) = loss {
                            self.fetch_again(kind, &newest, &mut lane, loss);
                        },
                    }
                }
            }
        }
    }

    /// Adds newly registered models and drops removed ones.
    fn follow(&self, kind: Kind, config: &Config, lane: &mut Lane) {
        let files = config.models.iter().map(|(revision, model)| match kind {
            Kind::Texts => (*revision, vec![model.manifest.text.clone()]),
            Kind::Files => (*revision, model.manifest.files.clone()),
        });
        if !lane.follow(files.collect()) {
            return;
        }
        if kind == Kind::Texts {
            let mut texts = self.0.texts.write().expect("no panic while texts are held");
            texts.retain(|revision, _| config.models.contains_key(revision));
        }
        let mut parts = self
            .parts(kind)
            .write()
            .expect("no panic while parts are held");
        parts.retain(|revision, _| config.models.contains_key(revision));
        for revision in config.models.keys() {
            parts.entry(*revision).or_insert(Part::Missing);
        }
        for revision in lane.complete() {
            parts.insert(revision, Part::Here);
        }
    }

    /// Queues a lost file for every model that has it.
    fn fetch_again(&self, kind: Kind, config: &Config, lane: &mut Lane, loss: blob::Loss) {
        let (blob::Loss::Damaged(hash) | blob::Loss::Missing(hash)) = loss;
        for (revision, model) in &config.models {
            let files = match kind {
                Kind::Texts => std::slice::from_ref(&model.manifest.text),
                Kind::Files => &model.manifest.files[..],
            };
            if let Some(file) = files.iter().find(|file| file.hash == hash)
                && lane.again(revision, file)
            {
                self.hold(kind, *revision, Part::Missing);
            }
        }
    }

    /// Whether such files go to the object store.
    fn is_moved(&self, kind: Kind) -> bool {
        kind == Kind::Files && self.0.store.moves_files()
    }

    fn hold(&self, kind: Kind, revision: Hash, part: Part) {
        self.parts(kind)
            .write()
            .expect("no panic while parts are held")
            .insert(revision, part);
    }

    async fn bring(
        &self,
        kind: Kind,
        lane: &mut Lane,
        revision: Hash,
        file: &File,
        is_needed: bool,
    ) {
        let result = match self.obtain(kind, file, is_needed).await {
            Ok(()) if kind == Kind::Texts => self.load(revision, file).await,
            other => other,
        };
        match result {
            Ok(()) => {
                if lane.done(&revision) {
                    self.hold(kind, revision, Part::Here);
                    log::debug!(revision:%, file = file.name; "a model part is complete");
                }
            }
            Err(Failure::Absent(reason)) => {
                // With two sites, other controllers wait for the leader's copy, however long it takes.
                let is_expected = self.is_moved(kind)
                    || self
                        .0
                        .partner
                        .as_ref()
                        .is_some_and(|sites| !is_needed || !sites.fetches_files());
                if lane.failed(&revision, Instant::now()) == QUIET_FAILURES && !is_expected {
                    log::warn!(revision:%, file = file.name, reason; "model file cannot be fetched yet");
                }
                self.hold(kind, revision, Part::Failed(reason));
            }
            Err(Failure::Unusable(reason)) => {
                lane.give_up(&revision);
                log::error!(revision:%, file = file.name, reason; "model text is unusable");
                self.hold(kind, revision, Part::Failed(reason));
            }
        }
    }

    /// Makes sure that a file is in the store, asking one peer after the other for it.
    async fn obtain(&self, kind: Kind, file: &File, is_needed: bool) -> Result<(), Failure> {
        let _hold = self.0.store.hold().await;
        if self.0.store.has(&file.hash) || self.0.store.is_remote(&file.hash) {
            return Ok(());
        }
        let mut reasons = Vec::new();
        let is_moved = self.is_moved(kind);
        if is_moved {
            reasons.push("it is not in the object store yet".to_owned());
        }
        for (node, address) in (self.0.peers)().iter().filter(|_| !is_moved) {
            match self.fetch_from(node, *address, file).await {
                Ok(()) => return Ok(()),
                Err(reason) => reasons.push(format!("{node}: {reason}")),
            }
        }
        if let Some(sites) = &self.0.partner
            && is_needed
            && sites.fetches_files()
        {
            match sites.fetch(file).await {
                Ok(()) => return Ok(()),
                Err(failure) => reasons.push(failure.to_string()),
            }
        }
        let alone = "there is no other controller to fetch it from".to_owned();
        Err(Failure::Absent(if reasons.is_empty() {
            alone
        } else {
            reasons.join("; ")
        }))
    }

    async fn fetch_from(
        &self,
        node: &NodeId,
        address: SocketAddr,
        file: &File,
    ) -> Result<(), String> {
        let profile = if izar_spread::is_spread(file.bytes) {
            Profile::Bulk
        } else {
            Profile::Requests
        };
        let connecting = self
            .0
            .endpoint
            .connect(address, Role::Controller, Some(node), profile);
        let connection: quic::Connection = connecting.await.map_err(|e| e.to_string())?;
        let result = blob::fetch(&connection, file, &self.0.store, |_| ()).await;
        connection.close("done");
        result.map_err(|e| e.to_string())
    }

    /// Reads a bundle from the store and keeps its text in memory.
    async fn load(&self, revision: Hash, file: &File) -> Result<(), Failure> {
        let path = self.0.store.path(&file.hash);
        match self.0.store.verify(file.hash, Duration::MAX).await {
            Ok(true) => {}
            Ok(false) => return Err(Failure::Absent(format!("{} is damaged", path.display()))),
            Err(error) => return Err(Failure::Absent(format!("cannot read it: {error}"))),
        }
        let work = move || -> Result<Text, Failure> {
            let json =
                std::fs::read(path).map_err(|e| Failure::Absent(format!("cannot read it: {e}")))?;
            let bundle: Bundle =
                serde_json::from_slice(&json).map_err(|e| Failure::Unusable(e.to_string()))?;
            Text::new(&bundle).map_err(|e| Failure::Unusable(e.to_string()))
        };
        let loaded = spawn_blocking(work).await;
        let text = loaded.map_err(|e| Failure::Unusable(format!("reading it failed: {e}")))??;
        self.0
            .texts
            .write()
            .expect("no panic while texts are held")
            .insert(revision, Arc::new(text));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
