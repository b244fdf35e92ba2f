//! Reads a decoder's config from GGUF metadata, whose keys start with the architecture's name.
//!
//! Source: the constants of llama.cpp's `gguf` package, and how its converter and loader use them.

use serde_json::{Map, Value};

use super::family::{DecoderArchitecture, ModelFamily};
use super::keys::TrackedConfigObject;
use super::reader::{ConfigReader, layer_count};
use super::rope::{RopeScaling, YarnParams, yarn_mscale};
use super::{AttentionSpec, ConfigKeyNames, DecoderConfig};
use crate::gguf;
use crate::model::Error;

/// Metadata keys, without the architecture's name, that do not affect the computation.
const IGNORED_GGUF_KEYS: &[&str] = &[
    "vocab_size",
    "rope.scaling.finetuned",
    // Families that can score experts in several ways read it.
    "expert_gating_func",
];

const GGUF_CONFIG_KEY_NAMES: ConfigKeyNames = ConfigKeyNames {
    kv_heads: "attention.head_count_kv",
    head_dim: "attention.key_length",
    rope_dim: "rope.dimension_count",
    norm_epsilon: "attention.layer_norm_rms_epsilon",
    rope_theta: "rope.freq_base",
    experts_per_token: "expert_used_count",
    expert_groups: "expert_group_count",
    top_k_groups: "expert_group_used_count",
};

impl DecoderConfig {
    /// Reads GGUF metadata.
    pub fn from_gguf(name: &str, file: &gguf::GgufFile) -> Result<Self, Error> {
        let gguf_error = |source| Error::Gguf {
            file: name.to_owned(),
            source,
        };
        let key_error = |key: &str, reason: String| Error::Key {
            file: name.to_owned(),
            key: key.to_owned(),
            reason,
        };
        let architecture = file.str("general.architecture").map_err(gguf_error)?;
        let prefix = format!("{architecture}.");
        let entries = file.metadata().filter_map(|(key, value)| {
            Some((key.strip_prefix(&prefix)?.to_owned(), to_json(value)))
        });
        let map: Map<String, Value> = entries.collect();
        let keys = TrackedConfigObject::new(name, prefix.clone(), &map);
        let matches = |family: &ModelFamily| (family.layout.matches_gguf)(&keys);
        let family = ModelFamily::find(architecture, ModelFamily::ggml_name, matches)
            .map_err(|reason| key_error("general.architecture", reason))?;
        // Draft layers follow the others, and are not loaded.
        let layers = layer_count(&keys, "block_count")?
            .saturating_sub(keys.size_or_zero("nextn_predict_layers")?)
            .max(1);
        let hidden_size = keys.size("embedding_length")?;
        let heads = keys.size("attention.head_count")?;
        let max_context = keys.size("context_length")?;
        let vocab_size = file
            .value("tokenizer.ggml.tokens")
            .and_then(|v| v.as_array())
            .map(<[_]>::len);
        let reader = ConfigReader {
            keys: &keys,
            is_gguf: true,
            layers,
            hidden_size,
            heads,
        };
        let DecoderArchitecture {
            layers,
            residual,
            engram,
        } = (family.read)(&reader)?;
        let is_mla = matches!(layers[0].attention, AttentionSpec::Mla(_));
        let config = Self {
            family,
            vocab_size: vocab_size
                .ok_or_else(|| key_error("tokenizer.ggml.tokens", "is missing".into()))?,
            max_context,
            layers,
            hidden_size,
            residual,
            engram,
            norm_epsilon: keys
                .number("attention.layer_norm_rms_epsilon")?
                .unwrap_or(1e-6),
            rope_theta: keys.number("rope.freq_base")?.unwrap_or(10_000.0),
            rope_scaling: read_rope_scaling(&keys, max_context as f32, is_mla)?,
            has_tied_embeddings: file.tensor("output.weight").is_none(),
        };
        keys.refuse_unknown(IGNORED_GGUF_KEYS)?;
        config.check(&GGUF_CONFIG_KEY_NAMES, |key, reason| {
            keys.error(key, reason)
        })?;
        Ok(config)
    }
}

/// Metadata as JSON. Numbers that JSON cannot represent become strings, which are then refused.
fn to_json(value: &gguf::GgufValue) -> Value {
    match value {
        gguf::GgufValue::Unsigned(n) => (*n).into(),
        gguf::GgufValue::Signed(n) => (*n).into(),
        gguf::GgufValue::Float(n) => {
            serde_json::Number::from_f64(*n).map_or_else(|| n.to_string().into(), Value::Number)
        }
        gguf::GgufValue::Bool(b) => (*b).into(),
        gguf::GgufValue::String(s) => s.as_str().into(),
        gguf::GgufValue::Array(list) => list.iter().map(to_json).collect(),
    }
}

fn read_rope_scaling(
    keys: &TrackedConfigObject<'_>,
    max_context: f32,
    is_mla: bool,
) -> Result<RopeScaling, Error> {
    let factor = keys
        .number("rope.scaling.factor")?
        .filter(|factor| *factor != 0.0);
    if factor.is_some_and(|factor| factor < 0.0) {
        return Err(keys.error("rope.scaling.factor", "is not positive"));
    }
    let original_context = keys.positive("rope.scaling.original_context_length")?;
    match (keys.string("rope.scaling.type")?, factor) {
        (None | Some("none"), None) | (Some("none"), _) => Ok(RopeScaling::None),
        // A factor without a type means linear scaling, as in ggml.
        (None | Some("linear"), Some(factor)) => Ok(RopeScaling::Linear { factor }),
        (Some("yarn"), Some(factor)) => read_yarn(
            keys,
            factor,
            original_context.unwrap_or(max_context),
            is_mla,
        )
        .map(RopeScaling::Yarn),
        (Some("linear" | "yarn"), None) => Err(keys.error("rope.scaling.factor", "is missing")),
        (Some(other), _) => Err(keys.error(
            "rope.scaling.type",
            &format!("is \"{other}\"; supported are none, linear, yarn"),
        )),
    }
}

fn read_yarn(
    keys: &TrackedConfigObject<'_>,
    factor: f32,
    original_context: f32,
    is_mla: bool,
) -> Result<YarnParams, Error> {
    keys.allow_only("rope.scaling.yarn_ext_factor", 1.0)?;
    let (attention_factor, score_gain) = if is_mla {
        // The converter writes a tenth of `mscale_all_dim` and assumes that `mscale` is the same,
        // so their quotient is 1.
        let gain = yarn_mscale(
            factor,
            10.0 * keys.required_positive("rope.scaling.yarn_log_multiplier")?,
        );
        (1.0, gain * gain)
    } else {
        (yarn_mscale(factor, 1.0), 1.0)
    };
    let mut attention_factor =
        attention_factor * keys.positive("rope.scaling.attn_factor")?.unwrap_or(1.0);
    // The converter writes `attn_factor` and `attention_factor` here, which differ. Only the first can cancel YaRN's
    // mscale.
    match keys.positive("rope.scaling.yarn_attn_factor")? {
        Some(factor) if (factor * attention_factor - 1.0).abs() < 1e-6 => {
            attention_factor *= factor
        }
        _ => keys.allow_only("rope.scaling.yarn_attn_factor", 1.0)?,
    }
    Ok(YarnParams {
        factor,
        original_context,
        beta_fast: keys
            .positive("rope.scaling.yarn_beta_fast")?
            .unwrap_or(32.0),
        beta_slow: keys.positive("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
        truncate: true,
        attention_factor,
        score_gain,
    })
}
