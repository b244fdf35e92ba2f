//! `izar models pull`: downloads a model from a hub, straight to the controller or into a folder.

use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use izar_admin_types::{ModelPullUploadSession, ModelView};
use izar_client::admin::{AdminClient, MODEL_IMPORT_TIMEOUT, percent_encode};
use izar_common::id::{Hash, NodeId};
use izar_common::wire::agent::WeightQuantization;
use izar_hub::{
    DownloadDestination, DownloadFolder, DownloadPlan, File, HubModelRef, ModelPullOptions,
};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{SizingReport, SizingReportOptions};
use izar_sizing::ModelFootprint;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::import::{format_registered, register};
use super::{origins, plan};
use crate::hub::{HubCaArgs, ModelHubArgs};
use crate::{GlobalArgs, show};
use izar_terminal::progress;

#[derive(Debug, Args)]
pub struct ModelPullArgs {
    /// OWNER/NAME, or the address of its page; among GGUF files, OWNER/NAME:QUANTIZATION (such as Q8_0) or OWNER/NAME:FILE
    #[arg(required_unless_present = "discard")]
    model: Option<HubModelRef>,
    /// Name of the model in the cluster [default: its NAME on the hub]
    #[arg(long)]
    name: Option<String>,
    /// Download into this folder, with checksums, for `izar models import` elsewhere; needs no cluster
    #[arg(long, value_name = "DIR", conflicts_with = "encrypt")]
    to: Option<PathBuf>,
    #[command(flatten)]
    hub: ModelHubArgs,
    #[command(flatten)]
    hub_ca: HubCaArgs,
    /// Pre-tokenizer of a GGUF file that does not state it, as for `izar models import`
    #[arg(long, value_name = "NAME")]
    pre_tokenizer: Option<String>,
    /// Pull it for this external engine, as for `izar models import`
    #[arg(long, value_name = "NAME")]
    engine: Option<NodeId>,
    /// Encrypt the files once they have arrived, as for `izar models import`; needs twice their room until then
    #[arg(long)]
    encrypt: bool,
    /// Download the model even if it fits on no connected agent
    #[arg(long)]
    force: bool,
    /// Delete what unfinished pulls have left on this controller, and download nothing
    #[arg(long, conflicts_with_all = ["model", "to"])]
    discard: bool,
}

/// How a pulled model is registered.
pub struct PullRegistration<'a> {
    pub name: &'a str,
    pub engine: Option<&'a NodeId>,
    pub pre_tokenizer: Option<&'a str>,
    pub encrypt: bool,
}

/// A controller as the destination of a download. It checks the hashes when it imports.
struct ModelPullControllerSink {
    admin: AdminClient,
    runtime: Handle,
    name: String,
    encrypt: bool,
    pull_id: Option<Hash>,
}

pub async fn run(args: ModelPullArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let Some(typed) = &args.model else {
        let response: Value = admin.delete("/v1/pulls").await?;
        return show::print(globals.json, &response, |response| {
            format!("unfinished pulls deleted: {}\n", response["discarded"])
        });
    };
    let model = &args.hub.complete(typed.clone())?;
    let name = args.name.as_deref().unwrap_or(model.name());
    let pull_options = ModelPullOptions {
        pre_tokenizer: args.pre_tokenizer.clone(),
        is_external: args.engine.is_some(),
    };
    let plan = args
        .hub
        .fetch_download_plan(model, pull_options, args.hub_ca.ca.as_deref())
        .await?;
    if let Some(dir) = &args.to {
        let dir = std::path::absolute(dir).context("--to")?;
        let path = dir.display();
        let engine = args
            .engine
            .as_ref()
            .map_or(String::new(), |engine| format!(" --engine {engine}"));
        let pulled = json!({ "model": typed.to_string(), "hub_revision": plan.revision(), "path": path.to_string(), "files": plan.files() });
        download(model, plan, DownloadFolder::new(dir.clone())).await?;
        return show::print(globals.json, &pulled, |_| {
            format!(
                "{model} is in {path}\ncarry the folder to a controller, and run: izar models import FOLDER --name {name}{engine}\n"
            )
        });
    }

    let servers = plan::fetch_server_hardware(globals)
        .await
        .map_err(|error| anyhow!("{error:#}; without a cluster, use --to DIR"))?;
    if let Some(footprint) = plan.footprint() {
        ensure!(
            args.force || servers.is_empty() || fits_any_server(footprint, &servers),
            "{model} fits on no connected agent, even at 4 bits; `izar models plan {model}` shows what it needs, and --force downloads it anyway"
        );
    }
    let registration = PullRegistration {
        name,
        engine: args.engine.as_ref(),
        pre_tokenizer: args.pre_tokenizer.as_deref(),
        encrypt: args.encrypt,
    };
    let pulled = into_cluster(model, plan, registration, globals).await?;
    show::print(globals.json, &pulled, format_registered)
}

/// Downloads a model to the controller, and registers it. Progress goes to standard error.
pub async fn into_cluster(
    model: &HubModelRef,
    plan: DownloadPlan,
    registration: PullRegistration<'_>,
    globals: &GlobalArgs,
) -> anyhow::Result<ModelView> {
    let PullRegistration {
        name,
        engine,
        pre_tokenizer,
        encrypt,
    } = registration;
    let admin = globals.admin();
    let controller = ModelPullControllerSink {
        admin: admin.clone(),
        runtime: Handle::current(),
        name: name.to_owned(),
        encrypt,
        pull_id: None,
    };
    let pull_id = download(model, plan, controller).await?.pull_id;
    let request = json!({ "name": name, "pull": pull_id, "engine": engine, "pre_tokenizer": pre_tokenizer, "encrypt": encrypt });
    let pulled = register(&admin, &request, "checked", globals.json).await.map_err(|error| {
        anyhow!("{error:#}; the intact files are kept: run this command again, or `izar models pull --discard`")
    })?;
    // The pull has worked, also for a user who has no cache folder.
    let _ = origins::record(model, &pulled.revision);
    Ok(pulled)
}

/// Whether any server could run the model, if nothing else ran there.
fn fits_any_server(footprint: &ModelFootprint, servers: &[ServerDeviceGroup]) -> bool {
    // A plan shows int4 for a mixture of experts only on request.
    [None, Some(WeightQuantization::Int4)]
        .into_iter()
        .any(|quant| {
            let inputs = SizingReportOptions {
                quant,
                ..SizingReportOptions::default()
            };
            let report = SizingReport::new(footprint, servers.to_vec(), inputs);
            let servers = report.expect("no context is demanded").servers;
            let mut layouts = servers.iter().flat_map(|server| &server.layouts);
            layouts.any(|layout| layout.fits)
        })
}

async fn download<D: DownloadDestination + Send + 'static>(
    model: &HubModelRef,
    plan: DownloadPlan,
    mut destination: D,
) -> anyhow::Result<D> {
    let report_progress = progress::download_reporter(model.to_string());
    spawn_blocking(move || {
        plan.download(&mut destination, report_progress)
            .map(|()| destination)
    })
    .await?
}

impl DownloadDestination for ModelPullControllerSink {
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>> {
        let request = json!({ "name": self.name, "files": files, "encrypt": self.encrypt });
        // The controller may have to read the files that it already has.
        let call = self
            .admin
            .post_with_timeout("/v1/pulls", &request, MODEL_IMPORT_TIMEOUT);
        let session: ModelPullUploadSession = self.runtime.block_on(call)?;
        self.pull_id = Some(session.id);
        Ok(session.received)
    }

    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()> {
        let id = self.pull_id.expect("a download calls `begin` first");
        let path = format!(
            "/v1/pulls/{id}/{}/{offset}",
            percent_encode(file.path.as_str())
        );
        self.runtime.block_on(self.admin.put_bytes(&path, piece))
    }
}
