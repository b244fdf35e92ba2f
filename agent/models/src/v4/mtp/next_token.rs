//! V4's multi-token prediction (MTP) layer. For a token, it reads the decoder's streams at the position before, and
//! predicts the next token. For further draft tokens it reads its own streams.

use std::collections::HashMap;
use std::sync::Arc;

use burn::tensor::Tensor;
use izar_kernels::host::rms_norm;
use izar_kernels::{Linear, values};

use super::{DraftLayerStack, DraftStackInput, DraftTargetModel};
use crate::layers::{AxisShard, LayerLoader};
use crate::state::SequenceStateStore;
use crate::v4::streams::ResidualStreams;
use crate::v4::windows::{SequenceLookbackRows, StepSlidingWindowUpdate};
use crate::v4::{V4Decoder, V4TokenRow};
use crate::{Error, ForwardBatch};

/// Indexes into a sequence's windows: its last streams, and the keys of the layer.
const MTP_STREAMS_LOOKBACK_INDEX: usize = 0;
const MTP_KEYS_LOOKBACK_INDEX: usize = 1;

pub struct MtpProposer {
    embedding_proj: NormedProjection,
    streams_proj: NormedProjection,
    /// The state of each sequence of a round, after its proposals so far.
    round_windows: HashMap<u64, SequenceLookbackRows>,
}

struct NormedProjection {
    norm: Vec<f32>,
    linear: Linear,
}

impl MtpProposer {
    pub fn load(loader: &LayerLoader<'_>, name: &str) -> Result<Self, Error> {
        let hidden = loader.config.hidden_size;
        let full = || AxisShard::full(hidden);
        let projection = |input: &str| {
            Ok::<_, Error>(NormedProjection {
                norm: loader.read_f32(&format!("{name}.{input}norm.weight"), &[hidden])?,
                linear: loader.load_projection(&format!("{name}.{input}_proj"), full(), full())?,
            })
        };
        Ok(Self {
            embedding_proj: projection("e")?,
            streams_proj: projection("h")?,
            round_windows: HashMap::new(),
        })
    }

    /// Extends the draft layer's windows from the decoder's streams, for some `rows` of a step.
    pub fn extend_windows(
        &self,
        model: &V4Decoder,
        stack: &DraftLayerStack,
        windows: &mut StepSlidingWindowUpdate<'_>,
        mut rows: Vec<V4TokenRow<'_>>,
        tapped: &[f32],
    ) {
        let histories = windows.extend(&rows, tapped, 1);
        let mut previous_streams = Vec::with_capacity(tapped.len());
        rows.retain(|row| {
            let before = histories[row.chunk_index]
                .rows_before(1, row.position)
                .first();
            before
                .inspect(|row| previous_streams.extend_from_slice(row))
                .is_some()
        });
        if !rows.is_empty() {
            let keys = project_keys(
                model,
                stack,
                &rows,
                self.project_input(model, &rows, previous_streams),
            );
            windows.extend(&rows, &keys, stack.layers[0].attention.window_tokens - 1);
        }
    }

    /// Returns the logits of one depth of a round.
    pub fn propose(
        &mut self,
        target: &impl DraftTargetModel,
        stack: &DraftLayerStack,
        states: &SequenceStateStore<SequenceLookbackRows>,
        batch: &ForwardBatch,
        depth: usize,
    ) -> Tensor<2> {
        let model = target.decoder();
        let mut sequence_windows = Vec::new();
        for chunk in &batch.chunks {
            let mut state = match depth {
                0 => SequenceLookbackRows::clone(&states.state_before(&chunk.state, chunk.start)),
                _ => self.round_windows[&chunk.state.sequence].clone(),
            };
            // After a single token there are no keys yet.
            state.resize(MTP_KEYS_LOOKBACK_INDEX + 1, Vec::new());
            sequence_windows.push(state);
        }
        let previous_streams: Vec<_> = sequence_windows
            .iter()
            .map(|state| &state[MTP_STREAMS_LOOKBACK_INDEX][0][..])
            .collect();
        let rows = model.token_rows(batch);
        let input = self.project_input(model, &rows, previous_streams.concat());
        let keys = project_keys(model, stack, &rows, input.clone());
        let stack_input = DraftStackInput {
            rows,
            streams: input,
            windows: vec![
                sequence_windows
                    .iter()
                    .map(|state| &state[MTP_KEYS_LOOKBACK_INDEX][..])
                    .collect(),
            ],
        };
        let (streams, x) = target.forward_draft(stack, stack_input);

        let attention = &stack.layers[0].attention;
        let width = streams.dims()[1];
        let streams = values(streams);
        let new = streams
            .chunks(width)
            .zip(keys.chunks(attention.shape.key_dim));
        for (state, (streams, key)) in sequence_windows.iter_mut().zip(new) {
            state[MTP_STREAMS_LOOKBACK_INDEX] = vec![Arc::from(streams)];
            state[MTP_KEYS_LOOKBACK_INDEX].push(Arc::from(key));
            if state[MTP_KEYS_LOOKBACK_INDEX].len() == attention.window_tokens {
                state[MTP_KEYS_LOOKBACK_INDEX].remove(0);
            }
        }
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        self.round_windows = sequences.zip(sequence_windows).collect();
        model.embeddings.logits(&model.ops, x)
    }

    pub fn weight_bytes(&self) -> usize {
        self.embedding_proj.linear.bytes() + self.streams_proj.linear.bytes()
    }

    /// Returns the layer's streams from those before each row. Both are `[rows, streams, hidden]`.
    fn project_input(
        &self,
        model: &V4Decoder,
        rows: &[V4TokenRow<'_>],
        previous_streams: Vec<f32>,
    ) -> Vec<f32> {
        let embeddings = self.embedding_proj.forward(model, model.embed_rows(rows));
        let mut streams = self.streams_proj.forward(model, previous_streams);
        let hidden = model.config.hidden_size;
        let stream_count = model.hc_spec.streams;
        for (index, stream) in streams.chunks_exact_mut(hidden).enumerate() {
            let embedding = &embeddings[index / stream_count * hidden..][..hidden];
            stream.iter_mut().zip(embedding).for_each(|(x, e)| *x += e);
        }
        streams
    }
}

impl NormedProjection {
    fn forward(&self, model: &V4Decoder, mut x: Vec<f32>) -> Vec<f32> {
        rms_norm(&mut x, &self.norm, model.config.norm_epsilon);
        self.linear.forward_on_host(&model.ops, &x)
    }
}

/// Returns the layer's key for each row of its `input`.
fn project_keys(
    model: &V4Decoder,
    stack: &DraftLayerStack,
    rows: &[V4TokenRow<'_>],
    input: Vec<f32>,
) -> Vec<f32> {
    let V4Decoder { ops, config, .. } = model;
    let layer = &stack.layers[0];
    let mut streams = ResidualStreams::from_values(ops, config, &model.hc_spec, input);
    let x = streams.read(Some(&layer.mixers[0]), &layer.norms[0]);
    layer
        .attention
        .project_keys(ops, config.norm_epsilon, rows, &x)
}
