//! Lists the tensors of a decoder with a given config, by their canonical names.
//!
//! A test compares this list with the golden checkpoints of every family, which contain exactly
//! these tensors.

use super::{
    AttentionSpec, DecoderConfig, FeedForwardSpec, GatedDeltaNetSpec, LayerSpec, MlaSpec, MoeSpec,
    SparseIndexerSpec,
};

/// A required tensor. `shape` starts with the outermost axis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorSpec {
    pub name: String,
    pub shape: Vec<usize>,
}

/// Collects the tensors, block by block.
#[derive(Default)]
pub(in crate::model) struct TensorSpecList(Vec<TensorSpec>);

impl TensorSpecList {
    pub(in crate::model) fn into_specs(self) -> Vec<TensorSpec> {
        self.0
    }
    pub(in crate::model) fn add(&mut self, name: String, shape: &[usize]) {
        self.0.push(TensorSpec {
            name,
            shape: shape.to_vec(),
        });
    }

    /// Adds a whole decoder, with the names of transformers.
    pub(super) fn add_standard_decoder(&mut self, config: &DecoderConfig) {
        let DecoderConfig {
            hidden_size,
            vocab_size,
            ..
        } = *config;
        self.add(
            "model.embed_tokens.weight".to_owned(),
            &[vocab_size, hidden_size],
        );
        if !config.has_tied_embeddings {
            self.add("lm_head.weight".to_owned(), &[vocab_size, hidden_size]);
        }
        for (index, layer) in config.layers.iter().enumerate() {
            self.add_standard_layer(&format!("model.layers.{index}"), config, layer);
        }
        self.add("model.norm.weight".to_owned(), &[hidden_size]);
    }

    pub(super) fn add_standard_layer(
        &mut self,
        name: &str,
        config: &DecoderConfig,
        layer: &LayerSpec,
    ) {
        let name = |part: &str| format!("{name}.{part}");
        let hidden_size = config.hidden_size;
        self.add(name("input_layernorm.weight"), &[hidden_size]);
        match &layer.attention {
            AttentionSpec::Gqa { .. } => self.add_gqa(&name("self_attn"), config, layer),
            AttentionSpec::Mla(mla) => self.add_mla(&name("self_attn"), config, layer, mla),
            AttentionSpec::Recurrent(spec) => {
                self.add_gated_delta_net(&name("linear_attn"), hidden_size, layer.heads, spec)
            }
            AttentionSpec::Windowed(_) => unreachable!("windowed attention has no standard names"),
        }
        self.add(name("post_attention_layernorm.weight"), &[hidden_size]);
        self.add_feed_forward(&name("mlp"), config, layer);
    }

    pub(super) fn add_feed_forward(
        &mut self,
        name: &str,
        config: &DecoderConfig,
        layer: &LayerSpec,
    ) {
        match &layer.feed_forward {
            FeedForwardSpec::Dense(intermediate_size) => {
                self.add_mlp(name, config, *intermediate_size)
            }
            FeedForwardSpec::Moe(experts) => self.add_moe(name, config, experts),
        }
        if let Some(intermediate_size) = layer.gated_expert_size {
            self.add_mlp(&format!("{name}.shared_expert"), config, intermediate_size);
            self.add(
                format!("{name}.shared_expert_gate.weight"),
                &[1, config.hidden_size],
            );
        }
    }

    /// Adds a gated feed-forward block.
    fn add_mlp(&mut self, name: &str, config: &DecoderConfig, intermediate_size: usize) {
        let [gate, up, down] = config
            .family
            .layout
            .mlp_names
            .map(|part| format!("{name}.{part}.weight"));
        self.add(gate, &[intermediate_size, config.hidden_size]);
        self.add(up, &[intermediate_size, config.hidden_size]);
        self.add(down, &[config.hidden_size, intermediate_size]);
    }

    fn add_moe(&mut self, name: &str, config: &DecoderConfig, experts: &MoeSpec) {
        self.add(
            format!("{name}.gate.weight"),
            &[experts.count, config.hidden_size],
        );
        if experts.is_hashed {
            self.add(
                format!("{name}.gate.tid2eid"),
                &[config.vocab_size, experts.per_token],
            );
        } else if let Some(bias) = experts.bias_name() {
            self.add(format!("{name}.gate.{bias}"), &[experts.count]);
        }
        for expert in 0..experts.count {
            self.add_mlp(
                &format!("{name}.experts.{expert}"),
                config,
                experts.intermediate_size,
            );
        }
        if experts.shared > 0 {
            self.add_mlp(
                &format!("{name}.shared_experts"),
                config,
                experts.shared * experts.intermediate_size,
            );
        }
    }

    /// Adds the part of an indexer that makes queries.
    pub(super) fn add_indexer(
        &mut self,
        name: &str,
        config: &DecoderConfig,
        indexer: SparseIndexerSpec,
        q_lora_rank: usize,
    ) {
        self.add(
            format!("{name}.indexer.wq_b.weight"),
            &[indexer.heads * indexer.head_dim, q_lora_rank],
        );
        self.add(
            format!("{name}.indexer.weights_proj.weight"),
            &[indexer.heads, config.hidden_size],
        );
    }

    /// Adds the tensors of GQA.
    fn add_gqa(&mut self, name: &str, config: &DecoderConfig, layer: &LayerSpec) {
        let head_dim = layer.head_dim();
        let width = layer.heads * head_dim;
        let kv_width = layer.kv_heads() * head_dim;
        for (part, outputs) in [
            ("q_proj", width * (1 + usize::from(layer.output_gate))),
            ("k_proj", kv_width),
            ("v_proj", kv_width),
        ] {
            self.add(
                format!("{name}.{part}.weight"),
                &[outputs, config.hidden_size],
            );
            if layer.qkv_bias {
                self.add(format!("{name}.{part}.bias"), &[outputs]);
            }
        }
        if layer.qk_norm {
            self.add(format!("{name}.q_norm.weight"), &[head_dim]);
            self.add(format!("{name}.k_norm.weight"), &[head_dim]);
        }
        self.add(
            format!("{name}.o_proj.weight"),
            &[config.hidden_size, width],
        );
    }

    fn add_gated_delta_net(
        &mut self,
        name: &str,
        hidden_size: usize,
        heads: usize,
        spec: &GatedDeltaNetSpec,
    ) {
        let conv_dim = spec.conv_dim(heads);
        let values = heads * spec.value_dim;
        let mut add = |part: &str, shape: &[usize]| self.add(format!("{name}.{part}"), shape);
        add("in_proj_qkv.weight", &[conv_dim, hidden_size]);
        add("in_proj_z.weight", &[values, hidden_size]);
        add("in_proj_a.weight", &[heads, hidden_size]);
        add("in_proj_b.weight", &[heads, hidden_size]);
        add("conv1d.weight", &[conv_dim, 1, spec.conv_kernel_size]);
        add("A_log", &[heads]);
        add("dt_bias", &[heads]);
        add("norm.weight", &[spec.value_dim]);
        add("out_proj.weight", &[hidden_size, values]);
    }

    fn add_mla(&mut self, name: &str, config: &DecoderConfig, layer: &LayerSpec, mla: &MlaSpec) {
        let hidden_size = config.hidden_size;
        let heads = layer.heads;
        let rank = mla.kv_lora_rank;
        let width = heads * mla.query_dim();
        if let Some((indexer, q_lora_rank)) = layer.indexer.zip(mla.q_lora_rank) {
            self.add_indexer(name, config, indexer, q_lora_rank);
            self.add(
                format!("{name}.indexer.wk.weight"),
                &[indexer.head_dim, hidden_size],
            );
            self.add(format!("{name}.indexer.k_norm.weight"), &[indexer.head_dim]);
            self.add(format!("{name}.indexer.k_norm.bias"), &[indexer.head_dim]);
        }
        match mla.q_lora_rank {
            None => self.add(format!("{name}.q_proj.weight"), &[width, hidden_size]),
            Some(q_lora_rank) => {
                self.add(
                    format!("{name}.q_a_proj.weight"),
                    &[q_lora_rank, hidden_size],
                );
                self.add(format!("{name}.q_a_layernorm.weight"), &[q_lora_rank]);
                self.add(format!("{name}.q_b_proj.weight"), &[width, q_lora_rank]);
            }
        }
        self.add(
            format!("{name}.kv_a_proj_with_mqa.weight"),
            &[rank + mla.rope_dim, hidden_size],
        );
        self.add(format!("{name}.kv_a_layernorm.weight"), &[rank]);
        self.add(
            format!("{name}.kv_b_proj.weight"),
            &[heads * (mla.nope_dim + mla.value_dim), rank],
        );
        self.add(
            format!("{name}.o_proj.weight"),
            &[hidden_size, heads * mla.value_dim],
        );
    }
}

impl DecoderConfig {
    /// Lists every tensor that the decoder loads. N-gram tables are not among them; see `WeightSource::ngram_tables`.
    pub fn tensors(&self) -> Vec<TensorSpec> {
        let mut list = TensorSpecList::default();
        (self.family.layout.list_tensors)(&mut list, self);
        list.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use crate::model::weights::WeightSource;
    use crate::safetensors::SafetensorsFile;

    #[test]
    fn golden_checkpoints_of_every_family_contain_exactly_the_listed_tensors() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
        let models = [
            "llama",
            "llama3-rope",
            "qwen2",
            "qwen3",
            "qwen3-moe",
            "deepseek-v2",
            "deepseek-v2-lite",
            "deepseek-v3",
        ];
        for model in models {
            let folder = golden.join(model);
            let source = WeightSource::open(&folder).unwrap();
            let config = source.config().unwrap();
            let wanted: BTreeMap<_, _> = config
                .tensors()
                .into_iter()
                .map(|t| (t.name, t.shape))
                .collect();
            let file = SafetensorsFile::open(folder.join("model.safetensors"), None).unwrap();
            let shape = |t: &crate::safetensors::CheckpointTensor| {
                t.shape.iter().map(|n| *n as usize).collect::<Vec<_>>()
            };
            let found: BTreeMap<_, _> =
                file.tensors().map(|t| (t.name.clone(), shape(t))).collect();
            assert_eq!(wanted, found, "{model}");
            source.check().unwrap();
        }
    }
}
