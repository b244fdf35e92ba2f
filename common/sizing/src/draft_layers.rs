//! The memory of a checkpoint's own draft layers. It counts only in a deployment that drafts with them.

use izar_common::wire::agent::EngineOptions;
use izar_formats::model::Error;
use izar_formats::model::config::Config;
use izar_formats::model::config::draft::{Draft, Kind};

use crate::weights::{Checkpoint, Weights};
use crate::{Cache, Footprint};

/// The draft layers of a checkpoint.
#[derive(Debug, Clone, PartialEq)]
pub struct DraftLayers {
    pub shape: Draft,
    pub weights: Weights,
}

impl DraftLayers {
    /// Fails with the reason why the checkpoint has none that can be used.
    pub fn new(
        found: Result<Draft, Error>,
        config: &Config,
        decoder: &Weights,
        checkpoint: &Checkpoint<'_>,
    ) -> Result<Self, String> {
        let shape = found.map_err(|error| error.to_string())?;
        Ok(Self {
            weights: decoder.of_draft(config, &shape, checkpoint),
            shape,
        })
    }
}

impl Footprint {
    /// Says why a worker cannot propose tokens with the checkpoint's own layers.
    pub fn check_draft_layers(&self) -> Result<(), String> {
        self.draft_layers.as_ref().map(drop).map_err(String::clone)
    }

    pub(crate) fn used_layers(&self, engine: &EngineOptions) -> Option<&DraftLayers> {
        let layers = self.draft_layers.as_ref().ok();
        layers.filter(|_| engine.uses_draft_layers())
    }
}

impl Cache {
    /// Adds what draft layers keep. Their part of a sequence's state is always in host memory.
    pub fn with_layers(
        mut self,
        draft: Option<&Draft>,
        config: &Config,
        engine: &EngineOptions,
    ) -> Self {
        let Some(draft) = draft else {
            return self;
        };
        if let Kind::Joined(_) = draft.kind {
            let alone = Config {
                layers: vec![draft.layer],
                ..config.clone()
            };
            // The layer has two blocks for each of the decoder's.
            let own = Self::new(&alone, engine);
            self.block_bytes += 2 * own.block_bytes;
            self.width = self.width.max(2 * own.width);
        }
        if !self.is_on_card {
            self.state_bytes += draft.state_bytes(config) as u64;
        }
        self
    }
}
