//! Knowledge bases: turns documents into passages with vectors, finds passages, and puts them into
//! prompts.
//!
//! A knowledge base is a store, its documents and their passages, all items (`state/items`). Each
//! controller derives its own index from them (`indexes`).

mod filter;
mod ground;
mod indexes;
mod ingest;
mod lookup;
mod ranking;
pub mod readings;
mod scans;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use izar_common::id::{DeploymentId, Hash, ItemId};
use izar_documents::document::{Scans, Warning};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::input::Retrieval;
use izar_inference::models::{self, Served, Wanted};
use izar_inference::output::Source;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::Operation;
use izar_state::items::stores::Totals;
use izar_state::items::{Item, Kind};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use ground::ground;
pub use indexes::Knowledge;
pub use ingest::{check_file, ingest};
pub use scans::vision_model;

/// The longest query, in bytes. An embedding model reads less.
const QUERY_BYTES: usize = 8 << 10;

/// The label of a [`Kind::Store`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Store {
    pub name: String,
    pub metadata: BTreeMap<String, String>,
    /// The embedding model. Vectors of another revision could not be compared with the stored ones.
    pub model: DeploymentId,
    pub revision: Hash,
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
pub struct Omissions {
    /// What the document has and its passages lack.
    #[serde(default)]
    pub warnings: Vec<Warning>,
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

/// Returns the best passages of some stores, best first.
pub async fn search(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    wanted: &Retrieval,
    query: &str,
) -> Result<Vec<Source>, Error> {
    caller.check_in(Operation::Search, ctx)?;
    let query = query[..query.floor_char_boundary(QUERY_BYTES)].trim();
    let Some(name) = &wanted.reranker else {
        return retrieve(knowledge, caller, ctx, wanted, query).await;
    };
    let model = ranking::reranker(knowledge, caller, name)?;
    let candidates = Retrieval {
        limit: wanted.limit.max(ranking::RERANKED),
        threshold: 0.0,
        ..wanted.clone()
    };
    let found = retrieve(knowledge, caller, ctx, &candidates, query).await?;
    let mut found = Box::pin(ranking::rerank(knowledge, caller, ctx, model, query, found)).await?;
    found.retain(|source| source.score >= wanted.threshold);
    found.truncate(wanted.limit);
    Ok(found)
}

/// Searches by words and by meaning.
async fn retrieve(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    wanted: &Retrieval,
    query: &str,
) -> Result<Vec<Source>, Error> {
    let mut memory = knowledge.budget.open(&caller.tenant, &caller.key.id);
    let read = |json| filter::read(json, &mut memory).map(Arc::new);
    let filter = wanted.filter.as_deref().map(read).transpose()?;
    if query.is_empty() {
        return Err(Error::invalid("query", "there is no text to search for"));
    }
    // A document that another controller has just removed must not be found.
    if let Err(unavailable) = knowledge.raft.read_index().await
        && !caller.project.available
    {
        return Err(unavailable.into());
    }
    knowledge
        .keys
        .recheck(caller)?
        .check_in(Operation::Search, ctx)?;

    let mut found = Vec::new();
    for id in &wanted.stores {
        let item = knowledge
            .items
            .find(&caller.project.id, *id, |kind| *kind == Kind::Store)?;
        let store: Store = knowledge.items.label(&item).await?;
        let model = store.embedder(knowledge, caller)?;
        let texts = vec![format!("{}{query}", store.query_prefix)];
        let embed = knowledge
            .inference
            .embed(caller, ctx, store.model.as_str(), texts);
        let lookup = lookup::Lookup {
            knowledge,
            key: &caller.key.id,
            store: &item,
            model,
            wanted,
            text: query.into(),
            vector: embed.await?.remove(0).into(),
            filter: filter.clone(),
        };
        found.extend(Box::pin(lookup.run()).await?);
    }
    found.retain(|source| source.score >= wanted.threshold);
    found.sort_by(|a, b| b.score.total_cmp(&a.score));
    // A file can be in several stores.
    let mut seen = HashSet::new();
    found.retain(|source| seen.insert((source.file, source.passage.page, source.passage.titled())));
    found.truncate(wanted.limit);
    Ok(found)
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

    /// Finds its model, and checks that it is still the same.
    fn embedder(&self, knowledge: &Knowledge, caller: &Caller) -> Result<Served, Error> {
        let served = knowledge.models.find(caller, self.model.as_str())?;
        if served.revision != self.revision {
            let Self {
                model, revision, ..
            } = self;
            let message = format!(
                "this knowledge base needs revision {revision} of `{model}`; deploy that again, or add the files to a new knowledge base"
            );
            return Err(Error::Invalid {
                field: None,
                message,
            });
        }
        Ok(served)
    }
}

fn failed(reason: impl ToString) -> Error {
    Error::Failed {
        reason: reason.to_string(),
    }
}
