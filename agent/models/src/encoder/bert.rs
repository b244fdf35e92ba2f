//! BERT and XLM-RoBERTa, in which every token sees its whole input.
//!
//! Source: Devlin et al. 2019; the order of operations is that of transformers, `modeling_bert.py`.
//! Checked against `tests/golden/bert` and `tests/golden/xlm-roberta`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_common::wire::agent::Activations;
use izar_formats::model::encoder::{Encoder, Kind};
use izar_formats::model::weights::Source;
use izar_kernels::{LayerNorm, Linear, Ops, startup, values};
use izar_text::Pooling;
use rayon::prelude::*;

use crate::biased::{Reader, attention};
use crate::{CHUNK, Error, LAYERS, Options};

pub struct Bert {
    ops: Ops,
    shape: Encoder,
    /// The tokens after this one have the second type.
    separator: Option<Token>,
    /// `[vocabulary, hidden]`. All three tables stay on the host.
    words: Vec<f32>,
    positions: Vec<f32>,
    types: Vec<f32>,
    norm: LayerNorm,
    layers: Vec<Layer>,
    classifier: Option<Classifier>,
}

/// The head of a cross-encoder.
struct Classifier {
    host: Ops,
    pooler: Linear,
    output: Linear,
}

struct Layer {
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    attention_norm: LayerNorm,
    up: Linear,
    down: Linear,
    norm: LayerNorm,
}

impl Bert {
    pub fn load(
        ops: Ops,
        shape: &Encoder,
        pooling: Pooling,
        source: &Source,
        options: &Options,
    ) -> Result<Self, Error> {
        let hidden = shape.hidden;
        let rows = options.max_context.max(CHUNK);
        ops.self_test_encoder(options.device, attention(hidden, shape.heads), rows)
            .map_err(Error::Device)?;

        let _step = startup::reading_weights(options.device);
        let reader = Reader {
            source,
            ops: &ops,
            prefix: "",
            format: options.format,
            terms: 1 + usize::from(options.activations == Activations::Int16),
            hidden,
            epsilon: shape.norm_epsilon,
        };
        let table = |name: &str, rows| {
            reader.read(
                &format!("embeddings.{name}_embeddings.weight"),
                &[rows, hidden],
            )
        };
        let classifier = || {
            let host = Ops::cpu(options.path);
            let reader = Reader {
                ops: &host,
                ..reader
            };
            let [pooler, output] = shape.kind.classifier();
            Ok::<_, Error>(Classifier {
                pooler: reader.linear("", &[pooler], hidden, hidden)?,
                output: reader.linear("", &[output], 1, hidden)?,
                host,
            })
        };
        Ok(Self {
            separator: match (pooling, &shape.kind) {
                (Pooling::Score { separator }, Kind::Bert) => Some(separator),
                _ => None,
            },
            words: table("word", shape.vocabulary)?,
            positions: table("position", shape.kind.first_position() + shape.context)?,
            types: table("token_type", shape.types)?,
            classifier: shape.is_cross.then(classifier).transpose()?,
            norm: reader.norm("embeddings.LayerNorm")?,
            layers: (0..shape.layers)
                .into_par_iter()
                .map(|index| Layer::load(&reader, index, shape.intermediate))
                .collect::<Result<_, _>>()?,
            shape: shape.clone(),
            ops,
        })
    }

    /// Returns the last hidden states, `[tokens, hidden]`, perhaps followed by padding.
    pub fn states(&self, inputs: &[&[Token]], stop: &AtomicBool) -> Option<Vec<f32>> {
        let lengths = Arc::new(inputs.iter().map(|input| input.len()).collect::<Vec<_>>());
        let attention = attention(self.shape.hidden, self.shape.heads);
        let ops = &self.ops;
        let mut x = ops.layer_norm(self.look_up(inputs), &self.norm);
        for layer in &self.layers {
            if stop.load(Relaxed) {
                return None;
            }
            LAYERS.fetch_add(1, Relaxed);
            let mixed = ops.encode(attention, layer.qkv.forward(x.clone()), &lengths);
            let attended = layer.output.forward_onto(mixed, x);
            let attended = ops.layer_norm(attended, &layer.attention_norm);
            let inner = ops.gelu(layer.up.forward(attended.clone()));
            x = ops.layer_norm(layer.down.forward_onto(inner, attended), &layer.norm);
        }
        Some(values(x))
    }

    /// Turns a pooled vector into its score, if the model is a cross-encoder.
    pub fn classify(&self, vector: Vec<f32>) -> Vec<f32> {
        let Some(Classifier {
            host,
            pooler,
            output,
        }) = &self.classifier
        else {
            return vector;
        };
        let mut pooled = pooler.apply(host, &vector);
        pooled.iter_mut().for_each(|x| *x = x.tanh());
        output.apply(host, &pooled)
    }

    /// Returns the vectors of all tokens, `[tokens, hidden]`.
    fn look_up(&self, inputs: &[&[Token]]) -> Tensor<2> {
        let hidden = self.shape.hidden;
        let rows = self
            .ops
            .padded(inputs.iter().map(|input| input.len()).sum());
        let mut x = Vec::with_capacity(rows * hidden);
        for input in inputs {
            let mut token_type = &self.types[..hidden];
            let mut next = self.shape.kind.first_position();
            for token in *input {
                let position = match self.shape.kind {
                    Kind::XlmRoberta { pad } if pad == *token as usize => pad,
                    _ => next,
                };
                next = next.max(position + 1);
                let word = &self.words[*token as usize * hidden..][..hidden];
                let parts = word
                    .iter()
                    .zip(&self.positions[position * hidden..])
                    .zip(token_type);
                x.extend(parts.map(|((word, position), kind)| word + (position + kind)));
                if self.separator == Some(*token) {
                    token_type = &self.types[hidden..][..hidden];
                }
            }
        }
        x.resize(rows * hidden, 0.0);
        self.ops.tensor(x, [rows, hidden])
    }
}

impl Layer {
    fn load(reader: &Reader<'_>, index: usize, intermediate: usize) -> Result<Self, Error> {
        let name = |part: &str| format!("encoder.layer.{index}.{part}");
        let hidden = reader.hidden;
        let dense = |block: &str, outputs, inputs| {
            reader.linear(&name(block), &[".dense"], outputs, inputs)
        };
        Ok(Self {
            qkv: reader.linear(
                &name("attention.self."),
                &["query", "key", "value"],
                hidden,
                hidden,
            )?,
            output: dense("attention.output", hidden, hidden)?,
            attention_norm: reader.norm(&name("attention.output.LayerNorm"))?,
            up: dense("intermediate", intermediate, hidden)?,
            down: dense("output", hidden, intermediate)?,
            norm: reader.norm(&name("output.LayerNorm"))?,
        })
    }
}
