//! A dense language model as an encoder, such as Qwen3-Embedding and Qwen3-Reranker.
//!
//! No token follows an input, so each layer finishes it before the next begins, and all layers share one
//! cache. For 32,768 tokens of the 0.6B models, that takes 128 MiB instead of 3.5 GiB.
//! Checked against `tests/golden/qwen3-embedding` and `qwen3-reranker`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_formats::model::config::Config;
use izar_formats::model::encoder as shape;
use izar_formats::model::weights::Source;
use izar_kernels::self_test::Shapes;
use izar_kernels::{
    Cache, CacheFormat, Format, Grouped, HeadNorms, Linear, Mlp, Ops, Plan, Steps, TOKENS, startup,
    values,
};
use izar_text::Pooling;
use rayon::prelude::*;

use crate::attention::grouped;
use crate::layers::Loading;
use crate::{Batch, CHUNK, Error, LAYERS, Options, Wants, memory};

pub struct Causal {
    ops: Ops,
    config: Config,
    attention: Grouped,
    embedding: Linear,
    layers: Vec<Layer>,
    cache: Cache,
    blocks: usize,
    steps: Steps,
    /// The last norm, on the host.
    host: Ops,
    norm: Tensor<1>,
    /// `[hidden]`: a score is its product with the last token's state.
    head: Option<Vec<f32>>,
}

struct Layer {
    attention_norm: Tensor<1>,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    head_norms: Option<HeadNorms>,
    output: Linear,
    mlp_norm: Tensor<1>,
    mlp: Mlp,
}

/// At most [`CHUNK`] tokens on their way through the layers.
struct Piece {
    plan: Plan,
    tokens: usize,
    x: Tensor<2>,
}

impl Causal {
    pub fn load(
        ops: Ops,
        shape: &shape::Causal,
        pooling: Pooling,
        source: &Source,
        options: &Options,
    ) -> Result<Self, Error> {
        let shape::Causal {
            config,
            prefix,
            head,
        } = shape;
        let Config {
            hidden, vocabulary, ..
        } = *config;
        let context = options.max_context;
        // Short inputs fill only a part of their last block.
        let blocks = context.max(2 * CHUNK).div_ceil(TOKENS);
        let cache = if options.format == Format::F32 {
            CacheFormat::F32
        } else {
            options.cache
        };
        let shapes = Shapes {
            hidden,
            vocabulary,
            layers: config.layers.clone(),
            streams: None,
            format: options.format,
            cache,
            blocks,
            context,
            rows: CHUNK,
        };
        ops.self_test(options.device, &shapes)
            .map_err(Error::Device)?;

        let _step = startup::reading_weights(options.device);
        let loading = Loading {
            storage: izar_sizing::Storage::new(config, source, &memory::engine(options)),
            config,
            source,
            options,
            ops: ops.clone(),
            slots: 0,
            blocks,
            context,
        };
        let head = head
            .as_ref()
            .map(|head| loading.rows(&head.name, &head.shape));
        let attention = grouped(config, &config.layers[0]);
        let host = Ops::cpu(options.path);
        Ok(Self {
            head: head
                .transpose()?
                .map(|rows| direction(&rows, hidden, pooling)),
            embedding: loading.linear(
                options.format,
                &[(&format!("{prefix}embed_tokens"), vocabulary)],
                hidden,
                false,
            )?,
            layers: (0..config.layers.len())
                .into_par_iter()
                .map(|index| Layer::load(&loading, &format!("{prefix}layers.{index}")))
                .collect::<Result<_, _>>()?,
            norm: host.tensor(
                loading.rows(&format!("{prefix}norm.weight"), &[hidden])?,
                [hidden],
            ),
            cache: ops.grouped_cache(attention, cache, blocks),
            steps: Steps::new(&ops, None, None),
            config: config.clone(),
            attention,
            blocks,
            host,
            ops,
        })
    }

    /// Returns the last hidden states, `[tokens, hidden]`.
    pub fn states(&mut self, mut inputs: &[&[Token]], stop: &AtomicBool) -> Option<Vec<f32>> {
        let Config {
            hidden,
            norm_epsilon: epsilon,
            ..
        } = self.config;
        let mut states = Vec::new();
        while !inputs.is_empty() {
            let batches = self.fill_cache(&mut inputs);
            let mut pieces: Vec<_> = batches.iter().map(|batch| self.begin(batch)).collect();
            let ops = &self.ops;
            for layer in &self.layers {
                for Piece { plan, x, .. } in &mut pieces {
                    if stop.load(Relaxed) {
                        return None;
                    }
                    LAYERS.fetch_add(1, Relaxed);
                    let qkv =
                        layer
                            .qkv
                            .forward(ops.normed(x.clone(), &layer.attention_norm, epsilon));
                    let mixed = ops.attend(
                        self.attention,
                        layer.head_norms.as_ref(),
                        qkv,
                        &mut self.cache,
                        plan,
                    );
                    let attended = layer.output.forward_onto(mixed, x.clone());
                    let normed = ops.normed(attended.clone(), &layer.mlp_norm, epsilon);
                    *x = layer.mlp.forward_onto(ops, normed, attended);
                }
            }
            for Piece { tokens, x, .. } in pieces {
                let mut x = values(x);
                x.truncate(tokens * hidden);
                let x = self.host.tensor(x, [tokens, hidden]);
                states.extend(values(self.host.rms_norm(x, &self.norm, epsilon)));
            }
        }
        Some(states)
    }

    /// Turns a pooled vector into its score, if the model is a cross-encoder.
    pub fn classify(&self, vector: Vec<f32>) -> Vec<f32> {
        match &self.head {
            Some(head) => vec![head.iter().zip(vector).map(|(weight, x)| weight * x).sum()],
            None => vector,
        }
    }

    /// Takes as many of the `inputs` as the cache holds, clears their blocks, and cuts them into chunks.
    fn fill_cache(&mut self, inputs: &mut &[&[Token]]) -> Vec<Batch> {
        let mut batches: Vec<Batch> = Vec::new();
        let mut used = 0;
        while let [input, rest @ ..] = *inputs {
            let end = used + input.len().div_ceil(TOKENS) as u32;
            if end as usize > self.blocks {
                assert!(used > 0, "an input fits the context");
                break;
            }
            let blocks = Vec::from_iter(used..end);
            for (index, chunk) in input.chunks(CHUNK).enumerate() {
                let mut batch = batches
                    .pop_if(|last| last.tokens.len() + chunk.len() <= CHUNK)
                    .unwrap_or_default();
                batch.push(index * CHUNK, chunk, Wants::All, &blocks);
                batches.push(batch);
            }
            used = end;
            *inputs = rest;
        }
        self.cache.clear(&Vec::from_iter(0..used));
        batches
    }

    fn begin(&mut self, batch: &Batch) -> Piece {
        let Self {
            ops,
            config,
            embedding,
            steps,
            ..
        } = self;
        let mut plan = ops.plan(
            batch.spans(),
            &config.rope_frequencies(),
            config.rope_magnitude(),
        );
        let x = steps.run(&plan.clone(), &batch.tokens, false, &mut |on_device| {
            plan = on_device.clone();
            Some(embedding.embed_tokens(
                ops,
                &batch.tokens,
                Some(on_device),
                &(0..config.vocabulary),
            ))
        });
        Piece {
            plan,
            tokens: batch.tokens.len(),
            x: x.expect("the step has a result"),
        }
    }
}

impl Layer {
    fn load(loading: &Loading<'_>, name: &str) -> Result<Self, Error> {
        let Config {
            hidden,
            norm_epsilon: epsilon,
            ..
        } = *loading.config;
        let spec = &loading.config.layers[0];
        let format = loading.options.format;
        let [q, k, v, o] = ["q", "k", "v", "o"].map(|part| format!("{name}.self_attn.{part}_proj"));
        let [width, kv_width] = [spec.heads, spec.kv_heads()].map(|heads| heads * spec.head_dim());
        let head_norm = |part| {
            loading
                .rows(
                    &format!("{name}.self_attn.{part}_norm.weight"),
                    &[spec.head_dim()],
                )
                .map(Arc::new)
        };
        Ok(Self {
            attention_norm: loading.vector(&format!("{name}.input_layernorm.weight"), hidden)?,
            qkv: loading.linear(
                format,
                &[(&q, width), (&k, kv_width), (&v, kv_width)],
                hidden,
                spec.qkv_bias,
            )?,
            head_norms: match spec.qk_norm {
                true => Some(HeadNorms {
                    q: head_norm("q")?,
                    k: head_norm("k")?,
                    epsilon,
                }),
                false => None,
            },
            output: loading.linear(format, &[(&o, hidden)], width, false)?,
            mlp_norm: loading.vector(&format!("{name}.post_attention_layernorm.weight"), hidden)?,
            mlp: loading.dense(&format!("{name}.mlp"), spec.intermediate(), None)?,
        })
    }
}

/// Reduces a head, `[rows, hidden]`, to the weights of the score.
fn direction(head: &[f32], hidden: usize, pooling: Pooling) -> Vec<f32> {
    let row = |token: Token| &head[token as usize * hidden..][..hidden];
    match pooling {
        Pooling::Verdict { yes, no: Some(no) } => row(yes)
            .iter()
            .zip(row(no))
            .map(|(yes, no)| yes - no)
            .collect(),
        Pooling::Verdict { yes, no: None } => row(yes).to_vec(),
        _ => row(0).to_vec(),
    }
}
