//! The products of LoRA adapters, which are added to some rows of a linear layer's result.

use std::ops::Range;

use burn::tensor::Tensor;
use half::f16;
use izar_formats::adapter::SCALE;

use crate::cpu::isa::Isa;
use crate::cpu::pool;
use crate::cpu::small::{View, add_product, dots};
use crate::{Backend, Input, Ops, values};

/// The most rows in one task.
const ROWS: usize = 8;

/// An environment variable for tests: a smaller budget for adapters, in bytes.
const SMALLER_BUDGET: &str = "IZAR_ADAPTER_BYTES";

/// An adapter's matrices for some outputs of a layer.
#[derive(Debug)]
pub struct LowRank {
    pub(crate) rank: usize,
    pub(crate) outputs: Range<usize>,
    /// `[rank, inputs]`.
    pub(crate) a: Vec<f16>,
    /// `[rank, outputs]`.
    pub(crate) b: Vec<f16>,
    /// Both, while they are on the card that computes with them.
    #[cfg(feature = "gpu")]
    pub(crate) on_card: std::sync::Mutex<std::sync::Weak<crate::cuda::Buffer>>,
}

/// Neighbouring rows, and the matrices of their adapter.
pub type Run<'a> = (Range<usize>, &'a [LowRank]);

impl LowRank {
    /// `a` is `[rank, inputs]`, and `b` is `[outputs, rank]`.
    pub fn new(outputs: Range<usize>, a: &[f32], b: &[f32]) -> Self {
        let rank = b.len() / outputs.len();
        let halves = |values: &[f32]| values.iter().copied().map(f16::from_f32).collect();
        Self {
            rank,
            outputs,
            a: halves(a),
            b: halves(&View::new(b, rank).transposed().to_vec()),
            #[cfg(feature = "gpu")]
            on_card: Default::default(),
        }
    }

    /// The memory for all adapters: `planned_bytes`, unless a test has asked for less.
    pub fn budget(planned_bytes: usize) -> usize {
        let smaller = std::env::var(SMALLER_BUDGET).unwrap_or_default();
        planned_bytes.min(smaller.parse().unwrap_or(usize::MAX))
    }

    /// For another process of the same program: its sizes, then A and B.
    pub fn to_bytes(&self) -> Vec<u8> {
        let sizes = [self.rank, self.outputs.start, self.outputs.end];
        let mut bytes = sizes.map(usize::to_ne_bytes).concat();
        for matrix in [&self.a, &self.b] {
            bytes.extend(matrix.iter().flat_map(|x| x.to_ne_bytes()));
        }
        bytes
    }

    /// Panics unless the bytes are from [`LowRank::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let (sizes, weights) = bytes.split_at(3 * size_of::<usize>());
        let [rank, start, end] =
            [0_usize, 1, 2].map(|at| usize::from_ne_bytes(sizes.as_chunks().0[at]));
        let weights = weights.as_chunks::<2>().0;
        let (a, b) = weights.split_at(weights.len() - rank * (end - start));
        let halves = |pairs: &[[u8; 2]]| pairs.iter().copied().map(f16::from_ne_bytes).collect();
        Self {
            rank,
            outputs: start..end,
            a: halves(a),
            b: halves(b),
            #[cfg(feature = "gpu")]
            on_card: Default::default(),
        }
    }
}

impl Ops {
    /// Adds `SCALE · B A x` to the rows of `y` that `runs` name, in ascending order. Nothing else may refer
    /// to `y`.
    pub fn add_low_rank(&self, x: Input, y: Tensor<2>, runs: &[Run<'_>]) -> Tensor<2> {
        match &self.backend {
            Backend::Reference | Backend::Cpu(_) => self.add_low_rank_on_host(x, y, runs),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => card.add_low_rank(x, y, runs),
        }
    }

    fn add_low_rank_on_host(&self, x: Input, y: Tensor<2>, runs: &[Run<'_>]) -> Tensor<2> {
        let inputs = x.rows.dims()[1];
        let shape @ [_, outputs] = y.dims();
        let (x, mut y) = (values(x.rows), values(y));

        let mut tasks = Vec::new();
        let mut before = &mut y[..];
        for (rows, parts) in runs.iter().rev() {
            let own = before
                .split_off_mut(rows.start * outputs..)
                .expect("each row has a result");
            let x = x[rows.start * inputs..rows.end * inputs].chunks(ROWS * inputs);
            let out = own[..rows.len() * outputs].chunks_mut(ROWS * outputs);
            tasks.extend(
                x.zip(out)
                    .map(|(x, out)| (*parts, View::new(x, inputs), out)),
            );
        }
        let isa = Isa::best();
        pool::each(&mut tasks, |_, (parts, x, out)| {
            for part in parts.iter() {
                let mut low = dots(isa, *x, View::new(&part.a, inputs));
                low.iter_mut().for_each(|x| *x *= SCALE);
                let b = View::new(&part.b, part.outputs.len());
                add_product(
                    isa,
                    View::new(&low, part.rank),
                    b,
                    &mut out[part.outputs.start..],
                    outputs,
                );
            }
        });
        self.tensor(y, shape)
    }
}
