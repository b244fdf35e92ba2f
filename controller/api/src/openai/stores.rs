//! `/v1/vector_stores`: knowledge bases, and the search in them.

mod additions;
mod documents;
pub mod search;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
use izar_gateway::request::Taken;
use izar_gateway::{Gateway, body};
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::items::{Items, repeating};
use izar_services::file_tags::FileTags;
use izar_services::knowledge::{self, Base, Knowledge, Move, Store, readings};
use izar_state::access::policy::Operation;
use izar_state::items::{Class, Item, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::objects::{self, Answered, Page, Routes, STORE, answer};

/// Who may list knowledge bases, besides those who may change them.
const LISTERS: &[Operation] = &[Operation::Documents, Operation::Search];

/// The longest name or prefix, in bytes.
const TEXT_BYTES: usize = 1024;

#[derive(Deserialize)]
struct Creation {
    name: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    file_ids: Option<Vec<String>>,
    chunking_strategy: Option<additions::Chunking>,
    expires_after: Option<IgnoredAny>,
    // OpenAI has only one embedding model, so it does not have these.
    model: Option<String>,
    query_prefix: Option<String>,
    passage_prefix: Option<String>,
    vision_model: Option<String>,
}

/// What is not given stays as it is.
#[derive(Deserialize)]
struct Change {
    name: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    expires_after: Option<IgnoredAny>,
    model: Option<String>,
    query_prefix: Option<String>,
    passage_prefix: Option<String>,
}

/// What these routes may use.
pub struct Handles {
    pub items: Arc<Items>,
    pub budget: Arc<Budget>,
    pub tags: Arc<FileTags>,
    pub knowledge: Knowledge,
}

pub fn routes(router: Router<Gateway>, handles: Arc<Handles>) -> Router<Gateway> {
    let routes = Routes::new(router, Operation::Files, handles.clone())
        .add(MethodFilter::POST, "/v1/vector_stores", create)
        .read(LISTERS, "/v1/vector_stores", list)
        .read(LISTERS, "/v1/vector_stores/{id}", show)
        .add(MethodFilter::POST, "/v1/vector_stores/{id}", change)
        .add(MethodFilter::DELETE, "/v1/vector_stores/{id}", delete);
    search::routes(documents::routes(routes).router, handles)
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let creation: Creation = body::parse(&taken.body)?;
    refuse_expiry(creation.expires_after)?;
    let served = knowledge::embedder(&handles.knowledge, &taken.caller, creation.model.as_deref())?;
    let prompts = served.text.prompts();
    let prefix = |field, given, own: &str| {
        text(field, given).map(|given| given.unwrap_or_else(|| own.to_owned()))
    };
    let vision_model = creation
        .vision_model
        .map(|name| knowledge::vision_model(&handles.knowledge, &taken.caller, &name));
    let label = Store {
        name: text("name", creation.name)?.unwrap_or_default(),
        metadata: metadata(creation.metadata)?.unwrap_or_default(),
        model: served.deployment,
        revision: served.revision,
        dimensions: served.text.dimensions(),
        query_prefix: prefix("query_prefix", creation.query_prefix, prompts.query())?,
        passage_prefix: prefix(
            "passage_prefix",
            creation.passage_prefix,
            prompts.document(),
        )?,
        edition: readings::edition(&handles.knowledge),
        vision_model: vision_model.transpose()?,
    };
    let additions = additions::Addition::each(creation.file_ids, None, creation.chunking_strategy);
    let checked = additions::check(&handles, &taken, &label, additions).await?;

    let item = handles
        .items
        .describe(&taken.caller, Kind::Store, Vec::new());
    let item = handles.items.put(item, &label, &[]).await?;
    if let Err(error) = additions::add(&handles, &taken, &item, checked).await {
        handles.items.remove(&taken.caller, item.id).await?;
        return Err(error);
    }
    answer(&object(&handles, &item).await?)
}

async fn list(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (all, handles) = (objects::all(&taken, Class::Store), &handles);
    let write = |item: Item| async move { object(handles, &item).await.map(Some) };
    Page::of(&taken)?
        .list(&handles.items, &handles.tags, &taken, STORE, all, write)
        .await
}

async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    answer(&object(&handles, &named(&handles, &taken)?).await?)
}

async fn change(handles: Arc<Handles>, taken: Taken) -> Answered {
    let store = repeating(|| try_change(&handles, &taken)).await?;
    answer(&object(&handles, &store).await?)
}

async fn try_change(handles: &Handles, taken: &Taken) -> Result<Item, Error> {
    let (knowledge, caller) = (&handles.knowledge, &taken.caller);
    let change: Change = body::parse(&taken.body)?;
    refuse_expiry(change.expires_after)?;
    let mut base = base(handles, taken).await?;
    if let Some(name) = text("name", change.name)? {
        base.label.name = name;
    }
    if let Some(pairs) = metadata(change.metadata)? {
        base.label.metadata = pairs;
    }

    let query_prefix = text("query_prefix", change.query_prefix)?;
    let passage_prefix = text("passage_prefix", change.passage_prefix)?;
    if change.model.is_some() || query_prefix.is_some() || passage_prefix.is_some() {
        let name = change.model.unwrap_or(base.label.model.to_string());
        let to = Move {
            model: knowledge::embedder(knowledge, caller, Some(&name))?,
            query_prefix,
            passage_prefix,
        };
        Box::pin(base.move_to(knowledge, caller, &taken.ctx, to)).await?;
    }
    base.save(knowledge, caller).await?;
    Ok(base.item)
}

async fn delete(handles: Arc<Handles>, taken: Taken) -> Answered {
    handles
        .items
        .remove(&taken.caller, named(&handles, &taken)?.id)
        .await?;
    objects::deleted(objects::segment(&taken, 1), "vector_store.deleted")
}

fn refuse_expiry(given: Option<IgnoredAny>) -> Result<(), Error> {
    let reason = "only a file can expire; give it that when you upload it";
    given.map_or(Ok(()), |_| Err(Error::unsupported("expires_after", reason)))
}

fn text(field: &str, given: Option<String>) -> Result<Option<String>, Error> {
    if given.as_ref().is_some_and(|text| text.len() > TEXT_BYTES) {
        let message = format!("`{field}` is longer than {TEXT_BYTES} bytes");
        return Err(Error::invalid(field, message));
    }
    Ok(given)
}

fn metadata(
    given: Option<BTreeMap<String, String>>,
) -> Result<Option<BTreeMap<String, String>>, Error> {
    if let Some(pairs) = &given {
        objects::check_pairs("metadata", pairs.iter().map(|(key, value)| (key, &**value)))?;
    }
    Ok(given)
}

async fn base(handles: &Handles, taken: &Taken) -> Result<Base, Error> {
    Base::load(&handles.knowledge, named(handles, taken)?).await
}

fn named(handles: &Handles, taken: &Taken) -> Result<Item, Error> {
    objects::find(&handles.items, taken, STORE, objects::segment(taken, 1))
}

async fn object(handles: &Handles, item: &Item) -> Result<Value, Error> {
    let base = Base::load(&handles.knowledge, item.clone()).await?;
    let (label, needs_reindex) = (&base.label, base.needs_reindex(&handles.knowledge).await?);
    let totals = knowledge::totals(&handles.knowledge, item);
    let (status, counts) =
        documents::file_counts([totals.in_progress, totals.completed, totals.failed]);
    Ok(json!({
        "id": format!("{STORE}{}", item.id), "object": "vector_store", "created_at": objects::created(item),
        "name": label.name, "metadata": label.metadata, "model": label.model,
        "vision_model": label.vision_model, "status": status, "needs_reindex": needs_reindex,
        "file_counts": counts, "usage_bytes": totals.bytes, "last_active_at": null, "expires_at": null,
    }))
}
