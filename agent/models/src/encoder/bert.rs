//! BERT and XLM-RoBERTa, in which every token sees its whole input.
//!
//! Source: Devlin et al. 2019; the order of operations is that of transformers, `modeling_bert.py`.
//! Checked against `tests/golden/bert` and `tests/golden/xlm-roberta`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_common::wire::agent::ActivationPrecision;
use izar_formats::model::encoder::{EncoderConfig, EncoderKind};
use izar_formats::model::weights::WeightSource;
use izar_kernels::{DeviceOps, LayerNorm, Linear, startup, values};
use izar_text::PoolingMode;
use rayon::prelude::*;

use crate::biased_layers::{BertWhisperLayerLoader, mha_shape};
use crate::{Error, LAYER_PROGRESS_COUNTER, MAX_ENCODER_STEP_ROWS, ModelOptions};

pub struct BertModel {
    ops: DeviceOps,
    config: EncoderConfig,
    /// The tokens after this one have the second token type.
    separator: Option<TokenId>,
    /// `[vocabulary, hidden]`. All three tables stay on the host.
    word_embeddings: Vec<f32>,
    position_embeddings: Vec<f32>,
    token_type_embeddings: Vec<f32>,
    embedding_norm: LayerNorm,
    layers: Vec<BertLayer>,
    classifier: Option<CrossEncoderHead>,
}

/// The head of a cross-encoder.
struct CrossEncoderHead {
    host_ops: DeviceOps,
    pooler: Linear,
    output: Linear,
}

struct BertLayer {
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    attention_norm: LayerNorm,
    up: Linear,
    down: Linear,
    output_norm: LayerNorm,
}

impl BertModel {
    pub fn load(
        ops: DeviceOps,
        config: &EncoderConfig,
        pooling: PoolingMode,
        source: &WeightSource,
        options: &ModelOptions,
    ) -> Result<Self, Error> {
        let hidden_size = config.hidden_size;
        let rows = options.max_context.max(MAX_ENCODER_STEP_ROWS);
        ops.self_test_encoder(options.device, mha_shape(hidden_size, config.heads), rows)
            .map_err(Error::Device)?;

        let _step = startup::begin_reading_weights(options.device);
        let loader = BertWhisperLayerLoader {
            source,
            ops: &ops,
            prefix: "",
            format: options.weight_format,
            limits_rounding_loss: options.limits_rounding_loss,
            activation_terms: 1 + usize::from(options.activations == ActivationPrecision::Int16),
            hidden_size,
            norm_epsilon: config.norm_epsilon,
        };
        let table = |name: &str, rows| {
            loader.read_f32(
                &format!("embeddings.{name}_embeddings.weight"),
                &[rows, hidden_size],
            )
        };
        let classifier = || {
            let host_ops = DeviceOps::cpu(options.kernel_choice);
            let loader = BertWhisperLayerLoader {
                ops: &host_ops,
                ..loader
            };
            let [pooler, output] = config.kind.classifier_names();
            Ok::<_, Error>(CrossEncoderHead {
                pooler: loader.load_linear("", &[pooler], hidden_size, hidden_size)?,
                output: loader.load_linear("", &[output], 1, hidden_size)?,
                host_ops,
            })
        };
        Ok(Self {
            separator: match (pooling, &config.kind) {
                (PoolingMode::Score { separator }, EncoderKind::Bert) => Some(separator),
                _ => None,
            },
            word_embeddings: table("word", config.vocab_size)?,
            position_embeddings: table(
                "position",
                config.kind.first_position() + config.max_context,
            )?,
            token_type_embeddings: table("token_type", config.type_vocab_size)?,
            classifier: config.is_cross_encoder.then(classifier).transpose()?,
            embedding_norm: loader.load_norm("embeddings.LayerNorm")?,
            layers: (0..config.layers)
                .into_par_iter()
                .map(|index| BertLayer::load(&loader, index, config.intermediate_size))
                .collect::<Result<_, _>>()?,
            config: config.clone(),
            ops,
        })
    }

    /// Returns the last hidden states, `[tokens, hidden]`, perhaps followed by padding.
    pub fn hidden_states(
        &self,
        inputs: &[&[TokenId]],
        abort_flag: &AtomicBool,
    ) -> Option<Vec<f32>> {
        let lengths = Arc::new(inputs.iter().map(|input| input.len()).collect::<Vec<_>>());
        let attention_shape = mha_shape(self.config.hidden_size, self.config.heads);
        let ops = &self.ops;
        let mut x = ops.layer_norm(self.embed_tokens(inputs), &self.embedding_norm);
        for layer in &self.layers {
            if abort_flag.load(Relaxed) {
                return None;
            }
            LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
            let attn_output =
                ops.encoder_attention(attention_shape, layer.qkv.forward(x.clone()), &lengths);
            let attended = layer.output.forward_add_residual(attn_output, x);
            let attended = ops.layer_norm(attended, &layer.attention_norm);
            let activated = ops.gelu(layer.up.forward(attended.clone()));
            x = ops.layer_norm(
                layer.down.forward_add_residual(activated, attended),
                &layer.output_norm,
            );
        }
        Some(values(x))
    }

    /// Turns a pooled vector into its score, if the model is a cross-encoder.
    pub fn classify(&self, vector: Vec<f32>) -> Vec<f32> {
        let Some(CrossEncoderHead {
            host_ops,
            pooler,
            output,
        }) = &self.classifier
        else {
            return vector;
        };
        let mut pooled = pooler.forward_on_host(host_ops, &vector);
        pooled.iter_mut().for_each(|x| *x = x.tanh());
        output.forward_on_host(host_ops, &pooled)
    }

    /// Returns the embeddings of all tokens, `[tokens, hidden]`: the sums of word, position and token type.
    fn embed_tokens(&self, inputs: &[&[TokenId]]) -> Tensor<2> {
        let hidden = self.config.hidden_size;
        let rows = self
            .ops
            .padded_rows(inputs.iter().map(|input| input.len()).sum());
        let mut x = Vec::with_capacity(rows * hidden);
        for input in inputs {
            let mut token_type = &self.token_type_embeddings[..hidden];
            let mut next_position = self.config.kind.first_position();
            for token in *input {
                let position = match self.config.kind {
                    EncoderKind::XlmRoberta { pad_token } if pad_token == *token as usize => {
                        pad_token
                    }
                    _ => next_position,
                };
                next_position = next_position.max(position + 1);
                let word = &self.word_embeddings[*token as usize * hidden..][..hidden];
                let parts = word
                    .iter()
                    .zip(&self.position_embeddings[position * hidden..])
                    .zip(token_type);
                x.extend(parts.map(|((word, position), kind)| word + (position + kind)));
                if self.separator == Some(*token) {
                    token_type = &self.token_type_embeddings[hidden..][..hidden];
                }
            }
        }
        x.resize(rows * hidden, 0.0);
        self.ops.tensor(x, [rows, hidden])
    }
}

impl BertLayer {
    fn load(
        loader: &BertWhisperLayerLoader<'_>,
        index: usize,
        intermediate_size: usize,
    ) -> Result<Self, Error> {
        let name = |part: &str| format!("encoder.layer.{index}.{part}");
        let hidden = loader.hidden_size;
        let dense = |block: &str, outputs, inputs| {
            loader.load_linear(&name(block), &[".dense"], outputs, inputs)
        };
        Ok(Self {
            qkv: loader.load_linear(
                &name("attention.self."),
                &["query", "key", "value"],
                hidden,
                hidden,
            )?,
            output: dense("attention.output", hidden, hidden)?,
            attention_norm: loader.load_norm(&name("attention.output.LayerNorm"))?,
            up: dense("intermediate", intermediate_size, hidden)?,
            down: dense("output", hidden, intermediate_size)?,
            output_norm: loader.load_norm(&name("output.LayerNorm"))?,
        })
    }
}
