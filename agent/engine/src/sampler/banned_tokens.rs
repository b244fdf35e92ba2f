//! Tokens that a request bans: those that are not in `allowed_tokens`, the last token of a bad word, and stop tokens
//! before `min_tokens`. Pure.
//!
//! Like penalties, they depend only on the tokens so far, so a resumed answer continues alike.

use izar_common::chat::{TokenId, WorkerJob};

/// The tokens that one request bans.
#[derive(Debug, Clone, PartialEq)]
pub struct BannedTokens {
    /// Sorted. Empty if all tokens are allowed.
    allowed_tokens: Vec<TokenId>,
    bad_words: Vec<Vec<TokenId>>,
    /// The tokens that would end the answer before it has `min_tokens`.
    stop_tokens: Vec<TokenId>,
    min_tokens: u32,
    /// The last tokens of the answer, as many as can begin a bad word.
    recent_tokens: Vec<TokenId>,
    max_recent_tokens: usize,
}

impl BannedTokens {
    /// Returns `None` if the job allows all tokens. `eos_tokens` are the model's own stop tokens.
    pub fn new(job: &WorkerJob, eos_tokens: &[TokenId]) -> Option<Self> {
        let sampling = &job.sampling;
        let mut stop_tokens = Vec::new();
        if sampling.min_tokens > 0 {
            stop_tokens.extend_from_slice(&sampling.stop_tokens);
            if !sampling.ignore_eos {
                stop_tokens.extend_from_slice(eos_tokens);
            }
        }
        if sampling.allowed_tokens.is_empty()
            && sampling.bad_words.is_empty()
            && stop_tokens.is_empty()
        {
            return None;
        }
        let longest_bad_word = sampling.bad_words.iter().map(Vec::len).max().unwrap_or(0);
        let max_recent_tokens = longest_bad_word.saturating_sub(1);
        let answer = job.answer_tokens();
        Some(Self {
            allowed_tokens: sampling.allowed_tokens.clone(),
            bad_words: sampling.bad_words.clone(),
            stop_tokens,
            min_tokens: sampling.min_tokens,
            recent_tokens: answer[answer.len().saturating_sub(max_recent_tokens)..].to_vec(),
            max_recent_tokens,
        })
    }

    /// Records a token of the answer.
    pub fn record_token(&mut self, token: TokenId) {
        self.recent_tokens.push(token);
        if self.recent_tokens.len() > self.max_recent_tokens {
            self.recent_tokens.remove(0);
        }
    }

    /// Bans tokens in a row of logits. `position` is that of the next token in the answer.
    pub fn apply(&self, position: u32, row: &mut [f32]) {
        if !self.allowed_tokens.is_empty() {
            self.ban_all_but_allowed(row);
        }
        for word in &self.bad_words {
            if let Some((last_token, prefix)) = word.split_last()
                && self.recent_tokens.ends_with(prefix)
                && let Some(logit) = row.get_mut(*last_token as usize)
            {
                *logit = f32::NEG_INFINITY;
            }
        }
        if position < self.min_tokens {
            self.ban_stop_tokens(row);
        }
    }

    fn ban_all_but_allowed(&self, row: &mut [f32]) {
        let mut next = 0;
        for token in &self.allowed_tokens {
            let token = (*token as usize).min(row.len());
            if let Some(gap) = row.get_mut(next..token) {
                gap.fill(f32::NEG_INFINITY);
            }
            next = token + 1;
        }
        if let Some(rest) = row.get_mut(next..) {
            rest.fill(f32::NEG_INFINITY);
        }
    }

    /// Bans the stop tokens, unless nothing else is left: a grammar whose text is complete allows only a stop token.
    fn ban_stop_tokens(&self, row: &mut [f32]) {
        let mut saved_logits = Vec::with_capacity(self.stop_tokens.len());
        for token in &self.stop_tokens {
            if let Some(logit) = row.get_mut(*token as usize) {
                saved_logits.push((*token as usize, *logit));
                *logit = f32::NEG_INFINITY;
            }
        }
        let has_allowed_token = row.iter().any(|logit| *logit > f32::NEG_INFINITY);
        if !has_allowed_token {
            // In reverse, because a token that is listed twice was already banned the second time.
            saved_logits
                .into_iter()
                .rev()
                .for_each(|(token, logit)| row[token] = logit);
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::SamplingOptions;

    use super::*;
    use crate::sequence::tests::job;

    /// The tokens that are left of six, after the answer `delivered`. 5 is the model's end token.
    fn left(delivered: &[TokenId], change: impl Fn(&mut SamplingOptions)) -> Vec<TokenId> {
        let mut job = job(&[1, 2], delivered, 100);
        change(&mut job.sampling);
        let mut row = [0.0; 6];
        if let Some(banned_tokens) = BannedTokens::new(&job, &[5]) {
            banned_tokens.apply(delivered.len() as u32, &mut row);
        }
        (0..6).filter(|token| row[*token as usize] == 0.0).collect()
    }

    #[test]
    fn only_allowed_tokens_are_left() {
        let allow = |tokens: &[TokenId]| left(&[], |s| s.allowed_tokens = tokens.to_vec());
        assert_eq!(allow(&[]), [0, 1, 2, 3, 4, 5]);
        assert_eq!(allow(&[1, 2, 4]), [1, 2, 4]);
        assert_eq!(allow(&[0, 5, 99]), [0, 5]);
        assert!(allow(&[70, 99]).is_empty());
    }

    #[test]
    fn a_bad_word_is_never_completed() {
        let words =
            |s: &mut SamplingOptions| s.bad_words = vec![vec![4], vec![0, 1], vec![1, 0, 1]];
        assert_eq!(left(&[], words), [0, 1, 2, 3, 5]);
        assert_eq!(left(&[2, 0], words), [0, 2, 3, 5]);
        assert_eq!(left(&[0, 2], words), [0, 1, 2, 3, 5]);
    }

    #[test]
    fn nothing_ends_an_answer_before_its_minimum() {
        let least = |s: &mut SamplingOptions| {
            s.min_tokens = 2;
            s.stop_tokens = vec![3, 3];
        };
        assert_eq!(left(&[0], least), [0, 1, 2, 4]);
        assert_eq!(left(&[0, 0], least), [0, 1, 2, 3, 4, 5]);
        let past_eos = |s: &mut SamplingOptions| {
            least(s);
            s.ignore_eos = true;
        };
        assert_eq!(left(&[0], past_eos), [0, 1, 2, 4, 5]);
        let only_ends = |s: &mut SamplingOptions| {
            least(s);
            s.allowed_tokens = vec![3, 5];
        };
        assert_eq!(left(&[0], only_ends), [3, 5], "nothing else could come");
    }

    #[test]
    fn a_resumed_answer_excludes_the_same_tokens() {
        let mut whole = job(&[1], &[3, 1, 4, 1, 5], 100);
        whole.sampling.bad_words = vec![vec![1, 4, 1], vec![2]];
        let mut begun = whole.clone();
        begun.delivered.clear();
        let mut counted = BannedTokens::new(&begun, &[]).unwrap();
        whole
            .delivered
            .iter()
            .for_each(|token| counted.record_token(*token));
        assert_eq!(BannedTokens::new(&whole, &[]), Some(counted));
        assert_eq!(BannedTokens::new(&job(&[1], &[], 9), &[5]), None);
    }
}
