//! The paged KV cache of a layer, and the kernels that write to it.
//!
//! A *slot* holds all that a layer keeps of one token: `[kv_heads, 2, dim]` for keys and values, or one latent vector.
//! Kernels find slots through a [`BlockTable`], so their launches never depend on the lengths of the sequences.

use burn::tensor::{Bytes, DType, Tensor};
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, NO_INDEX, WARPS_PER_BLOCK, element_type, grid};
use super::nvidia::launch_dependents;
use super::rows::{norm_scale, rope_terms};
use super::step::GpuAttentionMetadata;
use super::tensor_cores::AttentionPlans;
use crate::{BLOCK_TOKENS, GqaShape, KvCacheFormat, QkNorms, gpu_counters};

/// A layer's KV cache on a GPU, `[blocks, block_size, slot_len]`.
#[derive(Debug)]
pub struct GpuKvCache {
    pub(super) gpu: Gpu,
    pub(super) buffer: GpuBuffer,
    pub(super) dtype: DType,
    pub(super) slot_len: usize,
    block_words: usize,
    /// The weights of the query norm, then those of the key norm; copied at their first use. An encoder's
    /// layers share one cache, so there may be several.
    norms: Vec<(QkNorms, GpuBuffer)>,
}

/// The KV cache slots that each row of a step attends to. The last one is the row's own.
#[derive(Debug, Clone)]
pub struct BlockTable {
    /// For each row, its number of keys and where its list of blocks begins; then the lists. A padding row has no keys.
    pub(super) buffer: GpuBuffer,
    pub(super) rows: usize,
    /// The consecutive slots that one item of a list stands for: a whole KV block, or 1.
    pub(super) block_size: usize,
    /// No row has more keys.
    pub(super) max_keys: usize,
    pub(super) plans: AttentionPlans,
}

impl BlockTable {
    pub(super) fn new(buffer: GpuBuffer, rows: usize, block_size: usize, max_keys: usize) -> Self {
        Self {
            buffer,
            rows,
            block_size,
            max_keys,
            plans: AttentionPlans::default(),
        }
    }

    /// Lists the slots of each row one by one.
    pub fn from_slot_lists(gpu: &Gpu, lists: &[Vec<u32>]) -> Self {
        let mut table = Vec::new();
        let mut start = 2 * lists.len();
        for list in lists {
            table.extend([list.len() as u32, start as u32]);
            start += list.len();
        }
        table.extend(lists.iter().flatten());
        let buffer = gpu.alloc_growing(table.len());
        gpu.client.write(&buffer.handle, Bytes::from_elems(table));
        let max_keys = lists.iter().map(Vec::len).max().unwrap_or(0);
        Self::new(buffer, lists.len(), 1, max_keys)
    }

    /// One row with the first `count` slots of a cache, in blocks of `block_size`.
    pub fn contiguous(gpu: &Gpu, count: usize, block_size: usize) -> Self {
        let blocks = 0..count.div_ceil(block_size) as u32;
        let table = [count as u32, 2].into_iter().chain(blocks);
        Self::new(gpu.upload_words(table.collect()), 1, block_size, count)
    }

    /// Waits for the list of the first row, and returns it.
    pub fn read_first_list(&self, gpu: &Gpu) -> Vec<u32> {
        let table = gpu.read(&self.buffer);
        table[table[1] as usize..][..(table[0] as usize).div_ceil(self.block_size)].to_vec()
    }

    /// Adds to the GPU counters that a kernel reads `key_bytes` of each key.
    pub(super) fn record_reads(&self, key_bytes: usize) {
        match self.block_size {
            1 => gpu_counters::record_traffic(self.rows * self.max_keys * key_bytes, 0),
            block_size => gpu_counters::update(|total| {
                total.position_bytes += (key_bytes * block_size / BLOCK_TOKENS) as u64
            }),
        }
    }
}

impl GpuKvCache {
    /// Allocates `blocks` blocks of `block_len` slots. No kernel reads a slot before it is written.
    pub fn new(
        gpu: &Gpu,
        format: KvCacheFormat,
        blocks: usize,
        block_len: usize,
        slot_len: usize,
    ) -> Self {
        let dtype = match format {
            KvCacheFormat::F16 => DType::F16,
            KvCacheFormat::Bf16 => DType::BF16,
            KvCacheFormat::F32 => DType::F32,
        };
        // Blocks are moved as words.
        let block_len = (block_len * slot_len * dtype.size()).div_ceil(4);
        Self {
            gpu: gpu.clone(),
            buffer: gpu.alloc_persistent(4 * blocks * block_len),
            dtype,
            slot_len,
            block_words: block_len,
            norms: Vec::new(),
        }
    }

    /// Treats the rows of a tensor as slots.
    pub fn from_tensor(gpu: &Gpu, rows: Tensor<2>) -> Self {
        let slot_len = rows.dims()[1];
        Self {
            gpu: gpu.clone(),
            buffer: GpuBuffer::from_tensor(rows),
            dtype: DType::F32,
            slot_len,
            block_words: slot_len,
            norms: Vec::new(),
        }
    }

    pub fn gpu(&self) -> &Gpu {
        &self.gpu
    }

    /// Resets blocks to zero.
    pub fn clear_blocks(&mut self, blocks: &[u32]) {
        self.move_blocks(blocks.iter().flat_map(|to| [NO_INDEX, *to]).collect());
    }

    /// Copies whole blocks, given as `(from, to)`, one after the other.
    pub fn copy_blocks(&mut self, blocks: &[(u32, u32)]) {
        self.move_blocks(blocks.iter().flat_map(|(from, to)| [*from, *to]).collect());
    }

    /// Stores `new_kv`, `[rows, slot_len]`, in the last slot of each row.
    pub fn store(&self, new_kv: Tensor<2>, block_table: &BlockTable) {
        let gpu = &self.gpu;
        let new_kv = GpuBuffer::from_tensor(new_kv);
        gpu_counters::record_traffic(new_kv.bytes, new_kv.bytes / 4 * self.dtype.size());
        put::launch(
            &gpu.client,
            grid(block_table.rows, 1, 1),
            gpu.block_dim(),
            new_kv.arg(),
            block_table.buffer.arg(),
            self.arg(),
            self.slot_len,
            block_table.block_size,
            element_type(self.dtype),
        );
    }

    /// Applies the QK norm and RoPE to `qkv`, stores keys and values, and returns the queries.
    pub(super) fn rope_and_store(
        &mut self,
        shape: GqaShape,
        norms: Option<&QkNorms>,
        qkv: Tensor<2>,
        metadata: &GpuAttentionMetadata,
    ) -> GpuBuffer {
        let norm_weights = norms.map(|norms| self.norm_weights(norms));
        let gpu = &self.gpu;
        let rows = metadata.block_table.rows;
        let qkv = GpuBuffer::from_tensor(qkv);
        let queries = gpu.empty(rows * shape.heads * shape.head_dim);
        gpu_counters::record_traffic(
            qkv.bytes,
            queries.bytes + rows * self.slot_len * self.dtype.size(),
        );
        split_heads::launch(
            &gpu.client,
            grid(
                (shape.heads + 2 * shape.kv_heads).div_ceil(WARPS_PER_BLOCK),
                rows,
                1,
            ),
            gpu.block_dim(),
            qkv.arg(),
            norm_weights.as_ref().map(GpuBuffer::arg).into(),
            metadata.cos_sin.arg(),
            metadata.block_table.buffer.arg(),
            queries.arg(),
            self.arg(),
            shape.heads,
            shape.kv_heads,
            shape.head_dim,
            metadata.rope_pairs,
            norms.map_or(0.0, |norms| norms.epsilon),
            metadata.block_table.block_size,
            gpu.warp_size,
            element_type(self.dtype),
        );
        queries
    }

    pub(super) fn arg(&self) -> BufferArg {
        self.buffer.sized_arg(self.dtype.size())
    }

    fn norm_weights(&mut self, norms: &QkNorms) -> GpuBuffer {
        let cached = self
            .norms
            .iter()
            .find(|(cached, _)| std::sync::Arc::ptr_eq(&cached.q, &norms.q));
        cached
            .map(|(_, weights)| weights.clone())
            .unwrap_or_else(|| {
                let weights = self
                    .gpu
                    .upload(f32::as_bytes(&[&norms.q[..], &norms.k[..]].concat()));
                self.norms.push((norms.clone(), weights.clone()));
                weights
            })
    }

    fn move_blocks(&mut self, moves: Vec<u32>) {
        if moves.is_empty() {
            return;
        }
        let gpu = &self.gpu;
        gpu_counters::record_traffic(0, 2 * moves.len() * self.block_words);
        // If there is no memory for the list, this copy counts as refused. After `Gpu::upload_words`, CubeCL would skip
        // the kernel in silence.
        let list = gpu.empty(moves.len());
        gpu.client.write(&list.handle, Bytes::from_elems(moves));
        move_blocks::launch(
            &gpu.client,
            grid(self.block_words.div_ceil(gpu.block_dim().x as usize), 1, 1),
            gpu.block_dim(),
            list.arg(),
            self.buffer.arg(),
            self.block_words,
        );
    }
}

/// The number of keys of a row.
#[cube]
pub fn key_count(table: &[u32], row: usize) -> usize {
    table[2 * row] as usize
}

/// The slot of one of a row's keys.
#[cube]
pub fn key_slot(table: &[u32], row: usize, key: usize, #[comptime] block_size: usize) -> usize {
    table[table[2 * row + 1] as usize + key / block_size] as usize * block_size + key % block_size
}

#[cube(launch)]
fn put<C: Float>(
    new_kv: &[f32],
    table: &[u32],
    cache: &mut [C],
    width: usize,
    #[comptime] block_size: usize,
    #[define(C)] _type: ElemType,
) {
    let row = CUBE_POS_X as usize;
    let count = key_count(table, row);
    if count > 0 {
        let start = key_slot(table, row, count - 1, block_size) * width;
        for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
            cache[start + column] = C::cast_from(new_kv[row * width + column]);
        }
    }
}

/// A warp takes one head of the queries, keys or values.
#[cube(launch)]
fn split_heads<C: Float>(
    qkv: &[f32],
    norms: ComptimeOption<&[f32]>,
    cos_sin: &[f32],
    table: &[u32],
    queries: &mut [f32],
    cache: &mut [C],
    heads: usize,
    kv_heads: usize,
    dim: usize,
    rope_pairs: usize,
    epsilon: f32,
    #[comptime] block_size: usize,
    #[comptime] warp_size: usize,
    #[define(C)] _type: ElemType,
) {
    launch_dependents();
    let row = CUBE_POS_Y as usize;
    let head = ABSOLUTE_POS_X as usize / warp_size;
    let count = key_count(table, row);
    if head >= heads + 2 * kv_heads || count == 0 {
        terminate!();
    }
    let start = (row * (heads + 2 * kv_heads) + head) * dim;
    let mut scale = 1.0f32;
    if comptime!(norms.is_some()) {
        scale = norm_scale(qkv, start, dim, 0.0f32, epsilon, warp_size);
    }
    for channel in range_stepped(UNIT_POS as usize % warp_size, dim, warp_size) {
        let mut value = qkv[start + channel];
        if head < heads + kv_heads {
            let (partner, cos, sin) = rope_terms(cos_sin, row, channel, rope_pairs, false);
            let mut other = qkv[start + partner];
            #[comptime]
            if let ComptimeOption::Some(norms) = norms {
                let first = select(head < heads, 0, dim);
                value *= scale * norms[first + channel];
                other *= scale * norms[first + partner];
            }
            if channel < 2 * rope_pairs {
                value = fma(value, cos, other * sin);
            }
        }
        if head < heads {
            queries[(row * heads + head) * dim + channel] = value;
        } else {
            let head_slot =
                key_slot(table, row, count - 1, block_size) * kv_heads + (head - heads) % kv_heads;
            cache[(2 * head_slot + (head - heads) / kv_heads) * dim + channel] =
                C::cast_from(value);
        }
    }
}

/// A thread takes the same word of every block, so the moves keep their order.
#[cube(launch)]
fn move_blocks(moves: &[u32], cache: &mut [u32], block_words: usize) {
    if ABSOLUTE_POS < block_words {
        for index in 0..moves.len() / 2 {
            let mut word = 0u32;
            if moves[2 * index] != NO_INDEX {
                word = cache[moves[2 * index] as usize * block_words + ABSOLUTE_POS];
            }
            cache[moves[2 * index + 1] as usize * block_words + ABSOLUTE_POS] = word;
        }
    }
}
