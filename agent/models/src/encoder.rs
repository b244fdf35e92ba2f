//! Encoders, which make embeddings: every input is computed whole, and its tokens' vectors become one. A
//! cross-encoder turns that vector into a score.
//!
//! The inputs of a step follow each other without padding. All their tokens pass through the linear
//! layers together, and attention treats each input alone, so a vector depends only on its own
//! input. Pooling and scoring take one row for each input, and run on the host.

mod bert;
mod causal;

use std::sync::atomic::AtomicBool;

use izar_common::chat::Token;
use izar_common::wire::agent::{Activations, Device};
use izar_formats::model::encoder::{self as shape, Kind};
use izar_formats::model::weights::Source;
use izar_kernels::Format;
use izar_text::{Embedding, Pooling};

use super::{CHUNK, Error, Options, memory, warm_up};
use bert::Bert;
use causal::Causal;

/// A loaded encoder.
pub struct Encoder {
    network: Network,
    embedding: Embedding,
    hidden: usize,
}

enum Network {
    Bert(Box<Bert>),
    Causal(Box<Causal>),
}

impl Encoder {
    /// Reads the weights, and computes a few inputs, so that no request pays for what is set up at first use.
    pub fn load(
        shape: shape::Encoder,
        embedding: Embedding,
        source: &Source,
        options: &Options,
    ) -> Result<Self, Error> {
        let mut options = options.clone();
        if (options.activations, options.format) == (Activations::Auto, Format::Int8) {
            options.activations = Activations::Int16;
        }
        options.max_context = match options.max_context {
            0 => shape.context,
            asked => asked.min(shape.context),
        };
        let ops = options.open()?;
        if ops.has_card() && options.format == Format::Int16 {
            // A card would use f16 instead, in which the activations of a model in bf16 can overflow.
            options.format = Format::F16;
            options.is_native = true;
        }
        // About three times the longest input's hidden states are alive at once.
        memory::check_fixed(
            &options,
            &shape.tensors(),
            3 * 4 * options.max_context * shape.hidden,
        )?;
        let pooling = embedding.pooling;
        let network = match &shape.kind {
            Kind::Causal(causal) => {
                Network::Causal(Causal::load(ops, causal, pooling, source, &options)?.into())
            }
            _ => Network::Bert(Bert::load(ops, &shape, pooling, source, &options)?.into()),
        };

        let mut encoder = Self {
            network,
            embedding,
            hidden: shape.hidden,
        };
        let mut sizes = match options.device {
            Device::Cpu | Device::Wgpu => vec![2],
            Device::Cuda(_) | Device::AnyCuda => vec![2, 4, 8, 32, 128, CHUNK],
        };
        sizes.retain(|rows| *rows <= options.max_context);
        // With weights in f32, an encoder keeps its keys in f32 too.
        let remedy = warm_up::remedy(&options, None);
        for rows in sizes {
            let action = format!("warming up with a step of size {rows}");
            warm_up::once(options.device, remedy, &action, || {
                encoder.embed(&[&vec![0; rows]]).concat()
            })?;
        }
        Ok(encoder)
    }

    /// Returns the vector of each input. Inputs have 1 to `context` tokens, all of the vocabulary.
    pub fn embed(&mut self, inputs: &[&[Token]]) -> Vec<Vec<f32>> {
        self.embed_unless(inputs, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    /// Like `embed`, but returns `None` soon after `stop` is set.
    pub fn embed_unless(
        &mut self,
        inputs: &[&[Token]],
        stop: &AtomicBool,
    ) -> Option<Vec<Vec<f32>>> {
        let states = match &mut self.network {
            Network::Bert(bert) => bert.states(inputs, stop)?,
            Network::Causal(causal) => causal.states(inputs, stop)?,
        };
        let mut rest = &states[..];
        let one = |input: &&[Token]| {
            let rows = rest.split_off(..input.len() * self.hidden);
            let vector = self.pool(rows.expect("each token has a state"));
            match &self.network {
                Network::Bert(bert) => bert.classify(vector),
                Network::Causal(causal) => causal.classify(vector),
            }
        };
        Some(inputs.iter().map(one).collect())
    }

    /// Makes one vector of those of an input's tokens, `[tokens, hidden]`.
    fn pool(&self, rows: &[f32]) -> Vec<f32> {
        let hidden = self.hidden;
        let mut vector = match self.embedding.pooling {
            Pooling::Mean | Pooling::First | Pooling::Score { .. } => rows[..hidden].to_vec(),
            Pooling::Last | Pooling::LastScore | Pooling::Verdict { .. } => {
                rows[rows.len() - hidden..].to_vec()
            }
        };
        if self.embedding.pooling == Pooling::Mean {
            for row in rows[hidden..].chunks_exact(hidden) {
                vector.iter_mut().zip(row).for_each(|(sum, x)| *sum += x);
            }
            let count = (rows.len() / hidden) as f32;
            vector.iter_mut().for_each(|x| *x /= count);
        }
        if self.embedding.normalized {
            let length = vector.iter().map(|x| x * x).sum::<f32>().sqrt();
            // As in PyTorch, so that a vector of zeros stays one.
            let length = length.max(1e-12);
            vector.iter_mut().for_each(|x| *x /= length);
        }
        vector
    }
}
