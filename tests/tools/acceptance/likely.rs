//! What logits say about tokens: the likeliest ones, and how unlikely a given one is.

use izar_common::chat::TokenId;

/// The likeliest token, the lowest among equals.
pub fn best(logits: &[f32]) -> TokenId {
    let better = |best: usize, at: usize| if logits[at] > logits[best] { at } else { best };
    (0..logits.len()).reduce(better).unwrap_or_default() as TokenId
}

/// The two likeliest tokens.
pub fn two_best(logits: &[f32]) -> [TokenId; 2] {
    let first = best(logits) as usize;
    let others = (0..logits.len()).filter(|at| *at != first);
    let second = others.reduce(|best, at| if logits[at] > logits[best] { at } else { best });
    [first as TokenId, second.unwrap_or(first) as TokenId]
}

/// How unlikely a token is: the negative logarithm of its probability.
pub fn surprise(logits: &[f32], token: TokenId) -> f64 {
    let largest = f64::from(logits[best(logits) as usize]);
    let sum: f64 = logits.iter().map(|l| (f64::from(*l) - largest).exp()).sum();
    sum.ln() + largest - f64::from(logits[token as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likelihoods_are_those_of_a_softmax() {
        let logits = [0.0, 2.0_f32.ln(), 2.0_f32.ln(), -f32::INFINITY];
        assert_eq!(
            (best(&logits), two_best(&logits), two_best(&[1.0, 3.0, 2.0])),
            (1, [1, 2], [1, 2])
        );
        assert!((surprise(&logits, 0) - 5.0_f64.ln()).abs() < 1e-6);
        assert!((surprise(&logits, 2) - 2.5_f64.ln()).abs() < 1e-6);
        assert_eq!(surprise(&logits, 3), f64::INFINITY);
    }
}
