//! The arithmetic of sampling, from one row of logits to one token. Pure, and the same to the last bit on every
//! machine.
//!
//! A row has 50,000 to 150,000 logits, and every sequence samples once in each step. So the code reads a row only a few
//! times, and never allocates or sorts anything of its length: the maxima of blocks show where likely candidates are,
//! and the sums of spans show where a random point falls in the cumulative distribution. Sums are added in a fixed
//! order, and the exponential function is our own, because the C library's differs between versions. Loops run over
//! arrays of fixed length, so that they vectorize on every x86-64 processor.

use std::cmp::Ordering;

use izar_common::chat::{TokenId, TokenLogprobs};

/// Logits in a block, whose maximum is kept.
const SAMPLER_LOGITS_PER_BLOCK: usize = 16;
/// Logits in a span, whose weights are summed.
const SAMPLER_LOGITS_PER_SUM_SPAN: usize = 256;
/// A lower temperature counts as 0, because dividing by it would overflow.
pub const GREEDY_TEMPERATURE_THRESHOLD: f32 = 1e-5;
/// The search for the candidates of `top_p` starts with weights of at least `TOP_P_INITIAL_CUTOFF`. If that is not
/// enough, it repeats with the cutoff multiplied by `TOP_P_CUTOFF_SHRINK_FACTOR`.
const TOP_P_INITIAL_CUTOFF: f32 = 1.0 / 32.0;
const TOP_P_CUTOFF_SHRINK_FACTOR: f32 = 1.0 / 1024.0;
/// Histogram buckets of weights: 64 for each factor of 2, over 24 factors. All smaller weights are in the last bucket.
const TOP_P_HISTOGRAM_BUCKETS: usize = 64 * 24;

/// The parameters that shape a distribution, applied in this order. Fields as in `SamplingOptions`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SamplingParams {
    pub temperature: f32,
    pub top_k: u32,
    pub min_p: f32,
    pub top_p: f32,
}

/// A token that may be sampled.
#[derive(Debug, Clone, Copy)]
struct TokenCandidate {
    token: TokenId,
    /// Its logit, or later its weight: its probability relative to the most probable token, which has weight 1.
    score: f32,
}

/// Reusable memory, one for each thread that samples.
#[derive(Debug, Default)]
pub struct SamplerScratch {
    block_maxima: Vec<f32>,
    selected: Vec<f32>,
    span_sums: Vec<f64>,
    candidates: Vec<TokenCandidate>,
    buckets: Vec<f64>,
    boundary_candidates: Vec<TokenCandidate>,
}

/// Compiles a function for wider registers as well, and calls the widest version that the processor
/// supports. The results are the same to the last bit, because the code fixes the number of lanes
/// and never fuses operations.
macro_rules! widest {
    ($(#[$doc:meta])* $name:ident = $plain:ident($($arg:ident: $type:ty),*) -> $result:ty) => {
        $(#[$doc])*
        pub fn $name($($arg: $type),*) -> $result {
            #[cfg(target_arch = "x86_64")]
            {
                #[target_feature(enable = "avx512f")]
                fn avx512($($arg: $type),*) -> $result {
                    $plain($($arg),*)
                }
                #[target_feature(enable = "avx2")]
                fn avx2($($arg: $type),*) -> $result {
                    $plain($($arg),*)
                }
                if is_x86_feature_detected!("avx512f") {
                    // SAFETY: the check above shows that the processor supports these instructions.
                    return unsafe { avx512($($arg),*) };
                }
                if is_x86_feature_detected!("avx2") {
                    // SAFETY: as above.
                    return unsafe { avx2($($arg),*) };
                }
            }
            $plain($($arg),*)
        }
    };
}

widest! {
    /// Returns the token at the point `at`, in [0, 1), of the cumulative distribution after the sampling parameters.
    /// Returns `None` if no logit is a number above minus infinity. NaN and minus infinity are never sampled, and
    /// infinity always is.
    ///
    /// Temperature 0 returns the largest logit, and the lowest token among equals.
    sample = sample_generic(row: &[f32], params: &SamplingParams, at: f64, scratch: &mut SamplerScratch) -> Option<TokenId>
}
widest! {
    /// Returns the log-probability of a token in the raw distribution, and the `count` most probable tokens.
    logprobs = logprobs_generic(row: &[f32], token: TokenId, count: usize, scratch: &mut SamplerScratch) -> TokenLogprobs
}

#[inline(always)]
fn sample_generic(
    row: &[f32],
    params: &SamplingParams,
    at: f64,
    scratch: &mut SamplerScratch,
) -> Option<TokenId> {
    let max_logit = compute_block_maxima(row, &mut scratch.block_maxima);
    if max_logit == f32::NEG_INFINITY {
        return None;
    }
    if params.temperature < GREEDY_TEMPERATURE_THRESHOLD || max_logit == f32::INFINITY {
        return Some(argmax(row, max_logit, &scratch.block_maxima));
    }
    let softmax = LogitToWeightConverter::new(max_logit, params.temperature);
    let has_top_k = params.top_k > 0 && (params.top_k as usize) < row.len();
    if has_top_k {
        collect_top_k(row, params.top_k as usize, scratch);
        scratch
            .candidates
            .iter_mut()
            .for_each(|candidate| candidate.score = softmax.weight(candidate.score));
        scratch
            .candidates
            .retain(|candidate| candidate.score > 0.0 && candidate.score >= params.min_p);
    } else if params.min_p > 0.0 {
        collect_above(row, &softmax, params.min_p, scratch);
    } else {
        softmax.sum_spans(row, &mut scratch.span_sums);
        if params.top_p >= 1.0 {
            return Some(sample_full_row(row, &softmax, &scratch.span_sums, at));
        }
        let target_mass = scratch.span_sums.iter().sum::<f64>() * f64::from(params.top_p);
        collect_top_p(row, &softmax, target_mass, scratch);
        truncate_top_p(scratch, target_mass);
        return Some(sample_candidates(&scratch.candidates, at));
    }
    if params.top_p < 1.0 {
        let target_mass = total_weight(&scratch.candidates) * f64::from(params.top_p);
        truncate_top_p(scratch, target_mass);
    }
    Some(sample_candidates(&scratch.candidates, at))
}

#[inline(always)]
fn logprobs_generic(
    row: &[f32],
    token: TokenId,
    count: usize,
    scratch: &mut SamplerScratch,
) -> TokenLogprobs {
    let max_logit = compute_block_maxima(row, &mut scratch.block_maxima);
    if !max_logit.is_finite() {
        return TokenLogprobs {
            logprob: 0.0,
            top: Vec::new(),
        };
    }
    let softmax = LogitToWeightConverter::new(max_logit, 1.0);
    softmax.sum_spans(row, &mut scratch.span_sums);
    let log_sum_exp = f64::from(max_logit) + scratch.span_sums.iter().sum::<f64>().ln();
    let logprob = |logit: f32| {
        if logit.is_nan() {
            f32::NEG_INFINITY
        } else {
            (f64::from(logit) - log_sum_exp) as f32
        }
    };
    let mut top = Vec::new();
    if count > 0 {
        collect_top_k(row, count, scratch);
        scratch.candidates.sort_unstable_by(most_probable_first);
        top = scratch
            .candidates
            .iter()
            .map(|candidate| (candidate.token, logprob(candidate.score)))
            .collect();
    }
    TokenLogprobs {
        logprob: logprob(row[token as usize]),
        top,
    }
}

/// Returns the larger number, or `b` if one is NaN. Compiles to a single instruction.
#[inline(always)]
fn fast_max(a: f32, b: f32) -> f32 {
    if a > b { a } else { b }
}

/// Writes the maximum of each block to `out`, and returns the overall maximum. NaN counts as minus
/// infinity.
#[inline(always)]
fn compute_block_maxima(row: &[f32], out: &mut Vec<f32>) -> f32 {
    #[inline(always)]
    fn block_max(block: &[f32; SAMPLER_LOGITS_PER_BLOCK]) -> f32 {
        let clean: [f32; SAMPLER_LOGITS_PER_BLOCK] =
            std::array::from_fn(|i| fast_max(block[i], f32::NEG_INFINITY));
        let eight: [f32; 8] = std::array::from_fn(|i| fast_max(clean[i], clean[i + 8]));
        let four: [f32; 4] = std::array::from_fn(|i| fast_max(eight[i], eight[i + 4]));
        fast_max(fast_max(four[0], four[2]), fast_max(four[1], four[3]))
    }
    let (blocks, rest) = row.as_chunks::<SAMPLER_LOGITS_PER_BLOCK>();
    out.clear();
    out.resize(blocks.len(), 0.0);
    for (block, out) in blocks.iter().zip(out.iter_mut()) {
        *out = block_max(block);
    }
    if !rest.is_empty() {
        out.push(block_max(&padded(rest)));
    }
    let (lanes, rest) = out.as_chunks::<SAMPLER_LOGITS_PER_BLOCK>();
    let mut best = padded::<SAMPLER_LOGITS_PER_BLOCK>(rest);
    for lane in lanes {
        for i in 0..SAMPLER_LOGITS_PER_BLOCK {
            best[i] = fast_max(lane[i], best[i]);
        }
    }
    block_max(&best)
}

/// Pads the end of a row with minus infinity, which has no weight.
#[inline(always)]
fn padded<const N: usize>(rest: &[f32]) -> [f32; N] {
    let mut all = [f32::NEG_INFINITY; N];
    all[..rest.len()].copy_from_slice(rest);
    all
}

/// Returns the first token with the largest logit.
fn argmax(row: &[f32], max_logit: f32, maxima: &[f32]) -> TokenId {
    let block = maxima
        .iter()
        .position(|max| *max == max_logit)
        .expect("a block has the largest");
    let start = block * SAMPLER_LOGITS_PER_BLOCK;
    let inside = row[start..]
        .iter()
        .position(|logit| *logit == max_logit)
        .expect("the block has it");
    (start + inside) as TokenId
}

/// Converts logits to weights: the numerators of the softmax.
struct LogitToWeightConverter {
    max_logit: f32,
    /// log2(e) / temperature.
    scale: f32,
}

impl LogitToWeightConverter {
    #[inline(always)]
    fn new(max_logit: f32, temperature: f32) -> Self {
        Self {
            max_logit,
            scale: std::f32::consts::LOG2_E / temperature,
        }
    }
    #[inline(always)]
    fn weight(&self, logit: f32) -> f32 {
        exp2((logit - self.max_logit) * self.scale)
    }
    /// Sums the weights of each span.
    #[inline(always)]
    fn sum_spans(&self, row: &[f32], out: &mut Vec<f64>) {
        let (spans, rest) = row.as_chunks::<SAMPLER_LOGITS_PER_SUM_SPAN>();
        out.clear();
        out.resize(spans.len(), 0.0);
        // Loops instead of closures, because only inlined code is compiled for wide registers.
        for (span, out) in spans.iter().zip(out.iter_mut()) {
            *out = self.sum_span(span);
        }
        if !rest.is_empty() {
            out.push(self.sum_span(&padded(rest)));
        }
    }
    #[inline(always)]
    fn sum_span(&self, span: &[f32; SAMPLER_LOGITS_PER_SUM_SPAN]) -> f64 {
        let mut lanes = [0.0_f32; SAMPLER_LOGITS_PER_BLOCK];
        for block in span.as_chunks::<SAMPLER_LOGITS_PER_BLOCK>().0 {
            for i in 0..SAMPLER_LOGITS_PER_BLOCK {
                lanes[i] += self.weight(block[i]);
            }
        }
        let mut sum = 0.0;
        for lane in lanes {
            sum += f64::from(lane);
        }
        sum
    }
    /// Returns a logit whose weight is certainly less than `weight`.
    fn logit_below(&self, weight: f32) -> f32 {
        // This only limits the search, so the C library's logarithm is good enough, with a margin
        // for its last bits.
        if weight > 0.0 {
            self.max_logit + (weight.log2() - 1e-3) / self.scale
        } else {
            f32::NEG_INFINITY
        }
    }
}

/// Returns the token at the point `at` of the whole cumulative distribution.
fn sample_full_row(
    row: &[f32],
    softmax: &LogitToWeightConverter,
    sums: &[f64],
    at: f64,
) -> TokenId {
    let mut left = sums.iter().sum::<f64>() * at;
    let inside = sums.iter().position(|sum| {
        let inside = left < *sum;
        if !inside {
            left -= sum;
        }
        inside
    });
    // Because of rounding, the point may lie just past the end. Then take the last token with any
    // weight.
    let span = inside.unwrap_or_else(|| {
        left = f64::INFINITY;
        sums.iter()
            .rposition(|sum| *sum > 0.0)
            .expect("the most probable token has weight 1")
    });
    let start = span * SAMPLER_LOGITS_PER_SUM_SPAN;
    let mut token = start;
    for (i, &logit) in row[start..]
        .iter()
        .take(SAMPLER_LOGITS_PER_SUM_SPAN)
        .enumerate()
    {
        let weight = f64::from(softmax.weight(logit));
        if weight > 0.0 {
            token = start + i;
            left -= weight;
            if left < 0.0 {
                break;
            }
        }
    }
    token as TokenId
}

/// Collects the `count` largest logits, ordered by token, and the lowest tokens among equals.
#[inline(always)]
fn collect_top_k(row: &[f32], count: usize, scratch: &mut SamplerScratch) {
    let SamplerScratch {
        block_maxima,
        selected,
        candidates,
        ..
    } = scratch;
    // At least `count` blocks contain a logit of at least this size, so none of the `count` largest
    // is smaller.
    let cutoff = if count <= block_maxima.len() {
        selected.clone_from(block_maxima);
        *selected
            .select_nth_unstable_by(count - 1, |a, b| b.total_cmp(a))
            .1
    } else {
        f32::NEG_INFINITY
    };
    candidates.clear();
    for_each_candidate(row, block_maxima, cutoff, |token, logit| {
        candidates.push(TokenCandidate {
            token,
            score: logit,
        })
    });
    if candidates.len() > count {
        candidates.select_nth_unstable_by(count - 1, most_probable_first);
        candidates.truncate(count);
        candidates.sort_unstable_by_key(|candidate| candidate.token);
    }
}

/// Calls `visit` for each logit that is at least `cutoff` and above minus infinity, in order.
fn for_each_candidate(
    row: &[f32],
    maxima: &[f32],
    cutoff: f32,
    mut visit: impl FnMut(TokenId, f32),
) {
    for (block, _) in maxima.iter().enumerate().filter(|(_, max)| **max >= cutoff) {
        let start = block * SAMPLER_LOGITS_PER_BLOCK;
        let logits = row[start..]
            .iter()
            .take(SAMPLER_LOGITS_PER_BLOCK)
            .enumerate();
        logits
            .filter(|(_, l)| **l >= cutoff && **l > f32::NEG_INFINITY)
            .for_each(|(i, l)| {
                visit((start + i) as TokenId, *l);
            });
    }
}

/// Collects every candidate with a weight of at least `cutoff`, ordered by token.
#[inline(always)]
fn collect_above(
    row: &[f32],
    softmax: &LogitToWeightConverter,
    cutoff: f32,
    scratch: &mut SamplerScratch,
) {
    let SamplerScratch {
        block_maxima,
        candidates,
        ..
    } = scratch;
    candidates.clear();
    for_each_candidate(
        row,
        block_maxima,
        softmax.logit_below(cutoff),
        |token, logit| {
            let weight = softmax.weight(logit);
            if weight >= cutoff && weight > 0.0 {
                candidates.push(TokenCandidate {
                    token,
                    score: weight,
                });
            }
        },
    );
}

/// Collects the most probable candidates, lowering the cutoff until their sum reaches `target_mass`.
fn collect_top_p(
    row: &[f32],
    softmax: &LogitToWeightConverter,
    target_mass: f64,
    scratch: &mut SamplerScratch,
) {
    let mut cutoff = TOP_P_INITIAL_CUTOFF;
    loop {
        collect_above(row, softmax, cutoff, scratch);
        if cutoff == 0.0 || total_weight(&scratch.candidates) >= target_mass {
            return;
        }
        cutoff = if cutoff > f32::MIN_POSITIVE / TOP_P_CUTOFF_SHRINK_FACTOR {
            cutoff * TOP_P_CUTOFF_SHRINK_FACTOR
        } else {
            0.0
        };
    }
}

/// Keeps the fewest candidates, most probable first, whose sum reaches `target_mass`. They stay ordered by token.
///
/// Candidates are grouped into buckets of similar weight, largest first. Only the bucket that contains the boundary
/// needs sorting.
fn truncate_top_p(scratch: &mut SamplerScratch, target_mass: f64) {
    let SamplerScratch {
        candidates,
        buckets,
        boundary_candidates,
        ..
    } = scratch;
    // Non-negative floats have the same order as their bits. The heaviest weight is 1.
    let bucket_of = |weight: f32| {
        ((1.0_f32.to_bits().saturating_sub(weight.to_bits())) >> 17)
            .min(TOP_P_HISTOGRAM_BUCKETS as u32 - 1) as usize
    };
    buckets.clear();
    buckets.resize(TOP_P_HISTOGRAM_BUCKETS, 0.0);
    candidates
        .iter()
        .for_each(|candidate| buckets[bucket_of(candidate.score)] += f64::from(candidate.score));
    let mut kept_mass = 0.0;
    let boundary = buckets.iter().position(|mass| {
        let enough = kept_mass + mass >= target_mass;
        if !enough {
            kept_mass += mass;
        }
        enough
    });
    let Some(boundary) = boundary else { return };
    boundary_candidates.clear();
    boundary_candidates.extend(
        candidates
            .iter()
            .filter(|candidate| bucket_of(candidate.score) == boundary),
    );
    boundary_candidates.sort_unstable_by(most_probable_first);
    let enough = boundary_candidates.iter().position(|candidate| {
        kept_mass += f64::from(candidate.score);
        kept_mass >= target_mass
    });
    let Some(last) = enough
        .map_or(boundary_candidates.last(), |at| boundary_candidates.get(at))
        .copied()
    else {
        return;
    };
    candidates.retain(
        |candidate| match bucket_of(candidate.score).cmp(&boundary) {
            Ordering::Less => true,
            Ordering::Equal => most_probable_first(candidate, &last) != Ordering::Greater,
            Ordering::Greater => false,
        },
    );
}

fn most_probable_first(a: &TokenCandidate, b: &TokenCandidate) -> Ordering {
    b.score.total_cmp(&a.score).then(a.token.cmp(&b.token))
}

fn total_weight(candidates: &[TokenCandidate]) -> f64 {
    candidates
        .iter()
        .map(|candidate| f64::from(candidate.score))
        .sum()
}

/// Returns the candidate at the point `at` of the cumulative weight, in the candidates' order.
fn sample_candidates(candidates: &[TokenCandidate], at: f64) -> TokenId {
    let mut left = total_weight(candidates) * at;
    for candidate in candidates {
        left -= f64::from(candidate.score);
        if left < 0.0 {
            return candidate.token;
        }
    }
    // Because of rounding, the point may lie just past the end.
    candidates
        .last()
        .expect("the most probable token is always kept")
        .token
}

/// Returns 2 to the power of x, for x ≤ 0, with a relative error below 3e-7. Returns 0 for x below
/// -126 and for NaN. There are no branches or casts, so that it vectorizes.
///
/// Splits x into n + f with |f| ≤ 1/2. 2^f comes from a Taylor polynomial, evaluated in pairs to
/// shorten the chain of dependent operations, and n is added to the exponent's bits.
#[inline(always)]
fn exp2(x: f32) -> f32 {
    /// 1.5 * 2^23. Adding it rounds to a whole number, which is then in the lowest bits.
    const ROUNDING_MAGIC: f32 = 12_582_912.0;
    let rounded = x + ROUNDING_MAGIC;
    let f = x - (rounded - ROUNDING_MAGIC);
    let f2 = f * f;
    let high = (0.009_618_129 + f * 0.001_333_355_8) + f2 * 0.000_154_035_3;
    let low =
        (1.0 + f * std::f32::consts::LN_2) + f2 * ((0.240_226_5 + f * 0.055_504_11) + f2 * high);
    let exact = low * f32::from_bits(rounded.to_bits().wrapping_add(127) << 23);
    // Below this the result would be subnormal, which is negligible compared to 1.
    if x > -126.0 { exact } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PLAIN: SamplingParams = SamplingParams {
        temperature: 1.0,
        top_k: 0,
        min_p: 0.0,
        top_p: 1.0,
    };

    fn take(row: &[f32], params: &SamplingParams, at: f64) -> Option<TokenId> {
        sample(row, params, at, &mut SamplerScratch::default())
    }

    /// How often each token comes when the shares are spread evenly.
    fn shares(row: &[f32], params: &SamplingParams) -> Vec<f64> {
        const DRAWS: u32 = 20_000;
        let mut counts = vec![0_u32; row.len()];
        let mut scratch = SamplerScratch::default();
        for i in 0..DRAWS {
            let at = (f64::from(i) + 0.5) / f64::from(DRAWS);
            counts[sample(row, params, at, &mut scratch).unwrap() as usize] += 1;
        }
        counts
            .into_iter()
            .map(|n| f64::from(n) / f64::from(DRAWS))
            .collect()
    }

    /// The tokens that can come.
    fn kept(row: &[f32], params: &SamplingParams) -> Vec<usize> {
        shares(row, params)
            .iter()
            .enumerate()
            .filter(|(_, share)| **share > 0.0)
            .map(|(token, _)| token)
            .collect()
    }

    #[test]
    fn greedy_takes_the_largest_and_the_lowest_among_equals() {
        let greedy = SamplingParams {
            temperature: 0.0,
            ..PLAIN
        };
        assert_eq!(take(&[0.0, 3.0, 3.0, 1.0], &greedy, 0.9), Some(1));
        assert_eq!(
            take(&[f32::NAN, -1.0, f32::NEG_INFINITY], &greedy, 0.9),
            Some(1)
        );
        let mut row = vec![0.0; 1000];
        row[700] = 5.0;
        row[900] = 5.0;
        assert_eq!(take(&row, &greedy, 0.9), Some(700));
    }

    #[test]
    fn logits_without_a_number_give_no_token() {
        for temperature in [0.0, 1.0] {
            for row in [&[f32::NAN; 3][..], &[], &[f32::NEG_INFINITY; 40]] {
                assert_eq!(
                    take(
                        row,
                        &SamplingParams {
                            temperature,
                            ..PLAIN
                        },
                        0.5
                    ),
                    None
                );
            }
        }
    }

    #[test]
    fn what_is_not_a_number_or_minus_infinity_is_never_taken() {
        let row = [
            f32::NAN,
            f32::NEG_INFINITY,
            0.0,
            f32::NAN,
            1.0,
            f32::NEG_INFINITY,
        ];
        for params in [
            PLAIN,
            SamplingParams { top_k: 5, ..PLAIN },
            SamplingParams {
                min_p: 1e-30,
                ..PLAIN
            },
            SamplingParams {
                top_p: 0.999_999,
                ..PLAIN
            },
            SamplingParams {
                temperature: 2.0,
                top_k: 3,
                top_p: 0.999,
                min_p: 0.0,
            },
        ] {
            assert_eq!(kept(&row, &params), [2, 4], "{params:?}");
            assert!(
                (0..=1).all(|at| [2, 4].contains(&take(&row, &params, f64::from(at)).unwrap())),
                "{params:?}"
            );
        }
        assert_eq!(kept(&[f32::NAN, f32::INFINITY, 0.0], &PLAIN), [1]);
        assert_eq!(kept(&[f32::MAX, -f32::MAX, 0.0], &PLAIN), [0]);
    }

    #[test]
    fn draws_follow_the_probabilities() {
        let row = [1.0_f32, 0.0, 2.0, -1.0];
        for temperature in [0.5_f32, 1.0, 2.0] {
            let weights: Vec<f64> = row
                .iter()
                .map(|l| f64::from(l / temperature).exp())
                .collect();
            let total: f64 = weights.iter().sum();
            for (got, weight) in shares(
                &row,
                &SamplingParams {
                    temperature,
                    ..PLAIN
                },
            )
            .iter()
            .zip(weights)
            {
                assert!(
                    (got - weight / total).abs() < 1e-4,
                    "{got} {}",
                    weight / total
                );
            }
        }
    }

    #[test]
    fn top_k_keeps_the_heaviest_and_the_lowest_among_equals() {
        assert_eq!(
            kept(
                &[1.0, 1.0, 1.0, 5.0],
                &SamplingParams {
                    top_k: 2,
                    temperature: 2.0,
                    ..PLAIN
                }
            ),
            [0, 3]
        );
        let row: Vec<f32> = (0..500).map(|i| (i % 100) as f32 / 50.0).collect();
        assert_eq!(
            kept(&row, &SamplingParams { top_k: 7, ..PLAIN }),
            [98, 99, 198, 199, 299, 399, 499]
        );
    }

    #[test]
    fn min_p_drops_what_is_much_less_probable_than_the_best() {
        let row = [4.0_f32.ln(), 2.0_f32.ln(), 0.0, -1.0];
        for (min_p, expected) in [(0.2, 3), (0.3, 2), (0.6, 1), (1.0, 1)] {
            assert_eq!(
                kept(&row, &SamplingParams { min_p, ..PLAIN }).len(),
                expected,
                "{min_p}"
            );
        }
    }

    #[test]
    fn top_p_keeps_the_smallest_sufficient_set() {
        // Shares 0.5, 0.25, 0.125, 0.125.
        let row = [0.0, 4.0_f32.ln(), 2.0_f32.ln(), 0.0];
        let kept = |top_p| kept(&row, &SamplingParams { top_p, ..PLAIN });
        assert_eq!(kept(f32::MIN_POSITIVE), [1]);
        assert_eq!(kept(0.01), [1]);
        assert_eq!(kept(0.45), [1]);
        assert_eq!(kept(0.6), [1, 2]);
        assert_eq!(kept(0.8), [0, 1, 2]);
        assert_eq!(kept(0.99), [0, 1, 2, 3]);
    }

    #[test]
    fn top_p_counts_within_what_top_k_and_min_p_left() {
        // Shares 0.5, 0.25, 0.125, 0.125; of the first two alone 2/3, 1/3.
        let row = [4.0_f32.ln(), 2.0_f32.ln(), 0.0, 0.0];
        assert_eq!(
            kept(
                &row,
                &SamplingParams {
                    top_k: 2,
                    top_p: 0.6,
                    ..PLAIN
                }
            ),
            [0]
        );
        assert_eq!(
            kept(
                &row,
                &SamplingParams {
                    min_p: 0.4,
                    top_p: 0.6,
                    ..PLAIN
                }
            ),
            [0]
        );
        assert_eq!(
            kept(
                &row,
                &SamplingParams {
                    top_p: 0.6,
                    ..PLAIN
                }
            ),
            [0, 1]
        );
    }

    #[test]
    fn log_probabilities_are_those_of_the_row_and_sorted() {
        let row = [
            4.0_f32.ln(),
            f32::NAN,
            2.0_f32.ln(),
            0.0,
            0.0,
            f32::NEG_INFINITY,
        ];
        let found = logprobs(&row, 3, 2, &mut SamplerScratch::default());
        let near = |a: f32, share: f32| (a - share.ln()).abs() < 1e-6;
        assert!(near(found.logprob, 0.125), "{found:?}");
        assert!(
            found.top[0].0 == 0 && near(found.top[0].1, 0.5),
            "{found:?}"
        );
        assert!(
            found.top[1].0 == 2 && near(found.top[1].1, 0.25),
            "{found:?}"
        );
        let all = logprobs(&row, 5, 20, &mut SamplerScratch::default());
        assert_eq!((all.logprob, all.top.len()), (f32::NEG_INFINITY, 4));
        assert_eq!(logprobs(&row, 0, 0, &mut SamplerScratch::default()).top, []);
    }

    #[test]
    fn the_power_is_close() {
        for i in 0..12_600 {
            let x = -(i as f32) / 100.0;
            let want = f64::from(x).exp2();
            assert!((f64::from(exp2(x)) / want - 1.0).abs() < 3e-7, "{x}");
        }
        assert_eq!((exp2(0.0), exp2(-3.0)), (1.0, 0.125));
        assert_eq!(
            (exp2(f32::NEG_INFINITY), exp2(f32::NAN), exp2(f32::MIN)),
            (0.0, 0.0, 0.0)
        );
    }

    /// The slow and plain way to the same set.
    fn plainly(row: &[f32], params: &SamplingParams) -> Vec<usize> {
        let mut all: Vec<(usize, f32)> = row.iter().copied().enumerate().collect();
        all.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        if params.top_k > 0 {
            all.truncate(params.top_k as usize);
        }
        let softmax = LogitToWeightConverter::new(all[0].1, params.temperature);
        let mut all: Vec<(usize, f64)> = all
            .into_iter()
            .map(|(t, l)| (t, f64::from(softmax.weight(l))))
            .collect();
        all.retain(|(_, w)| *w > 0.0 && *w >= f64::from(params.min_p));
        let target_mass = all.iter().map(|(_, w)| w).sum::<f64>() * f64::from(params.top_p);
        let mut held = 0.0;
        let enough = all.iter().position(|(_, w)| {
            held += w;
            held >= target_mass
        });
        if params.top_p < 1.0 {
            all.truncate(enough.map_or(all.len(), |at| at + 1));
        }
        let mut tokens: Vec<usize> = all.into_iter().map(|(t, _)| t).collect();
        tokens.sort_unstable();
        tokens
    }

    proptest! {
        #[test]
        fn the_widest_form_has_the_bits_of_the_plain_one(
            row in proptest::collection::vec(-30.0_f32..30.0, 1..1500),
            temperature in 0.1_f32..2.0, top_k in 0_u32..50, top_p in 0.05_f32..=1.0, at in 0.0_f64..1.0,
        ) {
            let params = SamplingParams { temperature, top_k, min_p: 0.0, top_p };
            let (mut wide, mut plain) = (SamplerScratch::default(), SamplerScratch::default());
            prop_assert_eq!(sample(&row, &params, at, &mut wide), sample_generic(&row, &params, at, &mut plain));
            let bits = |scratch: &SamplerScratch| scratch.span_sums.iter().map(|sum| sum.to_bits()).collect::<Vec<_>>();
            prop_assert_eq!(bits(&wide), bits(&plain));
            prop_assert_eq!(logprobs(&row, 0, 5, &mut wide), logprobs_generic(&row, 0, 5, &mut plain));
        }

        #[test]
        fn every_draw_is_one_of_the_plainly_found_candidates_and_repeats(
            row in proptest::collection::vec(-30.0_f32..30.0, 1..700),
            temperature in 0.1_f32..2.0, top_k in 0_u32..90, min_p in 0.0_f32..0.3, top_p in 0.05_f32..0.99,
            at in 0.0_f64..1.0, off in 0_u32..8,
        ) {
            let on = |bit: u32| off >> bit & 1 == 0;
            let params = SamplingParams {
                temperature,
                top_k: if on(0) { top_k } else { 0 },
                min_p: if on(1) { min_p } else { 0.0 },
                top_p: if on(2) { top_p } else { 1.0 },
            };
            let token = take(&row, &params, at).unwrap();
            prop_assert_eq!(take(&row, &params, at), Some(token));
            let tokens = plainly(&row, &params);
            prop_assert!(tokens.contains(&(token as usize)), "{} {:?}", token, tokens);
            // The ends of the range are the first of them, and the last but for what is lost in
            // rounding.
            let first = take(&row, &params, 0.0).unwrap() as usize;
            let last = take(&row, &params, 1.0).unwrap() as usize;
            prop_assert!(tokens.contains(&first) && tokens.contains(&last));
            if params.top_k > 0 || params.min_p > 0.0 || params.top_p < 1.0 {
                let softmax = LogitToWeightConverter::new(row.iter().copied().fold(f32::NEG_INFINITY, f32::max), params.temperature);
                let beyond: f32 = tokens.iter().filter(|t| **t > last).map(|t| softmax.weight(row[*t])).sum();
                prop_assert!(first == tokens[0] && beyond < 1e-12, "{} {} {:?}", first, last, tokens);
            }
        }
    }
}
