//! Describes models and deployments: what is configured, compared with what agents report.

use izar_admin_types::{
    DeploymentView, FailedChange, ModelView, ReplicaState, ReplicaView, Sampling, ScalingView,
};
use izar_common::draft::Draft;
use izar_common::engines::EngineKind;
use izar_common::id::{Hash, WorkerId};
use izar_common::manifest::Manifest;
use izar_common::wire::agent::EngineOptions;
use izar_inference::sampling;
use izar_scheduler::fleet::{AgentView, Fleet};
use izar_scheduler::planner;
use izar_state::{Config, Deployment, Model, Placement};
use izar_text::Defaults;

/// Describes a model. `received` returns how many bytes of a file this controller has.
pub fn model(model: &Model, config: &Config, received: impl Fn(&Hash) -> u64) -> ModelView {
    let manifest: &Manifest = &model.manifest;
    let serving = config
        .deployments
        .values()
        .chain(config.elsewhere.values())
        .filter(|d| [d.revision, config.saved(d).revision].contains(&model.revision));
    let bytes = manifest.all_files().map(|file| file.bytes).sum();
    let bytes_here = manifest.all_files().map(|file| received(&file.hash)).sum();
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
        has_plan: manifest.engine() == EngineKind::Decoder,
        deployments: serving.map(|d| d.id.clone()).collect(),
    }
}

/// Describes a deployment: its settings, its place in the plan, and the agents' reports.
pub fn deployment(wanted: &Deployment, config: &Config, fleet: &Fleet) -> DeploymentView {
    let is_reverted = config.reverted.contains_key(&wanted.id);
    let running = config
        .deployments
        .get(&wanted.id)
        .filter(|_| is_reverted)
        .unwrap_or(wanted);
    let wanted = config.saved(wanted);
    let workers: Vec<ReplicaView> = config
        .plan
        .workers
        .iter()
        .filter(|(_, place)| place.deployment == wanted.id)
        .map(|(worker, place)| replica(worker, place, wanted, fleet))
        .collect();
    let serves = |w: &&ReplicaView| w.is_current();
    let ready = workers
        .iter()
        .filter(serves)
        .filter(|w| w.state == ReplicaState::Ready)
        .count() as u32;
    let placed = workers.iter().filter(serves).count() as u32;
    let aliases = config
        .aliases
        .iter()
        .filter(|(_, to)| **to == wanted.id)
        .map(|(alias, _)| alias.clone())
        .collect();
    let model = config
        .models
        .get(&wanted.revision)
        .map_or_else(String::new, |m| m.manifest.name.clone());
    let is_elsewhere = config.elsewhere.contains_key(&wanted.id);
    let replicas = if is_elsewhere { 0 } else { wanted.replicas };
    DeploymentView {
        options: config.options_of(&wanted.id).0,
        name: wanted.id.clone(),
        revision: wanted.revision,
        model,
        wanted: replicas,
        ready,
        max_batch: wanted.engine.max_batch,
        max_context: wanted.engine.max_context,
        quant: wanted.engine.quant,
        kernels: wanted.engine.kernels,
        device: wanted.engine.device,
        activations: wanted.engine.activations,
        cache_type: wanted.engine.cache,
        cache_bytes: wanted.engine.cache_budget(),
        split: wanted.engine.split,
        threads: wanted.engine.threads,
        engine: wanted.engine.external.clone(),
        draft: draft_name(&wanted.engine, config),
        constraints: wanted.constraints.clone(),
        sampling: own_sampling(wanted),
        aliases,
        unplaced: replicas.min(config.replicas(wanted)).saturating_sub(placed),
        asleep: config.asleep.contains(&wanted.id),
        scaling: scaling(running, config, fleet).filter(|_| !is_elsewhere),
        blocked: planner::blocked(config, fleet, running)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        unmet: planner::unmet(config, fleet, running)
            .filter(|_| !is_elsewhere)
            .unwrap_or_default(),
        failed_change: config
            .failed_change(&wanted.id)
            .map(|failure| FailedChange {
                reason: failure.reason.clone(),
                reverted: is_reverted,
            }),
        workers,
        stored_in_4_bits: fleet
            .footprint(&wanted.revision)
            .map(|model| model.is_int4()),
    }
}

fn scaling(wanted: &Deployment, config: &Config, fleet: &Fleet) -> Option<ScalingView> {
    config.options_of(&wanted.id).max_replicas?;
    let replicas = config.replicas(wanted);
    Some(ScalingView {
        replicas,
        lacks_room: replicas < config.max_replicas(wanted)
            && planner::lacks_room(config, fleet, wanted),
        last: config
            .scaled
            .get(&wanted.id)
            .map(|scaled| scaled.last.clone()),
    })
}

/// Names what proposes tokens, as in [`DeploymentView::draft`].
pub fn draft_name(engine: &EngineOptions, config: &Config) -> Option<String> {
    Some(match engine.draft.as_ref()? {
        Draft::Ngram => "ngram".to_owned(),
        Draft::Mtp => "mtp".to_owned(),
        Draft::Model { revision, .. } => {
            let model = config.models.get(revision);
            let name = model.map_or("", |model| &model.manifest.name);
            format!("{name}@{}", &revision.to_string()[..12])
        }
    })
}

/// Describes a replica, from the plan and its agent's report.
pub fn replica(
    worker: &WorkerId,
    place: &Placement,
    wanted: &Deployment,
    fleet: &Fleet,
) -> ReplicaView {
    let outdated = planner::is_outdated(place, wanted, fleet);
    let describe =
        |place: &Placement| part(worker, place, outdated, fleet.agents.get(&place.agent));
    ReplicaView {
        members: place
            .parts()
            .skip(1)
            .map(|member| describe(&member))
            .collect(),
        ..describe(place)
    }
}

fn part(
    worker: &WorkerId,
    place: &Placement,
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
        Some(report) if report.revision != place.revision => (
            ReplicaState::Assigned,
            format!("still running revision {}", report.revision),
        ),
        Some(report) => (report.state.into(), report.detail.clone()),
    };
    ReplicaView {
        worker: worker.clone(),
        agent: place.agent.clone(),
        cards: place.engine.cards().collect(),
        members: Vec::new(),
        state,
        revision: place.revision,
        outdated,
        retiring: place.retiring_ms.is_some(),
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
fn own_sampling(wanted: &Deployment) -> Sampling {
    let Defaults {
        temperature,
        top_p,
        top_k,
        min_p,
        repetition_penalty,
    } = sampling::over(&wanted.sampling, &Defaults::default());
    Sampling {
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

    fn config(places: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        for (worker, agent) in places {
            let (agent, engine) = (NodeId::new(agent).unwrap(), Default::default());
            let place = Placement {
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

    fn fleet(agents: Vec<(&str, AgentView)>) -> Fleet {
        let agents = agents
            .into_iter()
            .map(|(id, view)| (NodeId::new(id).unwrap(), view))
            .collect();
        Fleet {
            agents,
            ..Fleet::default()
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
        let mut wanted = wanted(1);
        assert_eq!(deployment(&wanted, &config, &fleet).ready, 1);
        wanted.engine.max_batch += 1;
        let view = deployment(&wanted, &config, &fleet);
        assert_eq!(
            (view.ready, view.unplaced, view.workers[0].outdated),
            (0, 1, true)
        );
    }
}
