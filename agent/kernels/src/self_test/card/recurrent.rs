//! The checks of recurrent layers, and of the gates that come with them.

use izar_formats::model::config::Recurrent;

use super::{Check, ROUNDING, Verdict, tensor};
use crate::cuda::check::seeded;
use crate::recurrent::{Projected, Recurrence, Route, Routes, Shape, Weights};
use crate::{Grouped, values};

impl Check<'_> {
    /// A prompt that saves a checkpoint. Then it continues in place, beside a copy of that checkpoint.
    pub(super) fn recurrent(&self, sizes: Recurrent) -> Verdict {
        const ROWS: usize = 5;
        let heads = self.layer.heads;
        let shape = Shape {
            sizes,
            heads,
            first_head: 0,
        };
        let weights = Weights {
            taps: seeded(sizes.taps * shape.channels(), 1),
            rates: seeded(heads, 2).iter().map(|x| -x.abs()).collect(),
            biases: seeded(heads, 3),
            norm: seeded(sizes.value_dim, 4),
            // Large enough that the norm does not magnify the rounding of a head that reads almost nothing.
            epsilon: 1e-4,
        };
        let widths = Projected {
            qkv: shape.channels(),
            gates: heads * sizes.value_dim,
            controls: 2 * heads,
        };
        let route = |rows, from, to, saves| Route {
            rows,
            from,
            to,
            saves,
        };
        let steps = [
            vec![route(0..ROWS, None, 2, vec![(1, 0)])],
            vec![
                route(0..1, Some(2), 2, vec![]),
                route(1..ROWS, Some(1), 1, vec![]),
            ],
        ];
        self.both(ROUNDING, |ops| {
            let mut rule = Recurrence::new(ops, shape, weights.clone(), 3);
            let mut routes = Routes::new(ops);
            let mut results = Vec::new();
            for (seed, step) in (5..).zip(&steps) {
                routes.set(step, ROWS);
                let input = widths.map(|width| tensor(ops, [ROWS, width], seed));
                results.extend(values(rule.forward(ops, input, &routes)));
                rule.copy(&[(0, 1)]);
            }
            results
        })
    }

    pub(super) fn gates(&self) -> Verdict {
        let (heads, kv_heads, dim) = (
            self.layer.heads,
            self.layer.kv_heads(),
            self.layer.head_dim(),
        );
        let shape = Grouped {
            heads,
            kv_heads,
            dim,
            scale: 1.0,
        };
        self.both(ROUNDING, |ops| {
            let projected = tensor(ops, [3, 2 * (heads + kv_heads) * dim], 1);
            let x = ops.gate_heads(shape, tensor(ops, [3, heads * dim], 2), projected.clone());
            let x = ops.gate_rows(x, tensor(ops, [3, 1], 3));
            [x, ops.without_gates(shape, projected)]
                .map(values)
                .concat()
        })
    }
}
