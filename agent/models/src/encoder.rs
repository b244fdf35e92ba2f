//! Text encoders, which make embeddings: every input is computed whole, and its tokens' hidden states are pooled into
//! one vector. A cross-encoder turns that vector into a score.
//!
//! The inputs of a step follow each other without padding. All their tokens pass through the linear
//! layers together, and attention treats each input alone, so a vector depends only on its own
//! input. Pooling and scoring take one row for each input, and run on the host.

mod bert;
mod causal;

use std::sync::atomic::AtomicBool;

use izar_common::chat::TokenId;
use izar_common::wire::agent::{ActivationPrecision, ComputeDevice};
use izar_formats::model::encoder::{EncoderConfig, EncoderKind};
use izar_formats::model::weights::WeightSource;
use izar_kernels::PackedWeightFormat;
use izar_text::{EmbeddingConfig, PoolingMode};

use super::{Error, MAX_ENCODER_STEP_ROWS, ModelOptions, memory, warm_up};
use bert::BertModel;
use causal::CausalLmEncoder;

/// A loaded embedding model or reranker.
pub struct TextEncoder {
    backbone: EncoderBackbone,
    embedding_config: EmbeddingConfig,
    hidden_size: usize,
}

enum EncoderBackbone {
    Bert(Box<BertModel>),
    Causal(Box<CausalLmEncoder>),
}

impl TextEncoder {
    /// Reads the weights, and computes a few inputs, so that no request pays for what is set up at first use.
    pub fn load(
        config: EncoderConfig,
        embedding_config: EmbeddingConfig,
        source: &WeightSource,
        options: &ModelOptions,
    ) -> Result<Self, Error> {
        let mut options = options.clone();
        if (options.activations, options.weight_format)
            == (ActivationPrecision::Auto, PackedWeightFormat::Int8)
        {
            options.activations = ActivationPrecision::Int16;
        }
        options.max_context = match options.max_context {
            0 => config.max_context,
            requested => requested.min(config.max_context),
        };
        let ops = options.open_device()?;
        if ops.has_gpu() && options.weight_format == PackedWeightFormat::Int16 {
            // A GPU would use f16 instead, in which the activations of a model in bf16 can overflow.
            options.weight_format = PackedWeightFormat::F16;
            options.keeps_native_format = true;
        }
        // About three times the longest input's hidden states are alive at once.
        memory::check_stateless_model_fits(
            &options,
            &config.tensors(),
            3 * 4 * options.max_context * config.hidden_size,
        )?;
        let pooling = embedding_config.pooling;
        let backbone = match &config.kind {
            EncoderKind::Causal(causal) => EncoderBackbone::Causal(
                CausalLmEncoder::load(ops, causal, pooling, source, &options)?.into(),
            ),
            _ => EncoderBackbone::Bert(
                BertModel::load(ops, &config, pooling, source, &options)?.into(),
            ),
        };

        let mut encoder = Self {
            backbone,
            embedding_config,
            hidden_size: config.hidden_size,
        };
        let mut warmup_rows = match options.device {
            ComputeDevice::Cpu | ComputeDevice::Wgpu => vec![2],
            ComputeDevice::Cuda(_) | ComputeDevice::AnyCuda => {
                vec![2, 4, 8, 32, 128, MAX_ENCODER_STEP_ROWS]
            }
        };
        warmup_rows.retain(|rows| *rows <= options.max_context);
        // With weights in f32, an encoder keeps its keys in f32 too.
        let remedy = warm_up::overflow_advice(&options, None);
        for rows in warmup_rows {
            let action = format!("warming up with a step of size {rows}");
            warm_up::run_once(options.device, remedy, &action, || {
                encoder.embed(&[&vec![0; rows]]).concat()
            })?;
        }
        Ok(encoder)
    }

    /// Returns the vector of each input. Inputs have 1 to `max_context` tokens, all of the vocabulary.
    pub fn embed(&mut self, inputs: &[&[TokenId]]) -> Vec<Vec<f32>> {
        self.embed_unless_stopped(inputs, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    /// Like `embed`, but returns `None` soon after `abort_flag` is set.
    pub fn embed_unless_stopped(
        &mut self,
        inputs: &[&[TokenId]],
        abort_flag: &AtomicBool,
    ) -> Option<Vec<Vec<f32>>> {
        let hidden_states = match &mut self.backbone {
            EncoderBackbone::Bert(bert) => bert.hidden_states(inputs, abort_flag)?,
            EncoderBackbone::Causal(causal) => causal.hidden_states(inputs, abort_flag)?,
        };
        let mut rest = &hidden_states[..];
        let embed_one = |input: &&[TokenId]| {
            let rows = rest.split_off(..input.len() * self.hidden_size);
            let vector = self.pool(rows.expect("each token has a state"));
            match &self.backbone {
                EncoderBackbone::Bert(bert) => bert.classify(vector),
                EncoderBackbone::Causal(causal) => causal.classify(vector),
            }
        };
        Some(inputs.iter().map(embed_one).collect())
    }

    /// Pools the hidden states of an input's tokens, `[tokens, hidden]`, into one vector.
    fn pool(&self, rows: &[f32]) -> Vec<f32> {
        let hidden = self.hidden_size;
        let mut vector = match self.embedding_config.pooling {
            PoolingMode::Mean | PoolingMode::First | PoolingMode::Score { .. } => {
                rows[..hidden].to_vec()
            }
            PoolingMode::Last | PoolingMode::LastScore | PoolingMode::Verdict { .. } => {
                rows[rows.len() - hidden..].to_vec()
            }
        };
        if self.embedding_config.pooling == PoolingMode::Mean {
            for row in rows[hidden..].chunks_exact(hidden) {
                vector.iter_mut().zip(row).for_each(|(sum, x)| *sum += x);
            }
            let count = (rows.len() / hidden) as f32;
            vector.iter_mut().for_each(|x| *x /= count);
        }
        if self.embedding_config.normalized {
            let norm = vector.iter().map(|x| x * x).sum::<f32>().sqrt();
            // As in PyTorch, so that a vector of zeros stays one.
            let norm = norm.max(1e-12);
            vector.iter_mut().for_each(|x| *x /= norm);
        }
        vector
    }
}
