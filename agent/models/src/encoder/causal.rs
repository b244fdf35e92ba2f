//! A dense language model as an encoder, such as Qwen3-Embedding and Qwen3-Reranker.
//!
//! No token follows an input, so each layer finishes it before the next begins, and all layers share one KV cache. For
//! 32,768 tokens of the 0.6B models, that takes 128 MiB instead of 3.5 GiB. Checked against
//! `tests/golden/qwen3-embedding` and `qwen3-reranker`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::encoder::CausalLmEncoderConfig;
use izar_formats::model::weights::WeightSource;
use izar_kernels::self_test::SelfTestShapes;
use izar_kernels::{
    AttentionMetadata, BLOCK_TOKENS, DeviceOps, DeviceStepRunner, GatedMlp, GqaShape, KvCache,
    KvCacheFormat, Linear, PackedWeightFormat, QkNorms, startup, values,
};
use izar_text::PoolingMode;
use rayon::prelude::*;

use crate::attention::gqa_shape;
use crate::layers::LayerLoader;
use crate::{
    Error, ForwardBatch, LAYER_PROGRESS_COUNTER, LogitsSelection, MAX_ENCODER_STEP_ROWS,
    ModelOptions, memory,
};

pub struct CausalLmEncoder {
    ops: DeviceOps,
    config: DecoderConfig,
    attention_shape: GqaShape,
    embedding: Linear,
    layers: Vec<CausalLmEncoderLayer>,
    kv_cache: KvCache,
    kv_blocks: usize,
    step_runner: DeviceStepRunner,
    /// The final norm runs on the host.
    host_ops: DeviceOps,
    final_norm: Tensor<1>,
    /// `[hidden]`: a score is the dot product of these weights and the last token's hidden state.
    score_weights: Option<Vec<f32>>,
}

struct CausalLmEncoderLayer {
    attention_norm: Tensor<1>,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    qk_norms: Option<QkNorms>,
    output: Linear,
    mlp_norm: Tensor<1>,
    mlp: GatedMlp,
}

/// The hidden states of at most [`MAX_ENCODER_STEP_ROWS`] tokens on their way through the layers.
struct ChunkHiddenStates {
    metadata: AttentionMetadata,
    tokens: usize,
    x: Tensor<2>,
}

impl CausalLmEncoder {
    pub fn load(
        ops: DeviceOps,
        encoder_config: &CausalLmEncoderConfig,
        pooling: PoolingMode,
        source: &WeightSource,
        options: &ModelOptions,
    ) -> Result<Self, Error> {
        let CausalLmEncoderConfig {
            config,
            prefix,
            head,
        } = encoder_config;
        let DecoderConfig {
            hidden_size,
            vocab_size,
            ..
        } = *config;
        let max_context = options.max_context;
        // Short inputs fill only a part of their last block.
        let kv_blocks = max_context
            .max(2 * MAX_ENCODER_STEP_ROWS)
            .div_ceil(BLOCK_TOKENS);
        let cache_format = if options.weight_format == PackedWeightFormat::F32 {
            KvCacheFormat::F32
        } else {
            options.kv_cache_format
        };
        let shapes = SelfTestShapes {
            hidden_size,
            vocab_size,
            layers: config.layers.clone(),
            streams: None,
            weight_format: options.weight_format,
            cache_format,
            kv_blocks,
            max_context,
            max_rows: MAX_ENCODER_STEP_ROWS,
        };
        ops.self_test(options.device, &shapes)
            .map_err(Error::Device)?;

        let _step = startup::begin_reading_weights(options.device);
        let loader = LayerLoader {
            storage: izar_sizing::WeightStoragePolicy::new(
                config,
                source,
                &memory::engine_options(options),
            ),
            config,
            source,
            options,
            ops: ops.clone(),
            deferred: None,
            state_slots: 0,
            kv_blocks,
            max_context,
        };
        let head = head
            .as_ref()
            .map(|head| loader.read_f32(&head.name, &head.shape));
        let attention_shape = gqa_shape(config, &config.layers[0]);
        let host_ops = DeviceOps::cpu(options.kernel_choice);
        Ok(Self {
            score_weights: head
                .transpose()?
                .map(|rows| score_weights_of(&rows, hidden_size, pooling)),
            embedding: loader.load_linear(
                options.weight_format,
                &[(&format!("{prefix}embed_tokens"), vocab_size)],
                hidden_size,
                false,
            )?,
            layers: (0..config.layers.len())
                .into_par_iter()
                .map(|index| {
                    CausalLmEncoderLayer::load(&loader, &format!("{prefix}layers.{index}"))
                })
                .collect::<Result<_, _>>()?,
            final_norm: host_ops.tensor(
                loader.read_f32(&format!("{prefix}norm.weight"), &[hidden_size])?,
                [hidden_size],
            ),
            kv_cache: ops.new_gqa_cache(attention_shape, cache_format, kv_blocks),
            step_runner: DeviceStepRunner::new(&ops, None, None),
            config: config.clone(),
            attention_shape,
            kv_blocks,
            host_ops,
            ops,
        })
    }

    /// Returns the last hidden states, `[tokens, hidden]`.
    pub fn hidden_states(
        &mut self,
        mut inputs: &[&[TokenId]],
        abort_flag: &AtomicBool,
    ) -> Option<Vec<f32>> {
        let DecoderConfig {
            hidden_size,
            norm_epsilon: epsilon,
            ..
        } = self.config;
        let mut hidden_states = Vec::new();
        while !inputs.is_empty() {
            let batches = self.take_batches(&mut inputs);
            let mut chunks: Vec<_> = batches
                .iter()
                .map(|batch| self.embed_batch(batch))
                .collect();
            let ops = &self.ops;
            for layer in &self.layers {
                for ChunkHiddenStates { metadata, x, .. } in &mut chunks {
                    if abort_flag.load(Relaxed) {
                        return None;
                    }
                    LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
                    let qkv = layer.qkv.forward(ops.normed_input(
                        x.clone(),
                        &layer.attention_norm,
                        epsilon,
                    ));
                    let attn_output = ops.attend_gqa(
                        self.attention_shape,
                        layer.qk_norms.as_ref(),
                        qkv,
                        &mut self.kv_cache,
                        metadata,
                    );
                    let attended = layer.output.forward_add_residual(attn_output, x.clone());
                    let normed = ops.normed_input(attended.clone(), &layer.mlp_norm, epsilon);
                    *x = layer.mlp.forward_add_residual(ops, normed, attended);
                }
            }
            for ChunkHiddenStates { tokens, x, .. } in chunks {
                let mut x = values(x);
                x.truncate(tokens * hidden_size);
                let x = self.host_ops.tensor(x, [tokens, hidden_size]);
                hidden_states.extend(values(self.host_ops.rms_norm(x, &self.final_norm, epsilon)));
            }
        }
        Some(hidden_states)
    }

    /// Turns a pooled vector into its score, if the model is a cross-encoder.
    pub fn classify(&self, vector: Vec<f32>) -> Vec<f32> {
        match &self.score_weights {
            Some(head) => vec![head.iter().zip(vector).map(|(weight, x)| weight * x).sum()],
            None => vector,
        }
    }

    /// Takes as many of the `inputs` as the KV cache holds, clears their blocks, and cuts them into chunks.
    fn take_batches(&mut self, inputs: &mut &[&[TokenId]]) -> Vec<ForwardBatch> {
        let mut batches: Vec<ForwardBatch> = Vec::new();
        let mut used_blocks = 0;
        while let [input, rest @ ..] = *inputs {
            let end = used_blocks + input.len().div_ceil(BLOCK_TOKENS) as u32;
            if end as usize > self.kv_blocks {
                assert!(used_blocks > 0, "an input fits the context");
                break;
            }
            let block_table = Vec::from_iter(used_blocks..end);
            for (index, chunk) in input.chunks(MAX_ENCODER_STEP_ROWS).enumerate() {
                let mut batch = batches
                    .pop_if(|last| last.tokens.len() + chunk.len() <= MAX_ENCODER_STEP_ROWS)
                    .unwrap_or_default();
                batch.push(
                    index * MAX_ENCODER_STEP_ROWS,
                    chunk,
                    LogitsSelection::All,
                    &block_table,
                );
                batches.push(batch);
            }
            used_blocks = end;
            *inputs = rest;
        }
        self.kv_cache.clear_blocks(&Vec::from_iter(0..used_blocks));
        batches
    }

    fn embed_batch(&mut self, batch: &ForwardBatch) -> ChunkHiddenStates {
        let Self {
            ops,
            config,
            embedding,
            step_runner,
            ..
        } = self;
        let mut metadata = ops.attention_metadata(
            batch.spans(),
            &config.rope_frequencies(),
            config.rope_attention_factor(),
        );
        let x = step_runner.run(&metadata.clone(), &batch.tokens, false, &mut |on_device| {
            metadata = on_device.clone();
            Some(embedding.embed_tokens(
                ops,
                &batch.tokens,
                Some(on_device),
                &(0..config.vocab_size),
            ))
        });
        ChunkHiddenStates {
            metadata,
            tokens: batch.tokens.len(),
            x: x.expect("the step has a result"),
        }
    }
}

impl CausalLmEncoderLayer {
    fn load(loader: &LayerLoader<'_>, name: &str) -> Result<Self, Error> {
        let DecoderConfig {
            hidden_size,
            norm_epsilon: epsilon,
            ..
        } = *loader.config;
        let spec = &loader.config.layers[0];
        let format = loader.options.weight_format;
        let [q, k, v, o] = ["q", "k", "v", "o"].map(|part| format!("{name}.self_attn.{part}_proj"));
        let [q_dim, kv_dim] = [spec.heads, spec.kv_heads()].map(|heads| heads * spec.head_dim());
        let head_norm = |part| {
            loader
                .read_f32(
                    &format!("{name}.self_attn.{part}_norm.weight"),
                    &[spec.head_dim()],
                )
                .map(Arc::new)
        };
        Ok(Self {
            attention_norm: loader
                .load_vector(&format!("{name}.input_layernorm.weight"), hidden_size)?,
            qkv: loader.load_linear(
                format,
                &[(&q, q_dim), (&k, kv_dim), (&v, kv_dim)],
                hidden_size,
                spec.qkv_bias,
            )?,
            qk_norms: if spec.qk_norm {
                Some(QkNorms {
                    q: head_norm("q")?,
                    k: head_norm("k")?,
                    epsilon,
                })
            } else {
                None
            },
            output: loader.load_linear(format, &[(&o, hidden_size)], q_dim, false)?,
            mlp_norm: loader.load_vector(
                &format!("{name}.post_attention_layernorm.weight"),
                hidden_size,
            )?,
            mlp: loader.load_dense_mlp(&format!("{name}.mlp"), spec.intermediate_size(), None)?,
        })
    }
}

/// Reduces an LM head or a classifier, `[rows, hidden]`, to the weights of the score.
fn score_weights_of(head: &[f32], hidden: usize, pooling: PoolingMode) -> Vec<f32> {
    let row = |token: TokenId| &head[token as usize * hidden..][..hidden];
    match pooling {
        PoolingMode::Verdict { yes, no: Some(no) } => row(yes)
            .iter()
            .zip(row(no))
            .map(|(yes, no)| yes - no)
            .collect(),
        PoolingMode::Verdict { yes, no: None } => row(yes).to_vec(),
        _ => row(0).to_vec(),
    }
}
