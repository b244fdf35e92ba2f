//! `izar models pull`: downloads a model from a hub, straight to the controller or into a folder.

use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use izar_admin_types::Begun;
use izar_client::admin::{Admin, IMPORT_TIMEOUT, escape};
use izar_common::id::{Hash, NodeId};
use izar_common::wire::agent::Quant;
use izar_hub::{Destination, File, Folder, Outline, Purpose, Reference};
use izar_scheduler::sizing::hardware::Hardware;
use izar_scheduler::sizing::report::{Given, Report};
use izar_sizing::Footprint;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::import::register;
use super::plan;
use crate::hub::HubOptions;
use crate::{Common, show};
use izar_terminal::progress;

#[derive(Debug, Args)]
pub struct Pull {
    /// OWNER/NAME; among GGUF files, OWNER/NAME:QUANTIZATION (such as Q8_0) or OWNER/NAME:FILE
    #[arg(required_unless_present = "discard")]
    model: Option<Reference>,
    /// Name of the model in the cluster [default: its NAME on the hub]
    #[arg(long)]
    name: Option<String>,
    /// Download into this folder, with checksums, for `izar models import` elsewhere; needs no cluster
    #[arg(long, value_name = "DIR", conflicts_with = "encrypt")]
    to: Option<PathBuf>,
    #[command(flatten)]
    hub: HubOptions,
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

/// A controller as the destination of a download. It checks the hashes when it imports.
struct Controller {
    admin: Admin,
    runtime: Handle,
    name: String,
    encrypt: bool,
    pull: Option<Hash>,
}

pub async fn run(pull: Pull, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let Some(model) = &pull.model else {
        let answer: Value = admin.delete("/v1/pulls").await?;
        return show::print(common.json, &answer, |answer| {
            format!("unfinished pulls deleted: {}\n", answer["discarded"])
        });
    };
    let name = pull.name.as_deref().unwrap_or(model.name());
    let purpose = Purpose {
        pre_tokenizer: pull.pre_tokenizer.clone(),
        is_external: pull.engine.is_some(),
    };
    let outline = pull.hub.outline(model, purpose).await?;
    if let Some(dir) = &pull.to {
        let dir = std::path::absolute(dir).context("--to")?;
        let path = dir.display();
        let engine = pull
            .engine
            .as_ref()
            .map_or(String::new(), |engine| format!(" --engine {engine}"));
        let pulled = json!({ "model": model.to_string(), "hub_revision": outline.revision(), "path": path.to_string(), "files": outline.files() });
        download(model, outline, Folder::new(dir.clone())).await?;
        return show::print(common.json, &pulled, |_| {
            format!(
                "{model} is in {path}\ncarry the folder to a controller, and run: izar models import FOLDER --name {name}{engine}\n"
            )
        });
    }

    let servers = plan::servers(common)
        .await
        .map_err(|error| anyhow!("{error:#}; without a cluster, use --to DIR"))?;
    if let Some(footprint) = outline.footprint() {
        ensure!(
            pull.force || servers.is_empty() || fits(footprint, &servers),
            "{model} fits on no connected agent, even at 4 bits; `izar models plan {model}` shows what it needs, and --force downloads it anyway"
        );
    }
    let controller = Controller {
        admin: admin.clone(),
        runtime: Handle::current(),
        name: name.to_owned(),
        encrypt: pull.encrypt,
        pull: None,
    };
    let id = download(model, outline, controller).await?.pull;
    let order = json!({ "name": name, "pull": id, "engine": pull.engine, "pre_tokenizer": pull.pre_tokenizer, "encrypt": pull.encrypt });
    register(&admin, &order, "checked", common.json).await.map_err(|error| {
        anyhow!("{error:#}; the intact files are kept: run this command again, or `izar models pull --discard`")
    })
}

/// Whether any server could run the model, if nothing else ran there.
fn fits(footprint: &Footprint, servers: &[Hardware]) -> bool {
    // A plan shows int4 for a mixture of experts only on request.
    [None, Some(Quant::Int4)].into_iter().any(|quant| {
        let given = Given {
            quant,
            ..Given::default()
        };
        let report = Report::new(footprint, servers.to_vec(), given);
        let servers = report.expect("no context is demanded").servers;
        let mut layouts = servers.iter().flat_map(|server| &server.layouts);
        layouts.any(|layout| layout.fits)
    })
}

async fn download<D: Destination + Send + 'static>(
    model: &Reference,
    outline: Outline,
    mut destination: D,
) -> anyhow::Result<D> {
    let report = progress::download(model.to_string());
    spawn_blocking(move || {
        outline
            .download(&mut destination, report)
            .map(|()| destination)
    })
    .await?
}

impl Destination for Controller {
    fn begin(&mut self, files: &[File]) -> anyhow::Result<Vec<u64>> {
        let order = json!({ "name": self.name, "files": files, "encrypt": self.encrypt });
        // The controller may have to read the files that it already has.
        let call = self.admin.post_within("/v1/pulls", &order, IMPORT_TIMEOUT);
        let begun: Begun = self.runtime.block_on(call)?;
        self.pull = Some(begun.id);
        Ok(begun.received)
    }

    fn append(&self, file: &File, offset: u64, piece: Vec<u8>) -> anyhow::Result<()> {
        let id = self.pull.expect("a download calls `begin` first");
        let path = format!("/v1/pulls/{id}/{}/{offset}", escape(file.path.as_str()));
        self.runtime.block_on(self.admin.put_bytes(&path, piece))
    }
}
