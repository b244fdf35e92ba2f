//! Samples the tokens of a sequence from logits. The result depends only on the logits, the request's parameters, the
//! RNG key (seed, choice, position) and the sequence's own tokens so far, never on other sequences in the batch.
//!
//! So an answer that resumes on another worker continues exactly as it would have here. The order of operations is the
//! same as in vLLM and llama.cpp: grammar, banned tokens, bias, penalties (repetition, frequency, presence),
//! temperature, top-k, min-p, top-p, sample. Log-probabilities come from the model's unchanged logits.

mod banned_tokens;
mod draft_token;
mod gpu;
pub mod grammar;
mod penalties;

use std::cell::RefCell;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use izar_common::chat::{JobEvent, SamplingOptions, TokenId, TokenLogprobs, WorkerJob};
use izar_kernels::cpu::sampler::{self as cpu_sampler, SamplerScratch, SamplingParams};
use izar_text::grammar::TokenMask;

use banned_tokens::BannedTokens;
pub use draft_token::DraftToken;
pub use gpu::sample_on_gpu;
use grammar::GrammarConstraint;
pub use grammar::GrammarMaskService;
use penalties::SamplingPenalties;

/// Determines the random number with which one token is sampled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RngKey {
    pub seed: u64,
    pub choice: u32,
    /// The index of the token in the answer, including delivered tokens.
    pub position: u32,
}

/// A token that was sampled.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledToken {
    pub token: TokenId,
    /// Set if the request asks for them.
    pub logprobs: Option<TokenLogprobs>,
}

/// Why no token could be sampled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SamplingFailure {
    pub reason: String,
    /// Whether another worker, or a later attempt, may succeed.
    pub retryable: bool,
    /// Whether the request is the cause.
    pub is_request_fault: bool,
}

impl From<SamplingFailure> for JobEvent {
    fn from(failure: SamplingFailure) -> Self {
        let SamplingFailure {
            reason, retryable, ..
        } = failure;
        if failure.is_request_fault {
            Self::Refused { reason }
        } else {
            Self::Failed { reason, retryable }
        }
    }
}

impl SamplingFailure {
    /// The model or its device produced no valid logits. The operator must act, so this is also logged, ever
    /// more rarely.
    pub fn invalid_logits() -> Self {
        static INVALID_LOGITS_COUNT: AtomicU64 = AtomicU64::new(0);
        let count = INVALID_LOGITS_COUNT.fetch_add(1, Relaxed) + 1;
        if count.is_power_of_two() {
            log::error!(count; "the model produced no valid number; deploy it with --cache-type f32 (bf16 on a card), \
                or with a wider --quant");
        }
        Self {
            reason: "the model produced no valid number".into(),
            retryable: true,
            is_request_fault: false,
        }
    }

    /// The options of the request contradict each other.
    fn no_allowed_token() -> Self {
        Self {
            reason: "the request excludes every token that could come next: its grammar, allowed tokens and \
                bad words contradict each other"
                .into(),
            retryable: false,
            is_request_fault: true,
        }
    }
}

/// Samples the tokens of one sequence. Owned by the executor.
pub struct Sampler {
    params: SamplingParams,
    rng_key: RngKey,
    banned_tokens: Option<BannedTokens>,
    logit_bias: Vec<(TokenId, f32)>,
    penalties: Option<SamplingPenalties>,
    /// If the request wants log-probabilities, the number of alternatives.
    top_logprobs: Option<u8>,
    grammar: Option<GrammarConstraint>,
    failure: Option<SamplingFailure>,
}

impl fmt::Debug for Sampler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sampler")
            .field("params", &self.params)
            .field("rng_key", &self.rng_key)
            .finish_non_exhaustive()
    }
}

thread_local! {
    /// Memory that this thread reuses for every token: a copy of the logits, and what the sampling kernel needs. It is
    /// never borrowed while the thread waits for a grammar's mask.
    static SAMPLER_SCRATCH: RefCell<(Vec<f32>, SamplerScratch)> = RefCell::default();
}

impl Sampler {
    /// Starts or resumes an answer. Penalties and grammar take its delivered tokens into account. `eos_tokens` are the
    /// model's own tokens that end an answer.
    pub fn new(
        job: &WorkerJob,
        eos_tokens: &[TokenId],
        grammar_backend: &GrammarMaskService,
    ) -> Result<Self, String> {
        let SamplingOptions {
            temperature,
            top_k,
            min_p,
            top_p,
            seed,
            logprobs: top_logprobs,
            ..
        } = job.sampling;
        let grammar = job.sampling.grammar.as_ref();
        let grammar = grammar
            .map(|grammar| GrammarConstraint::new(grammar, job.answer_tokens(), grammar_backend))
            .transpose()?;
        Ok(Self {
            params: SamplingParams {
                temperature,
                top_k,
                min_p,
                top_p,
            },
            rng_key: RngKey {
                seed,
                choice: job.choice,
                position: job.answer_tokens().len() as u32,
            },
            banned_tokens: BannedTokens::new(job, eos_tokens),
            logit_bias: job.sampling.logit_bias.clone(),
            penalties: SamplingPenalties::new(job),
            top_logprobs,
            grammar,
            failure: None,
        })
    }

    /// Samples the next token. Returns `None` if that is impossible; [`Sampler::failure`] has the reason, and the
    /// sequence must end.
    ///
    /// May wait a few milliseconds for a grammar's mask.
    pub fn sample(&mut self, logits: &[f32]) -> Option<SampledToken> {
        let mask = self.wait_for_grammar_mask()?;
        let sampled = SAMPLER_SCRATCH.with_borrow_mut(|(processed, scratch)| {
            let row = if self.has_logits_processors(&mask) {
                self.process_logits(logits, &mask, processed)
            } else {
                logits
            };
            let token =
                cpu_sampler::sample(row, &self.params, uniform_random(self.rng_key), scratch)?;
            let logprobs = self
                .top_logprobs
                .map(|count| cpu_sampler::logprobs(logits, token, usize::from(count), scratch));
            Some(SampledToken { token, logprobs })
        });
        match &sampled {
            Some(sampled) => self.record_token(sampled.token),
            None => self.failure = Some(self.diagnose_failure(logits)),
        }
        sampled
    }

    /// Why the last token could not be sampled.
    pub fn failure(&self) -> Option<&SamplingFailure> {
        self.failure.as_ref()
    }

    /// Waits for the grammar's mask, if there is a grammar. The outer `None` is a failure.
    fn wait_for_grammar_mask(&mut self) -> Option<Option<TokenMask>> {
        let mask = self
            .grammar
            .as_mut()
            .map(GrammarConstraint::wait_for_mask)
            .transpose();
        mask.map_err(|failure| self.failure = Some(failure)).ok()
    }

    /// Explains why there is no token to sample.
    fn diagnose_failure(&self, logits: &[f32]) -> SamplingFailure {
        let has_finite_logit = logits.iter().any(|logit| logit.is_finite());
        match self.banned_tokens {
            Some(_) if has_finite_logit => SamplingFailure::no_allowed_token(),
            _ => SamplingFailure::invalid_logits(),
        }
    }

    fn has_logits_processors(&self, mask: &Option<TokenMask>) -> bool {
        mask.is_some()
            || !self.logit_bias.is_empty()
            || self.penalties.is_some()
            || self.banned_tokens.is_some()
    }

    /// Copies the logits, and applies grammar, banned tokens, bias and penalties to the copy.
    fn process_logits<'a>(
        &self,
        logits: &[f32],
        mask: &Option<TokenMask>,
        processed: &'a mut Vec<f32>,
    ) -> &'a [f32] {
        processed.clear();
        processed.extend_from_slice(logits);
        if let Some(mask) = mask {
            apply_token_mask(mask.words(), processed);
        }
        if let Some(banned_tokens) = &self.banned_tokens {
            banned_tokens.apply(self.rng_key.position, processed);
        }
        penalties::add_logit_bias(&self.logit_bias, processed);
        if let Some(penalties) = &self.penalties {
            penalties.apply(processed);
        }
        processed
    }

    fn record_token(&mut self, token: TokenId) {
        self.rng_key.position += 1;
        if let Some(penalties) = &mut self.penalties {
            penalties.record_token(token);
        }
        if let Some(banned_tokens) = &mut self.banned_tokens {
            banned_tokens.record_token(token);
        }
        if let Some(grammar) = &mut self.grammar {
            grammar.accept_token(token);
        }
    }
}

/// Returns the log-probability of a known token in the model's own distribution, and the `top_count` most probable
/// tokens. Returns `None` if no logit is finite.
pub fn token_logprobs(logits: &[f32], token: TokenId, top_count: u8) -> Option<TokenLogprobs> {
    let has_finite_logit = logits.iter().any(|logit| logit.is_finite());
    has_finite_logit.then(|| {
        SAMPLER_SCRATCH.with_borrow_mut(|(_, scratch)| {
            cpu_sampler::logprobs(logits, token, usize::from(top_count), scratch)
        })
    })
}

/// Bans every token whose bit is not set in the mask.
fn apply_token_mask(mask: &[u32], row: &mut [f32]) {
    let mut words = mask.iter();
    for logits in row.chunks_mut(32) {
        match words.next().copied().unwrap_or(0) {
            u32::MAX => {}
            0 => logits.fill(f32::NEG_INFINITY),
            word => logits
                .iter_mut()
                .enumerate()
                .filter(|(bit, _)| word >> bit & 1 == 0)
                .for_each(|(_, logit)| {
                    *logit = f32::NEG_INFINITY;
                }),
        }
    }
}

/// Returns a pseudo-random number in [0, 1), with 53 bits, that depends only on the key.
fn uniform_random(rng_key: RngKey) -> f64 {
    let bits = splitmix64(
        splitmix64(splitmix64(rng_key.seed) ^ u64::from(rng_key.choice))
            ^ u64::from(rng_key.position),
    );
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}

/// Scrambles 64 bits. Source: SplitMix64, Steele, Lea and Flood 2014.
pub fn splitmix64(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use izar_common::chat::OutputGrammar;
    use proptest::prelude::*;

    use super::*;
    use crate::sequence::tests::job;

    /// The end token of the samplers here.
    const EOS: TokenId = 7;

    fn new_sampler(delivered: &[TokenId], change: impl Fn(&mut SamplingOptions)) -> Sampler {
        let mut job = job(&[1, 2], delivered, 100);
        job.sampling.temperature = 1.0;
        change(&mut job.sampling);
        Sampler::new(&job, &[EOS], &GrammarMaskService::new(None)).unwrap()
    }
    fn rng_key(position: u32) -> RngKey {
        RngKey {
            seed: 42,
            choice: 0,
            position,
        }
    }
    /// A different row of logits for each position.
    fn row(position: u32) -> Vec<f32> {
        (0..300)
            .map(|token| {
                (splitmix64(u64::from(position) << 32 | token) >> 40) as f32 / (1 << 22) as f32
            })
            .collect()
    }
    fn tokens(sampler: &mut Sampler, from: u32, to: u32) -> Vec<TokenId> {
        (from..to)
            .map(|position| sampler.sample(&row(position)).unwrap().token)
            .collect()
    }

    #[test]
    fn random_numbers_of_neighbouring_positions_are_independent() {
        let mut sum = 0.0;
        let mut product = 0.0;
        const N: u32 = 50_000;
        for i in 0..N {
            let a = uniform_random(rng_key(i));
            let b = uniform_random(rng_key(i + 1));
            sum += a;
            product += (a - 0.5) * (b - 0.5);
        }
        assert!((sum / f64::from(N) - 0.5).abs() < 0.005);
        assert!((product / f64::from(N)).abs() < 0.002);
        let other = |seed, choice| {
            uniform_random(RngKey {
                seed,
                choice,
                position: 3,
            })
        };
        assert!(
            other(1, 0) != other(1, 1) && other(1, 0) != other(2, 0) && other(0, 1) != other(1, 0)
        );
    }

    #[test]
    fn the_generator_never_changes() {
        // The same seed must give the same answer in every version.
        assert_eq!(splitmix64(0), 0xe220_a839_7b1d_cdaf);
        assert_eq!(
            uniform_random(RngKey {
                seed: 7,
                choice: 1,
                position: 5
            })
            .to_bits(),
            4_606_615_143_637_764_205
        );
    }

    #[test]
    fn a_resumed_answer_is_the_same_as_an_uninterrupted_one() {
        let all = |s: &mut SamplingOptions| {
            s.repetition_penalty = 1.3;
            s.frequency_penalty = 0.4;
            s.presence_penalty = 0.2;
            s.top_k = 50;
            s.min_p = 0.05;
            s.top_p = 0.9;
            s.logit_bias = vec![(3, 2.0), (4, -100.0)];
            s.min_tokens = 20;
            s.stop_tokens = vec![9, 10, 11];
            s.bad_words = (0..300).map(|token| vec![token, 299 - token]).collect();
        };
        let whole = tokens(&mut new_sampler(&[], all), 0, 30);
        for cut in [1, 7, 29] {
            assert_eq!(
                tokens(&mut new_sampler(&whole[..cut], all), cut as u32, 30),
                whole[cut..],
                "{cut}"
            );
        }
        assert!(!whole.contains(&4));
    }

    #[test]
    fn choices_and_seeds_give_different_answers() {
        let mut other = job(&[1, 2], &[], 100);
        other.sampling.temperature = 1.0;
        other.choice = 1;
        let other = tokens(
            &mut Sampler::new(&other, &[], &GrammarMaskService::new(None)).unwrap(),
            0,
            20,
        );
        let first = tokens(&mut new_sampler(&[], |_| ()), 0, 20);
        let seeded = tokens(&mut new_sampler(&[], |s| s.seed = 1), 0, 20);
        assert!(first != other && first != seeded && other != seeded);
    }

    #[test]
    fn a_bias_forces_and_bans() {
        let greedy = |bias: &[(TokenId, f32)]| {
            new_sampler(&[], |s| {
                s.temperature = 0.0;
                s.logit_bias = bias.to_vec();
            })
            .sample(&[1.0, 3.0, 2.0])
            .unwrap()
            .token
        };
        assert_eq!(
            [greedy(&[]), greedy(&[(1, -100.0)]), greedy(&[(0, 100.0)])],
            [1, 2, 0]
        );
    }

    #[test]
    fn a_frequent_token_gets_rarer() {
        let mut sampler = new_sampler(&[], |s| {
            s.temperature = 0.0;
            s.frequency_penalty = 1.0;
        });
        let sampled: Vec<TokenId> = (0..6)
            .map(|_| sampler.sample(&[1.5, 3.2, 2.1]).unwrap().token)
            .collect();
        assert_eq!(sampled, [1, 1, 2, 0, 1, 2]);
    }

    #[test]
    fn log_probabilities_come_from_the_unchanged_logits() {
        let mut sampler = new_sampler(&[], |s| {
            s.temperature = 0.0;
            s.top_k = 1;
            s.logprobs = Some(2);
            s.logit_bias = vec![(0, -100.0)];
        });
        let sampled = sampler
            .sample(&[4.0_f32.ln(), 2.0_f32.ln(), 0.0, 0.0])
            .unwrap();
        let logprobs = sampled.logprobs.unwrap();
        assert_eq!(
            (sampled.token, logprobs.top[0].0, logprobs.top[1].0),
            (1, 0, 1)
        );
        assert!(
            (logprobs.logprob - 0.25_f32.ln()).abs() < 1e-6
                && logprobs.top[1].1 == logprobs.logprob
        );
        assert!(
            new_sampler(&[], |_| ())
                .sample(&[0.0])
                .unwrap()
                .logprobs
                .is_none()
        );
    }

    #[test]
    fn a_row_without_a_number_fails_as_retryable() {
        let mut sampler = new_sampler(&[], |_| ());
        assert_eq!(sampler.sample(&[f32::NAN; 3]), None);
        assert!(sampler.failure().unwrap().retryable);
    }

    #[test]
    fn only_allowed_tokens_are_left() {
        let mut row = vec![1.0; 80];
        apply_token_mask(&[u32::MAX, 1 << 5], &mut row);
        let left: Vec<usize> = (0..80).filter(|token| row[*token] == 1.0).collect();
        assert_eq!(left, (0..32).chain([37]).collect::<Vec<_>>());
    }

    #[test]
    fn a_structured_answer_follows_its_grammar_and_ends() {
        let (_dir, grammar_backend) = grammar::tests::golden();
        for regex in ["(red|green|blue){2}", "[0-9]{4}-[0-9]{2}"] {
            let mut job = job(&[1, 2], &[], 100);
            job.sampling.temperature = 1.0;
            job.sampling.grammar = Some(OutputGrammar::Regex(regex.into()));
            let answer = |delivered: &[TokenId]| {
                let mut job = job.clone();
                job.delivered = delivered.to_vec();
                let mut sampler = Sampler::new(&job, &[1], &grammar_backend).unwrap();
                let mut tokens = delivered.to_vec();
                while tokens.last() != Some(&1) {
                    tokens.push(
                        sampler
                            .sample(&row(tokens.len() as u32).repeat(2)[..512])
                            .unwrap()
                            .token,
                    );
                    assert!(tokens.len() < 20, "{regex}: {tokens:?} has no end");
                }
                tokens
            };
            let whole = answer(&[]);
            assert!(whole.len() > 2, "{whole:?}");
            assert_eq!(answer(&whole[..2]), whole);
        }
        let mut job = job(&[1], &[], 9);
        job.sampling.grammar = Some(OutputGrammar::Regex("(".into()));
        let mut sampler = Sampler::new(&job, &[1], &grammar_backend).unwrap();
        assert_eq!(sampler.sample(&row(0)), None);
        assert!(!sampler.failure().unwrap().retryable);
    }

    #[test]
    fn a_complete_structured_answer_ends_before_min_tokens() {
        let (_dir, grammar_backend) = grammar::tests::golden();
        let mut job = job(&[1, 2], &[], 100);
        job.sampling.grammar = Some(OutputGrammar::Regex("a{2}".into()));
        job.sampling.min_tokens = 50;
        let mut sampler = Sampler::new(&job, &[1], &grammar_backend).unwrap();
        let sampled: Vec<TokenId> = (0..3)
            .map(|_| sampler.sample(&[0.0; 512]).unwrap().token)
            .take_while(|token| *token != 1)
            .collect();
        assert!((1..3).contains(&sampled.len()), "{sampled:?}");
    }

    #[test]
    fn contradicting_options_fail_for_good() {
        let mut sampler = new_sampler(&[], |s| {
            s.allowed_tokens = vec![1];
            s.bad_words = vec![vec![1, 1]];
        });
        assert_eq!(sampler.sample(&[0.0; 3]).unwrap().token, 1);
        assert_eq!(sampler.sample(&[0.0; 3]), None);
        let failure = sampler.failure().unwrap();
        assert!(
            !failure.retryable && failure.reason.contains("excludes"),
            "{failure:?}"
        );
    }

    proptest! {
        #[test]
        fn a_draw_repeats_whatever_was_drawn_on_this_thread_before(
            logits in proptest::collection::vec(-50.0_f32..50.0, 1..400),
            temperature in 0.0_f32..2.0, top_k in 0_u32..90, top_p in 0.001_f32..=1.0, min_p in 0.0_f32..0.5,
            repetition in 0.5_f32..2.0, seed: u64,
        ) {
            let change = |s: &mut SamplingOptions| {
                (s.temperature, s.top_k, s.top_p, s.min_p) = (temperature, top_k, top_p, min_p);
                (s.repetition_penalty, s.seed, s.logprobs) = (repetition, seed, Some(3));
            };
            let first = new_sampler(&[5], change).sample(&logits).unwrap();
            let other: Vec<f32> = logits.iter().rev().copied().chain([9.0; 100]).collect();
            new_sampler(&[6], change).sample(&other).unwrap();
            prop_assert_eq!(new_sampler(&[5], change).sample(&logits).unwrap(), first);
        }
    }
}
