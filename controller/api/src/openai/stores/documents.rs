//! The files of a knowledge base, which are added one by one or in batches.

mod list;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::routing::MethodFilter;
use izar_common::id::ItemId;
use izar_documents::embedded_passages::EmbeddedPassages;
use izar_documents::passage::Passage;
use izar_gateway::body;
use izar_gateway::request::AuthorizedRequest;
use izar_inference::error::Error;
use izar_inference::items::{IngestOrTuningFailureReason, UploadedFileMetadata};
use izar_services::knowledge::{
    IngestedPassagesMetadata, KnowledgeBase, check_forced_ocr, documents_of, file_of, reindex,
    versions, withdrawals,
};
use izar_state::items::knowledge_bases::DocumentStatus;
use izar_state::items::{ItemKind, ProjectItem};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::additions::{
    Addition, Chunking, DocumentAttributes, MAX_VECTOR_STORE_FILES_PER_REQUEST, add_documents,
    validate_additions,
};
use super::{VectorStoreRouteDeps, load_knowledge_base, refuse_expiry, store_from_path};
use crate::openai::objects::{
    self, DOCUMENT_READ_PERMISSIONS, FILE_BATCH_ID_PREFIX, FILE_ID_PREFIX, HandlerResult,
    PageQuery, ScopedRouteBuilder, VECTOR_STORE_ID_PREFIX, json_response,
};

/// The header that tells OpenAI's SDKs how often to poll whether a file is indexed. Without it, they poll every second.
const POLL_AFTER_MS_HEADER: (&str, u32) = ("openai-poll-after-ms", 100);

#[derive(Deserialize)]
struct Additions {
    file_ids: Option<Vec<String>>,
    files: Option<Vec<Addition>>,
    attributes: Option<DocumentAttributes>,
    chunking_strategy: Option<Chunking>,
    #[serde(alias = "replace")]
    replaces: Option<IgnoredAny>,
    expires_after: Option<IgnoredAny>,
    ocr: Option<bool>,
}

/// The optional body of a request to reindex.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Reindexing {
    ocr: Option<bool>,
}

#[derive(Deserialize)]
struct Change {
    /// `null` removes all attributes, but the field is required.
    #[serde(deserialize_with = "Option::deserialize")]
    attributes: Option<DocumentAttributes>,
    /// The change is refused unless the document has these attributes. OpenAI does not have this field.
    expected_attributes: Option<DocumentAttributes>,
    /// This field is only read to refuse a change of it, so that no client believes that it has made one.
    withdrawn: Option<bool>,
}

pub fn routes(
    routes: ScopedRouteBuilder<VectorStoreRouteDeps>,
) -> ScopedRouteBuilder<VectorStoreRouteDeps> {
    routes
        .add(MethodFilter::POST, "/v1/vector_stores/{id}/files", create)
        .add_readable_by(
            DOCUMENT_READ_PERMISSIONS,
            "/v1/vector_stores/{id}/files",
            list::list_store_files,
        )
        .add_readable_by(
            DOCUMENT_READ_PERMISSIONS,
            "/v1/vector_stores/{id}/files/{file}",
            show,
        )
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/files/{file}",
            update,
        )
        .add_readable_by(
            DOCUMENT_READ_PERMISSIONS,
            "/v1/vector_stores/{id}/files/{file}/content",
            list_passages,
        )
        .add(
            MethodFilter::DELETE,
            "/v1/vector_stores/{id}/files/{file}",
            delete,
        )
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/files/{file}/reindex",
            reindex,
        )
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/files/{file}/withdraw",
            withdraw,
        )
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/files/{file}/reinstate",
            reinstate,
        )
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/file_batches",
            create_batch,
        )
        .add(
            MethodFilter::GET,
            "/v1/vector_stores/{id}/file_batches/{batch}",
            show_batch,
        )
        .add(
            MethodFilter::GET,
            "/v1/vector_stores/{id}/file_batches/{batch}/files",
            list::list_batch_files,
        )
}

async fn create(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let base = load_knowledge_base(&deps, &request).await?;
    let additions = vec![body::parse_json(&request.body)?];
    let validated = validate_additions(&deps, &request, &base.settings, additions).await?;
    let added = add_documents(&deps, &request, &base.item, validated).await?;
    json_response(&document_object(&deps, &base, &added[0]).await?)
}

async fn show(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let base = load_knowledge_base(&deps, &request).await?;
    response_with_poll_hint(
        &document_object(&deps, &base, &documents_from_path(&deps, &request)?[0]).await?,
    )
}

async fn update(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let base = load_knowledge_base(&deps, &request).await?;
    let documents = documents_from_path(&deps, &request)?;
    let change: Change = body::parse_json(&request.body)?;
    if change.withdrawn
        == Some(!withdrawals::is_withdrawn(
            &deps.knowledge_service,
            &documents,
        ))
    {
        let reason = "post to the document's `/withdraw` or `/reinstate` instead";
        return Err(Error::unsupported("withdrawn", reason));
    }
    let DocumentAttributes(attributes) = change.attributes.unwrap_or_default();
    // If both sites have added the file, the client has only seen the first document.
    let mut expected = change
        .expected_attributes
        .as_ref()
        .map(|expected| &expected.0);
    for document in &documents {
        let knowledge_service = &deps.knowledge_service;
        versions::set_attributes(
            knowledge_service,
            &request.caller,
            document,
            expected.take(),
            &attributes,
        )
        .await?;
    }
    json_response(&document_object(&deps, &base, &documents[0]).await?)
}

/// Lists the passages of a document. `after` is how many to skip.
async fn list_passages(
    deps: Arc<VectorStoreRouteDeps>,
    request: AuthorizedRequest,
) -> HandlerResult {
    let caller = &request.caller;
    let PageQuery { limit, after, .. } = PageQuery::from_request(&request)?;
    let limit = limit.unwrap_or(objects::MAX_PAGE_SIZE);
    let skipped = after.map_or(Ok(0), |after| after.parse::<usize>());
    let skipped = skipped.map_err(|_| {
        Error::invalid(
            "after",
            "`after` must be the `next_page` of the previous page",
        )
    })?;
    let stored = reindex::current_result(
        &deps.knowledge_service,
        &documents_from_path(&deps, &request)?[0],
    )
    .filter(|result| result.kind == ItemKind::Passages)
    .ok_or_else(|| {
        Error::invalid(
            "file",
            "the document has no passages; see its `status` and `last_error`",
        )
    })?;

    // Two copies of the texts exist at a time: stored and parsed, and then parsed and in the response.
    let mut memory = deps.budget.new_reservation(&caller.tenant, &caller.key.id);
    memory.grow(2 * stored.bytes as usize)?;
    let bytes = deps.items.read_content(&stored).await?;
    let build_page = move || {
        let _memory = memory;
        let embedded = EmbeddedPassages::from_bytes(&bytes).map_err(|error| Error::Failed {
            reason: error.to_string(),
        })?;
        drop(bytes);
        let passage_json = |passage: &Passage| {
            let mut part = json!({"type": "text", "text": passage.text, "heading": passage.heading, "page": passage.page});
            if let Some(model) = &passage.read_by {
                part["read_by"] = model.as_str().into();
            }
            part
        };
        let rest = embedded.passages().get(skipped..).unwrap_or_default();
        let data: Value = rest.iter().take(limit).map(passage_json).collect();
        let next_page = (rest.len() > limit).then(|| (skipped + limit).to_string());
        drop(embedded);
        let mut page = json!({"object": "vector_store.file_content.page", "has_more": next_page.is_some(), "next_page": next_page});
        page["data"] = data;
        json_response(&page)
    };
    deps.budget
        .pools
        .file_processing
        .run_blocking(&caller.tenant, build_page)
        .await
}

async fn delete(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    for document in documents_from_path(&deps, &request)? {
        deps.items.remove(&request.caller, document.id).await?;
    }
    objects::deleted_response(
        objects::path_segment(&request, 3),
        "vector_store.file.deleted",
    )
}

async fn reindex(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let documents = documents_from_path(&deps, &request)?;
    let base = load_knowledge_base(&deps, &request).await?;
    let Reindexing { ocr } = match request.body.trim_ascii() {
        b"" | b"null" => Reindexing::default(),
        json => body::parse_json(json)?,
    };
    if ocr == Some(true) {
        check_forced_ocr(&deps.knowledge_service, &base.settings)?;
    }
    // Check the embedding model first. Otherwise, a knowledge base that cannot be searched would be reported as up to
    // date.
    Box::pin(base.embedder_for_queries(&deps.knowledge_service, &request.caller, &request.ctx))
        .await?;
    reindex::begin(
        &deps.knowledge_service,
        &request.caller,
        &base,
        &documents[0],
        ocr,
    )
    .await?;
    json_response(&document_object(&deps, &base, &documents[0]).await?)
}

async fn withdraw(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    set_withdrawn(&deps, &request, true).await
}

async fn reinstate(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    set_withdrawn(&deps, &request, false).await
}

async fn set_withdrawn(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
    is_withdrawn: bool,
) -> HandlerResult {
    let base = load_knowledge_base(deps, request).await?;
    let documents = documents_from_path(deps, request)?;
    let pending_at = withdrawals::set_withdrawn(
        &deps.knowledge_service,
        &request.caller,
        &documents,
        is_withdrawn,
    )
    .await?;
    let mut document = document_object(deps, &base, &documents[0]).await?;
    document["pending_at"] = json!(pending_at);
    json_response(&document)
}

async fn create_batch(
    deps: Arc<VectorStoreRouteDeps>,
    request: AuthorizedRequest,
) -> HandlerResult {
    let KnowledgeBase {
        item: store,
        settings,
        ..
    } = load_knowledge_base(&deps, &request).await?;
    let Additions {
        file_ids,
        files,
        attributes,
        chunking_strategy,
        replaces,
        expires_after,
        ocr,
    } = body::parse_json(&request.body)?;
    refuse_expiry(expires_after)?;
    if replaces.is_some() {
        return Err(Error::invalid(
            "replaces",
            "`replaces` belongs into an entry of `files`",
        ));
    }
    if ocr.is_some() && files.is_some() {
        let message = "with `files`, `ocr` belongs into each of its entries";
        return Err(Error::invalid("ocr", message));
    }
    // Each file gets a copy of the attributes.
    let bytes = attributes
        .as_ref()
        .map_or(0, |shared| json!(shared.0).to_string().len());
    let mut memory = deps
        .budget
        .new_reservation(&request.caller.tenant, &request.caller.key.id);
    memory.grow(
        bytes
            * file_ids
                .as_ref()
                .map_or(0, Vec::len)
                .min(MAX_VECTOR_STORE_FILES_PER_REQUEST),
    )?;
    let mut additions = Addition::for_files(file_ids, attributes, chunking_strategy, ocr);
    additions.extend(files.into_iter().flatten());
    if additions.is_empty() {
        return Err(Error::required("file_ids"));
    }
    let validated = validate_additions(&deps, &request, &settings, additions).await?;
    let added = add_documents(&deps, &request, &store, validated).await?;
    let ids: Vec<ItemId> = added.iter().map(|document| document.id).collect();
    let batch = deps
        .items
        .new_item(&request.caller, ItemKind::Batch, vec![store.id]);
    json_response(&batch_object(&deps, &deps.items.put(batch, &ids, &[]).await?, &added).await)
}

async fn show_batch(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let (batch, documents) = batch_from_path(&deps, &request).await?;
    response_with_poll_hint(&batch_object(&deps, &batch, &documents).await)
}

fn documents_from_path(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
) -> Result<Vec<ProjectItem>, Error> {
    let id = objects::path_segment(request, 3);
    let documents = documents_of(
        &deps.knowledge_service,
        &store_from_path(deps, request)?,
        objects::parse_id(FILE_ID_PREFIX, id)?,
    );
    Some(documents)
        .filter(|all| !all.is_empty())
        .ok_or_else(|| Error::UnknownItem { id: id.to_owned() })
}

async fn batch_from_path(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
) -> Result<(ProjectItem, Vec<ProjectItem>), Error> {
    let id = objects::path_segment(request, 3);
    let batch = objects::find(&deps.items, request, FILE_BATCH_ID_PREFIX, id)?;
    if batch.owners[0] != store_from_path(deps, request)?.id {
        return Err(Error::UnknownItem { id: id.to_owned() });
    }
    // Batches that version 0.1.0 stored can name a document twice.
    let ids: BTreeSet<ItemId> = deps.items.read_label(&batch).await?;
    let mut documents = Vec::new();
    for id in ids {
        documents.extend(deps.items.find(&batch.project, id, |_| true).ok());
        tokio::task::consume_budget().await;
    }
    Ok((batch, documents))
}

fn result_status(result: Option<&ProjectItem>) -> &'static str {
    status_name(DocumentStatus::of(result))
}

fn status_name(status: DocumentStatus) -> &'static str {
    match status {
        DocumentStatus::InProgress => "in_progress",
        DocumentStatus::Completed => "completed",
        DocumentStatus::Failed => "failed",
    }
}

/// The overall status of some documents, and their `file_counts`, from their counts by [`DocumentStatus`].
pub fn file_counts([running, completed, failed]: [u64; 3]) -> (&'static str, Value) {
    let total = running + completed + failed;
    let counts = json!({"in_progress": running, "completed": completed, "failed": failed, "cancelled": 0, "total": total});
    (
        if running > 0 {
            "in_progress"
        } else {
            "completed"
        },
        counts,
    )
}

async fn document_object(
    deps: &VectorStoreRouteDeps,
    base: &KnowledgeBase,
    document: &ProjectItem,
) -> Result<Value, Error> {
    let knowledge_service = &deps.knowledge_service;
    let metadata = versions::current_metadata(knowledge_service, document).await?;
    let needs_reindex = reindex::needs_reindex(knowledge_service, base, document).await?;
    let originals = documents_of(knowledge_service, &base.item, file_of(document));
    let is_withdrawn = withdrawals::is_withdrawn(knowledge_service, &originals);
    let reindexing = match deps.items.owned_items(document, &ItemKind::Document).last() {
        None => Value::Null,
        Some(reading) => {
            let result = deps.items.result_or_failure(reading);
            let error = last_error(deps, result.as_ref()).await?;
            json!({"status": result_status(result.as_ref()), "last_error": error})
        }
    };
    let result = reindex::current_result(&deps.knowledge_service, document);
    // Read after the result, so that a completed document never lacks its earlier versions.
    let replaced = versions::replaced_files(knowledge_service, document);
    let replaces = Vec::from_iter(
        replaced
            .iter()
            .map(|file| format!("{FILE_ID_PREFIX}{file}")),
    );
    let has_forced_ocr = if reindexing.is_null() {
        metadata.forces_ocr
    } else {
        reindex::has_forced_ocr(knowledge_service, document).await?
    };
    let error = last_error(deps, result.as_ref()).await?;
    let file = deps
        .items
        .find(&document.project, file_of(document), |_| true)?;
    let outcome = match &result {
        Some(item) if item.kind == ItemKind::Passages => {
            IngestedPassagesMetadata::load(knowledge_service, item).await?
        }
        _ => IngestedPassagesMetadata::default(),
    };
    let UploadedFileMetadata { lifetime_s, .. } = deps.items.read_label(&file).await?;
    let lifetime = lifetime_s.map(|seconds| json!({"anchor": "created_at", "seconds": seconds}));
    let size =
        json!({"max_chunk_size_tokens": metadata.tokens, "chunk_overlap_tokens": metadata.overlap});
    Ok(json!({
        "id": format!("{FILE_ID_PREFIX}{}", file_of(document)), "object": "vector_store.file",
        "created_at": objects::created_at(document), "vector_store_id": format!("{VECTOR_STORE_ID_PREFIX}{}", document.owners[0]),
        "status": result_status(result.as_ref()), "last_error": error, "usage_bytes": result.map_or(0, |item| item.bytes),
        "filename": metadata.filename, "attributes": metadata.attributes,
        "chunking_strategy": {"type": "static", "static": size},
        "file_bytes": file.bytes, "reindexing": reindexing, "withdrawn": is_withdrawn, "ocr": has_forced_ocr,
        "warnings": outcome.warnings, "replaces": replaces, "needs_reindex": needs_reindex,
        "expires_after": lifetime, "expires_at": lifetime_s.map(|seconds| objects::created_at(&file) + seconds),
    }))
}

async fn last_error(
    deps: &VectorStoreRouteDeps,
    result: Option<&ProjectItem>,
) -> Result<Value, Error> {
    let Some(failure) = result.filter(|item| item.kind == ItemKind::Failure) else {
        return Ok(Value::Null);
    };
    Ok(match deps.items.read_label(failure).await? {
        IngestOrTuningFailureReason::Invalid(message) => {
            json!({"code": "invalid_file", "message": message})
        }
        IngestOrTuningFailureReason::Server(message) => {
            json!({"code": "server_error", "message": message})
        }
        IngestOrTuningFailureReason::Cancelled => Value::Null,
    })
}

async fn batch_object(
    deps: &VectorStoreRouteDeps,
    batch: &ProjectItem,
    documents: &[ProjectItem],
) -> Value {
    let mut counts = [0; 3];
    for document in documents {
        counts[DocumentStatus::of(
            reindex::current_result(&deps.knowledge_service, document).as_ref(),
        ) as usize] += 1;
        tokio::task::consume_budget().await;
    }
    let (status, counts) = file_counts(counts);
    json!({
        "id": format!("{FILE_BATCH_ID_PREFIX}{}", batch.id), "object": "vector_store.files_batch",
        "created_at": objects::created_at(batch), "vector_store_id": format!("{VECTOR_STORE_ID_PREFIX}{}", batch.owners[0]),
        "status": status, "file_counts": counts,
    })
}

fn response_with_poll_hint(object: &Value) -> HandlerResult {
    let mut response = json_response(object)?;
    response
        .headers_mut()
        .insert(POLL_AFTER_MS_HEADER.0, POLL_AFTER_MS_HEADER.1.into());
    Ok(response)
}
