//! The checks of recurrent layers, and of the gates that come with them.

use izar_formats::model::config::GatedDeltaNetSpec;

use super::{F32_SUM_TOLERANCE, GpuSelfTest, SelfTestResult, seeded_tensor};
use crate::cuda::check::seeded_values;
use crate::recurrent::{
    DeltaNetProjections, DeltaNetShape, DeltaNetWeights, GatedDeltaRule, RecurrentStateSlots,
    StateSlotTable,
};
use crate::{GqaShape, values};

impl GpuSelfTest<'_> {
    /// Checks a prefill that saves a checkpoint. Then the sequence continues in place, beside a copy of that
    /// checkpoint.
    pub(super) fn check_recurrent(&self, sizes: GatedDeltaNetSpec) -> SelfTestResult {
        const TEST_STEP_ROWS: usize = 5;
        let heads = self.layer.heads;
        let shape = DeltaNetShape {
            sizes,
            heads,
            first_head: 0,
        };
        let weights = DeltaNetWeights {
            conv_weights: seeded_values(sizes.conv_kernel_size * shape.channels(), 1),
            decay_rates: seeded_values(heads, 2).iter().map(|x| -x.abs()).collect(),
            dt_biases: seeded_values(heads, 3),
            norm: seeded_values(sizes.value_dim, 4),
            // Large enough that the norm does not magnify the rounding of a head that reads almost nothing.
            epsilon: 1e-4,
        };
        let widths = DeltaNetProjections {
            qkv: shape.channels(),
            gates: heads * sizes.value_dim,
            beta_dt: 2 * heads,
        };
        let sequence = |rows, read_slot, write_slot, checkpoints| RecurrentStateSlots {
            rows,
            read_slot,
            write_slot,
            checkpoints,
        };
        let steps = [
            vec![sequence(0..TEST_STEP_ROWS, None, 2, vec![(1, 0)])],
            vec![
                sequence(0..1, Some(2), 2, vec![]),
                sequence(1..TEST_STEP_ROWS, Some(1), 1, vec![]),
            ],
        ];
        self.compare_with_cpu(F32_SUM_TOLERANCE, |ops| {
            let mut delta_rule = GatedDeltaRule::new(ops, shape, weights.clone(), 3);
            let mut slot_table = StateSlotTable::new(ops);
            let mut results = Vec::new();
            for (seed, step) in (5..).zip(&steps) {
                slot_table.set(step, TEST_STEP_ROWS);
                let input = widths.map(|width| seeded_tensor(ops, [TEST_STEP_ROWS, width], seed));
                results.extend(values(delta_rule.forward(ops, input, &slot_table)));
                delta_rule.copy_slots(&[(0, 1)]);
            }
            results
        })
    }

    pub(super) fn check_gates(&self) -> SelfTestResult {
        let heads = self.layer.heads;
        let kv_heads = self.layer.kv_heads();
        let head_dim = self.layer.head_dim();
        let shape = GqaShape {
            heads,
            kv_heads,
            head_dim,
            scale: 1.0,
        };
        self.compare_with_cpu(F32_SUM_TOLERANCE, |ops| {
            let projected = seeded_tensor(ops, [3, 2 * (heads + kv_heads) * head_dim], 1);
            let x = ops.gate_heads(
                shape,
                seeded_tensor(ops, [3, heads * head_dim], 2),
                projected.clone(),
            );
            let x = ops.gate_rows(x, seeded_tensor(ops, [3, 1], 3));
            [x, ops.strip_gates(shape, projected)].map(values).concat()
        })
    }
}
