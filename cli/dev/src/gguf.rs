//! Writes SmolLM2 as GGUF with 8-bit weights. llama.cpp reads nothing else, and the default model's publisher
//! offers only safetensors. This is no general converter.

use std::path::Path;

use anyhow::Context;
use izar_common::durable;
use izar_formats::gguf::{self, GgmlType, GgufWriter};
use izar_formats::model::weights::WeightSource;
use serde_json::Value;

/// Parts of tensors' names, in the checkpoint and in GGUF.
const TENSOR_NAME_REPLACEMENTS: [(&str, &str); 9] = [
    ("model.embed_tokens", "token_embd"),
    ("model.norm", "output_norm"),
    ("model.layers", "blk"),
    ("input_layernorm", "attn_norm"),
    ("post_attention_layernorm", "ffn_norm"),
    ("o_proj", "output"),
    ("self_attn.", "attn_"),
    ("mlp.", "ffn_"),
    ("_proj", ""),
];
/// Keys of `config.json`, and their names in GGUF's metadata.
const GGUF_METADATA_KEYS: [(&str, &str); 10] = [
    ("max_position_embeddings", "llama.context_length"),
    ("hidden_size", "llama.embedding_length"),
    ("num_hidden_layers", "llama.block_count"),
    ("intermediate_size", "llama.feed_forward_length"),
    ("num_attention_heads", "llama.attention.head_count"),
    ("num_key_value_heads", "llama.attention.head_count_kv"),
    ("rope_theta", "llama.rope.freq_base"),
    ("rms_norm_eps", "llama.attention.layer_norm_rms_epsilon"),
    ("bos_token_id", "tokenizer.ggml.bos_token_id"),
    ("eos_token_id", "tokenizer.ggml.eos_token_id"),
];
/// The rows of an attention head.
const HEAD_DIM: usize = 64;

/// Does nothing if `target` exists. Blocks.
pub fn convert(folder: &Path, target: &Path) -> anyhow::Result<()> {
    if target.exists() {
        return Ok(());
    }
    let json = |name| anyhow::Ok(serde_json::from_slice(&std::fs::read(folder.join(name))?)?);
    let writer = writer_with_metadata(
        &json("config.json")?,
        &json("tokenizer.json")?,
        &json("tokenizer_config.json")?,
    );
    let mut writer = writer.context("the folder does not hold SmolLM2")?;

    let source = WeightSource::open(folder)?;
    let config = source.check()?;
    for tensor in config.tensors() {
        let name = TENSOR_NAME_REPLACEMENTS
            .iter()
            .fold(tensor.name.clone(), |name, (from, to)| {
                name.replace(from, to)
            });
        let values = source.read_f32(&config, &tensor.name, &tensor.shape)?;
        let [rows, columns] = tensor.shape[..] else {
            writer = writer.f32s(&name, &tensor.shape, &values);
            continue;
        };
        let has_rope = name.contains("attn_q") || name.contains("attn_k");
        let mut bytes = Vec::new();
        for row in 0..rows {
            // For RoPE, the checkpoint rotates the halves of a head against each other; ggml rotates neighbours.
            let interleaved_row =
                row / HEAD_DIM * HEAD_DIM + row % 2 * HEAD_DIM / 2 + row % HEAD_DIM / 2;
            let start = columns * if has_rope { interleaved_row } else { row };
            gguf::quantize_q8_0(&values[start..][..columns], &mut bytes);
        }
        writer = writer.tensor(
            &name,
            &[columns as u64, rows as u64],
            GgmlType::Q8_0,
            &bytes,
        );
    }

    // Several clusters may convert the same model at once.
    let file = tempfile::NamedTempFile::new_in(target.with_file_name("."))?;
    std::fs::write(&file, writer.finish())?;
    durable::replace(file.path(), target)?;
    Ok(())
}

fn writer_with_metadata(
    config: &Value,
    tokenizer: &Value,
    tokenizer_config: &Value,
) -> Option<GgufWriter> {
    let mut writer = GgufWriter::default().key("general.architecture", "llama");
    for (from, to) in GGUF_METADATA_KEYS {
        writer = match from {
            "rope_theta" | "rms_norm_eps" => writer.key(to, config[from].as_f64()? as f32),
            _ => writer.key(to, config[from].as_u64()?),
        };
    }
    let mut tokens = Vec::from_iter(tokenizer["model"]["vocab"].as_object()?);
    tokens.sort_by_key(|(_, id)| id.as_u64());
    // The special tokens come first. Their type is 3.
    let special_count = tokenizer["added_tokens"].as_array()?.len();
    let types = (0..tokens.len()).map(|id| if id < special_count { 3 } else { 1 });
    let merges = tokenizer["model"]["merges"]
        .as_array()?
        .iter()
        .map(Value::as_str);
    Some(
        writer
            .key("tokenizer.ggml.model", "gpt2")
            .key("tokenizer.ggml.pre", "smollm")
            .key("tokenizer.ggml.add_bos_token", false)
            .key(
                "tokenizer.ggml.tokens",
                gguf::GgufValue::from_iter(tokens.iter().map(|(text, _)| text.as_str())),
            )
            .key(
                "tokenizer.ggml.token_type",
                gguf::GgufValue::from_iter(types),
            )
            .key(
                "tokenizer.ggml.merges",
                merges.collect::<Option<gguf::GgufValue>>()?,
            )
            .key(
                "tokenizer.chat_template",
                tokenizer_config["chat_template"].as_str()?,
            ),
    )
}
