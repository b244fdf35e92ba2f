//! Products are right, and have the same bits in any batch and with every instruction set.

use super::*;
use crate::isa::QUANT_BLOCK_SIZE;
use crate::pack::WeightRow;
use crate::rounding::round;
use crate::tests::{isas, numbers};

const FORMATS: [PackedWeightFormat; 5] = [
    PackedWeightFormat::F32,
    PackedWeightFormat::F16,
    PackedWeightFormat::Int16,
    PackedWeightFormat::Int8,
    PackedWeightFormat::Int4,
];

fn product(isa: Isa, x: &[f32], weights: &PackedWeights, epilogue: MatmulEpilogue<'_>) -> Vec<f32> {
    product_of(isa, x, weights, 1, epilogue)
}
fn product_of(
    isa: Isa,
    x: &[f32],
    weights: &PackedWeights,
    terms: usize,
    epilogue: MatmulEpilogue<'_>,
) -> Vec<f32> {
    let mut out = vec![f32::NAN; x.len() / weights.inputs() * weights.outputs()];
    linear(isa, x, weights, terms, epilogue, &mut out);
    out
}
fn bits(x: &[f32]) -> Vec<u32> {
    x.iter().map(|x| x.to_bits()).collect()
}

#[test]
fn products_are_right_within_the_format() {
    for (outputs, inputs) in [(16, 32), (40, 96), (7, 33), (64, 576), (5, 770)] {
        let rows = numbers(outputs * inputs, 1);
        let x = numbers(5 * inputs, 2);
        for format in FORMATS {
            let weights = PackedWeights::from_rows(format, &rows, outputs, inputs);
            let out = product(Isa::best(), &x, &weights, MatmulEpilogue::default());
            // What the format makes of the weights, times the activations as they are.
            let mut row = vec![0.0; inputs];
            for output in 0..outputs {
                weights.unpack_row(output, &mut row);
                for (r, x) in x.chunks(inputs).enumerate() {
                    let exact: f64 = x
                        .iter()
                        .zip(&row)
                        .map(|(a, b)| f64::from(*a) * f64::from(*b))
                        .sum();
                    let off = (exact - f64::from(out[r * outputs + output])).abs()
                        / (inputs as f64).sqrt();
                    assert!(
                        off < match format {
                            PackedWeightFormat::Int8 | PackedWeightFormat::Int4 => 0.02,
                            PackedWeightFormat::Int16 => 1e-3,
                            PackedWeightFormat::F32 | PackedWeightFormat::F16 => 2e-6,
                        },
                        "{format:?} {off}"
                    );
                }
            }
        }
    }
}

#[test]
fn two_terms_leave_hardly_an_error_and_the_same_bits_everywhere() {
    let outputs = 33;
    let inputs = 96;
    let rows = numbers(outputs * inputs, 1);
    let x = numbers(11 * inputs, 2);
    for format in [PackedWeightFormat::Int8, PackedWeightFormat::Int4] {
        let weights = PackedWeights::from_rows(format, &rows, outputs, inputs);
        let exact = PackedWeights::from_rows(
            PackedWeightFormat::F32,
            &weights.unpacked(),
            outputs,
            inputs,
        );
        let expected = product(Isa::best(), &x, &exact, MatmulEpilogue::default());
        let all = product_of(Isa::Portable, &x, &weights, 2, MatmulEpilogue::default());
        all.iter()
            .zip(&expected)
            .for_each(|(a, b)| assert!((a - b).abs() < 2e-4, "{format:?} {a} {b}"));
        for isa in isas() {
            let some = product_of(
                isa,
                &x[..3 * inputs],
                &weights,
                2,
                MatmulEpilogue::default(),
            );
            assert_eq!(bits(&some), bits(&all[..3 * outputs]), "{format:?} {isa:?}");
        }
    }
}

#[test]
fn every_instruction_set_gives_the_same_bits() {
    for (outputs, inputs) in [(40, 96), (33, 65), (17, 770)] {
        let rows = numbers(outputs * inputs, 3);
        let x = numbers(11 * inputs, 4);
        for format in FORMATS {
            let weights = PackedWeights::from_rows(format, &rows, outputs, inputs);
            let expected = product(Isa::Portable, &x, &weights, MatmulEpilogue::default());
            for isa in isas() {
                assert_eq!(
                    bits(&product(isa, &x, &weights, MatmulEpilogue::default())),
                    bits(&expected),
                    "{format:?} {isa:?}"
                );
            }
        }
    }
}

#[test]
fn a_row_is_the_same_in_any_company() {
    let outputs = 48;
    let inputs = 160;
    let rows = numbers(outputs * inputs, 5);
    let x = numbers(64 * inputs, 6);
    for format in FORMATS {
        let weights = PackedWeights::from_rows(format, &rows, outputs, inputs);
        for isa in isas() {
            let all = product(isa, &x, &weights, MatmulEpilogue::default());
            for count in [1, 2, 3, 4, 5, 7, 13, 25, 37, 64] {
                let some = product(
                    isa,
                    &x[..count * inputs],
                    &weights,
                    MatmulEpilogue::default(),
                );
                assert_eq!(
                    bits(&some),
                    bits(&all[..count * outputs]),
                    "{format:?} {isa:?} {count}"
                );
            }
        }
    }
}

#[test]
fn weights_without_minima_give_the_same_bits() {
    let outputs = 33;
    let inputs = 96;
    let bytes: Vec<u8> = (0..outputs * inputs / QUANT_BLOCK_SIZE * 18)
        .map(|i| (i * 37 % 251) as u8)
        .collect();
    // Scales that are small numbers: their high byte is that of about 0.01.
    let row = |output: usize| {
        let mut row = bytes[output * inputs / QUANT_BLOCK_SIZE * 18..]
            [..inputs / QUANT_BLOCK_SIZE * 18]
            .to_vec();
        row.as_chunks_mut::<18>()
            .0
            .iter_mut()
            .for_each(|block| block[1] = 0x21);
        row
    };
    let rows: Vec<Vec<u8>> = (0..outputs).map(row).collect();
    let other = [0; 3 * 20];
    let short = PackedWeights::new(PackedWeightFormat::Int4, outputs, inputs, |output| {
        WeightRow::Q4_0(&rows[output])
    });
    // One row of another kind makes all of them keep their minima.
    let long = PackedWeights::new(
        PackedWeightFormat::Int4,
        outputs + 1,
        inputs,
        |output| match rows.get(output) {
            Some(row) => WeightRow::Q4_0(row),
            None => WeightRow::Q4_1(&other),
        },
    );
    assert!(short.is_symmetric() && !long.is_symmetric() && short.bytes() < long.bytes());
    assert_eq!(short.unpacked(), long.unpacked()[..outputs * inputs]);
    let x = numbers(9 * inputs, 7);
    for isa in isas() {
        let short = product(isa, &x, &short, MatmulEpilogue::default());
        let long = product(isa, &x, &long, MatmulEpilogue::default());
        let pairs = short.chunks(outputs).zip(long.chunks(outputs + 1));
        pairs.for_each(|(short, long)| assert_eq!(bits(short), bits(&long[..outputs]), "{isa:?}"));
    }
}

#[test]
fn bias_and_residual_are_added_in_this_order() {
    let weights = PackedWeights::from_rows(PackedWeightFormat::F32, &[1.0, 2.0], 2, 1);
    let bias = [1e8, 20.0];
    let residual = [-1e8, 1.0, -1e8, 2.0];
    let epilogue = MatmulEpilogue {
        bias: Some(&bias),
        residual: Some(&residual),
    };
    assert_eq!(
        product(Isa::best(), &[1.0, 3.0], &weights, epilogue),
        [0.0, 23.0, 0.0, 28.0]
    );
}

#[test]
fn what_is_no_number_stays_none() {
    for format in FORMATS {
        let weights = PackedWeights::from_rows(format, &numbers(16 * 32, 1), 16, 32);
        for strange in [f32::NAN, f32::INFINITY] {
            let mut x = numbers(64, 2);
            x[40] = strange;
            let out = product(Isa::best(), &x, &weights, MatmulEpilogue::default());
            assert!(
                out[..16].iter().all(|y| y.is_finite()) && out[16..].iter().all(|y| !y.is_finite()),
                "{format:?}"
            );
        }
    }
}

#[test]
fn rounding_is_to_even() {
    let cases = [
        (0.5, 0),
        (1.5, 2),
        (-0.5, 0),
        (-1.5, -2),
        (126.5, 126),
        (-126.7, -127),
        (0.0, 0),
        (3.2, 3),
    ];
    cases
        .iter()
        .for_each(|(x, expected)| assert_eq!(round(*x), *expected));
}

#[test]
fn the_largest_and_smallest_numbers_overflow_no_kernel() {
    // Blocks with the scale 1 whose weights are all 7, or all -128.
    let four = [&[0, 0x3c][..], &[0xff; 16]].concat();
    let eight = [&[0, 0x3c][..], &[0x80; 32]].concat();
    let sizes = [1.0, -1.0, 1e-38, 0.0];
    let x = sizes.map(|size| [size; QUANT_BLOCK_SIZE]).concat();
    for (format, row, weight) in [
        (PackedWeightFormat::Int4, WeightRow::Q4_0(&four), 7.0),
        (PackedWeightFormat::Int8, WeightRow::Q8_0(&eight), -128.0),
    ] {
        let weights = PackedWeights::new(format, 1, QUANT_BLOCK_SIZE, |_| row);
        for isa in isas() {
            for (y, size) in product(isa, &x, &weights, MatmulEpilogue::default())
                .into_iter()
                .zip(sizes)
            {
                // Eight equal inputs are rounded to 5 bits.
                let error = if format == PackedWeightFormat::Int8 {
                    4096.0 / 62.0
                } else {
                    1e-2
                };
                assert!(
                    (y - 32.0 * weight * size).abs() < error,
                    "{format:?} {isa:?} {y}"
                );
            }
        }
    }
}

#[test]
fn extreme_int8_weights_overflow_no_sum_of_8_bit_activations() {
    // Each output has -128 or 127, by the signs of one row of activations or against them.
    let mut x = numbers(8 * QUANT_BLOCK_SIZE, 8);
    x[..4 * QUANT_BLOCK_SIZE]
        .iter_mut()
        .for_each(|x| *x = x.signum());
    x[..QUANT_BLOCK_SIZE].fill(1.0);
    x[QUANT_BLOCK_SIZE..2 * QUANT_BLOCK_SIZE]
        .iter_mut()
        .step_by(3)
        .for_each(|x| *x = 0.0);
    let rows: Vec<Vec<u8>> = (0..LANES)
        .map(|output| {
            let signs = x[output / 2 * QUANT_BLOCK_SIZE..][..QUANT_BLOCK_SIZE].iter();
            let values = signs.map(|x| 127 + u8::from((*x > 0.0) == (output % 2 == 0)));
            [0, 0x3c].into_iter().chain(values).collect()
        })
        .collect();
    let weights = PackedWeights::new(
        PackedWeightFormat::Int8,
        LANES,
        QUANT_BLOCK_SIZE,
        |output| WeightRow::Q8_0(&rows[output]),
    );
    let expected = product(Isa::Portable, &x, &weights, MatmulEpilogue::default());
    for isa in isas() {
        let out = product(isa, &x, &weights, MatmulEpilogue::default());
        assert_eq!(bits(&out), bits(&expected), "{isa:?}");
    }
}

/// Answers move between servers token for token only if this holds across architectures, too.
#[test]
fn integer_products_have_the_same_bits_as_on_x86_64() {
    let cases = [
        (PackedWeightFormat::Int4, 1),
        (PackedWeightFormat::Int8, 2),
        (PackedWeightFormat::Int8, 1),
    ];
    let sums = cases.map(|(format, terms)| {
        let weights = PackedWeights::from_rows(format, &numbers(40 * 96, 3), 40, 96);
        let x = numbers(7 * 96, 4);
        let out = product_of(Isa::best(), &x, &weights, terms, MatmulEpilogue::default());
        bits(&out)
            .into_iter()
            .fold(0_u32, |sum, bits| sum.rotate_left(1) ^ bits)
    });
    assert_eq!(
        sums,
        [2482632064, 560649471, 1892704006],
        "if this is intended, raise `izar_kernels::CPU_KERNELS_VERSION`"
    );
}

#[test]
fn narrow_products_have_the_same_bits_on_many_threads() {
    let outputs = 24;
    let inputs = 4130;
    for format in FORMATS {
        let weights =
            PackedWeights::from_rows(format, &numbers(outputs * inputs, 1), outputs, inputs);
        for rows in [1, 5, MAX_SPLIT_K_ROWS + 3] {
            let x = numbers(rows * inputs, 2);
            let residual = numbers(rows * outputs, 3);
            let epilogue = MatmulEpilogue {
                bias: Some(&residual[..outputs]),
                residual: Some(&residual),
            };
            let on = |threads| {
                crate::scaling::record(threads, || product(Isa::best(), &x, &weights, epilogue)).0
            };
            assert!(bits(&on(1)) == bits(&on(64)), "{format:?}, {rows} rows");
        }
    }
}
