//! Kinds of servers to plan for: those of the cluster, or one that is described as `8xA100-80GB`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use izar_common::health::gpu::MAX_GPUS_PER_SERVER;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::USABLE_HOST_MEMORY_PERCENT;
use crate::fleet::FleetView;
use crate::gpu_inventory::{self, GPU_OVERHEAD_BYTES};

/// No GPU has more; a larger number was meant in another unit.
const MAX_GPU_MEMORY_GB: u64 = 1024;

/// GPUs whose name tells their size: the GB in advertisements, and the MiB that they have with ECC.
const KNOWN_GPU_MEMORY_SIZES: [(&str, u64, u64); 10] = [
    ("H100", 80, 81_559),
    ("H800", 80, 81_559),
    ("H200", 141, 143_771),
    ("H20", 96, 97_871),
    ("L40S", 48, 46_068),
    ("L40", 48, 46_068),
    ("L20", 48, 46_068),
    ("L4", 24, 23_034),
    ("A10", 24, 23_028),
    ("T4", 16, 15_360),
];

/// The cards of one type in a server, or its processor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct ServerDeviceGroup {
    /// 0 for the processor.
    pub gpus: u32,
    pub name: String,
    /// Of each card, or of the host.
    pub memory_bytes: u64,
    /// The memory of the host, if it is known: the least among these servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_memory_bytes: Option<u64>,
}

impl ServerDeviceGroup {
    /// Each kind among the connected agents, those with the most GPUs first.
    pub fn of_fleet(fleet: &FleetView) -> Vec<Self> {
        let mut kinds = BTreeSet::new();
        for view in fleet.agents.values().filter(|view| view.connected) {
            let mut counts = BTreeMap::new();
            counts.extend(
                view.report
                    .as_ref()
                    .map(|report| (("CPU", report.memory_bytes), 0)),
            );
            for gpu in gpu_inventory::offered_gpus(view, false).unwrap_or_default() {
                if let Some(bytes) = gpu.memory_bytes {
                    *counts.entry((gpu.name, bytes)).or_default() += 1;
                }
            }
            kinds.extend(counts.into_iter().map(|((name, memory_bytes), gpus)| Self {
                gpus,
                name: name.to_owned(),
                memory_bytes,
                host_memory_bytes: view.report.as_ref().map(|report| report.memory_bytes),
            }));
        }
        let mut kinds: Vec<Self> = kinds.into_iter().collect();
        // Equal hosts differ by a few pages.
        kinds.dedup_by_key(|kind| (kind.gpus, kind.name.clone(), kind.memory_bytes >> 30));
        kinds.reverse();
        kinds
    }

    /// The memory that a worker finds there, if nothing else runs.
    pub fn usable_bytes(&self) -> u64 {
        match self.gpus {
            0 => self.memory_bytes / 100 * USABLE_HOST_MEMORY_PERCENT,
            _ => self.memory_bytes.saturating_sub(GPU_OVERHEAD_BYTES),
        }
    }
}

impl FromStr for ServerDeviceGroup {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().to_ascii_uppercase();
        let counted = text
            .split_once(['X', '×', '*'])
            .filter(|(count, _)| !count.contains(char::is_alphabetic));
        let (count, name) = counted.unwrap_or(("1", &text));
        let gpus = count
            .trim()
            .parse()
            .ok()
            .filter(|gpus| (1..=MAX_GPUS_PER_SERVER as u32).contains(gpus));
        let gpus = gpus.ok_or(format!(
            "a server has 1 to {MAX_GPUS_PER_SERVER} GPUs, as in 8xA100-80GB"
        ))?;

        let words = || name.split(['-', '_', ' ']);
        let parse_gb = |word: &str| {
            ["GIB", "GB", "G"]
                .iter()
                .find_map(|unit| word.strip_suffix(unit)?.parse::<u64>().ok())
        };
        let known = KNOWN_GPU_MEMORY_SIZES
            .iter()
            .find(|(known, ..)| words().any(|word| word == *known));
        let mib = match (words().find_map(parse_gb), known) {
            (stated_gb, Some((_, gb, mib)))
                if stated_gb.is_none_or(|stated_gb| stated_gb == *gb) =>
            {
                *mib
            }
            (Some(gb @ 1..=MAX_GPU_MEMORY_GB), _) => gb << 10,
            _ => {
                return Err(format!(
                    "state the number of GPUs and the memory of each (1 to {MAX_GPU_MEMORY_GB} GB), as in 8xA100-80GB"
                ));
            }
        };
        Ok(Self {
            gpus,
            name: name.trim().to_owned(),
            memory_bytes: mib << 20,
            host_memory_bytes: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse(text: &str) -> Result<(u32, u64), String> {
        text.parse()
            .map(|found: ServerDeviceGroup| (found.gpus, found.memory_bytes >> 20))
    }

    #[test]
    fn gpus_are_named_as_people_and_drivers_write_them() {
        assert_eq!(parse("8xA100-80GB"), Ok((8, 81_920)));
        assert_eq!(parse("4 × a800 40g"), Ok((4, 40_960)));
        assert_eq!(parse("NVIDIA A100-SXM4-80GB"), Ok((1, 81_920)));
        assert_eq!(parse("2xRTX4090-24GB"), Ok((2, 24_576)));
        assert_eq!(parse("8xH200"), parse("8xH200-141GB"));
        assert_eq!(parse("1xH20-141GB"), Ok((1, 141 << 10)));
        for wrong in [
            "", "8", "8xA100", "0xT4", "-1xT4", "65xT4", "xT4", "1x0GB", "1x1025GB",
        ] {
            assert!(parse(wrong).unwrap_err().contains("8xA100-80GB"), "{wrong}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(42), ..ProptestConfig::default() })]

        #[test]
        fn any_text_is_refused_or_within_the_limits(text in "[0-9]{0,3}[x×*]?.{0,6}-?[0-9]{0,21}(GB)?") {
            if let Ok((gpus, mib)) = parse(&text) {
                prop_assert!((1..=64).contains(&gpus) && (1..=MAX_GPU_MEMORY_GB).contains(&(mib >> 10)));
            }
        }
    }
}
