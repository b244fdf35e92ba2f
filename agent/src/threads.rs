//! Decides how many threads a worker gets, and whether it shares its cores with other busy workers. Pure.

use std::ffi::OsString;
use std::path::Path;

use izar_common::manifest::ModelFormat;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WorkerSpec, WorkerThreadAllotment};
use izar_kernels::cpu::cores::{
    CORE_CLAIMS_FOLDER_ENV_VAR, SHARE_CORES_ENV_VAR, WORKER_THREADS_ENV_VAR,
};

/// What an agent can give to its workers.
#[derive(Debug, Clone, Copy)]
pub struct WorkerThreadBudget {
    /// `engine.threads`, or 0.
    pub configured_threads: u32,
    /// Physical cores.
    pub cores: u32,
    pub gpu_count: u32,
}

/// The threads of one of the `assigned` workers: from its deployment, else from the agent's settings, else
/// from the cores.
pub fn allocate(
    spec: &WorkerSpec,
    assigned: &[WorkerSpec],
    budget: WorkerThreadBudget,
) -> WorkerThreadAllotment {
    let fixed = |count: u32| WorkerThreadAllotment {
        count: count.max(1),
        shared: false,
    };
    let engine = &spec.engine;
    if engine.threads > 0 {
        return fixed(engine.threads);
    }
    if budget.configured_threads > 0 {
        return fixed(budget.configured_threads);
    }
    if engine.device != ComputeDevice::Cpu {
        let gpus = engine.split.max(1);
        return fixed(budget.cores * gpus / budget.gpu_count.max(gpus));
    }
    // An external engine cannot share cores dynamically, so those of a server divide its cores statically.
    if engine.external.is_some() {
        let external_workers = assigned
            .iter()
            .filter(|other| is_external_on_cpu(&other.engine));
        return fixed(budget.cores / external_workers.count().max(1) as u32);
    }
    WorkerThreadAllotment {
        count: budget.cores,
        shared: true,
    }
}

/// Whether a worker's speed depends on its threads, so that operators should see them.
pub fn is_cpu_bound(spec: &WorkerSpec) -> bool {
    let is_echo = matches!(spec.manifest.kind, ModelFormat::Echo { .. });
    spec.engine.device == ComputeDevice::Cpu && !spec.engine.is_attached() && !is_echo
}

/// The environment that lets a worker claim cores on the agent's `folder`.
pub fn environment(
    spec: &WorkerSpec,
    threads: WorkerThreadAllotment,
    folder: &Path,
) -> Vec<(&'static str, OsString)> {
    if spec.engine.device != ComputeDevice::Cpu || spec.engine.external.is_some() {
        return Vec::new();
    }
    vec![
        (CORE_CLAIMS_FOLDER_ENV_VAR, folder.into()),
        (WORKER_THREADS_ENV_VAR, threads.count.to_string().into()),
        (
            SHARE_CORES_ENV_VAR,
            u8::from(threads.shared).to_string().into(),
        ),
    ]
}

fn is_external_on_cpu(engine: &EngineOptions) -> bool {
    engine.external.is_some() && engine.device == ComputeDevice::Cpu && !engine.is_attached()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests::specs;

    fn first(assigned: &[WorkerSpec], configured_threads: u32) -> (u32, bool) {
        let budget = WorkerThreadBudget {
            configured_threads,
            cores: 64,
            gpu_count: 8,
        };
        let threads = allocate(&assigned[0], assigned, budget);
        (threads.count, threads.shared)
    }

    #[test]
    fn threads_come_from_the_deployment_then_the_agent_then_the_cores() {
        let mut assigned = specs("a b c d");
        assert_eq!(first(&assigned[..1], 0), (64, true));
        assert_eq!(first(&assigned, 0), (64, true));
        assert_eq!(first(&assigned, 5), (5, false));
        assigned[0].engine.threads = 3;
        assert_eq!(first(&assigned, 5), (3, false));
    }

    #[test]
    fn a_worker_on_gpus_gets_their_part_of_the_cores() {
        let mut assigned = specs("a b c");
        assigned[0].engine.device = ComputeDevice::Cuda(0);
        assigned[0].engine.split = 2;
        assert_eq!(first(&assigned[..1], 0), (16, false));
        assert_eq!(first(&assigned, 0), (16, false));
    }
}
