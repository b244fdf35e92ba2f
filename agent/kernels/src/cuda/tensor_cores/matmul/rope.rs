//! The projection to queries, keys and values, with RoPE and the write to the KV cache in its epilogue.

use burn::tensor::DType;

use super::layout::COLUMN_OUTPUTS;
use crate::cuda::check::{KernelCheckKey, seeded_values};
use crate::cuda::gpu::GpuBuffer;
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::cuda::linear::MatmulEpilogue;
use crate::cuda::matrix::GpuMatrix;
use crate::cuda::step::GpuAttentionMetadata;
use crate::{BLOCK_TOKENS, GqaShape, KvCacheFormat, LinearInput};

/// More than a block of the KV cache, and than the smallest tiles.
const ROPE_CHECK_ROWS: usize = 19;

/// The epilogue that replaces [`GpuKvCache::rope_and_store`], with the same bits. Its result is the queries.
#[derive(Debug, Clone)]
pub struct RopeAndStore {
    shape: GqaShape,
    block_size: usize,
    pub(super) cos_sin: GpuBuffer,
    pub(super) block_table: GpuBuffer,
    pub(super) cache: GpuBuffer,
    pub(super) cache_dtype: DType,
}

impl RopeAndStore {
    pub fn query_width(&self) -> usize {
        self.shape.heads * self.shape.head_dim
    }

    /// The last fields of `Arguments` in `matmul_epilogue.cu`.
    pub(super) fn scalars(&self) -> [usize; 4] {
        let shape = self.shape;
        [shape.heads, shape.kv_heads, shape.head_dim, self.block_size]
    }
}

impl GpuMatrix {
    /// Projects `x`, rotates, stores keys and values, and returns the queries.
    pub(in crate::cuda) fn project_and_store(
        &self,
        x: LinearInput,
        shape: GqaShape,
        kv_cache: &mut GpuKvCache,
        metadata: &GpuAttentionMetadata,
    ) -> GpuBuffer {
        let is_fused = self.can_fuse_rope(shape, metadata)
            && self.gpu.verify_tensor_cores(
                KernelCheckKey::Rope([self.outputs, self.inputs, shape.head_dim], kv_cache.dtype),
                format_args!("the kernel matmul, with RoPE and {self},"),
                || self.check_rope(shape, kv_cache),
            );
        self.project_and_store_with(is_fused, x, shape, kv_cache, metadata)
    }

    fn project_and_store_with(
        &self,
        is_fused: bool,
        x: LinearInput,
        shape: GqaShape,
        kv_cache: &mut GpuKvCache,
        metadata: &GpuAttentionMetadata,
    ) -> GpuBuffer {
        if is_fused && let Some(tile_rows) = self.checked_tile_rows(&x) {
            let epilogue = MatmulEpilogue::RopeAndStore(RopeAndStore {
                shape,
                block_size: metadata.block_table.block_size,
                cos_sin: metadata.cos_sin.clone(),
                block_table: metadata.block_table.buffer.clone(),
                cache: kv_cache.buffer.clone(),
                cache_dtype: kv_cache.dtype,
            });
            let mapping = super::RowToMatrixMapping::RoundRobin;
            let queries =
                self.matmul_on_tensor_cores(x, mapping, (epilogue, DType::F32), tile_rows, None);
            return GpuBuffer::from_tensor(queries);
        }
        kv_cache.rope_and_store(shape, None, self.forward(x, MatmulEpilogue::None), metadata)
    }

    /// A lane must hold both channels of its pairs. The epilogue puts other outputs into a column than a plain one does,
    /// so all columns must have the same K splits, and lie in one buffer.
    fn can_fuse_rope(&self, shape: GqaShape, metadata: &GpuAttentionMetadata) -> bool {
        let layout = self.layout();
        self.can_use_tensor_cores()
            && self.permutation.is_none()
            && self.codes.len() == 1
            && COLUMN_OUTPUTS.is_multiple_of(shape.head_dim)
            && shape.head_dim >= 4
            && 2 * metadata.rope_pairs == shape.head_dim
            && [0, layout.columns].contains(&layout.unsplit_columns)
    }

    /// Compares the queries and the KV cache with those of separate kernels, bit for bit.
    fn check_rope(&self, shape: GqaShape, like: &GpuKvCache) -> Result<(), String> {
        let gpu = &self.gpu;
        let rows = ROPE_CHECK_ROWS;
        let blocks = rows.div_ceil(BLOCK_TOKENS);
        let counts = (1..=rows).flat_map(|count| [count, 2 * rows]);
        let table = gpu.upload_words(counts.chain(0..blocks).map(|word| word as u32).collect());
        let angles = gpu.tensor(
            seeded_values(rows * shape.head_dim, 2),
            [rows, shape.head_dim],
        );
        let metadata = GpuAttentionMetadata {
            tokens: table.clone(),
            block_table: BlockTable::new(table, rows, BLOCK_TOKENS, rows),
            cos_sin: GpuBuffer::from_tensor(angles),
            rope_pairs: shape.head_dim / 2,
        };
        let format = match like.dtype {
            DType::F16 => KvCacheFormat::F16,
            DType::BF16 => KvCacheFormat::Bf16,
            _ => KvCacheFormat::F32,
        };
        let run = |is_fused| {
            let mut kv_cache = GpuKvCache::new(gpu, format, blocks, BLOCK_TOKENS, like.slot_len);
            let x = gpu.tensor(seeded_values(rows * self.inputs, 1), [rows, self.inputs]);
            let queries =
                self.project_and_store_with(is_fused, x.into(), shape, &mut kv_cache, &metadata);
            let stored = kv_cache
                .buffer
                .slice(0, rows * like.slot_len * like.dtype.size());
            [gpu.read(&queries), gpu.read(&stored)]
        };
        if run(true) == run(false) {
            Ok(())
        } else {
            Err("its bits differ from those of the kernel split_heads".to_owned())
        }
    }
}
