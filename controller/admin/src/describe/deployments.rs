//! Describes models and deployments: what is configured, compared with what agents report.

use izar_admin_types::{
    AutoscalingView, DeploymentView, FailedDeploymentChange, ModelView, ReplicaState, ReplicaView,
    SamplingDefaultsView,
};
use izar_common::draft::DraftMethod;
use izar_common::engines::ModelEngineKind;
use izar_common::id::{Hash, WorkerId};
use izar_common::manifest::ModelManifest;
use izar_common::wire::agent::{EngineOptions, WeightRounding};
use izar_inference::sampling;
use izar_scheduler::fleet::{AgentView, FleetView};
use izar_scheduler::planner;
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig, WorkerPlacement};
use izar_text::Defaults;

/// Describes a model. `available_bytes` returns how many bytes of a file this controller has.
pub fn model(
    model: &RegisteredModel,
    config: &ReplicatedConfig,
    available_bytes: impl Fn(&Hash) -> u64,
) -> ModelView {
    let manifest: &ModelManifest = &model.manifest;
    let serving = config
        .deployments
        .values()
        .chain(config.unserved_deployments.values())
        .filter(|d| [d.revision, config.saved_deployment(d).revision].contains(&model.revision));
    let bytes = manifest.all_files().map(|file| file.bytes).sum();
    let bytes_here = manifest
        .all_files()
        .map(|file| available_bytes(&file.hash))
        .sum();
    ModelView {
        revision: model.revision,
        name: manifest.name.clone(),
        kind: manifest.kind.clone(),
        architecture: manifest.architecture.clone(),
        context: manifest.context,
        vocabulary: manifest.vocabulary,
        bytes,
        registered_ms: model.registered.ms(),
        encrypted_with: model
            .manifest
            .encryption
            .as_ref()
            .map(|wrapped| match &wrapped.kms_key {
                Some(label) => format!("KMS key {label}"),
                None => "master key".to_owned(),
            }),
        here: bytes_here == bytes,
        bytes_here,
        chats: manifest.is_language_model(),
        has_plan: manifest.engine() == ModelEngineKind::Decoder,
        deployments: serving.map(|d| d.id.clone()).collect(),
    }
}

/// Describes a deployment: its settings, its placements in the plan, and the agents' reports.
pub fn deployment(
    desired: &Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> DeploymentView {
    let is_reverted = config.reverted_deployments.contains_key(&desired.id);
    let running = config
        .deployments
        .get(&desired.id)
        .filter(|_| is_reverted)
        .unwrap_or(desired);
    let desired = config.saved_deployment(desired);
    let workers: Vec<ReplicaView> = config
        .plan
        .workers
        .iter()
        .filter(|(_, placement)| placement.deployment == desired.id)
        .map(|(worker, placement)| replica(worker, placement, desired, config, fleet))
        .collect();
    let is_current = |w: &&ReplicaView| w.is_current();
    let ready = workers
        .iter()
        .filter(is_current)
        .filter(|w| w.state == ReplicaState::Ready)
        .count() as u32;
    let placed = workers.iter().filter(is_current).count() as u32;
    let aliases = config
        .aliases
        .iter()
        .filter(|(_, to)| **to == desired.id)
        .map(|(alias, _)| alias.clone())
        .collect();
    let model = config
        .models
        .get(&desired.revision)
        .map_or_else(String::new, |m| m.manifest.name.clone());
    let is_elsewhere = config.unserved_deployments.contains_key(&desired.id);
    let replicas = if is_elsewhere { 0 } else { desired.replicas };
    DeploymentView {
        options: config.options_of(&desired.id).0,
        name: desired.id.clone(),
        revision: desired.revision,
        model,
        wanted: replicas,
        ready,
        max_batch: desired.engine.max_batch,
        max_context: desired.engine.max_context,
        quant: desired.engine.quant,
        rounding: rounding(desired, config, fleet),
        kernels: desired.engine.kernels,
        device: desired.engine.device,
        activations: desired.engine.activations,
        cache_type: desired.engine.cache,
        cache_bytes: desired.engine.kv_cache_budget(),
        split: desired.engine.split,
        threads: desired.engine.threads,
        engine: desired.engine.external.clone(),
        draft: draft_name(&desired.engine, config),
        constraints: desired.constraints.clone(),
        sampling: configured_sampling(desired),
        aliases,
        unplaced: replicas
            .min(config.desired_replicas(desired))
            .saturating_sub(placed),
        asleep: config.asleep.contains(&desired.id),
        scaling: autoscaling(running, config, fleet).filter(|_| !is_elsewhere),
        blocked: planner::blocked_reason(config, fleet, running)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        unmet: planner::unplaced_reason(config, fleet, running)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        failed_change: config
            .failed_change(&desired.id)
            .map(|failure| FailedDeploymentChange {
                reason: failure.reason.clone(),
                reverted: is_reverted,
            }),
        workers,
        stored_in_4_bits: fleet
            .footprint(&desired.revision)
            .map(|model| model.is_int4()),
    }
}

fn autoscaling(
    desired: &Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Option<AutoscalingView> {
    config.options_of(&desired.id).max_replicas?;
    let replicas = config.desired_replicas(desired);
    Some(AutoscalingView {
        replicas,
        lacks_room: replicas < config.max_replicas(desired)
            && planner::lacks_capacity(config, fleet, desired),
        last: config
            .scaled
            .get(&desired.id)
            .map(|scaled| scaled.last.clone()),
    })
}

/// How a language model's weights are rounded to four bits; `None` if none are. Until the model's headers are read, its
/// format alone decides.
pub fn rounding(
    deployment: &Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Option<WeightRounding> {
    let engine = &deployment.engine;
    let footprint = fleet.footprint(&deployment.revision);
    let rounds = has_four_bit_format(deployment, config)
        && footprint.is_none_or(|footprint| footprint.rounds_to_four_bits(engine));
    rounds.then_some(engine.rounding())
}

/// Whether Izar's own engine runs a language model in `int4` or `int4-experts`.
pub fn has_four_bit_format(deployment: &Deployment, config: &ReplicatedConfig) -> bool {
    let model = config.models.get(&deployment.revision);
    model.is_some_and(|model| model.manifest.engine() == ModelEngineKind::Decoder)
        && deployment.engine.external.is_none()
        && deployment.engine.quant.has_four_bits()
}

/// Names the draft method, as in [`DeploymentView::draft`].
pub fn draft_name(engine: &EngineOptions, config: &ReplicatedConfig) -> Option<String> {
    Some(match engine.draft.as_ref()? {
        DraftMethod::Ngram => "ngram".to_owned(),
        DraftMethod::Mtp => "mtp".to_owned(),
        DraftMethod::Model { revision, .. } => {
            let model = config.models.get(revision);
            let name = model.map_or("", |model| &model.manifest.name);
            format!("{name}@{}", &revision.to_string()[..12])
        }
    })
}

/// Describes a replica, from the plan and its agent's report.
pub fn replica(
    worker: &WorkerId,
    placement: &WorkerPlacement,
    desired: &Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> ReplicaView {
    let outdated = planner::is_outdated(placement, desired, fleet);
    let describe = |placement: &WorkerPlacement| {
        replica_on_agent(
            worker,
            placement,
            outdated,
            fleet.agents.get(&placement.agent),
        )
    };
    let mut replica = ReplicaView {
        immovable_answers: planner::immovable_answers(config, fleet, worker, placement),
        members: placement
            .per_agent()
            .skip(1)
            .map(|member| describe(&member))
            .collect(),
        ..describe(placement)
    };
    if replica.retiring && replica.immovable_answers > 0 {
        let count = replica.immovable_answers;
        replica.detail = format!("waiting for answers that cannot move: {count}");
    }
    replica
}

fn replica_on_agent(
    worker: &WorkerId,
    placement: &WorkerPlacement,
    outdated: bool,
    view: Option<&AgentView>,
) -> ReplicaView {
    let connected = view.is_some_and(|v| v.connected);
    let report = view
        .and_then(|v| v.workers().iter().find(|r| r.worker == *worker))
        .filter(|_| connected);
    let (state, detail) = match report {
        None if connected => (ReplicaState::Assigned, String::new()),
        None => (ReplicaState::AgentAway, String::new()),
        Some(report) if report.revision != placement.revision => (
            ReplicaState::Assigned,
            format!("still running revision {}", report.revision),
        ),
        Some(report) => (report.state.into(), report.detail.clone()),
    };
    ReplicaView {
        worker: worker.clone(),
        agent: placement.agent.clone(),
        cards: placement.engine.gpus().collect(),
        members: Vec::new(),
        state,
        revision: placement.revision,
        outdated,
        retiring: placement.retiring_ms.is_some(),
        immovable_answers: 0,
        pid: report.and_then(|r| r.pid),
        restarts: report.map_or(0, |r| r.restarts),
        numerics: report.and_then(|r| r.numerics),
        threads: report
            .and(view)
            .and_then(|view| view.threads.get(worker).copied()),
        detail,
    }
}

/// What the operator has set, without the model's own defaults.
fn configured_sampling(desired: &Deployment) -> SamplingDefaultsView {
    let Defaults {
        temperature,
        top_p,
        top_k,
        min_p,
        repetition_penalty,
    } = sampling::merge_defaults(&desired.sampling, &Defaults::default());
    SamplingDefaultsView {
        temperature,
        top_p,
        top_k,
        min_p,
        repetition_penalty,
    }
}

#[cfg(test)]
mod tests {
    use izar_common::health::WorkerState;
    use izar_common::id::{DeploymentId, NodeId, NumericsId};

    use super::*;
    use crate::describe::agents::tests::{REVISION, agent_with, report};

    fn wanted(replicas: u32) -> Deployment {
        let id = DeploymentId::new("echo").unwrap();
        let (engine, constraints) = Default::default();
        Deployment {
            id,
            revision: REVISION,
            replicas,
            engine,
            constraints,
            sampling: Default::default(),
        }
    }

    fn config(places: &[(&str, &str)]) -> ReplicatedConfig {
        let mut config = ReplicatedConfig::default();
        for (worker, agent) in places {
            let agent = NodeId::new(agent).unwrap();
            let engine = Default::default();
            let place = WorkerPlacement {
                deployment: wanted(1).id,
                agent,
                revision: REVISION,
                engine,
                retiring_ms: None,
            };
            config
                .plan
                .workers
                .insert(WorkerId::new(worker).unwrap(), place);
        }
        config
    }

    fn fleet(agents: Vec<(&str, AgentView)>) -> FleetView {
        let agents = agents
            .into_iter()
            .map(|(id, view)| (NodeId::new(id).unwrap(), view))
            .collect();
        FleetView {
            agents,
            ..FleetView::default()
        }
    }

    #[test]
    fn each_replica_has_its_own_state() {
        let config = config(&[
            ("echo.0", "a1"),
            ("echo.1", "a2"),
            ("echo.2", "a3"),
            ("echo.3", "a1"),
        ]);
        let fleet = fleet(vec![
            (
                "a1",
                agent_with(true, vec![report("echo.0", WorkerState::Ready, REVISION)]),
            ),
            (
                "a2",
                agent_with(
                    true,
                    vec![report("echo.1", WorkerState::Ready, Hash([2; 32]))],
                ),
            ),
            (
                "a3",
                agent_with(false, vec![report("echo.2", WorkerState::Ready, REVISION)]),
            ),
        ]);
        let view = deployment(&wanted(5), &config, &fleet);
        let states: Vec<ReplicaState> = view.workers.iter().map(|w| w.state).collect();
        use ReplicaState::{AgentAway, Assigned, Ready};
        assert_eq!(states, [Ready, Assigned, AgentAway, Assigned]);
        assert_eq!((view.wanted, view.ready, view.unplaced), (5, 1, 1));
        assert!(view.workers[1].detail.contains("still running"));
        assert_eq!(view.workers[2].pid, None);
        assert_eq!(
            (view.workers[0].numerics, view.workers[3].numerics),
            (Some(NumericsId(0x17)), None)
        );
        assert_eq!(view.cache_bytes, 512 << 20);
    }

    #[test]
    fn a_replica_with_other_settings_does_not_count_as_ready() {
        let config = config(&[("echo.0", "a1")]);
        let fleet = fleet(vec![(
            "a1",
            agent_with(true, vec![report("echo.0", WorkerState::Ready, REVISION)]),
        )]);
        let mut desired = wanted(1);
        assert_eq!(deployment(&desired, &config, &fleet).ready, 1);
        desired.engine.max_batch += 1;
        let view = deployment(&desired, &config, &fleet);
        assert_eq!(
            (view.ready, view.unplaced, view.workers[0].outdated),
            (0, 1, true)
        );
    }
}
