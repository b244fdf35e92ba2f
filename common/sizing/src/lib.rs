//! How much memory a language model needs, computed before any weight is read.
//!
//! Workers size their caches with this arithmetic, the planner places them by it, and `izar models
//! plan` prints it. Figures are for one process or card, the fullest if the model is split. The agent's
//! golden tests compare them with what is loaded. This crate may use `izar-common` and `izar-formats`.
#![forbid(unsafe_code)]

mod adapters;
mod cache;
mod draft;
mod draft_layers;
mod steps;
mod storage;
mod vision;
mod weights;
mod windows;

use std::sync::Arc;

use izar_common::wire::agent::{CACHE_BYTES, EngineOptions, Kernels, Quant};
use izar_formats::model::Error;
use izar_formats::model::config::draft::Draft;
use izar_formats::model::config::{Config, FeedForward, LayerSpec};
use izar_formats::model::encoder::Encoder;
use izar_formats::model::vision::Vision;
use izar_formats::model::weights::Source;
use izar_formats::model::whisper::Whisper;

pub use adapters::adapter_budget;
pub use cache::{Cache, EXTRA_SEQUENCES};
pub use draft::draft_options;
use draft_layers::DraftLayers;
use steps::SPARE_BYTES;
pub use steps::{CARD_CHUNK, CARD_PAIRS, GRAPHS, connection_bytes};
use storage::Precision;
pub use storage::Storage;
pub use vision::{FEATURE_BYTES, quant_of_vision};
use weights::{Checkpoint, Weights};
pub use windows::Lookback;

/// The formats that any device has, from the smallest to the largest.
pub const FORMATS: [Quant; 4] = [Quant::Int4, Quant::Int8, Quant::F16, Quant::F32];

/// Limits for a configuration without weights, which can claim any size. The largest published models
/// have a tenth of the experts, counted over all layers, and a sixtieth of the parameters.
pub const EXPERT_LIMIT: usize = 250_000;
pub const PARAMETER_LIMIT: u64 = 100_000_000_000_000;

/// Everything about a language model that decides its memory.
#[derive(Debug, Clone, PartialEq)]
pub struct Footprint {
    config: Config,
    weights: Weights,
    vision: Option<Vision>,
    /// Or why it has none.
    draft_layers: Result<DraftLayers, String>,
    /// The draft model that is loaded beside it.
    draft: Option<Arc<Footprint>>,
}

// The floats of a configuration come from JSON, or were checked to be finite.
impl Eq for Footprint {}

impl Footprint {
    /// Reads the headers of a checkpoint.
    pub fn read(source: &Source) -> Result<Self, Error> {
        source.check_vision()?;
        Ok(Self::new(&source.check()?, source))
    }

    /// Like `read`, for a checkpoint that has been checked.
    pub fn new(config: &Config, source: &Source) -> Self {
        let draft = source.check_draft(config);
        Self {
            vision: source.check_vision().ok().flatten(),
            ..Self::of(config.clone(), &Checkpoint::read(source), draft)
        }
    }

    /// Reads `config.json` alone, and assumes that tensors have the formats that it declares.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Self, Error> {
        if matches!(Encoder::from_json(file, text), Ok(Some(_)))
            || matches!(Whisper::from_json(file, text), Ok(Some(_)))
        {
            return Err(Error::Format { file: file.to_owned(), reason: "not a language model; encoders and speech models take about the size of their files".into() });
        }
        let config = Config::from_json(file, text)?;
        let too_large = |limit: u64, what| Error::Format {
            file: file.to_owned(),
            reason: format!("the model has more than {limit} {what}; check its sizes"),
        };
        let experts = config.layers.iter().filter_map(LayerSpec::experts);
        if experts.map(|experts| experts.count).sum::<usize>() > EXPERT_LIMIT {
            return Err(too_large(EXPERT_LIMIT as u64, "experts"));
        }
        let elements = |shape: &[usize]| shape.iter().map(|size| *size as f64).product::<f64>();
        let parameters: f64 = config
            .tensors()
            .iter()
            .map(|one| elements(&one.shape))
            .sum();
        if parameters > PARAMETER_LIMIT as f64 {
            return Err(too_large(PARAMETER_LIMIT, "parameters"));
        }
        let draft = Draft::from_json(file, text, &config);
        Ok(Self {
            // If they are unsupported, the model can still be served as text.
            vision: Vision::from_json(file, text).ok().flatten(),
            ..Self::of(config, &Checkpoint::declared(text), draft)
        })
    }

    fn of(config: Config, checkpoint: &Checkpoint<'_>, draft: Result<Draft, Error>) -> Self {
        let weights = Weights::new(&config, checkpoint);
        Self {
            draft_layers: DraftLayers::new(draft, &config, &weights, checkpoint),
            weights,
            vision: None,
            config,
            draft: None,
        }
    }

    /// Whether int4 holds the checkpoint's layers without rounding them.
    pub fn is_int4(&self) -> bool {
        self.weights.precision == Precision::FourBits
    }

    /// Whether the model is a mixture of experts.
    pub fn has_experts(&self) -> bool {
        let layers = &self.config.layers;
        layers.iter().any(|layer| layer.experts().is_some())
    }

    /// The most parts of a split: each needs a head.
    pub fn max_split(&self) -> u32 {
        let heads = self.config.layers.iter().map(|layer| layer.heads);
        heads.min().unwrap_or(1) as u32
    }

    /// The most tokens of a sequence, if the cache is large enough.
    pub fn context(&self, engine: &EngineOptions) -> u64 {
        match engine.max_context {
            0 => self.config.context as u64,
            asked => u64::from(asked).min(self.config.context as u64),
        }
    }

    pub fn cache(&self, engine: &EngineOptions) -> Cache {
        let layers = self.used_layers(engine).map(|layers| &layers.shape);
        Cache::new(&self.config, engine)
            .with_layers(layers, &self.config, engine)
            .beside(self.draft.as_deref(), engine)
    }

    /// The cache of a card on which the weights and the steps leave `left_bytes`, if no size is stated.
    pub fn rest_of_card(&self, engine: &EngineOptions, left_bytes: u64) -> u64 {
        match engine.kernels {
            // The reference operations keep the cache in f32, and copy it at each step.
            Kernels::Reference => CACHE_BYTES.min(left_bytes / 4),
            // The cards agree on a size. Then each checks again, when a little less may be free.
            _ if engine.split > 1 => left_bytes - left_bytes / 100,
            _ => left_bytes,
        }
    }

    /// All memory except for the cache.
    pub fn fixed_bytes(&self, engine: &EngineOptions) -> u64 {
        self.weight_bytes(engine) + self.step_bytes(engine) + self.draft_bytes(engine)
    }

    pub fn weight_bytes(&self, engine: &EngineOptions) -> u64 {
        let quant = quant_in_memory(engine);
        let vision = self.vision.as_ref();
        let vision = vision.map_or(0, |vision| {
            vision::weight_bytes(vision, quant, engine.device)
        });
        let split = engine.split.max(1) as usize;
        let bytes = |weights: &Weights| weights.bytes(quant, engine.device, split);
        let layers = self.used_layers(engine);
        vision + bytes(&self.weights) + layers.map_or(0, |layers| bytes(&layers.weights))
    }

    /// The memory of the experts that one token does not use, in all parts of a split.
    pub fn unused_expert_bytes(&self, engine: &EngineOptions) -> u64 {
        let unused = self
            .config
            .layers
            .iter()
            .find_map(|layer| match layer.feed_forward {
                FeedForward::Experts(rule) => Some(1.0 - rule.per_token as f64 / rule.count as f64),
                FeedForward::Dense(_) => None,
            });
        let routed = self
            .weights
            .routed_bytes(quant_in_memory(engine), engine.device);
        (routed as f64 * unused.unwrap_or(0.0)) as u64
    }
}

fn quant_in_memory(engine: &EngineOptions) -> Quant {
    match engine.kernels {
        Kernels::Reference => Quant::F32,
        _ => engine.quant,
    }
}
