//! Whether a deployment would fit an otherwise empty server, from its model's configuration alone.
//!
//! This spares a download that is of no use. It does not replace the controller's checks, so whatever is not known
//! here, such as labels and other deployments, counts as no obstacle.

use anyhow::anyhow;
use izar_common::wire::agent::{ComputeDevice, WeightQuantization};
use izar_scheduler::sizing::hardware::ServerDeviceGroup;
use izar_scheduler::sizing::report::{ServerReplicaLayouts, SizingReport, SizingReportOptions};
use izar_sizing::ModelFootprint;
use serde::Serialize;

use super::table::format_layouts;

/// The settings of a deployment that decide whether it fits.
#[derive(Debug, Clone, Copy)]
pub struct FitSettings {
    pub quant: Option<WeightQuantization>,
    pub max_context: Option<u32>,
    pub max_batch: Option<u32>,
    pub split: Option<u32>,
    pub cache_bytes: u64,
    pub uses_draft_layers: bool,
}

/// Where a deployment would fit.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct FitEstimate {
    report: SizingReport,
    /// Why it fits on no server.
    #[serde(skip)]
    pub obstacle: Option<String>,
}

impl FitEstimate {
    /// Fails if the model does not allow the settings. Without a `device`, GPUs and CPUs both count.
    pub fn new(
        footprint: &ModelFootprint,
        mut servers: Vec<ServerDeviceGroup>,
        device: Option<ComputeDevice>,
        settings: FitSettings,
    ) -> anyhow::Result<Self> {
        for server in &mut servers {
            server.gpus = server.gpus.min(settings.split.unwrap_or(u32::MAX).max(1));
        }
        let inputs = SizingReportOptions {
            quant: settings.quant,
            max_context: settings.max_context,
            max_batch: settings.max_batch.map(|requests| requests.clamp(1, 4096)),
            uses_draft_layers: settings.uses_draft_layers,
        };
        let report = SizingReport::new(footprint, servers, inputs).map_err(|why| anyhow!(why))?;
        let obstacle_on = |device| find_obstacle(&report, device, settings.cache_bytes);
        let obstacle = match device {
            Some(device) => obstacle_on(device),
            None => obstacle_on(ComputeDevice::AnyCuda).and(obstacle_on(ComputeDevice::Cpu)),
        };
        Ok(Self { report, obstacle })
    }

    /// The tables of `izar models plan`.
    pub fn to_text(&self) -> String {
        let servers = self.report.servers.iter();
        servers.map(format_layouts).collect()
    }
}

fn find_obstacle(report: &SizingReport, device: ComputeDevice, cache_bytes: u64) -> Option<String> {
    let fits = |server: &ServerReplicaLayouts| {
        let room_bytes = server.hardware.usable_bytes();
        server.layouts.iter().any(|layout| {
            layout.fits && layout.weight_bytes.saturating_add(cache_bytes) <= room_bytes
        })
    };
    let (candidates, others): (Vec<_>, Vec<_>) = report
        .servers
        .iter()
        .partition(|server| (server.hardware.gpus > 0) == device.is_cuda());
    if candidates.iter().copied().any(fits) {
        return None;
    }
    let Some(best) = candidates.first() else {
        return Some("no connected agent has a usable GPU".to_owned());
    };
    if !device.is_cuda() && others.iter().copied().any(fits) {
        return Some("it fits only on GPUs, so add --device cuda".to_owned());
    }
    Some(match &best.shortfall {
        Some(why) => why.clone(),
        None if best.layouts.is_empty() => "this --quant needs a GPU".to_owned(),
        None => "it needs more memory, or a smaller --cache-mib".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its weights take 32 GiB in int8, and 20 in int4.
    const MODEL: &str = r#"{"model_type": "qwen2", "hidden_size": 5120, "intermediate_size": 27648,
        "num_hidden_layers": 64, "num_attention_heads": 40, "num_key_value_heads": 8, "vocab_size": 152064,
        "max_position_embeddings": 8192}"#;

    #[test]
    fn the_device_and_the_split_decide_which_memory_counts() {
        let footprint = ModelFootprint::from_json("config.json", MODEL.as_bytes()).unwrap();
        let cpu = ServerDeviceGroup {
            gpus: 0,
            name: "CPU".into(),
            memory_bytes: 16 << 30,
            host_memory_bytes: None,
        };
        let obstacle = |device, split| {
            let settings = FitSettings {
                quant: Some(WeightQuantization::Int8),
                max_context: None,
                max_batch: None,
                split,
                cache_bytes: 0,
                uses_draft_layers: false,
            };
            let servers = vec!["4xL4".parse().unwrap(), cpu.clone()];
            FitEstimate::new(&footprint, servers, device, settings)
                .unwrap()
                .obstacle
        };
        assert_eq!(obstacle(Some(ComputeDevice::AnyCuda), None), None);
        assert_eq!(obstacle(None, None), None);
        assert!(obstacle(Some(ComputeDevice::AnyCuda), Some(1)).is_some());
        let on_cpu = obstacle(Some(ComputeDevice::Cpu), None).unwrap();
        assert!(on_cpu.contains("--device cuda"), "{on_cpu}");
    }
}
