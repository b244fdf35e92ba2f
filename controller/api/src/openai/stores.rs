//! `/v1/vector_stores`: knowledge bases, and the search in them.

mod documents;
pub mod search;

use std::collections::BTreeMap;

use axum::Router;
use axum::routing::MethodFilter;
use izar_gateway::request::Taken;
use izar_gateway::{Gateway, body};
use izar_inference::error::Error;
use izar_inference::items;
use izar_services::knowledge::{self, Store, readings};
use izar_state::items::{Class, Item, Kind};
use izar_state::policy::Operation;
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

pub fn routes(router: Router<Gateway>) -> Router<Gateway> {
    let routes = Routes(router, Operation::Files)
        .add(MethodFilter::POST, "/v1/vector_stores", create)
        .add(MethodFilter::GET, "/v1/vector_stores", list)
        .add(MethodFilter::GET, "/v1/vector_stores/{id}", show)
        .add(MethodFilter::DELETE, "/v1/vector_stores/{id}", delete);
    search::routes(documents::routes(routes).0)
}

async fn create(gateway: Gateway, taken: Taken) -> Answered {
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
    let served = knowledge::embedder(&gateway.inference, &taken.caller, creation.model.as_deref())?;
    let prompts = served.text.prompts();
    let prefix = |field, given: Option<String>, own: &str| match given {
        Some(_) => text(field, given),
        None => Ok(own.to_owned()),
    };
    let vision_model = creation
        .vision_model
        .map(|name| knowledge::vision_model(&gateway.inference, &taken.caller, &name));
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
        edition: readings::edition(&gateway.inference),
        vision_model: vision_model.transpose()?,
    };
    objects::check_pairs(
        "metadata",
        label.metadata.iter().map(|(key, value)| (key, &**value)),
    )?;
    let additions = documents::Addition::each(creation.file_ids, None, creation.chunking_strategy);
    let checked = documents::check(&gateway, &taken, &label, additions).await?;

    let item = items::new(&gateway.inference, &taken.caller, Kind::Store, Vec::new());
    let item = items::put(&gateway.inference, item, &label, &[]).await?;
    if let Err(error) = documents::add(&gateway, &taken, &item, checked).await {
        items::remove(&gateway.inference, &taken.caller, item.id).await?;
        return Err(error);
    }
    answer(&object(&gateway, &item).await?)
}

async fn list(gateway: Gateway, taken: Taken) -> Answered {
    let (all, gateway) = (objects::all(&taken, Class::Store), &gateway);
    let write = |item: Item| async move { object(gateway, &item).await.map(Some) };
    Page::of(&taken)?
        .list(gateway, &taken, STORE, all, write)
        .await
}

async fn show(gateway: Gateway, taken: Taken) -> Answered {
    answer(&object(&gateway, &named(&gateway, &taken)?).await?)
}

async fn delete(gateway: Gateway, taken: Taken) -> Answered {
    items::remove(
        &gateway.inference,
        &taken.caller,
        named(&gateway, &taken)?.id,
    )
    .await?;
    objects::deleted(objects::segment(&taken, 1), "vector_store.deleted")
}

fn named(gateway: &Gateway, taken: &Taken) -> Result<Item, Error> {
    objects::find(gateway, taken, STORE, objects::segment(taken, 1))
}

async fn object(gateway: &Gateway, item: &Item) -> Result<Value, Error> {
    let label: Store = items::label(&gateway.inference, item).await?;
    let totals = gateway
        .inference
        .raft
        .state()
        .read(|state| state.store_totals(item));
    let (status, counts) =
        documents::file_counts([totals.in_progress, totals.completed, totals.failed]);
    Ok(json!({
        "id": format!("{STORE}{}", item.id), "object": "vector_store", "created_at": objects::created(item),
        "name": label.name, "metadata": label.metadata, "model": label.model,
        "vision_model": label.vision_model, "status": status,
        "file_counts": counts, "usage_bytes": totals.bytes, "last_active_at": null, "expires_at": null,
    }))
}
