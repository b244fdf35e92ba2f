//! Picks a draft token: predicts from the draft's logits which token the target model will sample.
//!
//! The sampler's random number is known: a point of the cumulative distribution, in the order of the token ids. The
//! target model's distribution shifts all boundaries between tokens, so each boundary is treated as uncertain. The
//! draft token is the one most likely to cover the point, and that likelihood tells whether it is worth verifying. No
//! draft token affects a result, so none has to be reproducible.

use izar_common::chat::TokenId;

use super::{RngKey, SAMPLER_SCRATCH, Sampler, SamplingParams, cpu_sampler, uniform_random};

/// How many of the draft's most probable tokens are considered.
const DRAFT_TOKEN_CANDIDATES: usize = 32;

/// A token that may be proposed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DraftToken {
    pub token: TokenId,
    /// Roughly the probability that it is right, if the tokens before it are.
    pub confidence: f64,
}

impl Sampler {
    /// Predicts the token that comes `depth` positions after the next one. Grammars are ignored, and penalties count
    /// only the tokens that were sampled.
    pub fn pick_draft_token(&self, logits: &[f32], depth: u32) -> Option<DraftToken> {
        let is_greedy = self.params.temperature < cpu_sampler::GREEDY_TEMPERATURE_THRESHOLD;
        let top = SAMPLER_SCRATCH.with_borrow_mut(|(processed, scratch)| {
            let row = if self.has_logits_processors(&None) {
                self.process_logits(logits, &None, processed)
            } else {
                logits
            };
            cpu_sampler::logprobs(
                row,
                0,
                if is_greedy { 1 } else { DRAFT_TOKEN_CANDIDATES },
                scratch,
            )
            .top
        });
        let &(token, logprob) = top.first()?;
        if is_greedy {
            let confidence = f64::from(logprob).exp();
            return Some(DraftToken { token, confidence });
        }
        let rng_key = RngKey {
            position: self.rng_key.position + depth,
            ..self.rng_key
        };
        likeliest_token(
            filtered_weights(&top, &self.params),
            uniform_random(rng_key),
        )
    }
}

/// The weights of the tokens that top-k, min-p and top-p keep. `top` has log-probabilities, the largest first.
fn filtered_weights(top: &[(TokenId, f32)], params: &SamplingParams) -> Vec<(TokenId, f64)> {
    let weight = |logprob: f32| f64::from((logprob - top[0].1) / params.temperature).exp();
    let mut candidates: Vec<_> = top
        .iter()
        .map(|(token, logprob)| (*token, weight(*logprob)))
        .collect();
    if params.top_k > 0 {
        candidates.truncate(params.top_k as usize);
    }
    candidates.retain(|(_, weight)| *weight >= f64::from(params.min_p));
    let mut remaining_mass = total_weight(&candidates) * f64::from(params.top_p);
    candidates.retain(|(_, weight)| {
        let is_needed = remaining_mass > 0.0;
        remaining_mass -= weight;
        is_needed
    });
    candidates
}

/// The token that most probably covers `point`. The target model's log-odds of a boundary are assumed to differ from
/// the draft's by a logistic error of scale 1/2.
fn likeliest_token(mut weights: Vec<(TokenId, f64)>, point: f64) -> Option<DraftToken> {
    weights.sort_unstable_by_key(|(token, _)| *token);
    let total = total_weight(&weights);
    let mut boundary = 0.0;
    let mut previous_p_above = 0.0;
    let candidates = weights.into_iter().map(|(token, weight)| {
        boundary += weight;
        let above = boundary * (1.0 - point);
        let below = (total - boundary) * point;
        let p_above = above.powi(2) / (above.powi(2) + below.powi(2));
        let confidence = p_above - std::mem::replace(&mut previous_p_above, p_above);
        DraftToken { token, confidence }
    });
    candidates
        .filter(|candidate| candidate.confidence > 0.0)
        .max_by(|a, b| a.confidence.total_cmp(&b.confidence))
}

fn total_weight(weights: &[(TokenId, f64)]) -> f64 {
    weights.iter().map(|(_, weight)| weight).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sampler::{GrammarMaskService, splitmix64};
    use crate::sequence::tests::job;

    #[test]
    fn a_guess_is_as_good_as_the_draft_s_own_draw_and_knows_when_it_is_doubtful() {
        let noise = |key: u64| splitmix64(key) as f32 / u64::MAX as f32;
        let mut job = job(&[1], &[], 5000);
        job.sampling.temperature = 0.7;
        let [mut model, mut draft] =
            [(); 2].map(|()| Sampler::new(&job, &[], &GrammarMaskService::new(None)).unwrap());
        let mut right = [0; 3];
        let mut outcomes = [[0; 2]; 2];
        for position in 0..4000 {
            let keys = (0..20).map(|token| position * 20 + token);
            let logits: Vec<_> = keys.clone().map(|key| 12.0 * noise(key)).collect();
            let rough = keys.map(|key| 12.0 * noise(key) + 2.0 * noise(!key));
            let rough: Vec<_> = rough.collect();
            let favourite = (0..20).max_by(|a, b| rough[*a].total_cmp(&rough[*b]));
            let draft_token = model.pick_draft_token(&rough, 0).unwrap();
            let tokens = [
                draft_token.token,
                draft.sample(&rough).unwrap().token,
                favourite.unwrap() as TokenId,
            ];
            let drawn = model.sample(&logits).unwrap().token;
            outcomes[usize::from(draft_token.confidence > 0.7)]
                [usize::from(draft_token.token == drawn)] += 1;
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
