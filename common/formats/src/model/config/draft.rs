//! The draft layers (MTP or DSpark) that a checkpoint ships beside its decoder, for speculative decoding.
//!
//! They are not part of [`DecoderConfig`], so an error in them fails only a deployment that drafts with them. They use
//! the decoder's embedding and LM head; V3's copies of those are not read. Nor is DSpark's confidence head.
//!
//! Sources: DeepSeek-V3 (2024), section 2.2; transformers, `MtpLayer`; vLLM 0.35.0.

use super::keys::{self, TrackedConfigObject};
use super::tensors::TensorSpecList;
use super::{AttentionSpec, DecoderConfig, FeedForwardSpec, LayerSpec, ResidualKind, TensorSpec};
use crate::model::Error;

/// The draft layers of a checkpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct DraftLayerConfig {
    pub kind: DraftLayerKind,
    /// The prefix of each layer's tensor names. Only DSpark has several layers.
    pub layer_prefixes: Vec<String>,
    /// The shape of each layer.
    pub layer: LayerSpec,
}

/// How draft layers read the decoder, and what they propose.
#[derive(Debug, Clone, PartialEq)]
pub enum DraftLayerKind {
    /// Multi-token prediction: one token, from the decoder's normalized output and the token after it (V3, Qwen3.5).
    Mtp(MtpTensorNames),
    /// Like `Mtp`, but from all residual streams (V4).
    MultiStreamMtp,
    /// A block of several tokens at once.
    DSpark(DSparkConfig),
}

/// The names of the tensors around the layer of [`DraftLayerKind::Mtp`], without `.weight`.
#[derive(Debug, Clone, PartialEq)]
pub struct MtpTensorNames {
    pub embedding_norm: String,
    pub hidden_norm: String,
    /// Projects the embedding and the hidden state, concatenated in this order, to the layer's input.
    pub projection: String,
    pub output_norm: String,
}

/// The sizes of DSpark.
#[derive(Debug, Clone, PartialEq)]
pub struct DSparkConfig {
    pub block_size: usize,
    /// Stands for the tokens that are not known yet.
    pub noise_token: usize,
    /// DSpark reads the mean of the residual streams after each of these numbers of layers, in ascending order.
    pub target_layers: Vec<usize>,
    /// The Markov head adds the effect of the previous token to the logits. It consists of an embedding of width
    /// `markov_rank` and an output projection, whose names are `markov_names`.
    pub markov_rank: usize,
    pub markov_names: [String; 2],
}

impl DraftLayerConfig {
    /// Reads the draft layers that the `config.json` of `config` declares. Fails if it declares none.
    pub fn from_json(file: &str, text: &[u8], config: &DecoderConfig) -> Result<Self, Error> {
        let map = keys::parse_object(file, text)?;
        let outer = TrackedConfigObject::new(file, String::new(), &map);
        let keys = outer.object("text_config")?.unwrap_or(outer);
        let draft = (config.family.layout.read_draft)(&keys, config)?;
        draft.ok_or_else(|| Error::Format {
            file: file.to_owned(),
            reason: "the model has no draft layers".into(),
        })
    }

    /// The most tokens that the draft layers can propose in a row.
    pub fn max_tokens(&self) -> usize {
        match &self.kind {
            DraftLayerKind::Mtp(_) | DraftLayerKind::MultiStreamMtp => usize::MAX,
            DraftLayerKind::DSpark(dspark) => dspark.block_size,
        }
    }

    /// The size of the draft layers' state for one sequence: their windows, and the decoder's last output.
    pub fn state_bytes(&self, config: &DecoderConfig) -> usize {
        let hidden_rows = match (&self.kind, config.residual) {
            (DraftLayerKind::DSpark(_), _) => 0,
            (_, ResidualKind::Single) => 1,
            (_, ResidualKind::HyperConnections(shape)) => shape.streams,
        };
        4 * hidden_rows * config.hidden_size
            + self.layer_prefixes.len() * self.layer.state_bytes().unwrap_or(0)
    }

    /// Lists every tensor that the draft layers load.
    pub fn tensors(&self, config: &DecoderConfig) -> Vec<TensorSpec> {
        let mut list = TensorSpecList::default();
        let hidden_size = config.hidden_size;
        let first = &self.layer_prefixes[0];
        let mut add = |name: &str, shape: &[usize]| list.add(format!("{name}.weight"), shape);
        match &self.kind {
            DraftLayerKind::Mtp(names) => {
                add(&names.embedding_norm, &[hidden_size]);
                add(&names.hidden_norm, &[hidden_size]);
                add(&names.projection, &[hidden_size, 2 * hidden_size]);
                add(&names.output_norm, &[hidden_size]);
            }
            DraftLayerKind::MultiStreamMtp => {
                for input in ["e", "h"] {
                    add(&format!("{first}.{input}norm"), &[hidden_size]);
                    add(
                        &format!("{first}.{input}_proj"),
                        &[hidden_size, hidden_size],
                    );
                }
            }
            DraftLayerKind::DSpark(dspark) => {
                let width = dspark.target_layers.len() * hidden_size;
                add(&format!("{first}.main_proj"), &[hidden_size, width]);
                add(&format!("{first}.main_norm"), &[hidden_size]);
                for name in &dspark.markov_names {
                    add(name, &[config.vocab_size, dspark.markov_rank]);
                }
            }
        }
        (config.family.layout.list_draft_tensors)(&mut list, config, self);
        list.into_specs()
    }
}

/// Reads the draft layer of a family with the standard layout.
pub(super) fn read_standard(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<Option<DraftLayerConfig>, Error> {
    let mtp_layers = mtp_layer_count(keys)?;
    match config.layers[0].attention {
        AttentionSpec::Mla(_) if mtp_layers > 0 => Ok(Some(deepseek_mtp(config))),
        _ if keys.size_or_zero("mtp_num_hidden_layers")? > 0 => qwen_mtp(keys, config),
        _ => Ok(None),
    }
}

/// The number of MTP layers that the checkpoint declares.
pub(super) fn mtp_layer_count(keys: &TrackedConfigObject<'_>) -> Result<usize, Error> {
    Ok(keys.size_or_zero("num_nextn_predict_layers")? + keys.size_or_zero("num_mtp_layers")?)
}

/// V3, V3.2 and GLM-5 number their draft layer like one more decoder layer. It has an MoE block, and an indexer if any
/// layer has one.
fn deepseek_mtp(config: &DecoderConfig) -> DraftLayerConfig {
    let name = format!("model.layers.{}", config.layers.len());
    let first = config.layers[0];
    let experts = config.moe().copied().map(FeedForwardSpec::Moe);
    DraftLayerConfig {
        kind: DraftLayerKind::Mtp(MtpTensorNames {
            embedding_norm: format!("{name}.enorm"),
            hidden_norm: format!("{name}.hnorm"),
            projection: format!("{name}.eh_proj"),
            output_norm: format!("{name}.shared_head.norm"),
        }),
        layer_prefixes: vec![name],
        layer: LayerSpec {
            feed_forward: experts.unwrap_or(first.feed_forward),
            ..first
        },
    }
}

/// Qwen3.5's draft layer has full attention.
fn qwen_mtp(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<Option<DraftLayerConfig>, Error> {
    keys.allow_only("mtp_use_dedicated_embeddings", false)?;
    let full = config.layers.iter().find(|layer| layer.output_gate);
    Ok(full.map(|layer| DraftLayerConfig {
        kind: DraftLayerKind::Mtp(MtpTensorNames {
            embedding_norm: "mtp.pre_fc_norm_embedding".into(),
            hidden_norm: "mtp.pre_fc_norm_hidden".into(),
            projection: "mtp.fc".into(),
            output_norm: "mtp.norm".into(),
        }),
        layer_prefixes: vec!["mtp.layers.0".into()],
        layer: *layer,
    }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use serde_json::{Value, json};

    use super::*;
    use crate::model::weights::WeightSource;

    fn golden(name: &str) -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/golden/{name}"))
    }

    fn check(name: &str) -> Result<DraftLayerConfig, Error> {
        let source = WeightSource::open(&golden(name)).unwrap();
        source.check_draft(&source.check().unwrap())
    }

    /// Reads a golden configuration with one key of the language model changed.
    fn with(name: &str, key: &str, value: Value) -> Result<DraftLayerConfig, Error> {
        let text = std::fs::read(golden(&format!("drafts/{name}/config.json"))).unwrap();
        let mut json: Value = serde_json::from_slice(&text).unwrap();
        json["text_config"][key] = value;
        let text = json.to_string().into_bytes();
        let config =
            DecoderConfig::from_json("config.json", &text).expect("the decoder still loads");
        DraftLayerConfig::from_json("config.json", &text, &config)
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
