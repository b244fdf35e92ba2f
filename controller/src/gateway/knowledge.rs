//! Knowledge bases: turns documents into passages with vectors, finds passages, and puts them into
//! prompts.
//!
//! A knowledge base is a store, its documents and their passages, all items (`state/items`). Each
//! controller builds its own index from them, in memory.

mod filter;
mod ground;
mod indexes;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use izar_common::id::{DeploymentId, Hash, ItemId};
use izar_files::document::Format;
use izar_files::index::Embedded;
use izar_files::passage::{self, Passage, Size};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::admit::compute;
use super::auth::Caller;
use super::dialect::{Retrieval, Source};
use super::error::Error;
use super::front::Arrival;
use super::models::{self, Served, Wanted};
use super::{Gateway, errand, items};
use crate::reader;
use crate::state::items::{Item, Kind};
use crate::state::policy::Operation;
pub use ground::ground;
pub use indexes::{Indexes, forget_removed};

/// Passages in one turn: a second or two of a processor's time, so that requests get their turn.
const PASSAGES_AT_ONCE: usize = 64;

/// The most passages of a document, some 30,000 pages.
const PASSAGE_LIMIT: usize = 100_000;

/// How long a turn for passages is repeated.
const PATIENCE: Duration = Duration::from_secs(600);

/// The tokens that a model adds to each text, with a margin for texts that are counted in pieces.
const MARKERS: usize = 8;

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
}

/// The label of a [`Kind::Document`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Document {
    pub filename: String,
    pub attributes: Map<String, Value>,
    /// The size of passages. The model may limit it further.
    pub tokens: usize,
    pub overlap: usize,
}

/// Finds an embedding model by its name, or else the first one that the caller may use.
pub fn embedder(gateway: &Gateway, caller: &Caller, name: Option<&str>) -> Result<Served, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => models::first_embedder(&gateway.config(), caller)?,
    };
    let served = models::find(gateway, caller, &name)?;
    if served.text.dimensions().is_none() || served.text.separator().is_some() {
        return Err(models::unsuited(
            &gateway.config(),
            &name,
            Wanted::Embeddings,
        ));
    }
    Ok(served)
}

/// Tells the format of a file that is added to a store.
pub fn format_of(filename: &str) -> Result<Format, Error> {
    Format::of(filename).ok_or_else(|| {
        let message =
            "a knowledge base takes files whose names end in .txt, .md, .html, .pdf or .docx";
        Error::invalid("file_id", message)
    })
}

/// Reads, splits and embeds a document, and stores its passages.
pub async fn ingest(gateway: &Gateway, caller: &Caller, document: &Item) -> Result<(), Error> {
    let owner = |at: usize| items::find(gateway, &document.project, document.owners[at], |_| true);
    let store: Store = items::label(gateway, &owner(0)?).await?;
    let label: Document = items::label(gateway, document).await?;
    let served = store.embedder(gateway, caller)?;
    let file = items::content(gateway, &owner(1)?).await?;
    let paragraphs = reader::document(format_of(&label.filename)?, &file).await?;
    drop(file);

    let prefix = store.passage_prefix.clone();
    let split = compute(gateway, &caller.key.id, None, move || {
        let count = |text: &str| {
            served
                .text
                .encode_part(text)
                .map_or(text.len(), |tokens| tokens.len())
        };
        let room = (served.context as usize)
            .saturating_sub(MARKERS + count(&prefix))
            .max(MARKERS);
        let tokens = label.tokens.min(room);
        passage::split(
            &paragraphs,
            Size {
                tokens,
                overlap: label.overlap.min(tokens / 2),
            },
            &count,
        )
    });
    let passages = split
        .await?
        .ok_or_else(|| failed("the document could not be split"))?;

    if passages.len() > PASSAGE_LIMIT {
        return Err(Error::invalid(
            "file",
            format!("the file has more than {PASSAGE_LIMIT} passages; split it"),
        ));
    }

    let (arrival, store) = (&errand::unattended("/v1/vector_stores"), &store);
    let embed = |some: Vec<Passage>| async move {
        let text = |passage: &Passage| format!("{}{}", store.passage_prefix, passage.titled());
        let attempt = || async {
            store.embedder(gateway, caller)?;
            errand::embed(
                gateway,
                caller,
                arrival,
                store.model.as_str(),
                some.iter().map(text).collect(),
            )
            .await
        };
        let vectors = errand::persist(PATIENCE, attempt).await?;
        Ok::<_, Error>(some.into_iter().zip(vectors))
    };
    let batches: Vec<_> = passages
        .chunks(PASSAGES_AT_ONCE)
        .map(<[_]>::to_vec)
        .collect();
    // The second turn is prepared while the first one runs.
    let mut turns = stream::iter(batches).map(embed).buffered(2);
    let mut embedded = Embedded::default();
    while let Some(some) = turns.try_next().await? {
        some.for_each(|(passage, vector)| embedded.push(passage, &vector));
    }
    let content = tokio::task::spawn_blocking(move || embedded.to_bytes()).await;
    let result = items::child(gateway, document, Kind::Passages);
    items::put(gateway, result, &(), &content.map_err(failed)?)
        .await
        .map(drop)
}

/// Returns the best passages of some stores, best first.
pub async fn search(
    gateway: &Gateway,
    caller: &Caller,
    arrival: &Arrival,
    wanted: &Retrieval,
    query: &str,
) -> Result<Vec<Source>, Error> {
    caller.check(
        Operation::Search,
        arrival.address,
        izar_common::clock::wall_ms(),
    )?;
    let filter = Arc::new(
        wanted
            .filter
            .as_ref()
            .map(filter::Filter::read)
            .transpose()?,
    );
    let query = query[..query.floor_char_boundary(QUERY_BYTES)].trim();
    if query.is_empty() {
        return Err(Error::invalid("query", "there is no text to search for"));
    }
    // A document that another controller has just removed must not be found.
    if let Err(unavailable) = gateway.raft.read_index().await
        && !caller.project.available
    {
        return Err(unavailable.into());
    }

    let mut found = Vec::new();
    for id in &wanted.stores {
        let item = items::find(gateway, &caller.project.id, *id, |kind| {
            *kind == Kind::Store
        })?;
        let store: Store = items::label(gateway, &item).await?;
        store.embedder(gateway, caller)?;
        let texts = vec![format!("{}{query}", store.query_prefix)];
        let embed = errand::embed(gateway, caller, arrival, store.model.as_str(), texts);
        let (index, mut vectors) = tokio::try_join!(indexes::current(gateway, &item), embed)?;

        let (wanted, query, filter) = (wanted.clone(), query.to_owned(), filter.clone());
        let search =
            move || index.search(&wanted, &query, &vectors.remove(0), Option::as_ref(&filter));
        let searched = compute(gateway, &caller.key.id, None, search).await?;
        found.extend(
            searched
                .ok_or_else(|| failed("the search failed"))?
                .map_err(failed)?,
        );
    }
    found.retain(|source| source.score >= wanted.threshold);
    found.sort_by(|a, b| b.score.total_cmp(&a.score));
    // A file can be in several stores.
    let mut seen = HashSet::new();
    found.retain(|source| seen.insert((source.file, source.passage.page, source.passage.titled())));
    found.truncate(wanted.limit);
    Ok(found)
}

/// The file of a document.
pub fn file_of(document: &Item) -> ItemId {
    document.owners[1]
}

impl Store {
    /// Finds its model, and checks that it is still the same.
    fn embedder(&self, gateway: &Gateway, caller: &Caller) -> Result<Served, Error> {
        let served = models::find(gateway, caller, self.model.as_str())?;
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
