//! Operations on single rows: norms, activation functions and RoPE.
//!
//! A sum runs in [`LANES`] lanes from first to last, and then the halves of the lanes are added
//! repeatedly. So a row gives the same result, to the last bit, in any batch and with any
//! instruction set.

use super::isa::{F32Lanes, Isa, LANES, dispatch};
use super::pool::{self, DisjointSlice};

/// The minimum number of elements in a task.
const MIN_ELEMENTS_PER_TASK: usize = 16 << 10;

/// The sigmoid in [`gelu_tanh`] is that of `GELU_LINEAR_COEFF x + GELU_CUBIC_COEFF x³`. The first is 2 √(2 / π).
pub const GELU_LINEAR_COEFF: f32 = 1.595_769;
pub const GELU_CUBIC_COEFF: f32 = GELU_LINEAR_COEFF * 0.044_715;

/// Returns e to the power of x, with a relative error below 3e-7 and without branches. Returns 0
/// below -87, and e^88 above 88.
///
/// Splits x into n ln 2 + r with |r| ≤ ln 2 / 2. A polynomial gives e^r, and n is added to the
/// exponent's bits.
#[inline(always)]
pub fn exp(x: f32) -> f32 {
    const LN2_HIGH: f32 = 0.693_359_4;
    const LN2_LOW: f32 = -2.121_944_4e-4;
    /// Adding this rounds to an integer, because no bits are left for fractions.
    const ROUNDING_MAGIC: f32 = 12_582_912.0;
    let bounded = if x > 88.0 { 88.0 } else { x };
    let bounded = if bounded < -87.0 { -87.0 } else { bounded };
    let shifted = bounded.mul_add(std::f32::consts::LOG2_E, ROUNDING_MAGIC);
    let n = shifted - ROUNDING_MAGIC;
    let r = n.mul_add(-LN2_LOW, n.mul_add(-LN2_HIGH, bounded));
    let p = r.mul_add(0.000_198_41, 0.001_388_89);
    let p = r.mul_add(p, 0.008_333_335);
    let p = r.mul_add(p, 0.041_666_66);
    let p = r.mul_add(p, 0.166_666_67);
    let p = r.mul_add(p, 0.5);
    let p = r.mul_add(r * p, r) + 1.0;
    let power = f32::from_bits((shifted.to_bits() << 23).wrapping_add(1.0_f32.to_bits()));
    let result = p * power;
    if x < -87.0 { 0.0 } else { result }
}

/// Sums the lanes of a vector by adding its halves, then the halves of the result, and so on.
#[inline(always)]
pub fn horizontal_sum(lanes: &F32Lanes) -> f32 {
    let eight: [f32; 8] = std::array::from_fn(|i| lanes[i] + lanes[i + 8]);
    let four: [f32; 4] = std::array::from_fn(|i| eight[i] + eight[i + 4]);
    (four[0] + four[2]) + (four[1] + four[3])
}

/// Sums products in lanes: `sum[i % LANES] += a[i] * b[i]`.
#[inline(always)]
pub fn dot_lanes(a: &[f32], b: &[f32], sum: &mut F32Lanes) {
    let (a, a_tail) = a.as_chunks::<LANES>();
    let (b, b_tail) = b.as_chunks::<LANES>();
    for (a, b) in a.iter().zip(b) {
        (0..LANES).for_each(|i| sum[i] = a[i].mul_add(b[i], sum[i]));
    }
    for (i, (a, b)) in a_tail.iter().zip(b_tail).enumerate() {
        sum[i] = a.mul_add(*b, sum[i]);
    }
}

/// Runs `compute_row(row, out)` for every row, on all threads.
fn for_each_row(
    rows: usize,
    dim: usize,
    out: &mut [f32],
    compute_row: impl Fn(usize, &mut [f32]) + Sync,
) {
    assert_eq!(out.len(), rows * dim, "a result for each row");
    let parts = DisjointSlice::new(out);
    pool::for_each_range(
        rows,
        MIN_ELEMENTS_PER_TASK.div_ceil(dim.max(1)),
        |from, to| {
            for row in from..to {
                // SAFETY: rows do not overlap, and one task computes each.
                compute_row(row, unsafe { parts.slice_mut(row * dim, dim) });
            }
        },
    );
}

/// Scales each row of `x`, `[rows, dim]`, to a root mean square of 1, then multiplies it by `weight`, `[dim]`.
///
/// Source: Zhang and Sennrich 2019; epsilon is inside the root.
pub fn rms_norm(isa: Isa, x: &[f32], weight: &[f32], epsilon: f32, out: &mut [f32]) {
    let dim = weight.len();
    for_each_row(
        x.len() / dim,
        dim,
        out,
        |row, out| dispatch!(isa, _simd => rms_norm_row(&x[row * dim..][..dim], weight, epsilon, out)),
    );
}

/// One row of [`rms_norm`].
#[inline(always)]
pub fn rms_norm_row(x: &[f32], weight: &[f32], epsilon: f32, out: &mut [f32]) {
    let mut squares = [0.0; LANES];
    dot_lanes(x, x, &mut squares);
    let scale = 1.0 / (horizontal_sum(&squares) / x.len() as f32 + epsilon).sqrt();
    for ((out, x), weight) in out.iter_mut().zip(x).zip(weight) {
        *out = x * scale * weight;
    }
}

/// Shifts and scales each row of `x`, `[rows, dim]`, to a mean of 0 and a variance of 1, then multiplies it by `weight`
/// and adds `bias`, both `[dim]`.
///
/// Source: Ba et al. 2016; epsilon is inside the root.
pub fn layer_norm(
    isa: Isa,
    x: &[f32],
    weight: &[f32],
    bias: &[f32],
    epsilon: f32,
    out: &mut [f32],
) {
    let dim = weight.len();
    for_each_row(x.len() / dim, dim, out, |row, out| {
        let x = &x[row * dim..][..dim];
        dispatch!(isa, _simd => layer_norm_row(x, weight, bias, epsilon, out));
    });
}

/// One row of [`layer_norm`].
#[inline(always)]
fn layer_norm_row(x: &[f32], weight: &[f32], bias: &[f32], epsilon: f32, out: &mut [f32]) {
    let mean = sum_by(x, |x| x) / x.len() as f32;
    let variance = sum_by(x, |x| (x - mean) * (x - mean)) / x.len() as f32;
    let scale = 1.0 / (variance + epsilon).sqrt();
    for (((out, x), weight), bias) in out.iter_mut().zip(x).zip(weight).zip(bias) {
        *out = ((x - mean) * scale).mul_add(*weight, *bias);
    }
}

/// Sums `term(x)` in lanes: `sum[i % LANES] += term(x[i])`.
#[inline(always)]
fn sum_by(x: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    let mut lanes = [0.0; LANES];
    let (vectors, tail) = x.as_chunks::<LANES>();
    for x in vectors {
        for (lane, x) in lanes.iter_mut().zip(x) {
            *lane += term(*x);
        }
    }
    for (lane, x) in lanes.iter_mut().zip(tail) {
        *lane += term(*x);
    }
    horizontal_sum(&lanes)
}

/// Computes the activation x Φ(x), with the normal distribution's Φ, for every number.
///
/// Source: Hendrycks and Gimpel 2016, the exact form.
pub fn gelu(isa: Isa, x: &[f32], out: &mut [f32]) {
    assert_eq!(x.len(), out.len(), "a result for each number");
    let parts = DisjointSlice::new(out);
    pool::for_each_range(x.len(), MIN_ELEMENTS_PER_TASK, |from, to| {
        // SAFETY: ranges do not overlap.
        let out = unsafe { parts.slice_mut(from, to - from) };
        dispatch!(isa, _simd => {
            for (out, x) in out.iter_mut().zip(&x[from..to]) {
                *out = 0.5 * x * (1.0 + erf(x * std::f32::consts::FRAC_1_SQRT_2));
            }
        });
    });
}

/// Computes in place the approximation of [`gelu`] that uses tanh, written as a sigmoid.
pub fn gelu_tanh(isa: Isa, x: &mut [f32]) {
    pool::for_each_chunk(x, MIN_ELEMENTS_PER_TASK, |_, x| {
        dispatch!(isa, _simd => for x in x {
            *x /= 1.0 + exp(-*x * (*x * *x).mul_add(GELU_CUBIC_COEFF, GELU_LINEAR_COEFF));
        });
    });
}

/// The error function, with an absolute error below 1e-6 and without branches.
///
/// Source: the rational approximation in Eigen and XLA, x P(x²) / Q(x²). Beyond 4, it is 1 in f32.
#[inline(always)]
fn erf(x: f32) -> f32 {
    let x = if x > 4.0 { 4.0 } else { x };
    let x = if x < -4.0 { -4.0 } else { x };
    let y = x * x;
    let p = y.mul_add(-2.726_142_4e-10, 2.770_681_5e-8);
    let p = y.mul_add(p, -2.101_024e-6);
    let p = y.mul_add(p, -5.692_506_2e-5);
    let p = y.mul_add(p, -7.349_906_4e-4);
    let p = y.mul_add(p, -2.954_6e-3);
    let p = y.mul_add(p, -1.609_603_3e-2);
    let q = y.mul_add(-1.456_607_1e-5, -2.133_740_5e-4);
    let q = y.mul_add(q, -1.682_827e-3);
    let q = y.mul_add(q, -7.373_329_3e-3);
    let q = y.mul_add(q, -1.426_473_9e-2);
    x * p / q
}

/// Computes the gated activation of feed-forward blocks. `gate_up` is `[rows, 2 * dim]`, gates first; `out` is
/// `[rows, dim]`.
pub fn swiglu(isa: Isa, gate_up: &[f32], dim: usize, out: &mut [f32]) {
    for_each_row(gate_up.len() / (2 * dim), dim, out, |row, out| {
        let (gate, up) = gate_up[row * 2 * dim..][..2 * dim].split_at(dim);
        dispatch!(isa, _simd => swiglu_row(gate, up, out));
    });
}

/// Clamps the inputs of [`swiglu`]: the gates from above, and the up projections from both sides.
pub fn clamp_gate_up(gate_up: &mut [f32], dim: usize, limit: f32) {
    for_each_row(gate_up.len() / dim, dim, gate_up, |at, half| {
        let lower_bound = [f32::NEG_INFINITY, -limit][at % 2];
        half.iter_mut()
            .for_each(|x| *x = x.clamp(lower_bound, limit));
    });
}

/// One row of [`swiglu`].
#[inline(always)]
pub fn swiglu_row(gate: &[f32], up: &[f32], out: &mut [f32]) {
    for ((out, gate), up) in out.iter_mut().zip(gate).zip(up) {
        *out = gate / (1.0 + exp(-gate)) * up;
    }
}

/// Applies RoPE in place. It rotates the pairs (i, i + half), or (2 i, 2 i + 1) if `interleaved`. `x` is `[2 * half]`.
#[inline(always)]
pub fn apply_rope(x: &mut [f32], cos: &[f32], sin: &[f32], interleaved: bool) {
    let half = cos.len();
    if interleaved {
        for (i, pair) in x.as_chunks_mut::<2>().0.iter_mut().enumerate() {
            (pair[0], pair[1]) = rotate_pair(pair[0], pair[1], cos[i], sin[i]);
        }
    } else {
        let (a, b) = x.split_at_mut(half);
        for i in 0..half {
            (a[i], b[i]) = rotate_pair(a[i], b[i], cos[i], sin[i]);
        }
    }
}

#[inline(always)]
fn rotate_pair(a: f32, b: f32, cos: f32, sin: f32) -> (f32, f32) {
    (a.mul_add(cos, -(b * sin)), b.mul_add(cos, a * sin))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_close, isas, numbers};
    use super::*;

    #[test]
    fn the_exponential_is_close() {
        for i in -8700..8800 {
            let x = i as f32 / 100.0;
            let want = f64::from(x).exp();
            assert!((f64::from(exp(x)) / want - 1.0).abs() < 3e-7, "{x}");
        }
        assert_eq!((exp(0.0), exp(f32::NEG_INFINITY)), (1.0, 0.0));
        assert!(exp(f32::NAN).is_nan() && exp(f32::INFINITY) > 1e38);
    }

    #[test]
    fn the_error_function_is_close() {
        // Source: Abramowitz and Stegun 1964, table 7.1.
        for (x, expected) in [
            (0.0, 0.0),
            (0.1, 0.112_462_916),
            (0.5, 0.520_499_878),
            (1.0, 0.842_700_793),
            (1.5, 0.966_105_146),
            (2.0, 0.995_322_265),
        ] {
            for sign in [1.0, -1.0] {
                let off = f64::from(erf(sign * x)) - f64::from(sign) * expected;
                assert!(off.abs() < 1e-6, "{x}: {off}");
            }
        }
        assert!((erf(f32::INFINITY) - 1.0).abs() < 1e-6 && (erf(-9.0) + 1.0).abs() < 1e-6);
        assert!(erf(f32::NAN).is_nan());
    }

    #[test]
    fn centered_rows_have_the_mean_of_the_bias() {
        let mut out = [0.0; 2];
        layer_norm(
            Isa::best(),
            &[3.0, 5.0],
            &[2.0, 2.0],
            &[0.5, 1.0],
            0.0,
            &mut out,
        );
        assert_close(&out, &[-1.5, 3.0]);
    }

    #[test]
    fn every_instruction_set_gives_the_same_bits() {
        let x = numbers(3 * 100, 1);
        let weight = numbers(100, 2);
        let run = |isa| {
            let mut normed = vec![0.0; 300];
            let mut gated = vec![0.0; 150];
            rms_norm(isa, &x, &weight, 1e-5, &mut normed);
            swiglu(isa, &x, 50, &mut gated);
            normed.extend(gated);
            let mut centered = vec![0.0; 300];
            let mut smooth = vec![0.0; 300];
            layer_norm(isa, &x, &weight, &x[..100], 1e-5, &mut centered);
            gelu(isa, &x, &mut smooth);
            normed.extend(centered.into_iter().chain(smooth));
            normed.iter().map(|x| x.to_bits()).collect::<Vec<_>>()
        };
        isas().for_each(|isa| assert_eq!(run(isa), run(Isa::Portable), "{isa:?}"));
    }

    #[test]
    fn normalized_rows_have_a_root_mean_square_of_the_weight() {
        let mut out = [0.0; 2];
        rms_norm(Isa::best(), &[3.0, 4.0], &[1.0, 2.0], 0.0, &mut out);
        let rms = 12.5_f32.sqrt();
        assert_close(&out, &[3.0 / rms, 8.0 / rms]);
    }

    #[test]
    fn gates_are_sigmoids() {
        let mut out = [0.0; 2];
        swiglu(Isa::best(), &[0.0, 2.0, 5.0, 3.0], 2, &mut out);
        assert_close(&out, &[0.0, 2.0 / (1.0 + (-2.0_f32).exp()) * 3.0]);
    }

    #[test]
    fn rotations_turn_both_kinds_of_pairs() {
        let cos = [0.6, 0.0];
        let sin = [0.8, 1.0];
        let mut x = [1.0, 2.0, 3.0, 4.0];
        apply_rope(&mut x, &cos, &sin, false);
        assert_close(&x, &[0.6 - 2.4, -4.0, 1.8 + 0.8, 2.0]);
        let mut x = [1.0, 2.0, 3.0, 4.0];
        apply_rope(&mut x, &cos, &sin, true);
        assert_close(&x, &[0.6 - 1.6, 1.2 + 0.8, -4.0, 3.0]);
    }
}
