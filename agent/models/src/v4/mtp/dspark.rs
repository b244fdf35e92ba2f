//! DSpark computes the logits of a block of draft tokens in one pass, from the last token and some noise tokens. Its
//! windows hold keys made from the decoder's streams. A row cannot see the token that is sampled from the row before
//! it, so a Markov head adds the effect of that token afterwards.

use std::collections::HashMap;

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_formats::model::config::draft::DSparkConfig;
use izar_kernels::Linear;
use izar_kernels::host::rms_norm;

use super::{DraftLayerStack, DraftStackInput, DraftTargetModel};
use crate::layers::{AxisShard, EmbeddingAndLmHead, LayerLoader};
use crate::state::SequenceStateStore;
use crate::v4::streams::ResidualStreams;
use crate::v4::windows::{SequenceLookbackRows, StepSlidingWindowUpdate};
use crate::v4::{V4Decoder, V4TokenRow};
use crate::{Error, ForwardBatch};

pub struct DSparkProposer {
    pub config: DSparkConfig,
    projection: Linear,
    norm: Vec<f32>,
    markov_head: EmbeddingAndLmHead,
    round_logits: Option<DraftBlockLogits>,
}

/// The logits of each sequence's block of draft tokens in a round.
struct DraftBlockLogits {
    /// For this rank's shard of the vocabulary, without the Markov head.
    logits: Tensor<2>,
    /// The first row of each sequence.
    first_rows: HashMap<u64, usize>,
}

impl DSparkProposer {
    pub fn load(loader: &LayerLoader<'_>, name: &str, shape: &DSparkConfig) -> Result<Self, Error> {
        let hidden = loader.config.hidden_size;
        let [embedding, head] = &shape.markov_names;
        Ok(Self {
            config: shape.clone(),
            projection: loader.load_projection(
                &format!("{name}.main_proj"),
                AxisShard::full(hidden),
                AxisShard::full(shape.target_layers.len() * hidden),
            )?,
            norm: loader.read_f32(&format!("{name}.main_norm.weight"), &[hidden])?,
            markov_head: EmbeddingAndLmHead::load_with_dim(
                loader,
                embedding,
                Some(head),
                shape.markov_rank,
            )?,
            round_logits: None,
        })
    }

    /// Extends the draft layers' windows from the means of the decoder's streams, for some `rows` of a step.
    pub fn extend_windows(
        &self,
        model: &V4Decoder,
        stack: &DraftLayerStack,
        windows: &mut StepSlidingWindowUpdate<'_>,
        rows: &[V4TokenRow<'_>],
        tapped: &[f32],
    ) {
        let ops = &model.ops;
        let epsilon = model.config.norm_epsilon;
        let mut x = self.projection.forward_on_host(ops, tapped);
        rms_norm(&mut x, &self.norm, epsilon);
        for attention in stack.layers.iter().map(|layer| &layer.attention) {
            let keys = attention.project_keys(ops, epsilon, rows, &x);
            windows.extend(rows, &keys, attention.window_tokens);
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
        assert!(
            depth < self.config.block_size,
            "a round ends with its block"
        );
        if depth == 0 {
            self.round_logits = Some(self.forward_blocks(target, stack, states, batch));
        }
        let DraftBlockLogits { logits, first_rows } = self
            .round_logits
            .as_ref()
            .expect("a round begins at depth 0");
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        let rows: Vec<_> = sequences.map(|id| first_rows[&id] + depth).collect();
        let ops = &target.decoder().ops;
        let previous_tokens = self.markov_head.embed(ops, &batch.tokens, None);
        self.markov_head.logits_add_shard(
            ops,
            previous_tokens,
            ops.select_rows(logits.clone(), &rows),
        )
    }

    pub fn weight_bytes(&self) -> usize {
        self.projection.bytes() + self.markov_head.weight_bytes()
    }

    fn forward_blocks(
        &self,
        target: &impl DraftTargetModel,
        stack: &DraftLayerStack,
        states: &SequenceStateStore<SequenceLookbackRows>,
        batch: &ForwardBatch,
    ) -> DraftBlockLogits {
        let model = target.decoder();
        let mut rows = Vec::new();
        let mut first_rows = HashMap::new();
        let mut sequence_windows = Vec::new();
        for (index, chunk) in batch.chunks.iter().enumerate() {
            first_rows.insert(chunk.state.sequence, rows.len());
            sequence_windows.push(states.state_before(&chunk.state, chunk.start));
            let mut tokens = vec![self.config.noise_token as TokenId; self.config.block_size];
            tokens[0] = batch.tokens[index];
            let row = |(position, token)| model.new_row(token, index, position);
            rows.extend((chunk.start..).zip(tokens).map(row));
        }
        let windows = |layer: usize| {
            sequence_windows
                .iter()
                .map(|state| &state[layer][..])
                .collect()
        };
        let embeddings = model.embed_rows(&rows);
        let input = DraftStackInput {
            rows,
            streams: ResidualStreams::from_embeddings(
                &model.ops,
                &model.config,
                &model.hc_spec,
                &embeddings,
            )
            .values,
            windows: (0..stack.layers.len()).map(windows).collect(),
        };
        let (_, x) = target.forward_draft(stack, input);
        DraftBlockLogits {
            logits: model.embeddings.shard_logits(x),
            first_rows,
        }
    }
}
