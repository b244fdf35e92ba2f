//! Builds small configurations and fleets from short texts, for the tests of the pure modules.

use izar_common::clock::Hlc;
use izar_common::health::gpu::{GpuState, GpuStatus, ServerGpuHealth};
use izar_common::health::{
    AgentReport, AssignmentGeneration, WorkerLoad, WorkerReport, WorkerState,
};
use izar_common::id::{DeploymentId, Hash, NodeId, NumericsId, WorkerId};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::faults::{
    CrashSuspectRequest, CrashSuspicionLevel, JobRequestIdentity, RequestRetryFingerprint,
    WorkerCrash,
};
use izar_state::{
    Deployment, PlacementConstraints, RegisteredModel, ReplicatedConfig, WorkerPlacement,
};

use crate::fleet::FleetView;

/// `deployments` has items of the form `deployment replicas`, separated by commas. `plan` has items of the form
/// `worker@agent`, separated by spaces, followed by `!` if the worker retires and by `-9` if it has revision 0909….
/// Every deployment has revision 0101….
pub fn config(deployments: &str, plan: &str) -> ReplicatedConfig {
    let mut config = ReplicatedConfig {
        applied: 7,
        life_number: 3,
        ..ReplicatedConfig::default()
    };
    let revision = Hash([1; 32]);
    let text = ManifestFileEntry {
        name: "text.json".into(),
        hash: Hash([2; 32]),
        bytes: 2,
    };
    let manifest = ModelManifest {
        name: "echo".into(),
        kind: ModelFormat::Echo {
            first_token_us: 0,
            next_token_us: 0,
        },
        files: Vec::new(),
        text,
        context: 4096,
        vocabulary: 1024,
        architecture: "echo".into(),
        encryption: None,
    };
    config.models.insert(
        revision,
        RegisteredModel {
            revision,
            manifest,
            registered: Hlc::default(),
        },
    );
    for item in deployments
        .split(',')
        .filter(|item| !item.trim().is_empty())
    {
        let (id, replicas) = item.trim().split_once(' ').unwrap();
        let id: DeploymentId = id.parse().unwrap();
        let engine = EngineOptions {
            max_batch: 4,
            ..EngineOptions::default()
        };
        let replicas = replicas.parse().unwrap();
        let constraints = PlacementConstraints::default();
        let deployment = Deployment {
            id: id.clone(),
            revision,
            replicas,
            engine,
            constraints,
            sampling: Default::default(),
        };
        config.deployments.insert(id, deployment);
    }
    for item in plan.split_whitespace() {
        let (worker, agent) = item.split_once('@').unwrap();
        let deployment = worker.rsplit_once('.').unwrap().0.parse().unwrap();
        let retiring_ms = agent.ends_with('!').then_some(0);
        let revision = if agent.trim_end_matches('!').ends_with("-9") {
            Hash([9; 32])
        } else {
            revision
        };
        let agent = agent
            .trim_end_matches('!')
            .trim_end_matches("-9")
            .parse()
            .unwrap();
        let engine = EngineOptions {
            max_batch: 4,
            ..EngineOptions::default()
        };
        let placement = WorkerPlacement {
            deployment,
            agent,
            revision,
            engine,
            retiring_ms,
        };
        config
            .plan
            .workers
            .insert(worker.parse().unwrap(), placement);
    }
    config
}

/// `reports` has one line for each worker: `agent worker state running waiting in_flight`, followed by
/// `x` for another revision or `other` for other numerics. `!` after a state means that the GPU is
/// unhealthy.
pub fn fleet(reports: &str, now_ms: u64) -> FleetView {
    let mut fleet = FleetView::new(0);
    for line in reports.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let agent: NodeId = words[0].parse().unwrap();
        let worker: WorkerId = words[1].parse().unwrap();
        let number = |i: usize| words[i].parse::<u32>().unwrap();
        if !fleet.agents.contains_key(&agent) {
            fleet.connect(&agent, now_ms);
        }
        let mut report = fleet.agents[&agent]
            .report
            .as_deref()
            .cloned()
            .unwrap_or_else(empty_report);
        report.workers.push(WorkerReport {
            worker: worker.clone(),
            deployment: words[1].rsplit_once('.').unwrap().0.parse().unwrap(),
            revision: Hash([if words.get(6) == Some(&"x") { 9 } else { 1 }; 32]),
            state: match words[2].trim_end_matches('!') {
                "ready" => WorkerState::Ready,
                "loading" => WorkerState::Loading,
                "fetching" => WorkerState::Fetching,
                "fenced" => WorkerState::Fenced,
                _ => WorkerState::Backoff,
            },
            pid: None,
            load: WorkerLoad {
                running: number(3),
                waiting: number(4),
                ..WorkerLoad::default()
            },
            max_batch: 4,
            restarts: 0,
            numerics: Some(NumericsId(if words.get(6) == Some(&"other") {
                2
            } else {
                1
            })),
            detail: String::new(),
            share: if words[2].ends_with('!') { 0 } else { 100 },
        });
        (0..number(5)).for_each(|_| fleet.begin_job(&agent, &worker));
        fleet.handle_report(&agent, report, now_ms);
    }
    fleet
}

/// A report without workers.
pub fn empty_report() -> AgentReport {
    AgentReport {
        generation: AssignmentGeneration::default(),
        pid: 1,
        version: "0".into(),
        cores: 1,
        memory_bytes: 1,
        gpus: 0,
        labels: Default::default(),
        workers: Vec::new(),
        health: ServerGpuHealth::default(),
    }
}

/// A GPU that reports nothing unusual.
pub fn gpu(id: &str, state: GpuState) -> GpuStatus {
    GpuStatus {
        cuda: Some(0),
        reason: "Xid 95".into(),
        ..GpuStatus::new(id.parse().unwrap(), 0, state)
    }
}

/// A crash of `m.0`, whose suspects have these digests and had just begun.
pub fn crash(number: u64, suspects: &[(u64, CrashSuspicionLevel)]) -> WorkerCrash {
    let suspect = |&(work, suspicion)| CrashSuspectRequest {
        origin: JobRequestIdentity {
            request: RequestRetryFingerprint { work, body: None },
            key: format!("key{work}").parse().unwrap(),
            suspicion,
        },
        outputs: 0,
    };
    WorkerCrash {
        number,
        deployment: "m".parse().unwrap(),
        worker: "m.0".parse().unwrap(),
        is_awaited: true,
        suspects: suspects.iter().map(suspect).collect(),
    }
}
