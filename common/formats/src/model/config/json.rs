//! Reads a model's shape from `config.json`, as transformers 4 and 5 write it.

use izar_common::manifest::BERT;
use serde_json::Value;

use super::family::{Architecture, Family};
use super::keys::Keys;
use super::quantization::Quantization;
use super::reader::{Reader, layer_count};
use super::rope::{Scaling, Yarn, sharpening};
use super::{Attention, Config, Names};
use crate::model::Error;

/// Keys of `config.json` that do not affect the computation.
const HARMLESS: &[&str] = &[
    "architectures",
    "attention_dropout",
    "attn_implementation",
    "auto_map",
    "aux_loss_alpha",
    "base_model_name_or_path",
    "bos_token",
    "bos_token_id",
    "dtype",
    "eos_token",
    "eos_token_id",
    "ep_size",
    "expert_dtype",
    "finetuning_task",
    "gradient_checkpointing",
    "id2label",
    "initializer_range",
    "is_decoder",
    "is_llama_config",
    "label2id",
    "max_sequence_length",
    "max_window_layers",
    "model_type",
    "num_mtp_layers",
    "num_nextn_predict_layers",
    "output_router_logits",
    "pad_token",
    "pad_token_id",
    "prefix",
    "pretraining_tp",
    "problem_type",
    "quantization_config",
    "return_dict",
    "router_aux_loss_coef",
    "sep_token_id",
    "seq_aux",
    "sliding_window",
    "task_specific_params",
    "tokenizer_class",
    "torch_dtype",
    "torchscript",
    "transformers.js_config",
    "transformers_version",
    "use_bfloat16",
    "use_cache",
];

/// Sampling defaults that transformers 4 writes into `config.json`. `generation_config.json`
/// overrides them, and a deployment's settings override both.
const GENERATION: &[&str] = &[
    "begin_suppress_tokens",
    "diversity_penalty",
    "do_sample",
    "early_stopping",
    "length_penalty",
    "max_length",
    "max_new_tokens",
    "min_length",
    "num_beam_groups",
    "num_beams",
    "num_return_sequences",
    "repetition_penalty",
    "suppress_tokens",
    "temperature",
    "top_k",
    "top_p",
    "typical_p",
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
        let format = |reason: String| Error::Format {
            file: file.to_owned(),
            reason,
        };
        let value: Value =
            serde_json::from_slice(text).map_err(|e| format(format!("not JSON: {e}")))?;
        let Value::Object(map) = value else {
            return Err(format("not a JSON object".into()));
        };
        let keys = Keys::new(file, String::new(), &map);
        let family = family(&keys)?;
        Quantization::read(&keys)?;
        let outer_tied = keys.boolean("tie_word_embeddings")?;
        let keys = if family.layout.has_text_config
            && let Some(text) = keys.object("text_config")?
        {
            // The other outer keys describe vision layers, which are skipped.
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
            context,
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
            full_attention(&keys)?;
        }
        keys.refuse_unknown(&[HARMLESS, GENERATION].concat())?;
        config.check(&NAMES, |key, reason| keys.bad(key, reason))?;
        Ok(config)
    }
}

fn family(keys: &Keys<'_>) -> Result<&'static Family, Error> {
    let name = keys
        .text("model_type")?
        .ok_or_else(|| keys.bad("model_type", "is missing"))?;
    let known = |reason: String| format!("{reason}, and {BERT} for embeddings");
    Family::find(name, Family::name, |_| true)
        .map_err(|reason| keys.bad("model_type", &known(reason)))
}

/// Refuses sliding windows: every layer must see the whole context.
fn full_attention(keys: &Keys<'_>) -> Result<(), Error> {
    let windowed = keys.boolean("use_sliding_window")?;
    let window = keys.get("sliding_window").is_some();
    if windowed == Some(true) || (windowed.is_none() && window) {
        return Err(keys.bad("sliding_window", "is not supported"));
    }
    let types = keys.get("layer_types").and_then(Value::as_array);
    if types.is_some_and(|list| list.iter().any(|kind| kind != "full_attention")) {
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
    let outer_theta = keys.number("rope_theta")?;
    let rope = match keys.object("rope_parameters")? {
        Some(rope) => Some(rope),
        None => keys.object("rope_scaling")?,
    };
    let Some(rope) = rope else {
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
        "default" => Scaling::None,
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
            let reason = format!("is \"{other}\"; supported are default, linear, llama3, yarn");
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
