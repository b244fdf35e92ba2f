//! Every kernel against the reference operations, on lavapipe or on the card in `IZAR_DEVICE`. The
//! sizes are multiples of nothing, except where a test is about the aligned path.

mod tensor_cores;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use half::{bf16, f16};
use izar_common::wire::agent::Device;
use izar_formats::model::minifloat::{e2m1, e4m3};
use izar_formats::model::weights::Number;

use super::{Cache, Keys, Steps};
use crate::cpu::isa::Isa;
use crate::cpu::tests::numbers;
use crate::host::largest;
use crate::tests::near;
use crate::*;

/// Opens the card for one test at a time.
pub fn card(tensor_cores: bool) -> (MutexGuard<'static, ()>, Ops) {
    static TURN: Mutex<()> = Mutex::new(());
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let device = std::env::var("IZAR_DEVICE").map_or(Device::Wgpu, |word| word.parse().unwrap());
    let ops = Ops::open(device, Path::Kernels(Isa::Portable), tensor_cores);
    (turn, ops.unwrap_or_else(|error| panic!("{error}")))
}

/// Runs one computation on the card and with the reference operations, and compares the results.
fn check(ops: &Ops, tolerance: f32, run: impl Fn(&Ops) -> Vec<f32>) {
    let got = run(ops);
    assert!(got.iter().all(|number| number.is_finite()));
    near(&got, &run(&Ops::cpu(Path::Reference)), tolerance);
}

fn matrix<const D: usize>(ops: &Ops, shape: [usize; D], seed: usize) -> Tensor<D> {
    ops.tensor(numbers(shape.iter().product(), seed), shape)
}

fn layer(ops: &Ops, format: Format, [outputs, inputs]: [usize; 2], is_biased: bool) -> Linear {
    let rows = numbers(outputs * inputs, 1);
    let row = |output: usize| Row::F32(&rows[output * inputs..][..inputs]);
    let bias = is_biased.then(|| numbers(outputs, 3));
    ops.linear(format, outputs, inputs, row, bias, 1)
}

/// Everything that a layer can do, for this many rows.
fn uses(ops: &Ops, linear: &Linear, rows: usize, [outputs, inputs]: [usize; 2]) -> Vec<f32> {
    let x = matrix(ops, [rows, inputs], 2);
    let normed = || ops.normed(x.clone(), &matrix(ops, [inputs], 5), 1e-5);
    let mut out = values(linear.forward(normed()));
    out.extend(values(
        linear.forward_onto(x.clone(), matrix(ops, [rows, outputs], 4)),
    ));
    if outputs % 2 == 0 {
        out.extend(values(linear.gated(ops, normed(), Some(1.5))));
    }
    out.extend(values(
        linear.embed(ops, [outputs - 1, 0, outputs / 2].into_iter()),
    ));
    out
}

/// Runs a step whose `compute` returns one row for each of the step's rows.
fn step(
    ops: &Ops,
    spans: Vec<Span>,
    pairs: usize,
    mut compute: impl FnMut(&Plan, usize) -> Tensor<2> + Send,
) -> Vec<f32> {
    let rows = spans.last().unwrap().rows.end;
    let frequencies: Vec<_> = (0..pairs).map(|pair| 0.6_f32.powi(pair as i32)).collect();
    let plan = ops.plan(spans, &frequencies, 1.2);
    let out = match ops.card() {
        Some(card) => Steps::new(card)
            .run(&plan, &vec![0; rows], false, |plan| {
                Some(compute(plan, super::step::bucket(rows)))
            })
            .unwrap(),
        None => compute(&plan, rows),
    };
    let width = out.dims()[1];
    values(out)[..rows * width].to_vec()
}

/// A long prompt beside a short one, then a step with a chunk and a single token of them. The long
/// one has several tiles in each split.
fn steps(long: usize) -> [Vec<Span>; 2] {
    let blocks = |count: usize| {
        (2..)
            .take(count.div_ceil(TOKENS))
            .map(|block| block ^ 1)
            .collect()
    };
    [
        vec![
            span(0..long, 0, blocks(long)),
            span(long..long + 12, 0, vec![1]),
        ],
        vec![
            span(0..9, 12, vec![1, 0]),
            span(9..10, long, blocks(long + 1)),
        ],
    ]
}

#[test]
fn linear_layers_agree_in_every_format() {
    let (_turn, ops) = card(false);
    for format in [Format::F32, Format::F16, Format::Int8, Format::Int4] {
        for (rows, shape) in [(1, [1, 3]), (3, [37, 301]), (11, [46, 328])] {
            check(&ops, 1e-5, |ops| {
                uses(ops, &layer(ops, format, shape, rows == 3), rows, shape)
            });
        }
    }
}

#[test]
fn every_code_of_the_vendors_formats_has_its_value() {
    let (_turn, ops) = card(false);
    let codes: Vec<u8> = (0..=255).collect();
    let finite: Vec<u8> = codes
        .iter()
        .map(|code| if code & 127 == 127 { 0 } else { *code })
        .collect();
    let floats = numbers(256, 1);
    let (halves, brains): (Vec<_>, Vec<_>) = floats
        .iter()
        .map(|x| (f16::from_f32(*x), bf16::from_f32(*x)))
        .unzip();
    let cases: [(_, Vec<u8>, Vec<f32>, usize); 4] = [
        (
            Number::E4m3,
            finite.clone(),
            finite.iter().map(|code| e4m3(*code)).collect(),
            24,
        ),
        (
            Number::E2m1,
            codes.clone(),
            codes.iter().flat_map(|code| e2m1(*code)).collect(),
            32,
        ),
        (
            Number::F16,
            halves.iter().flat_map(|x| x.to_le_bytes()).collect(),
            halves.iter().map(|x| x.to_f32()).collect(),
            0,
        ),
        (
            Number::Bf16,
            brains.iter().flat_map(|x| x.to_le_bytes()).collect(),
            brains.iter().map(|x| x.to_f32()).collect(),
            0,
        ),
    ];
    for (number, bytes, mut expected, group) in cases {
        let (outputs, inputs) = (2, expected.len() / 2);
        let scale = |tile: usize| 0.25 * (1 << (tile % 5)) as f32;
        let scales: Vec<_> = (0..inputs)
            .step_by(group.max(1))
            .map(|at| scale(at / group.max(1)))
            .collect();
        if group > 0 {
            (0..)
                .zip(&mut expected)
                .for_each(|(at, value)| *value *= scale(at % inputs / group));
        }
        let row = |output: usize| Row::Raw {
            number,
            bytes: &bytes[output * bytes.len() / 2..][..bytes.len() / 2],
            scales: &scales,
            group,
        };
        let linear = ops.linear(Format::F16, outputs, inputs, row, None, 1);
        assert_eq!(
            values(linear.embed(&ops, 0..outputs)),
            expected,
            "{number:?}"
        );
        check(&ops, 1e-5, |own| {
            let plain = |output: usize| Row::F32(&expected[output * inputs..][..inputs]);
            let reference = || own.linear(Format::F32, outputs, inputs, plain, None, 1);
            let linear = if own.has_card() {
                linear.clone()
            } else {
                reference()
            };
            values(linear.forward(matrix(own, [5, inputs], 2)))
        });
    }
}

#[test]
fn a_matrix_beyond_one_buffer_is_stored_in_halves() {
    let (_turn, ops) = card(true);
    let shape = [8201, 8200];
    let x = |ops: &Ops, rows| matrix(ops, [rows, shape[1]], 2);
    let kernels = Ops::cpu(Path::Kernels(Isa::best()));
    let expected = values(layer(&kernels, Format::F16, shape, true).forward(x(&kernels, 9)));
    let linear = layer(&ops, Format::F16, shape, true);
    near(
        &values(linear.forward(x(&ops, 1))),
        &expected[..shape[0]],
        2e-3,
    );
    near(&values(linear.forward(x(&ops, 9))), &expected, 2e-3);
}

#[test]
fn each_head_meets_its_own_weights() {
    let (_turn, ops) = card(false);
    check(&ops, 1e-5, |ops| {
        let head = |seed| {
            let rows = numbers(13 * 37, seed);
            ops.linear(
                Format::Int8,
                13,
                37,
                |output| Row::F32(&rows[output * 37..][..37]),
                None,
                1,
            )
        };
        values(Heads::new((1..4).map(head).collect()).forward(matrix(ops, [5, 3, 41], 9), 37))
    });
}

#[test]
fn norms_rotations_and_selections_agree() {
    let (_turn, ops) = card(false);
    check(&ops, 1e-5, |ops| {
        let norm = LayerNorm {
            weight: matrix(ops, [141], 2),
            bias: matrix(ops, [141], 3),
            epsilon: 1e-12,
        };
        let mut out = values(ops.layer_norm(matrix(ops, [7, 141], 1), &norm));
        out.extend(values(ops.select(matrix(ops, [7, 141], 1), &[1, 4, 6])));
        for neighbours in [false, true] {
            out.extend(step(ops, tests::spans(), 21, |plan, rows| {
                ops.rotate(matrix(ops, [rows, 3, 42], 4), plan, neighbours)
                    .reshape([rows, 126])
            }));
        }
        out
    });
}

#[test]
fn grouped_attention_agrees() {
    let (_turn, ops) = card(false);
    for (dim, format, is_normed, long) in [
        (10, CacheFormat::F32, true, 1061),
        (36, CacheFormat::F16, false, 301),
    ] {
        let shape = Grouped {
            heads: 21,
            kv_heads: 3,
            dim,
            scale: 0.9,
        };
        let norms = is_normed.then(|| HeadNorms {
            q: Arc::new(numbers(dim, 7)),
            k: Arc::new(numbers(dim, 8)),
            epsilon: 1e-6,
        });
        // A key may round to the other neighbour in f16.
        let tolerance = if format == CacheFormat::F16 {
            5e-4
        } else {
            2e-5
        };
        check(&ops, tolerance, |ops| {
            let mut cache = ops.grouped_cache(shape, format, 72);
            let run = |spans| {
                step(ops, spans, dim / 2, |plan, rows| {
                    ops.attend(
                        shape,
                        norms.as_ref(),
                        matrix(ops, [rows, 27 * dim], 1),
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
fn latent_attention_agrees() {
    let (_turn, ops) = card(false);
    for (rank, pairs, neighbours) in [(13, 3, true), (140, 2, false)] {
        let width = rank + 2 * pairs;
        let shape = Latent {
            heads: 6,
            width,
            rank,
            scale: 0.3,
        };
        check(&ops, 2e-5, |ops| {
            let mut cache = ops.latent_cache(shape, CacheFormat::F32, 24);
            let run = |spans| {
                step(ops, spans, pairs, |plan, rows| {
                    let parts = LatentParts {
                        queries: matrix(ops, [rows, 6, 5 + 2 * pairs], 1),
                        absorbed: matrix(ops, [rows, 6, rank], 2),
                        kv: matrix(ops, [rows, width], 3),
                        norm: &matrix(ops, [rank], 4),
                        epsilon: 1e-6,
                        neighbours,
                    };
                    let (queries, new) = ops.join_latent(shape, parts, plan);
                    ops.attend_latent(shape, queries, new, &mut cache, plan)
                        .reshape([rows, 6 * rank])
                })
            };
            steps(301).map(run).concat()
        });
    }
}

#[test]
fn attention_has_the_same_bits_with_and_without_splits() {
    let (_turn, ops) = card(false);
    let (card, shape) = (
        ops.card().unwrap(),
        Latent {
            heads: 6,
            width: 44,
            rank: 44,
            scale: 0.3,
        },
    );
    let cache = Cache::of(card, matrix(&ops, [1100, 44], 1));
    let first_row = |rows: usize| {
        let mut lists = vec![vec![0]; rows];
        lists[0] = (0..1100).collect();
        let out = cache.attend_latent(
            shape,
            matrix(&ops, [rows, 6, 44], 2),
            &Keys::listed(card, &lists),
        );
        values(out)[..6 * 44].to_vec()
    };
    assert_eq!(first_row(1), first_row(30));
    assert_eq!(first_row(1), first_row(1000));
}

#[test]
fn attention_over_sinks_a_window_and_entries_agrees() {
    let (_turn, ops) = card(false);
    let (card, shape) = (
        ops.card().unwrap(),
        Latent {
            heads: 3,
            width: 22,
            rank: 22,
            scale: 0.4,
        },
    );
    let stored = [numbers(50 * 22, 1), numbers(50 * 22, 2)];
    let lists = [
        vec![vec![4, 5, 6], vec![7]],
        vec![(3..48).collect(), vec![]],
    ];
    let caches = stored
        .each_ref()
        .map(|rows| Cache::of(card, ops.tensor(rows.clone(), [50, 22])));
    let sources = [0, 1].map(|source| (&caches[source], Keys::listed(card, &lists[source])));
    let got = values(Cache::attend_all(
        shape,
        matrix(&ops, [2, 3, 22], 3),
        matrix(&ops, [3], 4),
        &sources,
    ));
    for (row, (got, queries)) in got.chunks(66).zip(numbers(132, 3).chunks(66)).enumerate() {
        let of = |source: usize| {
            lists[source][row]
                .iter()
                .map(move |slot| (source, *slot as usize))
        };
        let keys: Vec<_> = of(0)
            .chain(of(1))
            .map(|(source, slot)| &stored[source][slot * 22..][..22])
            .collect();
        let mut expected = vec![0.0; 66];
        Ops::cpu(Path::Reference).attend_chosen(
            shape,
            queries,
            &keys,
            Some(&numbers(3, 4)),
            &mut expected,
        );
        near(got, &expected, 1e-5);
    }
}

#[test]
fn the_indexer_scores_like_the_reference_and_ties_go_to_the_lowest_position() {
    let (_turn, ops) = card(false);
    let (card, count) = (ops.card().unwrap(), 1237);
    for dim in [7, 12] {
        let cache = Cache::of(card, matrix(&ops, [count, dim], 1));
        let keys = Keys::listed(card, &[(0..count as u32).collect()]);
        let got = values(cache.index_scores(
            matrix(&ops, [1, 11, dim], 2),
            matrix(&ops, [1, 11], 3),
            &keys,
        ));
        let reference = Ops::cpu(Path::Reference);
        near(
            &got,
            &reference.index_scores(
                &numbers(11 * dim, 2),
                &numbers(11, 3),
                &numbers(count * dim, 1),
            ),
            1e-5,
        );
    }

    // Few different scores, with both zeros.
    let scores: Vec<f32> = numbers(count, 5)
        .iter()
        .map(|x| (3.0 * x).trunc())
        .collect();
    let keys = Keys::listed(card, &[(0..count as u32).collect()]);
    for wanted in [1, 300, 700, count - 1, count + 5] {
        let chosen = card.choose(ops.tensor(scores.clone(), [1, count]), &keys, wanted);
        let got: Vec<_> = chosen
            .read_list(card)
            .iter()
            .map(|slot| *slot as usize)
            .collect();
        assert_eq!(got, largest(&scores, wanted), "{wanted}");
    }
}

#[test]
fn blocks_are_cleared_and_copied_in_order() {
    let (_turn, ops) = card(false);
    let card = ops.card().unwrap();
    let mut cache = Cache::new(card, CacheFormat::F32, 3, 1, 141);
    cache.put(
        matrix(&ops, [3, 141], 1),
        &Keys::listed(card, &[vec![0], vec![1], vec![2]]),
    );
    cache.copy(&[(0, 1), (1, 2)]);
    cache.clear(&[0]);
    let got: Vec<_> = card
        .read(&cache.buffer)
        .into_iter()
        .map(f32::from_bits)
        .collect();
    assert_eq!(
        got,
        [vec![0.0; 141], numbers(141, 1), numbers(141, 1)].concat()
    );
}
