//! The table of engines: how each kind is started.
//!
//! A new engine is a file beside this one that implements [`Engine`], a kind with its capabilities in
//! `izar_common::engines`, and a line in [`start`]. `Manifest::engine` in `common/src/manifest.rs` says
//! which models it runs. The compiler then asks for its default precision in `izar-admin`. It does not
//! ask about memory: for an engine with a cache, see where the controller names `EngineKind::Decoder`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use izar_common::chat::Token;
use izar_common::draft::Draft;
use izar_common::engines::EngineKind;
use izar_common::manifest::Kind;
use izar_common::wire::agent::{EngineOptions, Kernels};
use izar_formats::model::Error;
use izar_kernels::startup::{self, Event};
use izar_models::Loaded;
use izar_models::encoder::Encoder;
use izar_models::whisper::Whisper;
use izar_text::{Embedding, Speech};

use crate::draft::{Drafting, Proposer};
use crate::echo::Echo;
use crate::embedder::{Embedder, Facts};
use crate::executor::Executor;
use crate::inputs::Limits;
use crate::pace::Pace;
use crate::sampler::Grammars;
use crate::transcriber::Transcriber;
use crate::tuning::Tunable;
use crate::{Engine, Lm, split};

/// An environment variable for tests: an echo worker is slower by this factor, from 1 to 1000, like
/// a throttled card. Models with weights ignore it.
const SLOWDOWN: &str = "IZAR_ECHO_SLOWDOWN";

/// Another one: an echo worker reports a fall-back with this reason, like a card that failed a check.
const FALL_BACK: &str = "IZAR_ECHO_FALL_BACK";

/// Another one: a folder whose files hold the answers of echo workers. See [`Echo::with_holds`].
const HOLD: &str = "IZAR_ECHO_HOLD";

/// And another: a worker with a draft proposes all the tokens that it can, whatever they cost.
const EAGER_DRAFT: &str = "IZAR_EAGER_DRAFT";

/// What an engine calls whenever there is something to poll.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

type Started = anyhow::Result<Box<dyn Engine>>;

/// Creates the engine for a model, which it loads on its own thread. `text` is the model's text bundle.
pub fn start(model: split::Load, text: Option<PathBuf>, wake: Wake) -> Started {
    let started = match model.manifest.engine() {
        EngineKind::Echo => echo(&model),
        EngineKind::Decoder => decoder(model, text, wake),
        EngineKind::Encoder => encoder(model, text, wake),
        EngineKind::Speech => speech(model, text, wake),
        EngineKind::External => bail!("the model was imported for an external engine"),
    };
    started.context("start the engine")
}

fn echo(model: &split::Load) -> Started {
    let Kind::Echo {
        first_token_us,
        next_token_us,
    } = model.manifest.kind
    else {
        bail!("the echo engine reads no weights")
    };
    let context = match model.engine.max_context {
        0 => model.manifest.context,
        asked => asked.min(model.manifest.context),
    };
    if let Ok(reason) = std::env::var(FALL_BACK) {
        startup::report(Event::FellBack(reason));
    }
    let slower = slowdown(std::env::var(SLOWDOWN).ok().as_deref());
    let echo = Echo::new(
        first_token_us.saturating_mul(slower),
        next_token_us.saturating_mul(slower),
        context as usize,
    );
    let holds = std::env::var_os(HOLD).map(PathBuf::from);
    Ok(Box::new(echo.with_holds(holds)))
}

fn decoder(model: split::Load, text: Option<PathBuf>, wake: Wake) -> Started {
    let mut grammars = Grammars::new(text.clone());
    if model.engine.device.is_cuda() {
        grammars = grammars.with_threads(model.threads(0).count);
    }
    let base = model.clone();
    let load = move || {
        let mut loaded = model.model()?;
        if let Some(text) = text {
            loaded.eos.extend(ends(&text)?);
        }
        let drafting = drafting(&model, &loaded)?;
        Ok((loaded, drafting))
    };
    let woken = wake.clone();
    let executor = Executor::start_drafting(base.threads(0), load, move || woken())?;
    let lm = Lm::new(executor, grammars, base.engine.max_batch as usize);
    let lm = lm.with_pace(pace(&base.engine));
    Ok(Box::new(Tunable::new(lm, base, wake)))
}

/// Only our kernels on NVIDIA's cards keep memory for large chunks.
fn pace(engine: &EngineOptions) -> Pace {
    match engine.device.is_cuda() && engine.kernels != Kernels::Reference {
        true => Pace::card(),
        false => Pace::cpu(),
    }
}

/// Loads what proposes tokens for a model that has just been loaded.
fn drafting(model: &split::Load, loaded: &Loaded) -> Result<Option<Drafting>, izar_models::Error> {
    let missing = |what| Err(izar_models::Error::Options(format!("draft: {what}")));
    let proposer = match (&model.engine.draft, &model.draft) {
        (None, _) => return Ok(None),
        (Some(Draft::Ngram), _) => Proposer::Ngram,
        (Some(Draft::Mtp), _) if loaded.draft_tokens > 0 => Proposer::Layers,
        (Some(Draft::Mtp), _) => return missing("the checkpoint has no draft layers"),
        (Some(Draft::Model { .. }), Some(draft)) => {
            Proposer::Model(izar_models::draft::load(draft, &model.engine, loaded.blocks)?.into())
        }
        (Some(Draft::Model { .. }), None) => return missing("the agent sent no draft model"),
    };
    let is_eager = std::env::var_os(EAGER_DRAFT).is_some();
    Ok(Some(Drafting { proposer, is_eager }))
}

fn encoder(model: split::Load, text: Option<PathBuf>, wake: Wake) -> Started {
    let threads = model.threads(0);
    let max_batch = model.engine.max_batch as usize;
    let load = move || load_encoder(&model, text.as_deref());
    let embedder = Embedder::start(threads, max_batch, load, move || wake())?;
    Ok(Box::new(embedder))
}

fn speech(model: split::Load, text: Option<PathBuf>, wake: Wake) -> Started {
    let threads = model.threads(0);
    let load = move || load_whisper(&model, text.as_deref());
    Ok(Box::new(Transcriber::start(threads, load, move || wake())?))
}

fn slowdown(value: Option<&str>) -> u64 {
    value
        .and_then(|value| value.parse().ok())
        .map_or(1, |times: u64| times.clamp(1, 1_000))
}

/// Loads a speech model.
fn load_whisper(
    model: &split::Load,
    text: Option<&Path>,
) -> Result<(Whisper, Limits), izar_models::Error> {
    #[derive(serde::Deserialize)]
    struct Heard {
        speech: Speech,
    }
    let options = model.options()?;
    let text = text.ok_or_else(|| Error::NoFile(model.manifest.text.name.clone()))?;
    let (Heard { speech }, source) = (part_of(text)?, model.source()?);
    let shape = source.check_whisper()?;
    let shape = shape.ok_or_else(|| Error::NoFile("config.json of Whisper".into()))?;
    let limits = Limits {
        context: shape.context,
        vocabulary: shape.vocabulary,
    };
    Ok((Whisper::load(shape, speech, &source, &options)?, limits))
}

/// Loads an embedding model.
fn load_encoder(
    model: &split::Load,
    text: Option<&Path>,
) -> Result<(Encoder, Facts), izar_models::Error> {
    #[derive(serde::Deserialize)]
    struct Made {
        embedding: Embedding,
    }
    let mut options = model.options()?;
    let manifest = &model.manifest;
    let text = text.ok_or_else(|| Error::NoFile(manifest.text.name.clone()))?;
    let Made { embedding } = part_of(text)?;
    let source = model.source()?;
    let shape = embedding.check(&source)?;
    let context = match model.engine.max_context {
        0 => manifest.context,
        asked => asked.min(manifest.context),
    };
    options.max_context = shape.context.min(context as usize);
    let facts = Facts {
        limits: Limits {
            context: options.max_context,
            vocabulary: shape.vocabulary,
        },
        dimensions: shape.hidden,
    };
    Ok((Encoder::load(shape, embedding, &source, &options)?, facts))
}

/// Reads the end tokens of a text bundle. The model's own files often name fewer.
fn ends(text: &Path) -> Result<Vec<Token>, Error> {
    #[derive(serde::Deserialize)]
    struct Ends {
        eos: Vec<Token>,
    }
    part_of(text).map(|Ends { eos }| eos)
}

/// Reads some fields of a text bundle.
fn part_of<T: serde::de::DeserializeOwned>(text: &Path) -> Result<T, Error> {
    let file = text.display().to_string();
    let bytes = std::fs::read(text).map_err(|source| Error::Read {
        file: file.clone(),
        source,
    })?;
    serde_json::from_slice(&bytes).map_err(|error| Error::Format {
        file,
        reason: format!("not a text bundle: {error}"),
    })
}
