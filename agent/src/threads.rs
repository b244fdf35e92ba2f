//! How many threads a worker gets, and whether it gives way to other busy workers. Pure.

use std::ffi::OsString;
use std::path::Path;

use izar_common::manifest::Kind;
use izar_common::wire::agent::{Device, EngineOptions, Threads, WorkerSpec};
use izar_kernels::cpu::cores::{FOLDER_VARIABLE, SHARED_VARIABLE, THREADS_VARIABLE};

/// What an agent can give to its workers.
#[derive(Debug, Clone, Copy)]
pub struct Supply {
    /// `engine.threads`, or 0.
    pub configured: u32,
    /// Physical cores.
    pub cores: u32,
    pub gpus: u32,
}

/// The threads of one of the `assigned` workers: from its deployment, else from the agent's settings, else
/// from the cores.
pub fn of(spec: &WorkerSpec, assigned: &[WorkerSpec], supply: Supply) -> Threads {
    let fixed = |count: u32| Threads {
        count: count.max(1),
        shared: false,
    };
    let engine = &spec.engine;
    if engine.threads > 0 {
        return fixed(engine.threads);
    }
    if supply.configured > 0 {
        return fixed(supply.configured);
    }
    if engine.device != Device::Cpu {
        let cards = engine.split.max(1);
        return fixed(supply.cores * cards / supply.gpus.max(cards));
    }
    // An external engine cannot give way, so those of a server divide its cores for good.
    if engine.external.is_some() {
        let rivals = assigned
            .iter()
            .filter(|other| is_external_on_cpu(&other.engine));
        return fixed(supply.cores / rivals.count().max(1) as u32);
    }
    Threads {
        count: supply.cores,
        shared: true,
    }
}

/// Whether a worker's speed depends on its threads, so that operators should see them.
pub fn matter(spec: &WorkerSpec) -> bool {
    let is_echo = matches!(spec.manifest.kind, Kind::Echo { .. });
    spec.engine.device == Device::Cpu && !spec.engine.is_attached() && !is_echo
}

/// The environment that lets a worker claim cores on the agent's `folder`.
pub fn environment(
    spec: &WorkerSpec,
    threads: Threads,
    folder: &Path,
) -> Vec<(&'static str, OsString)> {
    if spec.engine.device != Device::Cpu || spec.engine.external.is_some() {
        return Vec::new();
    }
    vec![
        (FOLDER_VARIABLE, folder.into()),
        (THREADS_VARIABLE, threads.count.to_string().into()),
        (SHARED_VARIABLE, u8::from(threads.shared).to_string().into()),
    ]
}

fn is_external_on_cpu(engine: &EngineOptions) -> bool {
    engine.external.is_some() && engine.device == Device::Cpu && !engine.is_attached()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests::specs;

    fn first(assigned: &[WorkerSpec], configured: u32) -> (u32, bool) {
        let supply = Supply {
            configured,
            cores: 64,
            gpus: 8,
        };
        let threads = of(&assigned[0], assigned, supply);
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
    fn a_worker_on_cards_gets_their_part_of_the_cores() {
        let mut assigned = specs("a b c");
        assigned[0].engine.device = Device::Cuda(0);
        assigned[0].engine.split = 2;
        assert_eq!(first(&assigned[..1], 0), (16, false));
        assert_eq!(first(&assigned, 0), (16, false));
    }
}
