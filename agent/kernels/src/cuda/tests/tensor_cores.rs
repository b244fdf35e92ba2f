//! The kernels for tensor cores against the portable ones. Lavapipe has none, so it runs those on both sides.

use izar_formats::model::quantized::GroupScale;

use super::*;
use crate::cuda::check::seeded_values;
use crate::cuda::{GpuMatrix, WeightEncoding};

/// Runs a computation with both kinds of kernels, and fails if the tensor cores did not pass their own checks.
fn compare(tolerance: f32, run: impl Fn(&DeviceOps) -> Vec<f32>) {
    let (_turn, ops) = gpu(true);
    let gpu = ops.gpu().unwrap();
    let got = run(&ops);
    assert_eq!(
        gpu.uses_tensor_cores(),
        gpu.device_name != ComputeDevice::Wgpu
    );
    let portable = ops.without_tensor_cores();
    crate::cuda::check::compare(&got, &run(&portable), tolerance).unwrap();
}

/// A layer in which every finite code occurs.
fn coded(
    ops: &DeviceOps,
    encoding: WeightEncoding,
    shape @ [outputs, inputs]: [usize; 2],
) -> Linear {
    let codes: Vec<_> = seeded_values(outputs * inputs, 1)
        .iter()
        .map(|x| (x * 128.0) as i8 as u8)
        .collect();
    let (dtype, bytes): (_, Vec<u8>) = match encoding {
        WeightEncoding::F32 => return layer(ops, PackedWeightFormat::F32, shape, true),
        WeightEncoding::F16 => return layer(ops, PackedWeightFormat::F16, shape, true),
        WeightEncoding::Int8 => return layer(ops, PackedWeightFormat::Int8, shape, true),
        WeightEncoding::Int4 => return layer(ops, PackedWeightFormat::Int4, shape, false),
        WeightEncoding::Nibbles(_)
        | WeightEncoding::Bytes(_)
        | WeightEncoding::ZeroPointNibbles(_)
        | WeightEncoding::ZeroPointBytes(_) => {
            let row = |output: usize, own: &mut [u8], scales: &mut [GroupScale]| {
                own.iter_mut()
                    .zip(&codes[output * inputs..])
                    .for_each(|(to, code)| *to = code >> (8 - encoding.bits()));
                let numbers = seeded_values(inputs, output as u32);
                for ((to, x), zero) in scales.iter_mut().zip(numbers).zip(own.iter().rev()) {
                    let scale = x / (1 << encoding.bits()) as f32;
                    *to = match encoding.scale_bytes() {
                        4 => GroupScale::ZeroPoint {
                            scale: half::f16::from_f32(scale).to_f32(),
                            zero: *zero,
                        },
                        _ => GroupScale::Minimum {
                            scale,
                            minimum: -0.4 * x,
                        },
                    };
                }
            };
            return Linear::Gpu(
                GpuMatrix::from_integers(ops.gpu().unwrap(), encoding, shape, row, None).into(),
            );
        }
        WeightEncoding::Bf16 => (
            RawDtype::Bf16,
            codes
                .iter()
                .flat_map(|code| [*code, 0x3d | code << 7])
                .collect(),
        ),
        WeightEncoding::Fp8(_) => (
            RawDtype::E4m3,
            codes
                .iter()
                .map(|code| code - u8::from(code & 127 == 127))
                .collect(),
        ),
        WeightEncoding::Fp4 => (RawDtype::E2m1, codes),
    };
    let scales: Vec<_> = (0..outputs + inputs)
        .map(|at| 0.5_f32.powi(4 + at as i32 % 3))
        .collect();
    let length = inputs * encoding.bits() / 8;
    let group_size = encoding.group_size();
    let row = |output: usize| WeightRow::Raw {
        number: dtype,
        bytes: &bytes[output * length..][..length],
        scales: &scales[output..][..inputs.div_ceil(group_size)],
        group_size,
    };
    ops.linear(PackedWeightFormat::F16, outputs, inputs, row, None, 1)
}

const CODINGS: [WeightEncoding; 15] = [
    WeightEncoding::F32,
    WeightEncoding::F16,
    WeightEncoding::Bf16,
    WeightEncoding::Int8,
    WeightEncoding::Int4,
    WeightEncoding::Fp8(32),
    WeightEncoding::Fp8(128),
    WeightEncoding::Fp4,
    WeightEncoding::Nibbles(32),
    WeightEncoding::Bytes(16),
    WeightEncoding::Nibbles(128),
    WeightEncoding::Bytes(64),
    WeightEncoding::ZeroPointNibbles(32),
    WeightEncoding::ZeroPointNibbles(128),
    WeightEncoding::ZeroPointBytes(64),
];

#[test]
fn no_weight_is_rounded_and_a_row_has_the_same_bits_in_any_batch() {
    for encoding in CODINGS {
        for shape @ [outputs, inputs] in [[37, 70], [150, 810]] {
            compare(2e-5, |ops| {
                let linear = coded(ops, encoding, shape);
                // Every type of factor holds these inputs exactly.
                let x = |rows| {
                    ops.tensor(
                        seeded_values(rows * inputs, 2)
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
                    "{encoding:?}"
                );
                all
            });
        }
    }
}

#[test]
fn norms_gates_and_residuals_agree_within_the_rounding_of_the_input() {
    for (encoding, rows, shape) in [
        (WeightEncoding::F16, 27, [46, 328]),
        (WeightEncoding::Int4, 11, [134, 515]),
    ] {
        compare(1e-2, |ops| {
            uses(ops, &coded(ops, encoding, shape), rows, shape)
        });
    }
}

#[test]
fn one_block_for_all_splits_gives_the_same_bits_as_a_block_for_each() {
    let (_turn, ops) = gpu(true);
    for outputs in [5, 6] {
        let linear = coded(&ops, WeightEncoding::Int8, [outputs, 770]);
        let first_row = |rows| {
            let x = matrix(&ops, [rows, 770], 2);
            values(match outputs {
                5 => linear.forward_add_residual(x, matrix(&ops, [rows, outputs], 3)),
                _ => linear.forward_swiglu(&ops, x.into(), None),
            })
        };
        assert!(first_row(108 * 64).starts_with(&first_row(1)));
    }
}

#[test]
fn a_batch_with_both_whole_and_split_columns_gives_the_bits_of_a_single_row() {
    // On an A100 or an H200, one wave of columns is whole, and the rest has two splits.
    let shape @ [outputs, inputs] = [132 * 128 + 3, 512];
    let rows = 20;
    let (_turn, ops) = gpu(true);
    let linear = coded(&ops, WeightEncoding::Bf16, shape);
    let x = matrix(&ops, [rows, inputs], 2);
    let residual = matrix(&ops, [rows, outputs], 3);
    let all = values(linear.forward_add_residual(x.clone(), residual.clone()));
    for row in [0, rows - 1] {
        let own = |all: &Tensor<2>| all.clone().slice(s![row..row + 1, ..]);
        let alone = linear.forward_add_residual(own(&x), own(&residual));
        assert_eq!(values(alone), all[row * outputs..][..outputs]);
    }
}

#[test]
fn activations_beyond_the_range_of_f16_do_not_overflow_with_integer_weights() {
    for encoding in [WeightEncoding::Int8, WeightEncoding::Int4] {
        compare(1e-2, |ops| {
            let mut x = numbers(72, 2);
            x[5] = 1e12;
            values(coded(ops, encoding, [46, 72]).forward(ops.tensor(x, [1, 72])))
        });
    }
}

#[test]
fn grouped_attention_agrees_in_prompts_and_decoding() {
    for (heads, kv_heads, head_dim, long) in [(21, 3, 40, 301), (5, 1, 128, 140), (2, 2, 256, 140)]
    {
        let shape = GqaShape {
            heads,
            kv_heads,
            head_dim,
            scale: 0.2,
        };
        compare(2e-3, |ops| {
            let mut kv_cache = ops.new_gqa_cache(shape, KvCacheFormat::F16, 24);
            let run = |spans| {
                step(ops, spans, head_dim / 2, |plan, rows| {
                    ops.attend_gqa(
                        shape,
                        None,
                        matrix(ops, [rows, (heads + 2 * kv_heads) * head_dim], 1),
                        &mut kv_cache,
                        plan,
                    )
                })
            };
            steps(long).map(run).concat()
        });
    }
}

#[test]
fn attention_has_the_same_bits_alone_and_among_rows_that_fill_the_gpu() {
    // The first shape has more chunks than splits.
    for (heads, key_dim, value_dim, count, rows) in [(3, 8, 8, 8_300, 217), (35, 576, 512, 150, 3)]
    {
        compare(2e-3, |ops| {
            let gpu = ops.gpu().unwrap();
            let shape = MlaShape {
                heads,
                key_dim,
                value_dim,
                scale: 0.1,
            };
            let kv_cache = filled(ops, key_dim);
            let list: Vec<_> = (0..count).map(|key| key * key % 97).collect();
            let first_row = |rows| {
                let block_table = BlockTable::from_slot_lists(gpu, &vec![list.clone(); rows]);
                values(kv_cache.attend_mla(
                    shape,
                    matrix(ops, [rows, heads, key_dim], 2),
                    &block_table,
                ))[..heads * value_dim]
                    .to_vec()
            };
            // The portable kernel has a test of its own.
            assert_eq!(
                first_row(1),
                first_row(if gpu.uses_tensor_cores() { rows } else { 2 })
            );
            first_row(1)
        });
    }
}

#[test]
fn a_prompt_has_the_same_bits_in_any_chunks_and_as_separate_rows() {
    let (_turn, ops) = gpu(true);
    let gpu = ops.gpu().unwrap();
    // Separate rows fill more than a wave in the first case, and less in the second.
    for (heads, key_dim, value_dim, length) in [(5, 16, 16, 150), (16, 576, 512, 25)] {
        // Logits differ so much that neighbouring rows scale their sums in different stages.
        let shape = MlaShape {
            heads,
            key_dim,
            value_dim,
            scale: 24.0 / (key_dim as f32).sqrt(),
        };
        let kv_cache = filled(&ops, key_dim);
        let count = |row: usize| 240 + row;
        let list: Vec<_> = (0..count(length).div_ceil(BLOCK_TOKENS))
            .map(|item| item / 3 % 6)
            .collect();
        let queries = seeded_values(length * heads * key_dim, 2);
        // Rows that alternate between two copies of the list do not share tiles.
        let attend = |rows: std::ops::Range<usize>, copies: usize| {
            let starts = |row: usize| [count(row), 2 * rows.len() + row % copies * list.len()];
            let table = rows.clone().flat_map(starts).chain(list.repeat(copies));
            let table = gpu.upload_words(table.map(|word| word as u32).collect());
            let block_table = BlockTable::new(table, rows.len(), BLOCK_TOKENS, count(rows.end - 1));
            let own = queries[rows.start * heads * key_dim..rows.end * heads * key_dim].to_vec();
            values(kv_cache.attend_mla(
                shape,
                ops.tensor(own, [rows.len(), heads, key_dim]),
                &block_table,
            ))
        };
        let whole = attend(0..length, 1);
        assert!(whole.iter().all(|number| number.is_finite()));
        let chunks = [0..1, 1..16, 16..17, 17..length];
        assert_eq!(chunks.map(|rows| attend(rows, 1)).concat(), whole);
        assert_eq!(attend(0..length, 2), whole);
    }
    assert_eq!(
        gpu.uses_tensor_cores(),
        gpu.device_name != ComputeDevice::Wgpu
    );
}

#[test]
fn the_indexer_agrees() {
    for (heads, width) in [(11, 12), (64, 128)] {
        compare(2e-3, |ops| {
            let block_table = BlockTable::from_slot_lists(
                ops.gpu().unwrap(),
                &[(0..333).map(|key| key * key % 97).collect()],
            );
            values(filled(ops, width).index_scores(
                matrix(ops, [1, heads, width], 2),
                matrix(ops, [1, heads], 3),
                &block_table,
            ))
        });
    }
}

/// A cache of 97 slots.
fn filled(ops: &DeviceOps, width: usize) -> GpuKvCache {
    let gpu = ops.gpu().unwrap();
    let kv_cache = GpuKvCache::new(gpu, KvCacheFormat::F16, 97, 1, width);
    let slots: Vec<_> = (0..97).map(|slot| vec![slot]).collect();
    kv_cache.store(
        ops.tensor(seeded_values(97 * width, 1), [97, width]),
        &BlockTable::from_slot_lists(gpu, &slots),
    );
    kv_cache
}
