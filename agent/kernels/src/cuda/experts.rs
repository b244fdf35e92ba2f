//! Fused MoE, without a host sync: the GPU routes each row to its top-k experts, sorts these *picks* (pairs of a row
//! and an expert) by expert, and runs one grouped matmul for each projection.
//!
//! The rules are those of `izar_models::experts`, against which the kernels are tested.

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;
use izar_formats::model::config::{self, RouterScoring};

use super::gpu::{Gpu, GpuBuffer, MIN_LOGIT, NO_INDEX, element_type, grid};
use super::linear::{MatmulEpilogue, RowToMatrixMapping};
use super::matrix::{GpuMatrix, WeightEncoding};
use super::nvidia::{claim_registers, launch_dependents};
use super::prequantized::RowExperts;
use super::rows::WARPS_PER_WIDE_BLOCK;
use crate::{LinearInput, gpu_counters};

/// The threads of the routing kernel's block, which divide a layer's experts among them.
const ROUTER_BLOCK_THREADS: u32 = 256;

/// With at most one pick for this many experts, few picks share an expert, and sorting them would not pay.
const MIN_EXPERTS_PER_UNSORTED_PICK: usize = 8;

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
        mut stacks: Option<[GpuMatrix; 2]>,
        first_expert: usize,
        swiglu_limit: Option<f32>,
    ) -> Self {
        for stack in stacks.iter_mut().flatten() {
            stack.token_matrices = (routing.per_token * stack.matrices).div_ceil(routing.count);
        }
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

    /// Applies the norm of `x` with one kernel, for the router and the experts.
    pub fn prepare_input(&self, x: &LinearInput) {
        if let Some([gate_up, _]) = &self.stacks {
            gate_up.prepare_input_with_f32(x);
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
        let experts = RowExperts {
            topk_ids: &topk_ids,
            first_expert: self.first_expert,
        };
        let picks = rows * self.routing.top_k;
        let mean_rows = picks as f32 / self.routing.experts as f32;
        // Few experts get more rows than this from a balanced router.
        let usual_rows = rows.min((mean_rows + 2.0 * mean_rows.sqrt()).ceil() as usize);
        let has_few_picks =
            rows == 1 || picks * MIN_EXPERTS_PER_UNSORTED_PICK <= self.routing.experts;
        let mut tile_tables = std::collections::HashMap::new();
        let mut matmul = |stack: &GpuMatrix, x: LinearInput, epilogue, dtype| {
            let x = stack.permute_input(x, Some(experts));
            let repeats = picks / x.rows.dims()[0];
            let fusion = stack.fusion(&x, &epilogue, dtype);
            let kernel = stack.select_kernel(usual_rows, true, fusion);
            let tile_rows = kernel.tile_rows;
            let mapping = if has_few_picks && kernel.uses_tensor_cores {
                RowToMatrixMapping::Picks {
                    experts,
                    repeats,
                    mean_rows,
                }
            } else {
                let sort = || self.sort_into_tiles(&topk_ids, stack.matrices, tile_rows);
                let table = tile_tables.entry(tile_rows).or_insert_with(sort);
                RowToMatrixMapping::Tiles {
                    table,
                    tile_rows,
                    repeats,
                    mean_rows,
                }
            };
            stack.launch(kernel, x, mapping, (epilogue, fusion.output_dtype))
        };
        let activated = matmul(
            gate_up,
            x,
            MatmulEpilogue::SwiGlu(self.swiglu_limit),
            down.input_dtype(),
        );
        // An expert's result can exceed the range of f16.
        let dtype = match down.encoding {
            WeightEncoding::F32 | WeightEncoding::F16 => DType::F32,
            _ => DType::BF16,
        };
        let results = matmul(down, activated.into(), MatmulEpilogue::None, dtype);

        let dtype = results.dtype();
        let results = GpuBuffer::from_any_tensor(results);
        let out = gpu.empty(rows * hidden);
        let vector_size = if hidden.is_multiple_of(4) { 4 } else { 1 };
        gpu_counters::record_traffic(results.bytes + out.bytes, out.bytes);
        combine::launch(
            &gpu.client,
            gpu.grid_over([rows, hidden / vector_size]),
            gpu.block_dim(),
            vector_size,
            results.sized_arg(dtype.size()),
            topk_ids.arg(),
            weights.arg(),
            GpuBuffer::from_tensor(residual).arg(),
            out.arg(),
            hidden / vector_size,
            self.first_expert,
            down.matrices,
            self.routing.top_k,
            element_type(dtype),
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
    launch_dependents();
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

/// A counting sort in one thread block. The order of an expert's picks is left to chance, because it changes no result.
#[cube(launch)]
fn sort(
    topk_ids: &[u32],
    table: &mut [u32],
    first_expert: usize,
    tile_rows: usize,
    #[comptime] experts: usize,
) {
    claim_registers();
    launch_dependents();
    let counts = Shared::<[Atomic<u32>]>::new_slice(experts);
    let mut tiles = Shared::<[u32]>::new_slice(comptime!(experts.next_multiple_of(4)));
    let (thread, step) = (UNIT_POS as usize, CUBE_DIM as usize);
    for expert in range_stepped(thread, experts, step) {
        counts[expert].store(0u32);
    }
    for word in range_stepped(thread, table.len(), step) {
        table[word] = NO_INDEX;
    }
    sync_storage();
    sync_cube();
    for pick in range_stepped(thread, topk_ids.len(), step) {
        let expert = topk_ids[pick] as usize;
        if expert >= first_expert && expert < first_expert + experts {
            counts[expert - first_expert].fetch_add(1u32);
        }
    }
    sync_cube();
    for expert in range_stepped(thread, experts, step) {
        tiles[expert] = counts[expert].load().div_ceil(tile_rows as u32);
    }
    sync_cube();

    // Each count becomes the position of the expert's next pick.
    for expert in range_stepped(thread, experts, step) {
        let mut earlier_tiles = 0u32;
        for other in 0..experts {
            earlier_tiles += select(other < expert, tiles[other], 0u32);
        }
        counts[expert].store(earlier_tiles * tile_rows as u32);
    }
    sync_cube();
    for pick in range_stepped(thread, topk_ids.len(), step) {
        let expert = topk_ids[pick] as usize;
        if expert >= first_expert && expert < first_expert + experts {
            let position = counts[expert - first_expert].fetch_add(1u32) as usize;
            let start = position / tile_rows * (1 + tile_rows);
            table[start + 1 + position % tile_rows] = pick as u32;
            if position.is_multiple_of(tile_rows) {
                table[start] = (expert - first_expert) as u32;
            }
        }
    }
}

/// Adds the results of a row's picks in the order of their experts, if this GPU has them. A row has `width` vectors.
#[cube(launch)]
fn combine<R: Float, V: Size>(
    results: &[Vector<R, V>],
    topk_ids: &[u32],
    weights: &[f32],
    residual: &[Vector<f32, V>],
    out: &mut [Vector<f32, V>],
    width: usize,
    first_expert: usize,
    experts: usize,
    #[comptime] top_k: usize,
    #[define(R)] _type: ElemType,
) {
    launch_dependents();
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        let mut sum = Vector::<f32, V>::new(0.0f32);
        #[unroll]
        for k in 0..top_k {
            let pick = row * top_k + k;
            let expert = topk_ids[pick] as usize;
            // Reading what another GPU's expert would have written lets all loads start together.
            let result = Vector::<f32, V>::cast_from(results[pick * width + column]);
            let added = fma(Vector::new(weights[pick]), result, sum);
            sum = select(
                expert >= first_expert && expert < first_expert + experts,
                added,
                sum,
            );
        }
        out[row * width + column] = sum + residual[row * width + column];
    }
}
