//! The memory of a checkpoint's own draft layers. It counts only in a deployment that drafts with them.

use izar_common::wire::agent::EngineOptions;
use izar_formats::model::Error;
use izar_formats::model::config::DecoderConfig;
use izar_formats::model::config::draft::{DraftLayerConfig, DraftLayerKind};

use crate::weights::{CheckpointWeightBits, WeightFootprint};
use crate::{KvCacheSizing, ModelFootprint};

/// The config and the weight memory of a checkpoint's draft layers.
#[derive(Debug, Clone, PartialEq)]
pub struct DraftLayerFootprint {
    pub config: DraftLayerConfig,
    pub weights: WeightFootprint,
}

impl DraftLayerFootprint {
    /// Fails with the reason why the checkpoint has no usable draft layers.
    pub fn new(
        draft_result: Result<DraftLayerConfig, Error>,
        config: &DecoderConfig,
        decoder: &WeightFootprint,
        formats: &CheckpointWeightBits<'_>,
    ) -> Result<Self, String> {
        let draft = draft_result.map_err(|error| error.to_string())?;
        Ok(Self {
            weights: decoder.for_draft_layers(config, &draft, formats),
            config: draft,
        })
    }
}

impl ModelFootprint {
    /// Says why a worker cannot propose tokens with the checkpoint's own layers.
    pub fn check_draft_layers(&self) -> Result<(), String> {
        self.draft_layers.as_ref().map(drop).map_err(String::clone)
    }

    pub(crate) fn active_draft_layers(
        &self,
        engine: &EngineOptions,
    ) -> Option<&DraftLayerFootprint> {
        let layers = self.draft_layers.as_ref().ok();
        layers.filter(|_| engine.uses_draft_layers())
    }
}

impl KvCacheSizing {
    /// Adds the KV cache and the state of draft layers. Their part of a sequence's state is always in host memory.
    pub fn with_draft_layers(
        mut self,
        draft: Option<&DraftLayerConfig>,
        config: &DecoderConfig,
        engine: &EngineOptions,
    ) -> Self {
        let Some(draft) = draft else {
            return self;
        };
        if let DraftLayerKind::Mtp(_) = draft.kind {
            let draft_only = DecoderConfig {
                layers: vec![draft.layer],
                ..config.clone()
            };
            // The layer has two blocks for each of the decoder's.
            let draft_cache = Self::new(&draft_only, engine);
            self.block_bytes += 2 * draft_cache.block_bytes;
            self.max_token_elements = self
                .max_token_elements
                .max(2 * draft_cache.max_token_elements);
        }
        if !self.is_on_gpu {
            self.state_bytes += draft.state_bytes(config) as u64;
        }
        self
    }
}
