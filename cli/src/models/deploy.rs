//! `izar models deploy` and `scale`: pulls a missing model, sends the settings that were given, and says what has
//! changed.

use anyhow::{anyhow, ensure};
use clap::Args;
use izar_admin_types::{
    DeployResult, DeploymentPlan, DeploymentView, ReplicaSplitSetting, SettingChange,
};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, KernelBackend, KvCacheDtype, WeightQuantization,
    WeightRounding,
};
use izar_text::Defaults;
use serde_json::{Value, json};

use super::dependents::ModelDependents;
use super::plan::fit::FitSettings;
use super::planned_pull::{DeployRequest, PlannedPull};
use super::source::{self, ClusterModel, DeployModelSource};
use super::{calling, scaling, wait};
use crate::consent::ConsentArgs;
use crate::hub::ModelHubArgs;
use crate::names::{ResourceKind, warn_if_similar};
use crate::{GlobalArgs, show};

#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Name of a model (uses its newest revision), the first digits of a revision, the name of a
    /// deployment (keeps its revision), or OWNER/NAME[:QUANTIZATION] on a hub or the address of its
    /// page (pulls the model if it is missing, and then waits)
    model: String,
    /// Name that requests use [default: the model's name]
    #[arg(long)]
    name: Option<String>,
    /// Number of replicas, spread over the agents; 0 stops serving but keeps the deployment
    /// [default: 1]
    #[arg(long)]
    replicas: Option<u32>,
    /// Maximum number of requests that one replica processes concurrently [default: 32; on GPUs, what the cache holds, from 32 to 256; 4 with llama.cpp]
    #[arg(long)]
    max_batch: Option<u32>,
    /// Maximum number of prompt and answer tokens combined; 0 means the model's own limit [default:
    /// 0]
    #[arg(long)]
    max_context: Option<u32>,
    /// Device that runs the model: cpu, cuda (Izar chooses the GPUs), cuda:N for one GPU of
    /// each server, or wgpu [default: cuda if free GPUs fit, else cpu]
    #[arg(long)]
    device: Option<ComputeDevice>,
    /// Weight format in memory: f32, f16, int16, int8, int4, int4-experts (int8, with routed experts in
    /// int4), or on a GPU native (as in the checkpoint) [default: native on a GPU, int8 on a CPU, less
    /// only if nothing else fits; int16 for embedding models]
    #[arg(long)]
    quant: Option<WeightQuantization>,
    /// How int4 and int4-experts round a language model's weights: calibrated (loses less quality; each
    /// agent calibrates at its first start of the model) or plain [default: calibrated]
    #[arg(long, value_name = "calibrated|plain")]
    rounding: Option<WeightRounding>,
    /// Precision of activations with int4 and int8 weights: int8, int16, or auto (int8, with
    /// exceptions such as embedding models) [default: auto]
    #[arg(long)]
    activations: Option<ActivationPrecision>,
    /// Kernels: auto (the fastest for the processor), reference, portable (on a GPU: without
    /// tensor cores), avx2 or avx512 [default: auto]
    #[arg(long)]
    kernels: Option<KernelBackend>,
    /// Format of the key-value cache: f16, f32, or on a GPU bf16 [default: f16]
    #[arg(long)]
    cache_type: Option<KvCacheDtype>,
    /// Size of the key-value cache of each replica, or of each part of a split one, in MiB; 0 means a fixed 512 on a CPU, and what is left of a GPU [default: what is left of a GPU; on a CPU --max-batch contexts, but beyond one at most a quarter of the free memory, and at least 512]
    #[arg(long)]
    cache_mib: Option<u64>,
    /// Split each replica over this many processes, or GPUs from --device on, of one agent; each
    /// has its own cache; auto takes the fewest GPUs that fit, and prefers an even split [default: auto with --device cuda, else 1]
    #[arg(long)]
    split: Option<ReplicaSplitSetting>,
    /// Threads of each replica; auto or 0 means the agent's engine.threads, or else all cores, shared with
    /// other busy models [default: auto]
    #[arg(long, value_parser = parse_threads)]
    threads: Option<u32>,
    /// What proposes tokens, which speeds up answers and never changes them: ngram (from the prompt),
    /// mtp (the checkpoint's draft layers), a smaller model with the same tokenizer, or none [default:
    /// ngram]
    #[arg(long, value_name = "ngram|mtp|none|MODEL")]
    draft: Option<String>,
    /// External engine from the agents' settings, or izar for the built-in one; on servers with GPUs, an
    /// external one defaults to --device cuda [default: as at the import]
    #[arg(long, value_name = "NAME")]
    engine: Option<String>,
    /// Flag for the external engine, without dashes, if its settings list it; repeatable, replaces earlier ones
    #[arg(long, value_name = "FLAG[=VALUE]")]
    engine_option: Vec<String>,
    /// Remove all flags for the external engine
    #[arg(long, conflicts_with = "engine_option")]
    no_engine_option: bool,
    /// Servers for each replica, with vLLM or SGLang; --split counts the GPUs of one [default: 1]
    #[arg(long)]
    nodes: Option<u32>,
    /// Memory to reserve for each worker, in MiB; 0 means the size of its weights and its cache
    /// [default: 0]
    #[arg(long)]
    memory_mib: Option<u64>,
    /// GPUs to reserve for each worker [default: 0]
    #[arg(long)]
    gpus: Option<u32>,
    /// Label that agents must have; repeatable, replaces earlier labels
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Remove all required labels
    #[arg(long, conflicts_with = "label")]
    no_label: bool,
    /// Never place two of its workers on one agent; `--apart=false` allows it again
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    apart: Option<bool>,
    /// Serve it only at these sites, separated by commas [default: at both]
    #[arg(long, value_delimiter = ',')]
    sites: Vec<String>,
    /// Serve it at both sites again
    #[arg(long, conflicts_with = "sites")]
    all_sites: bool,
    /// Sampling defaults for requests that set none, such as temperature=0.2,top_p=0.9 (also top_k,
    /// min_p and repetition_penalty); `model` uses the recommendation in the model's files
    #[arg(long, value_name = "KEY=VALUE,…", value_parser = parse_sampling)]
    sampling: Option<Defaults>,
    /// Unload the model after this long without requests, such as 10m; the next request loads it
    /// again; 0 keeps it loaded [default: 0]
    #[arg(long, value_name = "TIME", value_parser = parse_idle_seconds)]
    idle_after: Option<u32>,
    #[command(flatten)]
    scaling: scaling::AutoscalingArgs,
    /// Show progress until all replicas are ready; fail if one has no place or cannot load
    #[arg(long)]
    wait: bool,
    /// Only show what would change; fail if that does not fit beside what runs now
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Pull a missing model even if it fits on no connected agent
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: ConsentArgs,
    #[command(flatten)]
    hub: ModelHubArgs,
}

fn parse_threads(text: &str) -> Result<u32, &'static str> {
    match text {
        "auto" => Ok(0),
        _ => text.parse().map_err(|_| "expected a whole number, or auto"),
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or("expected KEY=VALUE, such as rack=r7")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_sampling(text: &str) -> Result<Defaults, String> {
    if text == "model" {
        return Ok(Defaults::default());
    }
    let mut values = serde_json::Map::new();
    for pair in text.split(',') {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| format!("`{pair}`: expected KEY=VALUE, such as top_p=0.9"))?;
        let value: serde_json::Number = value
            .parse()
            .map_err(|_| format!("{key}: `{value}` is not a number"))?;
        values.insert(key.to_owned(), value.into());
    }
    serde_json::from_value(Value::Object(values)).map_err(|e| e.to_string())
}

pub fn parse_idle_seconds(text: &str) -> Result<u32, &'static str> {
    match text {
        "0" | "never" => Ok(0),
        _ => crate::duration::parse_seconds(text),
    }
}

pub async fn run(args: &DeployArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    ensure!(
        !args.model.trim().is_empty(),
        "the model's name is empty; give one from `izar models list`, or OWNER/NAME on a hub"
    );
    check_labels(&args.label)?;
    let admin = globals.admin();
    let source = source::find(&args.model, args.name.as_deref(), &args.hub, &admin).await?;
    let (model, is_pulled) = match source {
        DeployModelSource::Cluster(model) => (model, false),
        DeployModelSource::Hub(missing) => {
            match PlannedPull::fetch(&missing, &args.hub, pull_request(args), globals).await {
                Ok(planned) if args.dry_run => return planned.print(globals),
                Ok(planned) => {
                    let name = planned.run(args.force, globals).await?;
                    (ClusterModel::named(&name), true)
                }
                Err(error) => {
                    let (namesake, loss) = missing.find_namesake(error)?;
                    if args.dry_run {
                        eprintln!("{}", loss.describe());
                    } else {
                        args.consent.require(loss, globals.json).await?;
                    }
                    (namesake, false)
                }
            }
        }
    };
    let body = deploy_body(args, &model);
    if args.dry_run {
        return dry_run(args, &body, globals).await;
    }
    require_consent_for_revision(args, &body, globals).await?;
    let result = admin.post("/v1/deployments", &body).await;
    let mut result: DeployResult = result.map_err(|error| with_next_step(error, &args.model))?;
    result.warnings.iter().for_each(|text| print_warning(text));
    warn_if_unintended(args, &result, &admin).await;
    if !globals.json {
        show::print(false, &result, format_deploy_result)?;
    }
    // After a pull, the next thing that its user does is to call the model.
    let waits = args.wait || (is_pulled && result.deployment.blocked.is_empty());
    if waits {
        result.deployment = wait::until_ready(&admin, &result.deployment).await?;
    }
    if waits || globals.json {
        show::print(globals.json, &result, |result| {
            format_state(&result.deployment)
        })?;
    }
    if !globals.json && source::may_be_on_hub(&args.model) && result.deployment.wanted > 0 {
        show::write(&calling::describe(&result.deployment, globals).await)?;
    }
    Ok(())
}

pub async fn scale(name: &str, replicas: u32, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = format!("/v1/deployments/{}/replicas", percent_encode(name));
    let result: DeployResult = globals
        .admin()
        .put(&path, &json!({ "replicas": replicas }))
        .await?;
    show::print(globals.json, &result, format_deploy_result)
}

async fn dry_run(args: &DeployArgs, body: &Value, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let plan = admin.post("/v1/deployment-plan", body).await;
    let plan: DeploymentPlan = plan.map_err(|error| with_next_step(error, &args.model))?;
    plan.outcome
        .warnings
        .iter()
        .for_each(|text| print_warning(text));
    warn_if_unintended(args, &plan.outcome, &admin).await;
    show::print(globals.json, &plan, format_plan)?;
    ensure!(
        plan.fits != Some(false),
        "{} does not fit",
        plan.outcome.deployment.name
    );
    Ok(())
}

/// Asks for consent if the order gives other files to a deployment that knowledge bases or adapters need.
async fn require_consent_for_revision(
    args: &DeployArgs,
    body: &Value,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    let dependents = ModelDependents::read(&admin).await?;
    if dependents.is_empty() {
        return Ok(());
    }
    let plan = admin.post("/v1/deployment-plan", body).await;
    let plan: DeploymentPlan = plan.map_err(|error| with_next_step(error, &args.model))?;
    let changes = &plan.outcome.changes;
    if !changes.iter().any(|change| change.setting == "revision") {
        return Ok(());
    }
    let name = plan.outcome.deployment.name.as_str();
    let effect = format!("replaces the model of deployment {name}");
    dependents
        .require_consent(name, effect, args.consent, globals)
        .await
}

/// If the controller does not know the model, adds how to get it.
fn with_next_step(error: anyhow::Error, model: &str) -> anyhow::Error {
    let refusal = error.root_cause().to_string();
    if !refusal.starts_with(&format!("model: there is no {model};")) {
        return error;
    }
    anyhow!(
        "{refusal}; to pull a model from a hub, give OWNER/NAME, and for files on this machine, first run `izar models import PATH`"
    )
}

pub fn print_warning(text: &str) {
    eprintln!("warning: {}", crate::printable::text(text));
}

/// Says why the last change does not start, and what runs instead.
pub fn describe_failed_change(view: &DeploymentView) -> Option<String> {
    let failure = view.failed_change.as_ref()?;
    let consequence = if failure.reverted {
        "the previous settings run until you deploy again"
    } else {
        "Izar keeps trying"
    };
    Some(format!(
        "the last change cannot start ({}); {consequence}",
        failure.reason
    ))
}

fn check_labels(labels: &[(String, String)]) -> anyhow::Result<()> {
    for (key, value) in labels {
        ensure!(
            labels
                .iter()
                .all(|(other, its)| other != key || its == value),
            "label {key:?} takes one value, but several are given"
        );
    }
    Ok(())
}

/// Warns of a new deployment that may have been meant as a change: its name is mistyped, or was left out.
async fn warn_if_unintended(args: &DeployArgs, result: &DeployResult, admin: &AdminClient) {
    if !result.created {
        return;
    }
    let DeploymentView { name, model, .. } = &result.deployment;
    let deployments = ResourceKind::DEPLOYMENT.list(admin).await;
    if args.name.is_some() {
        let others = deployments.names().filter(|other| *other != name.as_str());
        return warn_if_similar("deployment", name.as_str(), others);
    }
    let serving = deployments.rows().filter(|row| row["model"] == *model);
    let mut serving = serving.filter_map(|row| row["name"].as_str());
    if let Some(other) = serving.find(|other| *other != name.as_str()) {
        eprintln!(
            "warning: deployment {name} is new, and {other} serves {model} already; did you mean --name {other}?"
        );
    }
}

fn pull_request(args: &DeployArgs) -> DeployRequest<'_> {
    DeployRequest {
        name: args.name.as_deref(),
        engine: args.engine.as_deref(),
        device: args.device,
        is_at_all_sites: args.sites.is_empty(),
        fit: FitSettings {
            quant: args.quant,
            max_context: args.max_context,
            max_batch: args.max_batch,
            split: match args.split {
                Some(ReplicaSplitSetting::Parts(parts)) => Some(parts),
                _ => None,
            },
            cache_bytes: args.cache_mib.unwrap_or(0).saturating_mul(1 << 20),
            uses_draft_layers: args.draft.as_deref() == Some("mtp"),
        },
    }
}

/// Options that were not given are null: the controller leaves these settings unchanged.
fn deploy_body(args: &DeployArgs, model: &ClusterModel) -> Value {
    let labels = (args.no_label || !args.label.is_empty()).then(|| {
        args.label
            .iter()
            .cloned()
            .collect::<std::collections::BTreeMap<_, _>>()
    });
    let mut body = json!({
        "name": args.name.as_ref().or(model.default_name.as_ref()),
        "model": model.model,
        "replicas": args.replicas,
        "max_batch": args.max_batch,
        "max_context": args.max_context,
        "quant": args.quant,
        "device": args.device,
        "split": args.split,
        "activations": args.activations,
        "kernels": args.kernels,
        "cache_type": args.cache_type,
        "cache_bytes": args.cache_mib.map(|mib| mib.saturating_mul(1 << 20)),
        "constraints": {
            "memory_bytes": args.memory_mib.map(|mib| mib.saturating_mul(1 << 20)),
            "gpus": args.gpus,
            "labels": labels,
            "apart": args.apart,
            "sites": (args.all_sites || !args.sites.is_empty()).then_some(&args.sites),
        },
        "sampling": args.sampling,
    });
    let options = args
        .engine_option
        .iter()
        .map(|option| option.split_once('=').unwrap_or((option, "")));
    let has_options = args.no_engine_option || !args.engine_option.is_empty();
    // These fields are sent only if they are set.
    for (field, value) in [
        ("idle_after_s", json!(args.idle_after)),
        ("draft", json!(args.draft)),
        ("engine", json!(args.engine)),
        (
            "engine_options",
            json!(has_options.then(|| Value::from_iter(options))),
        ),
        ("nodes", json!(args.nodes)),
        ("threads", json!(args.threads)),
        ("rounding", json!(args.rounding)),
    ] {
        if !value.is_null() {
            body[field] = value;
        }
    }
    args.scaling.add_to(&mut body);
    body
}

/// Describes each setting that changed, and how far the deployment is.
fn format_deploy_result(result: &DeployResult) -> String {
    let view = &result.deployment;
    let heading = match &result.changes[..] {
        _ if result.created => format!("created deployment {}\n", view.name),
        [] => "nothing changed: ".to_owned(),
        _ => format!("{} changed:\n", view.name),
    };
    heading + &format_changes(result) + &format_state(view) + &format_remarks(result)
}

fn format_plan(plan: &DeploymentPlan) -> String {
    let outcome = &plan.outcome;
    let name = &outcome.deployment.name;
    let mut text = match &outcome.changes[..] {
        _ if outcome.created => format!("{name} would be created\n"),
        [] => format!("{name} would not change\n"),
        _ => format!("{name} would change:\n{}", format_changes(outcome)),
    };
    if let Some(bytes) = plan.least_bytes {
        text += &format!(
            "each process or GPU needs at least {} MiB\n",
            bytes.div_ceil(1 << 20)
        );
    }
    let verdict = match plan.fits {
        Some(true) => "it fits",
        Some(false) => "it does not fit",
        None => "this controller cannot tell whether it fits",
    };
    text += &format!("{verdict}: {}\n", describe_replicas(&outcome.deployment));
    text + &format_remarks(outcome) + "Nothing was changed.\n"
}

fn format_changes(result: &DeployResult) -> String {
    let mut text = String::new();
    for SettingChange { setting, from, to } in &result.changes {
        let [from, to] = [from, to].map(|value| format_setting_value(setting, value));
        text += &format!("  {setting}: {from} -> {to}\n");
    }
    text
}

fn format_remarks(result: &DeployResult) -> String {
    let view = &result.deployment;
    let mut text = String::new();
    if !view.blocked.is_empty() {
        text += &format!("  {}\n", view.blocked);
    }
    if view.scaling.is_some() {
        text += &format!("{} {}\n", view.name, scaling::describe_rule(&view.options));
    }
    for note in &result.notes {
        text += &format!("note: {note}\n");
    }
    text
}

fn format_state(view: &DeploymentView) -> String {
    let DeploymentView {
        name,
        wanted,
        ready,
        ..
    } = view;
    let replicas_text = describe_replicas(view);
    if let Some(failure) = describe_failed_change(view) {
        format!("{name}: {failure}\n")
    } else if view.asleep {
        format!("{name} is asleep; the next request loads {replicas_text}\n")
    } else if ready >= wanted {
        format!("{name} serves {replicas_text}\n")
    } else if view.blocked.is_empty() {
        format!("{name} is starting {replicas_text}; see izar models list\n")
    } else {
        format!("{name} is saved, but cannot run {replicas_text} until there is room:\n")
    }
}

fn describe_replicas(view: &DeploymentView) -> String {
    let model = &view.model;
    let count = view.desired_replicas();
    let replicas = if count == 1 { "replica" } else { "replicas" };
    format!(
        "{model} (revision {}, {}) with {count} {replicas}{}",
        show::short_hash(&view.revision),
        view.describe_engine(),
        describe_site_limit(&view.constraints.sites)
    )
}

/// What `--idle-after` means for a deployment.
pub fn describe_idle_timeout(seconds: u32) -> String {
    match u64::from(seconds) {
        0 => "stays loaded".to_owned(),
        seconds => format!(
            "sleeps after {} without requests",
            show::duration(1000 * seconds)
        ),
    }
}

pub fn describe_site_limit(sites: &std::collections::BTreeSet<izar_common::id::SiteId>) -> String {
    match sites.first() {
        Some(site) if sites.len() == 1 => format!(" here (limited to site {site})"),
        _ => String::new(),
    }
}

/// Shortens revisions, and removes the quotes from strings.
fn format_setting_value(setting: &str, value: &Value) -> String {
    match value.as_str() {
        Some(hash) if setting == "revision" => hash.chars().take(12).collect(),
        Some(word) => word.to_owned(),
        None => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        deploy: DeployArgs,
    }

    fn deploy(arguments: &[&str]) -> Value {
        deploy_body(
            &Line::parse_from(["deploy", "m"].iter().chain(arguments)).deploy,
            &ClusterModel::named("m"),
        )
    }

    #[test]
    fn only_given_options_are_sent() {
        let said = |value: &Value| {
            value
                .as_object()
                .unwrap()
                .values()
                .filter(|v| !v.is_null())
                .count()
        };
        let bare = deploy(&[]);
        assert_eq!(
            (said(&bare), said(&bare["constraints"])),
            (2, 0),
            "the model and an empty group: {bare}"
        );
        assert!(bare.get("rounding").is_none());
        assert_eq!(deploy(&["--rounding", "plain"])["rounding"], "plain");
        let all = deploy(&["--replicas", "2", "--label", "rack=r7", "--apart"]);
        assert_eq!(
            (&all["replicas"], &all["constraints"]["apart"]),
            (&json!(2), &json!(true))
        );
        assert_eq!(all["constraints"]["labels"], json!({ "rack": "r7" }));
        let none = deploy(&["--no-label", "--apart=false"]);
        assert_eq!(
            (
                &none["constraints"]["labels"],
                &none["constraints"]["apart"]
            ),
            (&json!({}), &json!(false))
        );
    }

    #[test]
    fn sampling_defaults_are_parsed() {
        let read = parse_sampling("temperature=0.2,top_k=40").unwrap();
        assert_eq!(
            read,
            Defaults {
                temperature: Some(0.2),
                top_k: Some(40),
                ..Defaults::default()
            }
        );
        assert_eq!(parse_sampling("model"), Ok(Defaults::default()));
        for (wrong, part) in [
            ("warm", "expected KEY=VALUE"),
            ("top_p=much", "top_p"),
            ("heat=1", "heat"),
        ] {
            assert!(parse_sampling(wrong).unwrap_err().contains(part), "{wrong}");
        }
    }
}
