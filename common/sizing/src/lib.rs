//! How much memory a language model needs, computed before any weight is read.
//!
//! Workers size their KV caches with this arithmetic, the planner places them by it, and `izar models plan` prints it.
//! Figures are for one process or GPU, the fullest rank if the model is split. The agent's golden tests compare them
//! with what is loaded. This crate may use `izar-common` and `izar-formats`.
#![forbid(unsafe_code)]

mod adapters;
mod calibration;
mod draft;
mod draft_layers;
mod experts;
mod kv_cache;
mod ngram_tables;
mod steps;
mod storage;
mod vision;
mod weights;
mod windows;

use std::sync::Arc;

use izar_common::wire::agent::{
    DEFAULT_KV_CACHE_BYTES, EngineOptions, KernelBackend, WeightQuantization,
};
use izar_formats::model::Error;
use izar_formats::model::config::draft::DraftLayerConfig;
use izar_formats::model::config::{DecoderConfig, FeedForwardSpec, LayerSpec};
use izar_formats::model::encoder::EncoderConfig;
use izar_formats::model::vision::VisionConfig;
use izar_formats::model::weights::WeightSource;
use izar_formats::model::whisper::WhisperConfig;

pub use adapters::adapter_budget;
pub use calibration::calibration_tokens;
pub use draft::draft_options;
use draft_layers::DraftLayerFootprint;
pub use experts::ExpertWidth;
pub use kv_cache::{EXTRA_SEQUENCE_SLOTS, KvCacheSizing};
use steps::GPU_HEADROOM_BYTES;
pub use steps::{
    CUDA_GRAPH_BATCH_SIZES, MAX_GPU_PREFILL_TOKENS, MAX_GPU_QUERY_KEY_PAIRS, max_graph_rows,
    nccl_bytes,
};
use storage::CheckpointPrecision;
pub use storage::WeightStoragePolicy;
pub use vision::{IMAGE_FEATURE_CACHE_BYTES, vision_quant};
use weights::{CheckpointWeightBits, WeightFootprint};
pub use windows::LookbackWindow;

/// The weight formats that every device supports, from the smallest to the largest.
pub const PORTABLE_QUANT_FORMATS: [WeightQuantization; 4] = [
    WeightQuantization::Int4,
    WeightQuantization::Int8,
    WeightQuantization::F16,
    WeightQuantization::F32,
];

/// Limits for a configuration without weights, which can claim any size. The largest published models
/// have a tenth of the experts, counted over all layers, and a sixtieth of the parameters.
pub const MAX_TOTAL_EXPERTS: usize = 250_000;
pub const MAX_MODEL_PARAMETERS: u64 = 100_000_000_000_000;

/// Everything about a language model that decides its memory.
#[derive(Debug, Clone, PartialEq)]
pub struct ModelFootprint {
    config: DecoderConfig,
    weights: WeightFootprint,
    ngram_table_bytes: u64,
    vision: Option<VisionConfig>,
    /// The checkpoint's draft layers, or why it has none.
    draft_layers: Result<DraftLayerFootprint, String>,
    /// The draft model that is loaded beside this one.
    draft: Option<Arc<ModelFootprint>>,
}

// The floats of a configuration come from JSON, or were checked to be finite.
impl Eq for ModelFootprint {}

impl ModelFootprint {
    /// Reads the headers of a checkpoint.
    pub fn read(source: &WeightSource) -> Result<Self, Error> {
        source.check_vision()?;
        Ok(Self::new(&source.check()?, source))
    }

    /// Like `read`, for a checkpoint that has been checked.
    pub fn new(config: &DecoderConfig, source: &WeightSource) -> Self {
        let draft = source.check_draft(config);
        Self {
            vision: source.check_vision().ok().flatten(),
            ..Self::from_formats(config.clone(), &CheckpointWeightBits::read(source), draft)
        }
    }

    /// Reads `config.json` alone, and assumes that tensors have the formats that it declares.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Self, Error> {
        if matches!(EncoderConfig::from_json(file, text), Ok(Some(_)))
            || matches!(WhisperConfig::from_json(file, text), Ok(Some(_)))
        {
            return Err(Error::Format { file: file.to_owned(), reason: "not a language model; encoders and speech models take about the size of their files".into() });
        }
        let config = DecoderConfig::from_json(file, text)?;
        let too_large = |limit: u64, what| Error::Format {
            file: file.to_owned(),
            reason: format!("the model has more than {limit} {what}; check its sizes"),
        };
        let experts = config.layers.iter().filter_map(LayerSpec::moe);
        if experts.map(|experts| experts.count).sum::<usize>() > MAX_TOTAL_EXPERTS {
            return Err(too_large(MAX_TOTAL_EXPERTS as u64, "experts"));
        }
        let elements = |shape: &[usize]| shape.iter().map(|size| *size as f64).product::<f64>();
        let parameters: f64 = config
            .tensors()
            .iter()
            .map(|spec| elements(&spec.shape))
            .sum();
        if parameters > MAX_MODEL_PARAMETERS as f64 {
            return Err(too_large(MAX_MODEL_PARAMETERS, "parameters"));
        }
        let draft = DraftLayerConfig::from_json(file, text, &config);
        Ok(Self {
            // If the vision layers are unsupported, the model can still be served as text.
            vision: VisionConfig::from_json(file, text).ok().flatten(),
            ..Self::from_formats(config, &CheckpointWeightBits::from_config(text), draft)
        })
    }

    fn from_formats(
        config: DecoderConfig,
        formats: &CheckpointWeightBits<'_>,
        draft: Result<DraftLayerConfig, Error>,
    ) -> Self {
        let weights = WeightFootprint::new(&config, formats);
        let engram = config.engram.as_ref();
        let ngram_table_bytes =
            engram.map_or(0, |engram| ngram_tables::stored_bytes(engram, formats));
        Self {
            ngram_table_bytes,
            draft_layers: DraftLayerFootprint::new(draft, &config, &weights, formats),
            weights,
            vision: None,
            config,
            draft: None,
        }
    }

    /// Whether int4 holds the checkpoint's layers without quantizing them again.
    pub fn is_int4(&self) -> bool {
        self.weights.precision == CheckpointPrecision::FourBits
    }

    pub fn layer_count(&self) -> usize {
        self.config.layers.len()
    }

    /// Whether the model is a mixture of experts.
    pub fn is_moe(&self) -> bool {
        let layers = &self.config.layers;
        layers.iter().any(|layer| layer.moe().is_some())
    }

    /// The most ranks of a split: each needs a head.
    pub fn max_split(&self) -> u32 {
        let heads = self.config.layers.iter().map(|layer| layer.heads);
        heads.min().unwrap_or(1) as u32
    }

    /// Whether `split` ranks get equally many heads and routed experts in every layer. Otherwise all wait for the
    /// fullest rank, whose memory also limits the KV cache.
    pub fn is_even_split(&self, split: u32) -> bool {
        let split = split.max(1) as usize;
        self.config.layers.iter().all(|layer| {
            let most_heads = weights::largest_shard(layer.head_groups(), layer.heads, split);
            let experts = layer.moe().map_or(0, |experts| experts.count);
            most_heads * split == layer.heads && experts.is_multiple_of(split)
        })
    }

    /// The most tokens of a sequence, if the KV cache is large enough.
    pub fn max_context(&self, engine: &EngineOptions) -> u64 {
        match engine.max_context {
            0 => self.config.max_context as u64,
            requested => u64::from(requested).min(self.config.max_context as u64),
        }
    }

    pub fn kv_cache(&self, engine: &EngineOptions) -> KvCacheSizing {
        let layers = self
            .active_draft_layers(engine)
            .map(|layers| &layers.config);
        KvCacheSizing::new(&self.config, engine)
            .with_draft_layers(layers, &self.config, engine)
            .with_draft_model(self.draft.as_deref(), engine)
    }

    /// The default size of the KV cache on a GPU where the weights and the activations leave `free_bytes`.
    pub fn default_gpu_cache_bytes(&self, engine: &EngineOptions, free_bytes: u64) -> u64 {
        match engine.kernels {
            // The reference operations keep the KV cache in f32, and copy it at each step.
            KernelBackend::Reference => DEFAULT_KV_CACHE_BYTES.min(free_bytes / 4),
            // The GPUs agree on a size. Then each checks again, when a little less may be free.
            _ if engine.split > 1 => free_bytes - free_bytes / 100,
            _ => free_bytes,
        }
    }

    /// All memory except for the KV cache.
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
        let bytes = |weights: &WeightFootprint| weights.bytes(quant, engine.device, split);
        let layers = self.active_draft_layers(engine);
        vision + bytes(&self.weights) + layers.map_or(0, |layers| bytes(&layers.weights))
    }

    /// The memory of the experts that one token does not use, on all ranks together.
    pub fn unused_expert_bytes(&self, engine: &EngineOptions) -> u64 {
        let unused_share = self
            .config
            .layers
            .iter()
            .find_map(|layer| match layer.feed_forward {
                FeedForwardSpec::Moe(experts) => {
                    Some(1.0 - experts.per_token as f64 / experts.count as f64)
                }
                FeedForwardSpec::Dense(_) => None,
            });
        let routed = self
            .weights
            .routed_expert_bytes(quant_in_memory(engine), engine.device);
        (routed as f64 * unused_share.unwrap_or(0.0)) as u64
    }
}

fn quant_in_memory(engine: &EngineOptions) -> WeightQuantization {
    match engine.kernels {
        KernelBackend::Reference => WeightQuantization::F32,
        _ => engine.quant,
    }
}
