//! Every scheme, whole and cut, against the weights that it stands for.

use super::*;
use crate::linear::{MatmulEpilogue, linear};
use crate::pack::{PackedWeightFormat, PackedWeights};
use crate::tests::{isas, numbers};

const OUTPUTS: usize = 21;
const INPUTS: usize = 512;

/// A matrix for each kernel and kind of header. Its last row has only the largest code.
fn matrices() -> impl Iterator<Item = QuantizedMatrix> {
    let integers = |bits, group_size, sub_block_size| {
        (
            QuantCodeType::Integer(bits),
            group_size,
            sub_block_size,
            false,
        )
    };
    let kinds = [
        integers(4, 128, None),
        integers(4, 48, None),
        integers(4, 256, Some(16)),
        integers(4, 256, Some(32)),
        integers(5, 32, None),
        integers(6, 256, Some(16)),
        integers(8, INPUTS, None),
        (QuantCodeType::Integer(4), 64, None, true),
        (QuantCodeType::E4m3, 128, None, false),
    ];
    kinds
        .into_iter()
        .flat_map(|(code, group_size, sub_block_size, has_act_order)| {
            [GroupScaleFormat::HalfAndZeroPoint, GroupScaleFormat::TwoF32].map(|scale_format| {
                matrix(QuantScheme {
                    code,
                    group_size,
                    sub_block_size,
                    scale_format,
                    has_act_order,
                })
            })
        })
}

fn matrix(scheme: QuantScheme) -> QuantizedMatrix {
    let is_fp8 = scheme.code == QuantCodeType::E4m3;
    let largest = u8::MAX >> (8 - scheme.code.bits());
    let code = |x: f32| match (x * 500.0) as i32 as u8 & largest {
        0x7f | 0xff if is_fp8 => 0,
        code => code,
    };
    let mut codes: Vec<_> = numbers(OUTPUTS * INPUTS, 1).into_iter().map(code).collect();
    codes[(OUTPUTS - 1) * INPUTS..].fill(largest - u8::from(is_fp8));
    let group_scale = |x: f32| {
        let scale = f16::from_f32(x).to_f32();
        match (scheme.scale_format, scheme.sub_block_size) {
            (GroupScaleFormat::TwoF32, Some(_)) => GroupScale::Minimum {
                scale,
                minimum: -0.75,
            },
            _ => GroupScale::ZeroPoint {
                scale,
                zero: if is_fp8 { 0 } else { code(x) },
            },
        }
    };
    let stride = if scheme.has_act_order { 37 } else { 1 };
    let runs = scheme
        .sub_block_size
        .map_or(0, |run| OUTPUTS * INPUTS / run);
    QuantizedMatrix {
        scheme,
        codes,
        column_groups: (0..INPUTS)
            .map(|input| (input * stride % INPUTS / scheme.group_size) as u32)
            .collect(),
        group_scales: numbers(OUTPUTS * INPUTS.div_ceil(scheme.group_size), 2)
            .into_iter()
            .map(group_scale)
            .collect(),
        multipliers: (0..runs)
            .map(|run| [(run * 7) as i8, (run * 11) as i8])
            .collect(),
        permutation: None,
    }
}

fn product(isa: Isa, x: &[f32], weights: &PackedWeights, terms: usize) -> Vec<f32> {
    let mut out = vec![f32::NAN; x.len() / weights.inputs() * weights.outputs()];
    linear(isa, x, weights, terms, MatmulEpilogue::default(), &mut out);
    out
}

#[test]
fn any_part_keeps_its_weights_and_multiplies_by_them() {
    for matrix in matrices() {
        let values = matrix.dequantize();
        for inputs in [0..INPUTS, 96..352, 40..301] {
            let name = format!("{:?} {inputs:?}", matrix.scheme);
            let Some(part) = matrix.slice(2..OUTPUTS, inputs.clone()) else {
                assert!(
                    matrix.scheme.sub_block_size.is_some() && inputs.start == 40,
                    "{name}"
                );
                continue;
            };
            let kept = PackedWeights::from_prequantized(&part);
            let rows = values.chunks(INPUTS).skip(2);
            let weights: Vec<_> = rows.flat_map(|row| row[inputs.clone()].to_vec()).collect();
            assert!(kept.unpacked() == weights, "{name}");

            let x = numbers(3 * inputs.len(), 3);
            let floats = PackedWeights::from_rows(
                PackedWeightFormat::F32,
                &weights,
                OUTPUTS - 2,
                inputs.len(),
            );
            let expected = product(Isa::best(), &x, &floats, 1);
            let largest = expected.iter().fold(0.0, |most, y| y.abs().max(most));
            for (found, expected) in product(Isa::best(), &x, &kept, 2).iter().zip(expected) {
                assert!(
                    (found - expected).abs() < 1e-4 * largest,
                    "{name}: {found}, {expected}"
                );
            }
        }
    }
}

#[test]
fn every_instruction_set_gives_the_same_results_in_any_batch() {
    // The first row meets the largest codes with the largest activations.
    let mut x = numbers(15 * INPUTS, 4);
    x[..INPUTS].fill(1.0);
    for matrix in matrices() {
        let kept = PackedWeights::from_prequantized(&matrix.slice(0..OUTPUTS, 0..INPUTS).unwrap());
        let expected = product(Isa::Portable, &x, &kept, 1);
        for isa in isas() {
            for rows in [1, 2, 15] {
                let found = product(isa, &x[..rows * INPUTS], &kept, 1);
                assert!(
                    found == expected[..rows * OUTPUTS],
                    "{:?} {isa:?} {rows}",
                    matrix.scheme
                );
            }
        }
    }
}
