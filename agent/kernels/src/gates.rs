//! Sigmoid gates on every backend: for each output of attention, or for a whole row.
//!
//! Gated attention projects `[heads, 2, dim]` where other attention has its queries: each query is
//! followed by the logits of its head's gates. Keys and values come next, as usual.

use burn::tensor::activation::sigmoid;
use burn::tensor::{Tensor, s};

use crate::{Backend, Grouped, Ops, cpu, host, values};

impl Ops {
    /// Returns the input of [`Ops::attend`] from the projections of gated attention.
    pub fn without_gates(&self, shape: Grouped, projected: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => {
                let rest = projected
                    .clone()
                    .slice(s![.., 2 * shape.heads * shape.dim..]);
                Tensor::cat(vec![half(shape, projected, 0), rest], 1)
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.without_gates(shape, projected),
        }
    }

    /// Multiplies the result of [`Ops::attend`] by the gates in the same projections.
    pub fn gate_heads(&self, shape: Grouped, x: Tensor<2>, projected: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference => x * sigmoid(half(shape, projected, 1)),
            Backend::Cpu(isa) => {
                let dims = x.dims();
                let mut x = values(x);
                cpu::recurrent::gate_heads(*isa, &mut x, &values(projected), dims[0], shape.dim);
                self.tensor(x, dims)
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.gate(x, projected, Some(shape.dim)),
        }
    }

    /// Multiplies each row of `x` by the sigmoid of its logit. `logits` is `[rows, 1]`.
    pub fn gate_rows(&self, x: Tensor<2>, logits: Tensor<2>) -> Tensor<2> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => {
                // Burn's sigmoid might round a row differently, depending on its place in a vector.
                let dims = logits.dims();
                x * self.tensor(
                    values(logits).into_iter().map(host::sigmoid).collect(),
                    dims,
                )
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.gate(x, logits, None),
        }
    }
}

/// The queries (0) or the logits (1), `[rows, heads * dim]`.
fn half(Grouped { heads, dim, .. }: Grouped, projected: Tensor<2>, side: usize) -> Tensor<2> {
    let [rows, width] = projected.dims();
    let all = projected.reshape([rows, width / (2 * dim), 2 * dim]);
    let own = all.slice(s![.., ..heads, side * dim..(side + 1) * dim]);
    own.reshape([rows, heads * dim])
}
