//! Derives from the GPUs' health how much work each worker may get, and why not more. Pure.

use std::ops::Range;
use std::sync::Arc;

use izar_common::health::gpu::{ServerGpuHealth, UnhealthyGpuPolicy};

use super::GpuFaultWorkerScope;

/// Derives the work share of single workers from the GPUs' health at one moment.
#[derive(Debug, Clone)]
pub struct HealthBasedWorkShareRule {
    health: Arc<ServerGpuHealth>,
    fault_scope: GpuFaultWorkerScope,
}

/// How much work a worker may get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerWorkShare {
    /// Percent of its normal work. At 0 its running jobs move to other workers.
    pub percent: u8,
    /// Why it is less than 100; else empty.
    pub reason: String,
}

impl WorkerWorkShare {
    /// No restriction.
    pub const UNRESTRICTED: Self = Self {
        percent: 100,
        reason: String::new(),
    };
}

impl HealthBasedWorkShareRule {
    pub fn new(health: Arc<ServerGpuHealth>, fault_scope: GpuFaultWorkerScope) -> Self {
        Self {
            health,
            fault_scope,
        }
    }

    /// Returns how much work a worker on these GPUs may get; see `EngineOptions::gpus`.
    pub fn share_for(&self, gpus: Range<u16>) -> WorkerWorkShare {
        let health = &self.health;
        if health.mode == UnhealthyGpuPolicy::Observe {
            return WorkerWorkShare::UNRESTRICTED;
        }
        if !health.fault.is_empty() {
            return WorkerWorkShare {
                percent: 0,
                reason: health.fault.clone(),
            };
        }
        let affects_worker = |cuda: Option<u16>| match self.fault_scope {
            GpuFaultWorkerScope::All => true,
            GpuFaultWorkerScope::Own => cuda.is_some_and(|number| gpus.contains(&number)),
        };
        let worst = health
            .gpus
            .iter()
            .filter(|gpu| affects_worker(gpu.cuda))
            .min_by_key(|gpu| gpu.state.work_share_percent());
        match worst {
            Some(gpu) if gpu.state.work_share_percent() < 100 => WorkerWorkShare {
                percent: gpu.state.work_share_percent(),
                reason: format!("GPU {} is {}: {}", gpu.index, gpu.state, gpu.reason),
            },
            // If no GPU matches the device, the worker itself reports that it cannot open it.
            _ => WorkerWorkShare::UNRESTRICTED,
        }
    }
}

/// Returns CUDA's number for a GPU, by which workers name it. `CUDA_VISIBLE_DEVICES` changes the
/// numbers; without it, workers count in the order of the PCI bus, as NVML does.
pub fn cuda_index(visible_devices: Option<&str>, index: u32, uuid: &str) -> Option<u16> {
    let Some(visible_devices) = visible_devices else {
        return u16::try_from(index).ok();
    };
    let names_this_gpu = |word: &str| match word.parse::<u32>() {
        Ok(number) => number == index,
        // CUDA also accepts the first characters of a UUID.
        Err(_) => {
            !word.is_empty()
                && uuid
                    .to_ascii_lowercase()
                    .starts_with(&word.to_ascii_lowercase())
        }
    };
    let at = visible_devices
        .split(',')
        .map(str::trim)
        .position(names_this_gpu)?;
    u16::try_from(at).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use izar_common::health::gpu::{GpuState, GpuStatus};

    fn view(index: u32, state: GpuState) -> GpuStatus {
        let id = format!("gpu-{index}").parse().unwrap();
        GpuStatus {
            cuda: Some(index as u16),
            reason: "Xid 95".into(),
            ..GpuStatus::new(id, index, state)
        }
    }

    fn fit(
        mode: UnhealthyGpuPolicy,
        guards: GpuFaultWorkerScope,
        fault: &str,
        states: [GpuState; 2],
        worker_gpus: Range<u16>,
    ) -> (u8, String) {
        let gpus = vec![view(0, states[0]), view(1, states[1])];
        let health = ServerGpuHealth {
            mode,
            fault: fault.into(),
            gpus,
            ..ServerGpuHealth::default()
        };
        let WorkerWorkShare { percent, reason } =
            HealthBasedWorkShareRule::new(health.into(), guards).share_for(worker_gpus);
        (percent, reason)
    }

    #[test]
    fn a_gpus_health_affects_the_workers_on_it() {
        let states = [GpuState::Cordoned, GpuState::Degraded];
        let of = |gpus| {
            fit(
                UnhealthyGpuPolicy::Advise,
                GpuFaultWorkerScope::Own,
                "",
                states,
                gpus,
            )
        };
        assert_eq!(of(0..1), (0, "GPU 0 is cordoned: Xid 95".into()));
        assert_eq!(of(1..2).0, 50);
        assert_eq!(of(1..3).0, 50, "the worst of a split model's cards counts");
        assert_eq!(of(0..0), (100, String::new()));
        assert_eq!(of(7..8), (100, String::new()));
    }

    #[test]
    fn or_all_workers_if_configured() {
        let states = [GpuState::Probation, GpuState::Degraded];
        assert_eq!(
            fit(
                UnhealthyGpuPolicy::Advise,
                GpuFaultWorkerScope::All,
                "",
                states,
                0..0
            )
            .0,
            25
        );
    }

    #[test]
    fn a_fault_of_the_server_stops_every_worker_unless_health_is_only_observed() {
        let states = [GpuState::Healthy, GpuState::Cordoned];
        assert_eq!(
            fit(
                UnhealthyGpuPolicy::Advise,
                GpuFaultWorkerScope::Own,
                "hangs",
                states,
                0..0
            ),
            (0, "hangs".into())
        );
        assert_eq!(
            fit(
                UnhealthyGpuPolicy::Observe,
                GpuFaultWorkerScope::All,
                "hangs",
                states,
                1..2
            )
            .0,
            100
        );
    }

    #[test]
    fn cuda_numbers_only_visible_gpus() {
        assert_eq!(cuda_index(None, 3, "GPU-aa"), Some(3));
        assert_eq!(cuda_index(Some("2,0"), 0, "GPU-aa"), Some(1));
        assert_eq!(cuda_index(Some("2,0"), 1, "GPU-aa"), None);
        assert_eq!(cuda_index(Some("GPU-bb, GPU-aa"), 5, "gpu-aa12"), Some(1));
        assert_eq!(cuda_index(Some(""), 0, "GPU-aa"), None);
    }
}
