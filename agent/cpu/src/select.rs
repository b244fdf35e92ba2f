//! Finds the largest of thousands of scores in a few microseconds, because other threads wait meanwhile.
//!
//! A sample gives a threshold that a few too many scores reach. Among those, bisection finds the exact one.

use std::ops::RangeInclusive;

use super::isa::{Isa, LANES, Simd, dispatch};
use super::memory::Scratch;
use super::rounding::padded;

/// The scores in a sample.
const SAMPLE: usize = 256;

/// Is added to indexes. Their bits would otherwise be subnormal numbers, and slow down a kernel that later
/// multiplies unused lanes of the same memory.
const OFFSET: u32 = 1 << 30;

/// Some scores, and the bits of their indexes. Both have room for a vector beyond all scores.
struct Kept<'a> {
    values: &'a mut [f32],
    indexes: &'a mut [f32],
    count: usize,
}

/// Returns the indexes of the `count` largest values, in ascending order. Among equals the lowest index
/// wins, and NaN counts as minus infinity.
pub fn largest(isa: Isa, values: &[f32], count: usize) -> Vec<usize> {
    if count == 0 || count >= values.len() {
        return (0..count.min(values.len())).collect();
    }
    let mut scratch = Scratch::new(2 * (values.len() / LANES + 2));
    let half = scratch.numbers().len() / 2;
    let (first, second) = scratch.numbers().split_at_mut(half);
    let mut kept = Kept {
        values: first,
        indexes: second,
        count: 0,
    };
    dispatch!(isa, simd => {
        if let Some(least) = estimate(values, count) {
            kept.take(simd, values, least);
        }
        if kept.count < count {
            kept.take_all(values);
        }
        let least = threshold(&kept.values[..kept.count], count..=count);
        kept.retain(simd, least);
        kept.without_last_ties(least, count)
    })
}

impl Kept<'_> {
    #[inline(always)]
    fn take<S: Simd>(&mut self, simd: S, values: &[f32], least: f32) {
        let mut indexes: [u32; LANES] = std::array::from_fn(|lane| OFFSET + lane as u32);
        let (vectors, tail) = values.as_chunks();
        for vector in vectors {
            self.push(
                simd,
                simd.at_least(vector, least),
                [*vector, indexes.map(f32::from_bits)],
            );
            for index in &mut indexes {
                *index += LANES as u32;
            }
        }
        let mask = simd.at_least(&padded(tail), least) & lanes(tail.len());
        self.push(simd, mask, [padded(tail), indexes.map(f32::from_bits)]);
    }

    #[inline(always)]
    fn take_all(&mut self, values: &[f32]) {
        for (at, value) in values.iter().enumerate() {
            self.values[at] = value.max(f32::NEG_INFINITY);
            self.indexes[at] = f32::from_bits(OFFSET + at as u32);
        }
        self.count = values.len();
    }

    #[inline(always)]
    fn retain<S: Simd>(&mut self, simd: S, least: f32) {
        let count = std::mem::take(&mut self.count);
        for at in (0..count).step_by(LANES) {
            let both = [
                padded(&self.values[at..][..LANES]),
                padded(&self.indexes[at..][..LANES]),
            ];
            self.push(
                simd,
                simd.at_least(&both[0], least) & lanes(count - at),
                both,
            );
        }
    }

    #[inline(always)]
    fn push<S: Simd>(&mut self, simd: S, mask: u16, [values, indexes]: [[f32; LANES]; 2]) {
        for (from, to) in [(values, &mut *self.values), (indexes, &mut *self.indexes)] {
            simd.compress(
                &from,
                mask,
                to[self.count..]
                    .first_chunk_mut()
                    .expect("there is room for a vector"),
            );
        }
        self.count += mask.count_ones() as usize;
    }

    /// The indexes that are left after dropping the last values that equal `least`.
    #[inline(always)]
    fn without_last_ties(&self, least: f32, count: usize) -> Vec<usize> {
        let mut chosen = vec![0; count];
        let (mut from, mut to) = (self.count, count);
        while from > to {
            from -= 1;
            if self.values[from] > least {
                to -= 1;
                chosen[to] = (self.indexes[from].to_bits() - OFFSET) as usize;
            }
        }
        for (chosen, index) in chosen[..to].iter_mut().zip(&*self.indexes) {
            *chosen = (index.to_bits() - OFFSET) as usize;
        }
        chosen
    }
}

/// A number that a few more than `count` of the values will probably reach.
#[inline(always)]
fn estimate(values: &[f32], count: usize) -> Option<f32> {
    let expected = (count * SAMPLE).div_ceil(values.len());
    let wanted = expected + 2 * expected.isqrt() + 2;
    if values.len() < 2 * SAMPLE || 2 * wanted > SAMPLE {
        return None;
    }
    let mut sample = [0.0; SAMPLE];
    for (at, value) in sample.iter_mut().enumerate() {
        // At even distances, a text that repeats itself could show the sample only a few of its scores.
        let place = at * SAMPLE + at * 157 % SAMPLE;
        *value = values[place * values.len() / (SAMPLE * SAMPLE)].max(f32::NEG_INFINITY);
    }
    Some(threshold(&sample, wanted..=wanted + wanted / 4))
        .filter(|least| *least > f32::NEG_INFINITY)
}

/// A number that the `wanted` count of values reach, or else the largest one that more of them reach. No
/// value is NaN.
#[inline(always)]
fn threshold(values: &[f32], wanted: RangeInclusive<usize>) -> f32 {
    // With the negative ones reversed, the bits of numbers have their order.
    let mirror = |bits: i32| bits ^ (bits >> 31 & i32::MAX);
    let number = |key: i32| f32::from_bits(mirror(key).cast_unsigned());
    // Adding 0.0 turns -0.0 into 0.0.
    let keys = values
        .iter()
        .map(|value| mirror((value + 0.0).to_bits().cast_signed()));
    let (mut low, mut high) = (i32::MAX, i32::MIN);
    for key in keys.clone() {
        (low, high) = (low.min(key), high.max(key));
    }
    while low < high {
        let middle = low.wrapping_add_unsigned(high.abs_diff(low).div_ceil(2));
        // The ends move on to the nearest values, so that ties end the search. Distances wrap around.
        let (mut reaching, mut above, mut below) = (0_u32, u32::MAX, 0);
        for key in keys.clone() {
            let distance = key.wrapping_sub(middle).cast_unsigned();
            reaching += u32::from(key >= middle);
            (above, below) = (above.min(distance), below.max(distance));
        }
        match reaching as usize {
            count if count > *wanted.end() => low = middle.wrapping_add_unsigned(above),
            count if count < *wanted.start() => high = middle.wrapping_add_unsigned(below),
            _ => return number(middle),
        }
    }
    number(low)
}

/// A mask of the first `count` lanes.
#[inline(always)]
fn lanes(count: usize) -> u16 {
    ((1_u32 << count.min(LANES)) - 1) as u16
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{isas, numbers};

    #[test]
    fn the_choice_is_that_of_a_stable_sort() {
        const ODD: [f32; 5] = [f32::NAN, -0.0, f32::NEG_INFINITY, 0.0, f32::INFINITY];
        let kinds: [fn(usize, f32) -> f32; 6] = [
            |_, x| x,
            |at, x| x - at as f32 * 1e-4,
            |_, x| (x - 0.95).max(0.0),
            |at, _| ODD[at % 5],
            |at, x| if x > 0.99 { x } else { ODD[at % 2 * 2] },
            // The sample sees only the large ones.
            |at, x| if at % 8 == 0 { x + 9.0 } else { x },
        ];
        for (kind, make) in kinds.iter().enumerate() {
            for length in [0, 1, 70, 1030, 4096, 9001] {
                let values = numbers(length, kind).into_iter().enumerate();
                let values: Vec<_> = values.map(|(at, x)| make(at, x)).collect();
                let key = |at: &usize| values[*at].max(f32::NEG_INFINITY) + 0.0;
                let mut sorted = Vec::from_iter(0..length);
                sorted.sort_by(|a, b| key(b).total_cmp(&key(a)));
                for count in [0, 1, 8, 512, 2048, 9000] {
                    let mut expected = sorted[..count.min(length)].to_vec();
                    expected.sort_unstable();
                    for isa in isas() {
                        let chosen = largest(isa, &values, count);
                        assert!(
                            chosen == expected,
                            "kind {kind}, {count} of {length}, {isa:?}"
                        );
                    }
                }
            }
        }
    }
}
