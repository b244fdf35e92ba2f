//! The kernels of [`crate::recurrent`] (Gated DeltaNet): the causal convolution, the delta rule and the gated norm.
//!
//! The first two are launched for every row, but only the first row of a sequence works. Its threads
//! load their part of the state into registers, take the tokens one by one, and store it again. So a
//! launch depends only on the number of rows, a state can change in place, and a row has the same
//! bits wherever a chunk begins. A slot is `[taps - 1, channels]`, then `[heads, value_dim, key_dim]`.

use burn::tensor::{Bytes, Tensor};
use cubecl::prelude::*;

use super::gates::sigmoid;
use super::gpu::{Gpu, GpuBuffer, NO_INDEX, WARPS_PER_BLOCK, grid};
use super::kv_cache::GpuKvCache;
use super::nvidia::converge;
use super::rows::norm_scale;
use super::step::{MAX_CUDA_GRAPH_ROWS, bucket_rows};
use crate::cpu::recurrent::{
    DeltaNetProjections, DeltaNetShape, DeltaNetWeights, L2_NORM_EPSILON, RecurrentStateSlots,
};
use crate::{KvCacheFormat, gpu_counters};

/// The words of a row in [`GpuStateSlotTable`]. The first row of a sequence has the number of its rows, and the slots
/// that it reads and writes. Any row may have a slot for a checkpoint.
const STATE_TABLE_ROW_COUNT_WORD_INDEX: usize = 0;
const STATE_READ_SLOT_WORD_INDEX: usize = 1;
const STATE_WRITE_SLOT_WORD_INDEX: usize = 2;
const STATE_CHECKPOINT_SLOT_WORD_INDEX: usize = 3;
const STATE_SLOT_TABLE_ROW_WORDS: usize = 4;

/// The most columns of a state for one warp, which share the work on the query and the key.
const MAX_WARP_STATE_COLUMNS: usize = 4;

/// The gated delta rule of one layer, with its state slots.
#[derive(Debug)]
pub struct GpuDeltaRule {
    config: DeltaRuleKernelConfig,
    conv_weights: GpuBuffer,
    /// `[heads, 2]`: the rate and the bias.
    decays: GpuBuffer,
    /// `[heads]`: where each head's query begins in a row.
    query_offsets: GpuBuffer,
    norm_weight: GpuBuffer,
    epsilon: f32,
    state_slots: GpuKvCache,
}

/// The state slots that each row of a step reads and writes, `[rows, STATE_SLOT_TABLE_ROW_WORDS]`.
#[derive(Debug)]
pub struct GpuStateSlotTable {
    gpu: Gpu,
    table: GpuBuffer,
    /// The table of all steps that are small enough for a CUDA graph, which captures its address.
    graph_table: GpuBuffer,
}

/// The compile-time parameters of the convolution and of the delta rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct DeltaRuleKernelConfig {
    heads: usize,
    key_dim: usize,
    value_dim: usize,
    taps: usize,
    /// The elements in a row's keys, in the whole row, and in a slot.
    key_channels: usize,
    channels: usize,
    slot_len: usize,
    warp_size: usize,
    /// A warp's columns of a state, and a thread's elements in each of them.
    warp_columns: usize,
    thread_elements: usize,
}

impl GpuStateSlotTable {
    pub fn new(gpu: &Gpu) -> Self {
        let graph_table =
            gpu.alloc_persistent(4 * STATE_SLOT_TABLE_ROW_WORDS * MAX_CUDA_GRAPH_ROWS);
        Self {
            gpu: gpu.clone(),
            table: graph_table.clone(),
            graph_table,
        }
    }

    /// A row outside of all `sequences` is a sequence of its own, without slots.
    pub fn set(&mut self, sequences: &[RecurrentStateSlots], rows: usize) {
        let mut table = vec![[1, NO_INDEX, NO_INDEX, NO_INDEX]; bucket_rows(rows)];
        for RecurrentStateSlots {
            rows,
            read_slot,
            write_slot,
            checkpoints,
        } in sequences
        {
            table[rows.clone()].fill([0, read_slot.unwrap_or(NO_INDEX), *write_slot, NO_INDEX]);
            table[rows.start][STATE_TABLE_ROW_COUNT_WORD_INDEX] = rows.len() as u32;
            for (row, slot) in checkpoints {
                table[*row][STATE_CHECKPOINT_SLOT_WORD_INDEX] = *slot;
            }
        }
        self.table = match table.len() {
            ..=MAX_CUDA_GRAPH_ROWS => self.graph_table.clone(),
            rows => self.gpu.empty(STATE_SLOT_TABLE_ROW_WORDS * rows),
        };
        let words = Bytes::from_elems(table.into_flattened());
        self.gpu.client.write(&self.table.handle, words);
    }
}

impl GpuDeltaRule {
    pub fn new(gpu: &Gpu, shape: DeltaNetShape, weights: &DeltaNetWeights, slots: usize) -> Self {
        let DeltaNetShape { sizes, heads, .. } = shape;
        let decay = |head: usize| [weights.decay_rates[head], weights.dt_biases[head]];
        let decays: Vec<_> = (0..heads).flat_map(decay).collect();
        let query = |head| (shape.key_head(head) * sizes.key_dim) as u32;
        let queries: Vec<_> = (0..heads).map(query).collect();
        Self {
            config: DeltaRuleKernelConfig {
                heads,
                key_dim: sizes.key_dim,
                value_dim: sizes.value_dim,
                taps: sizes.conv_kernel_size,
                key_channels: sizes.key_heads * sizes.key_dim,
                channels: shape.channels(),
                slot_len: shape.slot_len(),
                warp_size: gpu.warp_size,
                warp_columns: MAX_WARP_STATE_COLUMNS.min(1 << sizes.value_dim.trailing_zeros()),
                thread_elements: sizes.key_dim.div_ceil(gpu.warp_size),
            },
            conv_weights: gpu.upload(f32::as_bytes(&weights.conv_weights)),
            decays: gpu.upload(f32::as_bytes(&decays)),
            query_offsets: gpu.upload(u32::as_bytes(&queries)),
            norm_weight: gpu.upload(f32::as_bytes(&weights.norm)),
            epsilon: weights.epsilon,
            state_slots: GpuKvCache::new(gpu, KvCacheFormat::F32, slots, 1, shape.slot_len()),
        }
    }

    pub fn copy_slots(&mut self, moves: &[(u32, u32)]) {
        self.state_slots.copy_blocks(moves);
    }

    pub fn forward(
        &self,
        input: DeltaNetProjections<Tensor<2>>,
        slot_table: &GpuStateSlotTable,
    ) -> Tensor<2> {
        let gpu = self.state_slots.gpu();
        let config = self.config;
        let [rows, width] = input.gates.dims();
        let input = input.map(GpuBuffer::from_tensor);
        let [convolved, readout, out] =
            [config.channels, width, width].map(|width| gpu.empty(rows * width));
        // Small steps count as decode, with a state for each row, and large ones as the prefill of one sequence.
        let states = if rows <= MAX_CUDA_GRAPH_ROWS { rows } else { 1 };
        let written = 4 * states * config.slot_len + convolved.bytes + 2 * out.bytes;
        gpu_counters::record_traffic(written + convolved.bytes, written);

        convolve::launch(
            &gpu.client,
            gpu.elementwise_grid(rows, config.channels),
            gpu.block_dim(),
            input.qkv.arg(),
            self.conv_weights.arg(),
            slot_table.table.arg(),
            self.state_slots.arg(),
            convolved.arg(),
            config,
        );
        delta_rule::launch(
            &gpu.client,
            grid(
                (width / config.warp_columns).div_ceil(WARPS_PER_BLOCK),
                rows,
                1,
            ),
            gpu.block_dim(),
            convolved.arg(),
            input.beta_dt.arg(),
            self.decays.arg(),
            self.query_offsets.arg(),
            slot_table.table.arg(),
            self.state_slots.arg(),
            readout.arg(),
            config,
        );
        gated_norm::launch(
            &gpu.client,
            grid(config.heads, rows, 1),
            gpu.block_dim(),
            readout.arg(),
            input.gates.arg(),
            self.norm_weight.arg(),
            out.arg(),
            config.value_dim,
            self.epsilon,
            gpu.warp_size,
        );
        gpu.wrap(out, [rows, width])
    }
}

/// A thread takes one channel.
#[cube(launch)]
fn convolve(
    qkv: &[f32],
    conv_weights: &[f32],
    slot_table: &[u32],
    slots: &mut [f32],
    convolved: &mut [f32],
    #[comptime] config: DeltaRuleKernelConfig,
) {
    let (first_row, channel) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    let count = slot_table
        [STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_TABLE_ROW_COUNT_WORD_INDEX]
        as usize;
    if channel >= config.channels || count == 0 {
        terminate!();
    }
    let from = slot_table[STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_READ_SLOT_WORD_INDEX];
    let newest = comptime!(config.taps - 1);
    let mut window = Array::<f32>::new(config.taps);
    #[unroll]
    for tap in 0..newest {
        window[tap] = 0.0f32;
        if from != NO_INDEX {
            window[tap] = slots[from as usize * config.slot_len + tap * config.channels + channel];
        }
    }
    for row in first_row..first_row + count {
        window[newest] = qkv[row * config.channels + channel];
        let mut sum = 0.0f32;
        #[unroll]
        for tap in 0..config.taps {
            sum = fma(
                conv_weights[tap * config.channels + channel],
                window[tap],
                sum,
            );
        }
        convolved[row * config.channels + channel] = sum * sigmoid(sum);
        #[unroll]
        for tap in 0..newest {
            window[tap] = window[tap + 1];
        }
        store_window(
            &window,
            slots,
            slot_table[STATE_SLOT_TABLE_ROW_WORDS * row + STATE_CHECKPOINT_SLOT_WORD_INDEX],
            config,
        );
    }
    store_window(
        &window,
        slots,
        slot_table[STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_WRITE_SLOT_WORD_INDEX],
        config,
    );
}

#[cube]
fn store_window(
    window: &Array<f32>,
    slots: &mut [f32],
    slot: u32,
    #[comptime] config: DeltaRuleKernelConfig,
) {
    if slot != NO_INDEX {
        #[unroll]
        for tap in 0..comptime!(config.taps - 1) {
            slots[slot as usize * config.slot_len
                + tap * config.channels
                + ABSOLUTE_POS_X as usize] = window[tap];
        }
    }
}

/// A warp takes a few columns of one head's state, and its threads share the rows.
#[cube(launch)]
fn delta_rule(
    convolved: &[f32],
    beta_dt: &[f32],
    decays: &[f32],
    query_offsets: &[u32],
    slot_table: &[u32],
    slots: &mut [f32],
    readout: &mut [f32],
    #[comptime] config: DeltaRuleKernelConfig,
) {
    let first_row = CUBE_POS_Y as usize;
    let count = slot_table
        [STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_TABLE_ROW_COUNT_WORD_INDEX]
        as usize;
    // The warp's first column among those of all heads.
    let output = ABSOLUTE_POS_X as usize / config.warp_size * config.warp_columns;
    let head = output / config.value_dim;
    if head >= config.heads || count == 0 {
        terminate!();
    }
    let lane = UNIT_POS as usize % config.warp_size;
    let start = output * config.key_dim + comptime!((config.taps - 1) * config.channels);
    let from = slot_table[STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_READ_SLOT_WORD_INDEX];
    let mut state = Array::<f32>::new(comptime!(config.warp_columns * config.thread_elements));
    #[unroll]
    for index in 0..comptime!(config.warp_columns * config.thread_elements) {
        let channel = lane + index % config.thread_elements * config.warp_size;
        state[index] = 0.0f32;
        if from != NO_INDEX && channel < config.key_dim {
            state[index] = slots[from as usize * config.slot_len
                + start
                + index / config.thread_elements * config.key_dim
                + channel];
        }
    }

    let mut query = Array::<f32>::new(config.thread_elements);
    let mut key = Array::<f32>::new(config.thread_elements);
    for row in first_row..first_row + count {
        let row_start = row * config.channels;
        load_normalized(
            convolved,
            row_start + query_offsets[head] as usize,
            &mut query,
            config,
        );
        load_normalized(
            convolved,
            row_start + query_offsets[head] as usize + config.key_channels,
            &mut key,
            config,
        );
        let beta = sigmoid(beta_dt[2 * row * config.heads + head]);
        let dt = beta_dt[(2 * row + 1) * config.heads + head] + decays[2 * head + 1];
        let decay = (decays[2 * head] * (dt.max(0.0f32) + (-dt.abs()).exp().log1p())).exp();
        #[unroll]
        for column in 0..config.warp_columns {
            let mut recalled = 0.0f32;
            #[unroll]
            for index in 0..config.thread_elements {
                recalled = fma(
                    state[column * config.thread_elements + index],
                    key[index],
                    recalled,
                );
            }
            let value = convolved[row_start + 2 * config.key_channels + output + column];
            converge();
            let delta = beta * fma(-decay, plane_sum(recalled), value);
            let mut sum = 0.0f32;
            #[unroll]
            for index in 0..config.thread_elements {
                let next = fma(
                    delta,
                    key[index],
                    decay * state[column * config.thread_elements + index],
                );
                state[column * config.thread_elements + index] = next;
                sum = fma(next, query[index], sum);
            }
            sum = plane_sum(sum) * comptime!(1.0 / (config.key_dim as f32).sqrt());
            if lane == 0 {
                readout[row * config.heads * config.value_dim + output + column] = sum;
            }
        }
        store_state(
            &state,
            slots,
            slot_table[STATE_SLOT_TABLE_ROW_WORDS * row + STATE_CHECKPOINT_SLOT_WORD_INDEX],
            start,
            config,
        );
    }
    store_state(
        &state,
        slots,
        slot_table[STATE_SLOT_TABLE_ROW_WORDS * first_row + STATE_WRITE_SLOT_WORD_INDEX],
        start,
        config,
    );
}

/// Loads a thread's part of a query or a key, L2-normalized. A whole warp must call it.
#[cube]
fn load_normalized(
    convolved: &[f32],
    start: usize,
    part: &mut Array<f32>,
    #[comptime] config: DeltaRuleKernelConfig,
) {
    let mut squares = 0.0f32;
    #[unroll]
    for index in 0..config.thread_elements {
        let channel = UNIT_POS as usize % config.warp_size + index * config.warp_size;
        part[index] = 0.0f32;
        if channel < config.key_dim {
            part[index] = convolved[start + channel];
        }
        squares = fma(part[index], part[index], squares);
    }
    converge();
    let scale = 1.0f32 / (plane_sum(squares) + L2_NORM_EPSILON).sqrt();
    #[unroll]
    for index in 0..config.thread_elements {
        part[index] *= scale;
    }
}

#[cube]
fn store_state(
    state: &Array<f32>,
    slots: &mut [f32],
    slot: u32,
    start: usize,
    #[comptime] config: DeltaRuleKernelConfig,
) {
    if slot != NO_INDEX {
        #[unroll]
        for index in 0..comptime!(config.warp_columns * config.thread_elements) {
            let channel = UNIT_POS as usize % config.warp_size
                + index % config.thread_elements * config.warp_size;
            if channel < config.key_dim {
                slots[slot as usize * config.slot_len
                    + start
                    + index / config.thread_elements * config.key_dim
                    + channel] = state[index];
            }
        }
    }
}

/// A thread block takes one head of one row.
#[cube(launch)]
fn gated_norm(
    readout: &[f32],
    gates: &[f32],
    norm_weight: &[f32],
    out: &mut [f32],
    dim: usize,
    epsilon: f32,
    #[comptime] warp_size: usize,
) {
    let start = (CUBE_POS_Y * CUBE_COUNT_X + CUBE_POS_X) as usize * dim;
    let scale = norm_scale(readout, start, dim, 0.0f32, epsilon, warp_size);
    for column in range_stepped(UNIT_POS as usize, dim, CUBE_DIM as usize) {
        let gate = gates[start + column];
        out[start + column] =
            readout[start + column] * scale * norm_weight[column] * gate * sigmoid(gate);
    }
}
