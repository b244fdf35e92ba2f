//! `/v1/vector_stores`: knowledge bases, and the search in them.

mod additions;
mod documents;
pub mod search;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
use izar_gateway::request::AuthorizedRequest;
use izar_gateway::{Gateway, body};
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::items::{ProjectItemStore, retry_on_conflict};
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::knowledge::{
    self, EmbeddingModelChange, KnowledgeBase, KnowledgeBaseSettings, KnowledgeService, reindex,
    versions,
};
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::objects::{
    self, HandlerResult, PageQuery, ScopedRouteBuilder, VECTOR_STORE_ID_PREFIX, json_response,
};

/// The operations that allow a key to list knowledge bases, besides the one that allows changes.
const VECTOR_STORE_LIST_PERMISSIONS: &[ApiOperationScope] =
    &[ApiOperationScope::Documents, ApiOperationScope::Search];

/// The longest name or prefix, in bytes.
const MAX_VECTOR_STORE_STRING_FIELD_BYTES: usize = 1024;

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
    ocr: Option<bool>,
}

/// The body of an update. Fields that are not set stay as they are.
#[derive(Deserialize)]
struct Change {
    name: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    expires_after: Option<IgnoredAny>,
    model: Option<String>,
    query_prefix: Option<String>,
    passage_prefix: Option<String>,
    vision_model: Option<String>,
}

/// The dependencies of the `/v1/vector_stores` routes.
pub struct VectorStoreRouteDeps {
    pub items: Arc<ProjectItemStore>,
    pub budget: Arc<MemoryAndThreadBudget>,
    pub tags: Arc<FileLookupTagIndexer>,
    pub knowledge_service: KnowledgeService,
}

pub fn routes(router: Router<Gateway>, deps: Arc<VectorStoreRouteDeps>) -> Router<Gateway> {
    let routes = ScopedRouteBuilder::new(router, ApiOperationScope::Files, deps.clone())
        .add(MethodFilter::POST, "/v1/vector_stores", create)
        .add_readable_by(VECTOR_STORE_LIST_PERMISSIONS, "/v1/vector_stores", list)
        .add_readable_by(
            VECTOR_STORE_LIST_PERMISSIONS,
            "/v1/vector_stores/{id}",
            show,
        )
        .add(MethodFilter::POST, "/v1/vector_stores/{id}", update)
        .add(MethodFilter::DELETE, "/v1/vector_stores/{id}", delete);
    search::routes(documents::routes(routes).router, deps)
}

async fn create(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let params: Creation = body::parse_json(&request.body)?;
    refuse_expiry(params.expires_after)?;
    let embedder = knowledge::find_embedding_model(
        &deps.knowledge_service,
        &request.caller,
        params.model.as_deref(),
    )?;
    let prompts = embedder.tokenizer.embedding_prompts();
    let prefix_or_default = |field, value, model_default: &str| {
        check_text_length(field, value)
            .map(|value| value.unwrap_or_else(|| model_default.to_owned()))
    };
    let vision_model = params
        .vision_model
        .map(|name| knowledge::check_vision_model(&deps.knowledge_service, &request.caller, &name));
    let settings = KnowledgeBaseSettings {
        name: check_text_length("name", params.name)?.unwrap_or_default(),
        metadata: check_metadata(params.metadata)?.unwrap_or_default(),
        model: embedder.deployment,
        revision: embedder.revision,
        dimensions: embedder.tokenizer.embedding_dimensions(),
        query_prefix: prefix_or_default("query_prefix", params.query_prefix, prompts.query())?,
        passage_prefix: prefix_or_default(
            "passage_prefix",
            params.passage_prefix,
            prompts.document(),
        )?,
        edition: reindex::NEWEST_EDITION,
        vision_model: vision_model.transpose()?,
    };
    let additions =
        additions::Addition::for_files(params.file_ids, None, params.chunking_strategy, params.ocr);
    let validated = additions::validate_additions(&deps, &request, &settings, additions).await?;

    let item = deps
        .items
        .new_item(&request.caller, ItemKind::Store, Vec::new());
    let item = deps.items.put(item, &settings, &[]).await?;
    if let Err(error) = additions::add_documents(&deps, &request, &item, validated).await {
        deps.items.remove(&request.caller, item.id).await?;
        return Err(error);
    }
    json_response(&store_object(&deps, &item).await?)
}

async fn list(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let next_ids = objects::ids_in_category(&request, ItemKindDiscriminant::Store);
    let deps = &deps;
    let to_object = |item: ProjectItem| async move { store_object(deps, &item).await.map(Some) };
    PageQuery::from_request(&request)?
        .list(
            &deps.items,
            &deps.tags,
            &request,
            VECTOR_STORE_ID_PREFIX,
            next_ids,
            to_object,
        )
        .await
}

async fn show(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    json_response(&store_object(&deps, &store_from_path(&deps, &request)?).await?)
}

async fn update(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let store = retry_on_conflict(|| try_update(&deps, &request)).await?;
    json_response(&store_object(&deps, &store).await?)
}

async fn try_update(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
) -> Result<ProjectItem, Error> {
    let knowledge_service = &deps.knowledge_service;
    let caller = &request.caller;
    let change: Change = body::parse_json(&request.body)?;
    refuse_expiry(change.expires_after)?;
    let mut base = load_knowledge_base(deps, request).await?;
    if let Some(name) = check_text_length("name", change.name)? {
        base.settings.name = name;
    }
    if let Some(pairs) = check_metadata(change.metadata)? {
        base.settings.metadata = pairs;
    }
    if let Some(name) = &change.vision_model {
        base.settings.vision_model = Some(knowledge::check_vision_model(
            knowledge_service,
            caller,
            name,
        )?);
    }

    let query_prefix = check_text_length("query_prefix", change.query_prefix)?;
    let passage_prefix = check_text_length("passage_prefix", change.passage_prefix)?;
    if change.model.is_some() || query_prefix.is_some() || passage_prefix.is_some() {
        let name = change.model.unwrap_or(base.settings.model.to_string());
        let target = EmbeddingModelChange {
            model: knowledge::find_embedding_model(knowledge_service, caller, Some(&name))?,
            query_prefix,
            passage_prefix,
        };
        Box::pin(base.change_model(knowledge_service, caller, &request.ctx, target)).await?;
    }
    base.save(knowledge_service, caller).await?;
    Ok(base.item)
}

async fn delete(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let store = store_from_path(&deps, &request)?;
    versions::erase_earlier_versions(&deps.knowledge_service, &request.caller, &store).await?;
    deps.items.remove(&request.caller, store.id).await?;
    objects::deleted_response(objects::path_segment(&request, 1), "vector_store.deleted")
}

fn refuse_expiry(expires_after: Option<IgnoredAny>) -> Result<(), Error> {
    let reason = "only a file can expire; give it that when you upload it";
    expires_after.map_or(Ok(()), |_| Err(Error::unsupported("expires_after", reason)))
}

fn check_text_length(field: &str, value: Option<String>) -> Result<Option<String>, Error> {
    if value
        .as_ref()
        .is_some_and(|text| text.len() > MAX_VECTOR_STORE_STRING_FIELD_BYTES)
    {
        let message =
            format!("`{field}` is longer than {MAX_VECTOR_STORE_STRING_FIELD_BYTES} bytes");
        return Err(Error::invalid(field, message));
    }
    Ok(value)
}

fn check_metadata(
    metadata: Option<BTreeMap<String, String>>,
) -> Result<Option<BTreeMap<String, String>>, Error> {
    if let Some(pairs) = &metadata {
        objects::check_metadata_limits(
            "metadata",
            pairs.iter().map(|(key, value)| (key, &**value)),
        )?;
    }
    Ok(metadata)
}

async fn load_knowledge_base(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
) -> Result<KnowledgeBase, Error> {
    KnowledgeBase::load(&deps.knowledge_service, store_from_path(deps, request)?).await
}

fn store_from_path(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
) -> Result<ProjectItem, Error> {
    objects::find(
        &deps.items,
        request,
        VECTOR_STORE_ID_PREFIX,
        objects::path_segment(request, 1),
    )
}

async fn store_object(deps: &VectorStoreRouteDeps, item: &ProjectItem) -> Result<Value, Error> {
    let base = KnowledgeBase::load(&deps.knowledge_service, item.clone()).await?;
    let settings = &base.settings;
    let needs_reindex = base.needs_reindex(&deps.knowledge_service).await?;
    let totals = knowledge::totals(&deps.knowledge_service, item);
    let (status, counts) =
        documents::file_counts([totals.in_progress, totals.completed, totals.failed]);
    let unserved_models: Vec<_> = base
        .unserved_models(&deps.knowledge_service)
        .into_iter()
        .map(|(model, state)| json!({"model": model, "state": state}))
        .collect();
    Ok(json!({
        "id": format!("{VECTOR_STORE_ID_PREFIX}{}", item.id), "object": "vector_store", "created_at": objects::created_at(item),
        "name": settings.name, "metadata": settings.metadata, "model": settings.model,
        "vision_model": settings.vision_model, "status": status, "needs_reindex": needs_reindex,
        "file_counts": counts, "usage_bytes": totals.bytes, "last_active_at": null, "expires_at": null,
        "unserved_models": unserved_models,
    }))
}
