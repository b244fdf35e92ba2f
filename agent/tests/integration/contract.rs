//! The numerics contract: the result of a sequence depends only on its own tokens. It is the same
//! to the last bit in any batch, in any class, however its prompt was split, after a shared prefix,
//! after preemption, and when an answer resumes from its delivered tokens. The same holds for the
//! log-probabilities of prompts.
//!
//! The tests are random, with the seed in each message. They run for every decoder in
//! `tests/golden` and every instruction set of this processor.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use izar_common::chat::{
    JobEvent, JobTask, PriorityClass, SamplingOptions, TokenId, TokenLogprobs, WorkerJob,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_engine::executor::ModelExecutor;
use izar_engine::sampler::GrammarMaskService;
use izar_engine::{EngineLifecycle, InferenceEngine, JobEventList, LanguageModelEngine};
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_kernels::{BLOCK_TOKENS, PackedWeightFormat};
use izar_models::{CausalLm, ForwardBatch, LogitsSelection, ModelOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// How long to wait for the engine's next outcome.
const LIMIT: Duration = Duration::from_secs(180);

/// The smallest vocabulary of the checkpoints.
const VOCABULARY: TokenId = 461;

fn folders() -> Vec<PathBuf> {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden"));
    let entries = std::fs::read_dir(root)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut folders: Vec<PathBuf> = entries
        .filter(|folder| folder.join("golden.json").exists())
        .collect();
    folders.sort();
    assert_eq!(folders.len(), 19);
    folders
}

fn kernels() -> impl Iterator<Item = Isa> {
    Isa::ALL.into_iter().filter(|isa| isa.is_available())
}

fn options(isa: Isa, weight_format: PackedWeightFormat) -> ModelOptions {
    ModelOptions {
        weight_format,
        kernel_choice: izar_kernels::BackendPreference::Kernels(isa),
        kv_cache_bytes: 16 << 20,
        ..ModelOptions::default()
    }
}

fn build(folder: &Path, options: &ModelOptions) -> izar_models::LoadedModel {
    let source = WeightSource::open(folder).unwrap();
    izar_models::build(&source.config().unwrap(), &source, options).unwrap()
}

fn tokens(rng: &mut StdRng, count: usize) -> Vec<TokenId> {
    (0..count)
        .map(|_| rng.random_range(3..VOCABULARY))
        .collect()
}

fn bits(rows: impl Iterator<Item = impl AsRef<[f32]>>) -> Vec<Vec<u32>> {
    rows.map(|row| row.as_ref().iter().map(|x| x.to_bits()).collect())
        .collect()
}

/// The logits of every position, computed alone in a single step.
fn alone(model: &mut dyn CausalLm, tokens: &[TokenId]) -> Vec<Vec<u32>> {
    let blocks: Vec<u32> = (0..tokens.len().div_ceil(BLOCK_TOKENS) as u32).collect();
    let mut batch = ForwardBatch {
        blocks_to_clear: blocks.clone(),
        ..ForwardBatch::default()
    };
    batch.push(0, tokens, LogitsSelection::All, &blocks);
    bits(model.forward(&batch).rows())
}

#[test]
fn logits_are_identical_in_any_batch_and_any_split() {
    for folder in folders() {
        for format in [
            PackedWeightFormat::Int4,
            PackedWeightFormat::Int8,
            PackedWeightFormat::F16,
        ] {
            let mut expected: Option<Vec<Vec<Vec<u32>>>> = None;
            for isa in kernels() {
                let mut model = build(&folder, &options(isa, format)).model;
                for seed in 0..2 {
                    let name = format!("{} {format:?} {isa:?} seed {seed}", folder.display());
                    check_logits(&name, model.as_mut(), seed, &mut expected);
                }
            }
        }
    }
}

/// Computes three sequences alone, then in one batch with random splits, and once more from a
/// copied block.
fn check_logits(
    name: &str,
    model: &mut dyn CausalLm,
    seed: u64,
    expected: &mut Option<Vec<Vec<Vec<u32>>>>,
) {
    let mut sequences_rng = StdRng::seed_from_u64(1);
    let sequences: Vec<Vec<TokenId>> = [45, 7, 33]
        .iter()
        .map(|n| tokens(&mut sequences_rng, *n))
        .collect();
    let each: Vec<_> = sequences
        .iter()
        .map(|tokens| alone(model, tokens))
        .collect();
    let expected = expected.get_or_insert_with(|| each.clone());
    assert!(
        *expected == each,
        "{name}: another kernel set gave other bits"
    );
    let mut rng = StdRng::seed_from_u64(seed);
    let mut done = [0; 3];
    let mut got = vec![Vec::new(); 3];
    while done
        .iter()
        .zip(&sequences)
        .any(|(done, tokens)| *done < tokens.len())
    {
        let mut batch = ForwardBatch::default();
        let mut order = Vec::new();
        for (i, tokens) in sequences.iter().enumerate() {
            let count = rng.random_range(0..12).min(tokens.len() - done[i]);
            if count > 0 {
                let blocks: Vec<u32> = (0..4).map(|block| 30 - block * 3 - i as u32).collect();
                batch.push(
                    done[i],
                    &tokens[done[i]..done[i] + count],
                    LogitsSelection::All,
                    &blocks,
                );
                done[i] += count;
                order.extend(std::iter::repeat_n(i, count));
            }
        }
        let logits = model.forward(&batch);
        bits(logits.rows())
            .into_iter()
            .zip(order)
            .for_each(|(row, i)| got[i].push(row));
    }
    assert!(got == *expected, "{name}");
    // A model with state only continues from checkpoints; `check_text` covers that.
    if name.contains("deepseek-v4") || name.contains("qwen3.5") {
        return;
    }
    // Continue in a copy of the second block after 9 of its tokens. The rest of the block must not
    // matter.
    let mut batch = ForwardBatch {
        block_copies: vec![(27, 40)],
        ..ForwardBatch::default()
    };
    batch.push(
        16 + 9,
        &sequences[0][16 + 9..],
        LogitsSelection::All,
        &[30, 40, 41],
    );
    let logits = bits(model.forward(&batch).rows());
    assert!(
        logits == expected[0][16 + 9..],
        "{name}: from a copied block"
    );
}

/// An engine in this process, with its answers by job.
struct Running {
    engine: LanguageModelEngine,
    woken: Receiver<()>,
    tokens: HashMap<u64, Vec<TokenId>>,
    logprobs: HashMap<u64, Vec<TokenLogprobs>>,
    ended: usize,
}

impl Running {
    fn start(folder: &Path, options: ModelOptions, max_batch: usize) -> Self {
        let (say, woken) = sync_channel(16);
        let folder = folder.to_owned();
        let load = move || Ok(build(&folder, &options));
        let executor = ModelExecutor::start(ThreadPoolConfig::unpinned(2), load, move || {
            say.send(()).expect("the test waits")
        })
        .unwrap();
        let engine = LanguageModelEngine::new(executor, GrammarMaskService::new(None), max_batch);
        let mut running = Self {
            engine,
            woken,
            tokens: HashMap::new(),
            logprobs: HashMap::new(),
            ended: 0,
        };
        running.step();
        assert_eq!(*running.engine.state(), EngineLifecycle::Ready);
        running
    }
    fn submit(&mut self, number: u64, job: WorkerJob) {
        self.engine.submit(Instant::now(), number, job);
        self.poll();
    }
    fn poll(&mut self) {
        let events = self.engine.poll(Instant::now());
        self.take(events);
    }
    /// Waits for the next outcome.
    fn step(&mut self) {
        self.woken.recv_timeout(LIMIT).expect("an outcome in time");
        self.poll();
    }
    fn take(&mut self, events: JobEventList) {
        for (number, event) in events {
            match event {
                JobEvent::Tokens {
                    position,
                    tokens,
                    logprobs,
                } => {
                    let all = self.tokens.entry(number).or_default();
                    assert_eq!(position as usize, all.len(), "job {number}");
                    all.extend(tokens);
                    self.logprobs.entry(number).or_default().extend(logprobs);
                }
                JobEvent::Drafted(_) | JobEvent::Progress(_) | JobEvent::CacheHit(_) => {}
                JobEvent::Embeddings { .. } | JobEvent::Tuned(_) | JobEvent::Lost(_) => {
                    panic!("job {number} asked for text")
                }
                JobEvent::Done { .. } => self.ended += 1,
                JobEvent::Failed { reason, .. } | JobEvent::Refused { reason } => {
                    panic!("job {number} failed: {reason}")
                }
            }
        }
    }
}

/// A job with temperature 1. Every second one scores its prompt.
fn job(prompt: Vec<TokenId>, delivered: &[TokenId], seed: u64, max_tokens: u32) -> WorkerJob {
    let echo = seed % 2 == 1;
    let logprobs = echo.then_some(2);
    WorkerJob {
        turn: TurnId(1),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("contract").unwrap(),
        revision: Hash([0; 32]),
        task: JobTask::Answer,
        prompt,
        delivered: delivered.to_vec(),
        sampling: SamplingOptions {
            temperature: 1.0,
            seed,
            max_tokens,
            ignore_eos: true,
            echo,
            logprobs,
            ..SamplingOptions::default()
        },
        cache_salt: [(seed / 2 % 2) as u8; 16],
        numerics: None,
        // Urgent jobs abort the steps of the others, which then wait.
        class: PriorityClass::ALL[seed as usize % 3],
        sealed_request: Vec::new(),
    }
}

#[test]
fn sampled_text_is_identical_in_any_batch_after_preemption_and_resumed() {
    for folder in folders() {
        check_text(&folder, Isa::best());
    }
}

#[test]
fn other_instruction_sets_keep_sampled_text_identical_too() {
    for folder in folders() {
        for isa in kernels().filter(|isa| *isa != Isa::best()) {
            check_text(&folder, isa);
        }
    }
}

fn check_text(folder: &Path, isa: Isa) {
    let name = format!("{} {isa:?}", folder.display());
    let mut rng = StdRng::seed_from_u64(7);
    let system = tokens(&mut rng, 37);
    let jobs: Vec<(Vec<TokenId>, u64, u32)> = (0..10_u64)
        .map(|seed| {
            let own = rng.random_range(1..30);
            let begin = if seed % 3 == 0 {
                Vec::new()
            } else {
                system.clone()
            };
            (
                [begin, tokens(&mut rng, own)].concat(),
                seed,
                rng.random_range(5..40),
            )
        })
        .collect();
    // One after another, with enough room and nothing to share.
    let expected: Vec<(Vec<TokenId>, Vec<TokenLogprobs>)> = jobs
        .iter()
        .map(|(prompt, seed, count)| {
            let mut running = Running::start(folder, options(isa, PackedWeightFormat::Int4), 1);
            running.submit(0, job(prompt.clone(), &[], *seed, *count));
            while running.ended == 0 {
                running.step();
            }
            (
                running.tokens.remove(&0).unwrap(),
                running.logprobs.remove(&0).unwrap(),
            )
        })
        .collect();
    // All together in a cache that is too small; some are cancelled, some resumed.
    let small = build(folder, &options(isa, PackedWeightFormat::Int4));
    let bytes = (16_u64 << 20) / small.kv_blocks as u64 * 20;
    drop(small);
    let small = ModelOptions {
        kv_cache_bytes: bytes,
        max_context: 160,
        ..options(isa, PackedWeightFormat::Int4)
    };
    let mut running = Running::start(folder, small, 6);
    for (number, (prompt, seed, count)) in jobs.iter().enumerate() {
        running.submit(number as u64, job(prompt.clone(), &[], *seed, *count));
        // Submit the job again after a cancellation, or resume it from its delivered tokens.
        let twin = 100 + number as u64;
        let tokens = &expected[number].0;
        let delivered = &tokens[..rng.random_range(0..tokens.len())];
        running.tokens.entry(twin).or_default().extend(delivered);
        running.submit(twin, job(prompt.clone(), delivered, *seed, *count));
        if number % 2 == 0 {
            (0..rng.random_range(0..4)).for_each(|_| running.step());
            running.engine.cancel(twin);
        }
    }
    while running.engine.load().jobs() > 0 {
        running.step();
    }
    for (number, (tokens, logprobs)) in (0..).zip(&expected) {
        assert_eq!(running.tokens[&number], *tokens, "{name} job {number}");
        assert_eq!(running.logprobs[&number], *logprobs, "{name} job {number}");
        if number % 2 == 1 {
            let twin = 100 + number;
            assert_eq!(
                running.tokens[&twin], *tokens,
                "{name} job {number}, continued"
            );
            assert!(
                logprobs.ends_with(&running.logprobs[&twin]),
                "{name} job {number}, continued"
            );
        }
    }
    assert_eq!(
        running.engine.load().blocks_used,
        0,
        "{name}: no block is lost"
    );
}
