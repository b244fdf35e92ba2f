//! Feasibility and ranking: whether an agent can take one more worker of a deployment, and on which GPUs.
//!
//! A worker's memory comes from its model's footprint, with the arithmetic that the worker itself will use. A split
//! worker gets adjacent GPUs, because a plan names only the first.

use std::borrow::Cow;
use std::cmp::Reverse;

use izar_common::engines::ModelEngineKind;
use izar_common::id::{DeploymentId, Hash, NodeId};
use izar_common::wire::agent::{ComputeDevice, EngineOptions};
use izar_common::wire::external::MultiNodeGroup;
use izar_state::{Deployment, Standing, WorkerPlacement};

use super::{MAX_WORKERS_PER_AGENT, PlacementPlanBuilder, matches_deployment};
use crate::fleet::{AgentView, FleetView};
use crate::gpu_inventory::{self, AgentWithoutGpuReason, GPU_OVERHEAD_BYTES, OfferedGpu};
use crate::{disks, gpu_health, offload, sizing};

/// What one agent runs of a worker.
pub type WorkerPartOnAgent<'a> = Cow<'a, WorkerPlacement>;

/// An agent and a device on which a worker could run.
#[derive(Debug, Clone)]
pub struct PlacementCandidate {
    pub agent: NodeId,
    pub device: ComputeDevice,
    /// The free memory of the host, or of the fullest GPU; `None` if it is unknown.
    pub free_bytes: Option<u64>,
    pub penalty: PlacementPenalty,
    /// The other servers, if the worker has several.
    pub group: Option<MultiNodeGroup>,
}

/// What makes a candidate worse than another. The fields are compared in order, the most important first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacementPenalty {
    /// The deployment was recently in a crash loop on this agent.
    pub is_avoided: bool,
    replicas_on_agent: usize,
    crash_loops: u32,
    /// The worker would read its n-gram tables from disk.
    lacks_table_memory: bool,
    replicas_on_gpus: usize,
    /// A failing worker tries its server's GPUs in order, so it cannot alternate between two bad ones.
    is_already_tried: bool,
    gpu_capacity_percent: Reverse<u8>,
    /// A split model needs two all-reduces in every layer.
    lacks_nvlink: bool,
    /// A worker on GPUs 1 and 2 of four would leave no adjacent pair.
    is_unaligned: bool,
    gpu_free_gib: Reverse<u64>,
    workers_on_gpus: usize,
    workers_on_agent: usize,
}

/// Why a worker cannot go to an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentPlacementRejection {
    #[error("is cordoned")]
    Cordoned,
    #[error("is being drained")]
    Draining,
    #[error("is having its GPUs repaired")]
    UnderRepair,
    #[error("has no label {key}={value}")]
    MissingLabel { key: String, value: String },
    #[error("has {free} free GPUs of {needed} needed")]
    TooFewGpus { free: u32, needed: u32 },
    #[error("has {} MiB of free memory of {} MiB needed", free >> 20, needed >> 20)]
    HostMemory { free: u64, needed: u64 },
    #[error(
        "has room for {} MiB of model files of {} MiB needed (see izar models prune)",
        spare >> 20,
        needed.div_ceil(1 << 20)
    )]
    DiskSpace { spare: u64, needed: u64 },
    #[error("has {} MiB free on {device} of {} MiB needed", free >> 20, needed >> 20)]
    GpuMemory {
        device: ComputeDevice,
        free: u64,
        needed: u64,
    },
    /// Another worker is on one of its GPUs, and the KV cache of either would take all remaining memory.
    #[error(
        "has given cuda:{gpu} to {by} (--device cuda chooses free cards; deployments share one if both set --cache-mib)"
    )]
    GpuTaken { gpu: u16, by: DeploymentId },
    #[error(
        "has no GPU left ({taken} in use, {unhealthy} unhealthy; deployments share one if both set --cache-mib)"
    )]
    NoGpuLeft { taken: usize, unhealthy: usize },
    #[error("has no usable cuda:{0}")]
    UnusableGpu(u16),
    #[error("lacks {0} free and healthy GPUs in a row, of one type")]
    NoAdjacentGpus(u32),
    #[error(transparent)]
    NoGpus(#[from] AgentWithoutGpuReason),
    #[error("{0}")]
    ExternalEngine(String),
    #[error("has one already")]
    HasReplica,
    #[error("has {MAX_WORKERS_PER_AGENT} workers already")]
    TooManyWorkers,
    /// Its GPUs, or the one that the worker would use, are unhealthy.
    #[error("is unhealthy ({0})")]
    Unhealthy(String),
}

impl PlacementPlanBuilder<'_> {
    /// Returns the best candidate on an agent that already has `placements`.
    pub(super) fn best_candidate_on(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> Result<PlacementCandidate, AgentPlacementRejection> {
        let candidates = self.candidates_on(agent, placements, deployment)?;
        let Deployment {
            id,
            revision,
            engine,
            ..
        } = deployment;
        let free = self.host_free_bytes(agent, placements);
        let needed = self.needed_host_bytes(id, revision, engine);
        if needed > free {
            return Err(AgentPlacementRejection::HostMemory { free, needed });
        }
        self.check_disk(agent, placements, deployment)?;

        let needed = match engine.device {
            ComputeDevice::AnyCuda => self.needed_gpu_bytes(revision, engine),
            // The operator may have filled this GPU completely, so leave no margin.
            ComputeDevice::Cuda(_) => self
                .needed_gpu_bytes(revision, engine)
                .saturating_sub(GPU_OVERHEAD_BYTES),
            ComputeDevice::Cpu | ComputeDevice::Wgpu => 0,
        };
        let free = |candidate: &PlacementCandidate| candidate.free_bytes.unwrap_or(u64::MAX);
        let best = candidates
            .into_iter()
            .min_by_key(|candidate| (needed.saturating_sub(free(candidate)), candidate.penalty));
        let best = best.expect("an agent has a spot or a misfit");
        match free(&best) {
            free if free < needed => Err(AgentPlacementRejection::GpuMemory {
                device: best.device,
                free,
                needed,
            }),
            _ => Ok(best),
        }
    }

    /// Fails if the agent cannot store the model's files, beside those that its other workers are still fetching.
    fn check_disk(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> Result<(), AgentPlacementRejection> {
        let view = self.fleet.agents.get(agent);
        let Some(disk) = view.and_then(|view| view.model_disk.as_deref()) else {
            return Ok(());
        };
        let model_files =
            || disks::worker_files(self.config, deployment.revision, &deployment.engine);
        let Some(spare) = disk
            .spare_bytes
            .filter(|_| disk.missing_bytes(model_files()) > 0)
        else {
            return Ok(());
        };
        let other_files = placements.iter().flat_map(|placement| {
            disks::worker_files(self.config, placement.revision, &placement.engine)
        });
        match disk.missing_bytes(model_files().chain(other_files)) {
            needed if needed > spare => Err(AgentPlacementRejection::DiskSpace { spare, needed }),
            _ => Ok(()),
        }
    }

    /// Returns the candidates on an agent, at least one, whether or not they have enough memory.
    pub(super) fn candidates_on(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> Result<Vec<PlacementCandidate>, AgentPlacementRejection> {
        if self.config.repair_of(agent).is_some() {
            return Err(AgentPlacementRejection::UnderRepair);
        }
        match self.config.cordon_states.get(agent) {
            Some(Standing::Cordoned) => return Err(AgentPlacementRejection::Cordoned),
            Some(Standing::Draining { .. }) => return Err(AgentPlacementRejection::Draining),
            None => check_constraints(self.fleet, agent, deployment)?,
        }
        let view = self
            .fleet
            .agents
            .get(agent)
            .ok_or(AgentWithoutGpuReason::Unchecked)?;
        let report = view
            .report
            .as_ref()
            .ok_or(AgentWithoutGpuReason::Unchecked)?;
        if let Some(reason) = gpu_health::unhealthy_reason(report, deployment.engine.gpus()) {
            return Err(AgentPlacementRejection::Unhealthy(reason));
        }
        if let Some(external) = &deployment.engine.external {
            view.engine_offers
                .find(external)
                .map_err(AgentPlacementRejection::ExternalEngine)?;
        }
        if placements.len() >= MAX_WORKERS_PER_AGENT {
            return Err(AgentPlacementRejection::TooManyWorkers);
        }
        let replicas = placements
            .iter()
            .filter(|placement| matches_deployment(placement, deployment))
            .count();
        if (deployment.constraints.apart || deployment.engine.is_attached()) && replicas > 0 {
            return Err(AgentPlacementRejection::HasReplica);
        }
        let others = placements
            .iter()
            .filter_map(|placement| self.config.deployments.get(&placement.deployment));
        let free = gpu_health::usable_gpu_count(report)
            .saturating_sub(others.map(|other| other.constraints.gpus).sum());
        let needed = deployment.constraints.gpus;
        if needed > free {
            return Err(AgentPlacementRejection::TooFewGpus { free, needed });
        }

        let device = deployment.engine.device;
        let base = PlacementCandidate {
            agent: agent.clone(),
            group: None,
            device,
            free_bytes: (device == ComputeDevice::Cpu)
                .then(|| self.host_free_bytes(agent, placements)),
            penalty: PlacementPenalty {
                is_avoided: view.restarts.is_avoided_by(&deployment.id),
                replicas_on_agent: replicas,
                crash_loops: view
                    .restarts
                    .history(&deployment.id)
                    .map_or(0, |history| history.count),
                lacks_table_memory: self.lacks_table_memory(agent, placements, deployment),
                workers_on_agent: placements.len(),
                ..PlacementPenalty::default()
            },
        };
        if !device.is_cuda() {
            return Ok(vec![base]);
        }
        let gpus = self.free_gpus(view, placements, deployment)?;
        let split = deployment.engine.split.max(1);
        let are_adjacent = |gpu_range: &&[OfferedGpu<'_>]| {
            gpu_range.is_sorted_by(|a, b| a.cuda_index + 1 == b.cuda_index && a.name == b.name)
        };
        let gpu_ranges = gpus.windows(split as usize).filter(are_adjacent);
        let candidates: Vec<PlacementCandidate> = gpu_ranges
            .map(|gpu_range| self.gpu_candidate(&base, view, gpu_range, placements, deployment))
            .collect();
        if candidates.is_empty() {
            Err(AgentPlacementRejection::NoAdjacentGpus(split))
        } else {
            Ok(candidates)
        }
    }

    /// The GPUs of an agent that a worker could open: all of them, or those that its options name.
    pub(super) fn openable_gpus<'v>(
        &self,
        view: &'v AgentView,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> Result<Vec<OfferedGpu<'v>>, AgentPlacementRejection> {
        let is_native_engine = engine.external.is_none();
        let mut gpus = gpu_inventory::offered_gpus(
            view,
            is_native_engine && self.engine_kind(revision) != Some(ModelEngineKind::Echo),
        )?;
        let split_problem = view
            .cards
            .as_ref()
            .and_then(|gpus| gpus.split_problem.as_ref());
        if let Some(problem) = split_problem.filter(|_| is_native_engine && engine.split > 1) {
            return Err(AgentWithoutGpuReason::Unusable(problem.clone()).into());
        }
        if let Some(missing) = engine
            .gpus()
            .find(|cuda_index| gpus.iter().all(|gpu| gpu.cuda_index != *cuda_index))
        {
            return Err(AgentPlacementRejection::UnusableGpu(missing));
        }
        gpus.retain(|gpu| {
            engine.device == ComputeDevice::AnyCuda || engine.gpus().contains(&gpu.cuda_index)
        });
        Ok(gpus)
    }

    /// The openable GPUs that are healthy, and that no other worker uses exclusively.
    fn free_gpus<'v>(
        &self,
        view: &'v AgentView,
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> Result<Vec<OfferedGpu<'v>>, AgentPlacementRejection> {
        let Deployment {
            revision, engine, ..
        } = deployment;
        let mut gpus = self.openable_gpus(view, revision, engine)?;
        let is_exclusive = self.fills_gpus(revision, engine);
        let owner = |gpu: u16| {
            placements_on_gpu(placements, gpu).find(|placement| {
                is_exclusive || self.fills_gpus(&placement.revision, &placement.engine)
            })
        };
        if let Some((gpu, placement)) = engine.gpus().find_map(|gpu| Some((gpu, owner(gpu)?))) {
            let by = placement.deployment.clone();
            return Err(AgentPlacementRejection::GpuTaken { gpu, by });
        }
        let unhealthy = gpus.extract_if(.., |gpu| gpu.capacity_percent == 0).count();
        let taken = gpus
            .extract_if(.., |gpu| owner(gpu.cuda_index).is_some())
            .count();
        if gpus.is_empty() {
            Err(AgentPlacementRejection::NoGpuLeft { taken, unhealthy })
        } else {
            Ok(gpus)
        }
    }

    /// The candidate for a range of adjacent GPUs, on the agent of `base`.
    fn gpu_candidate(
        &self,
        base: &PlacementCandidate,
        view: &AgentView,
        gpu_range: &[OfferedGpu<'_>],
        placements: &[WorkerPartOnAgent<'_>],
        deployment: &Deployment,
    ) -> PlacementCandidate {
        // The working copy may have removed these workers already, but a GPU's readings still include them.
        let running = view.workers().iter().filter_map(|worker| {
            self.config
                .plan
                .workers
                .get(&worker.worker)?
                .for_agent(&base.agent)
        });
        let running: Vec<WorkerPartOnAgent<'_>> = running.collect();
        let free = |gpu: &OfferedGpu<'_>| {
            let usable = gpu.usable_bytes(self.reserved_gpu_bytes(&running, gpu.cuda_index))?;
            Some(usable.saturating_sub(self.reserved_gpu_bytes(placements, gpu.cuda_index)))
        };
        let free_bytes = gpu_range.iter().filter_map(free).min();

        let first_index = gpu_range[0].cuda_index;
        let cuda_indexes = first_index..first_index + gpu_range.len() as u16;
        let colocated = || {
            cuda_indexes
                .clone()
                .flat_map(|gpu| placements_on_gpu(placements, gpu))
        };
        let mut crash_looping = view
            .workers()
            .iter()
            .filter(|worker| view.restarts.crash_loop(&worker.worker).is_some())
            .filter_map(|worker| self.workers.get(&worker.worker));
        let penalty = PlacementPenalty {
            is_already_tried: crash_looping.any(|placement| {
                matches_deployment(placement, deployment)
                    && first_index <= placement.engine.gpus().start
            }),
            replicas_on_gpus: colocated()
                .filter(|placement| matches_deployment(placement, deployment))
                .count(),
            gpu_capacity_percent: Reverse(
                gpu_range
                    .iter()
                    .map(|gpu| gpu.capacity_percent)
                    .min()
                    .unwrap_or(0),
            ),
            lacks_nvlink: view
                .report
                .as_ref()
                .is_none_or(|report| !report.health.are_fully_linked(cuda_indexes.clone())),
            is_unaligned: !usize::from(first_index).is_multiple_of(gpu_range.len()),
            gpu_free_gib: Reverse(free_bytes.unwrap_or(0) >> 30),
            workers_on_gpus: colocated().count(),
            ..base.penalty
        };
        PlacementCandidate {
            agent: base.agent.clone(),
            group: None,
            device: ComputeDevice::Cuda(first_index),
            free_bytes,
            penalty,
        }
    }

    pub(super) fn engine_kind(&self, revision: &Hash) -> Option<ModelEngineKind> {
        Some(self.config.models.get(revision)?.manifest.engine())
    }

    /// Whether a worker's KV cache takes all remaining memory of its GPUs.
    fn fills_gpus(&self, revision: &Hash, engine: &EngineOptions) -> bool {
        engine.external.is_some()
            || (engine.kv_cache_budget() == 0
                && self.engine_kind(revision) == Some(ModelEngineKind::Decoder))
    }

    /// The memory that the given workers reserve on a GPU.
    fn reserved_gpu_bytes(&self, workers: &[WorkerPartOnAgent<'_>], gpu: u16) -> u64 {
        let bytes = |WorkerPlacement {
                         revision, engine, ..
                     }: &WorkerPlacement| {
            if self.fills_gpus(revision, engine) {
                u64::MAX
            } else {
                self.needed_gpu_bytes(revision, engine)
            }
        };
        placements_on_gpu(workers, gpu)
            .map(bytes)
            .fold(0, u64::saturating_add)
    }

    /// The minimum memory that a worker needs on each of its GPUs, as far as it is known.
    fn needed_gpu_bytes(&self, revision: &Hash, engine: &EngineOptions) -> u64 {
        if let Some(external) = &engine.external {
            let gpus = u64::from(engine.split * external.nodes);
            return if offload::may_shrink_weights(external) {
                0
            } else {
                self.model_file_bytes(revision) / gpus
            };
        }
        match (
            self.fleet.footprint_with_draft(revision, engine),
            self.engine_kind(revision),
        ) {
            (Some(footprint), _) => sizing::min_memory_bytes(&footprint, engine),
            (None, Some(ModelEngineKind::Decoder)) => engine.kv_cache_budget(),
            (None, _) => self.model_file_bytes(revision),
        }
    }

    /// The host memory that `placements` leave if they keep their n-gram tables on disk.
    pub(super) fn unreserved_host_bytes(
        &self,
        agent: &NodeId,
        placements: &[WorkerPartOnAgent<'_>],
    ) -> u64 {
        let report = self
            .fleet
            .agents
            .get(agent)
            .and_then(|view| view.report.as_ref());
        let usable_bytes = report.map_or(0, |report| {
            report.memory_bytes / 100 * sizing::USABLE_HOST_MEMORY_PERCENT
        });
        let reserved = placements.iter().map(|placement| {
            self.needed_host_bytes(
                &placement.deployment,
                &placement.revision,
                &placement.engine,
            )
        });
        reserved.fold(usable_bytes, u64::saturating_sub)
    }

    /// The host memory that a worker needs, without n-gram tables.
    pub(super) fn needed_host_bytes(
        &self,
        deployment: &DeploymentId,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> u64 {
        let deployment = self.config.deployments.get(deployment);
        let declared_bytes = deployment.map_or(0, |deployment| deployment.constraints.memory_bytes);
        if let Some(external) = engine.external.as_ref().filter(|_| declared_bytes == 0) {
            let model_bytes = if external.attached {
                0
            } else {
                self.model_file_bytes(revision)
            };
            let model = self.config.models.get(revision);
            // Every server holds a whole decrypted copy in memory.
            let is_encrypted = model.is_some_and(|model| model.manifest.encryption.is_some());
            let weight_bytes = u64::from(engine.device == ComputeDevice::Cpu) * model_bytes
                / u64::from(external.nodes);
            let offloaded_bytes = offload::host_bytes(external, engine.split, model_bytes);
            return offloaded_bytes
                .saturating_add(weight_bytes + u64::from(is_encrypted) * model_bytes);
        }
        if declared_bytes > 0 {
            return declared_bytes;
        }
        let footprint = self.fleet.footprint(revision);
        let calibration_bytes =
            footprint.map_or(0, |footprint| footprint.calibration_bytes(engine));
        // Calibration has ended before the weights are loaded.
        calibration_bytes.max(self.serving_host_bytes(revision, engine))
    }

    /// The host memory of a loaded worker of Izar's own engine, without n-gram tables.
    pub(super) fn serving_host_bytes(&self, revision: &Hash, engine: &EngineOptions) -> u64 {
        if engine.device != ComputeDevice::Cpu {
            return 0;
        }
        let ranks = u64::from(engine.split);
        match (
            self.fleet.footprint_with_draft(revision, engine),
            self.engine_kind(revision),
        ) {
            (Some(footprint), _) => {
                let process_bytes = sizing::min_memory_bytes(&footprint, engine)
                    + footprint.importance_bytes(engine);
                ranks * process_bytes
            }
            (None, Some(ModelEngineKind::Decoder)) => {
                self.model_file_bytes(revision) + ranks * engine.kv_cache_budget()
            }
            (None, _) => self.model_file_bytes(revision),
        }
    }

    fn model_file_bytes(&self, revision: &Hash) -> u64 {
        let model = self.config.models.get(revision);
        model
            .iter()
            .flat_map(|model| &model.manifest.files)
            .map(|file| file.bytes)
            .sum()
    }
}

/// Whether an agent has the labels that a deployment requires. Without a report, assume that it does.
pub(super) fn check_constraints(
    fleet: &FleetView,
    agent: &NodeId,
    deployment: &Deployment,
) -> Result<(), AgentPlacementRejection> {
    let view = fleet.agents.get(agent);
    let Some(report) = view.and_then(|view| view.report.as_ref()) else {
        return Ok(());
    };
    let mut labels = deployment.constraints.labels.iter();
    match labels.find(|(key, value)| report.labels.get(*key) != Some(value)) {
        Some((key, value)) => Err(AgentPlacementRejection::MissingLabel {
            key: key.clone(),
            value: value.clone(),
        }),
        None => Ok(()),
    }
}

fn placements_on_gpu<'p>(
    workers: &'p [WorkerPartOnAgent<'_>],
    gpu: u16,
) -> impl Iterator<Item = &'p WorkerPlacement> {
    workers
        .iter()
        .map(|placement| &**placement)
        .filter(move |placement| placement.engine.gpus().contains(&gpu))
}
