//! The multi-token prediction (MTP) draft layer of DeepSeek-V3, GLM-5 and Qwen3.5, around a decoder that returns its
//! hidden states.
//!
//! At position `p`, the layer reads the decoder's output at `p` and the token at `p + 1`, and predicts the token after
//! that. For further draft tokens it reads its own output. A sequence's state is its last hidden state, which waits for
//! the next token.
//!
//! The last key of a KV block thus depends on a token of the next block, which sequences that share the block may not
//! share. So the layer has two KV blocks for each of the decoder's: see [`partial_block`] and [`predecessor_block`].
//!
//! Hidden states pass through host memory. Checked against `tests/golden/drafts`, with a tolerance of 1e-4 of the
//! largest logit.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;

use burn::tensor::Tensor;
use izar_formats::model::config::draft::{DraftLayerConfig, MtpTensorNames};
use izar_kernels::host::rms_norm;
use izar_kernels::{BLOCK_TOKENS, DeviceStepRunner, Linear, Logits, values};

use super::{DecoderLayer, DecoderModel, DecoderStack};
use crate::attention::AttentionStepState;
use crate::layers::{AxisShard, LayerLoader};
use crate::state::SequenceStateStore;
use crate::{CausalLm, Error, ForwardBatch, LogitsSelection, SequenceChunk};

/// A decoder with its draft layer.
pub struct DecoderWithMtp {
    decoder: DecoderModel,
    decoder_norm: Vec<f32>,
    embedding_norm: Vec<f32>,
    hidden_norm: Vec<f32>,
    projection: Linear,
    layer: DecoderLayer,
    output_norm: Vec<f32>,
    step_runner: DeviceStepRunner,
    /// The decoder's last output for each sequence, normalized.
    last_hidden_states: SequenceStateStore<Vec<f32>>,
    /// The layer's own last output for each sequence of a round, normalized.
    round_hidden_states: HashMap<u64, Vec<f32>>,
}

impl DecoderWithMtp {
    /// Reads the weights, and allocates the KV caches.
    pub fn load(
        loader: &LayerLoader<'_>,
        draft: &DraftLayerConfig,
        tensor_names: &MtpTensorNames,
    ) -> Result<Self, Error> {
        let hidden = loader.config.hidden_size;
        let norm = |name: &str| loader.read_f32(&format!("{name}.weight"), &[hidden]);
        let draft_loader = LayerLoader {
            kv_blocks: 2 * loader.kv_blocks,
            ops: loader.ops.clone(),
            ..*loader
        };
        let mut decoder = DecoderModel::load(loader)?;
        decoder.stack.returns_hidden_states = true;
        Ok(Self {
            decoder,
            decoder_norm: norm("model.norm")?,
            embedding_norm: norm(&tensor_names.embedding_norm)?,
            hidden_norm: norm(&tensor_names.hidden_norm)?,
            projection: loader.load_projection(
                &tensor_names.projection,
                AxisShard::full(hidden),
                AxisShard::full(2 * hidden),
            )?,
            layer: DecoderLayer::load(&draft_loader, &draft.layer_prefixes[0], &draft.layer)?,
            output_norm: norm(&tensor_names.output_norm)?,
            step_runner: DeviceStepRunner::new(&loader.ops, None, None),
            last_hidden_states: SequenceStateStore::default(),
            round_hidden_states: HashMap::new(),
        })
    }

    /// Fills the draft layer's KV cache from the decoder's hidden states of a step, `[rows, hidden]`.
    fn fill_draft_cache(&mut self, batch: &ForwardBatch, mut output: Vec<f32>) {
        let hidden_size = self.decoder.config.hidden_size;
        rms_norm(
            &mut output,
            &self.decoder_norm,
            self.decoder.stack.norm_epsilon,
        );
        let mut rest = &output[..];
        let mut previous_hidden = Vec::with_capacity(output.len());
        for chunk in &batch.chunks {
            let chunk_hidden;
            (chunk_hidden, rest) = rest.split_at(chunk.token_count * hidden_size);
            previous_hidden.extend_from_slice(
                &self
                    .last_hidden_states
                    .state_before(&chunk.state, chunk.start),
            );
            previous_hidden.extend_from_slice(&chunk_hidden[..chunk_hidden.len() - hidden_size]);

            let end = chunk.start + chunk.token_count;
            let hidden_at = |length: usize| {
                chunk_hidden[(length - 1 - chunk.start) * hidden_size..][..hidden_size].to_vec()
            };
            let snapshots = chunk.state.snapshot_lengths(end).map(hidden_at).collect();
            self.last_hidden_states
                .commit(&chunk.state, end, hidden_at(end), snapshots);
        }
        // Only the keys and values matter.
        if !previous_hidden.is_empty() {
            let x = self.forward_attention(batch, previous_hidden);
            self.decoder.stack.ops.wait_for(x);
        }
    }

    fn propose(&mut self, batch: &ForwardBatch, depth: usize) -> Logits {
        let mut previous_hidden = Vec::new();
        for chunk in &batch.chunks {
            match depth {
                0 => previous_hidden.extend_from_slice(
                    &self
                        .last_hidden_states
                        .state_before(&chunk.state, chunk.start),
                ),
                _ => previous_hidden
                    .extend_from_slice(&self.round_hidden_states[&chunk.state.sequence]),
            }
        }
        let x = self.forward_attention(batch, previous_hidden);

        let stack = &self.decoder.stack;
        let hidden_size = self.decoder.config.hidden_size;
        let mut output = values(self.layer.forward_mlp(&stack.ops, x, None));
        rms_norm(&mut output, &self.output_norm, stack.norm_epsilon);
        let sequences = batch.chunks.iter().map(|chunk| chunk.state.sequence);
        self.round_hidden_states = sequences
            .zip(output.chunks_exact(hidden_size).map(<[f32]>::to_vec))
            .collect();
        let x = stack.ops.padded_tensor(output, hidden_size);
        let logits = stack.embeddings.logits(&stack.ops, x.into());
        Logits::from_tensor(&stack.ops, logits, batch.chunks.len())
    }

    /// Computes the layer's attention for each token of the batch that has a hidden state before it. `previous_hidden`
    /// are those states.
    fn forward_attention(&mut self, batch: &ForwardBatch, previous_hidden: Vec<f32>) -> Tensor<2> {
        let (shifted, copies_after) = shift_batch(batch);
        let x = self.project_input(&shifted, previous_hidden);
        let DecoderStack {
            ops, slot_table, ..
        } = &self.decoder.stack;
        let metadata = self.decoder.rope.attention_metadata(ops, &shifted);
        let layer = &mut self.layer;
        layer.attention.prepare_cache(&shifted, &[]);
        let x = self
            .step_runner
            .run(&metadata, &shifted.tokens, false, &mut |metadata| {
                let mut step = AttentionStepState {
                    metadata,
                    slot_table,
                    top_k_positions: None,
                };
                Some(layer.forward_attention(ops, x.clone(), &mut step, None))
            });
        layer.attention.prepare_cache(&copies_after, &[]);
        x.expect("the layer has a result")
    }

    /// Returns the layer's input. The placeholders of images count as zeros.
    fn project_input(&self, shifted: &ForwardBatch, mut previous_hidden: Vec<f32>) -> Tensor<2> {
        let stack = &self.decoder.stack;
        let hidden_size = self.decoder.config.hidden_size;
        let ops = &stack.ops;
        let mut embeddings = values(stack.embeddings.embed(ops, &shifted.tokens, None));
        rms_norm(&mut embeddings, &self.embedding_norm, stack.norm_epsilon);
        rms_norm(&mut previous_hidden, &self.hidden_norm, stack.norm_epsilon);
        let pairs = embeddings
            .chunks(hidden_size)
            .zip(previous_hidden.chunks(hidden_size));
        let halves: Vec<_> = pairs.flat_map(<[_; 2]>::from).collect();
        self.projection
            .forward(ops.padded_tensor(halves.concat(), 2 * hidden_size))
    }
}

impl CausalLm for DecoderWithMtp {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        self.forward_abortable(batch, &AtomicBool::new(false))
            .expect("it is never stopped")
    }

    fn forward_abortable(
        &mut self,
        batch: &ForwardBatch,
        abort_flag: &AtomicBool,
    ) -> Option<Logits> {
        if let Some(depth) = batch.draft_depth {
            return Some(self.propose(batch, depth));
        }
        self.last_hidden_states.apply(&batch.state_changes);
        self.layer
            .attention
            .prepare_cache(&draft_block_changes(batch), &[]);
        let mut all_rows_batch = batch.clone();
        for chunk in &mut all_rows_batch.chunks {
            chunk.logits_selection = LogitsSelection::All;
        }
        let output = self
            .decoder
            .forward_abortable(&all_rows_batch, abort_flag)?;
        let rows: Vec<_> = output.rows().collect();
        self.fill_draft_cache(batch, rows.concat());

        let DecoderModel { config, stack, .. } = &self.decoder;
        let logit_inputs: Vec<_> = batch
            .logit_rows()
            .into_iter()
            .map(|row| rows[row])
            .collect();
        if logit_inputs.is_empty() {
            return Some(Logits::new(Vec::new(), config.vocab_size));
        }
        let logits = stack.logits(
            stack
                .ops
                .padded_tensor(logit_inputs.concat(), config.hidden_size),
        );
        Some(Logits::from_tensor(&stack.ops, logits, logit_inputs.len()))
    }

    fn weight_bytes(&self) -> usize {
        self.decoder.weight_bytes() + self.projection.bytes() + self.layer.weight_bytes()
    }
}

/// The draft layer's KV block with the keys that follow from this block's own tokens: all but the last.
fn partial_block(block: u32) -> u32 {
    2 * block
}

/// The draft layer's KV block with all keys of the block before this one.
fn predecessor_block(block: u32) -> u32 {
    2 * block + 1
}

/// The clearing and copying that precede a step, for the draft layer's KV blocks.
fn draft_block_changes(batch: &ForwardBatch) -> ForwardBatch {
    let both = |block: u32| [partial_block(block), predecessor_block(block)];
    let copy = |&(from, to): &(u32, u32)| both(from).into_iter().zip(both(to));
    ForwardBatch {
        blocks_to_clear: batch
            .blocks_to_clear
            .iter()
            .copied()
            .flat_map(both)
            .collect(),
        block_copies: batch.block_copies.iter().flat_map(copy).collect(),
        ..ForwardBatch::default()
    }
}

/// Returns the draft layer's batch, in which each token is one position earlier, and the block copies that follow its
/// step.
fn shift_batch(batch: &ForwardBatch) -> (ForwardBatch, ForwardBatch) {
    let mut shifted = ForwardBatch::default();
    let mut copies_after = ForwardBatch::default();
    let mut rest = &batch.tokens[..];
    for chunk in &batch.chunks {
        let SequenceChunk {
            start,
            block_table: blocks,
            ..
        } = chunk;
        let tokens;
        (tokens, rest) = rest.split_at(chunk.token_count);
        let tokens = &tokens[usize::from(*start == 0)..];
        if tokens.is_empty() {
            continue;
        }

        let first = start.saturating_sub(1);
        if let [open, next, ..] = blocks[first / BLOCK_TOKENS..] {
            shifted
                .block_copies
                .push((partial_block(open), predecessor_block(next)));
        }
        let filled = blocks[start / BLOCK_TOKENS..].windows(2);
        copies_after
            .block_copies
            .extend(filled.map(|pair| (predecessor_block(pair[1]), partial_block(pair[0]))));
        let mut block_table: Vec<_> = blocks[1..].iter().copied().map(predecessor_block).collect();
        block_table.push(partial_block(blocks[blocks.len() - 1]));
        shifted.push(first, tokens, LogitsSelection::All, &block_table);
        let added = shifted.chunks.last_mut().expect("it was just added");
        added.images.places.clone_from(&chunk.images.places);
    }
    (shifted, copies_after)
}
