//! The kinds of things that a project stores. Both items and audit records name them.

use izar_common::id::{DeploymentId, Hash, ItemId};
use serde::{Deserialize, Serialize};

/// What an item is, and what owns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// An upload, with the keyed digest of its content.
    File { digest: Hash },
    /// A knowledge base.
    Store,
    /// A file in a knowledge base. Owners: the store and the file.
    Document,
    /// Documents that were added together. Owner: their store.
    Batch,
    /// The result of a document.
    Passages,
    /// A tuning job. Owner: its training file.
    Job,
    /// The losses of a job so far.
    Progress,
    /// What a job can continue from.
    Checkpoint,
    /// The result of a job, or an import.
    Adapter {
        name: DeploymentId,
        base: DeploymentId,
        training: Option<Training>,
    },
    /// Why a document or a job has no result.
    Failure,
    /// A file of requests that is to be answered (`batches`). It owns the next three, and its output files.
    BatchJob,
    /// The results of some of its lines.
    BatchResults,
    /// Why its remaining lines do not run.
    BatchStop,
    /// How it has ended.
    BatchEnd,
    /// An image in a stored conversation (`attachments`), with the keyed digest of its file. Its owners are turns.
    Image { digest: Hash },
    /// The body of a background request that is large because of its images. Its owner is that turn.
    Request,
    /// New attributes of a document. Owner: its original. The newest ones count.
    Attributes,
    /// Retires a document once its successor can be searched (`stores/versions`). Owners: the store, the old
    /// file and document, and the new file and document.
    Replacement,
    /// A new label of a store, which owns it. The newest one counts.
    Settings {
        /// Identifies the vectors that its model makes, by the settings that introduced them; `None` for
        /// those of the store's first model.
        space: Option<ItemId>,
    },
    /// Takes a document out of all searches, or puts it back. Owner: its original. The newest one counts.
    Withdrawal { is_withdrawn: bool },
}

/// What an adapter was trained on, for auditors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Training {
    /// The revision of the base model.
    pub revision: Hash,
    /// That of the training file.
    pub digest: Hash,
    pub examples: u64,
    /// Of all epochs together.
    pub tokens: u64,
}

/// A [`Kind`] without its fields. Indexes on disk hold its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    File,
    Store,
    Document,
    Batch,
    Passages,
    Job,
    Progress,
    Checkpoint,
    Adapter,
    Failure,
    BatchJob,
    BatchResults,
    BatchStop,
    BatchEnd,
    Image,
    Request,
    Attributes,
    Replacement,
    Settings,
    Withdrawal,
}

impl Kind {
    pub fn class(&self) -> Class {
        match self {
            Self::File { .. } => Class::File,
            Self::Store => Class::Store,
            Self::Document => Class::Document,
            Self::Batch => Class::Batch,
            Self::Passages => Class::Passages,
            Self::Job => Class::Job,
            Self::Progress => Class::Progress,
            Self::Checkpoint => Class::Checkpoint,
            Self::Adapter { .. } => Class::Adapter,
            Self::Failure => Class::Failure,
            Self::BatchJob => Class::BatchJob,
            Self::BatchResults => Class::BatchResults,
            Self::BatchStop => Class::BatchStop,
            Self::BatchEnd => Class::BatchEnd,
            Self::Image { .. } => Class::Image,
            Self::Request => Class::Request,
            Self::Attributes => Class::Attributes,
            Self::Replacement => Class::Replacement,
            Self::Settings { .. } => Class::Settings,
            Self::Withdrawal { .. } => Class::Withdrawal,
        }
    }
}
