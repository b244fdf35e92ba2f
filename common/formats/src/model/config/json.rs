//! Reads a decoder's config from `config.json`, as transformers 4 and 5 write it.

use izar_common::manifest::{BERT_ARCHITECTURE, WHISPER_ARCHITECTURE, XLM_ROBERTA_ARCHITECTURE};
use serde_json::Value;

use super::family::{DecoderArchitecture, ModelFamily, deepseek_ocr2};
use super::keys::{self, TrackedConfigObject};
use super::quantization::QuantizationConfig;
use super::reader::{ConfigReader, layer_count};
use super::rope::{RopeScaling, YarnParams, yarn_mscale};
use super::{AttentionSpec, ConfigKeyNames, DecoderConfig, MAX_DIM_SIZE};
use crate::model::Error;

/// Keys of `config.json` that do not affect the computation.
const IGNORED_DECODER_CONFIG_KEYS: &[&str] = &[
    "aux_loss_alpha",
    "classifier_from_token",
    "ep_size",
    "is_decoder",
    "is_llama_config",
    "is_original_qwen3_reranker",
    "max_sequence_length",
    "max_window_layers",
    "method",
    "num_mtp_layers",
    "num_nextn_predict_layers",
    "output_router_logits",
    "pretraining_tp",
    "quantization_config",
    "sentence_transformers",
    "seq_aux",
    "seq_length",
    "sliding_window",
];

const CONFIG_JSON_KEY_NAMES: ConfigKeyNames = ConfigKeyNames {
    kv_heads: "num_key_value_heads",
    head_dim: "head_dim",
    rope_dim: "qk_rope_head_dim",
    norm_epsilon: "rms_norm_eps",
    rope_theta: "rope_theta",
    experts_per_token: "num_experts_per_tok",
    expert_groups: "n_group",
    top_k_groups: "topk_group",
};

impl DecoderConfig {
    /// Reads `config.json`.
    pub fn from_json(file: &str, json: &[u8]) -> Result<Self, Error> {
        let map = keys::parse_object(file, json)?;
        let keys = TrackedConfigObject::new(file, String::new(), &map);
        let family = read_family(&keys)?;
        QuantizationConfig::read(&keys)?;
        let outer_tied = keys.boolean("tie_word_embeddings")?;
        let keys = if family.layout.has_text_config
            && let Some(text_config) = keys
                .object("text_config")?
                .or(keys.object("language_config")?)
        {
            // The other outer keys describe vision layers.
            for key in ["rope_scaling", "rope_parameters"] {
                if keys
                    .get(key)
                    .is_some_and(|rope| Some(rope) != text_config.get(key))
                {
                    return Err(keys.error(key, "has no effect here; move it into text_config"));
                }
            }
            text_config
        } else {
            keys
        };
        let layers = layer_count(&keys, "num_hidden_layers")?;
        let hidden_size = keys.size("hidden_size")?;
        let heads = keys.size("num_attention_heads")?;
        let max_positions = keys.size("max_position_embeddings")?;
        let reader = ConfigReader {
            keys: &keys,
            is_gguf: false,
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
        let (rope_theta, rope_scaling) = read_rope(&keys, family, max_positions, is_mla)?;
        let config = Self {
            family,
            vocab_size: keys.size("vocab_size")?,
            max_context: usable_context(&keys, max_positions, rope_scaling)?,
            layers,
            hidden_size,
            residual,
            engram,
            norm_epsilon: keys.number("rms_norm_eps")?.unwrap_or(1e-6),
            rope_theta,
            rope_scaling,
            has_tied_embeddings: outer_tied
                .or(keys.boolean("tie_word_embeddings")?)
                .unwrap_or(false),
        };
        keys.allow_only("hidden_act", "silu")?;
        if config.state_bytes().is_none() {
            require_full_attention(&keys, &config)?;
            accept_redundant_keys(&keys, &config)?;
        }
        keys.refuse_unknown(IGNORED_DECODER_CONFIG_KEYS)?;
        config.check(&CONFIG_JSON_KEY_NAMES, |key, reason| {
            keys.error(key, reason)
        })?;
        Ok(config)
    }
}

fn read_family(keys: &TrackedConfigObject<'_>) -> Result<&'static ModelFamily, Error> {
    if deepseek_ocr2::is_vendor_config(keys) {
        return Ok(&deepseek_ocr2::DEEPSEEK_OCR2);
    }
    let name = keys
        .string("model_type")?
        .ok_or_else(|| keys.error("model_type", "is missing"))?;
    let known = |reason: String| {
        format!("{reason}, {BERT_ARCHITECTURE}, {XLM_ROBERTA_ARCHITECTURE}, {WHISPER_ARCHITECTURE}")
    };
    ModelFamily::find(name, ModelFamily::name, |_| true)
        .map_err(|reason| keys.error("model_type", &known(reason)))
}

/// Qwen's instructions for long texts add YaRN, and leave `max_position_embeddings` as it is.
fn usable_context(
    keys: &TrackedConfigObject<'_>,
    max_positions: usize,
    scaling: RopeScaling,
) -> Result<usize, Error> {
    let context = match scaling {
        RopeScaling::Yarn(yarn) => {
            ((yarn.factor * yarn.original_context) as usize).clamp(max_positions, MAX_DIM_SIZE)
        }
        _ => max_positions,
    };
    // Within its first chunk, Qwen2.5-1M's attention is the ordinary one.
    let Some(chunks) = keys.object("dual_chunk_attention_config")? else {
        return Ok(context);
    };
    Ok(chunks
        .size("chunk_size")?
        .saturating_sub(chunks.size_or_zero("local_size")?)
        .clamp(1, context))
}

/// Accepts keys that only restate what the family does anyway.
fn accept_redundant_keys(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<(), Error> {
    let layer = &config.layers[0];
    for (key, is_implied) in [
        ("attention_bias", layer.qkv_bias),
        ("qkv_bias", layer.qkv_bias),
        ("use_qk_norm", layer.qk_norm),
    ] {
        if is_implied {
            keys.boolean(key)?;
        }
    }
    keys.allow_only("is_causal", true)?;
    if layer.partial_rotary_dim.is_none() {
        keys.allow_only("partial_rotary_factor", 1.0)?;
    }
    Ok(())
}

/// Refuses sliding windows that take effect: every layer must see the whole context.
fn require_full_attention(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<(), Error> {
    let is_below = |key, limit: usize| {
        keys.get(key)
            .and_then(Value::as_u64)
            .map(|number| number < limit as u64)
    };
    if keys.boolean("use_sliding_window")? != Some(false)
        && is_below("sliding_window", config.max_context) == Some(true)
        && is_below("max_window_layers", config.layers.len()) != Some(false)
    {
        return Err(keys.error("sliding_window", "is not supported"));
    }
    let is_known = |kind: &Value| match kind.as_str() {
        Some("indexed_attention" | "deepseek_sparse_attention") => {
            config.layers[0].indexer.is_some()
        }
        kind => kind == Some("full_attention"),
    };
    let types = keys.get("layer_types").and_then(Value::as_array);
    if types.is_some_and(|list| !list.iter().all(is_known)) {
        return Err(keys.error(
            "layer_types",
            "names other layers than \"full_attention\", which are not supported",
        ));
    }
    Ok(())
}

/// Reads `rope_parameters` (transformers 5), or `rope_theta` and `rope_scaling` (transformers 4).
fn read_rope(
    keys: &TrackedConfigObject<'_>,
    family: &ModelFamily,
    max_positions: usize,
    is_mla: bool,
) -> Result<(f32, RopeScaling), Error> {
    let mut outer_theta = keys.number("rope_theta")?;
    let parameters = keys.object("rope_parameters")?;
    if let Some(parameters) = &parameters {
        outer_theta = parameters.number("rope_theta")?.or(outer_theta);
    }
    // In a newer file, `rope_scaling` was added by hand, and transformers prefers it too.
    let scaling = keys.object("rope_scaling")?;
    let scaling = scaling.filter(|rope| {
        parameters.is_none() || rope.get("rope_type").or(rope.get("type")).is_some()
    });
    let Some(rope) = scaling.or(parameters) else {
        return Ok((outer_theta.unwrap_or(10_000.0), RopeScaling::None));
    };
    let theta = rope
        .number("rope_theta")?
        .or(outer_theta)
        .unwrap_or(10_000.0);
    let rope_type = match (rope.string("rope_type")?, rope.string("type")?) {
        (Some(rope_type), _) | (None, Some(rope_type)) => rope_type,
        (None, None) => "default",
    };
    let family_keys = family.layout.rope_keys;
    if !family_keys.contains(&"partial_rotary_factor") {
        rope.allow_only("partial_rotary_factor", 1.0)?;
    }
    let scaling = match rope_type {
        // Dynamic scaling begins only beyond the context.
        "default" | "dynamic" => rope.positive("factor").map(|_| RopeScaling::None)?,
        "linear" => RopeScaling::Linear {
            factor: rope.required_positive("factor")?,
        },
        "llama3" => RopeScaling::Llama3 {
            factor: rope.required_positive("factor")?,
            low_freq_factor: rope.required_positive("low_freq_factor")?,
            high_freq_factor: rope.required_positive("high_freq_factor")?,
            original_context: rope.required_positive("original_max_position_embeddings")?,
        },
        "yarn" => RopeScaling::Yarn(read_yarn(&rope, max_positions as f32, is_mla)?),
        other => {
            let reason =
                format!("is \"{other}\"; supported are default, dynamic, linear, llama3, yarn");
            return Err(rope.error("rope_type", &reason));
        }
    };
    rope.refuse_unknown(family_keys)?;
    Ok((theta, scaling))
}

/// Only MLA uses `mscale_all_dim` to scale attention scores; otherwise it is only a divisor.
fn read_yarn(
    rope: &TrackedConfigObject<'_>,
    max_positions: f32,
    is_mla: bool,
) -> Result<YarnParams, Error> {
    let original_context = rope
        .positive("original_max_position_embeddings")?
        .unwrap_or(max_positions);
    let factor = rope
        .positive("factor")?
        .unwrap_or(max_positions / original_context);
    let weight = |key| Ok::<_, Error>(rope.number(key)?.filter(|weight| *weight != 0.0));
    let mscale = weight("mscale")?;
    let mscale_all_dim = weight("mscale_all_dim")?;
    let attention_factor = match (mscale, mscale_all_dim) {
        (Some(mscale), Some(mscale_all_dim)) => {
            yarn_mscale(factor, mscale) / yarn_mscale(factor, mscale_all_dim)
        }
        _ => yarn_mscale(factor, 1.0),
    };
    let gain = mscale_all_dim
        .filter(|_| is_mla)
        .map_or(1.0, |mscale_all_dim| yarn_mscale(factor, mscale_all_dim));
    rope.allow_only("extrapolation_factor", 1.0)?;
    rope.boolean("finetuned")?;
    // As in YaRN's own code and in vLLM; transformers ignores this key. DeepSeek-R1-0528-Qwen3-8B cancels the mscale
    // with it.
    let attention_factor = attention_factor * rope.positive("attn_factor")?.unwrap_or(1.0);
    Ok(YarnParams {
        factor,
        original_context,
        beta_fast: rope.positive("beta_fast")?.unwrap_or(32.0),
        beta_slow: rope.positive("beta_slow")?.unwrap_or(1.0),
        truncate: rope.boolean("truncate")?.unwrap_or(true),
        attention_factor: rope
            .positive("attention_factor")?
            .unwrap_or(attention_factor),
        score_gain: gain * gain,
    })
}
