//! The tensors of DeepSeek-V4 and V4.1. Their canonical names are the vendor's.

use super::DEEPSEEK_V4;
use crate::model::config::tensors::TensorSpecList;
use crate::model::config::{DecoderConfig, KvCompressionSpec, LayerSpec, ResidualKind};
use crate::model::gguf::GgufTensorRef;

/// The names that ggml changes, without layer and `.weight`.
const V4_GGML_TENSOR_NAMES: &[(&str, &str)] = &[
    ("embed", "token_embd"),
    ("head", "output"),
    ("norm", "output_norm"),
    ("hc_head_fn", "output_hc_fn"),
    ("hc_head_base", "output_hc_base"),
    ("hc_head_scale", "output_hc_scale"),
    ("attn.attn_sink", "attn_sinks"),
    ("attn.wq_a", "attn_q_a"),
    ("attn.wq_b", "attn_q_b"),
    ("attn.q_norm", "attn_q_a_norm"),
    ("attn.wkv", "attn_kv"),
    ("attn.kv_norm", "attn_kv_a_norm"),
    ("attn.wo_a", "attn_output_a"),
    ("attn.wo_b", "attn_output_b"),
    ("attn.compressor.ape", "attn_compressor_ape"),
    ("attn.compressor.wkv", "attn_compressor_kv"),
    ("attn.compressor.wgate", "attn_compressor_gate"),
    ("attn.compressor.norm", "attn_compressor_norm"),
    ("attn.indexer.compressor.ape", "indexer_compressor_ape"),
    ("attn.indexer.compressor.wkv", "indexer_compressor_kv"),
    ("attn.indexer.compressor.wgate", "indexer_compressor_gate"),
    ("attn.indexer.compressor.norm", "indexer_compressor_norm"),
    ("attn.indexer.wq_b", "indexer.attn_q_b"),
    ("attn.indexer.wk", "indexer.attn_k"),
    ("attn.indexer.k_norm", "indexer.k_norm"),
    ("attn.indexer.weights_proj", "indexer.proj"),
    ("ffn.gate", "ffn_gate_inp"),
    ("ffn.gate.bias", "exp_probs_b"),
    ("ffn.gate.tid2eid", "ffn_gate_tid2eid"),
    ("ffn.shared_experts.w1", "ffn_gate_shexp"),
    ("ffn.shared_experts.w3", "ffn_up_shexp"),
    ("ffn.shared_experts.w2", "ffn_down_shexp"),
    ("engram.wkv", "engram_kv"),
    ("engram.q_weight", "engram_gate"),
    ("engram.k_weight", "engram_gate"),
];

/// The names within one expert, and ggml's for all experts together.
const V4_GGML_EXPERT_NAMES: &[(&str, &str)] = &[
    ("w1", "ffn_gate_exps"),
    ("w3", "ffn_up_exps"),
    ("w2", "ffn_down_exps"),
];

impl TensorSpecList {
    pub(super) fn add_deepseek_v4(&mut self, config: &DecoderConfig) {
        let ResidualKind::HyperConnections(residual) = config.residual else {
            unreachable!("V4 has hyper-connections")
        };
        let hidden_size = config.hidden_size;
        let streams = residual.streams;
        self.add("embed.weight".into(), &[config.vocab_size, hidden_size]);
        if !config.has_tied_embeddings {
            self.add("head.weight".into(), &[config.vocab_size, hidden_size]);
        }
        self.add_v4_output("", config, streams);
        for (index, layer) in config.layers.iter().enumerate() {
            self.add_v4_layer(&format!("layers.{index}"), config, streams, layer);
        }
        if let Some(engram) = &config.engram {
            for table in &engram.tables {
                let name = |part| format!("layers.{}.engram.{part}", table.layer);
                self.add(
                    name("wkv.weight"),
                    &[
                        (streams + 1) * hidden_size,
                        engram.columns() * engram.head_dim,
                    ],
                );
                self.add(name("q_weight"), &[streams, hidden_size]);
                self.add(name("k_weight"), &[streams, hidden_size]);
            }
        }
    }

    /// Adds the tensors that turn the residual streams into the input of the LM head.
    pub(super) fn add_v4_output(&mut self, prefix: &str, config: &DecoderConfig, streams: usize) {
        let hidden_size = config.hidden_size;
        self.add(format!("{prefix}norm.weight"), &[hidden_size]);
        if *config.family == DEEPSEEK_V4 {
            self.add_hyper_connection(
                &format!("{prefix}hc_head"),
                [streams, streams * hidden_size],
                1,
            );
        }
    }

    pub(super) fn add_v4_layer(
        &mut self,
        name: &str,
        config: &DecoderConfig,
        streams: usize,
        layer: &LayerSpec,
    ) {
        let hidden_size = config.hidden_size;
        for block in ["attn", "ffn"] {
            let shape = [(2 + streams) * streams, streams * hidden_size];
            self.add_hyper_connection(&format!("{name}.hc_{block}"), shape, 3);
            self.add(format!("{name}.{block}_norm.weight"), &[hidden_size]);
        }
        self.add_windowed_attention(&format!("{name}.attn"), config, layer);
        self.add_feed_forward(&format!("{name}.ffn"), config, layer);
    }

    fn add_hyper_connection(&mut self, name: &str, shape: [usize; 2], scales: usize) {
        self.add(format!("{name}_fn"), &shape);
        self.add(format!("{name}_base"), &shape[..1]);
        self.add(format!("{name}_scale"), &[scales]);
    }

    fn add_windowed_attention(&mut self, name: &str, config: &DecoderConfig, spec: &LayerSpec) {
        let attention = spec.windowed().expect("every layer of V4 has a window");
        let compression = &attention.compression;
        let hidden_size = config.hidden_size;
        let head_dim = spec.head_dim();
        let width = spec.heads * head_dim;
        let ranks = attention.output_groups * attention.output_lora_rank;
        let weight = |part| format!("{name}.{part}.weight");
        self.add(weight("wq_a"), &[attention.q_lora_rank, hidden_size]);
        self.add(weight("q_norm"), &[attention.q_lora_rank]);
        self.add(weight("wq_b"), &[width, attention.q_lora_rank]);
        self.add(weight("wkv"), &[head_dim, hidden_size]);
        self.add(weight("kv_norm"), &[head_dim]);
        self.add(format!("{name}.attn_sink"), &[spec.heads]);
        self.add(weight("wo_a"), &[ranks, width / attention.output_groups]);
        self.add(weight("wo_b"), &[hidden_size, ranks]);
        if compression.compresses {
            self.add_compressor(&format!("{name}.compressor"), config, compression, head_dim);
        }
        let Some(indexer) = spec.indexer else {
            return;
        };
        self.add_indexer(name, config, indexer, attention.q_lora_rank);
        if *config.family == DEEPSEEK_V4 {
            self.add_compressor(
                &format!("{name}.indexer.compressor"),
                config,
                compression,
                indexer.head_dim,
            );
        } else if compression.compresses {
            self.add(weight("indexer.wk"), &[indexer.head_dim, head_dim]);
            self.add(weight("indexer.k_norm"), &[indexer.head_dim]);
        }
    }

    fn add_compressor(
        &mut self,
        name: &str,
        config: &DecoderConfig,
        compression: &KvCompressionSpec,
        dim: usize,
    ) {
        let width = compression.groups() * dim;
        self.add(format!("{name}.wkv.weight"), &[width, config.hidden_size]);
        self.add(format!("{name}.norm.weight"), &[dim]);
        if compression.ratio > 1 {
            self.add(format!("{name}.wgate.weight"), &[width, config.hidden_size]);
            if *config.family == DEEPSEEK_V4 {
                self.add(format!("{name}.ape"), &[compression.ratio, width]);
            }
        }
    }
}

/// Finds where ggml stores a tensor.
pub fn locate(canonical: &str) -> Option<GgufTensorRef> {
    let find = |names: &[(&str, &'static str)], part| {
        names
            .iter()
            .find(|(ours, _)| *ours == part)
            .map(|(_, ggml)| *ggml)
    };
    let stem = canonical.strip_suffix(".weight").unwrap_or(canonical);
    let Some((layer, part)) = stem
        .strip_prefix("layers.")
        .and_then(|rest| rest.split_once('.'))
    else {
        return Some(GgufTensorRef {
            name: format!("{}.weight", find(V4_GGML_TENSOR_NAMES, stem)?),
            expert: None,
        });
    };
    let (name, expert) = match part
        .strip_prefix("ffn.experts.")
        .and_then(|rest| rest.split_once('.'))
    {
        Some((expert, part)) => (
            find(V4_GGML_EXPERT_NAMES, part)?,
            Some(expert.parse().ok()?),
        ),
        None => (find(V4_GGML_TENSOR_NAMES, part).unwrap_or(part), None),
    };
    let suffix = if part.ends_with(".bias") {
        "bias"
    } else {
        "weight"
    };
    Some(GgufTensorRef {
        name: format!("blk.{layer}.{name}.{suffix}"),
        expert,
    })
}
