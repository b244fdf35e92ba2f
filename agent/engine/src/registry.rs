//! The table of engines: how each kind is started.
//!
//! A new engine is a file beside this one that implements [`InferenceEngine`], a kind with its capabilities in
//! `izar_common::engines`, and a line in [`start`]. `ModelManifest::engine` in `common/src/manifest.rs` says
//! which models it runs. The compiler then asks for its default precision in `izar-admin`. It does not
//! ask about memory: for an engine with a cache, see where the controller names `ModelEngineKind::Decoder`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use izar_common::chat::TokenId;
use izar_common::draft::DraftMethod;
use izar_common::engines::ModelEngineKind;
use izar_common::manifest::ModelFormat;
use izar_common::wire::agent::{EngineOptions, KernelBackend};
use izar_formats::model::Error;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::LoadedModel;
use izar_models::encoder::TextEncoder;
use izar_models::whisper::WhisperModel;
use izar_text::{EmbeddingConfig, ModelTokenizer, WhisperTokens};

use crate::calibration::Calibrator;
use crate::draft::{DraftProposer, DraftSetup};
use crate::echo::EchoEngine;
use crate::embedder::{EmbeddingEngine, EmbeddingModelProperties};
use crate::executor::ModelExecutor;
use crate::inputs::EmbeddingInputLimits;
use crate::sampler::GrammarMaskService;
use crate::token_budget::TokenBudgetPolicy;
use crate::transcriber::TranscriptionEngine;
use crate::tuning::LoraCapableEngine;
use crate::{InferenceEngine, LanguageModelEngine, split};

/// An environment variable for tests: an echo worker is slower by this factor, from 1 to 1000, like
/// a throttled GPU. Models with weights ignore it.
const ECHO_SLOWDOWN_ENV: &str = "IZAR_ECHO_SLOWDOWN";

/// An environment variable for tests: an echo worker reports a fall-back with this reason, like a GPU that failed a
/// check.
const ECHO_FAKE_GPU_FALLBACK_ENV: &str = "IZAR_ECHO_FALL_BACK";

/// An environment variable for tests: a folder whose files hold the answers of echo workers. See
/// [`EchoEngine::with_holds`].
const ECHO_PAUSE_FILES_FOLDER_ENV: &str = "IZAR_ECHO_HOLD";

/// An environment variable for tests: a worker with a draft proposes all the tokens that it can, whatever they cost.
const FORCE_FULL_DRAFTS_ENV: &str = "IZAR_EAGER_DRAFT";

/// What an engine calls whenever there is something to poll.
pub type WakeCallback = Arc<dyn Fn() + Send + Sync>;

type EngineStartResult = anyhow::Result<Box<dyn InferenceEngine>>;

/// Creates the engine for a model, which it loads on its own thread. Only language models are calibrated.
pub fn start(
    spec: split::ModelLoadSpec,
    text_bundle: Option<PathBuf>,
    calibrator: Calibrator,
    wake: WakeCallback,
) -> EngineStartResult {
    let started = match spec.manifest.engine() {
        ModelEngineKind::Echo => start_echo(&spec),
        ModelEngineKind::Decoder => start_decoder(spec, text_bundle, calibrator, wake),
        ModelEngineKind::Encoder => start_encoder(spec, text_bundle, wake),
        ModelEngineKind::Speech => start_speech(spec, text_bundle, wake),
        ModelEngineKind::External => bail!("the model was imported for an external engine"),
    };
    started.context("start the engine")
}

fn start_echo(spec: &split::ModelLoadSpec) -> EngineStartResult {
    let ModelFormat::Echo {
        first_token_us,
        next_token_us,
    } = spec.manifest.kind
    else {
        bail!("the echo engine reads no weights")
    };
    let context = match spec.engine.max_context {
        0 => spec.manifest.context,
        requested => requested.min(spec.manifest.context),
    };
    if let Ok(reason) = std::env::var(ECHO_FAKE_GPU_FALLBACK_ENV) {
        startup::report(ModelStartupEvent::FellBack(reason));
    }
    let slowdown_factor = parse_slowdown(std::env::var(ECHO_SLOWDOWN_ENV).ok().as_deref());
    let echo = EchoEngine::new(
        first_token_us.saturating_mul(slowdown_factor),
        next_token_us.saturating_mul(slowdown_factor),
        context as usize,
    );
    let hold_folder = std::env::var_os(ECHO_PAUSE_FILES_FOLDER_ENV).map(PathBuf::from);
    Ok(Box::new(echo.with_holds(hold_folder)))
}

fn start_decoder(
    spec: split::ModelLoadSpec,
    text_bundle: Option<PathBuf>,
    calibrator: Calibrator,
    wake: WakeCallback,
) -> EngineStartResult {
    let mut grammar_backend = GrammarMaskService::new(text_bundle.clone());
    if spec.engine.device.is_cuda() {
        grammar_backend = grammar_backend.with_threads(spec.thread_config(0).count);
    }
    let engine_spec = spec.clone();
    let load = move || {
        let importance =
            calibrator.importance_matrix(&spec, || load_tokenizer(text_bundle.as_deref()))?;
        let mut loaded = spec.load_model(importance)?;
        if let Some(text_bundle) = text_bundle {
            loaded.eos_tokens.extend(read_eos_tokens(&text_bundle)?);
        }
        let draft_setup = load_draft_setup(&spec, &loaded)?;
        Ok((loaded, draft_setup))
    };
    let executor_wake = wake.clone();
    let executor =
        ModelExecutor::start_with_draft(engine_spec.thread_config(0), load, move || {
            executor_wake()
        })?;
    let lm = LanguageModelEngine::new(
        executor,
        grammar_backend,
        engine_spec.engine.max_batch as usize,
    );
    let lm = lm.with_budget_policy(budget_policy_for(&engine_spec.engine));
    Ok(Box::new(LoraCapableEngine::new(lm, engine_spec, wake)))
}

/// Only our kernels on NVIDIA's GPUs keep memory for large chunks.
fn budget_policy_for(options: &EngineOptions) -> TokenBudgetPolicy {
    if options.device.is_cuda() && options.kernels != KernelBackend::Reference {
        TokenBudgetPolicy::gpu()
    } else {
        TokenBudgetPolicy::cpu()
    }
}

/// Loads the draft proposer for a model that has just been loaded.
fn load_draft_setup(
    spec: &split::ModelLoadSpec,
    loaded: &LoadedModel,
) -> Result<Option<DraftSetup>, izar_models::Error> {
    let missing = |reason| {
        Err(izar_models::Error::InvalidOptions(format!(
            "draft: {reason}"
        )))
    };
    let proposer = match (&spec.engine.draft, &spec.draft) {
        (None, _) => return Ok(None),
        (Some(DraftMethod::Ngram), _) => DraftProposer::Ngram,
        (Some(DraftMethod::Mtp), _) if loaded.max_draft_tokens > 0 => DraftProposer::DraftLayers,
        (Some(DraftMethod::Mtp), _) => return missing("the checkpoint has no draft layers"),
        (Some(DraftMethod::Model { .. }), Some(draft)) => DraftProposer::Model(
            izar_models::draft::load(draft, &spec.engine, loaded.kv_blocks)?.into(),
        ),
        (Some(DraftMethod::Model { .. }), None) => return missing("the agent sent no draft model"),
    };
    let is_eager = std::env::var_os(FORCE_FULL_DRAFTS_ENV).is_some();
    Ok(Some(DraftSetup { proposer, is_eager }))
}

fn start_encoder(
    spec: split::ModelLoadSpec,
    text_bundle: Option<PathBuf>,
    wake: WakeCallback,
) -> EngineStartResult {
    let threads = spec.thread_config(0);
    let max_batch = spec.engine.max_batch as usize;
    let load = move || load_encoder(&spec, text_bundle.as_deref());
    let embedder = EmbeddingEngine::start(threads, max_batch, load, move || wake())?;
    Ok(Box::new(embedder))
}

fn start_speech(
    spec: split::ModelLoadSpec,
    text_bundle: Option<PathBuf>,
    wake: WakeCallback,
) -> EngineStartResult {
    let threads = spec.thread_config(0);
    let load = move || load_whisper(&spec, text_bundle.as_deref());
    Ok(Box::new(TranscriptionEngine::start(
        threads,
        load,
        move || wake(),
    )?))
}

fn parse_slowdown(value: Option<&str>) -> u64 {
    value
        .and_then(|value| value.parse().ok())
        .map_or(1, |times: u64| times.clamp(1, 1_000))
}

/// Loads a speech model.
fn load_whisper(
    spec: &split::ModelLoadSpec,
    text_bundle: Option<&Path>,
) -> Result<(WhisperModel, EmbeddingInputLimits), izar_models::Error> {
    #[derive(serde::Deserialize)]
    struct TokenizerBundleSpeechSection {
        speech: WhisperTokens,
    }
    let options = spec.model_options()?;
    let text_bundle = text_bundle.ok_or_else(|| Error::NoFile(spec.manifest.text.name.clone()))?;
    let TokenizerBundleSpeechSection { speech } = read_bundle_section(text_bundle)?;
    let source = spec.open_weights()?;
    let shape = source.check_whisper()?;
    let shape = shape.ok_or_else(|| Error::NoFile("config.json of Whisper".into()))?;
    let limits = EmbeddingInputLimits {
        max_context: shape.max_context,
        vocab_size: shape.vocab_size,
    };
    Ok((
        WhisperModel::load(shape, speech, &source, &options)?,
        limits,
    ))
}

/// Loads an embedding model.
fn load_encoder(
    spec: &split::ModelLoadSpec,
    text_bundle: Option<&Path>,
) -> Result<(TextEncoder, EmbeddingModelProperties), izar_models::Error> {
    #[derive(serde::Deserialize)]
    struct TextBundleEmbeddingConfig {
        embedding: EmbeddingConfig,
    }
    let mut options = spec.model_options()?;
    let manifest = &spec.manifest;
    let text_bundle = text_bundle.ok_or_else(|| Error::NoFile(manifest.text.name.clone()))?;
    let TextBundleEmbeddingConfig { embedding } = read_bundle_section(text_bundle)?;
    let source = spec.open_weights()?;
    let shape = embedding.check_weights(&source)?;
    let context = match spec.engine.max_context {
        0 => manifest.context,
        requested => requested.min(manifest.context),
    };
    options.max_context = shape.max_context.min(context as usize);
    let properties = EmbeddingModelProperties {
        limits: EmbeddingInputLimits {
            max_context: options.max_context,
            vocab_size: shape.vocab_size,
        },
        dimensions: shape.hidden_size,
    };
    Ok((
        TextEncoder::load(shape, embedding, &source, &options)?,
        properties,
    ))
}

fn load_tokenizer(text_bundle: Option<&Path>) -> anyhow::Result<ModelTokenizer> {
    let bundle = read_bundle_section(text_bundle.context("the model has no tokenizer")?)?;
    Ok(ModelTokenizer::new(&bundle)?)
}

/// Reads the EOS tokens of a text bundle. The model's own files often name fewer.
fn read_eos_tokens(text_bundle: &Path) -> Result<Vec<TokenId>, Error> {
    #[derive(serde::Deserialize)]
    struct TextBundleEosTokens {
        eos: Vec<TokenId>,
    }
    read_bundle_section(text_bundle).map(|TextBundleEosTokens { eos }| eos)
}

/// Reads some fields of a text bundle.
fn read_bundle_section<T: serde::de::DeserializeOwned>(text_bundle: &Path) -> Result<T, Error> {
    let file = text_bundle.display().to_string();
    let bytes = std::fs::read(text_bundle).map_err(|source| Error::Read {
        file: file.clone(),
        source,
    })?;
    serde_json::from_slice(&bytes).map_err(|error| Error::Format {
        file,
        reason: format!("not a text bundle: {error}"),
    })
}
