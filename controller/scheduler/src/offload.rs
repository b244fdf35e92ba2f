//! CPU offload: the weights and KV cache that an external engine's options move from its GPUs into host memory.

use izar_common::wire::external::{ExternalEngineKind, ExternalEngineSpec};

const BYTES_PER_GIB: f64 = (1 << 30) as f64;
const BYTES_PER_GB: f64 = 1e9;
/// The option for the number of experts on the GPUs. SGLang computes all other experts on the CPU.
const GPU_EXPERTS_OPTION: &str = "kt-num-gpu-experts";

/// Whether the engine may offload or quantize the weights, so that they need not fit the GPUs at their size in the
/// files.
pub fn may_shrink_weights(external: &ExternalEngineSpec) -> bool {
    external.kind == ExternalEngineKind::LlamaCpp
        || ["cpu-offload-gb", "quantization", GPU_EXPERTS_OPTION]
            .iter()
            .any(|name| external.options.contains_key(*name))
}

/// The host memory that is needed on each server, which has `split` of the GPUs. The model's files have `file_bytes`.
pub fn host_bytes(external: &ExternalEngineSpec, split: u32, file_bytes: u64) -> u64 {
    let option_bytes = |name: &str, unit: f64| {
        let value = external.options.get(name);
        let number = value.and_then(|value| value.parse::<f64>().ok());
        (number.unwrap_or(0.0) * unit) as u64
    };
    let gpus = f64::from(split);
    let bytes_per_server = file_bytes / u64::from(external.nodes);
    let weight_bytes = if external.options.contains_key(GPU_EXPERTS_OPTION) {
        // Experts are nearly all of such a model, and the CPU's side loads every one.
        bytes_per_server
    } else {
        option_bytes("cpu-offload-gb", gpus * BYTES_PER_GIB).min(bytes_per_server)
    };
    // vLLM's size is for all GPUs together, and SGLang's for each.
    let kv_cache_bytes = option_bytes("kv-offloading-size", BYTES_PER_GIB)
        .saturating_add(option_bytes("hicache-size", gpus * BYTES_PER_GB));
    weight_bytes.saturating_add(kv_cache_bytes)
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
            let external = ExternalEngineSpec {
                name: "e".into(),
                kind: ExternalEngineKind::Sglang,
                attached: false,
                options: [(name.into(), value.into())].into(),
                nodes: 1,
                group: None,
            };
            assert_eq!(host_bytes(&external, 4, 100 << 30), bytes, "{name}");
        }
    }
}
