//! Knowledge bases, for retrieval-augmented generation: turns documents into passages with embedding vectors, finds
//! passages, and puts them into prompts.
//!
//! A knowledge base consists of items (`state/items`): a root item of the kind `Store`, its documents and their
//! passages. Each controller derives its own search index from them (`indexes`).

mod base;
mod filter;
mod follow_up;
mod grounding;
mod indexes;
mod ingest;
mod lookup;
mod ocr;
mod ranking;
pub mod reindex;
mod search;
pub mod versions;
mod warnings;
pub mod withdrawals;

use std::collections::BTreeMap;

use izar_common::id::{DeploymentId, Hash, ItemId};
use izar_documents::document::{DocumentWarning, ScannedPagePolicy};
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::models::{self, ModelTask, ResolvedModel};
use izar_state::items::ProjectItem;
use izar_state::items::knowledge_bases::KnowledgeBaseTotals;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use base::{EmbeddingModelChange, KnowledgeBase, all_knowledge_bases};
pub use grounding::add_retrieved_passages;
pub use indexes::KnowledgeService;
pub use ingest::{check_file, ingest};
pub use ocr::{check_forced_ocr, check_vision_model};
pub use search::search_for_client;

/// The settings of a knowledge base: the label of its `Store` item, and of its `Settings` items.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KnowledgeBaseSettings {
    pub name: String,
    pub metadata: BTreeMap<String, String>,
    /// The embedding model. Another revision serves only if it makes the same vectors (`base`).
    pub model: DeploymentId,
    pub revision: Hash,
    /// The length of its vectors. Older labels lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dimensions: Option<u32>,
    /// What the model expects before a query, and before a passage.
    pub query_prefix: String,
    pub passage_prefix: String,
    /// The ingestion edition when the knowledge base was created; see `reindex`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edition: Option<u16>,
    /// The model that reads scans. Its revision may change, because only its text is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vision_model: Option<DeploymentId>,
}

/// The label of a `Document` item.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DocumentMetadata {
    pub filename: String,
    pub attributes: Map<String, Value>,
    /// The size of passages. The model may limit it further.
    pub tokens: usize,
    pub overlap: usize,
    /// The edition that the document is ingested with; see `reindex`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edition: Option<u16>,
    /// Whether the vision model reads every page of a PDF, whatever text it has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forces_ocr: bool,
}

/// The label of a `Passages` item. Version 0.1.0 stores `null` there, and never reads it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct IngestedPassagesMetadata {
    /// What the document has and its passages lack.
    #[serde(default)]
    pub warnings: Vec<DocumentWarning>,
    /// The [`KnowledgeBase::embedding_space`] of the passages' vectors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<ItemId>,
    /// Whether another vision model might give other passages, because some pages are scans or have warnings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub depends_on_vision_model: bool,
    /// The vision model that the knowledge base had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vision_model: Option<DeploymentId>,
}

/// Finds an embedding model by its name, or else the first one that the caller may use.
pub fn find_embedding_model(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    name: Option<&str>,
) -> Result<ResolvedModel, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => models::default_embedding_model(&knowledge_service.models.config(), caller)?,
    };
    let model = knowledge_service.models.resolve(caller, &name)?;
    if model.tokenizer.embedding_dimensions().is_none() || model.tokenizer.is_cross_encoder() {
        return Err(models::unsuitable_model_error(
            &knowledge_service.models.config(),
            caller,
            &name,
            ModelTask::Embeddings,
        ));
    }
    Ok(model)
}

/// How many documents a knowledge base has in each status, and their size.
pub fn totals(
    knowledge_service: &KnowledgeService,
    knowledge_base: &ProjectItem,
) -> KnowledgeBaseTotals {
    knowledge_service
        .raft
        .state()
        .read(|state| state.knowledge_base_totals(knowledge_base))
}

/// The original documents of a file in a knowledge base. There are two if both sites have added it at the same time.
pub fn documents_of(
    knowledge_service: &KnowledgeService,
    knowledge_base: &ProjectItem,
    file: ItemId,
) -> Vec<ProjectItem> {
    knowledge_service
        .raft
        .state()
        .read(|state| state.original_documents(knowledge_base, file))
}

/// The file of a document.
pub fn file_of(document: &ProjectItem) -> ItemId {
    document.owners[1]
}

impl KnowledgeBaseSettings {
    fn scan_policy(&self, forces_ocr: bool) -> ScannedPagePolicy {
        match self.vision_model {
            Some(_) if forces_ocr => ScannedPagePolicy::ListAll,
            Some(_) => ScannedPagePolicy::List,
            None => ScannedPagePolicy::Omit,
        }
    }
}

impl DocumentMetadata {
    /// Loads the label of a document, with the attributes that have replaced its own, if any.
    pub async fn load(
        knowledge_service: &KnowledgeService,
        document: &ProjectItem,
        attributes: Option<&ProjectItem>,
    ) -> Result<Self, Error> {
        let mut metadata: Self = knowledge_service.items.read_label(document).await?;
        if let Some(attributes) = attributes {
            metadata.attributes = knowledge_service.items.read_label(attributes).await?;
        }
        Ok(metadata)
    }
}

impl IngestedPassagesMetadata {
    pub async fn load(
        knowledge_service: &KnowledgeService,
        passages: &ProjectItem,
    ) -> Result<Self, Error> {
        let label: Option<Self> = knowledge_service.items.read_label(passages).await?;
        Ok(label.unwrap_or_default())
    }
}

fn internal_error(reason: impl ToString) -> Error {
    Error::Failed {
        reason: reason.to_string(),
    }
}
