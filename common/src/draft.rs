//! The types of speculative decoding that controllers, agents and workers share. Speculation
//! never changes an answer, so it is not part of a numerics id.

use std::ops::AddAssign;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::id::Hash;
use crate::manifest::ModelManifest;
use crate::seal::DataKey;

/// What proposes the tokens that a model then checks in one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DraftMethod {
    /// What followed the same tokens earlier in the prompt or the answer.
    Ngram,
    /// The checkpoint's own draft layers.
    Mtp,
    /// A smaller model with the same tokenizer.
    Model {
        revision: Hash,
        /// Only in an assignment.
        manifest: Option<Box<ModelManifest>>,
    },
}

/// A draft model on its worker's server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DraftModel {
    pub manifest: ModelManifest,
    /// The paths of the manifest's files, in the same order.
    pub files: Vec<PathBuf>,
    pub key: Option<DataKey>,
}

/// Counts proposed tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DraftTokenCounts {
    /// They became part of the answer.
    pub accepted: u32,
    /// They were computed in vain.
    pub rejected: u32,
}

impl DraftTokenCounts {
    pub const NONE: Self = Self {
        accepted: 0,
        rejected: 0,
    };

    /// Caps the accepted tokens at the answer's length. A stop string can end an answer before the last accepted ones.
    pub fn capped_at(self, tokens: u32) -> Self {
        let excess = self.accepted.saturating_sub(tokens);
        Self {
            accepted: self.accepted - excess,
            rejected: self.rejected.saturating_add(excess),
        }
    }

    /// `None` if nothing was proposed.
    pub fn non_zero(self) -> Option<Self> {
        (self != Self::NONE).then_some(self)
    }
}

impl AddAssign for DraftTokenCounts {
    fn add_assign(&mut self, other: Self) {
        self.accepted = self.accepted.saturating_add(other.accepted);
        self.rejected = self.rejected.saturating_add(other.rejected);
    }
}
