//! The backends against each other: every operation of the kernels gives what the reference gives.

use super::cpu::tests::{isas, numbers};
use super::*;

fn paths() -> Vec<DeviceOps> {
    isas()
        .map(|isa| DeviceOps::cpu(BackendPreference::Kernels(isa)))
        .chain([DeviceOps::cpu(BackendPreference::Reference)])
        .collect()
}

pub fn near(a: &[f32], b: &[f32], tolerance: f32) {
    assert_eq!(a.len(), b.len());
    let largest = b.iter().fold(1.0_f32, |m, x| m.max(x.abs()));
    for (i, (a, b)) in a.iter().zip(b).enumerate() {
        assert!(
            (a - b).abs() <= tolerance * largest,
            "element {i}: {a} and {b}"
        );
    }
}

/// Runs one computation on every backend and compares the results.
fn check(tolerance: f32, run: impl Fn(&DeviceOps) -> Vec<f32>) {
    let expected = run(&DeviceOps::cpu(BackendPreference::Reference));
    paths()
        .iter()
        .for_each(|ops| near(&run(ops), &expected, tolerance));
}

/// Three sequences in one step: a beginning, a middle over a border of blocks, and one token.
pub fn spans() -> Vec<SequenceSpan> {
    vec![
        sequence_span(0..20, 0, vec![4, 1]),
        sequence_span(20..29, 12, vec![0, 3]),
        sequence_span(29..30, 16, vec![2, 5]),
    ]
}

#[test]
fn linear_layers_agree_in_every_format() {
    let rows = numbers(40 * 96, 1);
    let x = numbers(7 * 96, 2);
    let bias = numbers(40, 3);
    // Kernels round activations to 8 bits where weights have 8 or 4.
    for (format, tolerance) in [
        (PackedWeightFormat::F32, 1e-6),
        (PackedWeightFormat::F16, 1e-6),
        (PackedWeightFormat::Int8, 0.01),
        (PackedWeightFormat::Int4, 0.01),
    ] {
        check(tolerance, |ops| {
            let row = |output: usize| WeightRow::F32(&rows[output * 96..][..96]);
            let linear = ops.linear(format, 40, 96, row, Some(bias.clone()), 1);
            let x = ops.tensor(x.clone(), [7, 96]);
            let residual = ops.tensor(numbers(280, 4), [7, 40]);
            let mut out = values(linear.forward(x.clone()));
            out.extend(values(linear.forward_add_residual(x, residual)));
            out.extend(values(linear.embed(ops, [3, 39, 3].into_iter())));
            out
        });
    }
}

#[test]
fn norms_gates_and_rotations_agree() {
    check(1e-5, |ops| {
        let x = ops.tensor(numbers(30 * 64, 1), [30, 64]);
        let weight = ops.tensor(numbers(64, 2), [64]);
        let plan = ops.attention_metadata(spans(), &[0.5, 0.25, 0.125, 0.01], 1.5);
        let turned = x.clone().reshape([30, 8, 8]);
        [
            values(ops.rms_norm(x.clone(), &weight, 1e-5)),
            values(ops.swiglu(x)),
            values(ops.apply_rope(turned.clone(), &plan, false)),
            values(ops.apply_rope(turned, &plan, true)),
        ]
        .concat()
    });
}

#[test]
fn the_operations_of_encoders_agree() {
    let shape = GqaShape {
        heads: 4,
        kv_heads: 4,
        head_dim: 12,
        scale: 0.3,
    };
    check(1e-5, |ops| {
        let x = ops.tensor(numbers(30 * 144, 1), [30, 144]);
        let norm = LayerNorm {
            weight: ops.tensor(numbers(144, 2), [144]),
            bias: ops.tensor(numbers(144, 3), [144]),
            epsilon: 1e-12,
        };
        [
            values(ops.layer_norm(x.clone(), &norm)),
            values(ops.gelu(x.clone().mul_scalar(4.0))),
            values(ops.encoder_attention(shape, x, &Arc::new(vec![20, 1, 9]))),
        ]
        .concat()
    });
}

#[test]
fn grouped_attention_agrees() {
    let shape = GqaShape {
        heads: 6,
        kv_heads: 2,
        head_dim: 12,
        scale: 0.3,
    };
    let norms = QkNorms {
        q: Arc::new(numbers(12, 7)),
        k: Arc::new(numbers(12, 8)),
        epsilon: 1e-6,
    };
    for format in [KvCacheFormat::F32, KvCacheFormat::F16] {
        for norms in [None, Some(&norms)] {
            check(1e-5, |ops| {
                let mut kv_cache = ops.new_gqa_cache(shape, format, 6);
                let frequencies = [1.0, 0.5, 0.25, 0.1, 0.05, 0.01];
                // What the second and third sequence have already.
                let before = vec![
                    sequence_span(0..12, 0, vec![0]),
                    sequence_span(12..28, 0, vec![2]),
                ];
                let mut run = |spans: Vec<SequenceSpan>, rows: usize, seed| {
                    let plan = ops.attention_metadata(spans, &frequencies, 1.0);
                    let qkv = ops.tensor(numbers(rows * 120, seed), [rows, 120]);
                    values(ops.attend_gqa(shape, norms, qkv, &mut kv_cache, &plan))
                };
                [run(before, 28, 1), run(spans(), 30, 2)].concat()
            });
        }
    }
}

#[test]
fn latent_attention_agrees() {
    let shape = MlaShape {
        heads: 3,
        key_dim: 20,
        value_dim: 12,
        scale: 0.3,
    };
    for format in [KvCacheFormat::F32, KvCacheFormat::F16] {
        check(1e-5, |ops| {
            let mut kv_cache = ops.new_mla_cache(shape, format, 6);
            let before = vec![
                sequence_span(0..12, 0, vec![0]),
                sequence_span(12..28, 0, vec![2]),
            ];
            let mut run = |spans: Vec<SequenceSpan>, rows: usize, seed| {
                let plan = ops.attention_metadata(spans, &[1.0], 1.0);
                let queries = ops.tensor(numbers(rows * 60, seed), [rows, 3, 20]);
                let new = ops.tensor(numbers(rows * 20, seed + 1), [rows, 20]);
                values(ops.attend_mla(shape, queries, new, &mut kv_cache, &plan))
            };
            [run(before, 28, 1), run(spans(), 30, 2)].concat()
        });
    }
}

#[test]
fn blocks_are_cleared_and_copied() {
    let shape = GqaShape {
        heads: 1,
        kv_heads: 1,
        head_dim: 2,
        scale: 1.0,
    };
    for ops in paths() {
        let mut kv_cache = ops.new_gqa_cache(shape, KvCacheFormat::F16, 3);
        let mut run = |change: &dyn Fn(&mut KvCache),
                       start: usize,
                       rows: usize,
                       block: u32,
                       qkv: Vec<f32>| {
            change(&mut kv_cache);
            let plan = ops.attention_metadata(
                vec![sequence_span(0..rows, start, vec![block])],
                &[0.0],
                1.0,
            );
            values(ops.attend_gqa(
                shape,
                None,
                ops.tensor(qkv, [rows, 6]),
                &mut kv_cache,
                &plan,
            ))
        };
        let first = [0.0, 0.0, 0.0, 0.0, 8.0, -8.0];
        run(&|_| {}, 0, 1, 0, first.into());
        // The second position of a copied block sees the first one's value; a cleared block holds
        // zeros.
        let second = [0.0, 0.0, 0.0, 0.0, 2.0, 2.0];
        near(
            &run(
                &|kv_cache| kv_cache.copy_blocks(&[(0, 2)]),
                1,
                1,
                2,
                second.into(),
            ),
            &[5.0, -3.0],
            1e-5,
        );
        near(
            &run(
                &|kv_cache| kv_cache.clear_blocks(&[2]),
                1,
                1,
                2,
                second.into(),
            ),
            &[1.0, 1.0],
            1e-5,
        );
    }
}

#[test]
fn any_number_of_heads_and_chosen_keys_agrees_with_the_reference() {
    let numbers = |count: usize| {
        (count..2 * count)
            .map(|i| ((i * i) as f32).sin())
            .collect::<Vec<_>>()
    };
    for (heads, count, key_dim, value_dim) in [
        (1, 1, 8, 8),
        (7, 6, 40, 40),
        (16, 13, 48, 32),
        (37, 50, 24, 17),
        (5, 200, 150, 70),
    ] {
        let queries = numbers(heads * key_dim);
        let keys = numbers(count * key_dim);
        let sinks = numbers(heads);
        let compute = |kernel_choice| {
            let ops = DeviceOps::cpu(kernel_choice);
            let mut out = vec![0.0; heads * value_dim];
            let shape = MlaShape {
                heads,
                key_dim,
                value_dim,
                scale: 0.3,
            };
            ops.attend_selected(
                shape,
                &queries,
                &keys.chunks(key_dim).collect::<Vec<_>>(),
                Some(&sinks),
                &mut out,
            );
            [out, ops.index_scores(&queries, &sinks, &keys)].concat()
        };
        let got = compute(BackendPreference::Kernels(Isa::best()));
        assert_eq!(got, compute(BackendPreference::Kernels(Isa::Portable)));
        assert!(
            got.iter()
                .zip(compute(BackendPreference::Reference))
                .all(|(a, b)| (a - b).abs() < 1e-4),
            "{heads} heads"
        );
    }
}
