//! The kernels for tensor cores against the portable ones. Lavapipe has none, so it runs those on both sides.

use super::*;
use crate::cuda::check::seeded;
use crate::cuda::{Coding, Matrix};

/// Runs a computation with both kinds of kernels, and fails if the tensor cores did not pass their own checks.
fn compare(tolerance: f32, run: impl Fn(&Ops) -> Vec<f32>) {
    let (_turn, ops) = card(true);
    let card = ops.card().unwrap();
    let got = run(&ops);
    assert_eq!(card.uses_tensor_cores(), card.name != Device::Wgpu);
    let portable = ops.without_tensor_cores();
    crate::cuda::check::compare(&got, &run(&portable), tolerance).unwrap();
}

/// A layer in which every finite code occurs.
fn coded(ops: &Ops, coding: Coding, shape @ [outputs, inputs]: [usize; 2]) -> Linear {
    let codes: Vec<_> = seeded(outputs * inputs, 1)
        .iter()
        .map(|x| (x * 128.0) as i8 as u8)
        .collect();
    let (number, bytes): (_, Vec<u8>) = match coding {
        Coding::F32 => return layer(ops, Format::F32, shape, true),
        Coding::F16 => return layer(ops, Format::F16, shape, true),
        Coding::Int8 => return layer(ops, Format::Int8, shape, true),
        Coding::Int4 => return layer(ops, Format::Int4, shape, false),
        Coding::Nibbles(_) | Coding::Bytes(_) => {
            let row = |output: usize, own: &mut [u8], factors: &mut [[f32; 2]]| {
                own.iter_mut()
                    .zip(&codes[output * inputs..])
                    .for_each(|(to, code)| *to = code >> (8 - coding.bits()));
                for (both, x) in factors.iter_mut().zip(seeded(inputs, output as u32)) {
                    *both = [x / (1 << coding.bits()) as f32, -0.4 * x];
                }
            };
            return Linear::Card(
                Matrix::integers(ops.card().unwrap(), coding, shape, row, None).into(),
            );
        }
        Coding::Bf16 => (
            Number::Bf16,
            codes
                .iter()
                .flat_map(|code| [*code, 0x3d | code << 7])
                .collect(),
        ),
        Coding::Fp8(_) => (
            Number::E4m3,
            codes
                .iter()
                .map(|code| code - u8::from(code & 127 == 127))
                .collect(),
        ),
        Coding::Fp4 => (Number::E2m1, codes),
    };
    let scales: Vec<_> = (0..outputs + inputs)
        .map(|at| 0.5_f32.powi(4 + at as i32 % 3))
        .collect();
    let (length, group) = (inputs * coding.bits() / 8, coding.group());
    let row = |output: usize| Row::Raw {
        number,
        bytes: &bytes[output * length..][..length],
        scales: &scales[output..][..inputs.div_ceil(group)],
        group,
    };
    ops.linear(Format::F16, outputs, inputs, row, None, 1)
}

const CODINGS: [Coding; 12] = [
    Coding::F32,
    Coding::F16,
    Coding::Bf16,
    Coding::Int8,
    Coding::Int4,
    Coding::Fp8(32),
    Coding::Fp8(128),
    Coding::Fp4,
    Coding::Nibbles(32),
    Coding::Bytes(16),
    Coding::Nibbles(128),
    Coding::Bytes(64),
];

#[test]
fn no_weight_is_rounded_and_a_row_has_the_same_bits_in_any_batch() {
    for coding in CODINGS {
        for shape @ [outputs, inputs] in [[37, 70], [150, 810]] {
            compare(2e-5, |ops| {
                let linear = coded(ops, coding, shape);
                // Every type of factor holds these inputs exactly.
                let x = |rows| {
                    ops.tensor(
                        seeded(rows * inputs, 2)
                            .iter()
                            .map(|x| (x * 64.0).round())
                            .collect(),
                        [rows, inputs],
                    )
                };
                let all = values(linear.forward(x(131)));
                assert_eq!(
                    values(linear.forward(x(131).slice(s![77..78, ..]))),
                    all[77 * outputs..][..outputs],
                    "{coding:?}"
                );
                all
            });
        }
    }
}

#[test]
fn norms_gates_and_residuals_agree_within_the_rounding_of_the_input() {
    for (coding, rows, shape) in [(Coding::F16, 27, [46, 328]), (Coding::Int4, 11, [134, 515])] {
        compare(1e-2, |ops| {
            uses(ops, &coded(ops, coding, shape), rows, shape)
        });
    }
}

#[test]
fn one_block_for_all_splits_gives_the_same_bits_as_a_block_for_each() {
    let (_turn, ops) = card(true);
    for outputs in [5, 6] {
        let linear = coded(&ops, Coding::Int8, [outputs, 770]);
        let first_row = |rows| {
            let x = matrix(&ops, [rows, 770], 2);
            values(match outputs {
                5 => linear.forward_onto(x, matrix(&ops, [rows, outputs], 3)),
                _ => linear.gated(&ops, x.into(), None),
            })
        };
        assert!(first_row(108 * 64).starts_with(&first_row(1)));
    }
}

#[test]
fn a_batch_with_both_whole_and_split_columns_gives_the_bits_of_a_single_row() {
    // Three columns with two splits. For 54 tiles, two of the columns are whole.
    let (shape @ [outputs, inputs], rows) = ([2 * 128 + 3, 512], 54 * 128 - 5);
    let (_turn, ops) = card(true);
    let linear = coded(&ops, Coding::Bf16, shape);
    let (x, residual) = (
        matrix(&ops, [rows, inputs], 2),
        matrix(&ops, [rows, outputs], 3),
    );
    let all = values(linear.forward_onto(x.clone(), residual.clone()));
    for row in [0, 1000, rows - 1] {
        let own = |all: &Tensor<2>| all.clone().slice(s![row..row + 1, ..]);
        let alone = linear.forward_onto(own(&x), own(&residual));
        assert_eq!(values(alone), all[row * outputs..][..outputs]);
    }
}

#[test]
fn activations_beyond_the_range_of_f16_do_not_overflow_with_integer_weights() {
    for coding in [Coding::Int8, Coding::Int4] {
        compare(1e-2, |ops| {
            let mut x = numbers(72, 2);
            x[5] = 1e12;
            values(coded(ops, coding, [46, 72]).forward(ops.tensor(x, [1, 72])))
        });
    }
}

#[test]
fn grouped_attention_agrees_in_prompts_and_decoding() {
    for (heads, kv_heads, dim, long) in [(21, 3, 40, 301), (5, 1, 128, 140), (2, 2, 256, 140)] {
        let shape = Grouped {
            heads,
            kv_heads,
            dim,
            scale: 0.2,
        };
        compare(2e-3, |ops| {
            let mut cache = ops.grouped_cache(shape, CacheFormat::F16, 24);
            let run = |spans| {
                step(ops, spans, dim / 2, |plan, rows| {
                    ops.attend(
                        shape,
                        None,
                        matrix(ops, [rows, (heads + 2 * kv_heads) * dim], 1),
                        &mut cache,
                        plan,
                    )
                })
            };
            steps(long).map(run).concat()
        });
    }
}

#[test]
fn attention_has_the_same_bits_alone_and_among_rows_that_fill_the_card() {
    // The first shape has more chunks than splits.
    for (heads, width, rank, count, rows) in [(3, 8, 8, 8_300, 217), (35, 576, 512, 150, 3)] {
        compare(2e-3, |ops| {
            let (card, shape) = (
                ops.card().unwrap(),
                Latent {
                    heads,
                    width,
                    rank,
                    scale: 0.1,
                },
            );
            let cache = filled(ops, width);
            let list: Vec<_> = (0..count).map(|key| key * key % 97).collect();
            let first_row = |rows| {
                let keys = Keys::listed(card, &vec![list.clone(); rows]);
                values(cache.attend_latent(shape, matrix(ops, [rows, heads, width], 2), &keys))
                    [..heads * rank]
                    .to_vec()
            };
            // The portable kernel has a test of its own.
            assert_eq!(
                first_row(1),
                first_row(if card.uses_tensor_cores() { rows } else { 2 })
            );
            first_row(1)
        });
    }
}

#[test]
fn a_prompt_has_the_same_bits_in_any_chunks_and_as_separate_rows() {
    let (_turn, ops) = card(true);
    let card = ops.card().unwrap();
    // Separate rows fill more than a wave in the first case, and less in the second.
    for (heads, width, rank, length) in [(5, 16, 16, 150), (16, 576, 512, 25)] {
        // Logits differ so much that neighbouring rows scale their sums in different stages.
        let shape = Latent {
            heads,
            width,
            rank,
            scale: 24.0 / (width as f32).sqrt(),
        };
        let (cache, count) = (filled(&ops, width), |row: usize| 240 + row);
        let list: Vec<_> = (0..count(length).div_ceil(TOKENS))
            .map(|item| item / 3 % 6)
            .collect();
        let queries = seeded(length * heads * width, 2);
        // Rows that alternate between two copies of the list do not share tiles.
        let attend = |rows: std::ops::Range<usize>, copies: usize| {
            let starts = |row: usize| [count(row), 2 * rows.len() + row % copies * list.len()];
            let table = rows.clone().flat_map(starts).chain(list.repeat(copies));
            let keys = Keys {
                table: card.words(table.map(|word| word as u32).collect()),
                rows: rows.len(),
                run: TOKENS,
                most: count(rows.end - 1),
            };
            let own = queries[rows.start * heads * width..rows.end * heads * width].to_vec();
            values(cache.attend_latent(shape, ops.tensor(own, [rows.len(), heads, width]), &keys))
        };
        let whole = attend(0..length, 1);
        assert!(whole.iter().all(|number| number.is_finite()));
        let chunks = [0..1, 1..16, 16..17, 17..length];
        assert_eq!(chunks.map(|rows| attend(rows, 1)).concat(), whole);
        assert_eq!(attend(0..length, 2), whole);
    }
    assert_eq!(card.uses_tensor_cores(), card.name != Device::Wgpu);
}

#[test]
fn the_indexer_agrees() {
    for (heads, width) in [(11, 12), (64, 128)] {
        compare(2e-3, |ops| {
            let keys = Keys::listed(
                ops.card().unwrap(),
                &[(0..333).map(|key| key * key % 97).collect()],
            );
            values(filled(ops, width).index_scores(
                matrix(ops, [1, heads, width], 2),
                matrix(ops, [1, heads], 3),
                &keys,
            ))
        });
    }
}

/// A cache of 97 slots.
fn filled(ops: &Ops, width: usize) -> Cache {
    let card = ops.card().unwrap();
    let (cache, slots): (_, Vec<_>) = (
        Cache::new(card, CacheFormat::F16, 97, 1, width),
        (0..97).map(|slot| vec![slot]).collect(),
    );
    cache.put(
        ops.tensor(seeded(97 * width, 1), [97, width]),
        &Keys::listed(card, &slots),
    );
    cache
}
