//! Knowledge bases: turns documents into passages with vectors, finds passages, and puts them into
//! prompts.
//!
//! A knowledge base is a store, its documents and their passages, all items (`state/items`). Each
//! controller derives its own index from them (`indexes`).

mod base;
mod filter;
mod follow_up;
mod ground;
mod indexes;
mod ingest;
mod lookup;
mod ranking;
pub mod readings;
mod scans;
mod search;
pub mod versions;
mod warnings;
pub mod withdrawals;

use std::collections::BTreeMap;

use izar_common::id::{DeploymentId, Hash, ItemId};
use izar_documents::document::{Scans, Warning};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::models::{self, Served, Wanted};
use izar_state::items::Item;
use izar_state::items::stores::Totals;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use base::{Base, Move, all_bases};
pub use ground::ground;
pub use indexes::Knowledge;
pub use ingest::{check_file, ingest};
pub use scans::vision_model;
pub use search::search;

/// The label of a [`Kind::Store`], and of its [`Kind::Settings`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Store {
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
    /// See `readings`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edition: Option<u16>,
    /// The model that reads scans. Its revision may change, because only its text is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vision_model: Option<DeploymentId>,
}

/// The label of a [`Kind::Document`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Document {
    pub filename: String,
    pub attributes: Map<String, Value>,
    /// The size of passages. The model may limit it further.
    pub tokens: usize,
    pub overlap: usize,
    /// See `readings`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edition: Option<u16>,
}

/// The label of [`Kind::Passages`]. Version 0.1.0 stores `null` there, and never reads it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// What the document has and its passages lack.
    #[serde(default)]
    pub warnings: Vec<Warning>,
    /// The [`Base::space`] of its vectors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<ItemId>,
}

/// Finds an embedding model by its name, or else the first one that the caller may use.
pub fn embedder(
    knowledge: &Knowledge,
    caller: &Caller,
    name: Option<&str>,
) -> Result<Served, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => models::first_embedder(&knowledge.models.config(), caller)?,
    };
    let served = knowledge.models.find(caller, &name)?;
    if served.text.dimensions().is_none() || served.text.is_cross_encoder() {
        return Err(models::unsuited(
            &knowledge.models.config(),
            caller,
            &name,
            Wanted::Embeddings,
        ));
    }
    Ok(served)
}

/// How many documents a store has in each status, and their size.
pub fn totals(knowledge: &Knowledge, store: &Item) -> Totals {
    knowledge
        .raft
        .state()
        .read(|state| state.store_totals(store))
}

/// The documents of a file in a store. There are two if both sites have added it at the same time.
pub fn documents_of(knowledge: &Knowledge, store: &Item, file: ItemId) -> Vec<Item> {
    knowledge
        .raft
        .state()
        .read(|state| state.originals(store, file))
}

/// The file of a document.
pub fn file_of(document: &Item) -> ItemId {
    document.owners[1]
}

impl Store {
    fn scans(&self) -> Scans {
        match self.vision_model {
            Some(_) => Scans::List,
            None => Scans::Omit,
        }
    }
}

impl Document {
    /// The label of a reading, with the attributes that have replaced its own, if any.
    pub async fn of(
        knowledge: &Knowledge,
        reading: &Item,
        attributes: Option<&Item>,
    ) -> Result<Self, Error> {
        let mut label: Self = knowledge.items.label(reading).await?;
        if let Some(attributes) = attributes {
            label.attributes = knowledge.items.label(attributes).await?;
        }
        Ok(label)
    }
}

impl Outcome {
    pub async fn of(knowledge: &Knowledge, passages: &Item) -> Result<Self, Error> {
        let label: Option<Self> = knowledge.items.label(passages).await?;
        Ok(label.unwrap_or_default())
    }
}

fn failed(reason: impl ToString) -> Error {
    Error::Failed {
        reason: reason.to_string(),
    }
}
