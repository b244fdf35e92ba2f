//! Compares answers about images with the reference, for every checkpoint that has an `images.json`: from
//! pixels and text, through the engine, to logits. `tests/golden/pictures.py` writes those files.

use std::task::{Context, Poll, Waker};

use izar_common::chat::{ChatMessage, Conversation, MessageRole};
use izar_common::image::{
    self, ImageSize, JobImages, MessageAttachment, PreprocessedImage, is_placeholder,
};
use izar_common::wire::Extensible;
use izar_models::images::ImageFeatures;
use izar_text::{ModelTokenizer, TokenizerBundle};

use super::*;

#[derive(Deserialize)]
struct File {
    marker: TokenId,
    cases: Vec<Written>,
}

#[derive(Deserialize)]
struct Written {
    parts: Vec<Part>,
    prompt: Vec<TokenId>,
    last_logits: Vec<f32>,
    greedy: Vec<TokenId>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Part {
    Text(String),
    Picture(u32, u32),
}

/// A case whose prompt has placeholders, and its images.
struct Question(Case, Vec<PreprocessedImage>);

/// As in `tests/golden/pictures.py`.
fn draw(width: u32, height: u32) -> Vec<u8> {
    let byte =
        |x: u32, y: u32, c: u32| (x * (3 + 2 * c) + y * (7 - c) + x * y / 5 + width + 40 * c) as u8;
    let pixel = |at: u32| [0, 1, 2].map(|colour| byte(at % width, at / width, colour));
    (0..width * height).flat_map(pixel).collect()
}

/// Every checkpoint with images, and its questions.
fn questions() -> Vec<(PathBuf, Vec<Question>)> {
    let given = std::env::var_os("IZAR_GOLDEN").map(PathBuf::from);
    let root =
        given.unwrap_or_else(|| concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden").into());
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root).unwrap() {
        let folder = entry.unwrap().path();
        let Ok(json) = std::fs::read(folder.join("images.json")) else {
            continue;
        };
        let File { marker, cases } = serde_json::from_slice(&json).unwrap();
        let tokenizer =
            ModelTokenizer::new(&TokenizerBundle::from_folder(&folder).unwrap()).unwrap();
        let all = cases.into_iter().map(|case| ask(&tokenizer, marker, case));
        found.push((folder, all.collect()));
    }
    assert!(!found.is_empty(), "no checkpoint reads images");
    found
}

/// Encodes the parts of a case, and compares the prompt with the reference's.
fn ask(text: &ModelTokenizer, marker: TokenId, case: Written) -> Question {
    let mut message = ChatMessage::new(MessageRole::User, "");
    let mut images = Vec::new();
    for part in case.parts {
        match part {
            Part::Text(text) => message.content += &text,
            Part::Picture(width, height) => {
                let size = ImageSize { width, height };
                let rgb = draw(width, height);
                images.push(
                    text.image_processor()
                        .unwrap()
                        .preprocess(size, &rgb)
                        .unwrap(),
                );
                message.attachments.push(MessageAttachment {
                    offset: message.content.len(),
                    field: String::new(),
                    source: image::AttachmentSource::File(String::new()),
                });
            }
        }
    }
    let chat = Conversation {
        images,
        ..vec![message].into()
    };
    let prompt = text.encode_chat(&chat).unwrap();
    let marked = prompt
        .iter()
        .map(|t| if is_placeholder(*t) { marker } else { *t });
    assert_eq!(marked.collect::<Vec<_>>(), case.prompt);

    let case = Case {
        prompt,
        last_logits: case.last_logits,
        argmax_per_position: Vec::new(),
        greedy: case.greedy,
    };
    Question(case, chat.images)
}

impl Question {
    /// Asks for the best `top` log-probabilities of each token.
    fn job(&self, delivered: usize, top: u8) -> WorkerJob {
        let mut job = job(&self.0, delivered);
        job.sampling.logprobs = Some(top);
        job.task = JobTask::Illustrated(Extensible(JobImages {
            adapter: None,
            images: self.1.clone(),
        }));
        job
    }
}

/// Checks every case with these options, which must be exact.
pub(super) fn check_answers(options: &ModelOptions) {
    for (folder, questions) in questions() {
        let name = format!("{} {:?}", folder.display(), options.kernel_choice);
        let jobs = questions.iter().map(|one| one.job(0, 20)).collect();
        let answers = answers_with(options.clone(), folder, (4, usize::MAX), jobs);
        for (Question(case, _), (tokens, logprobs)) in questions.iter().zip(answers) {
            // Log-probabilities differ from logits by a constant.
            let top = &logprobs[0].top;
            let shift = case.last_logits[top[0].0 as usize] - top[0].1;
            let mut logits = case.last_logits.clone();
            for (token, logprob) in top {
                logits[*token as usize] = logprob + shift;
            }
            let off = distance(&logits, &case.last_logits);
            assert!(top.len() == 20 && off <= TOLERANCE, "{name}: {off}");
            assert_eq!(tokens, case.greedy, "{name}");
        }
    }
}

#[test]
fn prompts_logits_and_answers_agree() {
    check_answers(&exact(
        izar_kernels::BackendPreference::Kernels(Isa::best()),
    ));
}

#[test]
fn the_reference_operations_agree_too() {
    check_answers(&exact(izar_kernels::BackendPreference::Reference));
}

#[test]
fn an_answer_has_the_same_bits_alone_in_a_batch_resumed_and_from_the_cache() {
    const DELIVERED: usize = 3;
    for (folder, questions) in questions() {
        let run = |max_batch, jobs| scored_answers(folder.clone(), (max_batch, usize::MAX), jobs);
        let jobs = |delivered| questions.iter().map(move |one| one.job(delivered, 2));
        let alone: Vec<_> = jobs(0).flat_map(|job| run(1, vec![job])).collect();
        // One at a time, the second of each finds the first one's blocks.
        for max_batch in [1, 8] {
            let twice = run(max_batch, jobs(0).chain(jobs(0)).collect());
            assert_eq!(twice, [&alone[..], &alone].concat(), "{}", folder.display());
        }
        for (whole, rest) in alone.iter().zip(run(4, jobs(DELIVERED).collect())) {
            assert_eq!(whole.1[DELIVERED..], rest.1, "{}", folder.display());
        }
    }
}

fn encode(
    folder: &Path,
    options: &ModelOptions,
    image: &PreprocessedImage,
) -> Result<ImageFeatures, String> {
    let mut encoding = load(folder, options)
        .vision_tower
        .unwrap()
        .encode(image.clone());
    let mut context = Context::from_waker(Waker::noop());
    loop {
        if let Poll::Ready(features) = encoding.as_mut().poll(&mut context) {
            return features;
        }
    }
}

#[test]
fn features_have_the_same_bits_on_every_processor_and_are_close_in_every_format() {
    for (folder, questions) in questions() {
        let name = folder.display();
        let image = &questions[0].1[0];
        let features = |weight_format, isa| {
            let options = ModelOptions {
                weight_format,
                ..exact(izar_kernels::BackendPreference::Kernels(isa))
            };
            encode(&folder, &options, image).unwrap().values
        };
        let expected = features(PackedWeightFormat::F32, Isa::Portable);
        assert!(
            features(PackedWeightFormat::F32, Isa::best()) == expected,
            "{name}"
        );
        for weight_format in [PackedWeightFormat::F16, PackedWeightFormat::Int4] {
            let off = distance(&features(weight_format, Isa::best()), &expected);
            assert!(off < 0.01, "{name} {weight_format:?}: {off}");
        }
    }
}

#[test]
fn an_image_for_another_model_is_refused() {
    for (folder, questions) in questions() {
        let options = exact(izar_kernels::BackendPreference::Kernels(Isa::best()));
        let good = &questions[0].1[0];
        let width = 7;
        let height = 1;
        for image in [
            PreprocessedImage::new(
                vec![ImageSize { width, height }],
                1,
                draw(width, height).into(),
            ),
            PreprocessedImage::new(good.views.clone(), good.tokens, good.pixels.slice(1..)),
        ] {
            let error = encode(&folder, &options, &image).unwrap_err();
            assert!(error.contains("another model"), "{error}");
        }
    }
}
