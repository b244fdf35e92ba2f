//! The check of the kernels that only encoders and Whisper use.

use std::sync::Arc;

use izar_common::wire::agent::Device;

use super::{ROUNDING, tensor};
use crate::cpu::isa::Isa;
use crate::cuda::check::{attempt, compare};
use crate::{Grouped, LayerNorm, Ops, Path, cuda, startup, values};

/// More keys than a plane reads at once.
const LENGTH: usize = 37;

/// See [`Ops::self_test_encoder`].
pub fn check(
    device: Device,
    ops: &Ops,
    shape: Grouped,
    most_rows: usize,
) -> Result<(), cuda::Error> {
    let what = "an encoder's attention".to_owned();
    let _step = startup::step(device, &format!("checking {what}"));
    let width = shape.heads * shape.dim;
    let run = |ops: &Ops, rows: usize| {
        let lengths = (0..rows)
            .step_by(LENGTH)
            .map(|first| LENGTH.min(rows - first));
        let mixed = ops.encode(
            shape,
            tensor(ops, [rows, 3 * width], 1),
            &Arc::new(lengths.collect()),
        );
        let norm = LayerNorm {
            weight: tensor(ops, [width], 2),
            bias: tensor(ops, [width], 3),
            epsilon: 1e-5,
        };
        values(ops.gelu(ops.layer_norm(mixed, &norm)))
    };
    let cpu = Ops::cpu(Path::Kernels(Isa::best()));
    let [unsplit, _] = cuda::attention_thresholds(shape.heads, shape.dim);
    let mut sizes = [LENGTH + 2]
        .into_iter()
        .chain((unsplit <= most_rows).then_some(unsplit));
    let verdict =
        attempt(|| sizes.try_for_each(|rows| compare(&run(ops, rows), &run(&cpu, rows), ROUNDING)));
    cuda::save_kernels();
    verdict
        .flatten()
        .map_err(|why| cuda::Error::Wrong { device, what, why })
}
