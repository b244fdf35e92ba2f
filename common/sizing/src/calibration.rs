//! The host memory of calibrated rounding. A replica calibrates once, on the CPU and before it loads its weights, also
//! if it runs on GPUs. Then each of its processes reads the importance matrix to round them.

use izar_common::wire::agent::{EngineOptions, KvCacheDtype};
use izar_formats::model::config::DecoderConfig;

use crate::storage::WeightStoragePolicy;
use crate::{ModelFootprint, quant_in_memory};

/// The tokens that a dense model reads. More do not improve its rounding.
const MIN_CALIBRATION_TOKENS: usize = 1024;

/// The most tokens that a mixture of experts reads, which bounds the memory of calibrating.
const MAX_CALIBRATION_TOKENS: usize = 8192;

/// A mixture reads so many tokens that its average expert gets this many.
const CALIBRATION_TOKENS_PER_EXPERT: usize = 512;

/// The most routed experts that are in memory at once.
const MAX_CALIBRATED_EXPERTS: u64 = 8;

/// An expert has a gate, an up and a down projection.
const MATRICES_PER_EXPERT: u64 = 3;

/// The largest group of dense matrices is a feed-forward block, or attention with its four projections.
const MATRICES_PER_DENSE_GROUP: u64 = 4;

/// A weight exists in f32 and in int8.
const BYTES_PER_CALIBRATED_WEIGHT: u64 = 5;

/// The residual stream, its norm, a block's result, and their sum.
const HIDDEN_STATE_COPIES: usize = 4;

/// How many tokens of the calibration text a model reads, if the text has that many.
pub fn calibration_tokens(config: &DecoderConfig) -> usize {
    let for_experts = config.moe().map_or(0, |moe| {
        CALIBRATION_TOKENS_PER_EXPERT * moe.count / moe.per_token.max(1)
    });
    for_experts.clamp(MIN_CALIBRATION_TOKENS, MAX_CALIBRATION_TOKENS)
}

impl ModelFootprint {
    /// Whether these options round any matrix to four bits, rather than keep it as the checkpoint has it.
    pub fn rounds_to_four_bits(&self, engine: &EngineOptions) -> bool {
        self.rounded_inputs(engine) > 0
    }

    /// The importance matrix: an f32 for each input of each rounded matrix. 0 without calibration.
    pub fn importance_bytes(&self, engine: &EngineOptions) -> u64 {
        if engine.is_calibrated {
            4 * self.rounded_inputs(engine)
        } else {
            0
        }
    }

    /// An upper bound for a replica's host memory while it calibrates. 0 if it does not.
    pub fn calibration_bytes(&self, engine: &EngineOptions) -> u64 {
        let importance_bytes = self.importance_bytes(engine);
        if importance_bytes == 0 {
            return 0;
        }

        let (dense, expert) = self.weights.largest_layer_matrices();
        let weights = (MATRICES_PER_DENSE_GROUP * dense)
            .max(MAX_CALIBRATED_EXPERTS * MATRICES_PER_EXPERT * expert);

        // Even the smallest batch has more recurrent states than calibrating uses.
        let on_cpu = EngineOptions {
            max_batch: 1,
            cache: KvCacheDtype::F32,
            ..EngineOptions::default()
        };
        let token_elements =
            self.elements_per_token(&on_cpu) + HIDDEN_STATE_COPIES * self.config.hidden_size;
        let tokens = calibration_tokens(&self.config) as u64;
        let activation_bytes = 4 * tokens * token_elements as u64;
        let cache = self.kv_cache(&on_cpu);
        let cache_bytes = cache.bytes_for(tokens) + cache.reserved_bytes();

        importance_bytes + BYTES_PER_CALIBRATED_WEIGHT * weights + activation_bytes + cache_bytes
    }

    fn rounded_inputs(&self, engine: &EngineOptions) -> u64 {
        let quant = quant_in_memory(engine);
        let storage =
            WeightStoragePolicy::from_precision(self.weights.precision, quant, engine.device);
        self.weights.int4_inputs(storage)
    }
}

#[cfg(test)]
mod tests {
    use izar_common::wire::agent::{ComputeDevice, KernelBackend, WeightQuantization};

    use super::*;

    const DENSE: &str = r#""model_type": "qwen2", "hidden_size": 1024, "intermediate_size": 4096,
        "num_hidden_layers": 2, "num_attention_heads": 8, "num_key_value_heads": 8, "vocab_size": 32000,
        "max_position_embeddings": 4096"#;
    const AWQ: &str = r#""quantization_config": {"quant_method": "awq", "bits": 4, "group_size": 128,
        "zero_point": true, "version": "gemm"}"#;
    const MIXTURE: &str = r#""model_type": "qwen3_moe", "hidden_size": 2048, "intermediate_size": 6144,
        "num_hidden_layers": 48, "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128,
        "vocab_size": 151936, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
        "max_position_embeddings": 40960"#;

    fn footprint(fields: &str) -> ModelFootprint {
        ModelFootprint::from_json("config.json", format!("{{{fields}}}").as_bytes()).unwrap()
    }

    fn calibrated(quant: WeightQuantization) -> EngineOptions {
        EngineOptions {
            quant,
            is_calibrated: true,
            ..EngineOptions::default()
        }
    }

    #[test]
    fn only_matrices_that_are_rounded_to_four_bits_are_calibrated() {
        let dense = footprint(DENSE);
        let int4 = calibrated(WeightQuantization::Int4);
        assert_eq!(dense.importance_bytes(&int4), 4 * 2 * (6 * 1024 + 4096));
        assert_eq!(dense.calibration_bytes(&EngineOptions::default()), 0);

        let reference = EngineOptions {
            kernels: KernelBackend::Reference,
            ..int4.clone()
        };
        assert!(!dense.rounds_to_four_bits(&reference));
        assert!(!dense.rounds_to_four_bits(&calibrated(WeightQuantization::Int4Experts)));

        let kept = footprint(&format!("{DENSE}, {AWQ}"));
        assert!(!kept.rounds_to_four_bits(&int4));
        assert_eq!(kept.calibration_bytes(&int4), 0);
    }

    #[test]
    fn a_dense_model_is_planned_for_the_few_tokens_that_it_reads() {
        // The shapes of SmolLM2-1.7B.
        let dense = footprint(
            r#""model_type": "qwen2", "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 24,
            "num_attention_heads": 32, "num_key_value_heads": 32, "vocab_size": 49152, "max_position_embeddings": 8192"#,
        );
        assert_eq!(calibration_tokens(&dense.config), 1024);
        assert_eq!(calibration_tokens(&footprint(MIXTURE).config), 8192);

        let bytes = dense.calibration_bytes(&calibrated(WeightQuantization::Int4));
        assert!(bytes < 1536 << 20, "{bytes}");
    }

    #[test]
    fn a_mixture_calibrates_in_a_fraction_of_its_weights_on_any_device() {
        let mixture = footprint(MIXTURE);
        let on_cpu = calibrated(WeightQuantization::Int4Experts);
        let on_gpus = EngineOptions {
            device: ComputeDevice::AnyCuda,
            split: 4,
            ..on_cpu.clone()
        };
        assert_eq!(
            mixture.importance_bytes(&on_cpu),
            4 * 48 * 128 * (2 * 2048 + 768)
        );

        let bytes = mixture.calibration_bytes(&on_cpu);
        assert_eq!(bytes, mixture.calibration_bytes(&on_gpus));
        assert!(bytes < mixture.weight_bytes(&on_cpu) / 4, "{bytes}");
    }
}
