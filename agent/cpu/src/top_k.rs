//! Finds the top k of thousands of scores in a few microseconds, because other threads wait meanwhile.
//!
//! A sample of the scores gives a threshold that slightly more than k of them reach. Among those, bisection finds the
//! exact threshold.

use std::ops::RangeInclusive;

use super::isa::{Isa, LANES, Simd, dispatch};
use super::memory::ScratchBuffer;
use super::rounding::zero_padded;

/// The scores in a sample.
const TOP_K_SAMPLE_SIZE: usize = 256;

/// Added to indexes, which are stored in the bits of floats. They would otherwise be subnormal numbers, and slow down a
/// kernel that later multiplies unused lanes of the same memory.
const TOP_K_INDEX_BIAS: u32 = 1 << 30;

/// The remaining scores, and the bits of their indexes. Both slices have space for one vector beyond all scores.
struct TopKCandidates<'a> {
    values: &'a mut [f32],
    indexes: &'a mut [f32],
    count: usize,
}

/// Returns the indexes of the `count` largest values, in ascending order. Among equals the lowest index
/// wins, and NaN counts as minus infinity.
pub fn largest_indexes(isa: Isa, values: &[f32], count: usize) -> Vec<usize> {
    if count == 0 || count >= values.len() {
        return (0..count.min(values.len())).collect();
    }
    let mut scratch = ScratchBuffer::new(2 * (values.len() / LANES + 2));
    let half = scratch.floats().len() / 2;
    let (first, second) = scratch.floats().split_at_mut(half);
    let mut candidates = TopKCandidates {
        values: first,
        indexes: second,
        count: 0,
    };
    dispatch!(isa, simd => {
        if let Some(threshold) = estimate_threshold(values, count) {
            candidates.collect_above(simd, values, threshold);
        }
        if candidates.count < count {
            candidates.collect_all(values);
        }
        let threshold = find_threshold(&candidates.values[..candidates.count], count..=count);
        candidates.retain(simd, threshold);
        candidates.without_last_ties(threshold, count)
    })
}

impl TopKCandidates<'_> {
    #[inline(always)]
    fn collect_above<S: Simd>(&mut self, simd: S, values: &[f32], threshold: f32) {
        let mut indexes: [u32; LANES] = std::array::from_fn(|lane| TOP_K_INDEX_BIAS + lane as u32);
        let (vectors, tail) = values.as_chunks();
        for vector in vectors {
            self.push(
                simd,
                simd.mask_at_least(vector, threshold),
                [*vector, indexes.map(f32::from_bits)],
            );
            for index in &mut indexes {
                *index += LANES as u32;
            }
        }
        let mask = simd.mask_at_least(&zero_padded(tail), threshold) & first_lanes_mask(tail.len());
        self.push(simd, mask, [zero_padded(tail), indexes.map(f32::from_bits)]);
    }

    #[inline(always)]
    fn collect_all(&mut self, values: &[f32]) {
        for (at, value) in values.iter().enumerate() {
            self.values[at] = value.max(f32::NEG_INFINITY);
            self.indexes[at] = f32::from_bits(TOP_K_INDEX_BIAS + at as u32);
        }
        self.count = values.len();
    }

    #[inline(always)]
    fn retain<S: Simd>(&mut self, simd: S, threshold: f32) {
        let count = std::mem::take(&mut self.count);
        for at in (0..count).step_by(LANES) {
            let values_and_indexes = [
                zero_padded(&self.values[at..][..LANES]),
                zero_padded(&self.indexes[at..][..LANES]),
            ];
            self.push(
                simd,
                simd.mask_at_least(&values_and_indexes[0], threshold)
                    & first_lanes_mask(count - at),
                values_and_indexes,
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

    /// The indexes that are left after dropping the last values that equal `threshold`.
    #[inline(always)]
    fn without_last_ties(&self, threshold: f32, count: usize) -> Vec<usize> {
        let mut chosen = vec![0; count];
        let mut from = self.count;
        let mut to = count;
        while from > to {
            from -= 1;
            if self.values[from] > threshold {
                to -= 1;
                chosen[to] = (self.indexes[from].to_bits() - TOP_K_INDEX_BIAS) as usize;
            }
        }
        for (chosen, index) in chosen[..to].iter_mut().zip(&*self.indexes) {
            *chosen = (index.to_bits() - TOP_K_INDEX_BIAS) as usize;
        }
        chosen
    }
}

/// Estimates a threshold that slightly more than `count` of the values reach.
#[inline(always)]
fn estimate_threshold(values: &[f32], count: usize) -> Option<f32> {
    let expected = (count * TOP_K_SAMPLE_SIZE).div_ceil(values.len());
    let target_count = expected + 2 * expected.isqrt() + 2;
    if values.len() < 2 * TOP_K_SAMPLE_SIZE || 2 * target_count > TOP_K_SAMPLE_SIZE {
        return None;
    }
    let mut sample = [0.0; TOP_K_SAMPLE_SIZE];
    for (at, value) in sample.iter_mut().enumerate() {
        // With a fixed stride, a repetitive text could put only a few of its distinct scores into the sample.
        let jittered = at * TOP_K_SAMPLE_SIZE + at * 157 % TOP_K_SAMPLE_SIZE;
        *value = values[jittered * values.len() / (TOP_K_SAMPLE_SIZE * TOP_K_SAMPLE_SIZE)]
            .max(f32::NEG_INFINITY);
    }
    Some(find_threshold(
        &sample,
        target_count..=target_count + target_count / 4,
    ))
    .filter(|threshold| *threshold > f32::NEG_INFINITY)
}

/// Returns a threshold that `target_count` values reach, or else the largest one that more of them reach. No value may
/// be NaN.
#[inline(always)]
fn find_threshold(values: &[f32], target_count: RangeInclusive<usize>) -> f32 {
    // With the negative ones reversed, the bits of floats sort like the floats themselves.
    let mirror = |bits: i32| bits ^ (bits >> 31 & i32::MAX);
    let number = |key: i32| f32::from_bits(mirror(key).cast_unsigned());
    // Adding 0.0 turns -0.0 into 0.0.
    let keys = values
        .iter()
        .map(|value| mirror((value + 0.0).to_bits().cast_signed()));
    let mut low = i32::MAX;
    let mut high = i32::MIN;
    for key in keys.clone() {
        low = low.min(key);
        high = high.max(key);
    }
    while low < high {
        let middle = low.wrapping_add_unsigned(high.abs_diff(low).div_ceil(2));
        // The ends move on to the nearest values, so that ties end the search. Distances wrap around.
        let mut reaching = 0_u32;
        let mut above = u32::MAX;
        let mut below = 0;
        for key in keys.clone() {
            let distance = key.wrapping_sub(middle).cast_unsigned();
            reaching += u32::from(key >= middle);
            above = above.min(distance);
            below = below.max(distance);
        }
        match reaching as usize {
            count if count > *target_count.end() => low = middle.wrapping_add_unsigned(above),
            count if count < *target_count.start() => high = middle.wrapping_add_unsigned(below),
            _ => return number(middle),
        }
    }
    number(low)
}

/// A mask of the first `count` lanes.
#[inline(always)]
fn first_lanes_mask(count: usize) -> u16 {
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
                        let chosen = largest_indexes(isa, &values, count);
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
