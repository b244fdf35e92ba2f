//! `izar models plan`: what fits where, from a model's configuration alone.

pub mod fit;
pub mod hardware;
mod table;
mod unusable_gpus;

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use izar_admin_types::ModelList;
use izar_client::admin::percent_encode;
use izar_common::wire::agent::WeightQuantization;
use izar_formats::model::weights::WeightSource;
use izar_formats::{gguf, hub_files};
use izar_scheduler::disks::{DiskRequirement, ModelDiskSpace};
use izar_scheduler::sizing::USABLE_HOST_MEMORY_PERCENT;
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{
    ReplicaLayout, ServerReplicaLayouts, SizingReport, SizingReportOptions,
};
use izar_sizing::ModelFootprint;

use super::deploy::print_warning;
use super::source;
use crate::hub::{HubCaArgs, ModelHubArgs};
use crate::{GlobalArgs, show};
use hardware::HardwareListing;
use table::{format_layouts, format_memory};

/// Configurations have a few kilobytes.
const MAX_MODEL_CONFIG_BYTES: u64 = 1 << 20;

const GPUS_FLAG_HINT: &str = "name the GPUs to plan for, as in --gpus 8xA100-80GB";

#[derive(Debug, Args)]
pub struct ModelPlanArgs {
    /// An imported model, OWNER/NAME[:QUANTIZATION] on a hub or the address of its page, or on this machine a folder, a .gguf file or a config.json
    model: String,
    /// The GPUs of one server, such as 8xA100-80GB; files then need no cluster [default: the connected servers]
    #[arg(long)]
    gpus: Option<ServerDeviceGroup>,
    /// Show only this weight format [default: the best, and each smaller one]
    #[arg(long)]
    quant: Option<WeightQuantization>,
    /// Require this context, and count requests of this length [default: count those of 4096 tokens]
    #[arg(long, value_name = "TOKENS")]
    max_context: Option<u32>,
    /// Maximum number of requests that one replica processes concurrently [default: 32; on GPUs, what the cache holds, from 32 to 256]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    max_batch: Option<u32>,
    /// Count the memory of this draft: mtp, or a smaller model (imported if MODEL is, otherwise a path) [default: none]
    #[arg(long, value_name = "ngram|mtp|none|MODEL")]
    draft: Option<String>,
    #[command(flatten)]
    hub: ModelHubArgs,
    #[command(flatten)]
    hub_ca: HubCaArgs,
}

/// The command that deploys what was planned, without the options that depend on the server.
struct DeployCommandHint {
    introduction: String,
    model: String,
    /// The options that the plan was made for, each after a space.
    options: String,
}

impl DeployCommandHint {
    fn new(args: &ModelPlanArgs) -> Self {
        // `deploy` takes the name of a draft model, and not its files.
        let draft = args.draft.as_deref().map(|draft| match draft {
            "ngram" | "mtp" | "none" => draft,
            _ if Path::new(draft).exists() => "DRAFT_NAME",
            _ => draft,
        });
        let options = [
            args.max_context
                .map(|tokens| format!(" --max-context {tokens}")),
            args.max_batch
                .map(|requests| format!(" --max-batch {requests}")),
            draft.map(|draft| format!(" --draft {draft}")),
        ];
        Self {
            introduction: "to deploy it, run".to_owned(),
            model: args.model.clone(),
            options: options.into_iter().flatten().collect(),
        }
    }

    /// For a model that the cluster will know as `name` after this step.
    fn needs_first(&mut self, step: &str, name: &str) {
        self.introduction = format!("after the {step}, run");
        self.model = name.to_owned();
    }

    fn format(&self, chosen: &str) -> String {
        let Self {
            introduction,
            model,
            options,
        } = self;
        format!("{introduction}: izar models deploy {model} {chosen}{options}")
    }
}

pub async fn run(args: &ModelPlanArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = Path::new(&args.model);
    let mut deploy_hint = DeployCommandHint::new(args);
    let report = if path.exists() {
        if path.is_relative() && is_imported(&args.model, globals).await {
            print_warning(&format!(
                "this plan is for the files at ./{}; to plan the cluster's model of that name, change to another folder",
                args.model
            ));
        }
        deploy_hint.needs_first("import", "NAME");
        let footprint = read_footprint(path).with_context(|| format!("read {}", path.display()))?;
        compute_sizing(args, &footprint, local_weights_bytes(path), globals).await?
    } else if source::may_be_on_hub(&args.model)
        && (args.hub.has_revision() || !is_imported(&args.model, globals).await)
    {
        let model = args.hub.complete(args.model.parse()?)?;
        deploy_hint.needs_first("pull", model.name());
        let download_plan = args
            .hub
            .fetch_download_plan(
                &model,
                izar_hub::ModelPullOptions::default(),
                args.hub_ca.ca.as_deref(),
            )
            .await?;
        let footprint = download_plan.footprint().context(
            "only language models need a plan; others take about the size of their files",
        )?;
        let weights = download_plan
            .files()
            .iter()
            .filter(|file| is_weights(file.path.as_str()));
        let file_bytes = weights.map(|file| file.bytes).sum();
        compute_sizing(args, footprint, Some(file_bytes), globals).await?
    } else {
        let response = globals.admin().get(&plan_request_path(args)).await;
        response
            .with_context(|| format!("there is no file {}, so the cluster was asked", args.model))?
    };
    ensure!(
        !report.servers.is_empty(),
        "no agent is connected; {GPUS_FLAG_HINT}"
    );
    let warnings = if args.gpus.is_none() && !globals.json {
        unusable_gpus::fetch_warnings(&globals.admin()).await
    } else {
        String::new()
    };
    show::print(globals.json, &report, |report| {
        format_report(report, &deploy_hint) + &warnings
    })
}

/// The names of imported models may have a slash too.
async fn is_imported(name: &str, globals: &GlobalArgs) -> bool {
    let model_list = globals
        .admin()
        .get::<ModelList>("/v1/models?stale=true")
        .await;
    model_list.is_ok_and(|model_list| model_list.models.iter().any(|model| model.name == name))
}

fn read_footprint(path: &Path) -> anyhow::Result<ModelFootprint> {
    let has_extension =
        |path: &Path, extension: &str| path.extension().is_some_and(|found| found == extension);
    let config = if path.is_dir() {
        // The weights may be missing, or still on their way.
        match WeightSource::open(path).and_then(|source| ModelFootprint::read(&source)) {
            Ok(footprint) => return Ok(footprint),
            Err(_) => path.join("config.json"),
        }
    } else if has_extension(path, "json") {
        path.to_owned()
    } else {
        return Ok(ModelFootprint::read(&WeightSource::open(path)?)?);
    };
    let file = std::fs::File::open(&config)
        .context("open config.json (for GGUF, name the file itself)")?;
    let mut text = Vec::new();
    file.take(MAX_MODEL_CONFIG_BYTES + 1)
        .read_to_end(&mut text)?;
    ensure!(
        text.len() as u64 <= MAX_MODEL_CONFIG_BYTES,
        "it has more than {MAX_MODEL_CONFIG_BYTES} bytes; name the model's config.json"
    );
    Ok(ModelFootprint::from_json("config.json", &text)?)
}

/// Plans a model that is not imported.
async fn compute_sizing(
    args: &ModelPlanArgs,
    footprint: &ModelFootprint,
    file_bytes: Option<u64>,
    globals: &GlobalArgs,
) -> anyhow::Result<SizingReport> {
    let hardware = match &args.gpus {
        Some(gpus) => vec![gpus.clone()],
        None => {
            HardwareListing::fetch(&globals.admin())
                .await
                .with_context(|| format!("without a cluster, {GPUS_FLAG_HINT}"))?
                .usable_servers
        }
    };
    let inputs = SizingReportOptions {
        quant: args.quant,
        max_context: args.max_context,
        max_batch: args.max_batch,
        uses_draft_layers: args.draft.as_deref() == Some("mtp"),
    };
    let draft = match args.draft.as_deref() {
        None | Some("ngram" | "mtp" | "none") => None,
        Some(path) => {
            Some(read_footprint(Path::new(path)).with_context(|| format!("--draft: read {path}"))?)
        }
    };
    let footprint = &footprint.clone().with_draft(draft.map(Into::into));
    let mut report = SizingReport::new(footprint, hardware, inputs).map_err(|why| anyhow!(why))?;
    if let Some(file_bytes) = file_bytes {
        let mut disks: Vec<ModelDiskSpace> = match args.gpus {
            Some(_) => Vec::new(),
            None => HardwareListing::fetch(&globals.admin()).await?.disks,
        };
        for disk in &mut disks {
            disk.needed_bytes = file_bytes;
        }
        report.disks = Some(DiskRequirement::new(file_bytes, disks));
    }
    Ok(report)
}

fn is_weights(name: &str) -> bool {
    hub_files::is_weights(name) || name.ends_with(".gguf")
}

/// The size of a local model's weights, if all of them are there.
fn local_weights_bytes(path: &Path) -> Option<u64> {
    WeightSource::open(path).ok()?;
    let files = if path.is_dir() {
        let entries = std::fs::read_dir(path).ok()?.flatten();
        let names =
            Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
        let weights =
            hub_files::choose_weight_files(&Vec::from_iter(names.iter().map(String::as_str)));
        weights.iter().map(|name| path.join(name)).collect()
    } else {
        gguf::find_shards(path).ok()?
    };
    files
        .iter()
        .map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

/// The kinds of servers that are connected.
pub async fn fetch_server_hardware(globals: &GlobalArgs) -> anyhow::Result<Vec<ServerDeviceGroup>> {
    Ok(HardwareListing::fetch(&globals.admin()).await?.servers)
}

fn plan_request_path(args: &ModelPlanArgs) -> String {
    let pairs = [
        args.gpus
            .as_ref()
            .map(|server| format!("gpus={}x{}", server.gpus, percent_encode(&server.name))),
        args.quant.map(|quant| format!("quant={quant}")),
        args.max_context
            .map(|tokens| format!("max_context={tokens}")),
        args.max_batch
            .map(|requests| format!("max_batch={requests}")),
        args.draft
            .as_ref()
            .map(|draft| format!("draft={}", percent_encode(draft))),
    ];
    let pairs: Vec<String> = pairs.into_iter().flatten().collect();
    format!(
        "/v1/models/{}/plan?{}",
        percent_encode(&args.model),
        pairs.join("&")
    )
}

fn format_report(report: &SizingReport, deploy_hint: &DeployCommandHint) -> String {
    let servers = report.servers.iter();
    let tables: String = servers
        .map(|server| format_server(server, deploy_hint))
        .collect();
    let disks: String = report.disks.iter().map(format_disks).collect();
    // The batch depends on the GPUs, and a report has only one.
    let has_gpus = report.servers.iter().any(|server| server.hardware.gpus > 0);
    let place = if has_gpus && report.servers.len() > 1 {
        " on the first server that fits"
    } else {
        ""
    };
    format!(
        "{tables}Memory is for each GPU or host, with nothing else on it. The full context has {} tokens.\n\
         REQUESTS of {} tokens fit the cache together; a replica{place} runs up to {} at once (--max-batch).\n{disks}",
        report.context, report.request_tokens, report.max_batch
    )
}

fn format_disks(requirement: &DiskRequirement) -> String {
    let mut text = format!(
        "The files take {} of disk on every controller, and on every agent that runs the model.\n",
        show::bytes(requirement.file_bytes)
    );
    for disk in &requirement.too_small {
        let [spare, needed] = [disk.spare_bytes, disk.needed_bytes].map(show::bytes);
        let role = disk.role;
        let node = &disk.node;
        text += &format!(
            "The disk of {role} {node} is too small: it has room for {spare} of {needed}.\n"
        );
    }
    text
}

fn format_server(server: &ServerReplicaLayouts, deploy_hint: &DeployCommandHint) -> String {
    let hardware = &server.hardware;
    let layouts = &server.layouts;
    let size = format_memory;
    let device = if hardware.gpus == 0 { "cpu" } else { "cuda" };
    let verdict = match layouts.iter().find(|layout| layout.default) {
        Some(layout) => {
            let ReplicaLayout { quant, split, .. } = layout;
            let chosen = format!("--device {device} --quant {quant} --split {split}");
            // On a GPU, 0 means all that is left, also if a deployment has had a fixed cache. On a CPU, only `deploy`
            // knows how much memory the other deployments leave.
            let cache = match hardware.gpus {
                0 => "",
                _ => " --cache-mib 0",
            };
            let command = deploy_hint.format(&format!("{chosen}{cache}"));
            format!("deploy chooses: {chosen}\n{command}")
        }
        None => match &server.shortfall {
            Some(why) => format!("the model does not fit: {why}"),
            None => "this --quant needs a GPU".to_owned(),
        },
    };
    let split_note = match server.full_context_split {
        Some(split) => format!("\nthe full context needs --split {split}"),
        None => String::new(),
    };
    let adapters = match layouts.iter().find(|layout| layout.default) {
        Some(layout) if layout.adapter_bytes > 0 => format!(
            "\nLoRA adapters share {} {}, beside the cache",
            size(layout.adapter_bytes),
            if hardware.gpus == 0 {
                "in each replica"
            } else {
                "on each GPU"
            }
        ),
        _ => String::new(),
    };
    let calibration = match layouts.iter().find(|layout| layout.default) {
        Some(layout) if layout.calibration_bytes > 0 => format!(
            "\ncalibrating takes up to {} of host memory, before the weights are loaded",
            size(layout.calibration_bytes)
        ),
        _ => String::new(),
    };
    let tables = format_ngram_tables(layouts, size);
    let table = format_layouts(server);
    format!("{table}{verdict}{split_note}{adapters}{calibration}{tables}\n\n")
}

/// The line about a model's n-gram tables, if it has any.
fn format_ngram_tables(layouts: &[ReplicaLayout], size: impl Fn(u64) -> String) -> String {
    let layout = layouts.iter().find(|layout| layout.default);
    let Some(layout) = layout
        .or(layouts.first())
        .filter(|layout| layout.ngram_table_bytes > 0)
    else {
        return String::new();
    };
    let on_disk = "they stay on disk, and the disk sets the speed";
    let warning = match layout.ngram_tables_fit {
        Some(true) => String::new(),
        Some(false) => format!("\nwarning: this server has too little, so {on_disk}"),
        None => format!("; on a server with too little, {on_disk}"),
    };
    let bytes = size(layout.ngram_table_bytes);
    format!("\nthe n-gram tables take {bytes} of host memory in each replica{warning}")
}

/// The flag that describes an agent with this much memory in all.
pub(super) fn agent_memory_flag(bytes: u64) -> String {
    format!(
        "--agent-memory={}",
        bytes / 100 * USABLE_HOST_MEMORY_PERCENT
    )
}
