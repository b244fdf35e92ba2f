//! Runs the engine with a tower and a model that only record what they are given.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{Receiver, sync_channel};

use izar_common::chat::{JobEvent, JobTask};
use izar_common::image::ImageSize;
use izar_kernels::Logits;
use izar_kernels::cpu::pool::ThreadPoolConfig;
use izar_models::images::yield_now;
use izar_models::{CausalLm, ForwardBatch, LoadedModel, WarmUpPlan};

use super::*;
use crate::draft::{DraftProposer, DraftSetup};
use crate::executor::ModelExecutor;
use crate::sampler::GrammarMaskService;
use crate::{InferenceEngine, JobEventList, LanguageModelEngine};

/// The tower cannot encode an image of this shade.
const UNREADABLE: u8 = 13;

#[derive(Default)]
struct Record {
    encodings: AtomicUsize,
    /// Encodings do not end while this is set.
    is_slow: AtomicBool,
    /// The features that the model was given.
    rows: Mutex<Vec<f32>>,
}

struct Model(Arc<Record>);

struct Bench {
    engine: LanguageModelEngine,
    woken: Receiver<()>,
    record: Arc<Record>,
}

fn image(shade: u8, tokens: u32) -> PreprocessedImage {
    let size = ImageSize {
        width: 1,
        height: 1,
    };
    PreprocessedImage::new(vec![size], tokens, vec![shade; 3].into())
}

fn rows(image: &PreprocessedImage) -> Vec<f32> {
    let first = 10_000 * u32::from(image.pixels[0]);
    (first..first + image.tokens).map(|n| n as f32).collect()
}

/// The images follow `before`, and a token of text follows every seven placeholders.
fn job(before: &[TokenId], images: &[PreprocessedImage]) -> WorkerJob {
    let mut prompt = before.to_vec();
    for image in images {
        for line in Vec::from_iter(image.placeholders()).chunks(7) {
            prompt.extend(line.iter().chain(&[3]));
        }
    }
    let mut job = crate::sequence::tests::job(&prompt, &[], 40);
    job.task = JobTask::answer(None, images.to_vec());
    job.sampling.repetition_penalty = 1.1;
    job
}

impl VisionTower for Record {
    fn encode(self: Arc<Self>, image: PreprocessedImage) -> ImageEncodingFuture {
        self.encodings.fetch_add(1, Relaxed);
        Box::pin(async move {
            while self.is_slow.load(Relaxed) {
                yield_now().await;
            }
            match image.pixels[0] {
                UNREADABLE => Err("unreadable".into()),
                _ => Ok(ImageFeatures {
                    width: 1,
                    values: rows(&image),
                }),
            }
        })
    }

    fn weight_bytes(&self) -> usize {
        0
    }
}

impl CausalLm for Model {
    fn forward(&mut self, batch: &ForwardBatch) -> Logits {
        let features = batch.chunks.iter().flat_map(|c| &c.images.features.values);
        let placeholders = batch.tokens.iter().filter(|t| is_placeholder(**t));
        assert_eq!(features.clone().count(), placeholders.count());
        self.0.rows.lock().unwrap().extend(features);
        Logits::new(vec![0.0; 16 * batch.logit_rows().len()], 16)
    }

    fn weight_bytes(&self) -> usize {
        0
    }
}

impl Bench {
    fn start() -> Self {
        Self::drafting(|_| None)
    }

    /// `proposer` gets another model like the first.
    fn drafting(proposer: fn(LoadedModel) -> Option<DraftProposer>) -> Self {
        let record = Arc::new(Record::default());
        let load = || LoadedModel {
            model: Box::new(Model(record.clone())),
            vision_tower: Some(record.clone()),
            max_context: 4000,
            vocab_size: 16,
            eos_tokens: Vec::new(),
            kv_blocks: 1000,
            max_state_checkpoints: None,
            checkpoint_cost_tokens: 0,
            warm_up: WarmUpPlan::NONE,
            can_schedule_ahead: true,
            max_draft_tokens: 0,
            is_recurrent: false,
        };
        let (say, woken) = sync_channel(16);
        let is_eager = true;
        let draft_setup = proposer(load()).map(|proposer| DraftSetup { proposer, is_eager });
        let loaded = (load(), draft_setup);
        let executor = ModelExecutor::start_with_draft(
            ThreadPoolConfig::unpinned(1),
            || Ok(loaded),
            move || _ = say.send(()),
        );
        let mut engine =
            LanguageModelEngine::new(executor.unwrap(), GrammarMaskService::new(None), 4);
        woken.recv().unwrap();
        engine.poll(Instant::now());
        Self {
            engine,
            woken,
            record,
        }
    }

    fn end_of(&mut self, number: u64) -> JobEvent {
        loop {
            let events: JobEventList = self.engine.poll(Instant::now());
            if let Some((_, end)) = events
                .into_iter()
                .find(|(n, e)| *n == number && e.is_last())
            {
                return end;
            }
            self.woken.recv_timeout(Duration::from_secs(180)).unwrap();
        }
    }

    /// Returns the number of encodings that the job needed, and the features that the model got.
    fn answer(&mut self, job: WorkerJob) -> (usize, Vec<f32>) {
        self.engine.submit(Instant::now(), 0, job);
        let end = self.end_of(0);
        assert!(matches!(end, JobEvent::Done { .. }), "{end:?}");
        let rows = std::mem::take(&mut *self.record.rows.lock().unwrap());
        (self.record.encodings.swap(0, Relaxed), rows)
    }
}

#[test]
fn an_image_is_encoded_once_for_each_tenant() {
    let mut bench = Bench::start();
    let images = [image(1, 700), image(2, 30)];
    let all: Vec<f32> = images.iter().flat_map(rows).collect();
    assert_eq!(bench.answer(job(&[5], &images)), (2, all.clone()));

    // Another question before the images.
    assert_eq!(bench.answer(job(&[6], &images)), (0, all.clone()));

    // The prefix cache has all but the last block, which begins in the second image.
    let (encodings, rest) = bench.answer(job(&[5], &images));
    assert!(encodings == 0 && rest.len() < 16 && all.ends_with(&rest));

    let other = [image(1, 700), image(3, 30)];
    let (encodings, rest) = bench.answer(job(&[5], &other));
    assert!(encodings == 1 && rest.ends_with(&rows(&other[1])));

    let mut stranger = job(&[5], &images);
    stranger.cache_salt = [1; 16];
    assert_eq!(bench.answer(stranger), (2, all));
}

#[test]
fn other_prompts_and_answers_go_on_while_an_image_is_encoded() {
    let mut bench = Bench::start();
    bench.record.is_slow.store(true, Relaxed);
    bench
        .engine
        .submit(Instant::now(), 1, job(&[5], &[image(1, 9)]));
    assert_eq!(bench.answer(job(&[7; 1500], &[])), (1, Vec::new()));

    bench.record.is_slow.store(false, Relaxed);
    assert!(matches!(bench.end_of(1), JobEvent::Done { .. }));
    assert_eq!(
        bench.record.encodings.load(Relaxed),
        0,
        "it did not start over"
    );
}

#[test]
fn a_job_whose_images_are_wrong_fails_alone() {
    let mut bench = Bench::start();
    let mut end = |job| {
        bench.engine.submit(Instant::now(), 1, job);
        format!("{:?}", bench.end_of(1))
    };
    assert!(end(job(&[5], &[image(UNREADABLE, 9)])).contains("unreadable"));

    let changes: [fn(&mut WorkerJob); 5] = [
        |job| job.task.images_mut()[0] = image(2, 9),
        |job| job.task.images_mut()[0].pixels.clear(),
        |job| job.prompt.insert(0, TokenId::MAX),
        |job| _ = job.prompt.remove(1),
        |job| _ = job.prompt.pop(),
    ];
    for change in changes {
        let mut job = job(&[5], &[image(1, 9)]);
        change(&mut job);
        assert!(end(job).contains("does not match its images"));
    }
    assert_eq!(
        bench.answer(job(&[5], &[image(1, 9)])).1,
        rows(&image(1, 9))
    );
}

/// Either model panics at a placeholder without features.
#[test]
fn no_draft_proposes_or_reads_a_placeholder() {
    let proposers: [fn(LoadedModel) -> Option<DraftProposer>; 2] = [
        |_| Some(DraftProposer::Ngram),
        |draft| Some(DraftProposer::Model(draft.into())),
    ];
    for proposer in proposers {
        // The model always draws 0, which the image has followed.
        let images = [image(1, 30)];
        let (_, features) = Bench::drafting(proposer).answer(job(&[0], &images));
        assert_eq!(features, rows(&images[0]));
    }
}
