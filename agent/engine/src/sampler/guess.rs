//! Guesses from a draft's logits which token an answer will draw.
//!
//! The draw's random number is known: a point of the cumulative distribution, in the order of the tokens.
//! The model's distribution shifts all borders, so each is taken as uncertain. The guess is the token most
//! likely to cover the point, and that likelihood tells whether it is worth checking. No guess affects a result, so none has to be reproducible.

use izar_common::chat::Token;

use super::{Drawer, Place, SCRATCH, Shape, row, uniform};

/// How many of the draft's most probable tokens are considered.
const CANDIDATES: usize = 32;

/// A token that may be proposed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Guess {
    pub token: Token,
    /// Roughly the probability that it is right, if the tokens before it are.
    pub confidence: f64,
}

impl Drawer {
    /// Guesses the token that comes `ahead` places after the next one. Grammars are ignored, and penalties
    /// count only the tokens that were drawn.
    pub fn guess(&self, logits: &[f32], ahead: u32) -> Option<Guess> {
        let is_greedy = self.shape.temperature < row::GREEDY;
        let top = SCRATCH.with_borrow_mut(|(changed, scratch)| {
            let row = match self.changes(&None) {
                true => self.change(logits, &None, changed),
                false => logits,
            };
            row::logprobs(row, 0, if is_greedy { 1 } else { CANDIDATES }, scratch).top
        });
        let &(token, logprob) = top.first()?;
        if is_greedy {
            let confidence = f64::from(logprob).exp();
            return Some(Guess { token, confidence });
        }
        let place = Place {
            position: self.place.position + ahead,
            ..self.place
        };
        likeliest(shaped(&top, &self.shape), uniform(place))
    }
}

/// The weights of those tokens that the shape keeps. `top` has log-probabilities, the largest first.
fn shaped(top: &[(Token, f32)], shape: &Shape) -> Vec<(Token, f64)> {
    let weight = |logprob: f32| f64::from((logprob - top[0].1) / shape.temperature).exp();
    let mut kept: Vec<_> = top.iter().map(|(token, l)| (*token, weight(*l))).collect();
    if shape.top_k > 0 {
        kept.truncate(shape.top_k as usize);
    }
    kept.retain(|(_, weight)| *weight >= f64::from(shape.min_p));
    let mut left = total(&kept) * f64::from(shape.top_p);
    kept.retain(|(_, weight)| {
        let is_needed = left > 0.0;
        left -= weight;
        is_needed
    });
    kept
}

/// The token that most probably covers the point `at`. The model's log-odds of a border are taken to
/// differ from the draft's by a logistic error of scale 1/2.
fn likeliest(mut weights: Vec<(Token, f64)>, at: f64) -> Option<Guess> {
    weights.sort_unstable_by_key(|(token, _)| *token);
    let total = total(&weights);
    let (mut border, mut before) = (0.0, 0.0);
    let guesses = weights.into_iter().map(|(token, weight)| {
        border += weight;
        let (above, below) = (border * (1.0 - at), (total - border) * at);
        let is_above = above.powi(2) / (above.powi(2) + below.powi(2));
        let confidence = is_above - std::mem::replace(&mut before, is_above);
        Guess { token, confidence }
    });
    guesses
        .filter(|guess| guess.confidence > 0.0)
        .max_by(|a, b| a.confidence.total_cmp(&b.confidence))
}

fn total(weights: &[(Token, f64)]) -> f64 {
    weights.iter().map(|(_, weight)| weight).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sampler::{Grammars, mix};
    use crate::sequence::tests::job;

    #[test]
    fn a_guess_is_as_good_as_the_draft_s_own_draw_and_knows_when_it_is_doubtful() {
        let noise = |key: u64| mix(key) as f32 / u64::MAX as f32;
        let mut job = job(&[1], &[], 5000);
        job.sampling.temperature = 0.7;
        let [mut model, mut draft] =
            [(); 2].map(|()| Drawer::new(&job, &[], &Grammars::new(None)).unwrap());
        let (mut right, mut outcomes) = ([0; 3], [[0; 2]; 2]);
        for position in 0..4000 {
            let keys = (0..20).map(|token| position * 20 + token);
            let logits: Vec<_> = keys.clone().map(|key| 12.0 * noise(key)).collect();
            let rough = keys.map(|key| 12.0 * noise(key) + 2.0 * noise(!key));
            let rough: Vec<_> = rough.collect();
            let favourite = (0..20).max_by(|a, b| rough[*a].total_cmp(&rough[*b]));
            let guess = model.guess(&rough, 0).unwrap();
            let tokens = [
                guess.token,
                draft.draw(&rough).unwrap().token,
                favourite.unwrap() as Token,
            ];
            let drawn = model.draw(&logits).unwrap().token;
            outcomes[usize::from(guess.confidence > 0.7)][usize::from(guess.token == drawn)] += 1;
            for (right, token) in right.iter_mut().zip(tokens) {
                *right += u32::from(token == drawn);
            }
        }
        assert!(
            right[0] + 40 > right[1] && right[0] > right[2] + 400,
            "{right:?}"
        );
        let [doubtful, sure] = outcomes.map(|[no, yes]| f64::from(yes) / f64::from(no + yes));
        assert!(sure > doubtful + 0.2, "{outcomes:?}");
    }
}
