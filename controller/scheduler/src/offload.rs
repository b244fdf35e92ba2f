//! What an external engine's options move from its cards into its server's memory.

use izar_common::wire::external::{External, Kind};

const GIB: f64 = (1 << 30) as f64;
const GB: f64 = 1e9;
/// SGLang computes all other experts on the CPU.
const GPU_EXPERTS: &str = "kt-num-gpu-experts";

/// Whether the weights need not fit the cards as they are in the files.
pub fn is_elastic(external: &External) -> bool {
    external.kind == Kind::LlamaCpp
        || ["cpu-offload-gb", "quantization", GPU_EXPERTS]
            .iter()
            .any(|name| external.options.contains_key(*name))
}

/// The memory on each server, which has `split` of the cards. The model's files have `file_bytes`.
pub fn host_bytes(external: &External, split: u32, file_bytes: u64) -> u64 {
    let size = |name: &str, unit: f64| {
        let value = external.options.get(name);
        let number = value.and_then(|value| value.parse::<f64>().ok());
        (number.unwrap_or(0.0) * unit) as u64
    };
    let cards = f64::from(split);
    let share = file_bytes / u64::from(external.nodes);
    let weights = match external.options.contains_key(GPU_EXPERTS) {
        // Experts are nearly all of such a model, and the CPU's side loads every one.
        true => share,
        false => size("cpu-offload-gb", cards * GIB).min(share),
    };
    // vLLM's size is for all cards together, and SGLang's for each.
    let cache = size("kv-offloading-size", GIB).saturating_add(size("hicache-size", cards * GB));
    weights.saturating_add(cache)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_in_each_engine_s_own_units() {
        for (name, value, bytes) in [
            ("kv-offloading-size", "1.5", 3 << 29),
            ("hicache-size", "10", 40_000_000_000),
            ("cpu-offload-gb", "2", 8 << 30),
            ("cpu-offload-gb", "999", 100 << 30),
            ("kt-num-gpu-experts", "0", 100 << 30),
            ("kv-offloading-size", "-1", 0),
            ("dtype", "16", 0),
        ] {
            let external = External {
                name: "e".into(),
                kind: Kind::Sglang,
                attached: false,
                options: [(name.into(), value.into())].into(),
                nodes: 1,
                group: None,
            };
            assert_eq!(host_bytes(&external, 4, 100 << 30), bytes, "{name}");
        }
    }
}
