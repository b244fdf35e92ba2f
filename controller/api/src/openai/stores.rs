//! `/v1/vector_stores`: knowledge bases, and the search in them.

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
use izar_inference::items::Items;
use izar_services::file_tags::FileTags;
use izar_services::knowledge::{self, Knowledge, Store, readings};
use izar_state::access::policy::Operation;
use izar_state::items::{Class, Item, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::objects::{self, Answered, Page, Routes, STORE, answer};

/// The longest name or prefix, in bytes.
const TEXT_BYTES: usize = 1024;

#[derive(Deserialize)]
struct Creation {
    name: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    file_ids: Option<Vec<String>>,
    chunking_strategy: Option<documents::Chunking>,
    expires_after: Option<IgnoredAny>,
    // OpenAI has only one embedding model, so it does not have these.
    model: Option<String>,
    query_prefix: Option<String>,
    passage_prefix: Option<String>,
    vision_model: Option<String>,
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
        .add(MethodFilter::GET, "/v1/vector_stores", list)
        .add(MethodFilter::GET, "/v1/vector_stores/{id}", show)
        .add(MethodFilter::DELETE, "/v1/vector_stores/{id}", delete);
    search::routes(documents::routes(routes).router, handles)
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let creation: Creation = body::parse(&taken.body)?;
    if creation.expires_after.is_some() {
        return Err(Error::unsupported(
            "expires_after",
            "knowledge bases stay until they are deleted",
        ));
    }
    let text = |field: &str, text: Option<String>| match text.unwrap_or_default() {
        text if text.len() > TEXT_BYTES => Err(Error::invalid(
            field,
            format!("`{field}` is longer than {TEXT_BYTES} bytes"),
        )),
        text => Ok(text),
    };
    let served = knowledge::embedder(&handles.knowledge, &taken.caller, creation.model.as_deref())?;
    let prompts = served.text.prompts();
    let prefix = |field, given: Option<String>, own: &str| match given {
        Some(_) => text(field, given),
        None => Ok(own.to_owned()),
    };
    let vision_model = creation
        .vision_model
        .map(|name| knowledge::vision_model(&handles.knowledge, &taken.caller, &name));
    let label = Store {
        name: text("name", creation.name)?,
        metadata: creation.metadata.unwrap_or_default(),
        model: served.deployment,
        revision: served.revision,
        query_prefix: prefix("query_prefix", creation.query_prefix, prompts.query())?,
        passage_prefix: prefix(
            "passage_prefix",
            creation.passage_prefix,
            prompts.document(),
        )?,
        edition: readings::edition(&handles.knowledge),
        vision_model: vision_model.transpose()?,
    };
    objects::check_pairs(
        "metadata",
        label.metadata.iter().map(|(key, value)| (key, &**value)),
    )?;
    let additions = documents::Addition::each(creation.file_ids, None, creation.chunking_strategy);
    let checked = documents::check(&handles, &taken, &label, additions).await?;

    let item = handles
        .items
        .describe(&taken.caller, Kind::Store, Vec::new());
    let item = handles.items.put(item, &label, &[]).await?;
    if let Err(error) = documents::add(&handles, &taken, &item, checked).await {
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

async fn delete(handles: Arc<Handles>, taken: Taken) -> Answered {
    handles
        .items
        .remove(&taken.caller, named(&handles, &taken)?.id)
        .await?;
    objects::deleted(objects::segment(&taken, 1), "vector_store.deleted")
}

fn named(handles: &Handles, taken: &Taken) -> Result<Item, Error> {
    objects::find(&handles.items, taken, STORE, objects::segment(taken, 1))
}

async fn object(handles: &Handles, item: &Item) -> Result<Value, Error> {
    let label: Store = handles.items.label(item).await?;
    let totals = knowledge::totals(&handles.knowledge, item);
    let (status, counts) =
        documents::file_counts([totals.in_progress, totals.completed, totals.failed]);
    Ok(json!({
        "id": format!("{STORE}{}", item.id), "object": "vector_store", "created_at": objects::created(item),
        "name": label.name, "metadata": label.metadata, "model": label.model,
        "vision_model": label.vision_model, "status": status,
        "file_counts": counts, "usage_bytes": totals.bytes, "last_active_at": null, "expires_at": null,
    }))
}
