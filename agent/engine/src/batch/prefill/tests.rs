//! Drives the batch scheduler with the modelled times of a CPU, and checks that prefill is shared and kept.

use izar_common::chat::{JobEvent, TokenId};
use izar_common::wire::work::JobStage;

use crate::batch::BatchScheduler;
use crate::sampler::{GrammarMaskService, SampledToken};
use crate::sequence::SequenceLimits;
use crate::sequence::tests::job;
use crate::step::ScheduledStep;

/// What a step costs, in seconds: once, for each token, and for each position that a token attends to.
#[derive(Debug, Clone, Copy)]
struct StepCosts {
    fixed: f64,
    token: f64,
    pair: f64,
}

/// About SmolLM2-135M on one core.
const SMALL_MODEL: StepCosts = StepCosts {
    fixed: 0.016,
    token: 0.004,
    pair: 1.2e-6,
};

/// A model whose tokens cost fifty times as much after 6,000 others.
const ATTENTION_BOUND_MODEL: StepCosts = StepCosts {
    fixed: 5e-4,
    token: 5e-5,
    pair: 4e-7,
};

/// A batch scheduler on a CPU. Jobs are numbered from 0, like their sequences.
struct Worker {
    scheduler: BatchScheduler,
    costs: StepCosts,
    job_count: u64,
    /// The jobs that have ended, in that order.
    done: Vec<u64>,
    /// The duration of each step.
    step_seconds: Vec<f64>,
}

impl Worker {
    fn new(costs: StepCosts) -> Self {
        Self::with_capacity(costs, 32, 4096)
    }

    fn with_capacity(costs: StepCosts, max_batch: usize, blocks: usize) -> Self {
        let limits = SequenceLimits {
            max_context: 20_000,
            vocab_size: 100_000,
            eos_tokens: vec![2],
        };
        let grammar_backend = GrammarMaskService::new(None);
        Self {
            scheduler: BatchScheduler::new(limits, max_batch, blocks, grammar_backend),
            costs,
            job_count: 0,
            done: Vec::new(),
            step_seconds: Vec::new(),
        }
    }

    fn with_checkpoints() -> Self {
        let mut worker = Self::new(SMALL_MODEL);
        worker.scheduler = worker.scheduler.with_checkpoints(Some(4));
        worker
    }

    fn submit(&mut self, prompt: &[TokenId], delivered: &[TokenId], max_tokens: u32) -> u64 {
        let job_id = self.job_count;
        self.job_count += 1;
        let final_event = self
            .scheduler
            .submit(job_id, job(prompt, delivered, max_tokens));
        assert_eq!(final_event, None);
        job_id
    }

    /// Submits a prompt that shares nothing with the others.
    fn ask(&mut self, prompt_tokens: usize, max_tokens: u32) -> u64 {
        let prompt = vec![10 + self.job_count as TokenId; prompt_tokens];
        self.submit(&prompt, &[], max_tokens)
    }

    /// Like `ask`, for an answer that another worker has begun, and that lacks one token.
    fn resume(&mut self, prompt_tokens: usize) -> u64 {
        let prompt = vec![10 + self.job_count as TokenId; prompt_tokens];
        self.submit(&prompt, &[9], 2)
    }

    /// Starts an answer that outlasts the test. With `is_calibrated`, the worker also measures some short prompts.
    fn start_reader(&mut self, is_calibrated: bool) {
        self.ask(8, u32::MAX);
        self.step();
        if is_calibrated {
            self.run_steps(19);
            for _ in 0..10 {
                let job_id = self.ask(200, 1);
                self.run_until_done(job_id);
            }
        }
        self.step_seconds.clear();
    }

    fn run_until_done(&mut self, job_id: u64) {
        while !self.done.contains(&job_id) {
            self.step();
        }
    }

    /// Like `run_until_done`, but asks a short question before each step that has fewer than `jobs` jobs.
    fn run_beside_questions(&mut self, job_id: u64, jobs: u32, answer_tokens: u32) {
        while !self.done.contains(&job_id) {
            if self.scheduler.load().jobs() < jobs {
                self.ask(20, answer_tokens);
            }
            self.step();
        }
    }

    /// The jobs that are reported as waiting, and so would move to another worker.
    fn movable_jobs(&self) -> Vec<u64> {
        let progress = self.scheduler.job_progress().into_iter();
        let waiting = progress.filter(|job| job.stage == JobStage::Waiting);
        waiting.map(|job| job.job_id).collect()
    }

    fn run_steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step();
        }
    }

    /// Computes a step, and returns its chunks as (job, start, tokens).
    fn step(&mut self) -> Vec<(u64, usize, usize)> {
        let step = self.scheduler.schedule().expect("a job runs");
        self.finish(&step);
        step.batch
            .chunks
            .iter()
            .map(|chunk| (chunk.state.sequence, chunk.start, chunk.token_count))
            .collect()
    }

    fn finish(&mut self, step: &ScheduledStep) {
        let mut seconds = self.costs.fixed;
        for chunk in &step.batch.chunks {
            let pairs = chunk.token_count * (2 * chunk.start + chunk.token_count + 1) / 2;
            seconds += self.costs.token * chunk.token_count as f64 + self.costs.pair * pairs as f64;
        }
        self.step_seconds.push(seconds);
        assert!(self.step_seconds.len() < 10_000, "a job starves");

        let token = SampledToken {
            token: 9,
            logprobs: None,
        };
        let sampled = step
            .sampling_ids
            .iter()
            .map(|id| (*id, Ok(token.clone())))
            .collect();
        for (job_id, event) in self.scheduler.finish_step(Vec::new(), sampled, seconds) {
            if matches!(event, JobEvent::Done { .. }) {
                self.done.push(job_id);
            }
        }
    }

    /// Cancels a job while the next step runs.
    fn cancel_during_step(&mut self, job_id: u64) {
        let step = self.scheduler.schedule().expect("a job runs");
        self.scheduler.cancel(job_id);
        self.finish(&step);
    }
}

#[test]
fn a_short_question_joins_the_next_step_and_leaves_the_rest_to_a_long_prompt() {
    let mut worker = Worker::new(SMALL_MODEL);
    let long = worker.ask(4000, 1);
    worker.step();
    let short = worker.ask(20, 1);
    assert_eq!(worker.step(), [(long, 512, 492), (short, 0, 20)]);
    assert_eq!(worker.done, [short]);
}

#[test]
fn the_oldest_prompt_and_the_shortest_get_half_a_step_each() {
    let mut worker = Worker::new(SMALL_MODEL);
    let [oldest, _, shortest] = [4000, 600, 300].map(|tokens| worker.ask(tokens, 1));
    assert_eq!(worker.step(), [(oldest, 0, 256), (shortest, 0, 256)]);
}

#[test]
fn beside_short_questions_a_long_prompt_takes_at_most_two_and_a_half_times_as_long() {
    let mut idle = Worker::new(SMALL_MODEL);
    let long = idle.ask(8000, 1);
    idle.run_until_done(long);
    let alone: f64 = idle.step_seconds.iter().sum();

    for is_calibrated in [false, true] {
        for (questions, answer_tokens) in [(8, 1), (4, 16), (8, 64)] {
            let mut worker = Worker::new(SMALL_MODEL);
            worker.start_reader(is_calibrated);
            let long = worker.ask(8000, 1);
            worker.run_beside_questions(long, 2 + questions, answer_tokens);
            let seconds: f64 = worker.step_seconds.iter().sum();
            assert!(
                seconds <= 2.5 * alone,
                "{seconds} s against {alone} s, beside {questions} answers of {answer_tokens} tokens"
            );
            assert!(worker.done.contains(&(long + 1)), "a question starves");
        }
    }
}

#[test]
fn pauses_stay_short_beside_a_new_turn_of_a_long_conversation() {
    for is_calibrated in [false, true] {
        let mut worker = Worker::new(ATTENTION_BOUND_MODEL);
        let history = worker.submit(&[5; 6000], &[], 1);
        worker.run_until_done(history);
        worker.start_reader(is_calibrated);

        let turn = worker.submit(&[5; 6600], &[], 1);
        worker.run_until_done(turn);
        let longest_pause = worker.step_seconds.iter().copied().fold(0.0, f64::max);
        assert!(longest_pause <= 0.06, "{longest_pause} s");
    }
}

#[test]
fn a_short_question_overtakes_a_prompt_that_waits_for_blocks_or_for_a_prefix() {
    for (blocks, second_token) in [(300, 6), (4096, 5)] {
        let mut worker = Worker::with_capacity(SMALL_MODEL, 32, blocks);
        let first = worker.submit(&[5; 4000], &[], 1);
        worker.submit(&[second_token; 4000], &[], 1);
        let short = worker.ask(20, 1);
        assert_eq!(worker.step(), [(first, 0, 492), (short, 0, 20)]);
        assert_eq!(worker.scheduler.load().waiting, 1);
    }
}

#[test]
fn questions_about_a_document_that_is_being_read_never_move() {
    // With 4,077 tokens, the last step of the first prompt reads only one token.
    for document_tokens in [100, 1000, 4077, 4096] {
        for mut worker in [Worker::new(SMALL_MODEL), Worker::with_checkpoints()] {
            for question in 10..16 {
                let prompt = [vec![5; document_tokens], vec![question; 20]].concat();
                worker.submit(&prompt, &[], 2);
            }
            while worker.done.len() < 6 {
                assert_eq!(worker.movable_jobs(), [0; 0], "{document_tokens}");
                let step = worker.scheduler.schedule().unwrap();
                assert_eq!(worker.movable_jobs(), [0; 0], "{document_tokens}");
                worker.finish(&step);
            }
        }
    }
}

#[test]
fn a_job_that_arrives_during_a_step_moves_only_if_the_next_has_no_room() {
    for (max_batch, blocks, is_movable) in [(32, 4096, false), (1, 4096, true), (32, 260, true)] {
        let mut worker = Worker::with_capacity(SMALL_MODEL, max_batch, blocks);
        worker.ask(4000, 1);
        let step = worker.scheduler.schedule().unwrap();
        let late = worker.ask(2000, 1);
        worker.finish(&step);
        assert_eq!(worker.movable_jobs(), [0; 0]);
        worker.step();
        assert_eq!(worker.movable_jobs().contains(&late), is_movable);
    }
}

#[test]
fn a_job_behind_a_full_batch_moves_although_steps_are_scheduled_ahead() {
    let mut worker = Worker::with_capacity(SMALL_MODEL, 1, 4096);
    worker.start_reader(false);
    worker.scheduler.schedule().unwrap();
    let late = worker.ask(20, 1);
    worker.scheduler.schedule_ahead().unwrap();
    assert_eq!(worker.movable_jobs(), [late]);
}

#[test]
fn short_questions_do_not_keep_a_long_prompt_out_of_the_cache() {
    let mut worker = Worker::with_capacity(ATTENTION_BOUND_MODEL, 32, 260);
    worker.ask(4000, 1);
    let second = worker.ask(4000, 1);
    worker.run_beside_questions(second, 12, 40);
}

#[test]
fn resumed_answers_are_admitted_before_prompts_that_wait() {
    let mut worker = Worker::with_capacity(SMALL_MODEL, 1, 4096);
    let prompts = [worker.ask(20, 1), worker.ask(20, 1)];
    let resumed = [worker.resume(20), worker.resume(20)];
    worker.run_steps(4);
    assert_eq!(worker.done, [resumed, prompts].concat());
}

#[test]
fn a_resumed_answer_takes_the_whole_step_and_a_long_one_lets_only_short_prompts_pass() {
    for (resumed_tokens, short_share) in [(600, 0), (8000, 20)] {
        let mut worker = Worker::new(SMALL_MODEL);
        worker.ask(4000, 1);
        worker.step();
        worker.ask(20, 1);
        let resumed = worker.resume(resumed_tokens);
        assert_eq!(worker.step()[0], (resumed, 0, 512 - short_share));
    }
}

#[test]
fn a_model_with_state_continues_an_interrupted_prompt_from_its_rolling_checkpoint() {
    let prompt = vec![5; 16_000];
    // Steps have 512 tokens. After 15 of them, the job is cancelled in the step that saves the next checkpoint.
    for (steps, kept_tokens) in [(6, 0), (8, 4096), (15, 4096), (16, 8192), (30, 12_288)] {
        let mut worker = Worker::with_checkpoints();
        let interrupted = worker.submit(&prompt, &[], 1);
        worker.run_steps(steps);
        worker.cancel_during_step(interrupted);

        let retry = worker.submit(&prompt, &[], 1);
        assert_eq!(worker.step(), [(retry, kept_tokens, 512)], "{steps} steps");
    }
}

#[test]
fn a_prompt_keeps_only_its_newest_rolling_checkpoint() {
    let prompt = vec![5; 16_000];
    for (steps, shared_tokens) in [(16, 8000), (32, 15_000)] {
        let mut worker = Worker::with_checkpoints();
        let first = worker.submit(&prompt, &[], 1);
        worker.run_steps(steps);
        worker.scheduler.cancel(first);

        let second = worker.submit(&prompt[..shared_tokens], &[], 1);
        assert_eq!(worker.step(), [(second, 0, 512)], "{steps} steps");
    }
}

#[test]
fn the_checkpoints_of_short_questions_do_not_evict_a_rolling_one() {
    let prompt = vec![5; 16_000];
    let mut worker = Worker::with_checkpoints();
    let interrupted = worker.submit(&prompt, &[], 1);
    for _ in 0..15 {
        worker.ask(20, 1);
        worker.step();
    }
    worker.cancel_during_step(interrupted);

    let retry = worker.submit(&prompt, &[], 1);
    assert_eq!(worker.step(), [(retry, 4096, 512)]);
}

#[test]
fn the_model_knows_from_the_first_chunk_that_a_rolling_checkpoint_needs_its_rows() {
    let mut worker = Worker::with_checkpoints();
    worker.ask(16_000, 1);
    let step = worker.scheduler.schedule().unwrap();
    assert_eq!(step.batch.chunks[0].state.needed_from, 4096);
}
