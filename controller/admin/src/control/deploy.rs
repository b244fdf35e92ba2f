//! Deploys models: checks every setting of a deployment, and manages aliases.

pub(super) mod draft;
mod external;
pub mod preview;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::{Change, Deployed, Split};
use izar_common::engines::EngineKind;
use izar_common::id::{DeploymentId, NAME_LIMIT, SiteId};
use izar_common::wire::agent::{Activations, CacheType, Device, EngineOptions, Kernels, Quant};
use izar_inference::sampling;
use izar_scheduler::fleet::Fleet;
use izar_scheduler::sizing::{MAX_SPLIT, Open, best_precision};
use izar_state::command::{Command, Rejection};
use izar_state::deployments::Sampling;
use izar_state::deployments::options::Options;
use izar_state::deployments::rollouts::Rollout;
use izar_state::{Config, Constraints, Deployment, Model, REPLICA_LIMIT};
use izar_text::Defaults;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::models::find_model;
use super::orders::{JsonBody, check_name, in_range, read};
use super::{Control, Shared, options, redeploy, sizing};
use crate::describe;

/// Most sequences in a batch. With more, a step would take seconds on any processor.
const MAX_BATCH: u32 = 4096;

/// Most threads of a worker, as in an agent's settings.
const MAX_THREADS: u32 = 1024;

/// Limits for the size of the key-value cache. A smaller one holds no sequence, and a larger number
/// was probably meant in another unit.
const MIN_CACHE: u64 = 1 << 20;
const MAX_CACHE: u64 = 1 << 44;

/// Most GPUs for one worker, and most labels that its agent must have.
const MAX_GPUS: u32 = 64;
const MAX_LABELS: usize = 32;

/// Missing fields stay unchanged, or get their default in a new deployment.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.deploy.Deploy")]
pub struct Deploy {
    name: Option<String>,
    /// A model or a revision; otherwise a deployment or its alias, which keeps its revision.
    model: String,
    replicas: Option<u32>,
    max_batch: Option<u32>,
    max_context: Option<u32>,
    device: Option<Device>,
    quant: Option<Quant>,
    activations: Option<Activations>,
    kernels: Option<Kernels>,
    cache_type: Option<CacheType>,
    cache_bytes: Option<u64>,
    split: Option<Split>,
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
    #[schemars(with = "Option<izar_admin_types::Sampling>")]
    sampling: Option<Defaults>,
}

impl Deploy {
    /// The deployment that this order is about, and its model.
    fn subject<'a>(&self, config: &'a Config) -> Result<(DeploymentId, &'a Model), Error> {
        match find_model(&self.model, config) {
            Ok(model) => {
                let name = self.name.as_deref().unwrap_or(&model.manifest.name);
                Ok((check_name(name)?, model))
            }
            Err(unknown) => self.named_deployment(config).ok_or(unknown),
        }
    }

    fn named_deployment<'a>(&self, config: &'a Config) -> Option<(DeploymentId, &'a Model)> {
        let id = DeploymentId::new(&self.model).ok()?;
        let aliased = || config.any_deployment(config.aliases.get(&id)?);
        let was = config.any_deployment(&id).or_else(aliased)?;
        // Another name would look like a copy or a renaming, and be neither.
        if self
            .name
            .as_deref()
            .is_some_and(|name| name != was.id.as_str())
        {
            return None;
        }
        Some((was.id.clone(), config.models.get(&was.revision)?))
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
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.deploy.SomeConstraints")]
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
#[schemars(rename = "admin.control.deploy.SetAlias")]
pub struct SetAlias {
    deployment: DeploymentId,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Undeployed {
    undeployed: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Alias {
    alias: String,
    deployment: String,
    /// Present if the alias now stands for another kind of model.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct RemovedAlias {
    alias: String,
    deployment: (),
}

pub async fn deploy(
    Extract(control): Shared,
    body: JsonBody<Deploy>,
) -> Result<Json<Deployed>, Error> {
    let order = read(body).await?;
    let (fleet, level) = prepare(&control, &order).await?;
    let before = control.current().await?;
    let (wanted, _) = check_deployment(&order, &before, &fleet, level)?;
    let new_options = order.options().over(&before.options_of(&wanted.id))?;
    let retries = is_retry(&before, &wanted, &new_options);
    let after = preview::with(&control, &before, &wanted, new_options);

    let Json(mut deployed) = control
        .redeploy(|config| check_deployment(&order, config, &fleet, level))
        .await?;
    deployed.warnings = warnings::between(&before, &after, &fleet, &wanted.id);
    let adapted = control
        .parts
        .raft
        .state()
        .read(|state| warnings::other_weights(state, &before, &wanted));
    deployed.warnings.extend(adapted);
    if retries {
        let afresh = before
            .rollouts
            .get(&wanted.id)
            .map(Rollout::without_failure);
        control
            .order(Command::set_rollout(wanted.id.clone(), afresh))
            .await?;
        deployed.deployment = describe::deployment(&wanted, &after, &fleet);
    }

    let was = &deployed.deployment.options;
    let changes = changed_options(was, &order.options().over(was)?);
    if !changes.is_empty() {
        let name = deployed.deployment.name.clone();
        options::change(&control, name.clone(), order.options()).await?;
        let config = control.current().await?;
        if let Some(deployment) = config.any_deployment(&name) {
            deployed.deployment =
                describe::deployment(deployment, &config, &control.parts.agents.fleet());
        }
        if !deployed.created {
            deployed.changes.extend(changes);
        }
    }
    Ok(Json(deployed))
}

/// Whether an order repeats a change that this site has reverted, and asks for nothing else.
fn is_retry(config: &Config, wanted: &Deployment, options: &Options) -> bool {
    config.reverted.get(&wanted.id) == Some(wanted) && *config.options_of(&wanted.id) == *options
}

/// Makes the checks that have to wait for something. Returns the servers to plan for, and the feature level.
async fn prepare(control: &Control, order: &Deploy) -> Result<(Fleet, u16), Error> {
    for site in order.constraints.sites.iter().flatten() {
        control.check_site(site)?;
    }
    let (level, site) = control
        .parts
        .raft
        .state()
        .read(|state| (state.usable_level(), state.site().clone()));
    // The options are a second command, which must not be refused after the first.
    let asked = order.options().over(&Options::default())?;
    let needed = asked.level();
    if asked != Options::default() && level < needed {
        return Err(Rejection::Level { needed, level }.into());
    }
    let config = control.current().await?;
    let (id, model) = order.subject(&config)?;
    let draft = draft::model(order, &id, &config)?;
    if let Some(draft) = draft {
        draft::check_model(control, model, draft).await?;
    }
    let mut fleet = control.survey(model, draft).await;
    if order
        .constraints
        .sites
        .as_ref()
        .is_some_and(|sites| !sites.is_empty() && !sites.contains(&site))
    {
        // The servers here say nothing about those of the other site.
        fleet.agents.clear();
    }
    Ok((fleet, level))
}

fn changed_options(was: &Options, now: &Options) -> Vec<Change> {
    let options = [
        ("idle_after_s", was.idle_after_s, now.idle_after_s),
        ("max_replicas", was.max_replicas, now.max_replicas),
        (
            "scale_up_after_s",
            was.scale_up_after_s,
            now.scale_up_after_s,
        ),
        (
            "scale_down_after_s",
            was.scale_down_after_s,
            now.scale_down_after_s,
        ),
    ];
    let changed = options.into_iter().filter(|(_, from, to)| from != to);
    changed
        .map(|(setting, from, to)| Change {
            setting: setting.into(),
            from: from.unwrap_or(0).into(),
            to: to.unwrap_or(0).into(),
        })
        .collect()
}

pub async fn undeploy(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Undeployed>, Error> {
    let id = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    control.order(Command::Undeploy(id.clone())).await?;
    log::info!(deployment:% = id; "deployment removed");
    Ok(Json(Undeployed {
        undeployed: id.into(),
    }))
}

pub async fn set_alias(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<SetAlias>,
) -> Result<Json<Alias>, Error> {
    let (alias, order) = (check_name(&name)?, read(body).await?);
    let config = control.current().await?;
    let was = config
        .aliases
        .get(&alias)
        .and_then(|id| config.deployments.get(id));
    let both = was.zip(config.any_deployment(&order.deployment));
    let warning = both.and_then(|(was, now)| warnings::other_kind(&config, &alias, was, now));
    let deployment = Some(order.deployment.clone());
    control
        .order(Command::SetAlias {
            alias: alias.clone(),
            deployment,
        })
        .await?;
    log::info!(alias:%, deployment:% = order.deployment; "alias set");
    Ok(Json(Alias {
        alias: alias.into(),
        deployment: order.deployment.into(),
        warning,
    }))
}

pub async fn remove_alias(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<RemovedAlias>, Error> {
    let alias = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    control
        .order(Command::SetAlias {
            alias: alias.clone(),
            deployment: None,
        })
        .await?;
    log::info!(alias:%; "alias removed");
    Ok(Json(RemovedAlias {
        alias: alias.into(),
        deployment: (),
    }))
}

/// The deployment after the change: the existing one, or the defaults, with the fields that `order`
/// sets. Also returns what its operator should know.
fn check_deployment(
    order: &Deploy,
    config: &Config,
    fleet: &Fleet,
    level: u16,
) -> Result<(Deployment, Vec<String>), Error> {
    let (id, model) = order.subject(config)?;
    let was = config.any_deployment(&id);
    let base = was.cloned().unwrap_or_else(|| Deployment {
        id,
        revision: model.revision,
        replicas: 1,
        engine: EngineOptions::default(),
        constraints: Constraints::default(),
        sampling: Sampling::default(),
    });
    let mut engine = check_engine(order, &base.engine, model)?;
    engine.external = external::choose(order, &base.engine, model, fleet)?;
    external::complete(order, was.map(|was| &was.engine), model, fleet, &mut engine)?;
    engine.draft = draft::choose(order, was, model, &engine, config, level)?;
    let is_ours = engine.external.is_none();
    let is_new = was.is_none_or(|was| was.engine.external.is_some());
    let is_auto = order.split == Some(Split::Auto) && engine.device.is_cuda();
    // `native` cannot follow a deployment that leaves a card's kernels.
    let loses_quant = engine.quant == Quant::Native && engine.check().is_err();
    let open = Open {
        quant: is_ours && order.quant.is_none() && (is_new || loses_quant),
        split: is_auto || (is_new && order.split.is_none() && engine.device == Device::AnyCuda),
        cache: order.cache_bytes.is_none()
            && (is_new || was.is_some_and(|was| draft::resizes_cache(was, &engine, fleet))),
        level,
    };
    if open.quant {
        engine.quant = default_quant(model, &engine, fleet);
    }
    engine.check().map_err(Error::Invalid)?;
    let replicas = in_range(
        "replicas",
        order.replicas.unwrap_or(base.replicas),
        0,
        REPLICA_LIMIT,
    )?;
    options::check_bounds(
        replicas,
        &order.options().over(&config.options_of(&base.id))?,
    )?;
    let constraints = check_constraints(&order.constraints, &base.constraints)?;
    let sampling = match &order.sampling {
        Some(asked) => {
            sampling::read(asked).map_err(|reason| Error::Invalid(format!("sampling.{reason}")))?
        }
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
    if is_ours && model.manifest.engine() == EngineKind::Decoder {
        (deployment.engine, notes) = sizing::complete(config, fleet, &deployment, open, is_auto)?;
    }
    draft::check_layers(&deployment, was, fleet)?;
    notes.extend(draft::size_note(&deployment, fleet));
    if let Some(was) = was {
        redeploy::check_intention(&order.model, was, &deployment, config)?;
    }
    Ok((deployment, notes))
}

/// The precision of a new deployment, if it fits. Encoders are small, and their vectors are compared with
/// stored ones, so their weights stay nearly exact. So do those of speech models, where one wrong word matters.
fn default_quant(model: &Model, engine: &EngineOptions, fleet: &Fleet) -> Quant {
    match model.manifest.engine() {
        EngineKind::Decoder => best_precision(fleet.footprint(&model.revision), engine),
        EngineKind::Encoder | EngineKind::Speech => Quant::Int16,
        EngineKind::Echo | EngineKind::External => EngineOptions::default().quant,
    }
}

fn check_engine(
    order: &Deploy,
    base: &EngineOptions,
    model: &Model,
) -> Result<EngineOptions, Error> {
    let context = model.manifest.context;
    let engine = EngineOptions {
        max_batch: in_range(
            "max_batch",
            order.max_batch.unwrap_or(base.max_batch),
            1,
            MAX_BATCH,
        )?,
        max_context: match order.max_context.unwrap_or(base.max_context) {
            0 => 0,
            tokens => in_range("max_context", tokens, 1, context)?,
        },
        threads: in_range(
            "threads",
            order.threads.unwrap_or(base.threads),
            0,
            MAX_THREADS,
        )?,
        external: None,
        draft: None,
        split: match order.split {
            None => base.split,
            Some(Split::Auto) => 1,
            Some(Split::Parts(parts)) => in_range("split", parts, 1, MAX_SPLIT)?,
        },
        device: order.device.unwrap_or(base.device),
        quant: order.quant.unwrap_or(base.quant),
        activations: order.activations.unwrap_or(base.activations),
        kernels: order.kernels.unwrap_or(base.kernels),
        cache: order.cache_type.unwrap_or(base.cache),
        cache_bytes: match order.cache_bytes.unwrap_or(base.cache_bytes) {
            0 => 0,
            bytes if (MIN_CACHE..=MAX_CACHE).contains(&bytes) => bytes,
            bytes => {
                return Err(Error::Invalid(format!(
                    "cache_bytes: {bytes} is not 0 (the default) or in {MIN_CACHE}..={MAX_CACHE}"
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

fn check_constraints(order: &SomeConstraints, base: &Constraints) -> Result<Constraints, Error> {
    let constraints = Constraints {
        memory_bytes: order.memory_bytes.unwrap_or(base.memory_bytes),
        gpus: order.gpus.unwrap_or(base.gpus),
        labels: order.labels.clone().unwrap_or_else(|| base.labels.clone()),
        apart: order.apart.unwrap_or(base.apart),
        sites: order.sites.clone().unwrap_or_else(|| base.sites.clone()),
    };
    let Constraints {
        memory_bytes,
        gpus,
        labels,
        ..
    } = &constraints;
    if *memory_bytes > MAX_CACHE {
        return Err(Error::Invalid(format!(
            "constraints.memory_bytes: {memory_bytes} is more than {MAX_CACHE}"
        )));
    }
    in_range("constraints.gpus", *gpus, 0, MAX_GPUS)?;
    if labels.len() > MAX_LABELS {
        return Err(Error::Invalid(format!(
            "constraints.labels: {} labels, but at most {MAX_LABELS} are allowed",
            labels.len()
        )));
    }
    let long = |word: &&String| {
        word.is_empty() || word.len() > NAME_LIMIT || word.contains(char::is_control)
    };
    match labels
        .iter()
        .flat_map(|(key, value)| [key, value])
        .find(long)
    {
        Some(word) => Err(Error::Invalid(format!(
            "constraints.labels: {word:?} is empty, longer than {NAME_LIMIT} bytes or not printable"
        ))),
        None => Ok(constraints.clone()),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;
    use izar_common::wire::level;

    use super::*;
    use crate::control::models::tests::config;
    use crate::control::orders::parse;

    fn revision(config: &Config, registered: u64) -> String {
        let model = config
            .models
            .values()
            .find(|model| model.registered == Hlc::from_ms(registered));
        model.expect("it is registered").revision.to_string()
    }

    fn deploy(json: &str, config: &Config) -> Result<Deployment, String> {
        let order = parse::<Deploy>(json.as_bytes()).map_err(|e| e.to_string())?;
        check_deployment(&order, config, &Fleet::default(), level::NEWEST)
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
            device: Device::Cuda(1),
            quant: Quant::Int8,
            activations: Activations::Int16,
            kernels: Kernels::Reference,
            cache: CacheType::F32,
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
            Sampling::default()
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
            (Quant::Int4, 1, 0)
        );
    }
}
