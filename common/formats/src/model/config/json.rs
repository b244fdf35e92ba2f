//! Reads a model's shape from `config.json`, as transformers 4 and 5 write it.

use izar_common::manifest::{BERT, WHISPER, XLM_ROBERTA};
use serde_json::Value;

use super::family::{Architecture, Family, deepseek_ocr2};
use super::keys::{self, Keys};
use super::quantization::Quantization;
use super::reader::{Reader, layer_count};
use super::rope::{Scaling, Yarn, sharpening};
use super::{Attention, Config, Names, SIZE_LIMIT};
use crate::model::Error;

/// Keys of `config.json` that do not affect the computation.
const HARMLESS: &[&str] = &[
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

const NAMES: Names = Names {
    kv_heads: "num_key_value_heads",
    head_dim: "head_dim",
    rope_dim: "qk_rope_head_dim",
    norm_epsilon: "rms_norm_eps",
    rope_theta: "rope_theta",
    per_token: "num_experts_per_tok",
    groups: "n_group",
    groups_kept: "topk_group",
};

impl Config {
    /// Reads `config.json`.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Self, Error> {
        let map = keys::parse(file, text)?;
        let keys = Keys::new(file, String::new(), &map);
        let family = family(&keys)?;
        Quantization::read(&keys)?;
        let outer_tied = keys.boolean("tie_word_embeddings")?;
        let keys = if family.layout.has_text_config
            && let Some(text) = keys
                .object("text_config")?
                .or(keys.object("language_config")?)
        {
            // The other outer keys describe vision layers.
            for key in ["rope_scaling", "rope_parameters"] {
                if keys
                    .get(key)
                    .is_some_and(|rope| Some(rope) != text.get(key))
                {
                    return Err(keys.bad(key, "has no effect here; move it into text_config"));
                }
            }
            text
        } else {
            keys
        };
        let layers = layer_count(&keys, "num_hidden_layers")?;
        let hidden = keys.size("hidden_size")?;
        let heads = keys.size("num_attention_heads")?;
        let context = keys.size("max_position_embeddings")?;
        let reader = Reader {
            keys: &keys,
            is_gguf: false,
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
        let (rope_theta, rope_scaling) = rope(&keys, family, context, is_latent)?;
        let config = Self {
            family,
            vocabulary: keys.size("vocab_size")?,
            context: usable_context(&keys, context, rope_scaling)?,
            layers,
            hidden,
            residual,
            engram,
            norm_epsilon: keys.number("rms_norm_eps")?.unwrap_or(1e-6),
            rope_theta,
            rope_scaling,
            tied: outer_tied
                .or(keys.boolean("tie_word_embeddings")?)
                .unwrap_or(false),
        };
        keys.only("hidden_act", "silu")?;
        if config.state_bytes().is_none() {
            full_attention(&keys, &config)?;
            restated(&keys, &config)?;
        }
        keys.refuse_unknown(HARMLESS)?;
        config.check(&NAMES, |key, reason| keys.bad(key, reason))?;
        Ok(config)
    }
}

fn family(keys: &Keys<'_>) -> Result<&'static Family, Error> {
    if deepseek_ocr2::is_vendors(keys) {
        return Ok(&deepseek_ocr2::OCR2);
    }
    let name = keys
        .text("model_type")?
        .ok_or_else(|| keys.bad("model_type", "is missing"))?;
    let known = |reason: String| format!("{reason}, {BERT}, {XLM_ROBERTA}, {WHISPER}");
    Family::find(name, Family::name, |_| true)
        .map_err(|reason| keys.bad("model_type", &known(reason)))
}

/// Qwen's instructions for long texts add YaRN, and leave `max_position_embeddings` as it is.
fn usable_context(keys: &Keys<'_>, stated: usize, scaling: Scaling) -> Result<usize, Error> {
    let context = match scaling {
        Scaling::Yarn(yarn) => {
            ((yarn.factor * yarn.original_context) as usize).clamp(stated, SIZE_LIMIT)
        }
        _ => stated,
    };
    // Within its first chunk, Qwen2.5-1M's attention is the ordinary one.
    let Some(chunks) = keys.object("dual_chunk_attention_config")? else {
        return Ok(context);
    };
    Ok(chunks
        .size("chunk_size")?
        .saturating_sub(chunks.count("local_size")?)
        .clamp(1, context))
}

/// Accepts keys that only say what the family does anyway.
fn restated(keys: &Keys<'_>, config: &Config) -> Result<(), Error> {
    let layer = &config.layers[0];
    for (key, is_so) in [
        ("attention_bias", layer.qkv_bias),
        ("qkv_bias", layer.qkv_bias),
        ("use_qk_norm", layer.qk_norm),
    ] {
        if is_so {
            keys.boolean(key)?;
        }
    }
    keys.only("is_causal", true)?;
    if layer.rotated.is_none() {
        keys.only("partial_rotary_factor", 1.0)?;
    }
    Ok(())
}

/// Refuses sliding windows that take effect: every layer must see the whole context.
fn full_attention(keys: &Keys<'_>, config: &Config) -> Result<(), Error> {
    let is_below = |key, limit: usize| {
        keys.get(key)
            .and_then(Value::as_u64)
            .map(|number| number < limit as u64)
    };
    if keys.boolean("use_sliding_window")? != Some(false)
        && is_below("sliding_window", config.context) == Some(true)
        && is_below("max_window_layers", config.layers.len()) != Some(false)
    {
        return Err(keys.bad("sliding_window", "is not supported"));
    }
    let is_known = |kind: &Value| match kind.as_str() {
        Some("indexed_attention" | "deepseek_sparse_attention") => {
            config.layers[0].indexer.is_some()
        }
        kind => kind == Some("full_attention"),
    };
    let types = keys.get("layer_types").and_then(Value::as_array);
    if types.is_some_and(|list| !list.iter().all(is_known)) {
        return Err(keys.bad(
            "layer_types",
            "names other layers than \"full_attention\", which are not supported",
        ));
    }
    Ok(())
}

/// Reads `rope_parameters` (transformers 5), or `rope_theta` and `rope_scaling` (transformers 4).
fn rope(
    keys: &Keys<'_>,
    family: &Family,
    context: usize,
    latent: bool,
) -> Result<(f32, Scaling), Error> {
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
        return Ok((outer_theta.unwrap_or(10_000.0), Scaling::None));
    };
    let theta = rope
        .number("rope_theta")?
        .or(outer_theta)
        .unwrap_or(10_000.0);
    let kind = match (rope.text("rope_type")?, rope.text("type")?) {
        (Some(kind), _) | (None, Some(kind)) => kind,
        (None, None) => "default",
    };
    let own_keys = family.layout.rope_keys;
    if !own_keys.contains(&"partial_rotary_factor") {
        rope.only("partial_rotary_factor", 1.0)?;
    }
    let scaling = match kind {
        // Dynamic scaling begins only beyond the context.
        "default" | "dynamic" => rope.positive("factor").map(|_| Scaling::None)?,
        "linear" => Scaling::Linear {
            factor: rope.need("factor")?,
        },
        "llama3" => Scaling::Llama3 {
            factor: rope.need("factor")?,
            low: rope.need("low_freq_factor")?,
            high: rope.need("high_freq_factor")?,
            original_context: rope.need("original_max_position_embeddings")?,
        },
        "yarn" => Scaling::Yarn(yarn(&rope, context as f32, latent)?),
        other => {
            let reason =
                format!("is \"{other}\"; supported are default, dynamic, linear, llama3, yarn");
            return Err(rope.bad("rope_type", &reason));
        }
    };
    rope.refuse_unknown(own_keys)?;
    Ok((theta, scaling))
}

/// Only latent attention uses `mscale_all_dim` to scale scores; otherwise it is a divisor.
fn yarn(rope: &Keys<'_>, context: f32, latent: bool) -> Result<Yarn, Error> {
    let original_context = rope
        .positive("original_max_position_embeddings")?
        .unwrap_or(context);
    let factor = rope
        .positive("factor")?
        .unwrap_or(context / original_context);
    let weight = |key| Ok::<_, Error>(rope.number(key)?.filter(|weight| *weight != 0.0));
    let (mscale, all) = (weight("mscale")?, weight("mscale_all_dim")?);
    let magnitude = match (mscale, all) {
        (Some(mscale), Some(all)) => sharpening(factor, mscale) / sharpening(factor, all),
        _ => sharpening(factor, 1.0),
    };
    let gain = all
        .filter(|_| latent)
        .map_or(1.0, |all| sharpening(factor, all));
    rope.only("extrapolation_factor", 1.0)?;
    rope.boolean("finetuned")?;
    // As in YaRN's own code and in vLLM; transformers ignores it. DeepSeek-R1-0528-Qwen3-8B cancels the
    // sharpening with it.
    let magnitude = magnitude * rope.positive("attn_factor")?.unwrap_or(1.0);
    Ok(Yarn {
        factor,
        original_context,
        beta_fast: rope.positive("beta_fast")?.unwrap_or(32.0),
        beta_slow: rope.positive("beta_slow")?.unwrap_or(1.0),
        truncate: rope.boolean("truncate")?.unwrap_or(true),
        magnitude: rope.positive("attention_factor")?.unwrap_or(magnitude),
        score_gain: gain * gain,
    })
}
