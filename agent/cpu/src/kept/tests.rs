//! Every scheme, whole and cut, against the weights that it stands for.

use super::*;
use crate::linear::{Epilogue, linear};
use crate::pack::{Format, Packed};
use crate::tests::{isas, numbers};

const OUTPUTS: usize = 21;
const INPUTS: usize = 512;

/// A matrix for each kernel and kind of header. Its last row has only the largest code.
fn matrices() -> impl Iterator<Item = Quantized> {
    let integers = |bits, group, run| (Code::Integer(bits), group, run, false);
    let kinds = [
        integers(4, 128, None),
        integers(4, 48, None),
        integers(4, 256, Some(16)),
        integers(4, 256, Some(32)),
        integers(5, 32, None),
        integers(6, 256, Some(16)),
        integers(8, INPUTS, None),
        (Code::Integer(4), 64, None, true),
        (Code::E4m3, 128, None, false),
    ];
    kinds
        .into_iter()
        .flat_map(|(code, group, run, is_scattered)| {
            [Factors::Short, Factors::Long].map(|factors| {
                matrix(Scheme {
                    code,
                    group,
                    run,
                    factors,
                    is_scattered,
                })
            })
        })
}

fn matrix(scheme: Scheme) -> Quantized {
    let is_fp8 = scheme.code == Code::E4m3;
    let largest = u8::MAX >> (8 - scheme.code.bits());
    let code = |x: f32| match (x * 500.0) as i32 as u8 & largest {
        0x7f | 0xff if is_fp8 => 0,
        code => code,
    };
    let mut codes: Vec<_> = numbers(OUTPUTS * INPUTS, 1).into_iter().map(code).collect();
    codes[(OUTPUTS - 1) * INPUTS..].fill(largest - u8::from(is_fp8));
    let factor = |x: f32| {
        let scale = f16::from_f32(x).to_f32();
        match (scheme.factors, scheme.run) {
            (Factors::Long, Some(_)) => Factor::Shifted {
                scale,
                minimum: -0.75,
            },
            _ => Factor::Centered {
                scale,
                zero: if is_fp8 { 0 } else { code(x) },
            },
        }
    };
    let stride = if scheme.is_scattered { 37 } else { 1 };
    let runs = scheme.run.map_or(0, |run| OUTPUTS * INPUTS / run);
    Quantized {
        scheme,
        codes,
        groups: (0..INPUTS)
            .map(|input| (input * stride % INPUTS / scheme.group) as u32)
            .collect(),
        factors: numbers(OUTPUTS * INPUTS.div_ceil(scheme.group), 2)
            .into_iter()
            .map(factor)
            .collect(),
        multipliers: (0..runs)
            .map(|run| [(run * 7) as i8, (run * 11) as i8])
            .collect(),
        order: None,
    }
}

fn product(isa: Isa, x: &[f32], weights: &Packed, terms: usize) -> Vec<f32> {
    let mut out = vec![f32::NAN; x.len() / weights.inputs() * weights.outputs()];
    linear(isa, x, weights, terms, Epilogue::default(), &mut out);
    out
}

#[test]
fn any_part_keeps_its_weights_and_multiplies_by_them() {
    for matrix in matrices() {
        let values = matrix.values();
        for inputs in [0..INPUTS, 96..352, 40..301] {
            let name = format!("{:?} {inputs:?}", matrix.scheme);
            let Some(part) = matrix.cut(2..OUTPUTS, inputs.clone()) else {
                assert!(matrix.scheme.run.is_some() && inputs.start == 40, "{name}");
                continue;
            };
            let kept = Packed::keep(&part);
            let rows = values.chunks(INPUTS).skip(2);
            let weights: Vec<_> = rows.flat_map(|row| row[inputs.clone()].to_vec()).collect();
            assert!(kept.unpacked() == weights, "{name}");

            let x = numbers(3 * inputs.len(), 3);
            let floats = Packed::from_rows(Format::F32, &weights, OUTPUTS - 2, inputs.len());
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
        let kept = Packed::keep(&matrix.cut(0..OUTPUTS, 0..INPUTS).unwrap());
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
