//! Every kernel against the reference operations, on lavapipe or on the GPU in `IZAR_DEVICE`. The
//! sizes are multiples of nothing, except where a test is about the aligned path.

mod tensor_cores;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use half::{bf16, f16};
use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::minifloat::{e2m1, e4m3};
use izar_formats::model::weights::RawDtype;

use super::{BlockTable, GpuKvCache, GpuStepRunner};
use crate::cpu::isa::Isa;
use crate::cpu::tests::numbers;
use crate::host::top_k_indexes;
use crate::tests::near;
use crate::*;

/// Opens the GPU for one test at a time.
pub fn gpu(tensor_cores: bool) -> (MutexGuard<'static, ()>, DeviceOps) {
    static TURN: Mutex<()> = Mutex::new(());
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let device =
        std::env::var("IZAR_DEVICE").map_or(ComputeDevice::Wgpu, |word| word.parse().unwrap());
    let ops = DeviceOps::open(
        device,
        BackendPreference::Kernels(Isa::Portable),
        tensor_cores,
    );
    (turn, ops.unwrap_or_else(|error| panic!("{error}")))
}

/// Runs one computation on the GPU and with the reference operations, and compares the results.
fn check(ops: &DeviceOps, tolerance: f32, run: impl Fn(&DeviceOps) -> Vec<f32>) {
    let got = run(ops);
    assert!(got.iter().all(|number| number.is_finite()));
    near(
        &got,
        &run(&DeviceOps::cpu(BackendPreference::Reference)),
        tolerance,
    );
}

fn matrix<const D: usize>(ops: &DeviceOps, shape: [usize; D], seed: usize) -> Tensor<D> {
    ops.tensor(numbers(shape.iter().product(), seed), shape)
}

fn layer(
    ops: &DeviceOps,
    format: PackedWeightFormat,
    [outputs, inputs]: [usize; 2],
    is_biased: bool,
) -> Linear {
    let rows = numbers(outputs * inputs, 1);
    let row = |output: usize| WeightRow::F32(&rows[output * inputs..][..inputs]);
    let bias = is_biased.then(|| numbers(outputs, 3));
    ops.linear(format, outputs, inputs, row, bias, 1)
}

/// Everything that a layer can do, for this many rows.
fn uses(ops: &DeviceOps, linear: &Linear, rows: usize, [outputs, inputs]: [usize; 2]) -> Vec<f32> {
    let x = matrix(ops, [rows, inputs], 2);
    let normed = || ops.normed_input(x.clone(), &matrix(ops, [inputs], 5), 1e-5);
    let mut out = values(linear.forward(normed()));
    out.extend(values(
        linear.forward_add_residual(x.clone(), matrix(ops, [rows, outputs], 4)),
    ));
    if outputs % 2 == 0 {
        out.extend(values(linear.forward_swiglu(ops, normed(), Some(1.5))));
    }
    out.extend(values(
        linear.embed(ops, [outputs - 1, 0, outputs / 2].into_iter()),
    ));
    out
}

/// Runs a step whose `compute` returns one row for each of the step's rows.
fn step(
    ops: &DeviceOps,
    spans: Vec<SequenceSpan>,
    pairs: usize,
    mut compute: impl FnMut(&AttentionMetadata, usize) -> Tensor<2> + Send,
) -> Vec<f32> {
    let rows = spans.last().unwrap().rows.end;
    let frequencies: Vec<_> = (0..pairs).map(|pair| 0.6_f32.powi(pair as i32)).collect();
    let metadata = ops.attention_metadata(spans, &frequencies, 1.2);
    let out = match ops.gpu() {
        Some(gpu) => GpuStepRunner::new(gpu)
            .run(&metadata, &vec![0; rows], false, |metadata| {
                Some(compute(metadata, super::step::bucket_rows(rows)))
            })
            .unwrap(),
        None => compute(&metadata, rows),
    };
    let width = out.dims()[1];
    values(out)[..rows * width].to_vec()
}

/// A long prompt beside a short one, then a step with a chunk and a single token of them. The long
/// one has several tiles in each split.
fn steps(long: usize) -> [Vec<SequenceSpan>; 2] {
    let blocks = |count: usize| {
        (2..)
            .take(count.div_ceil(BLOCK_TOKENS))
            .map(|block| block ^ 1)
            .collect()
    };
    [
        vec![
            sequence_span(0..long, 0, blocks(long)),
            sequence_span(long..long + 12, 0, vec![1]),
        ],
        vec![
            sequence_span(0..9, 12, vec![1, 0]),
            sequence_span(9..10, long, blocks(long + 1)),
        ],
    ]
}

#[test]
fn linear_layers_agree_in_every_format() {
    let (_turn, ops) = gpu(false);
    for format in [
        PackedWeightFormat::F32,
        PackedWeightFormat::F16,
        PackedWeightFormat::Int8,
        PackedWeightFormat::Int4,
    ] {
        for (rows, shape) in [(1, [1, 3]), (3, [37, 301]), (11, [46, 328])] {
            check(&ops, 1e-5, |ops| {
                uses(ops, &layer(ops, format, shape, rows == 3), rows, shape)
            });
        }
    }
}

#[test]
fn every_code_of_the_vendors_formats_has_its_value() {
    let (_turn, ops) = gpu(false);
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
            RawDtype::E4m3,
            finite.clone(),
            finite.iter().map(|code| e4m3(*code)).collect(),
            24,
        ),
        (
            RawDtype::E2m1,
            codes.clone(),
            codes.iter().flat_map(|code| e2m1(*code)).collect(),
            32,
        ),
        (
            RawDtype::F16,
            halves.iter().flat_map(|x| x.to_le_bytes()).collect(),
            halves.iter().map(|x| x.to_f32()).collect(),
            0,
        ),
        (
            RawDtype::Bf16,
            brains.iter().flat_map(|x| x.to_le_bytes()).collect(),
            brains.iter().map(|x| x.to_f32()).collect(),
            0,
        ),
    ];
    for (dtype, bytes, mut expected, group_size) in cases {
        let outputs = 2;
        let inputs = expected.len() / 2;
        let scale = |tile: usize| 0.25 * (1 << (tile % 5)) as f32;
        let scales: Vec<_> = (0..inputs)
            .step_by(group_size.max(1))
            .map(|at| scale(at / group_size.max(1)))
            .collect();
        if group_size > 0 {
            (0..)
                .zip(&mut expected)
                .for_each(|(at, value)| *value *= scale(at % inputs / group_size));
        }
        let row = |output: usize| WeightRow::Raw {
            number: dtype,
            bytes: &bytes[output * bytes.len() / 2..][..bytes.len() / 2],
            scales: &scales,
            group_size,
        };
        let linear = ops.linear(PackedWeightFormat::F16, outputs, inputs, row, None, 1);
        assert_eq!(
            values(linear.embed(&ops, 0..outputs)),
            expected,
            "{dtype:?}"
        );
        check(&ops, 1e-5, |own| {
            let plain = |output: usize| WeightRow::F32(&expected[output * inputs..][..inputs]);
            let reference = || own.linear(PackedWeightFormat::F32, outputs, inputs, plain, None, 1);
            let linear = if own.has_gpu() {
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
    let (_turn, ops) = gpu(true);
    let shape = [8201, 8200];
    let x = |ops: &DeviceOps, rows| matrix(ops, [rows, shape[1]], 2);
    let kernels = DeviceOps::cpu(BackendPreference::Kernels(Isa::best()));
    let expected =
        values(layer(&kernels, PackedWeightFormat::F16, shape, true).forward(x(&kernels, 9)));
    let linear = layer(&ops, PackedWeightFormat::F16, shape, true);
    near(
        &values(linear.forward(x(&ops, 1))),
        &expected[..shape[0]],
        2e-3,
    );
    near(&values(linear.forward(x(&ops, 9))), &expected, 2e-3);
}

#[test]
fn each_head_meets_its_own_weights() {
    let (_turn, ops) = gpu(false);
    check(&ops, 1e-5, |ops| {
        let head = |seed| {
            let rows = numbers(13 * 37, seed);
            ops.linear(
                PackedWeightFormat::Int8,
                13,
                37,
                |output| WeightRow::F32(&rows[output * 37..][..37]),
                None,
                1,
            )
        };
        values(
            PerHeadLinear::new((1..4).map(head).collect()).forward(matrix(ops, [5, 3, 41], 9), 37),
        )
    });
}

#[test]
fn norms_rotations_and_selections_agree() {
    let (_turn, ops) = gpu(false);
    check(&ops, 1e-5, |ops| {
        let norm = LayerNorm {
            weight: matrix(ops, [141], 2),
            bias: matrix(ops, [141], 3),
            epsilon: 1e-12,
        };
        let mut out = values(ops.layer_norm(matrix(ops, [7, 141], 1), &norm));
        out.extend(values(
            ops.select_rows(matrix(ops, [7, 141], 1), &[1, 4, 6]),
        ));
        for neighbours in [false, true] {
            out.extend(step(ops, tests::spans(), 21, |metadata, rows| {
                ops.apply_rope(matrix(ops, [rows, 3, 42], 4), metadata, neighbours)
                    .reshape([rows, 126])
            }));
        }
        out
    });
}

#[test]
fn grouped_attention_agrees() {
    let (_turn, ops) = gpu(false);
    for (head_dim, format, is_normed, long) in [
        (10, KvCacheFormat::F32, true, 1061),
        (36, KvCacheFormat::F16, false, 301),
    ] {
        let shape = GqaShape {
            heads: 21,
            kv_heads: 3,
            head_dim,
            scale: 0.9,
        };
        let norms = is_normed.then(|| QkNorms {
            q: Arc::new(numbers(head_dim, 7)),
            k: Arc::new(numbers(head_dim, 8)),
            epsilon: 1e-6,
        });
        // A key may round to the other neighbour in f16.
        let tolerance = if format == KvCacheFormat::F16 {
            5e-4
        } else {
            2e-5
        };
        check(&ops, tolerance, |ops| {
            let mut kv_cache = ops.new_gqa_cache(shape, format, 72);
            let run = |spans| {
                step(ops, spans, head_dim / 2, |metadata, rows| {
                    ops.attend_gqa(
                        shape,
                        norms.as_ref(),
                        matrix(ops, [rows, 27 * head_dim], 1),
                        &mut kv_cache,
                        metadata,
                    )
                })
            };
            steps(long).map(run).concat()
        });
    }
}

#[test]
fn latent_attention_agrees() {
    let (_turn, ops) = gpu(false);
    for (value_dim, pairs, interleaved) in [(13, 3, true), (140, 2, false)] {
        let key_dim = value_dim + 2 * pairs;
        let shape = MlaShape {
            heads: 6,
            key_dim,
            value_dim,
            scale: 0.3,
        };
        check(&ops, 2e-5, |ops| {
            let mut kv_cache = ops.new_mla_cache(shape, KvCacheFormat::F32, 24);
            let run = |spans| {
                step(ops, spans, pairs, |metadata, rows| {
                    let parts = MlaProjectedInputs {
                        queries: matrix(ops, [rows, 6, 5 + 2 * pairs], 1),
                        absorbed: matrix(ops, [rows, 6, value_dim], 2),
                        kv: matrix(ops, [rows, key_dim], 3),
                        norm_weight: &matrix(ops, [value_dim], 4),
                        epsilon: 1e-6,
                        interleaved,
                    };
                    let (queries, new) = ops.prepare_mla(shape, parts, metadata);
                    ops.attend_mla(shape, queries, new, &mut kv_cache, metadata)
                        .reshape([rows, 6 * value_dim])
                })
            };
            steps(301).map(run).concat()
        });
    }
}

#[test]
fn attention_has_the_same_bits_with_and_without_splits() {
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let shape = MlaShape {
        heads: 6,
        key_dim: 44,
        value_dim: 44,
        scale: 0.3,
    };
    let kv_cache = GpuKvCache::from_tensor(gpu, matrix(&ops, [1100, 44], 1));
    let first_row = |rows: usize| {
        let mut lists = vec![vec![0]; rows];
        lists[0] = (0..1100).collect();
        let out = kv_cache.attend_mla(
            shape,
            matrix(&ops, [rows, 6, 44], 2),
            &BlockTable::from_slot_lists(gpu, &lists),
        );
        values(out)[..6 * 44].to_vec()
    };
    assert_eq!(first_row(1), first_row(30));
    assert_eq!(first_row(1), first_row(1000));
}

#[test]
fn attention_over_sinks_a_window_and_entries_agrees() {
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let shape = MlaShape {
        heads: 3,
        key_dim: 22,
        value_dim: 22,
        scale: 0.4,
    };
    let stored = [numbers(50 * 22, 1), numbers(50 * 22, 2)];
    let lists = [
        vec![vec![4, 5, 6], vec![7]],
        vec![(3..48).collect(), vec![]],
    ];
    let caches = stored
        .each_ref()
        .map(|rows| GpuKvCache::from_tensor(gpu, ops.tensor(rows.clone(), [50, 22])));
    let sources = [0, 1].map(|source| {
        (
            &caches[source],
            BlockTable::from_slot_lists(gpu, &lists[source]),
        )
    });
    let got = values(GpuKvCache::attend_with_sinks(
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
        DeviceOps::cpu(BackendPreference::Reference).attend_selected(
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
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let count = 1237;
    for dim in [7, 12] {
        let kv_cache = GpuKvCache::from_tensor(gpu, matrix(&ops, [count, dim], 1));
        let block_table = BlockTable::from_slot_lists(gpu, &[(0..count as u32).collect()]);
        let got = values(kv_cache.index_scores(
            matrix(&ops, [1, 11, dim], 2),
            matrix(&ops, [1, 11], 3),
            &block_table,
        ));
        let reference = DeviceOps::cpu(BackendPreference::Reference);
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
    let block_table = BlockTable::from_slot_lists(gpu, &[(0..count as u32).collect()]);
    for wanted in [1, 300, 700, count - 1, count + 5] {
        let chosen = gpu.select_top_k(ops.tensor(scores.clone(), [1, count]), &block_table, wanted);
        let got: Vec<_> = chosen
            .read_first_list(gpu)
            .iter()
            .map(|slot| *slot as usize)
            .collect();
        assert_eq!(got, top_k_indexes(&scores, wanted), "{wanted}");
    }
}

#[test]
fn blocks_are_cleared_and_copied_in_order() {
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let mut kv_cache = GpuKvCache::new(gpu, KvCacheFormat::F32, 3, 1, 141);
    kv_cache.store(
        matrix(&ops, [3, 141], 1),
        &BlockTable::from_slot_lists(gpu, &[vec![0], vec![1], vec![2]]),
    );
    kv_cache.copy_blocks(&[(0, 1), (1, 2)]);
    kv_cache.clear_blocks(&[0]);
    let got: Vec<_> = gpu
        .read(&kv_cache.buffer)
        .into_iter()
        .map(f32::from_bits)
        .collect();
    assert_eq!(
        got,
        [vec![0.0; 141], numbers(141, 1), numbers(141, 1)].concat()
    );
}
