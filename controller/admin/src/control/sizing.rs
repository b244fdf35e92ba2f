//! Fits a language model to the cluster: completes the options of a deployment, says what that costs,
//! and answers `izar models plan`. The choices themselves are in `izar_scheduler::sizing`.

use std::borrow::Cow;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use izar_common::draft::DraftMethod;
use izar_common::engines::ModelEngineKind;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_scheduler::disks::{DiskRequirement, ModelDiskSpace};
use izar_scheduler::fleet::{AgentView, FleetView, UnknownFootprintReason};
use izar_scheduler::gpu_inventory;
use izar_scheduler::planner::{self, PlacementFeasibility, WorkersCountedForMemoryFit};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{SizingReport, SizingReportOptions};
use izar_scheduler::sizing::{self, AutoSizingFlags, FittedEngineOptions, advice};
use izar_sizing::ModelFootprint;
use izar_state::{Deployment, MAX_DEPLOYMENT_REPLICAS, RegisteredModel, ReplicatedConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::deploy::draft;
use super::error::Error;
use super::listings::parse_query;
use super::models::find_model;
use super::usable_hardware::UsableHardware;
use super::{ControlApi, ControlApiState};

/// How long a deployment waits for its model's headers, and for agents that have just connected.
const SIZING_INPUTS_TIMEOUT: Duration = Duration::from_secs(8);
const CUDA_CHECK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The largest KV cache that a CPU gets by default while no agent's memory is known.
const MAX_UNKNOWN_HOST_KV_BYTES: u64 = 2 << 30;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SizingPlanQuery {
    gpus: Option<String>,
    quant: Option<WeightQuantization>,
    max_context: Option<u32>,
    max_batch: Option<u32>,
    /// As in an order to deploy.
    draft: Option<String>,
}

/// Fits the options of one deployment to the fleet's memory.
struct DeploymentSizer<'a> {
    config: &'a ReplicatedConfig,
    fleet: &'a FleetView,
    deployment: &'a Deployment,
    footprint: &'a ModelFootprint,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct HardwareListResponse {
    servers: Vec<ServerDeviceGroup>,
    /// The same without the GPUs that only an external engine could use.
    usable_servers: Vec<ServerDeviceGroup>,
    /// Why GPUs are missing from `usable_servers`, for at most 16 agents.
    unusable_gpus: Vec<String>,
    disks: Vec<ModelDiskSpace>,
}

/// `GET /v1/hardware`.
pub async fn hardware(State(control): ControlApiState) -> Json<HardwareListResponse> {
    let fleet = control.deps.agents.fleet();
    let servers = ServerDeviceGroup::of_fleet(&fleet);
    let usable = UsableHardware::of_fleet(fleet);
    Json(HardwareListResponse {
        servers,
        usable_servers: usable.servers,
        unusable_gpus: usable.unusable_gpus,
        disks: control.model_disks(&[]).await,
    })
}

/// `GET /v1/models/{name}/plan`.
pub async fn plan(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: Result<Query<SizingPlanQuery>, QueryRejection>,
) -> Result<Json<SizingReport>, Error> {
    let SizingPlanQuery {
        gpus,
        quant,
        max_context,
        max_batch,
        draft,
    } = parse_query(query)?;
    let config = control.read_config(true).await?;
    let model = find_model(&name, &config)?;
    let kind = model.manifest.engine();
    if kind != ModelEngineKind::Decoder {
        let models = kind.capabilities().model_label;
        return Err(Error::Invalid(format!(
            "only language models need a plan; {models} take about the size of their files"
        )));
    }
    let agents = &control.deps.agents;
    let footprint = agents
        .footprint(model)
        .await
        .map_err(|why| Error::Conflict(why.to_string()))?;
    let draft = draft::parse_method(draft.as_deref().unwrap_or("none"), &config)?;
    let mut footprint = ModelFootprint::clone(&footprint);
    if let Some(DraftMethod::Model { revision, .. }) = &draft {
        let draft_model = &config.models[revision];
        draft::check_model(&control, model, draft_model).await?;
        let draft_footprint = agents
            .footprint(draft_model)
            .await
            .map_err(|why| Error::Conflict(why.to_string()))?;
        footprint = footprint.with_draft(Some(draft_footprint));
    }
    let hardware = match gpus {
        Some(gpus) => vec![
            gpus.parse()
                .map_err(|why| Error::Invalid(format!("gpus: {why}")))?,
        ],
        None => UsableHardware::of_fleet(agents.fleet()).servers,
    };
    let inputs = SizingReportOptions {
        quant,
        max_context,
        max_batch,
        uses_draft_layers: draft == Some(DraftMethod::Mtp),
    };
    let mut report = SizingReport::new(&footprint, hardware, inputs).map_err(Error::Invalid)?;
    let files = &model.manifest.files;
    // The small files are left out, as in a plan before the import.
    let weights = files.iter().filter(|file| !file.name.ends_with(".json"));
    let file_bytes = weights.map(|file| file.bytes).sum();
    report.disks = Some(DiskRequirement::new(
        file_bytes,
        control.model_disks(files).await,
    ));
    Ok(Json(report))
}

impl ControlApi {
    /// The fleet, once the models' footprints and the agents' CUDA checks are known, or after a timeout.
    pub(super) async fn fleet_for_sizing(
        &self,
        model: &RegisteredModel,
        draft: Option<&RegisteredModel>,
    ) -> FleetView {
        let agents = &self.deps.agents;
        let is_check_pending =
            |view: &AgentView| view.connected && gpu_inventory::is_cuda_check_pending(view);
        let gather_inputs = async {
            // The fleet keeps the result.
            for model in std::iter::once(model).chain(draft) {
                let _ = agents.footprint(model).await;
            }
            while agents.fleet().agents.values().any(is_check_pending) {
                sleep(CUDA_CHECK_POLL_INTERVAL).await;
            }
        };
        if model.manifest.engine() == ModelEngineKind::Decoder {
            let _ = timeout(SIZING_INPUTS_TIMEOUT, gather_inputs).await;
        }
        agents.fleet()
    }
}

/// Chooses the options that a language model's deployment leaves open. Returns them, and notes for the operator. If
/// nothing fits, that is an error only with `must_fit`: servers may join later. Only a new deployment has
/// `grow_for_replicas`: it gets a KV cache for its whole batch, as far as that leaves room for so many replicas.
pub(super) fn choose_engine_options(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
    auto: AutoSizingFlags,
    must_fit: bool,
    grow_for_replicas: Option<u32>,
) -> Result<(EngineOptions, Vec<String>), Error> {
    let failed = |engine, why: String| {
        if must_fit {
            Err(Error::Conflict(format!("split: {why}")))
        } else {
            Ok((engine, vec![why]))
        }
    };
    let mut engine = deployment.engine.clone();
    let footprint = match fleet
        .footprints
        .get(&deployment.revision)
        .unwrap_or(&Err(UnknownFootprintReason::Pending))
    {
        Ok(footprint) => &fleet
            .footprint_with_draft(&deployment.revision, &engine)
            .unwrap_or(Cow::Borrowed(footprint)),
        Err(why) => {
            return failed(
                engine,
                format!(
                    "memory and context were not checked, because {why}; see izar models plan later"
                ),
            );
        }
    };
    if engine.split > footprint.max_split() {
        let heads = footprint.max_split();
        return failed(
            engine,
            format!(
                "its workers will not start, because the model has only {heads} heads; use a smaller --split"
            ),
        );
    }
    let sizer = DeploymentSizer {
        config,
        fleet,
        deployment,
        footprint,
    };
    let choice = sizer
        .choose(auto, WorkersCountedForMemoryFit::OtherDeployments)
        .map(|choice| sizer.leave_gpus_for_all_replicas(choice, auto))
        .or_else(|| sizer.choose(auto, WorkersCountedForMemoryFit::Nothing));
    if let Some(mut choice) = choice {
        let fitted_bytes = choice.cache_bytes;
        if let Some(replicas) = grow_for_replicas.filter(|_| auto.cache) {
            choice = sizer.grow_cache(choice, replicas);
        }
        let notes = [
            sizer.quantization_note(&choice),
            sizer.neighbouring_cache_note(&choice, auto),
            sizer.format_note(&choice),
            sizer.context_note(&choice),
            sizer.grown_cache_note(&choice, fitted_bytes),
        ];
        return Ok((choice.engine, notes.into_iter().flatten().collect()));
    }

    let unsplit = EngineOptions {
        split: 1,
        ..engine.clone()
    };
    if !sizer
        .memory_per_replica(&unsplit, WorkersCountedForMemoryFit::Nothing)
        .is_empty()
    {
        return failed(engine, sizer.describe_shortfall(auto));
    }
    if must_fit {
        let why = planner::unplaced_reason(config, fleet, deployment)
            .unwrap_or("no agent states its memory".into());
        return failed(
            engine,
            format!(
                "auto needs a connected server with usable GPUs ({why}); start one, or give a number"
            ),
        );
    }
    if auto.cache && engine.device == ComputeDevice::Cpu {
        engine.cache_bytes =
            sizing::host_cache_bytes(footprint, &engine, MAX_UNKNOWN_HOST_KV_BYTES);
    }
    let choice = FittedEngineOptions {
        cache_bytes: engine.kv_cache_budget(),
        engine,
    };
    let note = (choice.cache_bytes > 0).then(|| sizer.context_note(&choice));
    Ok((choice.engine, Vec::from_iter(note.flatten())))
}

/// The batch of a new deployment whose other options are chosen. The smallest GPU that could hold a replica decides, so
/// that replicas can still move after a failure. If no such GPU is known, the batch stays.
pub(super) fn choose_batch(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
) -> u32 {
    let engine = &deployment.engine;
    let Some(footprint) = fleet.footprint_with_draft(&deployment.revision, engine) else {
        return engine.max_batch;
    };
    let everywhere = Deployment {
        replicas: MAX_DEPLOYMENT_REPLICAS,
        ..deployment.clone()
    };
    let when_empty = planner::memory_per_replica(
        config,
        fleet,
        &everywhere,
        WorkersCountedForMemoryFit::Nothing,
    );
    let beside_others = planner::memory_per_replica(
        config,
        fleet,
        deployment,
        WorkersCountedForMemoryFit::OtherDeployments,
    );
    let needed_bytes = sizing::min_memory_bytes(&footprint, engine);
    let memory = when_empty.into_iter().chain(beside_others);
    let Some(free_bytes) = memory.filter(|free| *free >= needed_bytes).min() else {
        return engine.max_batch;
    };

    let mut grown = deployment.clone();
    grown.engine.max_batch = sizing::default_batch(&footprint, engine, free_bytes);
    // Replicas with a fixed cache may share a GPU, and then need its memory several times.
    let is_placed = |deployment: &Deployment| {
        planner::predict_placement(config, fleet, deployment) == PlacementFeasibility::Placed
    };
    if grown != *deployment && !is_placed(&grown) && is_placed(deployment) {
        return engine.max_batch;
    }
    grown.engine.max_batch
}

impl DeploymentSizer<'_> {
    fn memory_per_replica(
        &self,
        engine: &EngineOptions,
        counted: WorkersCountedForMemoryFit,
    ) -> Vec<u64> {
        let deployment = Deployment {
            engine: engine.clone(),
            ..self.deployment.clone()
        };
        planner::memory_per_replica(self.config, self.fleet, &deployment, counted)
    }

    fn choose(
        &self,
        auto: AutoSizingFlags,
        counted: WorkersCountedForMemoryFit,
    ) -> Option<FittedEngineOptions> {
        sizing::choose_options(self.footprint, &self.deployment.engine, auto, |engine| {
            self.memory_per_replica(engine, counted)
        })
    }

    /// Takes a smaller split if only that gives every replica its GPUs, as for two replicas on six GPUs.
    fn leave_gpus_for_all_replicas(
        &self,
        choice: FittedEngineOptions,
        auto: AutoSizingFlags,
    ) -> FittedEngineOptions {
        let places_all = |choice: &FittedEngineOptions| {
            let deployment = Deployment {
                engine: choice.engine.clone(),
                ..self.deployment.clone()
            };
            planner::predict_placement(self.config, self.fleet, &deployment)
                == PlacementFeasibility::Placed
        };
        if !auto.split || self.deployment.replicas < 2 || places_all(&choice) {
            return choice;
        }

        let only_cache = AutoSizingFlags {
            quant: false,
            split: false,
            ..auto
        };
        let fit = |split: u32| {
            let engine = EngineOptions {
                split,
                ..choice.engine.clone()
            };
            sizing::choose_options(self.footprint, &engine, only_cache, |engine| {
                self.memory_per_replica(engine, WorkersCountedForMemoryFit::OtherDeployments)
            })
        };
        let smaller = (1..choice.engine.split).filter_map(fit).find(places_all);
        smaller.unwrap_or(choice)
    }

    /// Grows a CPU's KV cache for the batch, within the free memory that its `replicas` find now. The smallest server
    /// that could hold a replica limits it too, so that replicas can still spread, and move after a failure.
    fn grow_cache(&self, choice: FittedEngineOptions, replicas: u32) -> FittedEngineOptions {
        // The cache could outgrow the memory that the operator has reserved.
        if self.deployment.constraints.memory_bytes > 0 {
            return choice;
        }
        let needed_bytes = sizing::min_memory_bytes(self.footprint, &choice.engine);
        let smallest_fitting = |memory: Vec<u64>| {
            memory
                .into_iter()
                .filter(|free| *free >= needed_bytes)
                .min()
        };

        let scaled_up = Deployment {
            replicas,
            engine: choice.engine.clone(),
            ..self.deployment.clone()
        };
        let beside_others = planner::memory_per_replica(
            self.config,
            self.fleet,
            &scaled_up,
            WorkersCountedForMemoryFit::OtherDeployments,
        );
        let Some(free_bytes) = smallest_fitting(beside_others) else {
            return choice;
        };

        let mut on_every_server = Deployment {
            replicas: MAX_DEPLOYMENT_REPLICAS,
            ..scaled_up
        };
        on_every_server.constraints.apart = true;
        let empty_servers = planner::memory_per_replica(
            self.config,
            self.fleet,
            &on_every_server,
            WorkersCountedForMemoryFit::Nothing,
        );
        let server_bytes = smallest_fitting(empty_servers).unwrap_or(free_bytes);
        sizing::grow_cache_for_batch(self.footprint, choice, free_bytes.min(server_bytes))
    }

    /// A note for the operator if the KV cache has grown from `fitted_bytes` to several contexts.
    fn grown_cache_note(&self, choice: &FittedEngineOptions, fitted_bytes: u64) -> Option<String> {
        let engine = &choice.engine;
        let tokens = self.footprint.kv_cache(engine).tokens(choice.cache_bytes);
        let contexts = tokens.checked_div(self.footprint.max_context(engine))?;
        let mib = choice.cache_bytes >> 20;
        (choice.cache_bytes > fitted_bytes && contexts > 1).then(|| format!(
            "the default cache takes {mib} MiB in each process, and holds {contexts} full contexts; set another size with --cache-mib"
        ))
    }

    /// A note for the operator if a choice has less precision than the deployment would have had.
    fn quantization_note(&self, choice: &FittedEngineOptions) -> Option<String> {
        let best = self.deployment.engine.quant;
        let quantized = match choice.engine.quant {
            quant if quant == best => return None,
            WeightQuantization::Int4 => "4 bits (int4), which makes answers worse".to_owned(),
            WeightQuantization::Int4Experts => {
                "8 bits, and the routed experts to 4 (int4-experts)".to_owned()
            }
            quant => quant.to_string(),
        };
        Some(format!(
            "nothing better fits the free memory, so the weights are rounded to {quantized}; see izar models plan for what {best} needs"
        ))
    }

    /// A note for the operator if the KV caches of other deployments have cost a choice its precision.
    fn neighbouring_cache_note(
        &self,
        choice: &FittedEngineOptions,
        auto: AutoSizingFlags,
    ) -> Option<String> {
        let best = self.deployment.engine.quant;
        if choice.engine.quant == best || choice.engine.device != ComputeDevice::Cpu {
            return None;
        }
        let mut precise = self.deployment.clone();
        if auto.cache {
            precise.engine.cache_bytes =
                sizing::host_cache_bytes(self.footprint, &precise.engine, 0);
        }
        let owner = planner::neighbouring_cache_to_lower(self.config, self.fleet, &precise)?;
        let (id, mib) = (&owner.id, owner.engine.kv_cache_budget() >> 20);
        Some(format!(
            "more precision would fit beside smaller caches, so lower --cache-mib of {id} from {mib}, then deploy again with --quant {best}"
        ))
    }

    /// A note for the operator if the quantization format does not suit the model.
    fn format_note(&self, choice: &FittedEngineOptions) -> Option<String> {
        match (choice.engine.quant, self.footprint.is_moe()) {
            (WeightQuantization::Int4, true) if !self.footprint.is_int4() => {
                let note = "int4 also rounds attention and shared experts to 4 bits; --quant int4-experts keeps them at 8";
                Some(note.to_owned())
            }
            (WeightQuantization::Int4Experts, false) => {
                Some("the model has no routed experts, so all its weights get 8 bits".to_owned())
            }
            _ => None,
        }
    }

    /// Says what context length remains, if the KV cache does not hold a full one, and what would hold it.
    fn context_note(&self, choice: &FittedEngineOptions) -> Option<String> {
        let footprint = self.footprint;
        let engine = &choice.engine;
        let kv_cache = footprint.kv_cache(engine);
        let tokens = kv_cache.tokens(choice.cache_bytes);
        let context = footprint.max_context(engine);
        if tokens >= context {
            return None;
        }
        let split = |counted| {
            advice::full_context_split(footprint, choice, |engine| {
                self.memory_per_replica(engine, counted)
            })
        };
        let remedy = if engine.kv_cache_budget() > 0 {
            format!(
                "--cache-mib {}",
                kv_cache.bytes_for(context).div_ceil(1 << 20)
            )
        } else if let Some(split) = split(WorkersCountedForMemoryFit::OtherDeployments) {
            format!("--split {split}")
        } else if let Some(split) = split(WorkersCountedForMemoryFit::Nothing) {
            format!("--split {split}, once that many GPUs are free")
        } else {
            "more GPU memory than a connected server has".to_owned()
        };
        Some(match engine.max_context {
            0 => format!(
                "the cache leaves a context of about {tokens} of the model's {context} tokens; all of them need {remedy}"
            ),
            _ => format!(
                "its workers will not start, because the cache holds {tokens} tokens; a context of {context} needs {remedy}"
            ),
        })
    }

    /// Says that the model fits no server, by how much, and what would.
    fn describe_shortfall(&self, auto: AutoSizingFlags) -> String {
        let available_memory = |engine: &EngineOptions| {
            self.memory_per_replica(engine, WorkersCountedForMemoryFit::Nothing)
        };
        let why = advice::describe_shortfall(
            self.footprint,
            &self.deployment.engine,
            auto,
            available_memory,
        );
        format!("the model does not fit any connected server: {why}")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use izar_common::manifest::ModelFormat;
    use izar_common::wire::agent::{CudaDeviceDescription, CudaInventory};
    use izar_scheduler::fixture;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// In int8 its weights take 32.4 GiB, and a context 2.
    const MODEL: &str = r#"{"model_type": "qwen2", "hidden_size": 5120, "intermediate_size": 27648,
        "num_hidden_layers": 64, "num_attention_heads": 40, "num_key_value_heads": 8, "vocab_size": 152064,
        "max_position_embeddings": 8192}"#;

    const AUTO_CACHE: AutoSizingFlags = AutoSizingFlags {
        quant: false,
        split: false,
        cache: true,
    };

    /// Makes the model of `config` a language model. Returns agents with this many GiB each.
    fn fleet_for(config: &mut ReplicatedConfig, agents: &[u64]) -> FleetView {
        let model = config.models.values_mut().next().unwrap();
        model.manifest.kind = ModelFormat::Safetensors;
        let footprint = ModelFootprint::from_json("config.json", MODEL.as_bytes()).unwrap();
        let mut fleet = FleetView::new(0);
        let footprint = Ok(Arc::new(footprint));
        fleet.footprints.insert(model.revision, footprint);
        for (number, gib) in agents.iter().enumerate() {
            let mut report = fixture::empty_report();
            report.memory_bytes = gib * GIB;
            let view = AgentView {
                connected: true,
                report: Some(report.into()),
                ..AgentView::default()
            };
            let id = format!("a{number}").parse().unwrap();
            fleet.agents.insert(id, view);
        }
        fleet
    }

    /// Like `fleet_for`, with one agent whose GPUs have this many GiB each.
    pub fn fleet_with_gpus(config: &mut ReplicatedConfig, gpus: &[u64]) -> FleetView {
        let mut fleet = fleet_for(config, &[256]);
        let gpu = |gib: &u64| {
            Ok(CudaDeviceDescription {
                name: "A100".into(),
                memory_bytes: gib * GIB,
            })
        };
        let agent = fleet.agents.values_mut().next().unwrap();
        agent.cards = Some(CudaInventory {
            has_driver: true,
            cards: gpus.iter().map(gpu).collect(),
            split_problem: None,
        });
        fleet
    }

    #[test]
    fn an_even_split_never_costs_a_replica_its_gpus_or_changes_a_saved_one() {
        // The model needs three of these GPUs, and four divide it evenly.
        let split = |gpus: usize, replicas: u32, is_auto: bool| {
            let mut config = fixture::config(&format!("m {replicas}"), "");
            let fleet = fleet_with_gpus(&mut config, &vec![32; gpus]);
            let mut deployment = config.deployments.remove("m").unwrap();
            deployment.engine = EngineOptions {
                device: ComputeDevice::AnyCuda,
                quant: WeightQuantization::Native,
                split: 3,
                ..EngineOptions::default()
            };
            let auto = AutoSizingFlags {
                split: is_auto,
                ..AUTO_CACHE
            };
            let chosen = choose_engine_options(&config, &fleet, &deployment, auto, true, None);
            chosen.unwrap().0.split
        };
        assert_eq!(split(6, 1, true), 4);
        assert_eq!(split(8, 2, true), 4);
        assert_eq!(split(6, 2, true), 3);
        assert_eq!(split(5, 2, true), 4, "no split has room for both");
        assert_eq!(split(8, 1, false), 3);
    }

    /// The default cache in GiB of one replica that may become `replicas`, beside empty agents.
    fn cache_gib(agents: &[u64], replicas: u32, split: u32, is_new: bool) -> u64 {
        let mut config = fixture::config("m 1", "");
        let fleet = fleet_for(&mut config, agents);
        let mut deployment = config.deployments.remove("m").unwrap();
        deployment.engine = EngineOptions {
            quant: WeightQuantization::Int8,
            split,
            ..EngineOptions::default()
        };
        let replicas = is_new.then_some(replicas);
        let (engine, _) =
            choose_engine_options(&config, &fleet, &deployment, AUTO_CACHE, false, replicas)
                .unwrap();
        engine.cache_bytes / GIB
    }

    #[test]
    fn a_neighbour_s_cache_that_costs_precision_is_named() {
        // Either way, the neighbour leaves about 28 GiB.
        for (agent_gib, cache_gib, is_named) in [(128, 54, true), (70, 2, false)] {
            let mut config = fixture::config("m 1, n 1", "n.1@a0");
            let fleet = fleet_for(&mut config, &[agent_gib]);
            let mut deployment = config.deployments.remove("m").unwrap();
            deployment.engine.quant = WeightQuantization::Int8;
            let neighbour = EngineOptions {
                cache_bytes: cache_gib * GIB,
                ..deployment.engine.clone()
            };
            config.deployments.get_mut("n").unwrap().engine = neighbour.clone();
            config.plan.workers.values_mut().next().unwrap().engine = neighbour;

            let auto = AutoSizingFlags {
                quant: true,
                ..AUTO_CACHE
            };
            let (engine, notes) =
                choose_engine_options(&config, &fleet, &deployment, auto, false, Some(1)).unwrap();
            assert_eq!(engine.quant, WeightQuantization::Int4);
            let notes = notes.join("\n");
            assert_eq!(
                notes.contains("lower --cache-mib of n"),
                is_named,
                "{notes}"
            );
        }
    }

    #[test]
    fn replicas_and_ranks_on_one_server_share_its_quarter() {
        assert_eq!(cache_gib(&[1024], 1, 1, true), 64);
        assert_eq!(cache_gib(&[256], 1, 1, true), 49);
        assert_eq!(cache_gib(&[256], 2, 1, true), 20);
        assert_eq!(cache_gib(&[256], 1, 2, true), 24);
    }

    #[test]
    fn the_smallest_server_that_holds_the_model_limits_its_cache() {
        assert_eq!(cache_gib(&[1024, 256], 1, 1, true), 49);
        assert_eq!(cache_gib(&[1024, 40], 2, 1, true), 2);
        assert_eq!(cache_gib(&[1024, 16], 1, 1, true), 64);
    }

    #[test]
    fn a_saved_deployment_and_one_without_an_agent_get_one_context() {
        assert_eq!(cache_gib(&[1024], 1, 1, false), 2);
        assert_eq!(cache_gib(&[], 1, 1, true), 2);
    }
}
