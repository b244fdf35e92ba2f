//! Whisper's decoding rules, which choose the next token of a transcript. A transcript consists of segments, each of
//! which is a timestamp, text, and a later timestamp.

use izar_common::chat::TokenId;
use izar_kernels::cpu::rows::exp;
use izar_text::WhisperTokens;

use super::WhisperSamplingParams;

/// The first segment begins within this many timestamps: one second.
const MAX_INITIAL_TIMESTAMP_INDEX: usize = 50;

/// A text is in a loop if it ends with this many tokens that each repeat an earlier one at the same distance.
const MIN_REPETITION_LOOP_TOKENS: usize = 32;

/// The likeliest language, from the logits that follow the start token.
pub fn detect_language(special_tokens: &WhisperTokens, logits: &[f32]) -> TokenId {
    let tokens = special_tokens.languages.values().copied();
    let top_logit = tokens.max_by(|a, b| logits[*a as usize].total_cmp(&logits[*b as usize]));
    top_logit.expect("the model knows languages")
}

/// Returns a token that may follow `generated`, and its log-probability among those that may.
pub fn sample_next_token(
    special_tokens: &WhisperTokens,
    generated: &[TokenId],
    logits: &mut [f32],
    sampling: Option<WhisperSamplingParams<'_>>,
) -> (TokenId, f32) {
    let end = special_tokens.end as usize;
    let first_timestamp = special_tokens.zero as usize;
    let vocab_size = logits.len();
    let mut suppress = |from: usize, to: usize| {
        logits[from.min(vocab_size)..to.min(vocab_size)].fill(f32::NEG_INFINITY)
    };
    suppress(end + 1, first_timestamp);
    for token in &special_tokens.suppressed {
        suppress(*token as usize, *token as usize + 1);
    }

    if let Some(token) = loop_continuation(
        generated
            .iter()
            .copied()
            .filter(|token| *token < special_tokens.end)
            .collect(),
    ) {
        suppress(token as usize, token as usize + 1);
    }

    let is_timestamp = |token: &TokenId| *token >= special_tokens.zero;
    let last_timestamp = generated
        .iter()
        .copied()
        .rfind(is_timestamp)
        .map_or(first_timestamp, |token| token as usize);
    match generated {
        [] => {
            suppress(0, first_timestamp);
            suppress(
                first_timestamp + MAX_INITIAL_TIMESTAMP_INDEX + 1,
                vocab_size,
            );
        }
        // A segment has ended. The next one may begin at the same time.
        [.., before, last] if is_timestamp(last) && !is_timestamp(before) => {
            suppress(0, end);
            suppress(first_timestamp, last_timestamp);
        }
        [.., last] if is_timestamp(last) => suppress(first_timestamp, vocab_size),
        _ => suppress(first_timestamp, last_timestamp + 1),
    }

    // The probability of a timestamp is spread over many neighbours, so they compete together.
    let (text, timestamps) = logits.split_at_mut(first_timestamp);
    if log_sum_exp(timestamps) > max_logit(text) {
        text.fill(f32::NEG_INFINITY);
    }
    let top_logit = max_logit(logits);
    let token = match sampling {
        Some(sampling) => sample_softmax(
            logits,
            sampling.temperature,
            (sampling.uniform)(generated.len()),
        ),
        None => logits.iter().position(|logit| *logit == top_logit),
    };
    let token = token.unwrap_or(end);
    (token as TokenId, logits[token] - log_sum_exp(logits))
}

/// Samples from the softmax at a temperature above 0, given a uniform number in [0, 1).
fn sample_softmax(logits: &[f32], temperature: f32, uniform: f64) -> Option<usize> {
    let top_logit = max_logit(logits);
    let weights = logits.iter().enumerate().filter_map(|(token, logit)| {
        let scaled = (logit - top_logit) / temperature;
        (scaled > -20.0).then(|| (token, f64::from(exp(scaled))))
    });
    let mut rest = uniform * weights.clone().map(|(_, weight)| weight).sum::<f64>();
    let mut sampled = None;
    for (token, weight) in weights {
        sampled = Some(token);
        rest -= weight;
        if rest < 0.0 {
            break;
        }
    }
    sampled
}

/// Greedy decoding can repeat a phrase until the context is full, and lose all that follows. Returns the
/// token that would continue a phrase which has been said at least three times.
fn loop_continuation(text: Vec<TokenId>) -> Option<TokenId> {
    let is_period = |period: &usize| {
        let pairs = text.iter().rev().zip(text.iter().rev().skip(*period));
        pairs.take_while(|(a, b)| a == b).count() >= MIN_REPETITION_LOOP_TOKENS.max(2 * period)
    };
    let period = (1..=text.len() / 3).find(is_period)?;
    Some(text[text.len() - period])
}

/// The logarithm of the sum of the exponentials.
pub fn log_sum_exp(logits: &[f32]) -> f32 {
    let top_logit = max_logit(logits);
    // Nearly all are too small to count.
    let near = logits.iter().filter(|logit| **logit > top_logit - 20.0);
    top_logit + near.map(|logit| exp(logit - top_logit)).sum::<f32>().ln()
}

fn max_logit(logits: &[f32]) -> f32 {
    logits.iter().copied().fold(f32::NEG_INFINITY, f32::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_drawn_by_their_tempered_probabilities() {
        let logits = [0.0, f32::NEG_INFINITY, 3_f32.ln()];
        let firsts = |temperature| {
            let draws = (0..100)
                .map(|at| sample_softmax(&logits, temperature, (f64::from(at) + 0.5) / 100.0));
            let draws: Vec<_> = draws.collect();
            assert!(!draws.contains(&Some(1)));
            draws.iter().filter(|token| **token == Some(0)).count()
        };
        assert_eq!([firsts(1.0), firsts(0.5), firsts(1e-9)], [25, 10, 0]);
    }

    #[test]
    fn a_long_loop_is_broken_but_a_few_repetitions_are_not() {
        assert_eq!(loop_continuation([1, 2, 3].repeat(12)), Some(1));
        assert_eq!(loop_continuation([1, 2, 3].repeat(5)), None);
    }
}
