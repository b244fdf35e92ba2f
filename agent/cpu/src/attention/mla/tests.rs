//! Tests of MLA in floats and in integers.

use std::ops::Range;

use half::f16;

use super::*;
use crate::tests::{assert_close, isas, numbers};

/// No size is a whole number of vectors, so it is computed in floats.
const ODD_SHAPE: MlaShape = MlaShape {
    heads: 19,
    key_dim: 104,
    value_dim: 40,
    scale: 0.1,
};
/// Its latent vector has two blocks of integers.
const INTEGER_SHAPE: MlaShape = MlaShape {
    heads: 17,
    key_dim: 448,
    value_dim: 416,
    scale: 0.3,
};
const ROWS: usize = 2 * MLA_KV_SPLIT_TOKENS + 5;
const BLOCKS: usize = ROWS.div_ceil(BLOCK_TOKENS);

struct Sequence {
    shape: MlaShape,
    queries: Vec<f32>,
    keys: Vec<f32>,
    allows_integers: bool,
}

impl Sequence {
    fn new(shape: MlaShape) -> Self {
        Self {
            shape,
            queries: numbers(ROWS * shape.heads * shape.key_dim, 1),
            keys: numbers(ROWS * shape.key_dim, 2),
            allows_integers: true,
        }
    }

    /// Computes it in steps with these ends. Its blocks are out of order, and full of `old`.
    fn run<T: KvElement>(&self, isa: Isa, ends: &[usize], old: T) -> Vec<f32> {
        let shape = self.shape;
        let mut cache = vec![old; BLOCKS * shape.block_len()];
        let mut all = Vec::new();
        let mut start_position = 0;
        for &end in ends {
            let rows = |width: usize| -> Range<usize> { start_position * width..end * width };
            let input = MlaInput {
                queries: &self.queries[rows(shape.heads * shape.key_dim)],
                new_kv: &self.keys[rows(shape.key_dim)],
                spans: &[SequenceSpan {
                    rows: 0..end - start_position,
                    start_position,
                    block_table: (0..BLOCKS as u32).rev().collect(),
                }],
                allows_integers: self.allows_integers,
            };
            let mut out = vec![f32::NAN; rows(shape.heads * shape.value_dim).len()];
            // The portable kernels would take seconds for the long steps.
            let isa = if end - start_position > 20 {
                Isa::best()
            } else {
                isa
            };
            paged_mla(isa, shape, input, &mut cache, &mut out);
            all.extend(out);
            start_position = end;
        }
        all
    }

    /// The largest distance between a head's result in integers and in floats, relative to its length.
    fn error_of_integers(mut self) -> f32 {
        let rounded = self.run(Isa::best(), &[ROWS], f16::ZERO);
        self.allows_integers = false;
        let exact = self.run(Isa::best(), &[ROWS], f16::ZERO);
        let heads = rounded
            .chunks(self.shape.value_dim)
            .zip(exact.chunks(self.shape.value_dim));
        let errors = heads.map(|(rounded, exact)| {
            let error: f32 = rounded
                .iter()
                .zip(exact)
                .map(|(a, b)| (a - b).powi(2))
                .sum();
            (error / exact.iter().map(|x| x * x).sum::<f32>()).sqrt()
        });
        errors.map(f32::abs).max_by(f32::total_cmp).unwrap()
    }
}

fn bits(x: Vec<f32>) -> Vec<u32> {
    x.into_iter().map(f32::to_bits).collect()
}

fn assert_pieces_threads_and_instruction_sets_give_the_same_bits(shape: MlaShape) {
    let ends = [
        15,
        16,
        MLA_KV_SPLIT_TOKENS,
        MLA_KV_SPLIT_TOKENS + 1,
        ROWS - 7,
        ROWS - 1,
        ROWS,
    ];
    let sequence = Sequence::new(shape);
    let whole = bits(sequence.run(Isa::best(), &[ROWS], f16::ZERO));
    for isa in isas() {
        assert!(whole == bits(sequence.run(isa, &ends, f16::NAN)), "{isa:?}");
    }
    for threads in [1, 7, 64] {
        let (out, _) =
            crate::scaling::record(threads, || sequence.run(Isa::best(), &ends, f16::NAN));
        assert!(whole == bits(out), "{threads} threads");
    }
}

#[test]
fn floats_have_the_same_bits_however_they_are_computed() {
    assert_pieces_threads_and_instruction_sets_give_the_same_bits(ODD_SHAPE);
}

#[test]
fn integers_of_a_long_sequence_have_the_same_bits_however_they_are_computed() {
    assert_pieces_threads_and_instruction_sets_give_the_same_bits(INTEGER_SHAPE);
}

#[test]
fn segments_add_up_to_one_softmax_over_the_first_part_of_rows() {
    let sequence = Sequence::new(ODD_SHAPE);
    let out = sequence.run(Isa::best(), &[ROWS], 0.0_f32);
    for (index, query) in sequence
        .queries
        .chunks(ODD_SHAPE.key_dim)
        .enumerate()
        .step_by(11)
    {
        let mut sums = [0.0; ODD_SHAPE.value_dim];
        let mut total = 0.0;
        for key in sequence
            .keys
            .chunks(ODD_SHAPE.key_dim)
            .take(index / ODD_SHAPE.heads + 1)
        {
            let score: f32 = query.iter().zip(key).map(|(q, k)| q * k).sum();
            let weight = f64::from(ODD_SHAPE.scale * score).exp();
            total += weight;
            for (sum, value) in sums.iter_mut().zip(key) {
                *sum += weight * f64::from(*value);
            }
        }
        assert_close(
            &out[index * ODD_SHAPE.value_dim..][..ODD_SHAPE.value_dim],
            &sums.map(|sum| (sum / total) as f32),
        );
    }
}

#[test]
fn integers_of_a_long_sequence_stay_near_floats() {
    let error = Sequence::new(INTEGER_SHAPE).error_of_integers();
    assert!(error > 0.0 && error < 0.003, "{error}");
}

/// In trained models, the RoPE part is far larger than the latent vector, and most of the attention goes to a first
/// token whose value is nearly zero.
#[test]
fn integers_of_a_long_sequence_survive_a_large_rope_part_and_an_attention_sink() {
    let MlaShape {
        key_dim, value_dim, ..
    } = INTEGER_SHAPE;
    let mut sequence = Sequence::new(INTEGER_SHAPE);
    for key in sequence.keys.chunks_mut(key_dim) {
        key[value_dim..].iter_mut().for_each(|x| *x *= 100.0);
    }
    for query in sequence.queries.chunks_mut(key_dim) {
        query[value_dim..].iter_mut().for_each(|x| *x /= 100.0);
        query[value_dim] = 0.02;
    }
    sequence.keys[..value_dim]
        .iter_mut()
        .for_each(|x| *x /= 1000.0);
    sequence.keys[value_dim] = 2000.0;
    let error = sequence.error_of_integers();
    assert!(error < 0.01, "{error}");
}

#[test]
fn integers_of_a_long_sequence_of_equal_extremes_do_not_overflow() {
    for size in [1.0, -60_000.0] {
        let mut sequence = Sequence::new(INTEGER_SHAPE);
        sequence.keys.fill(size);
        sequence.queries.fill(1e-3 / size);
        let error = sequence.error_of_integers();
        assert!(error < 0.001, "{size}: {error}");
    }
}

#[test]
fn a_key_that_is_not_finite_spoils_the_integers_results_too() {
    let mut sequence = Sequence::new(INTEGER_SHAPE);
    sequence.keys[3] = 1e6;
    let out = sequence.run(Isa::best(), &[2], f16::ZERO);
    assert!(out.iter().all(|x| !x.is_finite()));
}

/// Answers move between servers token for token only if this holds across architectures, too.
#[test]
fn integers_have_the_same_bits_as_on_x86_64() {
    let sequence = Sequence::new(INTEGER_SHAPE);
    let out = bits(sequence.run(Isa::best(), &[11], f16::ZERO));
    for isa in isas() {
        assert!(
            out == bits(sequence.run(isa, &[3, 4, 11], f16::NAN)),
            "{isa:?}"
        );
    }
    assert_eq!(
        out.into_iter()
            .fold(0_u32, |sum, bits| sum.rotate_left(1) ^ bits),
        3151165741,
        "if this is intended, raise `izar_kernels::CPU_KERNELS_VERSION`"
    );
}
