//! Multiplies activations by packed weights.
//!
//! The result of a row depends only on that row: sums run over the inputs from first to last,
//! threads divide the outputs among them, and the lanes of a vector are different outputs.
//! Quantized weights are multiplied as integers. For that, activations are quantized as well, in
//! blocks (`integers`).

use std::ops::Range;

use super::integers::{self, Narrow, Wide, bytes};
use super::isa::{INT4_BYTES, Isa, LANES, Lanes, SYMMETRIC_BYTES, Simd, dispatch};
use super::kept::Layout;
use super::pack::{Format, Packed};
use super::pool::{self, Parts};
use super::rounding::padded;
use super::words::Rounded;

/// Fewest multiply-adds for a thread. With less work, sharing costs more than it saves.
const SHARE: usize = 64 << 10;

/// Inputs in a partial sum. Short sums have smaller rounding errors.
const SUM: usize = 64;

/// Groups of weights for which a few rows are computed before the next ones. Their activations then
/// stay in the caches, and their results lie side by side in memory.
const WIDE_GROUPS: usize = 4;

/// What to add to a product before it is stored.
#[derive(Debug, Clone, Copy, Default)]
pub struct Epilogue<'a> {
    /// `[outputs]`, added first.
    pub bias: Option<&'a [f32]>,
    /// `[rows, outputs]`, added last.
    pub residual: Option<&'a [f32]>,
}

/// Computes `out = x W + bias + residual`. `x` is `[rows, inputs]`; `out` is `[rows, outputs]`.
///
/// For int4 and kept integers, each activation is rounded to a sum of `terms` 8-bit integers, each with a
/// scale for its block. With one term, the error is at most 1/254 of the largest activation in the
/// block. With two terms it is 1/64,516, for up to twice the work. int8 weights get 16-bit
/// activations instead of two terms, and a scale for every eight inputs with one.
pub fn linear(
    isa: Isa,
    x: &[f32],
    weights: &Packed,
    terms: usize,
    epilogue: Epilogue<'_>,
    out: &mut [f32],
) {
    let (rows, outputs) = (x.len() / weights.inputs(), weights.outputs());
    assert_eq!(
        (x.len(), out.len()),
        (rows * weights.inputs(), rows * outputs),
        "shapes fit"
    );
    assert!(
        epilogue.bias.is_none_or(|bias| bias.len() == outputs),
        "a bias for each output"
    );
    assert!(
        epilogue
            .residual
            .is_none_or(|residual| residual.len() == out.len()),
        "the residual has the shape of the result"
    );
    let gathered = weights
        .kept()
        .and_then(|layout| layout.gather(x, weights.inputs()));
    let x = gathered.as_deref().unwrap_or(x);
    let columns = weights.kept().map_or(weights.inputs(), Layout::columns);
    let (acts, terms) = match weights.format() {
        Format::F32 | Format::F16 => (Acts::Floats, 1),
        Format::Int16 => (Acts::Words(Rounded::new(isa, x, weights.inputs())), 1),
        Format::Int8 if terms > 1 => (Acts::Wide(integers::wide(isa, x, columns)), 1),
        #[cfg(target_arch = "x86_64")]
        Format::Int8 if isa == Isa::Avx2 => (Acts::Bytes(bytes::tiles(isa, x, columns)), 1),
        Format::Int8 => (Acts::Wide(bytes::widened(isa, x, columns)), 1),
        Format::Int4 => (
            Acts::Narrow(integers::narrow(isa, x, columns, terms)),
            terms,
        ),
    };
    let job = Product {
        isa,
        x,
        rows: rows * terms,
        terms,
        weights,
        acts,

        epilogue,
        out: Parts::new(out),
    };
    let least = SHARE.div_ceil((rows * weights.inputs() * LANES).max(1));
    // 16-bit weights are multiplied two groups at a time.
    let unit = if weights.format() == Format::Int16 {
        2
    } else {
        1
    };
    pool::split(
        weights.groups().div_ceil(unit),
        least.div_ceil(unit),
        |from, to| {
            let to = weights.groups().min(to * unit);
            dispatch!(isa, simd => job.groups(simd, from * unit, to))
        },
    );
}

/// Activations in the form that the weights need.
enum Acts {
    Floats,
    Words(Rounded),
    Wide(Vec<Wide>),
    Narrow(Vec<Narrow>),
    /// Only for AVX2.
    #[cfg(target_arch = "x86_64")]
    Bytes(Vec<bytes::Bytes>),
}

/// A product that is being computed.
struct Product<'a> {
    isa: Isa,
    x: &'a [f32],
    /// The number of rows to multiply, `terms` for each row of `x`.
    rows: usize,
    terms: usize,
    weights: &'a Packed,
    acts: Acts,
    epilogue: Epilogue<'a>,
    out: Parts<'a, f32>,
}

impl Product<'_> {
    #[inline(always)]
    fn groups<S: Simd>(&self, simd: S, from: usize, to: usize) {
        #[cfg(target_arch = "x86_64")]
        if let Acts::Bytes(acts) = &self.acts {
            return self.byte_tiles(simd, acts, from..to);
        }
        let each = match self.weights.format() {
            Format::Int16 => WIDE_GROUPS,
            _ => 1,
        };
        for first in (from..to).step_by(each) {
            let groups = first..to.min(first + each);
            let mut row = 0;
            while const { S::ROWS == 8 } && self.rows - row >= 8 {
                self.tiles::<S, 8>(simd, groups.clone(), row);
                row += 8;
            }
            while self.rows - row >= 4 {
                self.tiles::<S, 4>(simd, groups.clone(), row);
                row += 4;
            }
            if self.rows - row >= 2 {
                self.tiles::<S, 2>(simd, groups.clone(), row);
                row += 2;
            }
            if self.rows > row {
                self.tiles::<S, 1>(simd, groups, row);
            }
        }
    }

    /// Computes all rows of 8-bit activations for some groups of int8 weights.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn byte_tiles<S: Simd>(&self, simd: S, acts: &[bytes::Bytes], groups: Range<usize>) {
        let blocks = self.weights.inputs().div_ceil(super::isa::BLOCK);
        for first in groups.clone().step_by(WIDE_GROUPS) {
            for (index, tile) in acts.chunks(bytes::TILE * blocks).enumerate() {
                let (row, rows) = (index * bytes::TILE, tile.len() / blocks);
                for group in first..groups.end.min(first + WIDE_GROUPS) {
                    self.prefetch(simd, rows, group, row);
                    let weights = self.weights.group(group).as_chunks().0;
                    let sums = &mut [[0.0; LANES]; bytes::TILE][..rows];
                    // SAFETY: `dispatch!` has checked that the processor has AVX2.
                    unsafe { integers::avx2::int8_bytes(weights, tile, sums) };
                    self.store(simd, sums, group, row);
                }
            }
        }
    }

    /// Computes `M` rows for several groups of outputs.
    #[inline(always)]
    fn tiles<S: Simd, const M: usize>(&self, simd: S, mut groups: Range<usize>, row: usize) {
        if const { M == 8 }
            && let Acts::Words(rounded) = &self.acts
        {
            while groups.len() >= 2 {
                let [a, b] = [groups.start, groups.start + 1];
                self.prefetch(simd, M, a, row);
                self.prefetch(simd, M, b, row);
                let weights = [self.weights.group(a), self.weights.group(b)];
                let sums = simd.int16_pair::<M>(weights, &rounded.words(), row);
                self.store(simd, &sums[0], a, row);
                self.store(simd, &sums[1], b, row);
                groups.start += 2;
            }
        }
        for group in groups {
            self.tile::<S, M>(simd, group, row);
        }
    }

    /// Computes `M` rows for a group of outputs.
    #[inline(always)]
    fn tile<S: Simd, const M: usize>(&self, simd: S, group: usize, row: usize) {
        self.prefetch(simd, M, group, row);
        let (isa, weights) = (self.isa, self.weights.group(group));
        if let Some(layout) = self.weights.kept() {
            let sums: [Lanes; M] = match &self.acts {
                // SAFETY: `dispatch!` has checked that the processor has the instruction set.
                Acts::Narrow(acts) => unsafe { layout.integers(isa, weights, acts, row) },
                _ => layout.fp8(simd, weights, &self.x[row * layout.columns()..]),
            };
            return self.store(simd, &sums, group, row);
        }
        let sums: [Lanes; M] = match &self.acts {
            Acts::Words(rounded) => simd.int16(weights, &rounded.words(), row),
            // SAFETY: `dispatch!` has checked that the processor has the instruction set.
            Acts::Wide(acts) => unsafe { integers::int8(isa, weights, acts, row) },
            // SAFETY: as above.
            Acts::Narrow(acts) => unsafe {
                match self.weights.symmetric() {
                    true => integers::int4::<M, SYMMETRIC_BYTES>(isa, weights, acts, row),
                    false => integers::int4::<M, INT4_BYTES>(isa, weights, acts, row),
                }
            },
            #[cfg(target_arch = "x86_64")]
            Acts::Bytes(_) => unreachable!("they have their own tiles"),
            Acts::Floats if self.weights.format() == Format::F16 => self.floats(
                simd,
                row,
                self.weights.group_f16(group),
                #[inline(always)]
                |w| simd.widen(w),
            ),
            Acts::Floats => self.floats(
                simd,
                row,
                self.weights.group_f32(group),
                #[inline(always)]
                |w| simd.load(w),
            ),
        };
        self.store(simd, &sums, group, row);
    }

    /// Each row of the residual is in another cache line, which can arrive during the product.
    #[inline(always)]
    fn prefetch<S: Simd>(&self, simd: S, rows: usize, group: usize, row: usize) {
        if let Some(residual) = self.epilogue.residual {
            for m in 0..rows / self.terms {
                simd.soon(
                    &residual[(row / self.terms + m) * self.weights.outputs() + group * LANES],
                );
            }
        }
    }

    /// Adds the terms of each row and the epilogue, and stores the results.
    #[inline(always)]
    fn store<S: Simd>(&self, simd: S, sums: &[Lanes], group: usize, row: usize) {
        let (outputs, first) = (self.weights.outputs(), group * LANES);
        let (first_row, count) = (row / self.terms, LANES.min(outputs - first));
        for (m, terms) in sums.chunks_exact(self.terms).enumerate() {
            let mut sum = simd.load(&terms[0]);
            for term in &terms[1..] {
                sum = simd.add(sum, simd.load(term));
            }
            let at = (first_row + m) * outputs + first;
            if let Some(bias) = self.epilogue.bias {
                sum = simd.add(sum, simd.load(&padded(&bias[first..][..count])));
            }
            if let Some(residual) = self.epilogue.residual {
                sum = simd.add(sum, simd.load(&padded(&residual[at..][..count])));
            }
            // SAFETY: groups of outputs and rows do not overlap, and one task computes each.
            let out = unsafe { self.out.part(at, count) };
            match out.first_chunk_mut() {
                Some(whole) => simd.store(sum, whole),
                None => {
                    let mut lanes = [0.0; LANES];
                    simd.store(sum, &mut lanes);
                    out.copy_from_slice(&lanes[..count]);
                }
            }
        }
    }

    #[inline(always)]
    fn floats<S: Simd, W, const M: usize>(
        &self,
        simd: S,
        row: usize,
        weights: &[W],
        widen: impl Fn(&W) -> S::Vector,
    ) -> [Lanes; M] {
        let inputs = weights.len();
        let x: [&[f32]; M] = std::array::from_fn(|m| &self.x[(row + m) * inputs..][..inputs]);
        let mut sums = [simd.splat(0.0); M];
        for (block, weights) in weights.chunks(SUM).enumerate() {
            let x = x.map(|x| &x[block * SUM..][..weights.len()]);
            let mut partial = [simd.splat(0.0); M];
            for (k, weights) in weights.iter().enumerate() {
                let weights = widen(weights);
                for (sum, x) in partial.iter_mut().zip(x) {
                    *sum = simd.fused(simd.splat(x[k]), weights, *sum);
                }
            }
            for (sum, partial) in sums.iter_mut().zip(partial) {
                *sum = simd.add(*sum, partial);
            }
        }
        let mut out = [[0.0; LANES]; M];
        for (out, sum) in out.iter_mut().zip(sums) {
            simd.store(sum, out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::super::isa::BLOCK;
    use super::super::pack::Row;
    use super::super::rounding::round;
    use super::super::tests::{isas, numbers};
    use super::*;

    const FORMATS: [Format; 5] = [
        Format::F32,
        Format::F16,
        Format::Int16,
        Format::Int8,
        Format::Int4,
    ];

    fn product(isa: Isa, x: &[f32], weights: &Packed, epilogue: Epilogue<'_>) -> Vec<f32> {
        product_of(isa, x, weights, 1, epilogue)
    }
    fn product_of(
        isa: Isa,
        x: &[f32],
        weights: &Packed,
        terms: usize,
        epilogue: Epilogue<'_>,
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
            let (rows, x) = (numbers(outputs * inputs, 1), numbers(5 * inputs, 2));
            for format in FORMATS {
                let weights = Packed::from_rows(format, &rows, outputs, inputs);
                let out = product(Isa::best(), &x, &weights, Epilogue::default());
                // What the format makes of the weights, times the activations as they are.
                let mut row = vec![0.0; inputs];
                for output in 0..outputs {
                    weights.row(output, &mut row);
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
                                Format::Int8 | Format::Int4 => 0.02,
                                Format::Int16 => 1e-3,
                                Format::F32 | Format::F16 => 2e-6,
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
        let (outputs, inputs) = (33, 96);
        let (rows, x) = (numbers(outputs * inputs, 1), numbers(11 * inputs, 2));
        for format in [Format::Int8, Format::Int4] {
            let weights = Packed::from_rows(format, &rows, outputs, inputs);
            let exact = Packed::from_rows(Format::F32, &weights.unpacked(), outputs, inputs);
            let expected = product(Isa::best(), &x, &exact, Epilogue::default());
            let all = product_of(Isa::Portable, &x, &weights, 2, Epilogue::default());
            all.iter()
                .zip(&expected)
                .for_each(|(a, b)| assert!((a - b).abs() < 2e-4, "{format:?} {a} {b}"));
            for isa in isas() {
                let some = product_of(isa, &x[..3 * inputs], &weights, 2, Epilogue::default());
                assert_eq!(bits(&some), bits(&all[..3 * outputs]), "{format:?} {isa:?}");
            }
        }
    }

    #[test]
    fn every_instruction_set_gives_the_same_bits() {
        for (outputs, inputs) in [(40, 96), (33, 65), (17, 770)] {
            let (rows, x) = (numbers(outputs * inputs, 3), numbers(11 * inputs, 4));
            for format in FORMATS {
                let weights = Packed::from_rows(format, &rows, outputs, inputs);
                let expected = product(Isa::Portable, &x, &weights, Epilogue::default());
                for isa in isas() {
                    assert_eq!(
                        bits(&product(isa, &x, &weights, Epilogue::default())),
                        bits(&expected),
                        "{format:?} {isa:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_row_is_the_same_in_any_company() {
        let (outputs, inputs) = (48, 160);
        let (rows, x) = (numbers(outputs * inputs, 5), numbers(64 * inputs, 6));
        for format in FORMATS {
            let weights = Packed::from_rows(format, &rows, outputs, inputs);
            for isa in isas() {
                let all = product(isa, &x, &weights, Epilogue::default());
                for count in [1, 2, 3, 7, 13, 17, 37, 64] {
                    let some = product(isa, &x[..count * inputs], &weights, Epilogue::default());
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
        let (outputs, inputs) = (33, 96);
        let bytes: Vec<u8> = (0..outputs * inputs / BLOCK * 18)
            .map(|i| (i * 37 % 251) as u8)
            .collect();
        // Scales that are small numbers: their high byte is that of about 0.01.
        let row = |output: usize| {
            let mut row = bytes[output * inputs / BLOCK * 18..][..inputs / BLOCK * 18].to_vec();
            row.chunks_exact_mut(18).for_each(|block| block[1] = 0x21);
            row
        };
        let rows: Vec<Vec<u8>> = (0..outputs).map(row).collect();
        let other = [0; 3 * 20];
        let short = Packed::new(Format::Int4, outputs, inputs, |output| {
            Row::Q4_0(&rows[output])
        });
        // One row of another kind makes all of them keep their minima.
        let long = Packed::new(Format::Int4, outputs + 1, inputs, |output| {
            match rows.get(output) {
                Some(row) => Row::Q4_0(row),
                None => Row::Q4_1(&other),
            }
        });
        assert!(short.symmetric() && !long.symmetric() && short.bytes() < long.bytes());
        assert_eq!(short.unpacked(), long.unpacked()[..outputs * inputs]);
        let x = numbers(9 * inputs, 7);
        for isa in isas() {
            let short = product(isa, &x, &short, Epilogue::default());
            let long = product(isa, &x, &long, Epilogue::default());
            let pairs = short.chunks(outputs).zip(long.chunks(outputs + 1));
            pairs.for_each(|(short, long)| {
                assert_eq!(bits(short), bits(&long[..outputs]), "{isa:?}")
            });
        }
    }

    #[test]
    fn bias_and_residual_are_added_in_this_order() {
        let weights = Packed::from_rows(Format::F32, &[1.0, 2.0], 2, 1);
        let (bias, residual) = ([1e8, 20.0], [-1e8, 1.0, -1e8, 2.0]);
        let epilogue = Epilogue {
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
            let weights = Packed::from_rows(format, &numbers(16 * 32, 1), 16, 32);
            for strange in [f32::NAN, f32::INFINITY] {
                let mut x = numbers(64, 2);
                x[40] = strange;
                let out = product(Isa::best(), &x, &weights, Epilogue::default());
                assert!(
                    out[..16].iter().all(|y| y.is_finite())
                        && out[16..].iter().all(|y| !y.is_finite()),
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
        let (four, eight) = (
            [&[0, 0x3c][..], &[0xff; 16]].concat(),
            [&[0, 0x3c][..], &[0x80; 32]].concat(),
        );
        let sizes = [1.0, -1.0, 1e-38, 0.0];
        let x = sizes.map(|size| [size; BLOCK]).concat();
        for (format, row, weight) in [
            (Format::Int4, Row::Q4_0(&four), 7.0),
            (Format::Int8, Row::Q8_0(&eight), -128.0),
        ] {
            let weights = Packed::new(format, 1, BLOCK, |_| row);
            for isa in isas() {
                for (y, size) in product(isa, &x, &weights, Epilogue::default())
                    .into_iter()
                    .zip(sizes)
                {
                    // Eight equal inputs are rounded to 5 bits.
                    let error = if format == Format::Int8 {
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
        let mut x = numbers(8 * BLOCK, 8);
        x[..4 * BLOCK].iter_mut().for_each(|x| *x = x.signum());
        x[..BLOCK].fill(1.0);
        x[BLOCK..2 * BLOCK]
            .iter_mut()
            .step_by(3)
            .for_each(|x| *x = 0.0);
        let rows: Vec<Vec<u8>> = (0..LANES)
            .map(|output| {
                let signs = x[output / 2 * BLOCK..][..BLOCK].iter();
                let values = signs.map(|x| 127 + u8::from((*x > 0.0) == (output % 2 == 0)));
                [0, 0x3c].into_iter().chain(values).collect()
            })
            .collect();
        let weights = Packed::new(Format::Int8, LANES, BLOCK, |output| {
            Row::Q8_0(&rows[output])
        });
        let expected = product(Isa::Portable, &x, &weights, Epilogue::default());
        for isa in isas() {
            let out = product(isa, &x, &weights, Epilogue::default());
            assert_eq!(bits(&out), bits(&expected), "{isa:?}");
        }
    }

    /// Answers move between servers token for token only if this holds across architectures, too.
    #[test]
    fn integer_products_have_the_same_bits_as_on_x86_64() {
        let cases = [(Format::Int4, 1), (Format::Int8, 2), (Format::Int8, 1)];
        let sums = cases.map(|(format, terms)| {
            let weights = Packed::from_rows(format, &numbers(40 * 96, 3), 40, 96);
            let x = numbers(7 * 96, 4);
            let out = product_of(Isa::best(), &x, &weights, terms, Epilogue::default());
            bits(&out)
                .into_iter()
                .fold(0_u32, |sum, bits| sum.rotate_left(1) ^ bits)
        });
        assert_eq!(
            sums,
            [2482632064, 560649471, 1892704006],
            "if this is intended, raise `izar_kernels::KERNELS`"
        );
    }
}
