//! Speculative decoding changes no answer: 1,000 random requests give the same tokens, log-probabilities and
//! ends with each kind of draft as without one, on every decoder in `tests/golden`.
//!
//! Drafts propose all that they can. The requests share prefixes, classes and a cache that is too small, and
//! some are cancelled or resumed. Many allow only a few tokens, so that random weights guess right too.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use izar_common::chat::{
    JobEvent, JobTask, OutputGrammar, PriorityClass, SamplingOptions, TokenId, TokenLogprobs,
    WorkerJob,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_engine::draft::{DraftProposer, DraftSetup};
use izar_engine::executor::ModelExecutor;
use izar_engine::sampler::GrammarMaskService;
use izar_engine::{EngineLifecycle, InferenceEngine, LanguageModelEngine};
use izar_formats::model::weights::WeightSource;
use izar_kernels::PackedWeightFormat;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_models::adapter::{LoadedLora, LoraBaseModel};
use izar_models::draft::MAX_DRAFT_TOKENS;
use izar_models::training::LoraTrainingState;
use izar_models::{LoadedModel, ModelOptions};
use izar_text::TokenizerBundle;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::golden::load;

const REQUESTS: usize = 1000;

/// How long to wait for the engine's next outcome, even on a simulated GPU.
const LIMIT: Duration = Duration::from_secs(600);

/// The smallest vocabulary of the checkpoints, and the end token of their grammars.
const VOCABULARY: TokenId = 461;
const EOS: TokenId = 1;

const CONTEXT: usize = 112;
const MAX_BATCH: usize = 6;
const BLOCKS: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Ngram,
    Layers,
    /// The same checkpoint in 4 bits, which has the same kinds of state.
    Rounded,
    /// A checkpoint of another family.
    Model(&'static str),
}

/// A job, and its adapter.
type Request = (WorkerJob, Option<LoadedLora>);

#[derive(Debug, Clone, Default, PartialEq)]
struct Answer {
    tokens: Vec<TokenId>,
    logprobs: Vec<TokenLogprobs>,
    end: Option<JobEvent>,
}

/// An engine in this process.
struct Running {
    engine: LanguageModelEngine,
    woken: Receiver<()>,
    answers: HashMap<u64, Answer>,
    /// The numbers of accepted proposals before a rejected one, and in steps that rejected none.
    rejected_after: BTreeSet<u32>,
    all_accepted: BTreeSet<u32>,
    cached_tokens: u32,
}

#[test]
fn ngrams_change_no_answer() {
    compare_all(&golden(""), Kind::Ngram);
}

#[test]
fn ngrams_keep_the_answers_with_each_kind_of_state() {
    for model in ["llama", "qwen3.5", "deepseek-v4"] {
        compare(&golden(model), &options(), Kind::Ngram, 53);
    }
}

#[test]
fn a_draft_model_changes_no_answer() {
    compare_all(&golden(""), Kind::Rounded);
}

#[test]
fn draft_layers_change_no_answer() {
    compare_all(&golden("drafts"), Kind::Layers);
}

#[test]
fn a_draft_model_may_have_other_states_and_another_number_of_rows() {
    for (model, draft) in [
        ("llama", "qwen3.5"),
        ("qwen3.5", "deepseek-v4"),
        ("deepseek-v4.1", "llama"),
    ] {
        compare(&golden(model), &options(), Kind::Model(draft), 30);
    }
}

#[cfg(feature = "wgpu-tests")]
#[test]
fn drafts_change_no_answer_on_a_gpu() {
    let (_turn, gpu) = crate::golden::gpu::gpu();
    let options = ModelOptions {
        max_context: CONTEXT,
        max_batch: MAX_BATCH,
        ..gpu
    };
    for (model, kind) in [
        ("llama", Kind::Rounded),
        ("qwen3.5", Kind::Ngram),
        ("deepseek-v4", Kind::Ngram),
        ("drafts/qwen3.5", Kind::Layers),
        ("drafts/deepseek-v4-dspark", Kind::Layers),
    ] {
        compare(&golden(model), &options, kind, 8);
    }
}

fn golden(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden")).join(name)
}

fn options() -> ModelOptions {
    ModelOptions {
        weight_format: PackedWeightFormat::Int8,
        kv_cache_bytes: 2 << 20,
        max_context: CONTEXT,
        max_batch: MAX_BATCH,
        ..ModelOptions::default()
    }
}

/// Divides the requests among the checkpoints in a folder.
fn compare_all(root: &Path, kind: Kind) {
    let folders = std::fs::read_dir(root).unwrap();
    let mut folders: Vec<_> = folders.map(|entry| entry.unwrap().path()).collect();
    folders
        .retain(|folder| folder.join("golden.json").exists() || folder.join("draft.json").exists());
    let mut rejected_after = BTreeSet::new();
    let mut all_accepted = BTreeSet::new();
    for folder in &folders {
        let mut seen = compare(folder, &options(), kind, REQUESTS.div_ceil(folders.len()));
        assert!(seen.cached_tokens > 0, "{folder:?} reused no prefix");
        rejected_after.append(&mut seen.rejected_after);
        all_accepted.append(&mut seen.all_accepted);
    }
    let most = match kind {
        Kind::Layers => *all_accepted.last().unwrap(),
        _ => MAX_DRAFT_TOKENS as u32,
    };
    assert_eq!(rejected_after, (0..most).collect(), "{kind:?}");
    assert_eq!(all_accepted, (1..=most).collect(), "{kind:?}");
}

fn compare(folder: &Path, options: &ModelOptions, kind: Kind, count: usize) -> Running {
    let name = folder.file_name().unwrap().to_str().unwrap();
    let seed = name.bytes().map(u64::from).sum();
    let rng = &mut StdRng::seed_from_u64(seed);
    let text = tempfile::NamedTempFile::new().unwrap();
    serde_json::to_writer(
        &text,
        &TokenizerBundle::from_folder(&golden("llama")).unwrap(),
    )
    .unwrap();
    let grammar_backend = GrammarMaskService::new(Some(text.path().to_owned()));
    let adapter = adapter(folder).filter(|_| options.device == ModelOptions::default().device);

    // Later requests continue earlier ones, and so the blocks and checkpoints that drafting has left.
    let mut plain = Running::start(folder, options, None, &grammar_backend);
    let mut requests: Vec<Request> = Vec::new();
    for number in 0..count as u64 {
        let earlier = rng.random_range(number.saturating_sub(8)..=number);
        let before = requests.get(earlier as usize).map(|(job, _)| {
            let answer = &plain.answers[&earlier].tokens[job.echoed_len()..];
            [&job.prompt, answer].concat()
        });
        let mut job = job(rng, before.unwrap_or_default());
        let adapter = adapter.clone().filter(|_| rng.random_bool(0.3));
        // A controller gives each adapter a salt of its own.
        job.cache_salt = [u8::from(adapter.is_some()); 16];
        requests.push((job, adapter));
        plain.submit(number, requests[number as usize].clone());
        plain.run_until(0);
    }

    let mut drafting = Running::start(folder, options, Some(kind), &grammar_backend);
    let mut expected = plain.answers;
    for (number, (mut job, adapter)) in (0..).zip(requests) {
        if rng.random_bool(0.15) {
            drafting.submit(count as u64 + number, (job.clone(), adapter.clone()));
            (0..rng.random_range(0..4)).for_each(|_| drafting.step());
            drafting.engine.cancel(count as u64 + number);
        }
        let answer = expected.get_mut(&number).unwrap();
        if rng.random_bool(0.2) && !answer.tokens.is_empty() {
            let delivered = rng.random_range(0..answer.tokens.len());
            job.delivered = answer.tokens.drain(..delivered).collect();
            answer
                .logprobs
                .drain(..delivered.min(answer.logprobs.len()));
        }
        drafting.submit(number, (job, adapter));
        drafting.run_until(*[0, 1, 2, 8, 8, 8, 8].choose(rng).unwrap());
        (0..rng.random_range(0..3)).for_each(|_| drafting.step());
    }
    drafting.run_until(0);

    for (number, answer) in &expected {
        let got = &drafting.answers[number];
        assert_eq!(got, answer, "{name} {kind:?}, seed {seed}, job {number}");
    }
    assert_eq!(drafting.engine.load().blocks_used, 0, "{name} {kind:?}");
    let outcomes = [&drafting.rejected_after, &drafting.all_accepted];
    assert!(
        outcomes.iter().all(|seen| !seen.is_empty()),
        "{name} {kind:?}: {outcomes:?}"
    );
    drafting
}

/// A random adapter, if the model can have one.
fn adapter(folder: &Path) -> Option<LoadedLora> {
    let base = LoraBaseModel::from_weights(&WeightSource::open(folder).unwrap()).ok()?;
    let mut adapter = LoraTrainingState::new(&base, 2).adapter;
    let mut rng = StdRng::seed_from_u64(1);
    for pair in adapter.pairs.values_mut() {
        pair.b.fill_with(|| rng.random_range(-0.2..0.2));
    }
    Some(LoadedLora::new(&base, &adapter).unwrap())
}

fn job(rng: &mut StdRng, mut prompt: Vec<TokenId>) -> WorkerJob {
    let few: Vec<TokenId> = tokens(rng, 1..4);
    let mut sampling = SamplingOptions {
        temperature: *[0.0, 0.0, 0.3, 0.7, 1.5].choose(rng).unwrap(),
        top_p: *[1.0, 1.0, 0.6].choose(rng).unwrap(),
        top_k: *[0, 0, 3].choose(rng).unwrap(),
        min_p: *[0.0, 0.0, 0.1].choose(rng).unwrap(),
        logprobs: rng.random_bool(0.9).then(|| rng.random_range(0..3)),
        seed: rng.random(),
        max_tokens: rng.random_range(1..60),
        min_tokens: rng.random_range(0..20),
        include_stop: rng.random(),
        ..SamplingOptions::default()
    };
    sampling.echo = sampling.logprobs.is_some() && rng.random_bool(0.1);
    if rng.random_bool(0.3) {
        sampling.repetition_penalty = rng.random_range(0.7..1.5);
        sampling.frequency_penalty = rng.random_range(-0.3..0.5);
        sampling.presence_penalty = rng.random_range(-0.5..1.0);
    }
    if rng.random_bool(0.2) {
        sampling.stop_tokens = vec![few[0]];
    }
    if rng.random_bool(0.15) {
        sampling.bad_words = vec![vec![few[0]; rng.random_range(2..17)]];
    }
    match rng.random_range(0..6) {
        0 => sampling.grammar = Some(OutputGrammar::Regex("(1234|56){3,9}7".into())),
        1 => sampling.logit_bias = vec![(few[0], rng.random_range(5.0..20.0))],
        2..5 => sampling.allowed_tokens = BTreeSet::from_iter(few).into_iter().collect(),
        _ => {}
    }
    prompt.truncate(rng.random_range(40..90));
    prompt.extend(tokens(rng, 1..20));
    WorkerJob {
        turn: TurnId(1),
        choice: rng.random_range(0..2),
        attempt: 0,
        deployment: DeploymentId::new("drafts").unwrap(),
        revision: Hash([0; 32]),
        task: JobTask::Answer,
        prompt,
        delivered: Vec::new(),
        sampling,
        cache_salt: [0; 16],
        numerics: None,
        // Urgent jobs abort the steps of the others, and take their blocks.
        class: match rng.random_range(0..10) {
            0 => PriorityClass::Urgent,
            1..4 => PriorityClass::Batch,
            _ => PriorityClass::Interactive,
        },
        sealed_request: Vec::new(),
    }
}

fn tokens(rng: &mut StdRng, count: std::ops::Range<usize>) -> Vec<TokenId> {
    (0..rng.random_range(count))
        .map(|_| rng.random_range(3..VOCABULARY))
        .collect()
}

impl Running {
    fn start(
        folder: &Path,
        options: &ModelOptions,
        kind: Option<Kind>,
        grammar_backend: &GrammarMaskService,
    ) -> Self {
        let (say, woken) = sync_channel(16);
        let folder = folder.to_owned();
        let options = ModelOptions {
            loads_draft_layers: kind == Some(Kind::Layers),
            ..options.clone()
        };
        let load = move || {
            let draft = ModelOptions {
                weight_format: PackedWeightFormat::Int4,
                max_batch: 2 * MAX_BATCH,
                // Shorter than some answers.
                max_context: CONTEXT - 8,
                ..options.clone()
            };
            let draft_setup = kind.map(|kind| DraftSetup {
                is_eager: true,
                proposer: match kind {
                    Kind::Ngram => DraftProposer::Ngram,
                    Kind::Layers => DraftProposer::DraftLayers,
                    Kind::Rounded => DraftProposer::Model(load(&folder, &draft).into()),
                    Kind::Model(name) => DraftProposer::Model(load(&golden(name), &draft).into()),
                },
            });
            let loaded = LoadedModel {
                kv_blocks: BLOCKS,
                eos_tokens: vec![EOS],
                can_schedule_ahead: kind.is_some(),
                ..load(&folder, &options)
            };
            Ok((loaded, draft_setup))
        };
        // The test may have ended before the last wake-up.
        let wake = move || say.send(()).unwrap_or_default();
        let executor =
            ModelExecutor::start_with_draft(ThreadPoolConfig::unpinned(1), load, wake).unwrap();
        let mut running = Self {
            engine: LanguageModelEngine::new(executor, grammar_backend.clone(), MAX_BATCH),
            woken,
            answers: HashMap::new(),
            rejected_after: BTreeSet::new(),
            all_accepted: BTreeSet::new(),
            cached_tokens: 0,
        };
        running.step();
        assert_eq!(*running.engine.state(), EngineLifecycle::Ready);
        running
    }

    fn submit(&mut self, number: u64, (job, adapter): Request) {
        self.engine.submit_with_adapter(number, job, adapter);
        self.poll();
    }

    /// Runs until at most this many jobs are left.
    fn run_until(&mut self, jobs: u32) {
        while self.engine.load().jobs() > jobs {
            self.step();
        }
    }

    /// Waits for the next outcome, if one will come.
    fn step(&mut self) {
        if self.engine.next_poll_at().is_some() || *self.engine.state() == EngineLifecycle::Loading
        {
            self.woken.recv_timeout(LIMIT).expect("an outcome in time");
        }
        self.poll();
    }

    fn poll(&mut self) {
        for (number, event) in self.engine.poll(Instant::now()) {
            let answer = self.answers.entry(number).or_default();
            assert_eq!(answer.end, None, "job {number} has ended");
            match event {
                JobEvent::Tokens {
                    tokens, logprobs, ..
                } => {
                    answer.tokens.extend(tokens);
                    answer.logprobs.extend(logprobs);
                }
                JobEvent::Drafted(drafted) if drafted.rejected > 0 => {
                    self.rejected_after.insert(drafted.accepted);
                }
                JobEvent::Drafted(drafted) => {
                    self.all_accepted.insert(drafted.accepted);
                }
                JobEvent::Done { finish, mut usage } => {
                    self.cached_tokens += std::mem::take(&mut usage.cached_tokens);
                    answer.end = Some(JobEvent::Done { finish, usage });
                }
                JobEvent::CacheHit(_) => {}
                // Its options contradict each other.
                JobEvent::Refused { .. } => answer.end = Some(event),
                other => panic!("job {number}: {other:?}, {:?}", self.engine.state()),
            }
        }
    }
}
