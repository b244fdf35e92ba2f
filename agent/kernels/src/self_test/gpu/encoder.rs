//! The check of the kernels that only encoders and Whisper use.

use std::sync::Arc;

use izar_common::wire::agent::ComputeDevice;

use super::{F32_SUM_TOLERANCE, seeded_tensor};
use crate::cpu::isa::Isa;
use crate::cuda::check::{catch_kernel_panic, compare};
use crate::{BackendPreference, DeviceOps, GqaShape, LayerNorm, cuda, startup, values};

/// The length of each input: more keys than a warp reads at once.
const ENCODER_TEST_INPUT_TOKENS: usize = 37;

/// See [`DeviceOps::self_test_encoder`].
pub fn check(
    device: ComputeDevice,
    ops: &DeviceOps,
    shape: GqaShape,
    max_rows: usize,
) -> Result<(), cuda::Error> {
    let subject = "an encoder's attention".to_owned();
    let _step = startup::begin_stage(device, &format!("checking {subject}"));
    let width = shape.heads * shape.head_dim;
    let run = |ops: &DeviceOps, rows: usize| {
        let lengths = (0..rows)
            .step_by(ENCODER_TEST_INPUT_TOKENS)
            .map(|first| ENCODER_TEST_INPUT_TOKENS.min(rows - first));
        let attended = ops.encoder_attention(
            shape,
            seeded_tensor(ops, [rows, 3 * width], 1),
            &Arc::new(lengths.collect()),
        );
        let norm = LayerNorm {
            weight: seeded_tensor(ops, [width], 2),
            bias: seeded_tensor(ops, [width], 3),
            epsilon: 1e-5,
        };
        values(ops.gelu(ops.layer_norm(attended, &norm)))
    };
    let cpu = DeviceOps::cpu(BackendPreference::Kernels(Isa::best()));
    let [min_unsplit_rows, _] = cuda::attention_thresholds(shape.heads, shape.head_dim);
    let mut sizes = [ENCODER_TEST_INPUT_TOKENS + 2]
        .into_iter()
        .chain((min_unsplit_rows <= max_rows).then_some(min_unsplit_rows));
    let result = catch_kernel_panic(|| {
        sizes.try_for_each(|rows| compare(&run(ops, rows), &run(&cpu, rows), F32_SUM_TOLERANCE))
    });
    cuda::save_kernel_cache();
    result.flatten().map_err(|reason| cuda::Error::CheckFailed {
        device,
        subject,
        reason,
    })
}
