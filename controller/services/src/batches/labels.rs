//! The labels of a batch's items. They are stored as JSON, so they only gain optional fields.

use std::collections::BTreeMap;
use std::net::IpAddr;

use izar_common::id::ItemId;
use izar_inference::end_user::EndUserNameHash;
use izar_inference::error::Error;
use izar_state::items::{ItemKind, ProjectItem};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::BatchService;

/// What a batch was created with: the label of a [`ItemKind::BatchJob`].
#[derive(Debug, Serialize, Deserialize)]
pub struct BatchSpec {
    pub input: ItemId,
    pub endpoint: String,
    pub metadata: Option<BTreeMap<String, String>>,
    /// The address that the batch was created from. Its lines count as requests from there.
    pub address: IpAddr,
    pub expires_ms: u64,
    /// The longest line. Every leader must read the file alike, whatever its own settings are.
    pub line_bytes: usize,
    /// The longest line including its images.
    #[serde(default)]
    pub image_line_bytes: usize,
    /// How long its output and error files are kept, if they expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_lifetime_s: Option<u64>,
    /// The user of all its lines, if a header named one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<EndUserNameHash>,
}

/// The label of a [`ItemKind::BatchResults`]. The content has a line of output for each entry.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedResultChunkMetadata<E = Vec<BatchResultEntry>> {
    /// The progress of the whole batch, including these results.
    pub progress: BatchProgress,
    pub entries: E,
}

/// Describes the result of one request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BatchResultEntry {
    /// The position of the request in its file, from 0.
    pub index: u16,
    pub bytes: usize,
    /// `None` if the request has failed.
    pub tokens: Option<BatchTokenUsage>,
}

/// How many requests have a result.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct BatchProgress {
    pub total: usize,
    pub completed: usize,
    pub failed: usize,
    pub tokens: BatchTokenUsage,
    /// When the file was found valid, and when the last result was saved, in Unix seconds.
    pub began_s: Option<u64>,
    pub complete_s: Option<u64>,
}

/// The tokens that answers have used.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct BatchTokenUsage {
    pub input: u64,
    pub cached: u64,
    pub output: u64,
    pub reasoning: u64,
}

/// Why a batch stopped early: the label of a [`ItemKind::BatchStop`].
#[derive(Debug, Serialize, Deserialize)]
pub enum BatchStopReason {
    Cancelled,
    Expired,
    Failed(Vec<BatchErrorDetail>),
}

/// Why a whole batch has failed, as clients see it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchErrorDetail {
    pub code: String,
    pub message: String,
    pub param: Option<String>,
    /// The line of the input file, from 1.
    pub line: Option<usize>,
}

/// How a batch ended: the label of a [`ItemKind::BatchEnd`].
#[derive(Debug, Serialize, Deserialize)]
pub struct BatchOutcome {
    pub progress: BatchProgress,
    pub stop: Option<BatchStopReason>,
    pub output: Option<ItemId>,
    pub errors: Option<ItemId>,
}

/// The stop or the end of a batch.
pub struct TimestampedBatchEvent<T> {
    /// When it was stored, in Unix seconds.
    pub at_s: u64,
    pub label: T,
}

impl BatchProgress {
    pub fn record_result(&mut self, entry: &BatchResultEntry) {
        let Some(tokens) = entry.tokens else {
            self.failed += 1;
            return;
        };
        self.completed += 1;
        self.tokens.input += tokens.input;
        self.tokens.cached += tokens.cached;
        self.tokens.output += tokens.output;
        self.tokens.reasoning += tokens.reasoning;
    }

    /// Whether the file is valid and every request has a result.
    pub fn is_complete(&self) -> bool {
        self.began_s.is_some() && self.completed + self.failed == self.total
    }
}

impl BatchStopReason {
    /// The status with which the batch ends.
    pub fn status(&self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
            Self::Failed(_) => "failed",
        }
    }
}

impl From<Error> for BatchStopReason {
    fn from(error: Error) -> Self {
        let message = match error {
            Error::UnknownItem { .. } => "the input file was deleted".to_owned(),
            _ => error.to_string(),
        };
        Self::Failed(vec![BatchErrorDetail {
            code: error.http_spec().code.to_owned(),
            message,
            param: None,
            line: None,
        }])
    }
}

/// Reads the stop or the end of a batch.
pub async fn read_marker<T: DeserializeOwned + Send + 'static>(
    batches: &BatchService,
    batch: &ProjectItem,
    kind: ItemKind,
) -> Result<Option<TimestampedBatchEvent<T>>, Error> {
    let state = batches.raft.state();
    let Some(marker) = state.read(|state| state.batch_marker(batch, &kind)) else {
        return Ok(None);
    };
    Ok(Some(TimestampedBatchEvent {
        at_s: marker.id.0.ms() / 1000,
        label: batches.items.read_label(&marker).await?,
    }))
}
