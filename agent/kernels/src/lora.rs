//! The matmuls of LoRA adapters, which are added to some rows of a linear layer's result.

use std::ops::Range;

use burn::tensor::Tensor;
use half::f16;
use izar_formats::adapter::LORA_SCALE;

use crate::cpu::isa::Isa;
use crate::cpu::pool;
use crate::cpu::small_matmul::{MatrixView, matmul_add, matmul_transposed};
use crate::{ComputeBackend, DeviceOps, LinearInput, values};

/// The most rows in one task of the thread pool.
const MAX_LORA_ROWS_PER_TASK: usize = 8;

/// An environment variable for tests: a smaller budget for adapters, in bytes.
const ADAPTER_BUDGET_ENV_VAR: &str = "IZAR_ADAPTER_BYTES";

/// An adapter's matrices A and B, for some outputs of a layer.
#[derive(Debug)]
pub struct LoraWeights {
    pub(crate) rank: usize,
    pub(crate) outputs: Range<usize>,
    /// `[rank, inputs]`.
    pub(crate) a: Vec<f16>,
    /// `[rank, outputs]`.
    pub(crate) b: Vec<f16>,
    /// A and B, while they are on the GPU that computes with them.
    #[cfg(feature = "gpu")]
    pub(crate) gpu_copy: std::sync::Mutex<std::sync::Weak<crate::cuda::GpuBuffer>>,
}

/// Consecutive rows, and the matrices of their adapter.
pub type LoraSegment<'a> = (Range<usize>, &'a [LoraWeights]);

impl LoraWeights {
    /// `a` is `[rank, inputs]`, and `b` is `[outputs, rank]`.
    pub fn new(outputs: Range<usize>, a: &[f32], b: &[f32]) -> Self {
        let rank = b.len() / outputs.len();
        let to_f16 = |values: &[f32]| values.iter().copied().map(f16::from_f32).collect();
        Self {
            rank,
            outputs,
            a: to_f16(a),
            b: to_f16(&MatrixView::new(b, rank).transposed().to_vec()),
            #[cfg(feature = "gpu")]
            gpu_copy: Default::default(),
        }
    }

    /// The memory for all adapters: `planned_bytes`, unless a test has asked for less.
    pub fn memory_budget(planned_bytes: usize) -> usize {
        let smaller = std::env::var(ADAPTER_BUDGET_ENV_VAR).unwrap_or_default();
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

    /// Panics unless the bytes are from [`LoraWeights::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let (sizes, weights) = bytes.split_at(3 * size_of::<usize>());
        let [rank, start, end] =
            [0_usize, 1, 2].map(|at| usize::from_ne_bytes(sizes.as_chunks().0[at]));
        let weights = weights.as_chunks::<2>().0;
        let (a, b) = weights.split_at(weights.len() - rank * (end - start));
        let to_f16 = |pairs: &[[u8; 2]]| pairs.iter().copied().map(f16::from_ne_bytes).collect();
        Self {
            rank,
            outputs: start..end,
            a: to_f16(a),
            b: to_f16(b),
            #[cfg(feature = "gpu")]
            gpu_copy: Default::default(),
        }
    }
}

impl DeviceOps {
    /// Adds `SCALE · B A x` to the rows of `y` that `segments` name, in ascending order. Nothing else may refer to `y`.
    pub fn add_lora(
        &self,
        x: LinearInput,
        y: Tensor<2>,
        segments: &[LoraSegment<'_>],
    ) -> Tensor<2> {
        match &self.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                self.add_lora_on_host(x, y, segments)
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => gpu.add_lora(x, y, segments),
        }
    }

    fn add_lora_on_host(
        &self,
        x: LinearInput,
        y: Tensor<2>,
        segments: &[LoraSegment<'_>],
    ) -> Tensor<2> {
        let inputs = x.rows.dims()[1];
        let shape @ [_, outputs] = y.dims();
        let x = values(x.rows);
        let mut y = values(y);

        let mut tasks = Vec::new();
        let mut remaining = &mut y[..];
        for (rows, loras) in segments.iter().rev() {
            let segment_out = remaining
                .split_off_mut(rows.start * outputs..)
                .expect("each row has a result");
            let x =
                x[rows.start * inputs..rows.end * inputs].chunks(MAX_LORA_ROWS_PER_TASK * inputs);
            let out =
                segment_out[..rows.len() * outputs].chunks_mut(MAX_LORA_ROWS_PER_TASK * outputs);
            tasks.extend(
                x.zip(out)
                    .map(|(x, out)| (*loras, MatrixView::new(x, inputs), out)),
            );
        }
        let isa = Isa::best();
        pool::for_each(&mut tasks, |_, (loras, x, out)| {
            for lora in loras.iter() {
                let mut shrunk = matmul_transposed(isa, *x, MatrixView::new(&lora.a, inputs));
                shrunk.iter_mut().for_each(|x| *x *= LORA_SCALE);
                let b = MatrixView::new(&lora.b, lora.outputs.len());
                matmul_add(
                    isa,
                    MatrixView::new(&shrunk, lora.rank),
                    b,
                    &mut out[lora.outputs.start..],
                    outputs,
                );
            }
        });
        self.tensor(y, shape)
    }
}
