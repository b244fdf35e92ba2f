//! Deploys models: checks every setting of a deployment, and manages aliases.

pub(super) mod draft;
mod external;
mod free_gpus;
pub mod preview;
mod rounding;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::{DeployResult, ReplicaSplitSetting, SettingChange};
use izar_common::engines::ModelEngineKind;
use izar_common::id::{DeploymentId, MAX_ID_NAME_BYTES, SiteId};
use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype,
    WeightQuantization, WeightRounding,
};
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_hub::HubModelRef;
use izar_inference::sampling;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::sizing::{AutoSizingFlags, MAX_SPLIT_RANKS, best_precision};
use izar_state::command::Command;
use izar_state::deployments::SamplingDefaults;
use izar_state::deployments::options::ServingOptions;
use izar_state::deployments::rollouts::RolloutStatus;
use izar_state::{
    Deployment, MAX_DEPLOYMENT_REPLICAS, PlacementConstraints, RegisteredModel, ReplicatedConfig,
};
use izar_text::Defaults;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::models::find_model;
use super::proposals::{UnreadJsonBody, check_range, parse_deployment_name, read_json};
use super::{ControlApi, ControlApiState, options, redeploy, sizing};
use crate::describe;

/// Most sequences in a batch. With more, a step would take seconds on any processor.
const MAX_BATCH_SEQUENCES: u32 = 4096;

/// Most threads of a worker, as in an agent's settings.
const MAX_THREADS_PER_MODEL_WORKER: u32 = 1024;

/// Limits for the size of the KV cache. A smaller one holds no sequence, and a larger number was probably meant in
/// another unit.
const MIN_KV_CACHE_BYTES: u64 = 1 << 20;
const MAX_KV_CACHE_BYTES: u64 = 1 << 44;

/// Most GPUs for one worker, and most labels that its agent must have.
const MAX_GPUS_PER_WORKER: u32 = 64;
const MAX_CONSTRAINT_LABELS: usize = 32;

/// Missing fields stay unchanged, or get their default in a new deployment.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Deploy {
    name: Option<String>,
    /// A model or a revision; otherwise a deployment or its alias, which keeps its revision. The address of a model on
    /// a hub stands for `OWNER/NAME`, and pulls nothing.
    model: String,
    replicas: Option<u32>,
    max_batch: Option<u32>,
    max_context: Option<u32>,
    /// A new deployment takes free GPUs if they can run all its replicas, and otherwise the CPU.
    device: Option<ComputeDevice>,
    quant: Option<WeightQuantization>,
    /// How a language model's weights are rounded to four bits. A deployment that begins to round, or gets another
    /// revision, is `calibrated` by default.
    rounding: Option<WeightRounding>,
    activations: Option<ActivationPrecision>,
    kernels: Option<KernelBackend>,
    cache_type: Option<KvCacheDtype>,
    cache_bytes: Option<u64>,
    split: Option<ReplicaSplitSetting>,
    /// The threads of each worker; 0 lets its agent decide.
    threads: Option<u32>,
    /// What proposes tokens: `ngram`, `mtp`, `none`, or the name or revision of a draft model.
    draft: Option<String>,
    /// An engine in the agents' settings, or `izar` for the built-in one.
    engine: Option<String>,
    /// Replaces all options of an external engine.
    engine_options: Option<BTreeMap<String, String>>,
    nodes: Option<u32>,
    /// 0 keeps the model loaded.
    idle_after_s: Option<u32>,
    /// The load may raise the number of replicas up to this; 0 turns that off.
    max_replicas: Option<u32>,
    /// How long requests must keep waiting before a replica is added; 0 means the default, 60.
    scale_up_after_s: Option<u32>,
    /// How long a replica must be unneeded before it is drained; 0 means the default, 900.
    scale_down_after_s: Option<u32>,
    #[serde(default)]
    constraints: SomeConstraints,
    /// Sampling defaults, for requests that set none.
    #[schemars(with = "Option<izar_admin_types::SamplingDefaultsView>")]
    sampling: Option<Defaults>,
}

impl Deploy {
    /// Reads a request, and replaces a hub's address by the name that its model has in the cluster.
    async fn read(control: &ControlApi, body: UnreadJsonBody<Self>) -> Result<Self, Error> {
        let mut request = read_json(body).await?;
        if !izar_hub::is_address(&request.model) {
            return Ok(request);
        }
        // A name in the cluster may look like an address.
        let config = control.linearizable_config().await?;
        if find_model(&request.model, &config).is_err()
            && request.named_deployment(&config).is_none()
        {
            let model = request.model.parse::<HubModelRef>();
            let model = model.map_err(|why| Error::Invalid(format!("model: {why}")))?;
            request.model = model.cluster_name();
        }
        Ok(request)
    }

    /// The deployment that this request is about, and its model.
    fn resolve_target<'a>(
        &self,
        config: &'a ReplicatedConfig,
    ) -> Result<(DeploymentId, &'a RegisteredModel), Error> {
        match find_model(&self.model, config) {
            Ok(model) => {
                let name = self.name.as_deref().unwrap_or(&model.manifest.name);
                Ok((parse_deployment_name(name)?, model))
            }
            Err(unknown) => self.named_deployment(config).ok_or(unknown),
        }
    }

    fn named_deployment<'a>(
        &self,
        config: &'a ReplicatedConfig,
    ) -> Option<(DeploymentId, &'a RegisteredModel)> {
        let id = DeploymentId::new(&self.model).ok()?;
        let aliased = || config.deployment_of_any_site(config.aliases.get(&id)?);
        let existing = config.deployment_of_any_site(&id).or_else(aliased)?;
        // Another name would look like a copy or a renaming, and be neither.
        if self
            .name
            .as_deref()
            .is_some_and(|name| name != existing.id.as_str())
        {
            return None;
        }
        Some((existing.id.clone(), config.models.get(&existing.revision)?))
    }

    fn options(&self) -> options::SetOptions {
        options::SetOptions {
            idle_after_s: self.idle_after_s,
            max_replicas: self.max_replicas,
            scale_up_after_s: self.scale_up_after_s,
            scale_down_after_s: self.scale_down_after_s,
            ..Default::default()
        }
    }
}

/// The constraints to change.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SomeConstraints {
    memory_bytes: Option<u64>,
    gpus: Option<u32>,
    /// Replaces all labels; an empty list removes them.
    labels: Option<BTreeMap<String, String>>,
    apart: Option<bool>,
    /// An empty list means all sites.
    sites: Option<BTreeSet<SiteId>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAlias {
    deployment: DeploymentId,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct UndeployResponse {
    undeployed: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct SetAliasResponse {
    alias: String,
    deployment: String,
    /// Present if the alias now stands for another kind of model.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct RemoveAliasResponse {
    alias: String,
    deployment: (),
}

pub async fn deploy(
    State(control): ControlApiState,
    body: UnreadJsonBody<Deploy>,
) -> Result<Json<DeployResult>, Error> {
    let request = Deploy::read(&control, body).await?;
    let fleet = prepare_deployment(&control, &request).await?;
    let before = control.linearizable_config().await?;
    let (desired, _) = desired_deployment(&control, &request, &before, &fleet)?;
    let new_options = request
        .options()
        .apply_to(&before.options_of(&desired.id))?;
    let is_retrying = is_retry(&before, &desired, &new_options);
    let after = preview::config_after(&control, &before, &desired, new_options);

    let Json(mut result) = control
        .propose_deployment(|config| desired_deployment(&control, &request, config, &fleet))
        .await?;
    result.warnings = warnings::for_change(&before, &after, &fleet, &desired.id);
    let adapter_warning = control
        .deps
        .raft
        .state()
        .read(|state| warnings::for_adapters(state, &before, &desired));
    result.warnings.extend(adapter_warning);
    if is_retrying {
        let reset_rollout = before
            .rollouts
            .get(&desired.id)
            .map(RolloutStatus::without_failure);
        control
            .propose(Command::set_rollout(desired.id.clone(), reset_rollout))
            .await?;
        result.deployment = describe::deployment(&desired, &after, &fleet);
    }

    let old_options = &result.deployment.options;
    let changes = changed_options(old_options, &request.options().apply_to(old_options)?);
    if !changes.is_empty() {
        let name = result.deployment.name.clone();
        options::change(&control, name.clone(), request.options()).await?;
        let config = control.linearizable_config().await?;
        if let Some(deployment) = config.deployment_of_any_site(&name) {
            result.deployment =
                describe::deployment(deployment, &config, &control.deps.agents.fleet());
        }
        if !result.created {
            result.changes.extend(changes);
        }
    }
    Ok(Json(result))
}

/// Whether a request repeats a change that this site has reverted, and asks for nothing else.
fn is_retry(config: &ReplicatedConfig, desired: &Deployment, options: &ServingOptions) -> bool {
    config.reverted_deployments.get(&desired.id) == Some(desired)
        && *config.options_of(&desired.id) == *options
}

/// Makes the checks that have to wait for something. Returns the fleet to plan for.
async fn prepare_deployment(control: &ControlApi, request: &Deploy) -> Result<FleetView, Error> {
    for site in request.constraints.sites.iter().flatten() {
        control.check_site(site)?;
    }
    let site = control.deps.raft.state().read(|state| state.site().clone());
    let config = control.linearizable_config().await?;
    let (id, model) = request.resolve_target(&config)?;
    let draft = draft::requested_model(request, &id, &config)?;
    if let Some(draft) = draft {
        draft::check_model(control, model, draft).await?;
    }
    let mut fleet = control.fleet_for_sizing(model, draft).await;
    if request
        .constraints
        .sites
        .as_ref()
        .is_some_and(|sites| !sites.is_empty() && !sites.contains(&site))
    {
        // The servers here say nothing about those of the other site.
        fleet.agents.clear();
    }
    Ok(fleet)
}

fn changed_options(old: &ServingOptions, new: &ServingOptions) -> Vec<SettingChange> {
    let options = [
        ("idle_after_s", old.idle_after_s, new.idle_after_s),
        ("max_replicas", old.max_replicas, new.max_replicas),
        (
            "scale_up_after_s",
            old.scale_up_after_s,
            new.scale_up_after_s,
        ),
        (
            "scale_down_after_s",
            old.scale_down_after_s,
            new.scale_down_after_s,
        ),
    ];
    let changed = options.into_iter().filter(|(_, from, to)| from != to);
    changed
        .map(|(setting, from, to)| SettingChange {
            setting: setting.into(),
            from: from.unwrap_or(0).into(),
            to: to.unwrap_or(0).into(),
        })
        .collect()
}

pub async fn undeploy(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<UndeployResponse>, Error> {
    let id = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    control.propose(Command::Undeploy(id.clone())).await?;
    log::info!(deployment:% = id; "deployment removed");
    Ok(Json(UndeployResponse {
        undeployed: id.into(),
    }))
}

pub async fn set_alias(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<SetAlias>,
) -> Result<Json<SetAliasResponse>, Error> {
    let alias = parse_deployment_name(&name)?;
    let request = read_json(body).await?;
    let config = control.linearizable_config().await?;
    let old = config
        .aliases
        .get(&alias)
        .and_then(|id| config.deployments.get(id));
    let both = old.zip(config.deployment_of_any_site(&request.deployment));
    let warning = both.and_then(|(old, new)| warnings::for_model_kind(&config, &alias, old, new));
    let deployment = Some(request.deployment.clone());
    control
        .propose(Command::SetAlias {
            alias: alias.clone(),
            deployment,
        })
        .await?;
    log::info!(alias:%, deployment:% = request.deployment; "alias set");
    Ok(Json(SetAliasResponse {
        alias: alias.into(),
        deployment: request.deployment.into(),
        warning,
    }))
}

pub async fn remove_alias(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<RemoveAliasResponse>, Error> {
    let alias = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    control
        .propose(Command::SetAlias {
            alias: alias.clone(),
            deployment: None,
        })
        .await?;
    log::info!(alias:%; "alias removed");
    Ok(Json(RemoveAliasResponse {
        alias: alias.into(),
        deployment: (),
    }))
}

/// The deployment to propose for a request. Also returns notes for the operator.
fn desired_deployment(
    control: &ControlApi,
    request: &Deploy,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Result<(Deployment, Vec<String>), Error> {
    let (mut deployment, notes) = free_gpus::build_preferring_gpus(request, config, fleet)?;
    let state = control.deps.raft.state();
    if state.read(|state| state.shared_feature_level()) >= FEATURE_LEVEL_6 {
        rounding::limit_loss(&mut deployment, config);
    }
    Ok((deployment, notes))
}

/// The existing deployment, or the defaults, with the fields that `request` sets. Also returns notes for the operator.
fn build_deployment(
    request: &Deploy,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Result<(Deployment, Vec<String>), Error> {
    let (id, model) = request.resolve_target(config)?;
    let old = config.deployment_of_any_site(&id);
    let base = old.cloned().unwrap_or_else(|| Deployment {
        id,
        revision: model.revision,
        replicas: 1,
        engine: EngineOptions::default(),
        constraints: PlacementConstraints::default(),
        sampling: SamplingDefaults::default(),
    });
    let mut engine = build_engine_options(request, &base.engine, model)?;
    engine.external = external::choose_engine(request, &base.engine, model, fleet)?;
    engine.limits_rounding_loss &= engine.external.is_none();
    rounding::check_request(request.rounding, model)?;
    external::fill_defaults(
        request,
        old.map(|old| &old.engine),
        model,
        fleet,
        &mut engine,
    )?;
    engine.draft = draft::choose_method(request, old, model, &engine, config)?;
    let is_built_in = engine.external.is_none();
    let is_new = old.is_none_or(|old| old.engine.external.is_some());
    let is_auto = request.split == Some(ReplicaSplitSetting::Auto) && engine.device.is_cuda();
    // `native` cannot follow a deployment that leaves a GPU's kernels.
    let loses_quant = engine.quant == WeightQuantization::Native && engine.check().is_err();
    let auto = AutoSizingFlags {
        quant: is_built_in && request.quant.is_none() && (is_new || loses_quant),
        split: is_auto
            || (is_new && request.split.is_none() && engine.device == ComputeDevice::AnyCuda),
        cache: request.cache_bytes.is_none()
            && (is_new || old.is_some_and(|old| draft::resizes_kv_cache(old, &engine, fleet))),
    };
    if auto.quant {
        engine.quant = default_quant(model, &engine, fleet);
    }
    engine.check().map_err(Error::Invalid)?;
    let replicas = check_range(
        "replicas",
        request.replicas.unwrap_or(base.replicas),
        0,
        MAX_DEPLOYMENT_REPLICAS,
    )?;
    let serving_options = request.options().apply_to(&config.options_of(&base.id))?;
    options::check_replica_bounds(replicas, &serving_options)?;
    let constraints = build_constraints(&request.constraints, &base.constraints)?;
    let sampling = match &request.sampling {
        Some(requested_sampling) => sampling::validate_defaults(requested_sampling)
            .map_err(|reason| Error::Invalid(format!("sampling.{reason}")))?,
        None => base.sampling,
    };
    let mut deployment = Deployment {
        revision: model.revision,
        replicas,
        engine,
        constraints,
        sampling,
        ..base
    };
    let mut notes = Vec::new();
    if is_built_in && model.manifest.engine() == ModelEngineKind::Decoder {
        let grow_for_replicas = is_new.then_some(serving_options.max_replicas.unwrap_or(replicas));
        (deployment.engine, notes) = sizing::choose_engine_options(
            config,
            fleet,
            &deployment,
            auto,
            is_auto,
            grow_for_replicas,
        )?;
        if old.is_none() && request.max_batch.is_none() {
            deployment.engine.max_batch = sizing::choose_batch(config, fleet, &deployment);
        }
    }
    draft::check_layers(&deployment, old, fleet)?;
    notes.extend(draft::size_note(&deployment, fleet));
    notes.extend(rounding::choose(
        request.rounding,
        &mut deployment,
        config,
        fleet,
    )?);
    if let Some(old) = old {
        let mut requested = deployment.clone();
        // A rounding that follows from the new revision is not a change that the operator asked for.
        if request.rounding.is_none() {
            requested.engine.is_calibrated = old.engine.is_calibrated;
        }
        redeploy::check_revision_intended(&request.model, old, &requested, config)?;
    }
    Ok((deployment, notes))
}

/// The precision of a new deployment, if it fits. Encoders are small, and their vectors are compared with
/// stored ones, so their weights stay nearly exact. So do those of speech models, where one wrong word matters.
fn default_quant(
    model: &RegisteredModel,
    engine: &EngineOptions,
    fleet: &FleetView,
) -> WeightQuantization {
    match model.manifest.engine() {
        ModelEngineKind::Decoder => best_precision(fleet.footprint(&model.revision), engine),
        ModelEngineKind::Encoder | ModelEngineKind::Speech => WeightQuantization::Int16,
        ModelEngineKind::Echo | ModelEngineKind::External => EngineOptions::default().quant,
    }
}

fn build_engine_options(
    request: &Deploy,
    base: &EngineOptions,
    model: &RegisteredModel,
) -> Result<EngineOptions, Error> {
    let max_context = model.manifest.context;
    let quant = request.quant.unwrap_or(base.quant);
    let rounding = request.rounding.unwrap_or(base.rounding());
    let engine = EngineOptions {
        max_batch: check_range(
            "max_batch",
            request.max_batch.unwrap_or(base.max_batch),
            1,
            MAX_BATCH_SEQUENCES,
        )?,
        max_context: match request.max_context.unwrap_or(base.max_context) {
            0 => 0,
            tokens => check_range("max_context", tokens, 1, max_context)?,
        },
        threads: check_range(
            "threads",
            request.threads.unwrap_or(base.threads),
            0,
            MAX_THREADS_PER_MODEL_WORKER,
        )?,
        external: None,
        draft: None,
        split: match request.split {
            None => base.split,
            Some(ReplicaSplitSetting::Auto) => 1,
            Some(ReplicaSplitSetting::Parts(ranks)) => {
                check_range("split", ranks, 1, MAX_SPLIT_RANKS)?
            }
        },
        device: request.device.unwrap_or(base.device),
        quant,
        // `rounding::choose` has the last word, once the precision is final.
        is_calibrated: quant.has_four_bits() && rounding == WeightRounding::Calibrated,
        limits_rounding_loss: base.limits_rounding_loss,
        activations: request.activations.unwrap_or(base.activations),
        kernels: request.kernels.unwrap_or(base.kernels),
        cache: request.cache_type.unwrap_or(base.cache),
        cache_bytes: match request.cache_bytes.unwrap_or(base.cache_bytes) {
            0 => 0,
            bytes if (MIN_KV_CACHE_BYTES..=MAX_KV_CACHE_BYTES).contains(&bytes) => bytes,
            bytes => {
                return Err(Error::Invalid(format!(
                    "cache_bytes: {bytes} is not 0 or in {MIN_KV_CACHE_BYTES}..={MAX_KV_CACHE_BYTES}"
                )));
            }
        },
    };
    if engine.split > 1 && !model.manifest.engine().capabilities().splits {
        return Err(Error::Invalid(
            "split: only language models can be split; use 1".into(),
        ));
    }
    Ok(engine)
}

fn build_constraints(
    request: &SomeConstraints,
    base: &PlacementConstraints,
) -> Result<PlacementConstraints, Error> {
    let constraints = PlacementConstraints {
        memory_bytes: request.memory_bytes.unwrap_or(base.memory_bytes),
        gpus: request.gpus.unwrap_or(base.gpus),
        labels: request
            .labels
            .clone()
            .unwrap_or_else(|| base.labels.clone()),
        apart: request.apart.unwrap_or(base.apart),
        sites: request.sites.clone().unwrap_or_else(|| base.sites.clone()),
    };
    let PlacementConstraints {
        memory_bytes,
        gpus,
        labels,
        ..
    } = &constraints;
    if *memory_bytes > MAX_KV_CACHE_BYTES {
        return Err(Error::Invalid(format!(
            "constraints.memory_bytes: {memory_bytes} is more than {MAX_KV_CACHE_BYTES}"
        )));
    }
    check_range("constraints.gpus", *gpus, 0, MAX_GPUS_PER_WORKER)?;
    if labels.len() > MAX_CONSTRAINT_LABELS {
        return Err(Error::Invalid(format!(
            "constraints.labels: {} labels, but at most {MAX_CONSTRAINT_LABELS} are allowed",
            labels.len()
        )));
    }
    let is_invalid = |word: &&String| {
        word.is_empty() || word.len() > MAX_ID_NAME_BYTES || word.contains(char::is_control)
    };
    match labels
        .iter()
        .flat_map(|(key, value)| [key, value])
        .find(is_invalid)
    {
        Some(word) => Err(Error::Invalid(format!(
            "constraints.labels: {word:?} is empty, longer than {MAX_ID_NAME_BYTES} bytes or not printable"
        ))),
        None => Ok(constraints.clone()),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;

    use super::*;
    use crate::control::models::tests::config;
    use crate::control::proposals::parse_json;

    fn revision(config: &ReplicatedConfig, registered: u64) -> String {
        let model = config
            .models
            .values()
            .find(|model| model.registered == Hlc::from_ms(registered));
        model.expect("it is registered").revision.to_string()
    }

    fn deploy(json: &str, config: &ReplicatedConfig) -> Result<Deployment, String> {
        let order = parse_json::<Deploy>(json.as_bytes()).map_err(|e| e.to_string())?;
        build_deployment(&order, config, &FleetView::default())
            .map(|(deployment, _)| deployment)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn an_invalid_setting_is_named_in_the_error() {
        let config = config(&[("echo", 1)]);
        let good = deploy(
            r#"{"model":"echo","replicas":2,"max_context":100}"#,
            &config,
        )
        .unwrap();
        assert_eq!(
            (good.id.as_str(), good.replicas, good.engine.max_context),
            ("echo", 2, 100)
        );
        let engine = EngineOptions {
            max_context: 100,
            ..EngineOptions::default()
        };
        assert_eq!(good.engine, engine, "missing fields get their defaults");
        let all = r#"{"model":"echo","max_batch":8,"device":"cuda:1","quant":"int8","activations":"int16","kernels":"reference","cache_type":"f32","cache_bytes":1048576}"#;
        let engine = EngineOptions {
            max_batch: 8,
            device: ComputeDevice::Cuda(1),
            quant: WeightQuantization::Int8,
            activations: ActivationPrecision::Int16,
            kernels: KernelBackend::Reference,
            cache: KvCacheDtype::F32,
            cache_bytes: 1 << 20,
            split: 1,
            external: None,
            ..EngineOptions::default()
        };
        assert_eq!(deploy(all, &config).unwrap().engine, engine);
        for (json, part) in [
            (r#"{"model":"echo","replicas":1001}"#, "replicas: 1001"),
            (
                r#"{"model":"echo","constraints":{"gpus":99}}"#,
                "constraints.gpus: 99 is not in 0..=64",
            ),
            (
                r#"{"model":"echo","constraints":{"labels":{"rack":""}}}"#,
                "constraints.labels: \"\" is empty",
            ),
            (
                r#"{"model":"echo","constraints":{"memory":1}}"#,
                "unknown field `memory`",
            ),
            (
                r#"{"model":"echo","split":"all"}"#,
                "split: expected a number or auto",
            ),
            (r#"{"model":"echo","max_batch":5000}"#, "max_batch: 5000"),
            (r#"{"model":"echo","threads":1025}"#, "threads: 1025"),
            (
                r#"{"model":"echo","max_context":4096}"#,
                "max_context: 4096 is not in 1..=2048",
            ),
            (
                r#"{"model":"echo","name":"Not a name"}"#,
                "name: `Not a name`",
            ),
            (
                &format!(r#"{{"model":"echo","name":"{}"}}"#, "x".repeat(97)),
                "97 characters; use at most 96",
            ),
            (
                r#"{"model":"echo","quant":"int5"}"#,
                "quant: unknown variant `int5`, expected one of `f32`",
            ),
            (
                r#"{"model":"echo","device":"gpu"}"#,
                "device: `gpu` is not one of cpu, wgpu, cuda, cuda:0",
            ),
            (
                r#"{"model":"echo","device":"cuda:0","kernels":"avx2"}"#,
                "kernels: avx2 run on a CPU, not on cuda:0",
            ),
            (
                r#"{"model":"echo","quant":"native"}"#,
                "quant: native needs the kernels of a card",
            ),
            (
                r#"{"model":"echo","device":"wgpu","cache_type":"bf16"}"#,
                "cache_type: bf16 needs",
            ),
            (
                r#"{"model":"echo","activations":"f16"}"#,
                "activations: unknown variant `f16`",
            ),
            (
                r#"{"model":"echo","rounding":"best"}"#,
                "rounding: unknown variant `best`, expected `calibrated` or `plain`",
            ),
            (
                r#"{"model":"echo","kernels":"sse"}"#,
                "kernels: unknown variant `sse`",
            ),
            (
                r#"{"model":"echo","cache_type":"int8"}"#,
                "cache_type: unknown variant",
            ),
            (r#"{"model":"echo","cache_bytes":512}"#, "cache_bytes: 512"),
            (r#"{"model":"echo","replica":1}"#, "unknown field `replica`"),
            (
                r#"{"model":"echo","replicas":"two"}"#,
                "replicas: invalid type",
            ),
            (r#"{"model""#, "the body: EOF"),
        ] {
            let error = deploy(json, &config).unwrap_err();
            assert!(error.contains(part), "{json}: {error}");
        }
    }

    #[test]
    fn a_deployment_keeps_its_sampling_until_it_is_changed() {
        let mut config = config(&[("echo", 1)]);
        let careful = deploy(
            r#"{"model":"echo","sampling":{"temperature":0.2,"top_p":0.9}}"#,
            &config,
        )
        .unwrap();
        assert_eq!(
            (careful.sampling.temperature, careful.sampling.top_p),
            (Some(200), Some(900))
        );
        config
            .deployments
            .insert(careful.id.clone(), careful.clone());
        assert_eq!(
            deploy(r#"{"model":"echo","replicas":2}"#, &config)
                .unwrap()
                .sampling,
            careful.sampling
        );
        assert_eq!(
            deploy(r#"{"model":"echo","sampling":{}}"#, &config)
                .unwrap()
                .sampling,
            SamplingDefaults::default()
        );
        let error =
            deploy(r#"{"model":"echo","sampling":{"temperature":9}}"#, &config).unwrap_err();
        assert_eq!(error, "sampling.temperature: 9 is not between 0 and 2");
    }

    #[test]
    fn missing_fields_leave_a_deployment_unchanged() {
        let mut config = config(&[("m", 1), ("m", 9)]);
        let [old, new] = [1, 9].map(|registered| revision(&config, registered));
        let first = r#"{"model":"m","replicas":3,"max_batch":8,"max_context":100,"device":"cuda:1","quant":"int8",
            "activations":"int16","cache_type":"f32","cache_bytes":1048576,
            "constraints":{"memory_bytes":7,"gpus":1,"labels":{"rack":"r7"},"apart":true}}"#;
        let first = deploy(first, &config).unwrap();
        assert_eq!(first.revision.to_string(), new);
        config.deployments.insert(first.id.clone(), first.clone());

        let back = deploy(&format!(r#"{{"model":"{old}"}}"#), &config).unwrap();
        assert_eq!(
            back,
            Deployment {
                revision: back.revision,
                ..first.clone()
            },
            "a rollback only changes the revision"
        );
        assert_eq!(back.revision.to_string(), old);
        config.deployments.insert(back.id.clone(), back.clone());

        let refused = deploy(r#"{"model":"m","replicas":5}"#, &config).unwrap_err();
        let both = [&old[..12], &new[..12], "izar models scale m N"];
        assert!(both.iter().all(|part| refused.contains(part)), "{refused}");
        let newest = deploy(r#"{"model":"m","replicas":3}"#, &config).unwrap();
        assert_eq!(
            newest, first,
            "without other changes, the name means the newest revision"
        );
        let changed = deploy(
            &format!(r#"{{"model":"{new}","constraints":{{"labels":{{}}}},"quant":"int4"}}"#),
            &config,
        )
        .unwrap();
        assert_eq!(
            (
                changed.engine.quant,
                changed.constraints.gpus,
                changed.constraints.labels.len()
            ),
            (WeightQuantization::Int4, 1, 0)
        );
    }
}
