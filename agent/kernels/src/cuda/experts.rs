//! Fused MoE, without a host sync: the GPU routes each row to its top-k experts, sorts these *picks* (pairs of a row
//! and an expert) by expert, and runs one grouped matmul for each projection.
//!
//! The rules are those of `izar_models::experts`, against which the kernels are tested.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::{self, RouterScoring};

use super::gpu::{Gpu, GpuBuffer, MIN_LOGIT, NO_INDEX, grid};
use super::linear::{MatmulEpilogue, RowToMatrixMapping};
use super::matmul_check::MatmulFusion;
use super::matrix::GpuMatrix;
use super::nvidia::{claim_registers, converge};
use super::prequantized::RowExperts;
use super::rows::WARPS_PER_WIDE_BLOCK;
use crate::{LinearInput, gpu_counters};

/// The threads of the routing kernel's block, which divide a layer's experts among them.
const ROUTER_BLOCK_THREADS: u32 = 256;

/// The routed experts of a layer that one GPU has.
#[derive(Debug)]
pub struct GpuExperts {
    gpu: Gpu,
    routing: RouterKernelConfig,
    routed_scale: f32,
    router_bias: Option<GpuBuffer>,
    hash_table: Option<GpuBuffer>,
    /// The gate and up projections, and the down projections, from `first_expert` on.
    stacks: Option<[GpuMatrix; 2]>,
    first_expert: usize,
    swiglu_limit: Option<f32>,
}

/// The compile-time parameters of the routing kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct RouterKernelConfig {
    experts: usize,
    top_k: usize,
    scoring: RouterScoring,
    groups: usize,
    top_groups: usize,
    renormalizes: bool,
    has_image_bias: bool,
}

impl GpuExperts {
    /// `bias` and `table` are as in [`crate::experts::MoeRouter`].
    pub fn new(
        gpu: &Gpu,
        routing: &config::MoeSpec,
        (bias, table): (Option<&[f32]>, Option<&[u32]>),
        stacks: Option<[GpuMatrix; 2]>,
        first_expert: usize,
        swiglu_limit: Option<f32>,
    ) -> Self {
        Self {
            gpu: gpu.clone(),
            routing: RouterKernelConfig {
                experts: routing.count,
                top_k: routing.per_token,
                scoring: routing.scoring,
                groups: routing.groups,
                top_groups: routing.top_k_groups,
                renormalizes: routing.normalized,
                has_image_bias: bias.is_some_and(|bias| bias.len() > routing.count),
            },
            routed_scale: routing.scale,
            router_bias: bias.map(|bias| gpu.upload(f32::as_bytes(bias))),
            hash_table: table.map(|table| gpu.upload(u32::as_bytes(table))),
            stacks,
            first_expert,
            swiglu_limit,
        }
    }

    /// Adds the weighted sum of each row's experts to `residual`. Both it and `x` are `[rows, hidden]`; `logits` is
    /// `[rows, experts]`. Only a layer with a hash table or two biases needs the `tokens`.
    pub fn forward_add_residual(
        &self,
        x: LinearInput,
        logits: Tensor<2>,
        tokens: Option<&GpuBuffer>,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        #[cfg(feature = "cuda-tests")]
        let logits = super::score_replay::replace_near_scores(
            &self.gpu,
            crate::score_replay::TopKScorerKind::Router,
            logits,
        );
        let Some([gate_up, down]) = &self.stacks else {
            return residual;
        };
        let gpu = &self.gpu;
        let [rows, hidden] = residual.dims();
        let (topk_ids, weights) = self.route(logits, tokens);
        let mut tile_tables = std::collections::HashMap::new();
        let mut matmul = |stack: &GpuMatrix, x: LinearInput, epilogue| {
            let experts = RowExperts {
                topk_ids: &topk_ids,
                first_expert: self.first_expert,
            };
            let x = stack.permute_input(x, Some(experts));
            let repeats = rows * self.routing.top_k / x.rows.dims()[0];
            let rows_per_expert = (rows * self.routing.top_k).div_ceil(self.routing.experts);
            let kernel =
                stack.select_kernel(rows_per_expert, true, MatmulFusion::of(&x, &epilogue));
            let tile_rows = kernel.tile_rows;
            let table = tile_tables
                .entry(tile_rows)
                .or_insert_with(|| self.sort_into_tiles(&topk_ids, stack.matrices, tile_rows));
            stack.launch(
                kernel,
                x,
                RowToMatrixMapping::Tiles {
                    table,
                    tile_rows,
                    repeats,
                    mean_rows: (rows * self.routing.top_k) as f32 / self.routing.experts as f32,
                },
                epilogue,
            )
        };
        let activated = matmul(gate_up, x, MatmulEpilogue::SwiGlu(self.swiglu_limit));
        let expert_outputs =
            GpuBuffer::from_tensor(matmul(down, activated.into(), MatmulEpilogue::None));
        let out = gpu.empty(rows * hidden);
        gpu_counters::record_traffic(expert_outputs.bytes + out.bytes, out.bytes);
        combine::launch(
            &gpu.client,
            grid(hidden.div_ceil(gpu.block_dim().x as usize), rows, 1),
            gpu.block_dim(),
            expert_outputs.arg(),
            topk_ids.arg(),
            weights.arg(),
            GpuBuffer::from_tensor(residual).arg(),
            out.arg(),
            hidden,
            self.routing.top_k,
            self.first_expert,
            down.matrices,
        );
        gpu.wrap(out, [rows, hidden])
    }

    pub fn bytes(&self) -> usize {
        self.stacks.iter().flatten().map(GpuMatrix::bytes).sum()
    }

    /// Returns the experts of each row in ascending order, and their weights: `[rows, top_k]`.
    fn route(&self, logits: Tensor<2>, tokens: Option<&GpuBuffer>) -> (GpuBuffer, GpuBuffer) {
        let gpu = &self.gpu;
        let rows = logits.dims()[0];
        let logits = GpuBuffer::from_tensor(logits);
        let [topk_ids, weights] = [(); 2].map(|()| gpu.empty(rows * self.routing.top_k));
        let tokens = tokens.filter(|_| self.hash_table.is_some() || self.routing.has_image_bias);
        gpu_counters::record_traffic(logits.bytes, 2 * topk_ids.bytes);
        route::launch(
            &gpu.client,
            grid(rows, 1, 1),
            CubeDim::new_1d(ROUTER_BLOCK_THREADS),
            logits.arg(),
            self.router_bias.as_ref().map(GpuBuffer::arg).into(),
            self.hash_table.as_ref().map(GpuBuffer::arg).into(),
            tokens.map(GpuBuffer::arg).into(),
            topk_ids.arg(),
            weights.arg(),
            self.routed_scale,
            self.routing,
        );
        (topk_ids, weights)
    }

    /// Returns the table for [`RowToMatrixMapping::Tiles`], like vLLM's `moe_align_block_size`. It has room for the most tiles
    /// that can occur.
    fn sort_into_tiles(&self, topk_ids: &GpuBuffer, experts: usize, tile_rows: usize) -> GpuBuffer {
        let gpu = &self.gpu;
        let count = topk_ids.bytes / 4;
        let table = gpu.empty(count.min(count / tile_rows + experts) * (1 + tile_rows));
        gpu_counters::record_traffic(topk_ids.bytes, table.bytes);
        sort::launch(
            &gpu.client,
            grid(1, 1, 1),
            CubeDim::new_1d((WARPS_PER_WIDE_BLOCK * gpu.warp_size) as u32),
            topk_ids.arg(),
            table.arg(),
            self.first_expert,
            tile_rows,
            experts,
            gpu.warp_size,
        );
        table
    }
}

/// A thread block takes a row. An expert is selected if fewer than `top_k` others beat it.
#[cube(launch)]
fn route(
    logits: &[f32],
    bias: ComptimeOption<&[f32]>,
    table: ComptimeOption<&[u32]>,
    tokens: ComptimeOption<&[u32]>,
    topk_ids: &mut [u32],
    weights: &mut [f32],
    scale: f32,
    #[comptime] routing: RouterKernelConfig,
) {
    // NVRTC reads shared memory four numbers at a time, even past the end of an array.
    let mut scores = Shared::<[f32]>::new_slice(comptime!(routing.experts.next_multiple_of(4)));
    let mut selection_scores =
        Shared::<[f32]>::new_slice(comptime!(routing.experts.next_multiple_of(4)));
    let mut pick_counts =
        Shared::<[u32]>::new_slice(comptime!(routing.experts.next_multiple_of(4)));
    let (row, thread, step) = (CUBE_POS_X as usize, UNIT_POS as usize, CUBE_DIM as usize);

    for expert in range_stepped(thread, routing.experts, step) {
        scores[expert] = router_score(logits, row * routing.experts, expert, routing);
        let mut selection_score = scores[expert];
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            if comptime!(routing.has_image_bias) {
                // The highest bit marks an image placeholder.
                let is_image = (tokens.unwrap()[row] >> 31u32) as usize;
                selection_score += bias[is_image * routing.experts + expert];
            } else {
                selection_score += bias[expert];
            }
        }
        selection_scores[expert] = select(selection_score > MIN_LOGIT, selection_score, MIN_LOGIT);
    }
    sync_cube();
    if comptime!(routing.groups > 1) {
        keep_top_groups(&mut selection_scores, routing);
    }
    for expert in range_stepped(thread, routing.experts, step) {
        pick_counts[expert] =
            u32::cast_from(rank_of(&selection_scores, expert, routing.experts) < routing.top_k);
        #[comptime]
        if let ComptimeOption::Some(table) = table {
            // A table may name an expert twice.
            let start = tokens.unwrap()[row] as usize * routing.top_k;
            pick_counts[expert] = 0;
            for pick in 0..routing.top_k {
                pick_counts[expert] += u32::cast_from(table[start + pick] as usize == expert);
            }
        }
    }
    sync_cube();

    for expert in range_stepped(thread, routing.experts, step) {
        if pick_counts[expert] > 0 {
            let mut total = 0.0f32;
            let mut first_pick = row * routing.top_k;
            for other in 0..routing.experts {
                total += select(
                    pick_counts[other] > 0,
                    pick_counts[other] as f32 * scores[other],
                    0.0,
                );
                first_pick += select(other < expert, pick_counts[other] as usize, 0);
            }
            let factor = if routing.renormalizes {
                scale / (total + 1e-20)
            } else {
                scale
            };
            for pick in first_pick..first_pick + pick_counts[expert] as usize {
                topk_ids[pick] = expert as u32;
                weights[pick] = scores[expert] * factor;
            }
        }
    }
}

#[cube]
fn router_score(
    logits: &[f32],
    start: usize,
    expert: usize,
    #[comptime] routing: RouterKernelConfig,
) -> f32 {
    let logit = logits[start + expert];
    if comptime!(routing.scoring == RouterScoring::Softmax) {
        let mut total = 0.0f32;
        for other in 0..routing.experts {
            total += (logits[start + other] - logit).exp();
        }
        1.0 / total
    } else if comptime!(routing.scoring == RouterScoring::Sigmoid) {
        1.0 / (1.0 + (-logit).exp())
    } else {
        // WGSL has no logarithm of 1 + x, which a small x needs.
        let small = (-logit.abs()).exp();
        let series = small * (1.0 - small * (0.5 - small / 3.0));
        (logit.max(0.0) + select(small < 0.01, series, (1.0 + small).ln())).sqrt()
    }
}

/// Excludes the experts outside of the best groups.
#[cube]
fn keep_top_groups(selection_scores: &mut [f32], #[comptime] routing: RouterKernelConfig) {
    let mut groups = Shared::<[f32]>::new_slice(comptime!(routing.groups.next_multiple_of(4)));
    let group_size = comptime!(routing.experts / routing.groups);
    for group in range_stepped(UNIT_POS as usize, routing.groups, CUBE_DIM as usize) {
        let mut best = MIN_LOGIT.runtime();
        let mut second = MIN_LOGIT.runtime();
        for expert in group * group_size..(group + 1) * group_size {
            second = second.max(best.min(selection_scores[expert]));
            best = best.max(selection_scores[expert]);
        }
        if comptime!(routing.scoring != RouterScoring::Softmax && group_size > 1) {
            best += second;
        }
        groups[group] = best;
    }
    sync_cube();
    for expert in range_stepped(UNIT_POS as usize, routing.experts, CUBE_DIM as usize) {
        if rank_of(&groups, expert / group_size, routing.groups) >= routing.top_groups {
            selection_scores[expert] = MIN_LOGIT;
        }
    }
    sync_cube();
}

/// How many values are larger than the one at `index`, or equal and earlier.
#[cube]
fn rank_of(values: &[f32], index: usize, #[comptime] count: usize) -> usize {
    let mut better = 0usize;
    for other in 0..count {
        let is_better =
            values[other] > values[index] || (values[other] == values[index] && other < index);
        better += usize::cast_from(is_better);
    }
    better
}

/// A warp takes an expert: it counts the expert's tiles, then fills them.
#[cube(launch)]
fn sort(
    topk_ids: &[u32],
    table: &mut [u32],
    first_expert: usize,
    tile_rows: usize,
    #[comptime] experts: usize,
    #[comptime] warp_size: usize,
) {
    claim_registers();
    let mut tiles = Shared::<[u32]>::new_slice(comptime!(experts.next_multiple_of(4)));
    let (warp, lane) = (UNIT_POS as usize / warp_size, UNIT_POS as usize % warp_size);
    for word in range_stepped(UNIT_POS as usize, table.len(), CUBE_DIM as usize) {
        table[word] = NO_INDEX;
    }
    for expert in range_stepped(warp, experts, WARPS_PER_WIDE_BLOCK) {
        let mut count = 0u32;
        for pick in range_stepped(lane, topk_ids.len(), warp_size) {
            count += u32::cast_from(topk_ids[pick] as usize == first_expert + expert);
        }
        converge();
        tiles[expert] = plane_sum(count).div_ceil(tile_rows as u32);
    }
    sync_storage();
    sync_cube();
    for expert in range_stepped(warp, experts, WARPS_PER_WIDE_BLOCK) {
        let mut earlier_tiles = 0u32;
        for earlier in range_stepped(lane, expert, warp_size) {
            earlier_tiles += tiles[earlier];
        }
        let mut count = 0u32;
        for pick in range_stepped(lane, topk_ids.len(), warp_size) {
            count += u32::cast_from(topk_ids[pick] as usize == first_expert + expert);
        }
        converge();
        let mut position =
            plane_sum(earlier_tiles) as usize * tile_rows + plane_exclusive_sum(count) as usize;
        for pick in range_stepped(lane, topk_ids.len(), warp_size) {
            if topk_ids[pick] as usize == first_expert + expert {
                table[position / tile_rows * (1 + tile_rows)] = expert as u32;
                table[position / tile_rows * (1 + tile_rows) + 1 + position % tile_rows] =
                    pick as u32;
                position += 1;
            }
        }
    }
}

/// Adds the results of a row's picks in the order of their experts, if this GPU has them.
#[cube(launch)]
fn combine(
    results: &[f32],
    topk_ids: &[u32],
    weights: &[f32],
    residual: &[f32],
    out: &mut [f32],
    hidden: usize,
    top_k: usize,
    first_expert: usize,
    experts: usize,
) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let mut sum = 0.0f32;
        for pick in row * top_k..(row + 1) * top_k {
            let expert = topk_ids[pick] as usize;
            if expert >= first_expert && expert < first_expert + experts {
                sum = fma(weights[pick], results[pick * hidden + column], sum);
            }
        }
        out[row * hidden + column] = sum + residual[row * hidden + column];
    }
}
