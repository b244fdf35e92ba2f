//! Reads a model's shape from GGUF metadata, whose keys start with the architecture's name.
//!
//! Source: the constants of llama.cpp's `gguf` package, and how its converter and loader use them.

use serde_json::{Map, Value};

use super::family::{Architecture, Family};
use super::keys::Keys;
use super::reader::{Reader, layer_count};
use super::rope::{Scaling, Yarn, sharpening};
use super::{Attention, Config, Names};
use crate::gguf;
use crate::model::Error;

/// Metadata keys, without the architecture's name, that do not affect the computation.
const HARMLESS: &[&str] = &[
    "vocab_size",
    "rope.scaling.finetuned",
    // Families that can score experts in several ways read it.
    "expert_gating_func",
];

const NAMES: Names = Names {
    kv_heads: "attention.head_count_kv",
    head_dim: "attention.key_length",
    rope_dim: "rope.dimension_count",
    norm_epsilon: "attention.layer_norm_rms_epsilon",
    rope_theta: "rope.freq_base",
    per_token: "expert_used_count",
    groups: "expert_group_count",
    groups_kept: "expert_group_used_count",
};

impl Config {
    /// Reads GGUF metadata.
    pub fn from_gguf(name: &str, file: &gguf::File) -> Result<Self, Error> {
        let wrong = |source| Error::Gguf {
            file: name.to_owned(),
            source,
        };
        let outer = |key: &str, reason: String| Error::Key {
            file: name.to_owned(),
            key: key.to_owned(),
            reason,
        };
        let architecture = file.str("general.architecture").map_err(wrong)?;
        let prefix = format!("{architecture}.");
        let ours = file
            .metadata()
            .filter_map(|(key, value)| Some((key.strip_prefix(&prefix)?.to_owned(), json(value))));
        let map: Map<String, Value> = ours.collect();
        let keys = Keys::new(name, prefix.clone(), &map);
        let matches = |family: &Family| (family.layout.matches_gguf)(&keys);
        let family = Family::find(architecture, Family::ggml_name, matches)
            .map_err(|reason| outer("general.architecture", reason))?;
        // Draft layers follow the others, and are not loaded.
        let layers = layer_count(&keys, "block_count")?
            .saturating_sub(keys.count("nextn_predict_layers")?)
            .max(1);
        let hidden = keys.size("embedding_length")?;
        let heads = keys.size("attention.head_count")?;
        let context = keys.size("context_length")?;
        let vocabulary = file
            .meta("tokenizer.ggml.tokens")
            .and_then(|v| v.as_array())
            .map(<[_]>::len);
        let reader = Reader {
            keys: &keys,
            is_gguf: true,
            layers,
            hidden,
            heads,
        };
        let Architecture {
            layers,
            residual,
            engram,
        } = (family.read)(&reader)?;
        let is_latent = matches!(layers[0].attention, Attention::Latent(_));
        let config = Self {
            family,
            vocabulary: vocabulary
                .ok_or_else(|| outer("tokenizer.ggml.tokens", "is missing".into()))?,
            context,
            layers,
            hidden,
            residual,
            engram,
            norm_epsilon: keys
                .number("attention.layer_norm_rms_epsilon")?
                .unwrap_or(1e-6),
            rope_theta: keys.number("rope.freq_base")?.unwrap_or(10_000.0),
            rope_scaling: scaling(&keys, context as f32, is_latent)?,
            tied: file.tensor("output.weight").is_none(),
        };
        keys.refuse_unknown(HARMLESS)?;
        config.check(&NAMES, |key, reason| keys.bad(key, reason))?;
        Ok(config)
    }
}

/// Metadata as JSON. Numbers that JSON cannot represent become strings, which are then refused.
fn json(value: &gguf::Value) -> Value {
    match value {
        gguf::Value::Unsigned(n) => (*n).into(),
        gguf::Value::Signed(n) => (*n).into(),
        gguf::Value::Float(n) => {
            serde_json::Number::from_f64(*n).map_or_else(|| n.to_string().into(), Value::Number)
        }
        gguf::Value::Bool(b) => (*b).into(),
        gguf::Value::String(s) => s.as_str().into(),
        gguf::Value::Array(list) => list.iter().map(json).collect(),
    }
}

fn scaling(keys: &Keys<'_>, context: f32, latent: bool) -> Result<Scaling, Error> {
    let factor = keys
        .number("rope.scaling.factor")?
        .filter(|factor| *factor != 0.0);
    if factor.is_some_and(|factor| factor < 0.0) {
        return Err(keys.bad("rope.scaling.factor", "is not positive"));
    }
    let original_context = keys.positive("rope.scaling.original_context_length")?;
    match (keys.text("rope.scaling.type")?, factor) {
        (None | Some("none"), None) | (Some("none"), _) => Ok(Scaling::None),
        // A factor without a type means linear scaling, as in ggml.
        (None | Some("linear"), Some(factor)) => Ok(Scaling::Linear { factor }),
        (Some("yarn"), Some(factor)) => {
            yarn(keys, factor, original_context.unwrap_or(context), latent).map(Scaling::Yarn)
        }
        (Some("linear" | "yarn"), None) => Err(keys.bad("rope.scaling.factor", "is missing")),
        (Some(other), _) => Err(keys.bad(
            "rope.scaling.type",
            &format!("is \"{other}\"; supported are none, linear, yarn"),
        )),
    }
}

fn yarn(keys: &Keys<'_>, factor: f32, original_context: f32, latent: bool) -> Result<Yarn, Error> {
    keys.only("rope.scaling.yarn_ext_factor", 1.0)?;
    let (magnitude, score_gain) = if latent {
        // The converter writes a tenth of `mscale_all_dim` and assumes that `mscale` is the same,
        // so their quotient is 1.
        let gain = sharpening(
            factor,
            10.0 * keys.need("rope.scaling.yarn_log_multiplier")?,
        );
        (1.0, gain * gain)
    } else {
        (sharpening(factor, 1.0), 1.0)
    };
    let mut magnitude = magnitude * keys.positive("rope.scaling.attn_factor")?.unwrap_or(1.0);
    // The converter writes `attn_factor` and `attention_factor` here, which differ. Only the first can
    // cancel the sharpening.
    match keys.positive("rope.scaling.yarn_attn_factor")? {
        Some(factor) if (factor * magnitude - 1.0).abs() < 1e-6 => magnitude *= factor,
        _ => keys.only("rope.scaling.yarn_attn_factor", 1.0)?,
    }
    Ok(Yarn {
        factor,
        original_context,
        beta_fast: keys
            .positive("rope.scaling.yarn_beta_fast")?
            .unwrap_or(32.0),
        beta_slow: keys.positive("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
        truncate: true,
        magnitude,
        score_gain,
    })
}
