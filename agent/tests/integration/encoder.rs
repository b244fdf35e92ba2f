//! Compares the BERT encoder with sentence-transformers, using a small random checkpoint
//! (`tests/golden/bert`, whose `make.py` describes it), and checks that a vector depends only on its
//! own text. `published` does the same for the other families.

mod published;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use izar_common::chat::{
    EmbeddingInputs, JobEvent, JobTask, PriorityClass, SamplingOptions, TokenId, WorkerJob,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
use izar_common::wire::agent::{EngineOptions, WeightQuantization};
use izar_engine::EngineLifecycle;
use izar_engine::calibration::Calibrator;
use izar_engine::{registry, split};
use izar_formats::model::weights::WeightSource;
use izar_kernels::PackedWeightFormat;
use izar_kernels::cpu::isa::Isa;
use izar_models::ModelOptions;
use izar_models::encoder::TextEncoder;
use izar_text::{EmbeddingConfig, ModelTokenizer, PoolingMode, TokenizerBundle};
use serde::Deserialize;

/// The largest accepted error of a number in a vector of length 1.
const TOLERANCE: f32 = 1e-5;

/// How long the engine may take.
const LIMIT: Duration = Duration::from_secs(180);

#[derive(Deserialize)]
struct Golden {
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    text: String,
    tokens: Vec<TokenId>,
    /// What sentence-transformers returns: the mean, with length 1.
    vector: Vec<f32>,
    /// The vector of the first token.
    first: Vec<f32>,
}

fn folder() -> PathBuf {
    concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/bert").into()
}

fn cases() -> Vec<Case> {
    let text = std::fs::read(folder().join("embeddings.json")).unwrap();
    serde_json::from_slice::<Golden>(&text).unwrap().cases
}

fn bundle() -> TokenizerBundle {
    TokenizerBundle::from_encoder_folder(&folder()).unwrap()
}

fn load(
    embedding: EmbeddingConfig,
    kernel_choice: izar_kernels::BackendPreference,
    weight_format: PackedWeightFormat,
) -> TextEncoder {
    let source = WeightSource::open(&folder()).unwrap();
    let shape = source.check_encoder().unwrap().expect("it is an encoder");
    let options = ModelOptions {
        weight_format,
        kernel_choice,
        ..ModelOptions::default()
    };
    TextEncoder::load(shape, embedding, &source, &options).unwrap()
}

fn paths() -> Vec<izar_kernels::BackendPreference> {
    let available = Isa::ALL.into_iter().filter(|isa| isa.is_available());
    let kernels = available.map(izar_kernels::BackendPreference::Kernels);
    kernels
        .chain([izar_kernels::BackendPreference::Reference])
        .collect()
}

fn close(got: &[f32], expected: &[f32], tolerance: f32, what: &str) {
    assert_eq!(got.len(), expected.len(), "{what}");
    for (at, (a, b)) in got.iter().zip(expected).enumerate() {
        assert!(
            (a - b).abs() < tolerance,
            "{what}: number {at} is {a}, not {b}"
        );
    }
}

fn bits(vectors: &[Vec<f32>]) -> Vec<u32> {
    vectors.iter().flatten().map(|x| x.to_bits()).collect()
}

/// The checkpoint's tokenizer pads and truncates to 8 tokens, which must have no effect.
#[test]
fn texts_have_the_tokens_of_the_reference() {
    let tokenizer = ModelTokenizer::new(&bundle()).unwrap();
    for case in cases() {
        assert_eq!(
            tokenizer.encode(&case.text).unwrap(),
            case.tokens,
            "{}",
            case.text
        );
    }
    assert_eq!(
        (tokenizer.embedding_dimensions(), tokenizer.generates_text()),
        (Some(40), false)
    );
}

#[test]
fn vectors_agree_with_sentence_transformers() {
    let cases = cases();
    let inputs: Vec<&[TokenId]> = cases.iter().map(|case| &case.tokens[..]).collect();
    let made = bundle().embedding.unwrap();
    let first = EmbeddingConfig {
        pooling: PoolingMode::First,
        normalized: false,
        ..made
    };
    for path in paths() {
        let vectors = load(made, path, PackedWeightFormat::F32).embed(&inputs);
        for (case, vector) in cases.iter().zip(&vectors) {
            close(
                vector,
                &case.vector,
                TOLERANCE,
                &format!("{path:?} {}", case.text),
            );
        }
        // The format of a deployment, unless it names another.
        let vectors = load(made, path, PackedWeightFormat::Int16).embed(&inputs);
        for (case, vector) in cases.iter().zip(&vectors) {
            let cosine: f32 = vector.iter().zip(&case.vector).map(|(a, b)| a * b).sum();
            assert!(cosine > 0.9999, "{path:?} {}: {cosine}", case.text);
        }
        let vectors = load(first, path, PackedWeightFormat::F32).embed(&inputs);
        for (case, vector) in cases.iter().zip(&vectors) {
            close(
                vector,
                &case.first,
                1e-4,
                &format!("{path:?} {}", case.text),
            );
        }
    }
}

#[test]
fn a_vector_has_the_same_bits_alone_and_in_any_batch_and_with_every_instruction_set() {
    let cases = cases();
    let inputs: Vec<&[TokenId]> = cases.iter().map(|case| &case.tokens[..]).collect();
    let made = bundle().embedding.unwrap();
    for format in [
        PackedWeightFormat::F32,
        PackedWeightFormat::Int16,
        PackedWeightFormat::Int8,
    ] {
        let portable = load(
            made,
            izar_kernels::BackendPreference::Kernels(Isa::Portable),
            format,
        )
        .embed(&inputs);
        for isa in Isa::ALL.into_iter().filter(|isa| isa.is_available()) {
            let mut encoder = load(made, izar_kernels::BackendPreference::Kernels(isa), format);
            let alone: Vec<Vec<f32>> = inputs.iter().flat_map(|i| encoder.embed(&[i])).collect();
            assert_eq!(bits(&alone), bits(&portable), "{isa:?} {format:?}");
            let mut reversed: Vec<&[TokenId]> = inputs.iter().rev().copied().collect();
            reversed.push(inputs[0]);
            let mut vectors = encoder.embed(&reversed);
            vectors.pop();
            vectors.reverse();
            assert_eq!(bits(&vectors), bits(&portable), "{isa:?} {format:?}");
        }
    }
}

#[test]
fn a_cross_encoder_cuts_and_scores_pairs_like_transformers() {
    #[derive(Deserialize)]
    struct Pair {
        query: String,
        document: String,
        most: usize,
        tokens: Vec<TokenId>,
        logit: f32,
    }
    let folder = folder().with_file_name("bert-cross");
    let cases = std::fs::read(folder.join("scores.json")).unwrap();
    let cases: Vec<Pair> = serde_json::from_slice(&cases).unwrap();
    let bundle = TokenizerBundle::from_encoder_folder(&folder).unwrap();
    let tokenizer = ModelTokenizer::new(&bundle).unwrap();
    for case in &cases {
        let query = tokenizer
            .rerank_query(&case.query, usize::MAX, None)
            .unwrap();
        assert_eq!(
            query
                .pair_with(&case.document, usize::MAX, case.most)
                .unwrap(),
            case.tokens
        );
    }
    let pair = |query| {
        tokenizer
            .rerank_query(query, 40, None)
            .unwrap()
            .pair_with("a", 40, 40)
            .unwrap()
    };
    assert_eq!(
        pair("the [SEP] cat"),
        pair("the cat"),
        "only one separator begins the document"
    );

    let source = WeightSource::open(&folder).unwrap();
    let inputs: Vec<&[TokenId]> = cases.iter().map(|case| &case.tokens[..]).collect();
    let expected: Vec<f32> = cases.iter().map(|case| case.logit).collect();
    for kernel_choice in paths() {
        let shape = source.check_encoder().unwrap().unwrap();
        let options = ModelOptions {
            weight_format: PackedWeightFormat::F32,
            kernel_choice,
            ..ModelOptions::default()
        };
        let mut encoder =
            TextEncoder::load(shape, bundle.embedding.unwrap(), &source, &options).unwrap();
        close(
            &encoder.embed(&inputs).concat(),
            &expected,
            1e-4,
            &format!("{kernel_choice:?}"),
        );
    }
}

fn manifest(folder: &Path) -> (ModelManifest, Vec<PathBuf>) {
    let file = |name: &str| ManifestFileEntry {
        name: name.into(),
        hash: Hash([0; 32]),
        bytes: 0,
    };
    let names = ["config.json", "model.safetensors"];
    let manifest = ModelManifest {
        name: "tiny".into(),
        kind: ModelFormat::Safetensors,
        files: names.map(file).into(),
        text: file("text.json"),
        context: 32,
        vocabulary: 128,
        architecture: "bert".into(),
        encryption: None,
    };
    (manifest, names.map(|name| folder.join(name)).into())
}

#[test]
fn a_worker_embeds_jobs_side_by_side_and_refuses_to_write_text() {
    let (manifest, files) = manifest(&folder());
    let text = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(text.path(), serde_json::to_vec(&bundle()).unwrap()).unwrap();
    let options = EngineOptions {
        quant: WeightQuantization::F32,
        threads: 2,
        ..EngineOptions::default()
    };
    let (say, woken) = sync_channel(64);
    let wake = move || {
        // A pending wake-up is enough, because a poll takes everything that has happened.
        let _ = say.try_send(());
    };
    let bundle = Some(text.path().to_owned());
    let model = split::ModelLoadSpec {
        draft: None,
        manifest,
        files,
        key: None,
        engine: options,
        cpus: Vec::new(),
    };
    let mut engine = registry::start(model, bundle, Calibrator::default(), Arc::new(wake)).unwrap();
    while *engine.state() == EngineLifecycle::Loading {
        woken.recv_timeout(LIMIT).expect("the model loads in time");
        engine.poll(Instant::now());
    }
    assert_eq!(*engine.state(), EngineLifecycle::Ready);
    let now = Instant::now();
    let cases = cases();
    let job = |task, prompt| WorkerJob {
        turn: TurnId(1),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("tiny").unwrap(),
        revision: Hash([0; 32]),
        task,
        prompt,
        delivered: Vec::new(),
        sampling: SamplingOptions::default(),
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::default(),
        sealed_request: Vec::new(),
    };
    let embed = |cases: &[Case]| {
        let tokens = cases.iter().map(|case| &case.tokens[..]);
        let lengths = tokens.clone().map(|tokens| tokens.len() as u32).collect();
        let task = JobTask::Embed(EmbeddingInputs {
            lengths,
            delivered: 0,
        });
        job(task, tokens.collect::<Vec<_>>().concat())
    };
    engine.submit(now, 1, embed(&cases[..4]));
    engine.submit(now, 2, embed(&cases[4..]));
    engine.submit(now, 3, job(JobTask::Answer, vec![1, 2]));
    let mut vectors = [Vec::new(), Vec::new()];
    let mut ended = 0;
    while ended < 3 {
        for (number, event) in engine.poll(now) {
            match event {
                JobEvent::Embeddings {
                    first,
                    vectors: new,
                } => {
                    let own = &mut vectors[number as usize - 1];
                    assert_eq!(first as usize, own.len());
                    own.extend(new);
                }
                JobEvent::Done { usage, .. } => {
                    let own = if number == 1 {
                        &cases[..4]
                    } else {
                        &cases[4..]
                    };
                    let tokens: usize = own.iter().map(|case| case.tokens.len()).sum();
                    assert_eq!(usage.prompt_tokens as usize, tokens);
                    ended += 1;
                }
                JobEvent::Refused { reason } => panic!("job {number} was refused: {reason}"),
                JobEvent::Failed { reason, retryable } => {
                    assert!(number == 3 && !retryable, "job {number}: {reason}");
                    assert!(reason.contains("writes no text"), "{reason}");
                    ended += 1;
                }
                JobEvent::Tokens { .. }
                | JobEvent::Tuned(_)
                | JobEvent::Lost(_)
                | JobEvent::Progress(_)
                | JobEvent::CacheHit(_)
                | JobEvent::Drafted(_) => {
                    panic!("an encoder writes no text")
                }
            }
        }
        if ended < 3 {
            woken.recv_timeout(LIMIT).expect("an outcome in time");
        }
    }
    for (case, vector) in cases.iter().zip(vectors.iter().flatten()) {
        close(vector, &case.vector, TOLERANCE, &case.text);
    }
}
