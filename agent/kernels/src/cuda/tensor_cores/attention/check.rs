//! Compares flash attention with the portable kernel, which `self_test` has compared with the CPU.
//!
//! Short rows meet the masks. Three long ones meet what only long prompts do: stages without a mask, the later
//! chunks of a split, and sums that are scaled because a late key outweighs all before it. Their lists name the same
//! few slots again and again, so the cache stays small.

use std::f32::consts::{LN_2, LOG2_E};

use burn::tensor::DType;

use super::Spread;
use super::layout::CHUNK;
use crate::cuda::attention::{Prior, Shape};
use crate::cuda::cache::{Cache, Keys};
use crate::cuda::card::Buffer;
use crate::cuda::check::{compare, seeded};
use crate::{Input, values};

/// More than a chunk, and no whole number of stages.
const SHORT: usize = CHUNK + 37;
const SHORT_ROWS: usize = 16;
/// The fewest keys of the longest row. It has more if no split would take a second chunk otherwise.
const LONG: usize = 4200;
/// The last [`SHORT`] keys of the longest row are larger by this factor. Otherwise they would vanish in its average.
const LOUDER: f32 = 4.0;

impl Cache {
    pub(super) fn check_flash(&self, shape: Shape, run: usize) -> Result<(), String> {
        let (card, layout) = (&self.card, shape.layout(run));
        let quiet = (layout.splits * layout.chunk).max(LONG - SHORT);
        let (cache, keys) = self.sample_with(run, Some(quiet.next_multiple_of(run)));
        let heads = keys.rows * shape.heads;
        // Every type of factor holds the scaled queries exactly, and ordinary logits deviate by 1 to 2.
        let numbers = |count, seed| {
            let mut numbers = seeded(count, seed);
            numbers
                .iter_mut()
                .for_each(|x| *x = (*x * 128.0).round() / 128.0);
            Buffer::of(card.tensor(numbers, [count]))
        };
        let usual_scale = 3.0 * LOG2_E / (shape.width as f32).sqrt();
        let scale = LN_2 * usual_scale.log2().ceil().exp2();
        let queries = numbers(heads * shape.width, 2);
        let prior = Prior {
            logits: numbers(heads, 3),
            values: Some(numbers(heads * shape.rank, 4)),
        };
        let read = |(out, logits)| {
            [
                values(card.wrap(out, [heads, shape.rank])),
                values(card.wrap(logits, [heads])),
            ]
        };
        let flash =
            |spread| read(cache.flash_in(spread, shape, scale, &queries, &keys, Some(&prior)));

        let expected = read(cache.attend_portably(shape, scale, &queries, &keys, Some(&prior)));
        let whole = flash(Spread::WHOLE);
        for (got, expected) in whole.iter().zip(&expected) {
            // The long rows differ in size from the others, so each is judged alone.
            let width = got.len() / keys.rows;
            let long_rows = (SHORT_ROWS..keys.rows).map(|row| row..row + 1);
            for rows in std::iter::once(0..SHORT_ROWS).chain(long_rows) {
                let own = rows.start * width..rows.end * width;
                compare(&got[own.clone()], &expected[own], self.tolerance()).map_err(|why| {
                    match rows.start {
                        0 => why,
                        _ => format!("in a long row, {why}"),
                    }
                })?;
            }
        }
        for spread in [Spread::over_card(&layout), Spread::FINEST] {
            let cut = flash(spread);
            let mut parts = cut.iter().zip(&whole);
            parts.try_for_each(|(cut, whole)| compare(cut, whole, 0.0))?;
        }
        Ok(())
    }

    /// A small cache like this one, with seeded numbers in blocks that run backwards. Its rows see several
    /// chunks or a few keys, and all but the first belong to one sequence.
    pub(in crate::cuda::tensor_cores) fn sample(&self, run: usize) -> (Self, Keys) {
        self.sample_with(run, None)
    }

    /// Relative to the largest result. Queries and weights are rounded like the keys.
    pub(in crate::cuda::tensor_cores) fn tolerance(&self) -> f32 {
        if self.dtype == DType::F16 {
            2e-3
        } else {
            1.5e-2
        }
    }

    /// Like [`Cache::sample`]. Given a number of `quiet` keys, three long rows follow. The first must mask the
    /// loud keys that its neighbour sees. The last is a sequence of its own, and sees most of them without a mask.
    fn sample_with(&self, run: usize, quiet: Option<usize>) -> (Self, Keys) {
        let (card, items) = (&self.card, SHORT.div_ceil(run) + 1);
        let mut numbers = seeded(2 * items * run * self.width, 1);
        numbers[items * run * self.width..]
            .iter_mut()
            .for_each(|x| *x *= LOUDER);
        let stored = card.tensor(numbers, [2 * items * run, self.width]);
        let mut cache = Self::of(card, stored.clone());
        (cache.buffer, cache.dtype) = (card.rounded(Input::from(stored), self.dtype), self.dtype);

        // Each row's number of keys, and the items of the list that it skips.
        let mut rows = vec![(SHORT, 0), (CHUNK, 1), (CHUNK + 1, 1)];
        rows.extend((1..=SHORT_ROWS - rows.len()).map(|count| (count, 1)));
        if let Some(quiet) = quiet {
            rows.extend([
                (quiet - 2 * run - 3, 2),
                (quiet + 37, 2),
                (quiet + SHORT, 0),
            ]);
        }
        let quiet_items = quiet.map_or(items, |quiet| quiet / run);
        let list = (0..items).rev().cycle().take(quiet_items);
        let table = rows
            .iter()
            .flat_map(|(count, skipped)| [*count, 2 * rows.len() + skipped])
            .chain(list)
            .chain(items..2 * items);
        let keys = Keys {
            table: card.words(table.map(|word| word as u32).collect()),
            rows: rows.len(),
            run,
            most: quiet.unwrap_or(0) + SHORT,
        };
        (cache, keys)
    }
}
