//! The checks of what DeepSeek-V4 computes around its attention.

use izar_formats::model::config::Windowed;

use super::{Check, ROUNDING, Verdict, ratio, tensor};
use crate::cuda::check::{compare, seeded};
use crate::cuda::{Cache, Keys, Turn};
use crate::host::streams::{Weights, remember};
use crate::host::{Angles, add_scaled, entries, rms_norm};
use crate::sparse::Entries;
use crate::{CacheFormat, values};

const ROWS: usize = 2;
const EPSILON: f32 = 1e-6;

impl Check<'_> {
    /// Begins streams, adds a memory, passes a block, and folds them as at the model's end.
    pub(super) fn streams(&self) -> Verdict {
        let shape = &self.shapes.streams.expect("the model has streams");
        let (card, ops, hidden, count) = (self.card, self.ops, self.shapes.hidden, shape.streams);
        let width = count * hidden;
        let row_of =
            |row: usize, width: usize, seed| seeded((row + 1) * width, seed).split_off(row * width);

        let mut got = card.begin_streams(tensor(ops, [ROWS, hidden], 1), count);
        let memory = tensor(ops, [ROWS, width + hidden], 2);
        card.remember(&mut got, memory, tensor(ops, [width], 3), EPSILON);
        let mut expected: [_; ROWS] = std::array::from_fn(|row| {
            let mut streams = row_of(row, hidden, 1).repeat(count);
            let memory = row_of(row, width + hidden, 2);
            remember(&mut streams, &memory, &seeded(width, 3), EPSILON);
            streams
        });

        for outputs in [(2 + count) * count, count] {
            let terms = [5, 6].map(|seed| tensor(ops, [outputs], seed));
            let weights = card.weigh_streams(tensor(ops, [ROWS, outputs], 4), terms, shape);
            let folded = card.fold_streams(got.clone(), weights.clone(), count);
            if outputs > count {
                card.spread_streams(&mut got, weights, folded.clone());
            }
            let [scales, bases] = [5, 6].map(|seed| seeded(outputs, seed));
            let mut x = vec![0.0; ROWS * hidden];
            for (row, x) in x.chunks_mut(hidden).enumerate() {
                let products = row_of(row, outputs, 4);
                let logit = |at: usize| products[at] * scales[at] + bases[at];
                let weights = Weights::new(&(0..outputs).map(logit).collect::<Vec<_>>(), shape);
                weights.fold(&expected[row], x);
                if outputs > count {
                    weights.spread(&mut expected[row], x);
                }
            }
            compare(&values(folded), &x, ROUNDING)?;
        }
        compare(&values(got), &expected.concat(), ROUNDING)
    }

    /// Every way in which heads are normalized and rotated.
    pub(super) fn turns(&self) -> Verdict {
        let (heads, dim) = (self.layer.heads, self.layer.head_dim());
        let frequencies = seeded(self.layer.rotary_dim() / 2, 1);
        let angles: [_; ROWS] = std::array::from_fn(|row| Angles::new(&frequencies, row + 2));
        let numbers = angles.iter().flat_map(Angles::numbers).collect();
        let on_card = self.card.tensor(numbers, [ROWS, 2 * frequencies.len()]);
        let gain = tensor(self.ops, [dim], 2);
        for (turn, norm) in [
            (Turn::Forth, None),
            (Turn::Back, None),
            (Turn::Normed(EPSILON, None), Some(vec![1.0; dim])),
            (Turn::Normed(EPSILON, Some(&gain)), Some(seeded(dim, 2))),
        ] {
            let mut got = tensor(self.ops, [ROWS, heads * dim], 3);
            self.card.turn(&mut got, dim, &on_card, turn);
            let mut expected = seeded(ROWS * heads * dim, 3);
            if let Some(norm) = norm {
                rms_norm(&mut expected, &norm, EPSILON);
            }
            for (row, angles) in expected.chunks_mut(heads * dim).zip(&angles) {
                match turn {
                    Turn::Back => angles.inverse().rotate(row, dim),
                    _ => angles.rotate(row, dim),
                }
            }
            compare(&values(got), &expected, ROUNDING)?;
        }
        Ok(())
    }

    /// The first entries of a sequence, without and with a bias.
    pub(super) fn compressor(&self) -> Verdict {
        let Windowed {
            compression: shape,
            head_dim: dim,
            ..
        } = *self.layer.windowed().expect("the layer has a window");
        let (count, width) = (shape.groups() * shape.ratio, shape.groups() * dim);
        let list = |row: usize| (0..count as u32).rev().take(row + 1).collect();
        let keys = Keys::listed(self.card, &(0..count).map(list).collect::<Vec<_>>());
        let cache = Cache::new(self.card, CacheFormat::F32, 1, count, 2 * width);
        cache.put(tensor(self.ops, [count, 2 * width], 1), &keys);

        let mut tokens = seeded(count * 2 * width, 1);
        for bias in [None, Some(&tensor(self.ops, [shape.ratio * width], 2))] {
            let added = bias.cloned().map(values).unwrap_or_default();
            for (token, added) in tokens
                .chunks_mut(2 * width)
                .zip(added.chunks(width).cycle())
            {
                add_scaled(&mut token[width..], 1.0, added);
            }
            let tokens: Vec<_> = tokens.chunks(2 * width).map(Into::into).collect();
            let mut expected = vec![0.0; count * dim];
            for end in (shape.ratio..=count).step_by(shape.ratio) {
                let entry = &mut expected[(end - 1) * dim..][..dim];
                entries::average(shape, &tokens[..end], entry);
            }
            let got = cache.compress(&keys, shape, bias);
            compare(&values(got), &expected, ROUNDING)?;
        }
        Ok(())
    }

    /// Rows whose blocks all fit, and rows with more, the last of which is full or not.
    pub(super) fn candidates(&self) -> Verdict {
        let rule = self.layer.windowed().and_then(|sizes| sizes.candidates);
        let rule = rule.expect("the layer chooses candidates");
        let room = rule.blocks * rule.block_size;
        for count in [room, room + 1, 2 * room] {
            let scores = tensor(self.ops, [1, count], 1);
            let keys = Keys::first(self.card, count, Entries::run(ratio(self.layer)));
            let chosen = self.card.candidates(scores, &keys, rule);
            self.compare_choice(&chosen, &entries::candidates(&seeded(count, 1), rule))?;
        }
        // Later indexers get the candidates one by one.
        self.choice(1)
    }
}
