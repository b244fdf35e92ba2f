//! Tests calibrated rounding in real worker processes: a replica calibrates once, keeps the result, and does not depend
//! on the kept file.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use izar_agent::bench::driver::{BenchmarkEngineDriver, EosPolicy};
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_agent::bench::logits::LogitsRunner;
use izar_common::chat::{JobEvent, JobTask, PriorityClass, SamplingOptions};
use izar_common::id::{ItemId, NumericsId, TurnId};
use izar_common::seal::{self, DataKey, WrappedKey};
use izar_common::tune::{
    FineTuningWorkerRequest, FineTuningWorkerResponse, TrainingExample, TrainingStepRequest,
};
use izar_common::wire::agent::{ActivationPrecision, EngineOptions, WeightQuantization};
use izar_common::wire::worker::{AgentToWorker, CalibrationFile, LOADING_STEP, WorkerToAgent};
use izar_common::wire::{Extensible, FrameReader, FrameWriter};
use izar_formats::model::weights::WeightSource;
use izar_models::adapter::LoraBaseModel;
use izar_models::training::LoraTrainingState;
use tempfile::TempDir;
use tokio::net::UnixStream;

use crate::worker::job;

/// Far longer than anything here takes, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// A golden checkpoint, as an agent has it.
struct StoredModel {
    model: BenchmarkModelFiles,
    key: Option<DataKey>,
    folder: TempDir,
    kept: CalibrationFile,
}

/// What a worker has reported and logged, from its start to its end.
struct WorkerRun {
    /// As operators see them.
    steps: Vec<String>,
    numerics: NumericsId,
    /// Of the likeliest tokens after a few prompts.
    logprobs: Vec<f32>,
    log: String,
}

fn golden(name: &str) -> BenchmarkModelFiles {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden");
    BenchmarkModelFiles::open(&folder.join(name)).unwrap()
}

fn calibrated() -> EngineOptions {
    EngineOptions {
        is_calibrated: true,
        ..plain()
    }
}

fn plain() -> EngineOptions {
    EngineOptions {
        quant: WeightQuantization::Int4,
        activations: ActivationPrecision::Int16,
        threads: 1,
        cache_bytes: 4 << 20,
        ..EngineOptions::default()
    }
}

impl StoredModel {
    fn new(name: &str) -> Self {
        let model = golden(name);
        let folder = tempfile::tempdir().unwrap();
        let bundle = serde_json::to_vec(&model.text_bundle().unwrap()).unwrap();
        std::fs::write(folder.path().join("text"), bundle).unwrap();
        let kept = CalibrationFile {
            path: folder.path().join("kept"),
            spare_bytes: None,
        };
        Self {
            model,
            key: None,
            folder,
            kept,
        }
    }

    fn encrypted(mut self) -> Self {
        let key = DataKey([7; 32]);
        for path in &mut self.model.files {
            let content = std::fs::read(&*path).unwrap();
            let mut sealed = Vec::new();
            seal::file::seal(&key, &mut &content[..], content.len() as u64, &mut sealed).unwrap();
            *path = self.folder.path().join(path.file_name().unwrap());
            std::fs::write(&*path, sealed).unwrap();
        }
        self.model.manifest.encryption = Some(WrappedKey {
            kms_key: None,
            bytes: vec![1],
        });
        self.key = Some(key);
        self
    }

    fn kept_bytes(&self) -> Vec<u8> {
        std::fs::read(&self.kept.path).unwrap()
    }

    fn stored_files(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.folder).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    async fn run(&self, engine_options: EngineOptions) -> WorkerRun {
        let run = tokio::time::timeout(LIMIT, self.run_worker(engine_options));
        run.await.expect("the worker answers in time")
    }

    async fn run_worker(&self, engine_options: EngineOptions) -> WorkerRun {
        let (ours, theirs) = StdStream::pair().unwrap();
        let process = tokio::process::Command::new(env!("CARGO_BIN_EXE_izar-agent"))
            .arg("worker")
            .stdin(OwnedFd::from(theirs))
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        ours.set_nonblocking(true).unwrap();
        let (rx, tx) = UnixStream::from_std(ours).unwrap().into_split();
        let mut rx = FrameReader::new(rx);
        let mut tx = FrameWriter::new(tx);
        tx.enqueue(&AgentToWorker::CalibrationFile(Extensible(
            self.kept.clone(),
        )));
        let load = AgentToWorker::Load {
            manifest: self.model.manifest.clone(),
            files: self.model.files.clone(),
            text_bundle: Some(self.folder.path().join("text")),
            engine_options,
            cpus: Vec::new(),
            key: self.key.clone(),
        };
        tx.send(&load).await.unwrap();

        let mut steps = Vec::new();
        let numerics = loop {
            match rx.expect().await.unwrap() {
                WorkerToAgent::Calibrating(progress) => steps.push(progress.0.describe()),
                WorkerToAgent::Starting { step } => steps.push(step),
                WorkerToAgent::Warning(_) => {}
                WorkerToAgent::Ready { numerics } => break numerics,
                other => panic!("{other:?}"),
            }
        };

        let mut top_logprobs = Vec::new();
        for id in 1..=4 {
            let mut job = job(&self.model.manifest, 1);
            job.prompt = self.model.synthetic_prompt(id, 8);
            job.sampling.logprobs = Some(5);
            job.sampling.ignore_eos = true;
            tx.send(&AgentToWorker::Submit { id, job }).await.unwrap();
        }
        while top_logprobs.len() < 4 {
            let events = match rx.expect().await.unwrap() {
                WorkerToAgent::Step { events, .. } => events,
                // A model this small can be ready before its last step is reported.
                WorkerToAgent::Starting { step } => {
                    steps.push(step);
                    continue;
                }
                _ => continue,
            };
            for (id, event) in events {
                if let JobEvent::Tokens { logprobs, .. } = event {
                    top_logprobs.push((id, logprobs[0].top.clone()));
                }
            }
        }
        top_logprobs.sort_by_key(|(id, _)| *id);
        let top_logprobs = top_logprobs.into_iter().flat_map(|(_, top)| top);

        drop((rx, tx));
        let output = process.wait_with_output().await.unwrap();
        WorkerRun {
            steps,
            numerics,
            logprobs: top_logprobs.map(|(_, logprob)| logprob).collect(),
            log: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl WorkerRun {
    /// How often it has calibrated, and how often it has reused a calibration.
    fn counts(&self) -> (usize, usize) {
        let count = |text| self.log.matches(text).count();
        (
            count("calibrated the model"),
            count("reusing the kept calibration"),
        )
    }

    fn distance_to(&self, other: &Self) -> f32 {
        let pairs = self.logprobs.iter().zip(&other.logprobs);
        pairs.map(|(ours, theirs)| (ours - theirs).abs()).sum()
    }

    fn assert_same_results(&self, other: &Self) {
        assert_eq!(self.numerics, other.numerics);
        assert_eq!(self.logprobs, other.logprobs);
    }
}

#[tokio::test]
async fn the_first_start_calibrates_and_the_next_one_reuses_the_result() {
    let stored = StoredModel::new("llama");
    let plain = stored.run(plain()).await;
    assert_eq!(plain.counts(), (0, 0), "{}", plain.log);
    assert!(!stored.kept.path.exists());

    let first = stored.run(calibrated()).await;
    assert_eq!(first.counts(), (1, 0), "{}", first.log);
    assert!(first.log.contains("tokens=") && first.log.contains("seconds="));
    assert_eq!(first.steps[0], "calibrating: 0 of 3 layers");
    assert_eq!(first.steps.last().unwrap(), LOADING_STEP);
    assert_ne!(first.numerics, plain.numerics);
    assert_ne!(first.logprobs, plain.logprobs);

    let next = stored.run(calibrated()).await;
    assert_eq!(next.counts(), (0, 1), "{}", next.log);
    assert!(next.steps.is_empty(), "{:?}", next.steps);
    next.assert_same_results(&first);
}

#[tokio::test]
async fn a_damaged_or_foreign_file_is_computed_again() {
    let mut stored = StoredModel::new("llama");
    let first = stored.run(calibrated()).await;
    let intact = stored.kept_bytes();

    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    std::fs::write(&stored.kept.path, damaged).unwrap();
    let repaired = stored.run(calibrated()).await;
    assert_eq!(repaired.counts(), (1, 0), "{}", repaired.log);
    repaired.assert_same_results(&first);
    assert!(stored.kept_bytes() == intact);

    stored.model.manifest.name = "other".into();
    let other = stored.run(calibrated()).await;
    assert_eq!(other.counts(), (1, 0), "{}", other.log);
}

#[tokio::test]
async fn a_disk_that_takes_no_file_does_not_stop_the_start() {
    let mut stored = StoredModel::new("llama");
    stored.kept.spare_bytes = Some(0);
    let full = stored.run(calibrated()).await;
    stored.kept = CalibrationFile {
        path: stored.folder.path().join("missing/kept"),
        spare_bytes: None,
    };
    let unwritable = stored.run(calibrated()).await;

    for run in [&full, &unwritable] {
        assert!(
            run.log.contains("cannot keep the calibration"),
            "{}",
            run.log
        );
    }
    unwritable.assert_same_results(&full);
    assert_eq!(stored.stored_files(), [stored.folder.path().join("text")]);
}

#[tokio::test]
async fn replicas_that_start_together_agree_whatever_their_threads() {
    let stored = StoredModel::new("llama");
    let two_threads = EngineOptions {
        threads: 2,
        ..calibrated()
    };
    let (one, other) = tokio::join!(stored.run(calibrated()), stored.run(two_threads));
    one.assert_same_results(&other);
    assert!(!(one.log + &other.log).contains("cannot"));
    assert_eq!(stored.stored_files().len(), 2, "the text and the matrix");
    assert_eq!(stored.run(calibrated()).await.counts(), (0, 1));
}

#[tokio::test]
async fn a_split_model_calibrates_once_and_all_parts_use_the_result() {
    let stored = StoredModel::new("qwen3-moe");
    let whole = stored.run(calibrated()).await;
    let of_whole = stored.kept_bytes();
    std::fs::remove_file(&stored.kept.path).unwrap();

    let options = EngineOptions {
        split: 2,
        threads: 2,
        ..calibrated()
    };
    let split = stored.run(options).await;
    assert_eq!(split.counts(), (1, 0), "{}", split.log);
    assert_eq!(split.steps[0], "calibrating: 0 of 3 layers");
    assert!(stored.kept_bytes() == of_whole);

    // A part that rounded plainly would cause about half of the difference to plain rounding.
    let to_split = whole.distance_to(&split);
    let to_plain = whole.distance_to(&stored.run(plain()).await);
    assert!(to_split < to_plain / 5.0, "{to_split} and {to_plain}");
}

#[tokio::test]
async fn the_result_of_an_encrypted_model_is_sealed() {
    let open = StoredModel::new("llama");
    let expected = open.run(calibrated()).await;
    let plaintext = open.kept_bytes();
    let excerpt = &plaintext[plaintext.len() / 2..][..32];

    let stored = StoredModel::new("llama").encrypted();
    let first = stored.run(calibrated()).await;
    assert_eq!(first.logprobs, expected.logprobs);
    assert!(!stored.kept_bytes().windows(32).any(|part| part == excerpt));

    let next = stored.run(calibrated()).await;
    assert_eq!(next.counts(), (0, 1), "{}", next.log);
    next.assert_same_results(&first);
}

#[tokio::test]
async fn weights_that_are_not_rounded_to_four_bits_are_not_calibrated() {
    let stored = StoredModel::new("llama");
    let int8 = |options| EngineOptions {
        quant: WeightQuantization::Int8,
        ..options
    };
    let run = stored.run(int8(calibrated())).await;
    assert_eq!(run.counts(), (0, 0), "{}", run.log);
    run.assert_same_results(&stored.run(int8(plain())).await);
}

#[test]
fn the_logits_of_a_benchmark_depend_on_its_rounding() {
    let model = golden("llama");
    let logits_with = |options: EngineOptions| {
        let mut runner = LogitsRunner::load(&model, &options).unwrap();
        let mut all = Vec::new();
        let collect = |_, logits: &[f32]| all.extend_from_slice(logits);
        runner.for_each_logits(&[1, 2, 3], collect).unwrap();
        all
    };
    assert!(logits_with(calibrated()) != logits_with(plain()));
}

#[test]
fn a_calibrated_engine_serves_adapters() {
    let model = golden("llama");
    let base = LoraBaseModel::from_weights(&WeightSource::open(&model.path).unwrap()).unwrap();
    let adapter = LoraTrainingState::new(&base, 4).adapter;
    let mut driver = BenchmarkEngineDriver::start(&model, &calibrated()).unwrap();
    driver.load_adapter(&adapter.to_bytes()).unwrap();
    driver.submit(&[1, 2, 3], 1, 0.0, EosPolicy::Ignore);
    let events = driver.next_events().unwrap();
    assert!(matches!(events[0].1, JobEvent::Tokens { .. }), "{events:?}");
}

#[test]
fn a_calibrated_engine_trains_adapters() {
    let mut driver = BenchmarkEngineDriver::start(&golden("llama"), &calibrated()).unwrap();
    let [first, second] = [1, 2].map(|number| {
        let step = TrainingStepRequest {
            run: ItemId(TurnId(1)),
            number,
            rank: 4,
            learning_rate: 1e-3,
            examples: vec![TrainingExample {
                tokens: vec![3, 1, 4, 15, 9, 2, 6],
                prompt: 2,
            }],
        };
        let task = JobTask::Tune(FineTuningWorkerRequest::Train(step));
        driver.submit_task(
            PriorityClass::default(),
            task,
            Vec::new(),
            SamplingOptions::default(),
        );
        let events = driver.next_events().unwrap();
        let [(_, JobEvent::Tuned(FineTuningWorkerResponse::Trained { loss }))] = events[..] else {
            panic!("{events:?}");
        };
        loss
    });
    assert!(second < first, "{first} and {second}");
}
