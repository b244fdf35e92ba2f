//! The step between the projections of multi-head latent attention (MLA) and its attention: the norm of the latent
//! vector, RoPE, and the write to the KV cache.

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, element_type, grid};
use super::kv_cache::{GpuKvCache, key_count, key_slot};
use super::nvidia::launch_dependents;
use super::rows::{norm_scale, rope_terms};
use super::step::GpuAttentionMetadata;
use crate::{MlaProjectedInputs, MlaShape, gpu_counters};

/// The compile-time parameters of the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct LatentKernelConfig {
    query_width: usize,
    latent_dim: usize,
    rope_pairs: usize,
    interleaved: bool,
    block_size: usize,
    warp_size: usize,
}

impl Gpu {
    /// See [`crate::DeviceOps::prepare_mla`].
    pub fn prepare_mla(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        metadata: &GpuAttentionMetadata,
    ) -> (Tensor<3>, Tensor<2>) {
        let rows = projections.kv.dims()[0];
        let new_kv = self.wrap(self.empty(rows * shape.key_dim), [rows, shape.key_dim]);
        let target = GpuKvCache::from_tensor(self, new_kv.clone());
        (
            target.join_latent(shape, projections, metadata, false),
            new_kv,
        )
    }
}

impl GpuKvCache {
    /// See [`crate::DeviceOps::prepare_and_attend_mla`].
    pub fn prepare_and_attend_mla(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        metadata: &GpuAttentionMetadata,
        output_dtype: DType,
    ) -> Tensor<3> {
        let queries = self.join_latent(shape, projections, metadata, true);
        self.attend_mla_as(shape, queries, &metadata.block_table, output_dtype)
    }

    /// Returns the queries, and stores each row's key: in its last slot if the cache `is_paged`, or else in row order.
    fn join_latent(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        metadata: &GpuAttentionMetadata,
        is_paged: bool,
    ) -> Tensor<3> {
        let gpu = &self.gpu;
        let [rows, heads, query_width] = projections.queries.dims();
        let query_dtype = projections.queries.dtype();
        let queries = gpu.empty(rows * heads * shape.key_dim);
        let bytes = queries.bytes + 4 * rows * shape.key_dim;
        gpu_counters::record_traffic(bytes, bytes);
        join_latent::launch(
            &gpu.client,
            grid(rows, heads + 1, 1),
            gpu.block_dim(),
            GpuBuffer::from_tensor(projections.absorbed).arg(),
            GpuBuffer::from_any_tensor(projections.queries).sized_arg(query_dtype.size()),
            GpuBuffer::from_tensor(projections.kv).arg(),
            GpuBuffer::from_tensor(projections.norm_weight.clone()).arg(),
            metadata.cos_sin.arg(),
            is_paged.then(|| metadata.block_table.buffer.arg()).into(),
            queries.arg(),
            self.arg(),
            projections.epsilon,
            LatentKernelConfig {
                query_width,
                latent_dim: shape.value_dim,
                rope_pairs: metadata.rope_pairs,
                interleaved: projections.interleaved,
                block_size: metadata.block_table.block_size,
                warp_size: gpu.warp_size,
            },
            [query_dtype, self.dtype].map(element_type),
        );
        gpu.wrap(queries, [rows, heads, shape.key_dim])
    }
}

/// A thread block takes one head of the queries; one more takes the new key.
#[cube(launch)]
fn join_latent<Q: Float, C: Float>(
    absorbed: &[f32],
    q: &[Q],
    kv: &[f32],
    norm_weight: &[f32],
    cos_sin: &[f32],
    table: ComptimeOption<&[u32]>,
    queries: &mut [f32],
    cache: &mut [C],
    epsilon: f32,
    #[comptime] config: LatentKernelConfig,
    #[define(Q, C)] _types: [ElemType; 2],
) {
    launch_dependents();
    let row = CUBE_POS_X as usize;
    let heads = CUBE_COUNT_Y as usize - 1;
    let latent_dim = config.latent_dim;
    let key_dim = comptime!(config.latent_dim + 2 * config.rope_pairs);
    if CUBE_POS_Y as usize == heads {
        let start = row * key_dim;
        let mut to = start;
        #[comptime]
        if let ComptimeOption::Some(table) = table {
            let count = key_count(table, row);
            if count == 0 {
                terminate!();
            }
            to = key_slot(table, row, count - 1, config.block_size) * key_dim;
        }
        let scale = norm_scale(kv, start, latent_dim, 0.0f32, epsilon, config.warp_size);
        for column in range_stepped(UNIT_POS as usize, latent_dim, CUBE_DIM as usize) {
            cache[to + column] = C::cast_from(kv[start + column] * scale * norm_weight[column]);
        }
        rope_into::<f32, C>(
            kv,
            start + latent_dim,
            cache,
            to + latent_dim,
            cos_sin,
            config,
        );
    } else {
        let head = row * heads + CUBE_POS_Y as usize;
        for column in range_stepped(UNIT_POS as usize, latent_dim, CUBE_DIM as usize) {
            queries[head * key_dim + column] = absorbed[head * latent_dim + column];
        }
        let from = (head + 1) * config.query_width - comptime!(2 * config.rope_pairs);
        rope_into::<Q, f32>(
            q,
            from,
            queries,
            head * key_dim + latent_dim,
            cos_sin,
            config,
        );
    }
}

#[cube]
fn rope_into<A: Float, B: Float>(
    x: &[A],
    from: usize,
    out: &mut [B],
    to: usize,
    cos_sin: &[f32],
    #[comptime] config: LatentKernelConfig,
) {
    let row = CUBE_POS_X as usize;
    for channel in range_stepped(
        UNIT_POS as usize,
        comptime!(2 * config.rope_pairs),
        CUBE_DIM as usize,
    ) {
        let (partner, cos, sin) =
            rope_terms(cos_sin, row, channel, config.rope_pairs, config.interleaved);
        let other = f32::cast_from(x[from + partner]);
        out[to + channel] = B::cast_from(fma(f32::cast_from(x[from + channel]), cos, other * sin));
    }
}
