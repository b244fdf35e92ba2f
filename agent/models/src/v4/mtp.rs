//! The draft layers of DeepSeek-V4 and V4.1, around a decoder that returns what they read: see [`HiddenStateTaps`].
//!
//! Their attention has only a sliding window. `next_token` proposes one token at a time, and `dspark` a block of them.
//! An ordinary step only makes their keys, which stay in host memory as part of the sequence's state.
//!
//! Checked against `tests/golden/drafts`, with a tolerance of 1e-4 of the largest logit.

mod dspark;
mod next_token;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use burn::tensor::Tensor;
use izar_formats::model::config::HyperConnectionSpec;
use izar_formats::model::config::draft::{self, DraftLayerConfig};
use izar_formats::model::config::family::deepseek_v4::DEEPSEEK_V4;
use izar_kernels::{LinearInput, Logits, values};

use super::streams::{HyperConnectionMixer, ResidualStreams};
use super::vector::HostDeviceVector;
use super::windows::{SequenceLookbackRows, StepSlidingWindowUpdate};
use super::{V4Decoder, V4DecoderLayer, V4StepState, V4TokenRow, needs_logits};
use crate::layers::LayerLoader;
use crate::state::SequenceStateStore;
use crate::{CausalLm, Error, ForwardBatch};
use dspark::DSparkProposer;
use next_token::MtpProposer;

/// A decoder with its draft layers.
pub struct V4DecoderWithDraft<T> {
    target: T,
    draft: V4DraftModule,
    states: SequenceStateStore<SequenceLookbackRows>,
}

/// The hidden states that draft layers read of a decoder. In place of logits, it returns these and then the input of
/// its LM head, for each row from `needed_from` on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HiddenStateTaps {
    /// The streams after the last layer.
    FinalStreams,
    /// The mean of the streams after each of these numbers of layers.
    StreamMeans(Vec<usize>),
}

/// The target model of speculative decoding: a decoder with [`HiddenStateTaps`], on its device.
pub trait DraftTargetModel: CausalLm {
    fn decoder(&self) -> &V4Decoder;
    /// Turns the last `hidden` columns of the rows that the decoder has returned into the input of the LM head.
    fn lm_head_input(&self, x: Tensor<2>) -> LinearInput;
    /// Returns the streams after the draft layers, and their input to the LM head.
    fn forward_draft(
        &self,
        stack: &DraftLayerStack,
        input: DraftStackInput<'_>,
    ) -> (Tensor<2>, LinearInput);
}

/// The draft layers of a model.
pub struct V4DraftModule {
    pub stack: DraftLayerStack,
    proposer: V4DraftProposer,
    weight_bytes: usize,
}

/// The layers and the final norm, which both kinds of proposer have.
pub struct DraftLayerStack {
    pub layers: Vec<V4DecoderLayer>,
    pub final_mixer: Option<HyperConnectionMixer>,
    pub final_norm: HostDeviceVector,
}

enum V4DraftProposer {
    NextToken(Box<MtpProposer>),
    DSpark(Box<DSparkProposer>),
}

/// The input of a [`DraftLayerStack`]. A row sees its chunk's window, and all rows of its chunk.
pub struct DraftStackInput<'a> {
    pub rows: Vec<V4TokenRow<'a>>,
    /// `[rows, streams, hidden]`.
    pub streams: Vec<f32>,
    /// For each layer, the keys before each chunk.
    pub windows: Vec<Vec<&'a [Arc<[f32]>]>>,
}

impl V4DraftModule {
    pub fn load(
        loader: &LayerLoader<'_>,
        hc_spec: HyperConnectionSpec,
        draft: &DraftLayerConfig,
    ) -> Result<Self, Error> {
        let first = &draft.layer_prefixes[0];
        let last = &draft.layer_prefixes[draft.layer_prefixes.len() - 1];
        let layer = |name: &String| V4DecoderLayer::load(loader, hc_spec, name, &draft.layer);
        let layers: Vec<_> = draft
            .layer_prefixes
            .iter()
            .map(layer)
            .collect::<Result<_, _>>()?;
        let proposer = match &draft.kind {
            draft::DraftLayerKind::DSpark(block) => {
                V4DraftProposer::DSpark(DSparkProposer::load(loader, first, block)?.into())
            }
            _ => V4DraftProposer::NextToken(MtpProposer::load(loader, first)?.into()),
        };
        let proposer_bytes = match &proposer {
            V4DraftProposer::NextToken(next) => next.weight_bytes(),
            V4DraftProposer::DSpark(dspark) => dspark.weight_bytes(),
        };
        let config = loader.config;
        Ok(Self {
            weight_bytes: proposer_bytes
                + layers
                    .iter()
                    .map(V4DecoderLayer::weight_bytes)
                    .sum::<usize>(),
            proposer,
            stack: DraftLayerStack {
                layers,
                final_mixer: (*config.family == DEEPSEEK_V4)
                    .then(|| {
                        HyperConnectionMixer::load(
                            loader,
                            &format!("{last}.hc_head"),
                            &[hc_spec.streams],
                        )
                    })
                    .transpose()?,
                final_norm: HostDeviceVector::load(
                    loader,
                    &format!("{last}.norm.weight"),
                    &[config.hidden_size],
                )?,
            },
        })
    }

    pub fn taps(&self) -> HiddenStateTaps {
        match &self.proposer {
            V4DraftProposer::NextToken(_) => HiddenStateTaps::FinalStreams,
            V4DraftProposer::DSpark(dspark) => {
                HiddenStateTaps::StreamMeans(dspark.config.target_layers.clone())
            }
        }
    }
}

impl HiddenStateTaps {
    /// Whether the mean of the streams is read after this many layers.
    pub fn has_mean(&self, layers: usize) -> bool {
        matches!(self, Self::StreamMeans(taps) if taps.contains(&layers))
    }

    /// Appends to each of the `rows` the mean of its streams, if draft layers read it after this many layers.
    pub fn tap_stream_means(
        &self,
        layers: usize,
        streams: &ResidualStreams<'_>,
        rows: &mut [V4TokenRow<'_>],
    ) {
        if self.has_mean(layers) {
            for (index, row) in rows.iter_mut().enumerate() {
                row.tapped.extend(streams.mean(index));
            }
        }
    }

    /// Returns the result of a step. `x` is the input of the LM head.
    pub fn step_output(
        &self,
        streams: &ResidualStreams<'_>,
        rows: &[V4TokenRow<'_>],
        x: &[f32],
    ) -> Logits {
        let mut output = Vec::new();
        for (index, x) in x.chunks_exact(x.len() / rows.len()).enumerate() {
            output.extend_from_slice(match self {
                Self::FinalStreams => streams.row(index),
                Self::StreamMeans(_) => &rows[index].tapped,
            });
            output.extend_from_slice(x);
        }
        let width = output.len() / rows.len();
        Logits::new(output, width)
    }
}

impl<T: DraftTargetModel + 'static> V4DecoderWithDraft<T> {
    /// Returns the decoder with its draft layers, if it has any.
    pub fn wrap(target: T, draft: Option<V4DraftModule>) -> Box<dyn CausalLm> {
        match draft {
            None => Box::new(target),
            Some(draft) => Box::new(Self {
                target,
                draft,
                states: SequenceStateStore::default(),
            }),
        }
    }
}

impl<T: DraftTargetModel> CausalLm for V4DecoderWithDraft<T> {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        self.forward_abortable(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_abortable(
        &mut self,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        let V4DraftModule {
            stack, proposer, ..
        } = &mut self.draft;
        if let Some(depth) = batch.draft_depth {
            let target = &self.target;
            let states = &self.states;
            let logits = match proposer {
                V4DraftProposer::NextToken(next) => {
                    next.propose(target, stack, states, batch, depth)
                }
                V4DraftProposer::DSpark(dspark) => {
                    dspark.propose(target, stack, states, batch, depth)
                }
            };
            let ops = &target.decoder().ops;
            return Some(Logits::from_tensor(ops, logits, batch.chunks.len()));
        }

        self.states.apply(&batch.state_changes);
        // Wherever the decoder's state is needed, the draft layers need a window of its rows.
        let mut widened_batch = batch.clone();
        let window = stack.layers[0].attention.window_tokens;
        for state in widened_batch
            .chunks
            .iter_mut()
            .map(|chunk| &mut chunk.state)
        {
            state.needed_from = state.needed_from.saturating_sub(window);
        }
        let output = self.target.forward_abortable(&widened_batch, abort_flag)?;

        let model = self.target.decoder();
        let ops = &model.ops;
        let hidden = model.config.hidden_size;
        let mut rows = model.token_rows(&widened_batch);
        rows.retain(|row| row.is_output);
        let mut tapped = Vec::new();
        let mut logit_inputs = Vec::new();
        for (row, numbers) in rows.iter().zip(output.rows()) {
            let (taps, x) = numbers.split_at(numbers.len() - hidden);
            tapped.extend_from_slice(taps);
            if needs_logits(&batch.chunks[row.chunk_index], row.position) {
                logit_inputs.extend_from_slice(x);
            }
        }

        let mut windows = StepSlidingWindowUpdate::begin(&self.states, batch);
        match proposer {
            _ if rows.is_empty() => {}
            V4DraftProposer::NextToken(next) => {
                next.extend_windows(model, stack, &mut windows, rows, &tapped)
            }
            V4DraftProposer::DSpark(dspark) => {
                dspark.extend_windows(model, stack, &mut windows, &rows, &tapped)
            }
        }
        windows.commit(&mut self.states);
        Some(match logit_inputs.len() / hidden {
            0 => Logits::new(Vec::new(), model.config.vocab_size),
            count => {
                let x = self
                    .target
                    .lm_head_input(ops.padded_tensor(logit_inputs, hidden));
                Logits::from_tensor(ops, model.embeddings.logits(ops, x), count)
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        self.target.weight_bytes() + self.draft.weight_bytes
    }
}

impl V4Decoder {
    /// Returns the embeddings of some rows in host memory.
    fn embed_rows(&self, rows: &[V4TokenRow<'_>]) -> Vec<f32> {
        let tokens: Vec<_> = rows.iter().map(|row| row.token).collect();
        let mut embeddings = values(self.embeddings.embed(&self.ops, &tokens, None));
        embeddings.truncate(rows.len() * self.config.hidden_size);
        embeddings
    }
}

impl DraftTargetModel for V4Decoder {
    fn decoder(&self) -> &V4Decoder {
        self
    }

    fn lm_head_input(&self, x: Tensor<2>) -> LinearInput {
        x.into()
    }

    fn forward_draft(
        &self,
        stack: &DraftLayerStack,
        input: DraftStackInput<'_>,
    ) -> (Tensor<2>, LinearInput) {
        let ops = &self.ops;
        let hidden = self.config.hidden_size;
        let tokens: Vec<_> = input.rows.iter().map(|row| row.token).collect();
        let step = V4StepState {
            ops,
            norm_epsilon: self.config.norm_epsilon,
            rows: input.rows,
            windows: StepSlidingWindowUpdate::default(),
        };
        let mut streams =
            ResidualStreams::from_values(ops, &self.config, &self.hc_spec, input.streams);
        for (layer, windows) in stack.layers.iter().zip(&input.windows) {
            let x = streams.read(Some(&layer.mixers[0]), &layer.norms[0]);
            let result = layer.attention.forward_draft(&step, &x, windows);
            streams.write(&self.tp_group, result);
            let x = streams.read(Some(&layer.mixers[1]), &layer.norms[1]);
            streams.write(&self.tp_group, layer.moe.forward(ops, x, &tokens));
        }
        let x = streams.read(stack.final_mixer.as_ref(), &stack.final_norm);
        (
            ops.padded_tensor(streams.values, self.hc_spec.streams * hidden),
            ops.padded_tensor(x, hidden).into(),
        )
    }
}
