//! A checkpoint gives the same results as the GGUF file that ggml's converter would create from it.

use std::path::Path;

use izar_common::chat::TokenId;
use izar_formats::gguf::{GgufValue, GgufWriter};
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::gguf;
use izar_formats::model::weights::WeightSource;
use izar_kernels::{KvCacheFormat, PackedWeightFormat};
use izar_models::{ForwardBatch, LogitsSelection, ModelOptions};

fn metadata(config: &DecoderConfig) -> GgufWriter {
    GgufWriter::default()
        .key("general.architecture", "llama")
        .key("llama.context_length", config.max_context)
        .key("llama.block_count", config.layers.len())
        .key("llama.embedding_length", config.hidden_size)
        .key(
            "llama.feed_forward_length",
            config.layers[0].intermediate_size(),
        )
        .key("llama.attention.head_count", config.layers[0].heads)
        .key("llama.attention.head_count_kv", config.layers[0].kv_heads())
        .key("llama.rope.dimension_count", config.layers[0].head_dim())
        .key(
            "llama.attention.layer_norm_rms_epsilon",
            config.norm_epsilon,
        )
        .key("llama.rope.freq_base", config.rope_theta)
        .key(
            "tokenizer.ggml.tokens",
            (0..config.vocab_size)
                .map(|i| GgufValue::String(format!("t{i}")))
                .collect::<GgufValue>(),
        )
}

/// Interleaves the halves of each head in query and key rows, as ggml's converter does.
fn interleave(rows: &[f32], heads: usize, columns: usize) -> Vec<f32> {
    let head_dim = rows.len() / columns / heads;
    let mut out = Vec::new();
    for head in rows.chunks_exact(head_dim * columns) {
        for pair in 0..head_dim / 2 {
            for row in [pair, pair + head_dim / 2] {
                out.extend_from_slice(&head[row * columns..(row + 1) * columns]);
            }
        }
    }
    out
}

fn names(config: &DecoderConfig) -> Vec<(String, Vec<usize>)> {
    let hidden = config.hidden_size;
    let wide = config.layers[0].intermediate_size();
    let q = config.layers[0].heads * config.layers[0].head_dim();
    let kv = config.layers[0].kv_heads() * config.layers[0].head_dim();
    let mut all = vec![
        (
            "model.embed_tokens".to_owned(),
            vec![config.vocab_size, hidden],
        ),
        ("model.norm".to_owned(), vec![hidden]),
        ("lm_head".to_owned(), vec![config.vocab_size, hidden]),
    ];
    for layer in 0..config.layers.len() {
        for (part, shape) in [
            ("input_layernorm", vec![hidden]),
            ("post_attention_layernorm", vec![hidden]),
            ("self_attn.q_proj", vec![q, hidden]),
            ("self_attn.k_proj", vec![kv, hidden]),
            ("self_attn.v_proj", vec![kv, hidden]),
            ("self_attn.o_proj", vec![hidden, q]),
            ("mlp.gate_proj", vec![wide, hidden]),
            ("mlp.up_proj", vec![wide, hidden]),
            ("mlp.down_proj", vec![hidden, wide]),
        ] {
            all.push((format!("model.layers.{layer}.{part}"), shape));
        }
    }
    all.into_iter()
        .map(|(name, shape)| (format!("{name}.weight"), shape))
        .collect()
}

/// Converts a llama checkpoint.
fn convert(source: &WeightSource, config: &DecoderConfig) -> GgufWriter {
    let mut writer = metadata(config);
    for (name, shape) in names(config) {
        let rows = source.read_f32(config, &name, &shape).unwrap();
        let rows = match &name {
            n if n.contains("q_proj") => {
                interleave(&rows, config.layers[0].heads, config.hidden_size)
            }
            n if n.contains("k_proj") => {
                interleave(&rows, config.layers[0].kv_heads(), config.hidden_size)
            }
            _ => rows,
        };
        writer = writer.f32s(&gguf::locate(&name).unwrap().name, &shape, &rows);
    }
    writer
}

fn logits(config: &DecoderConfig, source: &WeightSource, prompt: &[TokenId]) -> Vec<f32> {
    let options = ModelOptions {
        weight_format: PackedWeightFormat::F32,
        kv_cache_format: KvCacheFormat::F32,
        kv_cache_bytes: 1 << 24,
        ..ModelOptions::default()
    };
    let mut model = izar_models::build(config, source, &options).unwrap().model;
    let mut batch = ForwardBatch::default();
    batch.push(0, prompt, LogitsSelection::Last, &[0, 1, 2, 3]);
    model.forward(&batch).rows().next().unwrap().to_vec()
}

#[test]
fn a_converted_checkpoint_gives_the_same_logits() {
    let folder = Path::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/golden/llama"
    ));
    let checkpoint = WeightSource::open(folder).unwrap();
    let config = checkpoint.config().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("llama.gguf");
    std::fs::write(&path, convert(&checkpoint, &config).finish()).unwrap();
    let converted = WeightSource::open(&path).unwrap();
    assert_eq!(converted.config().unwrap(), config);
    let prompt = [413, 5, 77, 500, 2, 3, 4];
    assert_eq!(
        logits(&config, &converted, &prompt),
        logits(&config, &checkpoint, &prompt)
    );
}

/// The files are from llama.cpp's converter (`tests/golden/ggml/convert.py`), which dequantizes FP8 with
/// PyTorch and repacks FP4.
#[test]
fn quantized_deepseek_checkpoints_give_the_same_logits_as_their_converted_twins() {
    let golden = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden"));
    let prompt: Vec<TokenId> = (0..60).map(|at| at * 37 % 461).collect();
    for name in ["deepseek-v3.2-fp8", "deepseek-v4-fp4", "deepseek-v4.1-fp4"] {
        let [original, twin] = [name.to_owned(), format!("ggml/{name}.gguf")].map(|path| {
            let source = WeightSource::open(&golden.join(path)).unwrap();
            let config = source.check().unwrap();
            (logits(&config, &source, &prompt), config)
        });
        assert_eq!(original.1, twin.1);
        assert_eq!(original.0, twin.0, "{name}");
    }
}
