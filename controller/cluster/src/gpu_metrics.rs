//! The GPU metrics, under our own names and under those of NVIDIA's DCGM exporter, so that existing
//! dashboards and alerts work.
//!
//! Covers the agents that are connected to this controller. A value that the driver does not
//! provide has no sample.

use izar_common::health::gpu::{
    GpuRepairAction, GpuRepairOutcome, GpuState, GpuStatus, ServerGpuHealth,
};
use izar_scheduler::fleet::FleetView;

use crate::agents::AgentConnectionPool;
use crate::metrics::{ControllerMetrics, MetricKind, MetricSampleSink};

type GpuMetricFn = fn(&GpuStatus) -> Option<f64>;

/// Name, help text, kind, and how to read the value from a report.
const GPU_METRICS: [(&str, &str, MetricKind, GpuMetricFn); 17] = [
    (
        "izar_gpu_share",
        "Percentage of its normal load that a GPU gets because of its health.",
        MetricKind::Gauge,
        |gpu| Some(gpu.state.work_share_percent().into()),
    ),
    (
        "izar_gpu_temperature_celsius",
        "A GPU's temperature.",
        MetricKind::Gauge,
        |gpu| gpu.temperature_c.map(f64::from),
    ),
    (
        "izar_gpu_memory_used_bytes",
        "A GPU's memory in use.",
        MetricKind::Gauge,
        |gpu| to_f64(gpu.memory_used_bytes),
    ),
    (
        "izar_gpu_memory_bytes",
        "A GPU's memory.",
        MetricKind::Gauge,
        |gpu| to_f64(gpu.memory_bytes),
    ),
    (
        "izar_gpu_power_watts",
        "A GPU's power draw.",
        MetricKind::Gauge,
        |gpu| gpu.power_mw.map(|mw| f64::from(mw) / 1000.0),
    ),
    (
        "izar_gpu_utilization_ratio",
        "A GPU's utilization.",
        MetricKind::Gauge,
        |gpu| {
            gpu.utilization_percent
                .map(|percent| f64::from(percent) / 100.0)
        },
    ),
    (
        "izar_gpu_xids_total",
        "Xid errors since the agent started.",
        MetricKind::Counter,
        |gpu| Some(gpu.xids as f64),
    ),
    (
        "izar_gpu_recovery_action",
        "The recovery action that the driver recommends; 0 means none.",
        MetricKind::Gauge,
        |gpu| gpu.recovery_action.map(f64::from),
    ),
    (
        "DCGM_FI_DEV_GPU_TEMP",
        "GPU temperature (in C).",
        MetricKind::Gauge,
        |gpu| gpu.temperature_c.map(f64::from),
    ),
    (
        "DCGM_FI_DEV_POWER_USAGE",
        "Power draw (in W).",
        MetricKind::Gauge,
        |gpu| gpu.power_mw.map(|mw| f64::from(mw) / 1000.0),
    ),
    (
        "DCGM_FI_DEV_GPU_UTIL",
        "GPU utilization (in %).",
        MetricKind::Gauge,
        |gpu| gpu.utilization_percent.map(f64::from),
    ),
    (
        "DCGM_FI_DEV_FB_USED",
        "Framebuffer memory used (in MiB).",
        MetricKind::Gauge,
        |gpu| to_mib(gpu.memory_used_bytes),
    ),
    (
        "DCGM_FI_DEV_FB_FREE",
        "Framebuffer memory free (in MiB).",
        MetricKind::Gauge,
        |gpu| {
            to_mib(Some(
                gpu.memory_bytes?.saturating_sub(gpu.memory_used_bytes?),
            ))
        },
    ),
    (
        "DCGM_FI_DEV_XID_ERRORS",
        "Value of the last XID error encountered.",
        MetricKind::Gauge,
        |gpu| Some(gpu.last_xid.unwrap_or(0).into()),
    ),
    (
        "DCGM_FI_DEV_ECC_SBE_VOL_TOTAL",
        "Total number of single-bit volatile ECC errors.",
        MetricKind::Counter,
        |gpu| to_f64(gpu.corrected_errors),
    ),
    (
        "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL",
        "Total number of double-bit volatile ECC errors.",
        MetricKind::Counter,
        |gpu| to_f64(gpu.uncorrected_errors),
    ),
    (
        "DCGM_FI_DEV_PCIE_REPLAY_COUNTER",
        "Total number of PCIe retries.",
        MetricKind::Counter,
        |gpu| to_f64(gpu.pcie_replays),
    ),
];

fn to_f64(value: Option<u64>) -> Option<f64> {
    value.map(|value| value as f64)
}

fn to_mib(bytes: Option<u64>) -> Option<f64> {
    bytes.map(|bytes| (bytes >> 20) as f64)
}

fn connected_servers(fleet: &FleetView) -> impl Iterator<Item = (&str, &ServerGpuHealth)> {
    let connected = fleet.agents.iter().filter(|(_, view)| view.connected);
    connected.filter_map(|(agent, view)| Some((agent.as_str(), &view.report.as_ref()?.health)))
}

/// Registers all GPU metrics.
pub fn register_metrics(metrics: &ControllerMetrics, agents: &AgentConnectionPool) {
    for (name, help, kind, read_value) in GPU_METRICS {
        let agents = agents.clone();
        metrics.register_labeled(name, help, kind, move |samples| {
            sample_gpus(&agents.fleet(), read_value, samples)
        });
    }
    let pool = agents.clone();
    metrics.register_labeled(
        "izar_gpu_state",
        "1 for the current state of a GPU.",
        MetricKind::Gauge,
        move |samples| {
            sample_gpu_states(&pool.fleet(), samples);
        },
    );
    let pool = agents.clone();
    let help = "1 for an agent whose server has a GPU fault, such as a missing GPU.";
    metrics.register_labeled(
        "izar_gpu_agent_fault",
        help,
        MetricKind::Gauge,
        move |samples| {
            for (agent, health) in connected_servers(&pool.fleet()) {
                samples(
                    &[("agent", agent)],
                    f64::from(u8::from(!health.fault.is_empty())),
                );
            }
        },
    );
    register_repair_metrics(metrics, agents);
}

/// Registers the metrics of GPU repairs: how they ended, and those under way.
fn register_repair_metrics(metrics: &ControllerMetrics, agents: &AgentConnectionPool) {
    let pool = agents.clone();
    let help = "GPU repairs that ended while this controller led.";
    metrics.register_labeled(
        "izar_gpu_repairs_total",
        help,
        MetricKind::Counter,
        move |samples| {
            let ended = pool.repair_counts();
            for action in GpuRepairAction::ALL {
                for outcome in GpuRepairOutcome::ALL {
                    let count = ended.get(&(action, outcome)).copied().unwrap_or(0);
                    samples(
                        &[("verb", action.as_str()), ("outcome", outcome.as_str())],
                        count as f64,
                    );
                }
            }
        },
    );
    let pool = agents.clone();
    metrics.register_labeled(
        "izar_gpu_repairs_open",
        "GPU repairs under way.",
        MetricKind::Gauge,
        move |samples| {
            let open = pool.open_repairs();
            for action in GpuRepairAction::ALL {
                let count = open.iter().filter(|repair| repair.action == action).count();
                samples(&[("verb", action.as_str())], count as f64);
            }
        },
    );
}

fn sample_gpus(fleet: &FleetView, read_value: GpuMetricFn, samples: MetricSampleSink<'_>) {
    for (agent, health) in connected_servers(fleet) {
        for gpu in &health.gpus {
            let index = gpu.index.to_string();
            let labels = [
                ("Hostname", agent),
                ("gpu", &index),
                ("UUID", gpu.id.as_str()),
                ("modelName", gpu.name.as_str()),
            ];
            if let Some(value) = read_value(gpu) {
                samples(&labels, value);
            }
        }
    }
}

fn sample_gpu_states(fleet: &FleetView, samples: MetricSampleSink<'_>) {
    for (agent, health) in connected_servers(fleet) {
        for gpu in &health.gpus {
            let index = gpu.index.to_string();
            for state in GpuState::ALL {
                let labels = [
                    ("Hostname", agent),
                    ("gpu", &index),
                    ("UUID", gpu.id.as_str()),
                    ("state", state.as_str()),
                ];
                samples(&labels, f64::from(u8::from(gpu.state == state)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_scheduler::fixture::{empty_report, gpu};

    use super::*;

    #[test]
    fn a_gpu_has_our_metrics_and_dcgms_and_no_samples_of_unknown_values() {
        let mut fleet = FleetView::new(0);
        let agent = "a1".parse().unwrap();
        fleet.connect(&agent, 1);
        let mut report = empty_report();
        let mut status = gpu("gpu-1", GpuState::Cordoned);
        status.temperature_c = Some(91);
        status.last_xid = Some(79);
        report.health.gpus = vec![status];
        fleet.handle_report(&agent, report, 1);
        let read = |name: &str| {
            let read_value = GPU_METRICS
                .iter()
                .find(|(other, ..)| *other == name)
                .unwrap()
                .3;
            let mut values = Vec::new();
            sample_gpus(&fleet, read_value, &mut |labels, value| {
                assert!(
                    labels.contains(&("UUID", "gpu-1")) && labels.contains(&("Hostname", "a1"))
                );
                values.push(value);
            });
            values
        };
        assert_eq!(read("DCGM_FI_DEV_GPU_TEMP"), [91.0]);
        assert_eq!(read("DCGM_FI_DEV_XID_ERRORS"), [79.0]);
        assert_eq!(read("izar_gpu_share"), [0.0]);
        assert!(read("DCGM_FI_DEV_POWER_USAGE").is_empty());
        let mut ones = Vec::new();
        sample_gpu_states(&fleet, &mut |labels, value| {
            if value > 0.0 {
                ones.push(labels[3].1.to_owned());
            }
        });
        assert_eq!(ones, ["cordoned"]);
    }
}
