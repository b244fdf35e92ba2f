//! Chooses the next token of a transcript. A transcript consists of segments, each of which is a
//! timestamp, text, and a later timestamp.

use izar_common::chat::Token;
use izar_kernels::cpu::rows::exp;
use izar_text::Speech;

use super::Chance;

/// The first segment begins within this many timestamps: one second.
const FIRST_TIMESTAMPS: usize = 50;

/// A text is in a loop if it ends with this many tokens that each repeat an earlier one at the same distance.
const LOOP_TOKENS: usize = 32;

/// The likeliest language, from the logits that follow the start token.
pub fn language(speech: &Speech, logits: &[f32]) -> Token {
    let tokens = speech.languages.values().copied();
    let best = tokens.max_by(|a, b| logits[*a as usize].total_cmp(&logits[*b as usize]));
    best.expect("the model knows languages")
}

/// Returns a token that may follow `written`, and its log-probability among those.
pub fn draw(
    speech: &Speech,
    written: &[Token],
    logits: &mut [f32],
    chance: Option<Chance<'_>>,
) -> (Token, f32) {
    let (end, zero, all) = (speech.end as usize, speech.zero as usize, logits.len());
    let mut forbid =
        |from: usize, to: usize| logits[from.min(all)..to.min(all)].fill(f32::NEG_INFINITY);
    forbid(end + 1, zero);
    for token in &speech.suppressed {
        forbid(*token as usize, *token as usize + 1);
    }

    if let Some(token) = next_of_loop(
        written
            .iter()
            .copied()
            .filter(|token| *token < speech.end)
            .collect(),
    ) {
        forbid(token as usize, token as usize + 1);
    }

    let is_time = |token: &Token| *token >= speech.zero;
    let latest = written
        .iter()
        .copied()
        .rfind(is_time)
        .map_or(zero, |token| token as usize);
    match written {
        [] => {
            forbid(0, zero);
            forbid(zero + FIRST_TIMESTAMPS + 1, all);
        }
        // A segment has ended. The next one may begin at the same time.
        [.., before, last] if is_time(last) && !is_time(before) => {
            forbid(0, end);
            forbid(zero, latest);
        }
        [.., last] if is_time(last) => forbid(zero, all),
        _ => forbid(zero, latest + 1),
    }

    // The probability of a timestamp is spread over many neighbours, so they compete together.
    let (text, times) = logits.split_at_mut(zero);
    if log_sum(times) > largest(text) {
        text.fill(f32::NEG_INFINITY);
    }
    let best = largest(logits);
    let token = match chance {
        Some(chance) => sample(logits, chance.temperature, (chance.uniform)(written.len())),
        None => logits.iter().position(|logit| *logit == best),
    };
    let token = token.unwrap_or(end);
    (token as Token, logits[token] - log_sum(logits))
}

/// Draws from the softmax at a temperature above 0, given a uniform number in [0, 1).
fn sample(logits: &[f32], temperature: f32, uniform: f64) -> Option<usize> {
    let best = largest(logits);
    let weights = logits.iter().enumerate().filter_map(|(token, logit)| {
        let scaled = (logit - best) / temperature;
        (scaled > -20.0).then(|| (token, f64::from(exp(scaled))))
    });
    let mut rest = uniform * weights.clone().map(|(_, weight)| weight).sum::<f64>();
    let mut drawn = None;
    for (token, weight) in weights {
        drawn = Some(token);
        rest -= weight;
        if rest < 0.0 {
            break;
        }
    }
    drawn
}

/// Greedy decoding can repeat a phrase until the context is full, and lose all that follows. Returns the
/// token that would continue a phrase which has been said at least three times.
fn next_of_loop(text: Vec<Token>) -> Option<Token> {
    let is_period = |period: &usize| {
        let pairs = text.iter().rev().zip(text.iter().rev().skip(*period));
        pairs.take_while(|(a, b)| a == b).count() >= LOOP_TOKENS.max(2 * period)
    };
    let period = (1..=text.len() / 3).find(is_period)?;
    Some(text[text.len() - period])
}

/// The logarithm of the sum of the exponentials.
pub fn log_sum(logits: &[f32]) -> f32 {
    let best = largest(logits);
    // Nearly all are too small to count.
    let near = logits.iter().filter(|logit| **logit > best - 20.0);
    best + near.map(|logit| exp(logit - best)).sum::<f32>().ln()
}

fn largest(logits: &[f32]) -> f32 {
    logits.iter().copied().fold(f32::NEG_INFINITY, f32::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_drawn_by_their_tempered_probabilities() {
        let logits = [0.0, f32::NEG_INFINITY, 3_f32.ln()];
        let firsts = |temperature| {
            let draws =
                (0..100).map(|at| sample(&logits, temperature, (f64::from(at) + 0.5) / 100.0));
            let draws: Vec<_> = draws.collect();
            assert!(!draws.contains(&Some(1)));
            draws.iter().filter(|token| **token == Some(0)).count()
        };
        assert_eq!([firsts(1.0), firsts(0.5), firsts(1e-9)], [25, 10, 0]);
    }

    #[test]
    fn a_long_loop_is_broken_but_a_few_repetitions_are_not() {
        assert_eq!(next_of_loop([1, 2, 3].repeat(12)), Some(1));
        assert_eq!(next_of_loop([1, 2, 3].repeat(5)), None);
    }
}
