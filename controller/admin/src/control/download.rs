//! `/v1/download`: this controller pulls a model from a hub by itself, because a browser cannot.
//!
//! The caller names only the hub and the model. Addresses, tokens and proxies come from the controller's
//! environment, so no caller can point it at another server. One download runs at a time. A restart ends
//! it, and repeating it resumes.

use std::sync::Arc;

use anyhow::{Context, ensure};
use axum::Json;
use axum::extract::State as Extract;
use izar_cluster::import::{Peers, pulls};
use izar_common::blob::{Progress, Store};
use izar_common::id::{Hash, NodeId};
use izar_common::tasks;
use izar_hub::{Destination, File, Outline, Purpose, Reference, Settings, sums};
use izar_scheduler::sizing::hardware::Hardware;
use izar_scheduler::sizing::report::{Given, Report};
use izar_state::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::error::Error;
use super::models::{self, Import};
use super::orders::{CALL, JsonBody, check_name, read};
use super::{Control, Shared};

/// The latest download of this controller.
pub(super) type Latest = watch::Sender<Option<Download>>;

/// A download from a hub, and its progress in bytes.
#[derive(Debug, Clone, Serialize, JsonSchema)]
#[schemars(rename = "admin.control.download.Download")]
pub(super) struct Download {
    model: String,
    name: String,
    state: Stage,
    #[serde(flatten)]
    progress: Progress,
    error: Option<String>,
    #[serde(skip)]
    cancel: CancellationToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "admin.control.download.Stage")]
enum Stage {
    Fetching,
    /// The import hashes the files. It cannot be cancelled.
    Checking,
    Finished,
    Failed,
    Cancelled,
}

/// The fields are the arguments of `izar models pull`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.download.Order")]
pub(super) struct Order {
    model: String,
    from: Option<String>,
    revision: Option<String>,
    name: Option<String>,
    engine: Option<NodeId>,
    #[serde(default)]
    encrypt: bool,
}

/// A model on a hub.
struct Source {
    settings: Settings,
    reference: Reference,
    purpose: Purpose,
}

/// This controller's store as the destination of a download.
struct Arrival {
    store: Store,
    peers: Peers,
    encrypt: bool,
    cancel: CancellationToken,
    pull: Option<Hash>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Planned {
    bytes: u64,
    plan: Option<Report>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Shown {
    download: Option<Download>,
}

/// `POST /v1/download/plan`: a model's size and where it would fit, without its weights.
pub(super) async fn plan(
    Extract(control): Shared,
    body: JsonBody<Order>,
) -> Result<Json<Planned>, Error> {
    let source = Source::of(&read(body).await?)?;
    let outline = detached(move || source.outline()).await?;
    let servers = Hardware::of(&control.parts.agents.fleet());
    let level = control.parts.raft.state().read(State::usable_level);
    let given = Given {
        level: Some(level),
        ..Given::default()
    };
    let plan = outline
        .footprint()
        .map(|footprint| Report::new(footprint, servers, given))
        .transpose()
        .map_err(Error::Invalid)?;
    let bytes = sums::total_bytes(outline.files());
    Ok(Json(Planned { bytes, plan }))
}

/// `POST /v1/download`. It answers before the hub is asked.
pub(super) async fn begin(
    Extract(control): Shared,
    body: JsonBody<Order>,
) -> Result<Json<Shown>, Error> {
    let order = read(body).await?;
    let source = Source::of(&order)?;
    let name = check_name(order.name.as_deref().unwrap_or(source.reference.name()))?;
    let download = Download {
        model: order.model.clone(),
        name: name.to_string(),
        state: Stage::Fetching,
        progress: Progress::default(),
        error: None,
        cancel: CancellationToken::new(),
    };
    let has_begun = control.download.send_if_modified(|latest| {
        let stage = latest.as_ref().map(|other| other.state);
        let is_free = !matches!(stage, Some(Stage::Fetching | Stage::Checking));
        if is_free {
            *latest = Some(download.clone());
        }
        is_free
    });
    if !has_begun {
        return Err(Error::Conflict(
            "another download is running on this controller; wait for it, or cancel it".into(),
        ));
    }
    let running = run(control.clone(), order, source, download);
    tokio::spawn(tasks::job("download", CALL.scope(CALL.get(), running)));
    Ok(show(Extract(control)).await)
}

/// `GET /v1/download`.
pub(super) async fn show(Extract(control): Shared) -> Json<Shown> {
    let mut latest = control.download.borrow().clone();
    if let Some(download) = latest.as_mut().filter(|one| one.state == Stage::Checking) {
        download.progress = *control.imported.borrow();
    }
    Json(Shown { download: latest })
}

/// `DELETE /v1/download`. What has arrived stays for the next attempt.
pub(super) async fn cancel(Extract(control): Shared) -> Result<Json<Shown>, Error> {
    let was_running = control.download.send_if_modified(|latest| match latest {
        Some(download) if download.state == Stage::Fetching => {
            download.state = Stage::Cancelled;
            download.cancel.cancel();
            true
        }
        _ => false,
    });
    if !was_running {
        return Err(Error::NotFound(
            "this controller is not downloading a model".into(),
        ));
    }
    control.note_local("downloading", "cancelled").await;
    Ok(show(Extract(control)).await)
}

async fn run(control: Arc<Control>, order: Order, source: Source, download: Download) {
    let act = format!("downloading {:.300}", download.model);
    control.note_local("", &act).await;
    let ended = tasks::attempt("pull", pull(&control, order, source, &download))
        .await
        .unwrap_or_else(|panicked| Err(Error::Internal(panicked.to_string())));
    download.update(&control.download, |latest| match ended {
        Ok(()) => latest.state = Stage::Finished,
        Err(error) => {
            latest.state = Stage::Failed;
            latest.error = Some(error.to_string());
        }
    });
}

async fn pull(
    control: &Arc<Control>,
    order: Order,
    source: Source,
    download: &Download,
) -> Result<(), Error> {
    let mut arrival = Arrival {
        store: control.parts.store.clone(),
        peers: control.peers().await,
        encrypt: order.encrypt,
        cancel: download.cancel.clone(),
        pull: None,
    };
    let outline = detached(move || source.outline()).await?;
    super::pulls::set_damaged_aside(&arrival.store, outline.files()).await?;

    let (latest, own) = (control.download.clone(), download.clone());
    let report = move |progress| own.update(&latest, |latest| latest.progress = progress);
    let pull = detached(move || {
        outline.download(&mut arrival, report)?;
        Ok(arrival.pull)
    })
    .await?;

    download.update(&control.download, |latest| latest.state = Stage::Checking);
    if download.cancel.is_cancelled() {
        return Ok(());
    }
    let import = Import::pulled(download.name.clone(), pull, order.engine, order.encrypt);
    models::register(control.clone(), import).await.map(drop)
}

/// Runs on a thread outside the runtime, whose shutdown would otherwise wait for a silent hub.
async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let (sender, result) = oneshot::channel();
    std::thread::spawn(move || tasks::attempt_here("hub", || drop(sender.send(work()))));
    let lost = "the download ended unexpectedly; see the controller's log";
    result
        .await
        .map_err(|_| Error::Internal(lost.into()))?
        .map_err(|error| Error::Invalid(format!("{error:#}")))
}

impl Download {
    /// Does nothing once this one is cancelled, because another may have taken its place.
    fn update(&self, latest: &Latest, change: impl FnOnce(&mut Self)) {
        latest.send_modify(|latest| {
            if let Some(latest) = latest.as_mut().filter(|_| !self.cancel.is_cancelled()) {
                change(latest);
            }
        });
    }
}

impl Source {
    fn of(order: &Order) -> Result<Self, Error> {
        let hub = order.from.as_deref().unwrap_or("huggingface").parse();
        let hub = hub.map_err(|why| Error::Invalid(format!("from: {why}")))?;
        let mut settings = Settings::from_environment(hub);
        settings.revision = order.revision.clone().unwrap_or(settings.revision);
        let reference = order.model.parse::<Reference>();
        Ok(Self {
            settings,
            reference: reference.map_err(|why| Error::Invalid(format!("model: {why}")))?,
            purpose: Purpose {
                pre_tokenizer: None,
                is_external: order.engine.is_some(),
            },
        })
    }

    fn outline(self) -> anyhow::Result<Outline> {
        Outline::fetch(&self.settings, &self.reference, &self.purpose).context(self.reference)
    }
}

impl Destination for Arrival {
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>> {
        ensure!(!self.cancel.is_cancelled(), "it was cancelled");
        let begun = pulls::begin(&self.store, &self.peers, files, self.encrypt)?;
        self.pull = Some(begun.id);
        Ok(begun.received)
    }

    fn is_cancelled(&self) -> bool {
        self.cancel.is_cancelled()
    }

    fn note_pause(&self, why: &str, pause: std::time::Duration) {
        log::warn!(why, pause_s = pause.as_secs(); "a download pauses and will continue");
    }

    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()> {
        ensure!(!self.cancel.is_cancelled(), "it was cancelled");
        let id = self.pull.expect("a download calls `begin` first");
        pulls::append(&self.store, id, &file.path, offset, &piece)
    }
}
