//! The kinds of things that a project stores. Both items and audit records name them.

use izar_common::id::{DeploymentId, Hash, ItemId};
use serde::{Deserialize, Serialize};

/// What an item is, and what owns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ItemKind {
    /// An upload, with the keyed digest of its content.
    File { digest: Hash },
    /// A knowledge base.
    Store,
    /// A file in a knowledge base. Owners: the knowledge base and the file.
    Document,
    /// Documents that were added together. Owner: their knowledge base.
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
        training: Option<AdapterProvenance>,
    },
    /// Why a document or a job has no result.
    Failure,
    /// A file of requests that is to be answered (`batches`). It owns the next three kinds, and its output files.
    BatchJob,
    /// The results of some lines of a batch.
    BatchResults,
    /// Why the remaining lines of a batch do not run.
    BatchStop,
    /// How a batch has ended.
    BatchEnd,
    /// An image in a stored conversation (`attachments`), with the keyed digest of its file. Its owners are turns.
    Image { digest: Hash },
    /// The body of a background request that is large because of its images. Its owner is that turn.
    Request,
    /// New attributes of a document. Owner: its original. The newest ones count.
    Attributes,
    /// Retires a document once its successor can be searched (`knowledge_bases/versions`). Owners: the knowledge base,
    /// the old file and document, and the new file and document.
    Replacement,
    /// A new label of a knowledge base, which owns it. The newest one counts.
    Settings {
        /// Identifies the embedding space of its model, by the settings that introduced it; `None` for that of the
        /// knowledge base's first model.
        space: Option<ItemId>,
    },
    /// Takes a document out of all searches, or puts it back. Owner: its original. The newest one counts.
    Withdrawal { is_withdrawn: bool },
    /// Says that a file has been in a knowledge base (`knowledge_bases/membership`). Owner: that file.
    KnowledgeBaseMark,
}

/// What an adapter was trained on, for auditors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterProvenance {
    /// The revision of the base model.
    pub revision: Hash,
    /// The digest of the training file.
    pub digest: Hash,
    pub examples: u64,
    /// The tokens of all epochs together.
    pub tokens: u64,
}

/// An [`ItemKind`] without its fields. Indexes on disk hold its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ItemKindDiscriminant {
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
    KnowledgeBaseMark,
}

impl ItemKind {
    pub fn category(&self) -> ItemKindDiscriminant {
        match self {
            Self::File { .. } => ItemKindDiscriminant::File,
            Self::Store => ItemKindDiscriminant::Store,
            Self::Document => ItemKindDiscriminant::Document,
            Self::Batch => ItemKindDiscriminant::Batch,
            Self::Passages => ItemKindDiscriminant::Passages,
            Self::Job => ItemKindDiscriminant::Job,
            Self::Progress => ItemKindDiscriminant::Progress,
            Self::Checkpoint => ItemKindDiscriminant::Checkpoint,
            Self::Adapter { .. } => ItemKindDiscriminant::Adapter,
            Self::Failure => ItemKindDiscriminant::Failure,
            Self::BatchJob => ItemKindDiscriminant::BatchJob,
            Self::BatchResults => ItemKindDiscriminant::BatchResults,
            Self::BatchStop => ItemKindDiscriminant::BatchStop,
            Self::BatchEnd => ItemKindDiscriminant::BatchEnd,
            Self::Image { .. } => ItemKindDiscriminant::Image,
            Self::Request => ItemKindDiscriminant::Request,
            Self::Attributes => ItemKindDiscriminant::Attributes,
            Self::Replacement => ItemKindDiscriminant::Replacement,
            Self::Settings { .. } => ItemKindDiscriminant::Settings,
            Self::Withdrawal { .. } => ItemKindDiscriminant::Withdrawal,
            Self::KnowledgeBaseMark => ItemKindDiscriminant::KnowledgeBaseMark,
        }
    }
}
