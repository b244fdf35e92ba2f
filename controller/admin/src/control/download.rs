//! `/v1/download`: this controller pulls a model from a hub by itself, because a browser cannot.
//!
//! The caller names only the hub and the model. Endpoints, tokens and proxies come from the controller's
//! environment, so no caller can point it at another server. One download runs at a time. A restart ends
//! it, and repeating it resumes.

use std::sync::Arc;

use anyhow::{Context, ensure};
use axum::Json;
use axum::extract::State;
use izar_cluster::import::{PeerModelDiskSpace, pulls};
use izar_common::blob::{BlobStore, ImportProgress};
use izar_common::id::{Hash, NodeId};
use izar_common::tasks;
use izar_hub::{
    DownloadDestination, DownloadPlan, File, HubModelRef, HubSettings, ModelPullOptions, checksums,
};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{SizingReport, SizingReportOptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::error::Error;
use super::models::{self, Import};
use super::proposals::{CURRENT_ADMIN_CALL, UnreadJsonBody, parse_deployment_name, read_json};
use super::usable_hardware::UsableHardware;
use super::{ControlApi, ControlApiState};

/// The latest download of this controller.
pub(super) type LatestModelDownloadWatch = watch::Sender<Option<ModelDownload>>;

/// A download from a hub, and its progress in bytes.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub(super) struct ModelDownload {
    model: String,
    name: String,
    state: DownloadStage,
    #[serde(flatten)]
    progress: ImportProgress,
    error: Option<String>,
    #[serde(skip)]
    cancel: CancellationToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum DownloadStage {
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
pub(super) struct Order {
    /// `OWNER/NAME`, or the address of the model's page on Hugging Face or ModelScope.
    model: String,
    /// `huggingface` (the default) or `modelscope`. An address in `model` takes precedence.
    from: Option<String>,
    revision: Option<String>,
    name: Option<String>,
    engine: Option<NodeId>,
    #[serde(default)]
    encrypt: bool,
}

/// A model on a hub.
struct HubModelSource {
    settings: HubSettings,
    reference: HubModelRef,
    pull_options: ModelPullOptions,
}

/// This controller's store as the destination of a download.
struct BlobStoreDownloadDestination {
    store: BlobStore,
    peer_space: PeerModelDiskSpace,
    encrypt: bool,
    cancel: CancellationToken,
    pull_id: Option<Hash>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct DownloadSizingResponse {
    bytes: u64,
    plan: Option<SizingReport>,
    /// Why `plan` leaves out GPUs, for at most 16 agents.
    unusable_gpus: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct DownloadStatusResponse {
    download: Option<ModelDownload>,
}

/// `POST /v1/download/plan`: a model's size and where it would fit, without its weights.
pub(super) async fn plan(
    State(control): ControlApiState,
    body: UnreadJsonBody<Order>,
) -> Result<Json<DownloadSizingResponse>, Error> {
    let source = HubModelSource::from_request(&read_json(body).await?)?;
    let is_external = source.pull_options.is_external;
    let download_plan = run_on_detached_thread(move || source.fetch_plan()).await?;
    let fleet = control.deps.agents.fleet();
    let (servers, unusable_gpus) = if is_external {
        (ServerDeviceGroup::of_fleet(&fleet), Vec::new())
    } else {
        let usable = UsableHardware::of_fleet(fleet);
        (usable.servers, usable.unusable_gpus)
    };
    let plan = download_plan
        .footprint()
        .map(|footprint| SizingReport::new(footprint, servers, SizingReportOptions::default()))
        .transpose()
        .map_err(Error::Invalid)?;
    let bytes = checksums::total_bytes(download_plan.files());
    Ok(Json(DownloadSizingResponse {
        bytes,
        plan,
        unusable_gpus,
    }))
}

/// `POST /v1/download`. It responds before the hub is contacted.
pub(super) async fn begin(
    State(control): ControlApiState,
    body: UnreadJsonBody<Order>,
) -> Result<Json<DownloadStatusResponse>, Error> {
    let request = read_json(body).await?;
    let source = HubModelSource::from_request(&request)?;
    let name = parse_deployment_name(request.name.as_deref().unwrap_or(source.reference.name()))?;
    let download = ModelDownload {
        model: request.model.clone(),
        name: name.to_string(),
        state: DownloadStage::Fetching,
        progress: ImportProgress::default(),
        error: None,
        cancel: CancellationToken::new(),
    };
    let has_begun = control.latest_download.send_if_modified(|latest| {
        let stage = latest.as_ref().map(|other| other.state);
        let is_free = !matches!(
            stage,
            Some(DownloadStage::Fetching | DownloadStage::Checking)
        );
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
    let running = run_download(control.clone(), request, source, download);
    tokio::spawn(tasks::reporting_panic(
        "download",
        CURRENT_ADMIN_CALL.scope(CURRENT_ADMIN_CALL.get(), running),
    ));
    Ok(show(State(control)).await)
}

/// `GET /v1/download`.
pub(super) async fn show(State(control): ControlApiState) -> Json<DownloadStatusResponse> {
    let mut latest = control.latest_download.borrow().clone();
    if let Some(download) = latest
        .as_mut()
        .filter(|one| one.state == DownloadStage::Checking)
    {
        download.progress = *control.import_progress.borrow();
    }
    Json(DownloadStatusResponse { download: latest })
}

/// `DELETE /v1/download`. What has arrived stays for the next attempt.
pub(super) async fn cancel(
    State(control): ControlApiState,
) -> Result<Json<DownloadStatusResponse>, Error> {
    let was_running = control
        .latest_download
        .send_if_modified(|latest| match latest {
            Some(download) if download.state == DownloadStage::Fetching => {
                download.state = DownloadStage::Cancelled;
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
    control
        .try_record_local_act("downloading", "cancelled")
        .await;
    Ok(show(State(control)).await)
}

async fn run_download(
    control: Arc<ControlApi>,
    request: Order,
    source: HubModelSource,
    download: ModelDownload,
) {
    let act = format!("downloading {:.300}", source.reference.to_string());
    control.try_record_local_act("", &act).await;
    let result = tasks::catching_panic(
        "pull",
        pull_and_import(&control, request, source, &download),
    )
    .await
    .unwrap_or_else(|panicked| Err(Error::Internal(panicked.to_string())));
    download.update(&control.latest_download, |latest| match result {
        Ok(()) => latest.state = DownloadStage::Finished,
        Err(error) => {
            latest.state = DownloadStage::Failed;
            latest.error = Some(error.to_string());
        }
    });
}

async fn pull_and_import(
    control: &Arc<ControlApi>,
    request: Order,
    source: HubModelSource,
    download: &ModelDownload,
) -> Result<(), Error> {
    let mut destination = BlobStoreDownloadDestination {
        store: control.deps.blob_store.clone(),
        peer_space: control.peer_disk_space().await,
        encrypt: request.encrypt,
        cancel: download.cancel.clone(),
        pull_id: None,
    };
    let plan = run_on_detached_thread(move || source.fetch_plan()).await?;
    super::pulls::verify_existing_files(&destination.store, plan.files()).await?;

    let latest = control.latest_download.clone();
    let this_download = download.clone();
    let report = move |progress| this_download.update(&latest, |latest| latest.progress = progress);
    let pull_id = run_on_detached_thread(move || {
        plan.download(&mut destination, report)?;
        Ok(destination.pull_id)
    })
    .await?;

    download.update(&control.latest_download, |latest| {
        latest.state = DownloadStage::Checking
    });
    if download.cancel.is_cancelled() {
        return Ok(());
    }
    let import = Import::from_pull(
        download.name.clone(),
        pull_id,
        request.engine,
        request.encrypt,
    );
    models::import_and_register(control.clone(), import)
        .await
        .map(drop)
}

/// Runs on a thread outside the runtime, whose shutdown would otherwise wait for a silent hub.
async fn run_on_detached_thread<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let (sender, result) = oneshot::channel();
    std::thread::spawn(move || tasks::catching_panic_blocking("hub", || drop(sender.send(work()))));
    let lost = "the download ended unexpectedly; see the controller's log";
    result
        .await
        .map_err(|_| Error::Internal(lost.into()))?
        .map_err(|error| Error::Invalid(format!("{error:#}")))
}

impl ModelDownload {
    /// Does nothing once this download is cancelled, because another may have replaced it.
    fn update(&self, latest: &LatestModelDownloadWatch, change: impl FnOnce(&mut Self)) {
        latest.send_modify(|latest| {
            if let Some(latest) = latest.as_mut().filter(|_| !self.cancel.is_cancelled()) {
                change(latest);
            }
        });
    }
}

impl HubModelSource {
    fn from_request(request: &Order) -> Result<Self, Error> {
        let hub = request.from.as_deref().unwrap_or("huggingface").parse();
        let hub = hub.map_err(|why| Error::Invalid(format!("from: {why}")))?;
        let reference = request
            .model
            .parse::<HubModelRef>()
            .and_then(|model| model.or_hub(hub).with_revision(request.revision.as_deref()))
            .map_err(|why| Error::Invalid(format!("model: {why}")))?;
        Ok(Self {
            settings: HubSettings::from_environment(reference.site()),
            reference,
            pull_options: ModelPullOptions {
                pre_tokenizer: None,
                is_external: request.engine.is_some(),
            },
        })
    }

    fn fetch_plan(self) -> anyhow::Result<DownloadPlan> {
        DownloadPlan::fetch(&self.settings, &self.reference, &self.pull_options)
            .context(self.reference)
    }
}

impl DownloadDestination for BlobStoreDownloadDestination {
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>> {
        ensure!(!self.cancel.is_cancelled(), "it was cancelled");
        let begun = pulls::begin(&self.store, &self.peer_space, files, self.encrypt)?;
        self.pull_id = Some(begun.id);
        Ok(begun.received)
    }

    fn is_cancelled(&self) -> bool {
        self.cancel.is_cancelled()
    }

    fn report_backoff(&self, why: &str, backoff: std::time::Duration) {
        log::warn!(why, pause_s = backoff.as_secs(); "a download pauses and will continue");
    }

    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()> {
        ensure!(!self.cancel.is_cancelled(), "it was cancelled");
        let id = self.pull_id.expect("a download calls `begin` first");
        pulls::append(&self.store, id, &file.path, offset, &piece)
    }
}
