//! What vision layers need beyond encoders, on any device. They compute the patches of a view in chunks, so their
//! attention takes keys, and then queries, a few rows at a time.

use burn::tensor::{Tensor, activation, s};

use crate::cpu::isa::Isa;
use crate::cpu::memory::{recycle_buffer, take_buffer};
use crate::cpu::rows::{GELU_CUBIC_COEFF, GELU_LINEAR_COEFF};
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{ComputeBackend, DeviceOps, GqaShape, cpu, reference, values};

/// The keys and values of one view in one layer.
#[derive(Debug)]
pub struct PatchKvCache {
    shape: GqaShape,
    storage: PatchKvStorage,
    /// The patches so far.
    patch_count: usize,
}

#[derive(Debug)]
enum PatchKvStorage {
    Cpu(Isa, cpu::attention::ImagePatchKv),
    /// Each is `[rows, 2 * heads * dim]`.
    Reference(Vec<Tensor<2>>),
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuKvCache>),
}

/// The RoPE angles for each row of a chunk of patches.
#[derive(Debug)]
pub struct PatchRope(PatchRopeTables);

#[derive(Debug)]
enum PatchRopeTables {
    /// Cosines and sines, each `[rows, dim / 2]`.
    Cpu(Vec<f32>, Vec<f32>),
    /// Also on a GPU, which has no kernel for this rotation.
    Reference(Box<reference::ReferenceRope>),
}

impl DeviceOps {
    /// The approximation of [`DeviceOps::gelu`] that uses tanh. A GPU has no kernel for it.
    pub fn gelu_tanh(&self, x: Tensor<2>) -> Tensor<2> {
        let with_burn = |x: Tensor<2>| {
            let factor = (x.clone() * x.clone()).mul_scalar(GELU_CUBIC_COEFF);
            x.clone() * activation::sigmoid(x * factor.add_scalar(GELU_LINEAR_COEFF))
        };
        match &self.backend {
            ComputeBackend::Reference => with_burn(x),
            ComputeBackend::Cpu(isa) => {
                let shape = x.dims();
                let mut x = values(x);
                cpu::rows::gelu_tanh(*isa, &mut x);
                self.tensor(x, shape)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => with_burn(x),
        }
    }
}

impl PatchKvCache {
    /// Has capacity for `rows`, including any padding. Each head has its own keys.
    pub fn new(ops: &DeviceOps, shape: GqaShape, rows: usize) -> Self {
        let storage = match &ops.backend {
            ComputeBackend::Reference => PatchKvStorage::Reference(Vec::new()),
            ComputeBackend::Cpu(isa) => {
                PatchKvStorage::Cpu(*isa, cpu::attention::ImagePatchKv::new(shape, rows))
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                PatchKvStorage::Gpu(cuda::GpuKvCache::unpaged(gpu, shape, rows).into())
            }
        };
        Self {
            shape,
            storage,
            patch_count: 0,
        }
    }

    /// Adds the keys and values of a chunk, `[rows, 3 * heads * dim]`, and returns it. It has `count` patches; only the
    /// last chunk may have [padding](DeviceOps::padded_rows) after them.
    pub fn extend(&mut self, ops: &DeviceOps, qkv: Tensor<2>, count: usize) -> Tensor<2> {
        let qkv = match &mut self.storage {
            PatchKvStorage::Cpu(_, patches) => {
                let shape = qkv.dims();
                let qkv = values(qkv);
                patches.extend(&qkv[..count * shape[1]]);
                ops.tensor(qkv, shape)
            }
            PatchKvStorage::Reference(chunks) => {
                let width = self.shape.heads * self.shape.head_dim;
                chunks.push(qkv.clone().slice(s![..count, width..]));
                qkv
            }
            #[cfg(feature = "gpu")]
            PatchKvStorage::Gpu(kv_cache) => {
                kv_cache.store_from(self.shape, self.patch_count, qkv.clone());
                qkv
            }
        };
        self.patch_count += count;
        qkv
    }

    /// Attends the queries of a chunk to all patches. Returns `[rows, heads * dim]`.
    pub fn attend(&self, ops: &DeviceOps, qkv: Tensor<2>) -> Tensor<2> {
        let heads = self.shape.heads;
        let dim = self.shape.head_dim;
        let rows = qkv.dims()[0];
        let width = heads * dim;
        match &self.storage {
            PatchKvStorage::Cpu(isa, patches) => {
                let qkv = values(qkv);
                let mut out = take_buffer(rows * width);
                patches.attend(*isa, &qkv, &mut out);
                recycle_buffer(qkv);
                ops.tensor(out, [rows, width])
            }
            PatchKvStorage::Reference(chunks) => {
                let split_heads = |x: Tensor<2>, first: usize| {
                    let rows = x.dims()[0];
                    let part = x.slice(s![.., first..first + width]);
                    part.reshape([rows, heads, dim])
                };
                let keys_values = Tensor::cat(chunks.clone(), 0);
                let queries = split_heads(qkv, 0)
                    .swap_dims(0, 1)
                    .mul_scalar(self.shape.scale);
                reference::softmax_attention(
                    queries,
                    split_heads(keys_values.clone(), 0),
                    split_heads(keys_values, width),
                    None,
                )
                .swap_dims(0, 1)
                .reshape([rows, width])
            }
            #[cfg(feature = "gpu")]
            PatchKvStorage::Gpu(kv_cache) => {
                let segment = cuda::VarlenSegment {
                    rows,
                    slots: self.patch_count,
                };
                kv_cache.attend_varlen(self.shape, qkv, [segment].into_iter())
            }
        }
    }
}

impl PatchRope {
    /// `radians` is `[rows, dim / 2]`.
    pub fn new(ops: &DeviceOps, radians: &[f32], dim: usize) -> Self {
        let cos = radians.iter().map(|angle| angle.cos()).collect();
        let sin = radians.iter().map(|angle| angle.sin()).collect();
        let with_burn = |cos, sin| {
            let shape = [2 * radians.len() / dim, 1, dim / 2];
            let rotation =
                reference::ReferenceRope::new(ops.tensor(cos, shape), ops.tensor(sin, shape));
            PatchRopeTables::Reference(rotation.into())
        };
        Self(match &ops.backend {
            ComputeBackend::Reference => with_burn(cos, sin),
            ComputeBackend::Cpu(_) => PatchRopeTables::Cpu(cos, sin),
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(_) => with_burn(cos, sin),
        })
    }

    /// Rotates the pairs (i, i + dim / 2) of the queries and keys in `qkv`, `[rows, 3 * heads * dim]`.
    pub fn rotate(&self, ops: &DeviceOps, shape: GqaShape, qkv: Tensor<2>) -> Tensor<2> {
        let [rows, width] = qkv.dims();
        let dim = shape.head_dim;
        let rotated = 2 * shape.heads * dim;
        match &self.0 {
            PatchRopeTables::Cpu(cos, sin) => {
                let mut qkv = values(qkv);
                let angles = cos.chunks_exact(dim / 2).zip(sin.chunks_exact(dim / 2));
                for (row, (cos, sin)) in qkv.chunks_exact_mut(width).zip(angles) {
                    for head in row[..rotated].chunks_exact_mut(dim) {
                        cpu::rows::apply_rope(head, cos, sin, false);
                    }
                }
                ops.tensor(qkv, [rows, width])
            }
            PatchRopeTables::Reference(rotation) => {
                let heads = qkv.clone().slice(s![.., ..rotated]);
                let heads = rotation.apply(heads.reshape([rows, 2 * shape.heads, dim]), false);
                let values = qkv.slice(s![.., rotated..]);
                Tensor::cat(vec![heads.reshape([rows, rotated]), values], 1)
            }
        }
    }
}
