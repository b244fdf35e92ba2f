//! Compares the decoder with a reference implementation, using small random checkpoints of all
//! model families. For each there are the reference's logits, its best token at each position, and
//! its greedy continuations, in float32.
//!
//! Each case is computed alone, in chunks, and in a ragged batch with all others, with our kernels
//! and with Burn's own operations; continuations also run through the engine. `IZAR_GOLDEN` can
//! name another folder with such checkpoints. `gpu` does the same with the kernels for GPUs.

mod calibration;
#[cfg(feature = "cuda-tests")]
pub mod gpu;
mod images;
mod memory;
mod mtp;
mod ngram_tables;
#[cfg(feature = "wgpu-tests")]
mod pairs;
mod quantized;
mod recurrent;
mod rounding;
#[cfg(feature = "wgpu-tests")]
mod sparse;
mod split;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use izar_common::chat::{
    JobEvent, JobTask, PriorityClass, SamplingOptions, TokenId, TokenLogprobs, WorkerJob,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_engine::executor::ModelExecutor;
use izar_engine::sampler::GrammarMaskService;
use izar_engine::{EngineLifecycle, InferenceEngine, LanguageModelEngine};
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_kernels::{KvCacheFormat, PackedWeightFormat};
use izar_models::tensor_parallel::TensorParallelGroup;
use izar_models::{CausalLm, ForwardBatch, LoadedModel, LogitsSelection, ModelOptions};
use serde::Deserialize;

/// The largest accepted error of a logit, relative to the largest logit in its row.
const TOLERANCE: f32 = 1e-4;

/// How long the engine may take for all continuations of a checkpoint, even on a simulated GPU.
const LIMIT: Duration = Duration::from_secs(600);

#[derive(Deserialize)]
struct Golden {
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    prompt: Vec<TokenId>,
    last_logits: Vec<f32>,
    argmax_per_position: Vec<TokenId>,
    greedy: Vec<TokenId>,
}

/// Returns every checkpoint: its folder and the reference results.
fn checkpoints() -> Vec<(PathBuf, Golden)> {
    let given = std::env::var_os("IZAR_GOLDEN").map(PathBuf::from);
    let root =
        given.unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden").into());
    checkpoints_in(&root)
}

fn checkpoints_in(root: &Path) -> Vec<(PathBuf, Golden)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root).expect("the folder of checkpoints") {
        let folder = entry.unwrap().path();
        let Ok(text) = std::fs::read(folder.join("golden.json")) else {
            continue;
        };
        found.push((
            folder,
            serde_json::from_slice(&text).expect("a golden.json"),
        ));
    }
    assert!(!found.is_empty(), "no checkpoint in {}", root.display());
    found.sort_by(|(a, _), (b, _)| a.cmp(b));
    found
}

/// Options with everything in f32, for one path.
fn exact(kernel_choice: izar_kernels::BackendPreference) -> ModelOptions {
    ModelOptions {
        weight_format: PackedWeightFormat::F32,
        kv_cache_format: KvCacheFormat::F32,
        kernel_choice,
        kv_cache_bytes: 64 << 20,
        ..ModelOptions::default()
    }
}

fn paths() -> Vec<izar_kernels::BackendPreference> {
    let kernels = Isa::ALL
        .into_iter()
        .filter(|isa| isa.is_available())
        .map(izar_kernels::BackendPreference::Kernels);
    kernels
        .chain([izar_kernels::BackendPreference::Reference])
        .collect()
}

pub fn load(folder: &Path, options: &ModelOptions) -> LoadedModel {
    let source = WeightSource::open(folder).unwrap();
    izar_models::build(&source.config().unwrap(), &source, options).unwrap()
}

fn argmax(row: &[f32]) -> TokenId {
    (0..row.len()).fold(0, |best, i| if row[i] > row[best] { i } else { best }) as TokenId
}

/// Returns the largest difference between two rows of logits, relative to the largest logit.
/// It is infinite if a logit is not a number.
fn distance(got: &[f32], expected: &[f32]) -> f32 {
    assert_eq!(got.len(), expected.len());
    if got.iter().chain(expected).any(|logit| !logit.is_finite()) {
        return f32::INFINITY;
    }
    let largest = expected.iter().fold(0.0_f32, |m, x| m.max(x.abs()));
    got.iter()
        .zip(expected)
        .fold(0.0_f32, |m, (a, b)| m.max((a - b).abs()))
        / largest
}

/// The largest [`distance`] between two lists of rows.
fn worst_row(got: &[Vec<f32>], expected: &[Vec<f32>]) -> f32 {
    assert!(got.len() == expected.len() && !got.is_empty());
    let both = got.iter().zip(expected);
    both.map(|(got, expected)| distance(got, expected))
        .fold(0.0, f32::max)
}

/// Runs chunks of several sequences in one step, and returns the rows of each.
fn step(model: &mut dyn CausalLm, chunks: &[(u64, usize, &[TokenId])]) -> Vec<Vec<Vec<f32>>> {
    let mut batch = ForwardBatch::default();
    for (id, start, tokens) in chunks {
        // The blocks of the sequences are mixed and out of order.
        let count = (start + tokens.len()).div_ceil(izar_kernels::BLOCK_TOKENS) as u32;
        let blocks: Vec<u32> = (0..count).map(|i| (i ^ 7) * 8 + *id as u32).collect();
        batch.push(*start, tokens, LogitsSelection::All, &blocks);
    }
    let logits = model.forward(&batch);
    let mut rows = logits.rows().map(<[f32]>::to_vec);
    chunks
        .iter()
        .map(|(_, _, tokens)| rows.by_ref().take(tokens.len()).collect())
        .collect()
}

fn check_rows(name: &str, case: &Case, rows: &[Vec<f32>]) {
    let best: Vec<TokenId> = rows.iter().map(|row| argmax(row)).collect();
    assert_eq!(
        best, case.argmax_per_position,
        "{name}: best token at each position"
    );
    let off = distance(rows.last().unwrap(), &case.last_logits);
    println!("{name}: {off:e}");
    assert!(
        off <= TOLERANCE,
        "{name}: logits differ by {off} of the largest"
    );
}

/// Runs a check for every case of every checkpoint on every path.
fn each_model(check: impl Fn(&str, &mut dyn CausalLm, &[Case])) {
    for (folder, golden) in checkpoints() {
        for path in paths() {
            let mut loaded = load(&folder, &exact(path));
            check(
                &format!("{} {path:?}", folder.display()),
                loaded.model.as_mut(),
                &golden.cases,
            );
        }
    }
}

#[test]
fn logits_and_best_tokens_agree_alone() {
    each_model(|name, model, cases| {
        for (i, case) in cases.iter().enumerate() {
            let rows = step(model, &[(i as u64, 0, &case.prompt)]);
            check_rows(&format!("{name} case {i}"), case, &rows[0]);
        }
    });
}

#[test]
fn logits_and_best_tokens_agree_in_a_ragged_batch_and_in_chunks() {
    each_model(|name, model, cases| {
        // Every prompt in two chunks, split at difficult points: some start with a single token,
        // some end with one.
        let cut = |case: &Case| (case.prompt.len() / 3).max(1);
        let cases: Vec<(u64, &Case)> = (0..).zip(cases).collect();
        let first: Vec<(u64, usize, &[TokenId])> = cases
            .iter()
            .map(|(id, c)| (*id, 0, &c.prompt[..cut(c)]))
            .collect();
        let mut rows = step(model, &first);
        let rest = cases.iter().filter(|(_, c)| c.prompt.len() > cut(c));
        let second: Vec<(u64, usize, &[TokenId])> = rest
            .map(|(id, c)| (*id, cut(c), &c.prompt[cut(c)..]))
            .collect();
        for ((id, ..), more) in second.iter().zip(step(model, &second)) {
            rows[*id as usize].extend(more);
        }
        for (id, case) in cases {
            check_rows(&format!("{name} case {id}"), case, &rows[id as usize]);
        }
    });
}

fn job(case: &Case, delivered: usize) -> WorkerJob {
    WorkerJob {
        turn: TurnId(1),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("golden").unwrap(),
        revision: Hash([0; 32]),
        task: JobTask::Answer,
        prompt: case.prompt.clone(),
        delivered: case.greedy[..delivered].to_vec(),
        sampling: SamplingOptions {
            temperature: 0.0,
            max_tokens: case.greedy.len() as u32,
            ignore_eos: true,
            ..SamplingOptions::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::default(),
        sealed_request: Vec::new(),
    }
}

/// Runs jobs through an engine until all have ended, and returns the tokens of each.
fn answers(folder: PathBuf, max_batch: usize, jobs: Vec<WorkerJob>) -> Vec<Vec<TokenId>> {
    scored_answers(folder, (max_batch, usize::MAX), jobs)
        .into_iter()
        .map(|(tokens, _)| tokens)
        .collect()
}

/// Like [`answers`], with log-probabilities for the jobs that request them.
fn scored_answers(
    folder: PathBuf,
    limits: (usize, usize),
    jobs: Vec<WorkerJob>,
) -> Vec<(Vec<TokenId>, Vec<TokenLogprobs>)> {
    answers_with(
        exact(izar_kernels::BackendPreference::Kernels(Isa::best())),
        folder,
        limits,
        jobs,
    )
}

fn answers_with(
    options: ModelOptions,
    folder: PathBuf,
    (max_batch, blocks): (usize, usize),
    jobs: Vec<WorkerJob>,
) -> Vec<(Vec<TokenId>, Vec<TokenLogprobs>)> {
    let (say, woken) = std::sync::mpsc::sync_channel(16);
    let load = move || {
        let loaded = load(&folder, &options);
        Ok(LoadedModel {
            kv_blocks: loaded.kv_blocks.min(blocks),
            // As on a GPU, but not for the answers alone that the others are compared with.
            can_schedule_ahead: max_batch > 1,
            ..loaded
        })
    };
    // The test may have ended before the last wake-up.
    let wake = move || say.send(()).unwrap_or_default();
    let executor = ModelExecutor::start(ThreadPoolConfig::unpinned(1), load, wake).unwrap();
    let mut engine = LanguageModelEngine::new(executor, GrammarMaskService::new(None), max_batch);
    let until = Instant::now() + LIMIT;
    let wait = |engine: &mut LanguageModelEngine| {
        woken
            .recv_timeout(until.saturating_duration_since(Instant::now()))
            .expect("an outcome in time");
        engine.poll(Instant::now())
    };
    while *engine.state() == EngineLifecycle::Loading {
        wait(&mut engine);
    }
    assert_eq!(*engine.state(), EngineLifecycle::Ready);
    let mut given = vec![(Vec::new(), Vec::new()); jobs.len()];
    let mut left = jobs.len();
    (0..)
        .zip(jobs)
        .for_each(|(number, job)| engine.submit(Instant::now(), number, job));
    let mut events = engine.poll(Instant::now());
    while left > 0 {
        for (number, event) in events {
            match event {
                JobEvent::Tokens {
                    tokens, logprobs, ..
                } => {
                    given[number as usize].0.extend(tokens);
                    given[number as usize].1.extend(logprobs);
                }
                JobEvent::Drafted(_) | JobEvent::Progress(_) | JobEvent::CacheHit(_) => {}
                JobEvent::Embeddings { .. } | JobEvent::Tuned(_) | JobEvent::Lost(_) => {
                    panic!("job {number} asked for text")
                }
                JobEvent::Done { .. } => left -= 1,
                JobEvent::Failed { reason, .. } | JobEvent::Refused { reason } => {
                    panic!("job {number} failed: {reason}")
                }
            }
        }
        events = if left > 0 {
            wait(&mut engine)
        } else {
            Vec::new()
        };
    }
    given
}

#[test]
fn greedy_continuations_agree_alone_and_in_a_batch() {
    for (folder, golden) in checkpoints() {
        for max_batch in [1, 3, 8] {
            // Submit each job twice, so that the second shares the first one's blocks.
            let twice = golden.cases.iter().chain(&golden.cases);
            let jobs = twice.clone().map(|case| job(case, 0)).collect();
            for (case, answer) in twice.zip(answers(folder.clone(), max_batch, jobs)) {
                assert_eq!(
                    answer,
                    case.greedy,
                    "{} in batches of {max_batch}",
                    folder.display()
                );
            }
        }
    }
}

#[test]
fn a_scored_prompt_agrees_with_the_reference() {
    for (folder, golden) in checkpoints() {
        // The reference has the logits of the last position, too, so its next token can be appended
        // to the prompt.
        let scored = |case: &Case| {
            let mut job = job(case, 0);
            job.prompt.push(case.greedy[0]);
            job.sampling = SamplingOptions {
                logprobs: Some(1),
                echo: true,
                max_tokens: 0,
                ..job.sampling
            };
            job
        };
        // Submit it twice, so that the second finds the first one's blocks.
        let twice = golden.cases.iter().chain(&golden.cases);
        let found = scored_answers(
            folder.clone(),
            (3, usize::MAX),
            twice.clone().map(scored).collect(),
        );
        for (case, (tokens, logprobs)) in twice.zip(found) {
            let name = folder.display();
            assert_eq!(
                tokens,
                [&case.prompt[1..], &case.greedy[..1]].concat(),
                "{name}"
            );
            let best: Vec<TokenId> = logprobs.iter().map(|logprobs| logprobs.top[0].0).collect();
            assert_eq!(
                best, case.argmax_per_position,
                "{name}: best token at each position"
            );
            let logits = || case.last_logits.iter().map(|logit| f64::from(*logit));
            let expected = f64::from(case.last_logits[case.greedy[0] as usize])
                - logits().map(f64::exp).sum::<f64>().ln();
            let off = (f64::from(logprobs.last().unwrap().logprob) - expected).abs();
            assert!(off < 1e-3, "{name}: off by {off}");
        }
    }
}

#[test]
fn a_resumed_answer_continues_where_it_was() {
    for (folder, golden) in checkpoints() {
        let jobs = golden
            .cases
            .iter()
            .enumerate()
            .map(|(i, case)| job(case, 5 + i))
            .collect();
        let answers = answers(folder.clone(), 4, jobs);
        for (i, (case, answer)) in golden.cases.iter().zip(answers).enumerate() {
            assert_eq!(
                answer,
                case.greedy[5 + i..],
                "{} case {i}",
                folder.display()
            );
        }
    }
}

#[test]
fn greedy_continuations_agree_after_preemption() {
    for (folder, golden) in checkpoints() {
        let case = golden.cases.last().unwrap();
        // Both prompts fit, with the one block that admission reserves, but there is no room for both answers.
        let blocks = 2 * case.prompt.len().div_ceil(izar_kernels::BLOCK_TOKENS) + 1;
        let jobs = (0..2)
            .map(|tenant| WorkerJob {
                cache_salt: [tenant; 16],
                ..job(case, 0)
            })
            .collect();
        for (tokens, _) in scored_answers(folder.clone(), (2, blocks), jobs) {
            assert_eq!(tokens, case.greedy, "{}", folder.display());
        }
    }
}

/// The longest prompts go far beyond the window and `index_topk`, and through two groups of 128.
#[test]
fn a_prompt_of_any_length_gets_the_reference_token() {
    for (folder, golden) in checkpoints() {
        let case = golden.cases.last().unwrap();
        let cut = |length| {
            let mut job = job(case, 0);
            job.prompt.truncate(length);
            job.sampling.max_tokens = 1;
            // The longest four find nothing in the cache.
            job.cache_salt[0] = (case.prompt.len() - length).min(4) as u8;
            job
        };
        let lengths: Vec<_> = (1..=case.prompt.len()).collect();
        let best = lengths
            .chunks(500)
            .flat_map(|some| answers(folder.clone(), 4, some.iter().copied().map(cut).collect()));
        assert_eq!(
            best.flatten().collect::<Vec<_>>(),
            case.argmax_per_position,
            "{}",
            folder.display()
        );
    }
}

#[test]
fn a_benchmark_outlives_the_processes_of_its_split_model() {
    let done = std::process::Command::new(env!("CARGO_BIN_EXE_izar-agent"))
        .args(
            "bench engine --split 2 --prompt 4 --tokens 2 --batch 1 --rounds 1 --model".split(' '),
        )
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../tests/golden/llama"
        ))
        .output()
        .unwrap();
    assert!(done.status.success() && !done.stdout.is_empty(), "{done:?}");
}

#[test]
fn a_split_model_has_the_logits_of_a_whole_one_and_the_same_bits_in_every_member() {
    for (folder, golden) in checkpoints() {
        let prompt = &golden.cases.last().unwrap().prompt;
        let logits = |tp_group| {
            let options = ModelOptions {
                tp_group,
                ..exact(izar_kernels::BackendPreference::Kernels(Isa::best()))
            };
            step(load(&folder, &options).model.as_mut(), &[(0, 0, prompt)])
                .concat()
                .concat()
        };
        let whole = logits(TensorParallelGroup::default());
        let heads = WeightSource::open(&folder)
            .unwrap()
            .config()
            .unwrap()
            .layers[0]
            .heads;
        for size in 2..=heads.min(4) {
            let two_runs = group(size).chain(group(size));
            let all: Vec<_> = std::thread::scope(|scope| {
                let members: Vec<_> = two_runs
                    .map(|member| scope.spawn(|| logits(member)))
                    .collect();
                members
                    .into_iter()
                    .map(|member| member.join().unwrap())
                    .collect()
            });
            let name = folder.display();
            let off = distance(&all[0], &whole);
            println!("{name} in {size} parts: {off:e}");
            assert!(
                off <= 1e-5 && all.iter().all(|one| *one == all[0]),
                "{name} in {size} parts: {off}"
            );
        }
    }
}

/// The members of a split model, for threads of this process.
fn group(size: usize) -> impl Iterator<Item = TensorParallelGroup> {
    let memory = tempfile::tempfile().unwrap();
    let (first, others): (Vec<_>, Vec<_>) = (1..size).map(|_| UnixStream::pair().unwrap()).unzip();
    let sockets = [first]
        .into_iter()
        .chain(others.into_iter().map(|socket| vec![socket]));
    sockets.enumerate().map(move |(rank, sockets)| {
        TensorParallelGroup::new(rank, size, memory.try_clone().unwrap(), sockets)
    })
}
