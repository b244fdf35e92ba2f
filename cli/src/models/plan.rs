//! `izar models plan`: what fits where, from a model's configuration alone.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use izar_admin_types::Models;
use izar_client::admin::escape;
use izar_common::wire::agent::Quant;
use izar_formats::model::weights::Source;
use izar_formats::{gguf, published};
use izar_hub::Reference;
use izar_scheduler::disks::{Disk, Need};
use izar_scheduler::sizing::MEMORY_SHARE;
use izar_scheduler::sizing::hardware::Hardware;
use izar_scheduler::sizing::report::{Given, Layout, Report, Server};
use izar_sizing::Footprint;
use serde_json::Value;

use crate::hub::HubOptions;
use crate::{Common, show};

/// Configurations have a few kilobytes.
const CONFIG_LIMIT: u64 = 1 << 20;

const NAME_GPUS: &str = "name the GPUs to plan for, as in --gpus 8xA100-80GB";

#[derive(Debug, Args)]
pub struct Plan {
    /// An imported model, OWNER/NAME[:QUANTIZATION] on a hub, or on this machine a folder, a .gguf file or a config.json
    model: String,
    /// The GPUs of one server, such as 8xA100-80GB; files then need no cluster [default: the connected servers]
    #[arg(long)]
    gpus: Option<Hardware>,
    /// Show only this weight format [default: the best, and each smaller one]
    #[arg(long)]
    quant: Option<Quant>,
    /// Require this context, and count requests of this length [default: count those of 4096 tokens]
    #[arg(long, value_name = "TOKENS")]
    max_context: Option<u32>,
    /// Maximum number of requests that one replica processes concurrently [default: 32]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    max_batch: Option<u32>,
    /// Count the memory of this draft: mtp, or a smaller model (imported if MODEL is, otherwise a path) [default: none]
    #[arg(long, value_name = "ngram|mtp|none|MODEL")]
    draft: Option<String>,
    #[command(flatten)]
    hub: HubOptions,
}

pub async fn run(plan: &Plan, common: &Common) -> anyhow::Result<()> {
    let path = Path::new(&plan.model);
    let report = if path.exists() {
        let footprint = read(path).with_context(|| format!("read {}", path.display()))?;
        compute(plan, &footprint, file_bytes(path), common).await?
    } else if let Some(model) = Reference::unless_file(&plan.model)
        && !is_imported(&plan.model, common).await
    {
        let outline = plan
            .hub
            .outline(&model, izar_hub::Purpose::default())
            .await?;
        let footprint = outline.footprint().context(
            "only language models need a plan; others take about the size of their files",
        )?;
        let weights = outline
            .files()
            .iter()
            .filter(|file| is_weights(file.path.as_str()));
        let file_bytes = weights.map(|file| file.bytes).sum();
        compute(plan, footprint, Some(file_bytes), common).await?
    } else {
        let asked = common.admin().get(&question(plan)).await;
        asked
            .with_context(|| format!("there is no file {}, so the cluster was asked", plan.model))?
    };
    ensure!(
        !report.servers.is_empty(),
        "no agent is connected; {NAME_GPUS}"
    );
    show::print(common.json, &report, human)
}

/// The names of imported models may have a slash too.
async fn is_imported(name: &str, common: &Common) -> bool {
    let listed = common.admin().get::<Models>("/v1/models?stale=true").await;
    listed.is_ok_and(|listed| listed.models.iter().any(|model| model.name == name))
}

fn read(path: &Path) -> anyhow::Result<Footprint> {
    let has_extension =
        |path: &Path, wanted: &str| path.extension().is_some_and(|found| found == wanted);
    let config = if path.is_dir() {
        // The weights may be missing, or still on their way.
        match Source::open(path).and_then(|source| Footprint::read(&source)) {
            Ok(footprint) => return Ok(footprint),
            Err(_) => path.join("config.json"),
        }
    } else if has_extension(path, "json") {
        path.to_owned()
    } else {
        return Ok(Footprint::read(&Source::open(path)?)?);
    };
    let file = std::fs::File::open(&config)
        .context("open config.json (for GGUF, name the file itself)")?;
    let mut text = Vec::new();
    file.take(CONFIG_LIMIT + 1).read_to_end(&mut text)?;
    ensure!(
        text.len() as u64 <= CONFIG_LIMIT,
        "it has more than {CONFIG_LIMIT} bytes; name the model's config.json"
    );
    Ok(Footprint::from_json("config.json", &text)?)
}

/// Plans a model that is not imported.
async fn compute(
    plan: &Plan,
    footprint: &Footprint,
    file_bytes: Option<u64>,
    common: &Common,
) -> anyhow::Result<Report> {
    let hardware = match &plan.gpus {
        Some(gpus) => vec![gpus.clone()],
        None => servers(common)
            .await
            .with_context(|| format!("without a cluster, {NAME_GPUS}"))?,
    };
    let given = Given {
        quant: plan.quant,
        max_context: plan.max_context,
        max_batch: plan.max_batch,
        uses_draft_layers: plan.draft.as_deref() == Some("mtp"),
        level: None,
    };
    let draft = match plan.draft.as_deref() {
        None | Some("ngram" | "mtp" | "none") => None,
        Some(path) => Some(read(Path::new(path)).with_context(|| format!("--draft: read {path}"))?),
    };
    let footprint = &footprint.clone().with_draft(draft.map(Into::into));
    let mut report = Report::new(footprint, hardware, given).map_err(|why| anyhow!(why))?;
    if let Some(file_bytes) = file_bytes {
        let mut disks: Vec<Disk> = match plan.gpus {
            Some(_) => Vec::new(),
            // A controller of version 0.2.0 lists none.
            None => {
                serde_json::from_value(known(common).await?["disks"].take()).unwrap_or_default()
            }
        };
        for disk in &mut disks {
            disk.needed_bytes = file_bytes;
        }
        report.disks = Some(Need::new(file_bytes, disks));
    }
    Ok(report)
}

fn is_weights(name: &str) -> bool {
    published::is_weights(name) || name.ends_with(".gguf")
}

/// The size of a local model's weights, if all of them are there.
fn file_bytes(path: &Path) -> Option<u64> {
    Source::open(path).ok()?;
    let files = match path.is_dir() {
        true => {
            let entries = std::fs::read_dir(path).ok()?.flatten();
            let names =
                Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
            let weights = published::weights(&Vec::from_iter(names.iter().map(String::as_str)));
            weights.iter().map(|name| path.join(name)).collect()
        }
        false => gguf::parts(path).ok()?,
    };
    files
        .iter()
        .map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}

/// The kinds of servers that are connected.
pub async fn servers(common: &Common) -> anyhow::Result<Vec<Hardware>> {
    Ok(serde_json::from_value(
        known(common).await?["servers"].take(),
    )?)
}

async fn known(common: &Common) -> anyhow::Result<Value> {
    common.admin().get("/v1/hardware").await
}

fn question(plan: &Plan) -> String {
    let pairs = [
        plan.gpus
            .as_ref()
            .map(|server| format!("gpus={}x{}", server.gpus, escape(&server.name))),
        plan.quant.map(|quant| format!("quant={quant}")),
        plan.max_context
            .map(|tokens| format!("max_context={tokens}")),
        plan.max_batch
            .map(|requests| format!("max_batch={requests}")),
        plan.draft
            .as_ref()
            .map(|draft| format!("draft={}", escape(draft))),
    ];
    let pairs: Vec<String> = pairs.into_iter().flatten().collect();
    format!(
        "/v1/models/{}/plan?{}",
        escape(&plan.model),
        pairs.join("&")
    )
}

fn human(report: &Report) -> String {
    let tables: String = report.servers.iter().map(human_server).collect();
    let disks: String = report.disks.iter().map(human_disks).collect();
    format!(
        "{tables}Memory is for each GPU or host, with nothing else on it. The full context has {} tokens.\n\
         REQUESTS of {} tokens fit the cache together; a replica runs up to {} at once (--max-batch).\n{disks}",
        report.context, report.request_tokens, report.max_batch
    )
}

fn human_disks(need: &Need) -> String {
    let mut text = format!(
        "The files take {} of disk on every controller, and on every agent that runs the model.\n",
        show::bytes(need.file_bytes)
    );
    for disk in &need.too_small {
        let [spare, needed] = [disk.spare_bytes, disk.needed_bytes].map(show::bytes);
        let (role, node) = (disk.role, &disk.node);
        text += &format!(
            "The disk of {role} {node} is too small: it has room for {spare} of {needed}.\n"
        );
    }
    text
}

fn human_server(server: &Server) -> String {
    let (hardware, layouts) = (&server.hardware, &server.layouts);
    let size = |bytes: u64| match bytes >> 30 {
        0 => format!("{} MiB", bytes.div_ceil(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    };
    let row = |layout: &Layout| {
        let if_fits = |text: String| show::or_dash(layout.fits.then_some(text));
        vec![
            layout.split.min(hardware.gpus).to_string(),
            layout.quant.to_string(),
            size(layout.weight_bytes),
            if layout.fits { "yes" } else { "no" }.to_owned(),
            if_fits(size(layout.cache_bytes)),
            if_fits(layout.context.to_string()),
            if_fits(layout.requests.to_string()),
        ]
    };
    let rows: Vec<_> = layouts.iter().map(row).collect();
    let table = show::table(
        &[
            "GPUS", "QUANT", "WEIGHTS", "FITS", "CACHE", "CONTEXT", "REQUESTS",
        ],
        &rows,
    );
    let (title, device) = match hardware.gpus {
        0 => (format!("CPU with {}", size(hardware.memory_bytes)), "cpu"),
        gpus => (format!("{gpus} x {}", hardware.name), "cuda"),
    };
    let verdict = match layouts.iter().find(|layout| layout.default) {
        Some(Layout { quant, split, .. }) => {
            format!("deploy chooses: --device {device} --quant {quant} --split {split}")
        }
        None if layouts.is_empty() => "this --quant needs a GPU".to_owned(),
        None => {
            // A controller of version 0.2.0 gives no reason.
            let why = server.shortfall.as_deref();
            let why = why.unwrap_or("it needs more memory, or a smaller --max-context");
            format!("the model does not fit: {why}")
        }
    };
    let more = match server.full_context_split {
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
    format!("{title}\n{table}{verdict}{more}{adapters}\n\n")
}

/// The flag that describes an agent with this much memory in all.
pub(super) fn agent_memory_flag(bytes: u64) -> String {
    format!("--agent-memory={}", bytes / 100 * MEMORY_SHARE)
}
