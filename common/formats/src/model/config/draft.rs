//! The draft layers that a checkpoint ships beside its decoder, to propose the next tokens.
//!
//! They are no part of [`Config`], so a fault in them refuses only a deployment that drafts with them.
//! They use the decoder's embedding and output layer; V3's copies of those are not read. Nor is DSpark's
//! confidence head.
//!
//! Sources: DeepSeek-V3 (2024), section 2.2; transformers, `MtpLayer`; vLLM 0.35.0.

use super::keys::{self, Keys};
use super::tensors::List;
use super::{Attention, Config, FeedForward, LayerSpec, Residual, Wanted};
use crate::model::Error;

/// The draft layers of a checkpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct Draft {
    pub kind: Kind,
    /// What the names of each layer's tensors begin with. Only DSpark has several layers.
    pub names: Vec<String>,
    /// The shape of each layer.
    pub layer: LayerSpec,
}

/// How draft layers read the decoder, and what they propose.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// One token, from the decoder's normalized output and the token after it (V3, Qwen3.5).
    Joined(Joined),
    /// The same from all residual streams (V4).
    Streams,
    /// Several tokens at once (DSpark).
    Block(Block),
}

/// The names of the parts around the layer of [`Kind::Joined`], without `.weight`.
#[derive(Debug, Clone, PartialEq)]
pub struct Joined {
    pub embedding_norm: String,
    pub hidden_norm: String,
    /// From the embedding and the hidden state, in this order, to the layer's input.
    pub projection: String,
    pub output_norm: String,
}

/// The sizes of DSpark.
#[derive(Debug, Clone, PartialEq)]
pub struct Block {
    pub tokens: usize,
    /// Stands for the tokens that are not known yet.
    pub noise_token: usize,
    /// It reads the mean of the streams after each of these numbers of layers, in ascending order.
    pub taps: Vec<usize>,
    /// The Markov head adds the effect of the token before to the logits. It is an embedding of this
    /// width and an output layer, with these names.
    pub markov_rank: usize,
    pub markov_names: [String; 2],
}

impl Draft {
    /// Reads what the `config.json` of `config` announces. Fails if that is nothing.
    pub fn from_json(file: &str, text: &[u8], config: &Config) -> Result<Self, Error> {
        let map = keys::parse(file, text)?;
        let outer = Keys::new(file, String::new(), &map);
        let keys = outer.object("text_config")?.unwrap_or(outer);
        let draft = (config.family.layout.draft)(&keys, config)?;
        draft.ok_or_else(|| Error::Format {
            file: file.to_owned(),
            reason: "the model has no draft layers".into(),
        })
    }

    /// The most tokens that they can propose in a row.
    pub fn most_tokens(&self) -> usize {
        match &self.kind {
            Kind::Joined(_) | Kind::Streams => usize::MAX,
            Kind::Block(block) => block.tokens,
        }
    }

    /// The size of what they keep for a sequence: their windows, and the decoder's last output.
    pub fn state_bytes(&self, config: &Config) -> usize {
        let hidden_rows = match (&self.kind, config.residual) {
            (Kind::Block(_), _) => 0,
            (_, Residual::Single) => 1,
            (_, Residual::HyperConnections(shape)) => shape.streams,
        };
        4 * hidden_rows * config.hidden + self.names.len() * self.layer.state_bytes().unwrap_or(0)
    }

    /// Lists every tensor that the draft layers load.
    pub fn tensors(&self, config: &Config) -> Vec<Wanted> {
        let (mut list, hidden) = (List::default(), config.hidden);
        let first = &self.names[0];
        let mut add = |name: &str, shape: &[usize]| list.add(format!("{name}.weight"), shape);
        match &self.kind {
            Kind::Joined(parts) => {
                add(&parts.embedding_norm, &[hidden]);
                add(&parts.hidden_norm, &[hidden]);
                add(&parts.projection, &[hidden, 2 * hidden]);
                add(&parts.output_norm, &[hidden]);
            }
            Kind::Streams => {
                for input in ["e", "h"] {
                    add(&format!("{first}.{input}norm"), &[hidden]);
                    add(&format!("{first}.{input}_proj"), &[hidden, hidden]);
                }
            }
            Kind::Block(block) => {
                let width = block.taps.len() * hidden;
                add(&format!("{first}.main_proj"), &[hidden, width]);
                add(&format!("{first}.main_norm"), &[hidden]);
                for name in &block.markov_names {
                    add(name, &[config.vocabulary, block.markov_rank]);
                }
            }
        }
        (config.family.layout.draft_layers)(&mut list, config, self);
        list.into_wanted()
    }
}

/// Reads the draft layer of a family with the standard layout.
pub(super) fn read_standard(keys: &Keys<'_>, config: &Config) -> Result<Option<Draft>, Error> {
    let next_layers = next_layers(keys)?;
    match config.layers[0].attention {
        Attention::Latent(_) if next_layers > 0 => Ok(Some(deepseek(config))),
        _ if keys.count("mtp_num_hidden_layers")? > 0 => qwen(keys, config),
        _ => Ok(None),
    }
}

/// The number of layers for one token that the checkpoint announces.
pub(super) fn next_layers(keys: &Keys<'_>) -> Result<usize, Error> {
    Ok(keys.count("num_nextn_predict_layers")? + keys.count("num_mtp_layers")?)
}

/// V3, V3.2 and GLM-5 number their draft layer like one more layer. It has experts, and an indexer if any
/// layer has.
fn deepseek(config: &Config) -> Draft {
    let name = format!("model.layers.{}", config.layers.len());
    let first = config.layers[0];
    let experts = config.mixture().copied().map(FeedForward::Experts);
    Draft {
        kind: Kind::Joined(Joined {
            embedding_norm: format!("{name}.enorm"),
            hidden_norm: format!("{name}.hnorm"),
            projection: format!("{name}.eh_proj"),
            output_norm: format!("{name}.shared_head.norm"),
        }),
        names: vec![name],
        layer: LayerSpec {
            feed_forward: experts.unwrap_or(first.feed_forward),
            ..first
        },
    }
}

/// Qwen3.5's draft layer is one with full attention.
fn qwen(keys: &Keys<'_>, config: &Config) -> Result<Option<Draft>, Error> {
    keys.only("mtp_use_dedicated_embeddings", false)?;
    let full = config.layers.iter().find(|layer| layer.output_gate);
    Ok(full.map(|layer| Draft {
        kind: Kind::Joined(Joined {
            embedding_norm: "mtp.pre_fc_norm_embedding".into(),
            hidden_norm: "mtp.pre_fc_norm_hidden".into(),
            projection: "mtp.fc".into(),
            output_norm: "mtp.norm".into(),
        }),
        names: vec!["mtp.layers.0".into()],
        layer: *layer,
    }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use serde_json::{Value, json};

    use super::*;
    use crate::model::weights::Source;

    fn golden(name: &str) -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/golden/{name}"))
    }

    fn check(name: &str) -> Result<Draft, Error> {
        let source = Source::open(&golden(name)).unwrap();
        source.check_draft(&source.check().unwrap())
    }

    /// Reads a golden configuration with one key of the language model changed.
    fn with(name: &str, key: &str, value: Value) -> Result<Draft, Error> {
        let text = std::fs::read(golden(&format!("drafts/{name}/config.json"))).unwrap();
        let mut json: Value = serde_json::from_slice(&text).unwrap();
        json["text_config"][key] = value;
        let text = json.to_string().into_bytes();
        let config = Config::from_json("config.json", &text).expect("the decoder still loads");
        Draft::from_json("config.json", &text, &config)
    }

    #[test]
    fn a_checkpoint_without_draft_layers_says_why() {
        for (name, reason) in [
            ("llama", "has no draft layers"),
            ("deepseek-v4.1", "has no draft layers"),
            ("deepseek-v3", "has no tensors `model.layers.3.*`"),
            ("deepseek-v4", "has no tensors `mtp.0.*`"),
            ("ggml/qwen3.5-moe.gguf", "not read from GGUF"),
        ] {
            let error = check(name).unwrap_err().to_string();
            assert!(error.contains(reason), "{name}: {error}");
        }
    }

    #[test]
    fn bad_keys_of_draft_layers_are_refused_by_name_and_leave_the_decoder_usable() {
        let dspark = [
            ("dspark_block_size", json!(33)),
            ("dspark_block_size", json!("5")),
            ("dspark_noise_token_id", json!(461)),
            ("dspark_noise_token_id", json!(null)),
            ("dspark_target_layer_ids", json!([])),
            ("dspark_target_layer_ids", json!([5, 5])),
            ("dspark_target_layer_ids", json!([7])),
            ("dspark_markov_rank", json!(0)),
            ("dspark_n_routed_experts", json!(9)),
            ("dspark_num_experts_per_tok", json!(5)),
            ("compress_ratios", json!([0, 2, 2, 2, 1, 1, 1])),
            ("compress_ratios", json!([0, 2, 2, 2, 1, 1, 1, 0, 1])),
        ];
        let dspark = dspark.map(|(key, value)| ("deepseek-v4.1-dspark", key, value));
        let qwen = ("qwen3.5", "mtp_use_dedicated_embeddings", json!(true));
        for (name, key, value) in dspark.into_iter().chain([qwen]) {
            let error = with(name, key, value).unwrap_err().to_string();
            assert!(error.contains(&format!("`text_config.{key}`")), "{error}");
        }
    }
}
