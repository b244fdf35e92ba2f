//! A catalog and a peer, connected by real sockets on the loopback interface.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use izar_common::clock::Hlc;
use izar_common::id::NodeIdentity;
use izar_common::tls::{Files, NodeTls, pki};
use izar_state::RegisteredModel;

use super::*;
use crate::import;

/// The longest that a test waits.
const LIMIT: Duration = Duration::from_secs(180);

struct Site {
    dir: tempfile::TempDir,
    /// The peer's store.
    source: blob::BlobStore,
    /// The catalog's store.
    store: blob::BlobStore,
    config: watch::Sender<Arc<ReplicatedConfig>>,
    tasks: TaskTracker,
    end: CancellationToken,
}

fn node(dir: &Path, name: &str) -> NodeTls {
    let identity: NodeIdentity = format!("izar://dev/local/controller/{name}")
        .parse()
        .unwrap();
    pki::issue(dir, &identity, &["127.0.0.1".to_owned()], dir).unwrap();
    let at = |file: String| dir.join(file);
    NodeTls::load(&Files {
        ca: at("ca.pem".into()),
        cert: at(format!("{name}.pem")),
        key: at(format!("{name}.key")),
    })
    .unwrap()
}

fn endpoint(tls: &NodeTls) -> Arc<QuicEndpoint> {
    Arc::new(QuicEndpoint::bind("127.0.0.1:0".parse().unwrap(), tls).unwrap())
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        pki::init(dir.path(), &"dev".parse().unwrap()).unwrap();
        Self {
            source: blob::BlobStore::open(dir.path().join("source")).unwrap(),
            store: blob::BlobStore::open(dir.path().join("store")).unwrap(),
            config: watch::Sender::new(Arc::new(ReplicatedConfig::default())),
            tasks: TaskTracker::new(),
            end: CancellationToken::new(),
            dir,
        }
    }
    /// Starts a catalog that knows one peer, `source`, or none.
    fn start(&self, with_peer: bool) -> ModelCatalog {
        let mut peers = Vec::new();
        if with_peer {
            let peer = endpoint(&node(self.dir.path(), "c1"));
            peers.push(("c1".parse().unwrap(), peer.local_addr()));
            let store = self.source.clone();
            let end = self.end.clone();
            self.tasks
                .spawn(async move { end.run_until_cancelled(serve(peer, store)).await });
        }
        let endpoint = endpoint(&node(self.dir.path(), "c2"));
        let config = self.config.subscribe();
        ModelCatalog::start(
            config,
            self.store.clone(),
            endpoint,
            move || peers.clone(),
            None,
            &self.tasks,
            self.end.clone(),
        )
    }
    fn register(&self, manifest: izar_common::manifest::ModelManifest) -> Hash {
        let revision = manifest.revision();
        self.config.send_modify(|config| {
            let model = RegisteredModel {
                revision,
                manifest,
                registered: Hlc::default(),
            };
            Arc::make_mut(config).models.insert(revision, model);
        });
        revision
    }
    async fn stop(self) {
        self.end.cancel();
        self.tasks.close();
        tokio::time::timeout(LIMIT, self.tasks.wait())
            .await
            .expect("the tasks end when they are cancelled");
    }
}

async fn serve(endpoint: Arc<QuicEndpoint>, store: blob::BlobStore) {
    while let Some(connection) = endpoint.accept().await {
        let store = store.clone();
        tokio::spawn(async move {
            while let Ok((_, sender, receiver)) = connection.accept_bi().await {
                let _ = blob::serve(&store, sender, receiver).await;
            }
        });
    }
}

async fn until(what: &str, mut met: impl FnMut() -> bool) {
    let wait = async {
        while !met() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LIMIT, wait)
        .await
        .unwrap_or_else(|_| panic!("{what} did not arrive in time"));
}

fn golden() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registered_model_is_fetched_from_a_peer_that_has_it() {
    let site = Site::new();
    let catalog = site.start(true);
    let manifest = import::import(&golden(), "tiny", &Default::default(), &site.source).unwrap();
    let revision = site.register(manifest.clone());
    until("the text", || catalog.tokenizer(&revision).is_some()).await;
    let here = BTreeMap::from([(
        revision,
        LocalModelStatus {
            text: ModelPartFetchStatus::Here,
            files: ModelPartFetchStatus::Here,
        },
    )]);
    until("the files", || catalog.model_statuses() == here).await;
    assert!(manifest.all_files().all(|file| site.store.has(&file.hash)));
    site.config.send_replace(Arc::default());
    until("forgetting", || {
        catalog.tokenizer(&revision).is_none() && catalog.model_statuses().is_empty()
    })
    .await;
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_fetched_once_a_peer_has_it() {
    let site = Site::new();
    let catalog = site.start(true);
    let elsewhere = blob::BlobStore::open(site.dir.path().join("elsewhere")).unwrap();
    let manifest = import::import_echo("echo", 1, 1, &elsewhere).unwrap();
    let revision = site.register(manifest.clone());
    let text = || {
        catalog
            .model_statuses()
            .get(&revision)
            .map(|holding| holding.text.clone())
    };
    until(
        "a failed attempt",
        || matches!(text(), Some(ModelPartFetchStatus::Failed(why)) if why.starts_with("c1: ")),
    )
    .await;
    site.source
        .add_bytes(&std::fs::read(elsewhere.path(&manifest.text.hash)).unwrap())
        .unwrap();
    until("the text", || catalog.tokenizer(&revision).is_some()).await;
    assert_eq!(text(), Some(ModelPartFetchStatus::Here));
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_files_need_no_peer_and_unusable_ones_are_reported() {
    let site = Site::new();
    let good = site.register(import::import_echo("echo", 1, 1, &site.store).unwrap());
    let mut broken = import::import_echo("broken", 1, 1, &site.store).unwrap();
    broken.text.hash = site.store.add_bytes(b"not a bundle").unwrap();
    let broken = site.register(broken);
    let catalog = site.start(false);
    until("the text", || catalog.tokenizer(&good).is_some()).await;
    until("the report", || {
        matches!(
            catalog.model_statuses()[&broken].text,
            ModelPartFetchStatus::Failed(_)
        )
    })
    .await;
    assert!(catalog.tokenizer(&broken).is_none());
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_tokenizer_is_fetched_again_instead_of_being_loaded() {
    let site = Site::new();
    let manifest = import::import_echo("echo", 1, 1, &site.source).unwrap();
    std::fs::write(site.store.path(&manifest.text.hash), "damaged").unwrap();
    let revision = site.register(manifest);
    let catalog = site.start(true);
    until("the text", || catalog.tokenizer(&revision).is_some()).await;
    site.stop().await;
}
