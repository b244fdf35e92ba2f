//! The kernels that prepare the input of a matmul, unless the kernel before it has written 16 bits itself.

use std::sync::{Arc, Mutex, PoisonError};

use burn::tensor::{DType, Tensor};

use super::{CudaKernel, KernelLaunch, float_bits};
use crate::cuda::check::{KernelCheckKey, compare, seeded_values};
use crate::cuda::gpu::{Gpu, GpuBuffer};
use crate::{LinearInput, gpu_counters, values};

/// A row's span sums cover a multiple of this many inputs, so that the last stage of a matmul finds all of its own.
const SPAN_SUM_PADDING_INPUTS: usize = 256;
const SWIGLU_THREADS: usize = 256;

/// The form in which a matmul reads its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InputFormat {
    pub dtype: DType,
    pub inputs: usize,
    /// Weights with offsets need the sum of every so many inputs.
    pub summed_span: Option<usize>,
}

/// An input in an [`InputFormat`].
#[derive(Debug, Clone)]
pub(super) struct MatmulInput {
    pub rows: GpuBuffer,
    pub span_sums: Option<GpuBuffer>,
}

/// The forms that were made of one normalized input, for the next layer that reads it.
#[derive(Debug, Clone, Default)]
pub struct CastInputs(Arc<Mutex<Vec<(InputFormat, MatmulInput)>>>);

impl Gpu {
    /// Returns `x` in a format, with its norm applied. If `keeps_f32`, the same launch also prepares it for f32 weights.
    pub(super) fn matmul_input(
        &self,
        x: &LinearInput,
        format: InputFormat,
        keeps_f32: bool,
    ) -> MatmulInput {
        let Some(norm) = &x.norm else {
            let is_aligned = (x.rows.dims()[1] * format.dtype.size()).is_multiple_of(16);
            if x.rows.dtype() == format.dtype && is_aligned && format.summed_span.is_none() {
                return MatmulInput {
                    rows: GpuBuffer::from_any_tensor(x.rows.clone()),
                    span_sums: None,
                };
            }
            return self.cast_input(x, format, false).remove(0).1;
        };
        let mut casts = norm.casts.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, input)) = casts.iter().find(|(known, _)| *known == format) {
            return input.clone();
        }
        let made = self.cast_input(x, format, keeps_f32);
        casts.extend_from_slice(&made);
        made[0].1.clone()
    }

    /// Whether [`Gpu::swiglu_like_matmul`] may be used.
    pub(in crate::cuda) fn can_use_matmul_swiglu(&self) -> bool {
        self.verify_tensor_cores(
            KernelCheckKey::SwiGlu,
            format_args!("the kernel swiglu_rows"),
            || {
                let gate_up = self.tensor(seeded_values(1200, 1), [2, 600]);
                let got = values(self.swiglu_like_matmul(gate_up.clone()));
                compare(&got, &values(self.swiglu_portable(gate_up)), 1e-5)
            },
        )
    }

    /// Like [`Gpu::swiglu_portable`], with the bits of the tensor cores' epilogue.
    pub(in crate::cuda) fn swiglu_like_matmul(&self, gate_up: Tensor<2>) -> Tensor<2> {
        let [rows, gate_up_width] = gate_up.dims();
        let width = gate_up_width / 2;
        let out = self.empty(rows * width);
        gpu_counters::record_traffic(2 * out.bytes, out.bytes);
        let kernel = CudaKernel {
            name: "swiglu_rows",
            files: &["activations.cu"],
            threads: SWIGLU_THREADS,
            defines: vec![("IS_F16", 0)],
        };
        let launch = KernelLaunch {
            grid: [rows, width.div_ceil(SWIGLU_THREADS)],
            shared_bytes: 0,
            inputs: &[Some(&GpuBuffer::from_tensor(gate_up))],
            outputs: &[Some(&out)],
            scalars: &[width, float_bits(f32::MAX)],
            may_start_early: true,
            ..KernelLaunch::default()
        };
        // SAFETY: both buffers have these rows.
        unsafe { kernel.launch(self, launch) };
        self.wrap(out, [rows, width])
    }

    /// Returns the input in `format`, and then in f32 if `keeps_f32`.
    fn cast_input(
        &self,
        x: &LinearInput,
        format: InputFormat,
        keeps_f32: bool,
    ) -> Vec<(InputFormat, MatmulInput)> {
        let [rows, width] = x.rows.dims();
        let inputs = format.inputs;
        let stride = inputs.next_multiple_of(8);
        let span = format.summed_span.unwrap_or(0);
        let spans = inputs
            .next_multiple_of(SPAN_SUM_PADDING_INPUTS)
            .checked_div(span)
            .unwrap_or(0);
        let is_rounded = format.dtype != DType::F32;
        let rounded = is_rounded.then(|| self.empty(rows * stride / 2));
        let floats = (keeps_f32 || !is_rounded).then(|| self.empty(rows * stride));
        let span_sums = (spans > 0).then(|| self.empty(2 * rows * spans));
        let outputs = [&rounded, &floats, &span_sums].map(Option::as_ref);
        let source = GpuBuffer::from_tensor(x.rows.clone());
        let gain = x
            .norm
            .as_ref()
            .map(|norm| GpuBuffer::from_tensor(norm.weight.clone()));
        gpu_counters::record_traffic(
            4 * rows * inputs,
            outputs.iter().flatten().map(|out| out.bytes).sum(),
        );

        let threads = (inputs / 8)
            .next_power_of_two()
            .clamp(SPAN_SUM_PADDING_INPUTS / 4, 512);
        let kernel = CudaKernel {
            name: "cast_input",
            files: &["activations.cu"],
            threads,
            defines: vec![
                ("IS_F16", (format.dtype == DType::F16).into()),
                (
                    "IS_ALIGNED",
                    (inputs.is_multiple_of(4) && width.is_multiple_of(4)).into(),
                ),
                ("INPUTS", inputs),
                ("STRIDE", stride),
                ("SPAN", span),
                ("SPANS", spans),
            ],
        };
        let launch = KernelLaunch {
            grid: [rows, 1],
            // A float for each warp.
            shared_bytes: 4 * threads / 32,
            inputs: &[Some(&source), gain.as_ref()],
            outputs: &outputs,
            scalars: &[
                width,
                float_bits(x.norm.as_ref().map_or(0.0, |norm| norm.epsilon)),
            ],
            may_start_early: true,
            ..KernelLaunch::default()
        };
        // SAFETY: a row of `x` and the gain have at least `inputs`, and the outputs were sized above.
        unsafe { kernel.launch(self, launch) };

        let f32_format = InputFormat {
            dtype: DType::F32,
            inputs,
            summed_span: None,
        };
        let rounded = rounded.map(|rows| (format, MatmulInput { rows, span_sums }));
        let floats = floats.map(|rows| {
            (
                f32_format,
                MatmulInput {
                    rows,
                    span_sums: None,
                },
            )
        });
        rounded.into_iter().chain(floats).collect()
    }
}
