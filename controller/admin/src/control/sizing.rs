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
use izar_common::wire::level;
use izar_scheduler::disks::{DiskRequirement, ModelDiskSpace};
use izar_scheduler::fleet::{AgentView, FleetView, UnknownFootprintReason};
use izar_scheduler::gpu_inventory;
use izar_scheduler::planner::{self, WorkersCountedForMemoryFit};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{SizingReport, SizingReportOptions};
use izar_scheduler::sizing::{self, AutoSizingFlags, FittedEngineOptions, advice};
use izar_sizing::ModelFootprint;
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig, ReplicatedState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::deploy::draft;
use super::error::Error;
use super::listings::parse_query;
use super::models::find_model;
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
    disks: Vec<ModelDiskSpace>,
}

/// `GET /v1/hardware`.
pub async fn hardware(State(control): ControlApiState) -> Json<HardwareListResponse> {
    Json(HardwareListResponse {
        servers: ServerDeviceGroup::of_fleet(&control.deps.agents.fleet()),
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
        None => ServerDeviceGroup::of_fleet(&agents.fleet()),
    };
    let inputs = SizingReportOptions {
        quant,
        max_context,
        max_batch,
        uses_draft_layers: draft == Some(DraftMethod::Mtp),
        feature_level: Some(
            control
                .deps
                .raft
                .state()
                .read(ReplicatedState::shared_feature_level),
        ),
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
/// nothing fits, that is an error only with `must_fit`: servers may join later.
pub(super) fn choose_engine_options(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    deployment: &Deployment,
    auto: AutoSizingFlags,
    must_fit: bool,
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
        .or_else(|| sizer.choose(auto, WorkersCountedForMemoryFit::Nothing));
    if let Some(choice) = choice {
        let notes = [
            sizer.quantization_note(&choice),
            sizer.format_note(&choice, auto.feature_level),
            sizer.context_note(&choice),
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

    /// A note for the operator if a choice has less precision than the deployment would have had.
    fn quantization_note(&self, choice: &FittedEngineOptions) -> Option<String> {
        let best = self.deployment.engine.quant;
        let quantized = match choice.engine.quant {
            quant if quant == best => return None,
            WeightQuantization::Int4 => {
                "4 bits (int4), which makes answers noticeably worse".to_owned()
            }
            WeightQuantization::Int4Experts => {
                "8 bits, and the routed experts to 4 (int4-experts)".to_owned()
            }
            quant => quant.to_string(),
        };
        Some(format!(
            "nothing better fits the free memory, so the weights are rounded to {quantized}; see izar models plan for what {best} needs"
        ))
    }

    /// A note for the operator if the quantization format does not suit the model.
    fn format_note(&self, choice: &FittedEngineOptions, level: u16) -> Option<String> {
        match (choice.engine.quant, self.footprint.is_moe()) {
            (WeightQuantization::Int4, true) if !self.footprint.is_int4() => {
                let when = if level < level::FEATURE_LEVEL_3 {
                    ", and needs feature level 3 (see izar level)"
                } else {
                    ""
                };
                Some(format!(
                    "int4 also rounds attention and shared experts to 4 bits; --quant int4-experts keeps them at 8{when}"
                ))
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
