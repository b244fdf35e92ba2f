//! Sigmoid gates on every backend: for each output of attention, or for a whole row.
//!
//! Gated attention projects `[heads, 2, dim]` where other attention has its queries: each query is
//! followed by the logits of its head's gates. Keys and values come next, as usual.

use burn::tensor::activation::sigmoid;
use burn::tensor::{Tensor, s};

use crate::{ComputeBackend, DeviceOps, GqaShape, cpu, host, values};

impl DeviceOps {
    /// Returns the input of [`DeviceOps::attend_gqa`] from the projections of gated attention.
    pub fn strip_gates(&self, shape: GqaShape, projected: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                let rest = projected
                    .clone()
                    .slice(s![.., 2 * shape.heads * shape.head_dim..]);
                Tensor::cat(vec![queries_or_gates(shape, projected, 0), rest], 1)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.strip_gates(shape, projected),
        }
    }

    /// Multiplies the result of [`DeviceOps::attend_gqa`] by the gates in the same projections.
    pub fn gate_heads(&self, shape: GqaShape, x: Tensor<2>, projected: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference => x * sigmoid(queries_or_gates(shape, projected, 1)),
            ComputeBackend::Cpu(isa) => {
                let dims = x.dims();
                let mut x = values(x);
                cpu::recurrent::gate_heads(
                    *isa,
                    &mut x,
                    &values(projected),
                    dims[0],
                    shape.head_dim,
                );
                self.tensor(x, dims)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.apply_gates(x, projected, Some(shape.head_dim)),
        }
    }

    /// Multiplies each row of `x` by the sigmoid of its logit. `logits` is `[rows, 1]`.
    pub fn gate_rows(&self, x: Tensor<2>, logits: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                // Burn's sigmoid might round a row differently, depending on its position in a SIMD vector.
                let dims = logits.dims();
                x * self.tensor(
                    values(logits).into_iter().map(host::sigmoid).collect(),
                    dims,
                )
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.apply_gates(x, logits, None),
        }
    }
}

/// The queries (0) or the logits (1), `[rows, heads * dim]`.
fn queries_or_gates(
    GqaShape {
        heads, head_dim, ..
    }: GqaShape,
    projected: Tensor<2>,
    side: usize,
) -> Tensor<2> {
    let [rows, width] = projected.dims();
    let paired = projected.reshape([rows, width / (2 * head_dim), 2 * head_dim]);
    let selected = paired.slice(s![.., ..heads, side * head_dim..(side + 1) * head_dim]);
    selected.reshape([rows, heads * head_dim])
}
