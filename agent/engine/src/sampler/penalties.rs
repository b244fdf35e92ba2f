//! Penalties for tokens that have already occurred, and the request's biases. Pure.
//!
//! They depend only on the tokens so far, so an answer that resumes elsewhere gets the same
//! penalties by counting them again.

use izar_common::chat::{SamplingOptions, TokenId, WorkerJob};
use izar_common::image::is_placeholder;

/// The request's penalties, and how often each token has occurred.
#[derive(Debug, Clone, PartialEq)]
pub struct SamplingPenalties {
    repetition: f32,
    frequency: f32,
    presence: f32,
    /// The distinct tokens of the answer, and of the prompt if `repetition` applies, sorted.
    token_counts: Vec<TokenOccurrences>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct TokenOccurrences {
    token: TokenId,
    /// How often the token occurs in the answer.
    answer_count: u32,
}

/// What the penalties do to the logit of one token.
pub struct TokenPenalty {
    pub token: TokenId,
    /// Divides a positive logit, and multiplies a negative one.
    pub repetition: f32,
    /// What is subtracted after that.
    pub subtracted: f32,
}

impl SamplingPenalties {
    /// Counts the tokens of a job. Returns `None` if the job has no penalties.
    pub fn new(job: &WorkerJob) -> Option<Self> {
        let SamplingOptions {
            repetition_penalty,
            frequency_penalty,
            presence_penalty,
            ..
        } = job.sampling;
        if repetition_penalty == 1.0 && frequency_penalty == 0.0 && presence_penalty == 0.0 {
            return None;
        }
        let repetition = repetition_penalty;
        let frequency = frequency_penalty;
        let presence = presence_penalty;
        let mut penalties = Self {
            repetition,
            frequency,
            presence,
            token_counts: Vec::new(),
        };
        if repetition != 1.0 {
            let mut tokens = job.prompt.clone();
            tokens.retain(|token| !is_placeholder(*token));
            tokens.sort_unstable();
            tokens.dedup();
            penalties.token_counts = tokens
                .into_iter()
                .map(|token| TokenOccurrences {
                    token,
                    answer_count: 0,
                })
                .collect();
        }
        job.answer_tokens()
            .iter()
            .for_each(|token| penalties.record_token(*token));
        Some(penalties)
    }

    /// Counts a token of the answer.
    pub fn record_token(&mut self, token: TokenId) {
        match self
            .token_counts
            .binary_search_by_key(&token, |entry| entry.token)
        {
            Ok(at) => self.token_counts[at].answer_count += 1,
            Err(at) => self.token_counts.insert(
                at,
                TokenOccurrences {
                    token,
                    answer_count: 1,
                },
            ),
        }
    }

    /// The penalty of each token that has one.
    pub fn per_token(&self) -> impl Iterator<Item = TokenPenalty> {
        self.token_counts.iter().map(|entry| {
            let subtracted = match entry.answer_count {
                0 => 0.0,
                count => count as f32 * self.frequency + self.presence,
            };
            TokenPenalty {
                token: entry.token,
                repetition: self.repetition,
                subtracted,
            }
        })
    }

    /// Applies the penalties to a row of logits. Tokens outside of the row are ignored.
    pub fn apply(&self, row: &mut [f32]) {
        for entry in &self.token_counts {
            let Some(logit) = row.get_mut(entry.token as usize) else {
                continue;
            };
            *logit = if *logit > 0.0 {
                *logit / self.repetition
            } else {
                *logit * self.repetition
            };
            if entry.answer_count > 0 {
                *logit -= entry.answer_count as f32 * self.frequency;
                *logit -= self.presence;
            }
        }
    }
}

/// Adds the request's biases. Tokens that the grammar bans stay banned.
pub fn add_logit_bias(bias: &[(TokenId, f32)], row: &mut [f32]) {
    for (token, bias) in bias {
        if let Some(logit) = row.get_mut(*token as usize) {
            *logit += bias;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sequence::tests::job;

    fn check(change: impl Fn(&mut SamplingOptions), row: &[f32], expected: &[f32]) {
        let mut job = job(&[0, 1, 1], &[1, 2, 2], 9);
        change(&mut job.sampling);
        let mut row = row.to_vec();
        SamplingPenalties::new(&job).unwrap().apply(&mut row);
        assert_eq!(row, expected);
    }

    #[test]
    fn a_repetition_penalty_lowers_positive_and_negative_logits() {
        check(
            |s| s.repetition_penalty = 2.0,
            &[4.0, -4.0, 0.0, 4.0],
            &[2.0, -8.0, 0.0, 4.0],
        );
        check(
            |s| s.repetition_penalty = 0.5,
            &[4.0, -4.0, 0.0, 4.0],
            &[8.0, -2.0, 0.0, 4.0],
        );
    }

    #[test]
    fn frequency_and_presence_are_of_the_answer_alone() {
        check(
            |s| s.frequency_penalty = 0.5,
            &[1.0; 4],
            &[1.0, 0.5, 0.0, 1.0],
        );
        check(
            |s| s.presence_penalty = 0.5,
            &[1.0; 4],
            &[1.0, 0.5, 0.5, 1.0],
        );
        check(
            |s| s.presence_penalty = -0.5,
            &[1.0; 4],
            &[1.0, 1.5, 1.5, 1.0],
        );
    }

    #[test]
    fn they_come_in_their_order() {
        let all = |s: &mut SamplingOptions| {
            s.repetition_penalty = 2.0;
            s.frequency_penalty = 1.0;
            s.presence_penalty = 0.25;
        };
        check(all, &[4.0; 4], &[2.0, 0.75, -0.25, 4.0]);
    }

    #[test]
    fn a_continued_answer_counts_as_one_that_went_on() {
        let mut whole = job(&[5], &[7, 8, 7], 9);
        whole.sampling.frequency_penalty = 1.0;
        let mut first = whole.clone();
        first.delivered.clear();
        let mut counted = SamplingPenalties::new(&first).unwrap();
        whole
            .delivered
            .iter()
            .for_each(|token| counted.record_token(*token));
        assert_eq!(SamplingPenalties::new(&whole), Some(counted));
        assert_eq!(
            SamplingPenalties::new(&job(&[5], &[7], 9)),
            None,
            "nothing is counted for nothing"
        );
    }

    #[test]
    fn tokens_outside_the_row_are_passed_over_and_what_is_forbidden_stays_so() {
        let mut row = [0.0, f32::NEG_INFINITY];
        add_logit_bias(&[(0, -100.0), (1, 100.0), (9, 1.0)], &mut row);
        assert_eq!(row, [-100.0, f32::NEG_INFINITY]);
        let mut job = job(&[99], &[98], 9);
        job.sampling.repetition_penalty = 1.5;
        SamplingPenalties::new(&job).unwrap().apply(&mut row);
        assert_eq!(row, [-100.0, f32::NEG_INFINITY]);
    }
}
