//! Derives what an agent must run from replicated state alone. Pure.

use izar_common::draft::DraftMethod;
use izar_common::health::AssignmentGeneration;
use izar_common::health::gpu::MAX_GPUS_PER_SERVER;
use izar_common::id::NodeId;
use izar_common::wire::agent::{AgentAssignment, EngineOptions, WorkerSpec};
use izar_scheduler::planner::MAX_WORKERS_PER_AGENT;
use izar_state::ReplicatedConfig;
use izar_state::deployments::repairs::OpenGpuRepair;

/// The most files in one assignment. With their names they stay below the frame's limit of 4 MiB. The largest models
/// published so far have fewer than 200.
const MAX_MODEL_FILES_PER_ASSIGNMENT: usize = 8 * 1024;

/// Files of registered models that an agent is told about, so that it keeps them: 1 MiB of its
/// frame. An agent fetches files beyond this limit again when it needs them.
const MAX_KEPT_MODEL_FILES_PER_ASSIGNMENT: usize = 128 * 1024;

/// Returns the whole assignment of an agent.
///
/// A plan that exceeds what a frame can carry is cut off at the limit, last workers first. The
/// planner never makes such a plan.
pub fn build_assignment(config: &ReplicatedConfig, agent: &NodeId) -> AgentAssignment {
    let mut files = 0;
    let placements = config
        .plan
        .workers
        .iter()
        .filter_map(|(worker, placement)| Some((worker, placement.for_agent(agent)?)));
    let specs = placements.filter_map(|(worker, placement)| {
        let model = config.models.get(&placement.revision)?;
        Some(WorkerSpec {
            worker: worker.clone(),
            deployment: placement.deployment.clone(),
            revision: placement.revision,
            manifest: model.manifest.clone(),
            engine: EngineOptions {
                draft: resolve_draft(config, &placement.engine),
                ..placement.engine.clone()
            },
        })
    });
    let workers = specs.take(MAX_WORKERS_PER_AGENT).take_while(|spec| {
        let models = spec.engine.revisions(spec.revision);
        let models = models.filter_map(|revision| config.models.get(&revision));
        files += models.flat_map(|model| model.manifest.all_files()).count();
        files <= MAX_MODEL_FILES_PER_ASSIGNMENT
    });
    let workers = workers.collect();
    let gpu_records = config.gpus.values().filter(|record| record.agent == *agent);
    let holds = gpu_records
        .filter_map(|record| record.hold.clone())
        .take(MAX_GPUS_PER_SERVER)
        .collect();
    let repair_order = config.repair_of(agent).map(OpenGpuRepair::order);
    let generation = AssignmentGeneration {
        life_number: config.life_number,
        applied: config.applied,
    };
    let all_files = config
        .models
        .values()
        .flat_map(|model| model.manifest.all_files());
    let mut files: Vec<u64> = all_files.map(|file| file.hash.short()).collect();
    files.sort_unstable();
    files.dedup();
    files.truncate(MAX_KEPT_MODEL_FILES_PER_ASSIGNMENT);
    AgentAssignment {
        generation,
        workers,
        holds,
        order: repair_order,
        files,
    }
}

/// A worker's draft, with the manifest of a draft model.
fn resolve_draft(config: &ReplicatedConfig, engine: &EngineOptions) -> Option<DraftMethod> {
    match engine.draft_model() {
        Some(revision) => Some(DraftMethod::Model {
            revision,
            manifest: Some(config.models.get(&revision)?.manifest.clone().into()),
        }),
        None => engine.draft.clone(),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::health::gpu::{GpuHealthHold, RequiredGpuRepair};
    use izar_scheduler::fixture::config;

    use super::*;

    fn check(agent: &str, expected: &str) {
        let config = config("m 2, n 1", "m.0@a1 m.1@a2 n.0@a2 gone.0@a3!");
        let assignment = build_assignment(&config, &agent.parse().unwrap());
        let names: Vec<_> = assignment
            .workers
            .iter()
            .map(|spec| spec.worker.as_str())
            .collect();
        assert_eq!(names.join(" "), expected);
        assert_eq!(
            assignment.generation,
            AssignmentGeneration {
                life_number: config.life_number,
                applied: config.applied
            }
        );
    }

    #[test]
    fn an_agent_is_told_what_is_held_against_its_gpus() {
        let mut config = config("m 1", "m.0@a1");
        for (gpu, agent, held) in [
            ("gpu-1", "a1", true),
            ("gpu-2", "a1", false),
            ("gpu-3", "a2", true),
        ] {
            let gpu: izar_common::id::GpuId = gpu.parse().unwrap();
            let agent = agent.parse().unwrap();
            let reason = "Xid 54".to_owned();
            let boot = String::new();
            let repair = RequiredGpuRepair::Replace;
            let standing = false;
            let hold = held.then(|| GpuHealthHold {
                gpu: gpu.clone(),
                quarantined: true,
                reason,
                repair,
                standing,
                boot,
            });
            let record = izar_state::GpuHealthRecord {
                gpu: gpu.clone(),
                agent,
                hold,
                index: 1,
                falls_ms: vec![],
                ordered_ms: vec![],
            };
            config.gpus.insert(gpu, record);
        }
        let holds = build_assignment(&config, &"a1".parse().unwrap()).holds;
        assert_eq!(
            holds
                .iter()
                .map(|hold| hold.gpu.as_str())
                .collect::<Vec<_>>(),
            ["gpu-1"]
        );
    }

    #[test]
    fn a_worker_gets_the_manifest_of_its_draft_model() {
        let mut config = config("m 1", "m.0@a1");
        let place = config.plan.workers.values_mut().next().unwrap();
        let revision = place.revision;
        let model = |manifest| Some(DraftMethod::Model { revision, manifest });
        place.engine.draft = model(None);
        let workers = build_assignment(&config, &"a1".parse().unwrap()).workers;
        let manifest = config.models[&revision].manifest.clone();
        assert_eq!(workers[0].engine.draft, model(Some(manifest.into())));
    }

    #[test]
    fn an_agent_gets_its_own_workers_until_the_plan_lets_them_go() {
        check("a1", "m.0");
        check("a2", "m.1 n.0");
        check("a3", "gone.0");
        check("a4", "");
    }
}
