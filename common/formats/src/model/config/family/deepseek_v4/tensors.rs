//! The tensors of DeepSeek-V4 and V4.1. Their canonical names are the vendor's.

use super::V4;
use crate::model::config::tensors::List;
use crate::model::config::{Compression, Config, LayerSpec, Residual};
use crate::model::gguf::Place;

/// The names that ggml changes, without layer and `.weight`.
const NAMES: &[(&str, &str)] = &[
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
const EXPERT: &[(&str, &str)] = &[
    ("w1", "ffn_gate_exps"),
    ("w3", "ffn_up_exps"),
    ("w2", "ffn_down_exps"),
];

impl List {
    pub(super) fn deepseek_v4(&mut self, config: &Config) {
        let Residual::HyperConnections(residual) = config.residual else {
            unreachable!("V4 has hyper-connections")
        };
        let hidden = config.hidden;
        let streams = residual.streams;
        self.add("embed.weight".into(), &[config.vocabulary, hidden]);
        if !config.tied {
            self.add("head.weight".into(), &[config.vocabulary, hidden]);
        }
        self.v4_output("", config, streams);
        for (index, layer) in config.layers.iter().enumerate() {
            self.v4_layer(&format!("layers.{index}"), config, streams, layer);
        }
        if let Some(engram) = &config.engram {
            for table in &engram.tables {
                let name = |part| format!("layers.{}.engram.{part}", table.layer);
                self.add(
                    name("wkv.weight"),
                    &[(streams + 1) * hidden, engram.columns() * engram.dim],
                );
                self.add(name("q_weight"), &[streams, hidden]);
                self.add(name("k_weight"), &[streams, hidden]);
            }
        }
    }

    /// Adds what turns the streams into the input of the output layer.
    pub(super) fn v4_output(&mut self, prefix: &str, config: &Config, streams: usize) {
        let hidden = config.hidden;
        self.add(format!("{prefix}norm.weight"), &[hidden]);
        if *config.family == V4 {
            self.mixer(&format!("{prefix}hc_head"), [streams, streams * hidden], 1);
        }
    }

    pub(super) fn v4_layer(
        &mut self,
        name: &str,
        config: &Config,
        streams: usize,
        layer: &LayerSpec,
    ) {
        let hidden = config.hidden;
        for block in ["attn", "ffn"] {
            let shape = [(2 + streams) * streams, streams * hidden];
            self.mixer(&format!("{name}.hc_{block}"), shape, 3);
            self.add(format!("{name}.{block}_norm.weight"), &[hidden]);
        }
        self.windowed(&format!("{name}.attn"), config, layer);
        self.feed_forward(&format!("{name}.ffn"), config, layer);
    }

    fn mixer(&mut self, name: &str, shape: [usize; 2], scales: usize) {
        self.add(format!("{name}_fn"), &shape);
        self.add(format!("{name}_base"), &shape[..1]);
        self.add(format!("{name}_scale"), &[scales]);
    }

    fn windowed(&mut self, name: &str, config: &Config, spec: &LayerSpec) {
        let sizes = spec.windowed().expect("every layer of V4 has a window");
        let layer = &sizes.compression;
        let (hidden, dim) = (config.hidden, spec.head_dim());
        let (width, ranks) = (spec.heads * dim, sizes.output_groups * sizes.output_rank);
        let weight = |part| format!("{name}.{part}.weight");
        self.add(weight("wq_a"), &[sizes.q_rank, hidden]);
        self.add(weight("q_norm"), &[sizes.q_rank]);
        self.add(weight("wq_b"), &[width, sizes.q_rank]);
        self.add(weight("wkv"), &[dim, hidden]);
        self.add(weight("kv_norm"), &[dim]);
        self.add(format!("{name}.attn_sink"), &[spec.heads]);
        self.add(weight("wo_a"), &[ranks, width / sizes.output_groups]);
        self.add(weight("wo_b"), &[hidden, ranks]);
        if layer.compresses {
            self.compressor(&format!("{name}.compressor"), config, layer, dim);
        }
        let Some(indexer) = spec.indexer else {
            return;
        };
        self.indexer(name, config, indexer, sizes.q_rank);
        if *config.family == V4 {
            self.compressor(
                &format!("{name}.indexer.compressor"),
                config,
                layer,
                indexer.dim,
            );
        } else if layer.compresses {
            self.add(weight("indexer.wk"), &[indexer.dim, dim]);
            self.add(weight("indexer.k_norm"), &[indexer.dim]);
        }
    }

    fn compressor(&mut self, name: &str, config: &Config, layer: &Compression, dim: usize) {
        let width = layer.groups() * dim;
        self.add(format!("{name}.wkv.weight"), &[width, config.hidden]);
        self.add(format!("{name}.norm.weight"), &[dim]);
        if layer.ratio > 1 {
            self.add(format!("{name}.wgate.weight"), &[width, config.hidden]);
            if *config.family == V4 {
                self.add(format!("{name}.ape"), &[layer.ratio, width]);
            }
        }
    }
}

/// Finds where ggml stores a tensor.
pub fn place(canonical: &str) -> Option<Place> {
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
        return Some(Place {
            name: format!("{}.weight", find(NAMES, stem)?),
            expert: None,
        });
    };
    let (name, expert) = match part
        .strip_prefix("ffn.experts.")
        .and_then(|rest| rest.split_once('.'))
    {
        Some((expert, part)) => (find(EXPERT, part)?, Some(expert.parse().ok()?)),
        None => (find(NAMES, part).unwrap_or(part), None),
    };
    let suffix = if part.ends_with(".bias") {
        "bias"
    } else {
        "weight"
    };
    Some(Place {
        name: format!("blk.{layer}.{name}.{suffix}"),
        expert,
    })
}
