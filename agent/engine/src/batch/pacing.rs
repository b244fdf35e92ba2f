//! Drives the batch scheduler with the modelled times of a GPU, and measures what users would see.

use izar_common::chat::{JobEvent, TokenId};
use izar_models::adapter::LoadedLora;
use izar_sizing::{MAX_GPU_PREFILL_TOKENS, MAX_GPU_QUERY_KEY_PAIRS};

use super::{BatchScheduler, GrammarMaskService, SequenceLimits, TokenBudgetPolicy};
use crate::sampler::{SampledToken, splitmix64};
use crate::sequence::tests::job;

const PROMPT: usize = 4096;
const PAUSE: f64 = 0.25;

/// The durations of steps, in seconds.
#[derive(Debug, Clone, Copy)]
struct Gpu {
    decode: f64,
    /// For each prompt token, and for each token that it attends to.
    token: f64,
    pair: f64,
    /// For a step with a prompt. If it overlaps, the GPU computes meanwhile.
    fixed: f64,
    overlaps: bool,
    /// Each step is longer or shorter by up to this share.
    noise: f64,
    /// One in this many steps is stalled for a second.
    stalls: u64,
}

const TYPICAL_SIMULATED_GPU: Gpu = Gpu {
    decode: 0.025,
    token: 3e-4,
    pair: 0.0,
    fixed: 0.0,
    overlaps: false,
    noise: 0.0,
    stalls: u64::MAX,
};

/// A batch scheduler on a GPU.
struct Worker {
    gpu: Gpu,
    batcher: BatchScheduler,
    jobs: u64,
    random: u64,
}

/// The steps of a prompt, without their stalls.
#[derive(Debug, Default)]
struct PacingTestPrefillTimes {
    seconds: f64,
    longest_step: f64,
    chunks: Vec<usize>,
}

impl Worker {
    fn new(gpu: Gpu, max_context: usize) -> Self {
        let limits = SequenceLimits {
            max_context,
            vocab_size: 100,
            eos_tokens: vec![2],
        };
        let scheduler =
            BatchScheduler::new(limits, 32, max_context / 4, GrammarMaskService::new(None));
        Self {
            gpu,
            batcher: scheduler.with_budget_policy(TokenBudgetPolicy::gpu()),
            jobs: 0,
            random: gpu.fixed.to_bits(),
        }
    }

    /// Starts an answer that never ends, after a prompt of this length.
    fn answering(gpu: Gpu, context: usize, prompt: usize) -> Self {
        let mut worker = Self::new(gpu, context);
        worker.submit(prompt, u32::MAX);
        for _ in 0..10 {
            worker.step(&mut PacingTestPrefillTimes::default());
        }
        worker
    }

    /// Submits a prompt that shares nothing with the others.
    fn submit(&mut self, tokens: usize, max_tokens: u32) {
        self.jobs += 1;
        let prompt = vec![10 + self.jobs as TokenId; tokens];
        let ended = self
            .batcher
            .submit(self.jobs, job(&prompt, &[], max_tokens));
        assert_eq!(ended, None);
    }

    /// Computes a prompt, up to its first token.
    fn prompt(&mut self, tokens: usize) -> PacingTestPrefillTimes {
        self.submit(tokens, 1);
        let mut timed = PacingTestPrefillTimes::default();
        while !self.step(&mut timed) {}
        timed
    }

    /// Returns whether a job has ended.
    fn step(&mut self, timed: &mut PacingTestPrefillTimes) -> bool {
        let step = self.batcher.schedule().expect("a job runs");
        let gpu = self.gpu;
        let mut tokens = 0;
        let mut pairs = 0;
        for chunk in step
            .batch
            .chunks
            .iter()
            .filter(|chunk| chunk.token_count > 1)
        {
            tokens += chunk.token_count;
            pairs += chunk.token_count * (chunk.start + chunk.token_count / 2);
        }
        let computing = gpu.decode + gpu.token * tokens as f64 + gpu.pair * pairs as f64;
        let exact = match tokens {
            0 => computing,
            _ if gpu.overlaps => computing.max(gpu.fixed),
            _ => computing + gpu.fixed,
        };
        self.random = splitmix64(self.random);
        let error = (self.random >> 32) as f64 / f64::from(u32::MAX) * 2.0 - 1.0;
        let seconds = exact * (1.0 + gpu.noise * error);
        let stall = f64::from(self.random.is_multiple_of(gpu.stalls));
        timed.seconds += seconds;
        timed.longest_step = timed.longest_step.max(seconds);
        timed.chunks.push(tokens);

        let sampled = SampledToken {
            token: 9,
            logprobs: None,
        };
        let sampled = step
            .sampling_ids
            .iter()
            .map(|id| (*id, Ok(sampled.clone())));
        let events = self
            .batcher
            .finish_step(Vec::new(), sampled.collect(), seconds + stall);
        let is_done = |(_, event): &(u64, JobEvent)| matches!(event, JobEvent::Done { .. });
        events.iter().any(is_done)
    }
}

/// The time of a prompt on an idle worker, without noise and stalls.
fn alone(gpu: Gpu, tokens: usize) -> f64 {
    let quiet = Gpu {
        noise: 0.0,
        stalls: u64::MAX,
        ..gpu
    };
    Worker::new(quiet, 2 * tokens).prompt(tokens).seconds
}

/// The GPU with each of these fixed costs in milliseconds, added and overlapping.
fn with_fixed_costs(gpu: Gpu, costs: impl Iterator<Item = u32>) -> impl Iterator<Item = Gpu> {
    costs.flat_map(move |cost| {
        [false, true].map(|overlaps| Gpu {
            fixed: f64::from(cost) / 1000.0,
            overlaps,
            ..gpu
        })
    })
}

/// Checks the first prompt after a start, and later ones after a short one.
fn check_beside_an_answer(gpu: Gpu, first_prompt: usize) {
    let most_seconds = 2.0 * alone(gpu, PROMPT);
    let mut worker = Worker::answering(gpu, 2 * PROMPT, first_prompt);
    for number in 0..3 {
        let timed = worker.prompt(PROMPT);
        assert!(
            timed.seconds <= most_seconds && timed.longest_step <= PAUSE,
            "prompt {number} after {first_prompt} tokens, {gpu:?}: {timed:?} against {most_seconds}"
        );
        worker.prompt(20);
    }
}

#[test]
fn beside_an_answer_a_prompt_takes_at_most_twice_its_time_and_pauses_are_short() {
    for gpu in with_fixed_costs(TYPICAL_SIMULATED_GPU, 0..=100) {
        check_beside_an_answer(gpu, 8);
        check_beside_an_answer(gpu, 3000);
    }
}

#[test]
fn noise_and_stalls_do_not_disturb_the_pace() {
    let rough = Gpu {
        noise: 0.03,
        stalls: 20,
        ..TYPICAL_SIMULATED_GPU
    };
    for gpu in with_fixed_costs(rough, 0..=100) {
        check_beside_an_answer(gpu, 200);
    }
}

#[test]
fn a_larger_model_gets_smaller_chunks() {
    let large = Gpu {
        decode: 0.04,
        token: 1e-3,
        noise: 0.03,
        ..TYPICAL_SIMULATED_GPU
    };
    for gpu in with_fixed_costs(large, (0..=60).step_by(10)) {
        check_beside_an_answer(gpu, 200);
    }
}

#[test]
fn chunks_shrink_as_the_context_grows_and_recover_with_the_next_prompt() {
    const LONG: usize = 65_536;
    let attending = Gpu {
        pair: 2e-8,
        noise: 0.03,
        ..TYPICAL_SIMULATED_GPU
    };
    for gpu in with_fixed_costs(attending, [0, 50].into_iter()) {
        let mut worker = Worker::answering(gpu, 2 * LONG, 200);
        for tokens in [LONG, PROMPT] {
            let timed = worker.prompt(tokens);
            assert!(
                timed.seconds <= 2.0 * alone(gpu, tokens) && timed.longest_step <= PAUSE,
                "{tokens} tokens, {gpu:?}: {timed:?}"
            );
        }
    }
}

#[test]
fn a_prompt_does_not_starve_if_no_step_is_as_short_as_a_pause() {
    for decode in [0.1, 0.15, 0.2, 0.5] {
        let gpu = Gpu {
            decode,
            fixed: 0.1,
            ..TYPICAL_SIMULATED_GPU
        };
        let mut worker = Worker::answering(gpu, 2 * PROMPT, 200);
        worker.prompt(PROMPT);
        worker.prompt(20);
        let timed = worker.prompt(PROMPT);
        assert!(timed.chunks.len() <= PROMPT / 200, "{gpu:?}: {timed:?}");
    }
}

#[test]
fn a_gpu_that_slows_down_is_measured_again() {
    let mut worker = Worker::answering(TYPICAL_SIMULATED_GPU, 2 * PROMPT, 200);
    worker.prompt(PROMPT);
    worker.gpu.token *= 2.0;
    worker.prompt(PROMPT);
    let timed = worker.prompt(PROMPT);
    assert!(timed.longest_step <= PAUSE, "{timed:?}");
}

#[test]
fn chunks_are_largest_alone_or_with_a_small_model() {
    let chunks = Worker::new(TYPICAL_SIMULATED_GPU, 2 * PROMPT)
        .prompt(PROMPT)
        .chunks;
    assert_eq!(chunks, [MAX_GPU_PREFILL_TOKENS; 2]);

    let small = Gpu {
        token: 4e-5,
        ..TYPICAL_SIMULATED_GPU
    };
    let mut worker = Worker::answering(small, 2 * PROMPT, 200);
    worker.prompt(PROMPT);
    let chunks = worker.prompt(PROMPT).chunks;
    assert_eq!(
        chunks[0],
        MAX_GPU_PREFILL_TOKENS - 1,
        "the answer has a row"
    );
}

#[test]
fn a_step_with_an_adapter_has_half_the_rows_whoever_uses_it() {
    let small = Gpu {
        token: 4e-5,
        ..TYPICAL_SIMULATED_GPU
    };
    let adapted = |prompt, max_tokens| {
        let mut worker = Worker::new(small, 2 * PROMPT);
        let job = job(&vec![10; prompt], &[], max_tokens);
        let ended = worker
            .batcher
            .submit_with_adapter(0, job, Some(LoadedLora::from_shards([])));
        assert_eq!(ended, None);
        worker
    };

    let mut worker = adapted(PROMPT, 1);
    let mut timed = PacingTestPrefillTimes::default();
    while !worker.step(&mut timed) {}
    assert_eq!(timed.chunks, [MAX_GPU_PREFILL_TOKENS / 2; 4]);
    assert_eq!(worker.prompt(PROMPT).chunks, [MAX_GPU_PREFILL_TOKENS; 2]);

    let mut worker = adapted(200, u32::MAX);
    worker.prompt(PROMPT);
    let chunks = worker.prompt(PROMPT).chunks;
    assert_eq!(
        chunks[0],
        MAX_GPU_PREFILL_TOKENS / 2 - 1,
        "the answer has a row"
    );
}

#[test]
fn chunks_at_the_end_of_a_very_long_prompt_keep_to_the_memory_for_steps() {
    let tokens = 2 * MAX_GPU_QUERY_KEY_PAIRS / MAX_GPU_PREFILL_TOKENS;
    let quick = Gpu {
        token: 1e-5,
        ..TYPICAL_SIMULATED_GPU
    };
    let mut end = 0;
    for chunk in Worker::new(quick, tokens + 16).prompt(tokens).chunks {
        end += chunk;
        assert!(
            chunk * end <= MAX_GPU_QUERY_KEY_PAIRS,
            "{chunk} tokens up to {end}"
        );
        assert!(
            chunk >= MAX_GPU_PREFILL_TOKENS / 2 || end == tokens,
            "{chunk} at {end}"
        );
    }
}
