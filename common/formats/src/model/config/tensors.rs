//! Lists the tensors of a decoder with a given shape, by their canonical names.
//!
//! A test compares this list with the golden checkpoints of every family, which contain exactly
//! these tensors.

use super::{Attention, Config, Experts, FeedForward, Indexer, Latent, LayerSpec, Recurrent};

/// A required tensor. `shape` starts with the outermost axis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    pub name: String,
    pub shape: Vec<usize>,
}

/// Collects the tensors, block by block.
#[derive(Default)]
pub(in crate::model) struct List(Vec<Wanted>);

impl List {
    pub(in crate::model) fn into_wanted(self) -> Vec<Wanted> {
        self.0
    }
    pub(in crate::model) fn add(&mut self, name: String, shape: &[usize]) {
        self.0.push(Wanted {
            name,
            shape: shape.to_vec(),
        });
    }

    /// Adds a whole decoder, with the names of transformers.
    pub(super) fn standard(&mut self, config: &Config) {
        let Config {
            hidden, vocabulary, ..
        } = *config;
        self.add(
            "model.embed_tokens.weight".to_owned(),
            &[vocabulary, hidden],
        );
        if !config.tied {
            self.add("lm_head.weight".to_owned(), &[vocabulary, hidden]);
        }
        for (index, layer) in config.layers.iter().enumerate() {
            self.standard_layer(&format!("model.layers.{index}"), config, layer);
        }
        self.add("model.norm.weight".to_owned(), &[hidden]);
    }

    pub(super) fn standard_layer(&mut self, name: &str, config: &Config, layer: &LayerSpec) {
        let name = |part: &str| format!("{name}.{part}");
        let hidden = config.hidden;
        self.add(name("input_layernorm.weight"), &[hidden]);
        match &layer.attention {
            Attention::Grouped { .. } => self.grouped(&name("self_attn"), config, layer),
            Attention::Latent(latent) => self.latent(&name("self_attn"), config, layer, latent),
            Attention::Recurrent(sizes) => {
                self.recurrent(&name("linear_attn"), hidden, layer.heads, sizes)
            }
            Attention::Windowed(_) => unreachable!("windowed attention has no standard names"),
        }
        self.add(name("post_attention_layernorm.weight"), &[hidden]);
        self.feed_forward(&name("mlp"), config, layer);
    }

    pub(super) fn feed_forward(&mut self, name: &str, config: &Config, layer: &LayerSpec) {
        match &layer.feed_forward {
            FeedForward::Dense(width) => self.mlp(name, config, *width),
            FeedForward::Experts(experts) => self.experts(name, config, experts),
        }
        if let Some(width) = layer.gated_expert {
            self.mlp(&format!("{name}.shared_expert"), config, width);
            self.add(
                format!("{name}.shared_expert_gate.weight"),
                &[1, config.hidden],
            );
        }
    }

    /// Adds a gated feed-forward block.
    fn mlp(&mut self, name: &str, config: &Config, intermediate: usize) {
        let [gate, up, down] = config
            .family
            .layout
            .mlp_names
            .map(|part| format!("{name}.{part}.weight"));
        self.add(gate, &[intermediate, config.hidden]);
        self.add(up, &[intermediate, config.hidden]);
        self.add(down, &[config.hidden, intermediate]);
    }

    fn experts(&mut self, name: &str, config: &Config, experts: &Experts) {
        self.add(
            format!("{name}.gate.weight"),
            &[experts.count, config.hidden],
        );
        if experts.is_hashed {
            self.add(
                format!("{name}.gate.tid2eid"),
                &[config.vocabulary, experts.per_token],
            );
        } else if let Some(bias) = experts.bias_name() {
            self.add(format!("{name}.gate.{bias}"), &[experts.count]);
        }
        for expert in 0..experts.count {
            self.mlp(
                &format!("{name}.experts.{expert}"),
                config,
                experts.intermediate,
            );
        }
        if experts.shared > 0 {
            self.mlp(
                &format!("{name}.shared_experts"),
                config,
                experts.shared * experts.intermediate,
            );
        }
    }

    /// Adds the part of an indexer that makes queries.
    pub(super) fn indexer(&mut self, name: &str, config: &Config, indexer: Indexer, q_rank: usize) {
        self.add(
            format!("{name}.indexer.wq_b.weight"),
            &[indexer.heads * indexer.dim, q_rank],
        );
        self.add(
            format!("{name}.indexer.weights_proj.weight"),
            &[indexer.heads, config.hidden],
        );
    }

    /// Adds attention whose heads share keys and values in groups.
    fn grouped(&mut self, name: &str, config: &Config, layer: &LayerSpec) {
        let head_dim = layer.head_dim();
        let (width, kv_width) = (layer.heads * head_dim, layer.kv_heads() * head_dim);
        for (part, outputs) in [
            ("q_proj", width * (1 + usize::from(layer.output_gate))),
            ("k_proj", kv_width),
            ("v_proj", kv_width),
        ] {
            self.add(format!("{name}.{part}.weight"), &[outputs, config.hidden]);
            if layer.qkv_bias {
                self.add(format!("{name}.{part}.bias"), &[outputs]);
            }
        }
        if layer.qk_norm {
            self.add(format!("{name}.q_norm.weight"), &[head_dim]);
            self.add(format!("{name}.k_norm.weight"), &[head_dim]);
        }
        self.add(format!("{name}.o_proj.weight"), &[config.hidden, width]);
    }

    fn recurrent(&mut self, name: &str, hidden: usize, heads: usize, sizes: &Recurrent) {
        let (channels, values) = (sizes.channels(heads), heads * sizes.value_dim);
        let mut add = |part: &str, shape: &[usize]| self.add(format!("{name}.{part}"), shape);
        add("in_proj_qkv.weight", &[channels, hidden]);
        add("in_proj_z.weight", &[values, hidden]);
        add("in_proj_a.weight", &[heads, hidden]);
        add("in_proj_b.weight", &[heads, hidden]);
        add("conv1d.weight", &[channels, 1, sizes.taps]);
        add("A_log", &[heads]);
        add("dt_bias", &[heads]);
        add("norm.weight", &[sizes.value_dim]);
        add("out_proj.weight", &[hidden, values]);
    }

    fn latent(&mut self, name: &str, config: &Config, layer: &LayerSpec, latent: &Latent) {
        let (hidden, heads, rank) = (config.hidden, layer.heads, latent.kv_rank);
        let width = heads * latent.query_dim();
        if let Some((indexer, q_rank)) = layer.indexer.zip(latent.q_rank) {
            self.indexer(name, config, indexer, q_rank);
            self.add(format!("{name}.indexer.wk.weight"), &[indexer.dim, hidden]);
            self.add(format!("{name}.indexer.k_norm.weight"), &[indexer.dim]);
            self.add(format!("{name}.indexer.k_norm.bias"), &[indexer.dim]);
        }
        match latent.q_rank {
            None => self.add(format!("{name}.q_proj.weight"), &[width, hidden]),
            Some(q_rank) => {
                self.add(format!("{name}.q_a_proj.weight"), &[q_rank, hidden]);
                self.add(format!("{name}.q_a_layernorm.weight"), &[q_rank]);
                self.add(format!("{name}.q_b_proj.weight"), &[width, q_rank]);
            }
        }
        self.add(
            format!("{name}.kv_a_proj_with_mqa.weight"),
            &[rank + latent.rope_dim, hidden],
        );
        self.add(format!("{name}.kv_a_layernorm.weight"), &[rank]);
        self.add(
            format!("{name}.kv_b_proj.weight"),
            &[heads * (latent.nope_dim + latent.value_dim), rank],
        );
        self.add(
            format!("{name}.o_proj.weight"),
            &[hidden, heads * latent.value_dim],
        );
    }
}

impl Config {
    /// Lists every tensor that the decoder loads. N-gram tables stay on disk; see `Source::ngram_tables`.
    pub fn tensors(&self) -> Vec<Wanted> {
        let mut list = List::default();
        (self.family.layout.tensors)(&mut list, self);
        list.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use crate::model::weights::Source;
    use crate::safetensors::File;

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
            let source = Source::open(&folder).unwrap();
            let config = source.config().unwrap();
            let wanted: BTreeMap<_, _> = config
                .tensors()
                .into_iter()
                .map(|t| (t.name, t.shape))
                .collect();
            let file = File::open(folder.join("model.safetensors"), None).unwrap();
            let shape = |t: &crate::safetensors::Tensor| {
                t.shape.iter().map(|n| *n as usize).collect::<Vec<_>>()
            };
            let found: BTreeMap<_, _> =
                file.tensors().map(|t| (t.name.clone(), shape(t))).collect();
            assert_eq!(wanted, found, "{model}");
            source.check().unwrap();
        }
    }
}
