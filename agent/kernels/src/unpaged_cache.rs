//! Attention of one token to all keys of one sequence, without RoPE and without paging, on any device.

use burn::tensor::Tensor;

use crate::cpu::isa::Isa;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{ComputeBackend, DeviceOps, GqaShape, cpu, values};

/// The contiguous keys and values of one sequence in one layer.
#[derive(Debug)]
pub struct UnpagedKvCache {
    shape: GqaShape,
    storage: UnpagedKvStorage,
}

#[derive(Debug)]
enum UnpagedKvStorage {
    Host(cpu::attention::UnpagedKvCache),
    /// With the number of positions so far.
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuKvCache>, usize),
}

impl UnpagedKvCache {
    /// Has capacity for `positions`. Each head has its own keys, and a multiple of 16 channels.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(ops: &DeviceOps, shape: GqaShape, positions: usize) -> Self {
        let storage = match &ops.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => UnpagedKvStorage::Host(
                cpu::attention::UnpagedKvCache::new(shape.heads, shape.head_dim),
            ),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                UnpagedKvStorage::Gpu(cuda::GpuKvCache::unpaged(gpu, shape, positions).into(), 0)
            }
        };
        Self { shape, storage }
    }

    /// Adds positions: `[positions, 2 * heads * dim]` with keys, then values, or one row that ends with those.
    pub fn extend(&mut self, rows: Tensor<2>) {
        match &mut self.storage {
            UnpagedKvStorage::Host(host_cache) => {
                let key_column = rows.dims()[1] - 2 * self.shape.heads * self.shape.head_dim;
                host_cache.extend(&values(rows)[key_column..]);
            }
            #[cfg(feature = "gpu")]
            UnpagedKvStorage::Gpu(kv_cache, positions) => {
                kv_cache.store_from(self.shape, *positions, rows.clone());
                *positions += rows.dims()[0];
            }
        }
    }

    /// Attends the query with which a single `row` begins to all positions. Returns `[1, heads * dim]`.
    pub fn attend(&self, ops: &DeviceOps, row: Tensor<2>) -> Tensor<2> {
        match &self.storage {
            UnpagedKvStorage::Host(host_cache) => {
                let width = self.shape.heads * self.shape.head_dim;
                ops.tensor(
                    host_cache.attend(Isa::best(), &values(row)[..width]),
                    [1, width],
                )
            }
            #[cfg(feature = "gpu")]
            UnpagedKvStorage::Gpu(kv_cache, positions) => {
                let segment = cuda::VarlenSegment {
                    rows: 1,
                    slots: *positions,
                };
                kv_cache.attend_varlen(self.shape, row, [segment].into_iter())
            }
        }
    }
}
