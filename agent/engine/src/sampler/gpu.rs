//! Samples from logits that are on a GPU. The host prepares the parameters of each row while the GPU is still computing
//! the step. It reads back only the tokens, and the rows of the sequences that want log-probabilities.

use std::collections::BTreeMap;

use izar_common::chat::TokenId;
use izar_kernels::cpu::pool;
use izar_kernels::cuda::PendingTokens;
use izar_kernels::{GpuSamplingParams, LogitEdit, Logits};

use super::{SampledToken, Sampler, apply_token_mask, cpu_sampler, token_logprobs, uniform_random};

/// Like [`Sampler::sample`], for several samplers, each with its row. The host's part runs in the thread pool.
///
/// If no sampler will look at the logits again, `launch_next_step` gets their tokens before the GPU has them.
pub fn sample_on_gpu(
    logits: &Logits,
    sampler_rows: &mut [(Sampler, usize)],
    launch_next_step: impl FnOnce(PendingTokens),
) -> Vec<Option<SampledToken>> {
    let keeps_logits = sampler_rows
        .iter()
        .any(|(sampler, _)| sampler.may_read_logits());
    let count = sampler_rows.len();
    let vocab_size = logits.vocab_size();
    let mut sampled = vec![None; sampler_rows.len()];
    let mut prepared: Vec<_> = sampler_rows
        .iter_mut()
        .map(|sampler_row| (sampler_row, None))
        .collect();
    pool::for_each(&mut prepared, |_, (sampler_row, params)| {
        let (sampler, row) = &mut **sampler_row;
        *params = sampler.gpu_params(*row, vocab_size)
    });
    let mut all_params = Vec::new();
    let mut awaiting_tokens = Vec::new();
    for ((sampler_row, params), result) in prepared.into_iter().zip(&mut sampled) {
        if let Some(params) = params {
            all_params.push(params);
            awaiting_tokens.push((sampler_row, result));
        }
    }
    let tokens = if all_params.is_empty() {
        Vec::new()
    } else {
        logits.sample_on_gpu(&all_params, |tokens| {
            if !keeps_logits && all_params.len() == count {
                launch_next_step(tokens);
            }
        })
    };

    let mut rows = Vec::new();
    let mut needing_logits = Vec::new();
    for (((sampler, row), result), token) in awaiting_tokens.into_iter().zip(tokens) {
        if (token.is_none() && sampler.may_read_logits()) || sampler.top_logprobs.is_some() {
            rows.push(*row);
            needing_logits.push((sampler, token, result));
        } else {
            *result = sampler.accept_gpu_token(token, &[]);
        }
    }
    let mut host_buffer = Vec::new();
    let rows = logits.rows_at(&rows, &mut host_buffer);
    pool::for_each(&mut needing_logits, |at, (sampler, token, result)| {
        **result = sampler.accept_gpu_token(*token, rows[at])
    });
    sampled
}

impl Sampler {
    /// Log-probabilities need the logits. With banned tokens, so does the reason for a failure.
    fn may_read_logits(&self) -> bool {
        self.top_logprobs.is_some() || self.banned_tokens.is_some()
    }

    /// Prepares the parameters for the next token, from this row of logits. Returns `None` like [`Sampler::sample`].
    fn gpu_params(&mut self, row: usize, vocab_size: usize) -> Option<GpuSamplingParams> {
        let grammar_mask = self.wait_for_grammar_mask()?;
        let grammar_mask = grammar_mask.as_ref().map(|mask| mask.words());
        let params = self.params;
        Some(GpuSamplingParams {
            row,
            temperature: if params.temperature < cpu_sampler::GREEDY_TEMPERATURE_THRESHOLD {
                0.0
            } else {
                params.temperature
            },
            top_k: params.top_k,
            min_p: params.min_p,
            top_p: params.top_p,
            uniform: uniform_random(self.rng_key) as f32,
            mask: self.allowed_token_mask(grammar_mask, vocab_size),
            edits: self.logit_edits(),
        })
    }

    /// Records the token that the GPU has sampled. `logits` are read only for log-probabilities, or to explain a
    /// failure.
    fn accept_gpu_token(&mut self, token: Option<TokenId>, logits: &[f32]) -> Option<SampledToken> {
        let Some(token) = token else {
            self.failure = Some(self.diagnose_failure(logits));
            return None;
        };
        let logprobs = self
            .top_logprobs
            .and_then(|count| token_logprobs(logits, token, count));
        self.record_token(token);
        Some(SampledToken { token, logprobs })
    }

    /// A bit for each token that the grammar and the request allow.
    fn allowed_token_mask(
        &self,
        grammar_mask: Option<&[u32]>,
        vocab_size: usize,
    ) -> Option<Vec<u32>> {
        let Some(banned_tokens) = &self.banned_tokens else {
            return grammar_mask.map(<[u32]>::to_vec);
        };
        let mut row = vec![0.0; vocab_size];
        grammar_mask
            .into_iter()
            .for_each(|mask| apply_token_mask(mask, &mut row));
        banned_tokens.apply(self.rng_key.position, &mut row);
        let word = |logits: &[f32]| {
            let bits = logits.iter().enumerate();
            bits.fold(0, |word, (bit, logit)| {
                word | u32::from(*logit == 0.0) << bit
            })
        };
        Some(row.chunks(32).map(word).collect())
    }

    fn logit_edits(&self) -> Vec<LogitEdit> {
        let mut edits = BTreeMap::new();
        let neutral_edit = |token| LogitEdit {
            token,
            bias: 0.0,
            repetition_penalty: 1.0,
            penalty: 0.0,
        };
        for penalty in self
            .penalties
            .iter()
            .flat_map(|penalties| penalties.per_token())
        {
            edits.insert(
                penalty.token,
                LogitEdit {
                    repetition_penalty: penalty.repetition,
                    penalty: penalty.subtracted,
                    ..neutral_edit(penalty.token)
                },
            );
        }
        for (token, bias) in &self.logit_bias {
            edits.entry(*token).or_insert(neutral_edit(*token)).bias += bias;
        }
        edits.into_values().collect()
    }
}

#[cfg(all(test, feature = "wgpu-tests"))]
mod tests {
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use izar_common::chat::SamplingOptions;
    use izar_common::wire::agent::ComputeDevice;
    use izar_kernels::cpu::isa::Isa;
    use izar_kernels::cuda::check::seeded_values;
    use izar_kernels::{BackendPreference, DeviceOps, gpu_counters};

    use super::*;
    use crate::sampler::GrammarMaskService;
    use crate::sequence::tests::job;

    const VOCABULARY: usize = 1237;

    /// Opens the GPU for one test at a time.
    fn gpu() -> (MutexGuard<'static, ()>, DeviceOps) {
        static GPU: Mutex<()> = Mutex::new(());
        let alone = GPU.lock().unwrap_or_else(PoisonError::into_inner);
        let device =
            std::env::var("IZAR_DEVICE").map_or(ComputeDevice::Wgpu, |word| word.parse().unwrap());
        let ops =
            DeviceOps::open(device, BackendPreference::Kernels(Isa::Portable), false).unwrap();
        (alone, ops)
    }

    /// Draws 20 tokens on the host and on the GPU, where each draw has company.
    fn check(logits: &[f32], change: impl Fn(&mut SamplingOptions)) {
        let (_alone, ops) = gpu();
        let mut job = job(&[1, 2, 900], &[], 100);
        job.sampling.temperature = 0.8;
        change(&mut job.sampling);
        let [mut host, mut own] =
            [(); 2].map(|()| Sampler::new(&job, &[7], &GrammarMaskService::new(None)).unwrap());
        let both = ops.tensor(
            [&seeded_values(VOCABULARY, 9), logits].concat(),
            [2, VOCABULARY],
        );
        for _ in 0..20 {
            let orders = [
                GpuSamplingParams::default(),
                own.gpu_params(1, VOCABULARY).unwrap(),
            ];
            let token = ops.gpu().unwrap().sample(both.clone(), &orders)[1];
            assert_eq!(
                own.accept_gpu_token(token, logits),
                host.sample(logits),
                "{:?}",
                job.sampling
            );
            assert_eq!(own.failure(), host.failure());
        }
    }

    #[test]
    fn a_gpu_draws_the_tokens_that_the_host_draws() {
        let smooth: Vec<_> = seeded_values(VOCABULARY, 1)
            .iter()
            .map(|x| 6.0 * x)
            .collect();
        let tied: Vec<_> = smooth.iter().map(|x| x.round()).collect();
        for logits in [&smooth, &tied] {
            check(logits, |_| {});
            check(logits, |sampling| sampling.temperature = 0.0);
            check(logits, |sampling| sampling.top_k = 5);
            check(logits, |sampling| sampling.top_k = 5000);
            check(logits, |sampling| sampling.top_p = 0.3);
            check(logits, |sampling| sampling.top_p = 1e-9);
            check(logits, |sampling| {
                sampling.top_k = 200;
                sampling.min_p = 0.2;
                sampling.top_p = 0.9;
            });
            check(logits, |sampling| {
                sampling.temperature = 0.0;
                sampling.logprobs = Some(3);
                sampling.logit_bias = vec![(3, 20.0), (900, 9.0), (5000, 50.0)];
                sampling.repetition_penalty = 1.3;
                sampling.frequency_penalty = 1.5;
                sampling.presence_penalty = 0.5;
            });
            check(logits, |sampling| {
                sampling.allowed_tokens = vec![7, 40, 41, 1236];
                sampling.min_tokens = 10;
                sampling.bad_words = vec![vec![40, 41]];
            });
        }
    }

    #[test]
    fn only_the_rows_of_those_who_want_log_probabilities_are_copied() {
        const ROWS: usize = 128;
        let (_alone, ops) = gpu();
        let numbers = seeded_values(ROWS * VOCABULARY, 3);
        let logits =
            Logits::from_tensor(&ops, ops.tensor(numbers.clone(), [ROWS, VOCABULARY]), ROWS);
        for wanting in [vec![], vec![77], (5..ROWS).step_by(7).collect()] {
            let sampler = |row: usize| {
                let mut job = job(&[1], &[], 100);
                job.sampling.logprobs = wanting.contains(&row).then_some(2);
                Sampler::new(&job, &[], &GrammarMaskService::new(None)).unwrap()
            };
            let mut sampler_rows: Vec<_> = (0..ROWS).map(|row| (sampler(row), row)).collect();
            let before = gpu_counters::total();
            let sampled = sample_on_gpu(&logits, &mut sampler_rows, drop);
            let returned = (gpu_counters::total() - before).returned_bytes as usize;
            assert_eq!(returned, 4 * (ROWS + wanting.len() * VOCABULARY));

            let on_host = |(row, logits)| sampler(row).sample(logits);
            let expected = numbers.chunks(VOCABULARY).enumerate().map(on_host);
            assert_eq!(sampled, expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_gpu_never_draws_what_is_no_number_and_says_why_it_has_no_token() {
        let mut logits = vec![f32::NAN; VOCABULARY];
        check(&logits, |_| {});
        logits[17] = -3.0;
        logits[18] = f32::NEG_INFINITY;
        logits[1200] = -2.5;
        check(&logits, |_| {});
        check(&logits, |sampling| sampling.allowed_tokens = vec![18]);
        logits[600] = f32::INFINITY;
        check(&logits, |_| {});
    }
}
