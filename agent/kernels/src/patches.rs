//! What vision layers need beyond encoders, on any device. They compute the patches of a view in pieces,
//! so their attention takes keys, and then queries, a few rows at a time.

use burn::tensor::{Tensor, activation, s};

use crate::cpu::isa::Isa;
use crate::cpu::memory::{room, spare};
use crate::cpu::rows::{GELU_CUBIC, GELU_LINEAR};
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{Backend, Grouped, Ops, cpu, reference, values};

/// The keys and values of one view in one layer.
#[derive(Debug)]
pub struct Patches {
    shape: Grouped,
    stored: Stored,
    /// The patches so far.
    count: usize,
}

#[derive(Debug)]
enum Stored {
    Cpu(Isa, cpu::attention::Patches),
    /// Each is `[rows, 2 * heads * dim]`.
    Reference(Vec<Tensor<2>>),
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Cache>),
}

/// A rotation for each row of a piece.
#[derive(Debug)]
pub struct Angles(Turns);

#[derive(Debug)]
enum Turns {
    /// Cosines and sines, each `[rows, dim / 2]`.
    Cpu(Vec<f32>, Vec<f32>),
    /// Also on a card, which has no kernel for this rotation.
    Reference(Box<reference::Rotation>),
}

impl Ops {
    /// The approximation of [`Ops::gelu`] that uses tanh. A card has no kernel for it.
    pub fn gelu_tanh(&self, x: Tensor<2>) -> Tensor<2> {
        let with_burn = |x: Tensor<2>| {
            let factor = (x.clone() * x.clone()).mul_scalar(GELU_CUBIC);
            x.clone() * activation::sigmoid(x * factor.add_scalar(GELU_LINEAR))
        };
        match &self.backend {
            Backend::Reference => with_burn(x),
            Backend::Cpu(isa) => {
                let shape = x.dims();
                let mut x = values(x);
                cpu::rows::gelu_tanh(*isa, &mut x);
                self.tensor(x, shape)
            }
            #[cfg(feature = "gpu")]
            Backend::Card(_) => with_burn(x),
        }
    }
}

impl Patches {
    /// Has room for `rows`, including any padding. Each head has its own keys.
    pub fn new(ops: &Ops, shape: Grouped, rows: usize) -> Self {
        let stored = match &ops.backend {
            Backend::Reference => Stored::Reference(Vec::new()),
            Backend::Cpu(isa) => Stored::Cpu(*isa, cpu::attention::Patches::new(shape, rows)),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => Stored::Card(cuda::Cache::unpaged(card, shape, rows).into()),
        };
        Self {
            shape,
            stored,
            count: 0,
        }
    }

    /// Adds the keys and values of a piece, `[rows, 3 * heads * dim]`, and returns it. It has `count`
    /// patches; only the last piece may have [padding](Ops::padded) after them.
    pub fn extend(&mut self, ops: &Ops, qkv: Tensor<2>, count: usize) -> Tensor<2> {
        let qkv = match &mut self.stored {
            Stored::Cpu(_, patches) => {
                let (shape, qkv) = (qkv.dims(), values(qkv));
                patches.extend(&qkv[..count * shape[1]]);
                ops.tensor(qkv, shape)
            }
            Stored::Reference(pieces) => {
                let width = self.shape.heads * self.shape.dim;
                pieces.push(qkv.clone().slice(s![..count, width..]));
                qkv
            }
            #[cfg(feature = "gpu")]
            Stored::Card(cache) => {
                cache.put_from(self.shape, self.count, qkv.clone());
                qkv
            }
        };
        self.count += count;
        qkv
    }

    /// Attends the queries of a piece to all patches. Returns `[rows, heads * dim]`.
    pub fn attend(&self, ops: &Ops, qkv: Tensor<2>) -> Tensor<2> {
        let (heads, dim) = (self.shape.heads, self.shape.dim);
        let (rows, width) = (qkv.dims()[0], heads * dim);
        match &self.stored {
            Stored::Cpu(isa, patches) => {
                let (qkv, mut out) = (values(qkv), room(rows * width));
                patches.attend(*isa, &qkv, &mut out);
                spare(qkv);
                ops.tensor(out, [rows, width])
            }
            Stored::Reference(pieces) => {
                let part = |x: Tensor<2>, first: usize| {
                    let rows = x.dims()[0];
                    let part = x.slice(s![.., first..first + width]);
                    part.reshape([rows, heads, dim])
                };
                let both = Tensor::cat(pieces.clone(), 0);
                let queries = part(qkv, 0).swap_dims(0, 1).mul_scalar(self.shape.scale);
                reference::mixed(queries, part(both.clone(), 0), part(both, width), None)
                    .swap_dims(0, 1)
                    .reshape([rows, width])
            }
            #[cfg(feature = "gpu")]
            Stored::Card(cache) => {
                cache.attend_runs(self.shape, qkv, [(rows, self.count)].into_iter())
            }
        }
    }
}

impl Angles {
    /// `radians` is `[rows, dim / 2]`.
    pub fn new(ops: &Ops, radians: &[f32], dim: usize) -> Self {
        let cos = radians.iter().map(|angle| angle.cos()).collect();
        let sin = radians.iter().map(|angle| angle.sin()).collect();
        let with_burn = |cos, sin| {
            let shape = [2 * radians.len() / dim, 1, dim / 2];
            let rotation = reference::Rotation::new(ops.tensor(cos, shape), ops.tensor(sin, shape));
            Turns::Reference(rotation.into())
        };
        Self(match &ops.backend {
            Backend::Reference => with_burn(cos, sin),
            Backend::Cpu(_) => Turns::Cpu(cos, sin),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => with_burn(cos, sin),
        })
    }

    /// Rotates the pairs (i, i + dim / 2) of the queries and keys in `qkv`, `[rows, 3 * heads * dim]`.
    pub fn rotate(&self, ops: &Ops, shape: Grouped, qkv: Tensor<2>) -> Tensor<2> {
        let ([rows, width], dim) = (qkv.dims(), shape.dim);
        let rotated = 2 * shape.heads * dim;
        match &self.0 {
            Turns::Cpu(cos, sin) => {
                let mut qkv = values(qkv);
                let turns = cos.chunks_exact(dim / 2).zip(sin.chunks_exact(dim / 2));
                for (row, (cos, sin)) in qkv.chunks_exact_mut(width).zip(turns) {
                    for head in row[..rotated].chunks_exact_mut(dim) {
                        cpu::rows::rotate(head, cos, sin, false);
                    }
                }
                ops.tensor(qkv, [rows, width])
            }
            Turns::Reference(rotation) => {
                let heads = qkv.clone().slice(s![.., ..rotated]);
                let heads = rotation.apply(heads.reshape([rows, 2 * shape.heads, dim]), false);
                let values = qkv.slice(s![.., rotated..]);
                Tensor::cat(vec![heads.reshape([rows, rotated]), values], 1)
            }
        }
    }
}
