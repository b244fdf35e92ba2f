//! The files of a knowledge base, which are added one by one or in batches.

mod list;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::routing::MethodFilter;
use izar_common::id::ItemId;
use izar_documents::embedded::Embedded;
use izar_documents::passage::Passage;
use izar_gateway::body;
use izar_gateway::request::Taken;
use izar_inference::error::Error;
use izar_inference::items::{Failure, File};
use izar_services::knowledge::{
    Base, Outcome, documents_of, file_of, readings, versions, withdrawals,
};
use izar_state::items::stores::Status;
use izar_state::items::{Item, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::additions::{Addition, Attributes, Chunking, FILES, add, check};
use super::{Handles, base, named, refuse_expiry};
use crate::openai::objects::{self, Answered, BATCH, FILE, Page, READERS, Routes, STORE, answer};

/// Tells OpenAI's packages how often to ask whether a file is indexed, instead of every second.
const POLL_AFTER_MS: (&str, u32) = ("openai-poll-after-ms", 100);

#[derive(Deserialize)]
struct Additions {
    file_ids: Option<Vec<String>>,
    files: Option<Vec<Addition>>,
    attributes: Option<Attributes>,
    chunking_strategy: Option<Chunking>,
    #[serde(alias = "replace")]
    replaces: Option<IgnoredAny>,
    expires_after: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Change {
    /// `null` removes all, but the field is required.
    #[serde(deserialize_with = "Option::deserialize")]
    attributes: Option<Attributes>,
    /// Refuses the change unless the document has these. OpenAI does not have this.
    expected_attributes: Option<Attributes>,
    /// It is only read to refuse a change, which a client must not believe to have made.
    withdrawn: Option<bool>,
}

pub fn routes(routes: Routes<Handles>) -> Routes<Handles> {
    routes
        .add(MethodFilter::POST, "/v1/vector_stores/{id}/files", create)
        .read(READERS, "/v1/vector_stores/{id}/files", list::of_store)
        .read(READERS, "/v1/vector_stores/{id}/files/{file}", show)
        .add(
            MethodFilter::POST,
            "/v1/vector_stores/{id}/files/{file}",
            change,
        )
        .read(
            READERS,
            "/v1/vector_stores/{id}/files/{file}/content",
            content,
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
            list::of_batch,
        )
}

async fn create(handles: Arc<Handles>, taken: Taken) -> Answered {
    let base = base(&handles, &taken).await?;
    let additions = vec![body::parse(&taken.body)?];
    let checked = check(&handles, &taken, &base.label, additions).await?;
    let added = add(&handles, &taken, &base.item, checked).await?;
    answer(&object(&handles, &base, &added[0]).await?)
}

async fn show(handles: Arc<Handles>, taken: Taken) -> Answered {
    let base = base(&handles, &taken).await?;
    polled(&object(&handles, &base, &named_documents(&handles, &taken)?[0]).await?)
}

async fn change(handles: Arc<Handles>, taken: Taken) -> Answered {
    let base = base(&handles, &taken).await?;
    let documents = named_documents(&handles, &taken)?;
    let change: Change = body::parse(&taken.body)?;
    if change.withdrawn == Some(!withdrawals::is_withdrawn(&handles.knowledge, &documents)) {
        let reason = "post to the document's `/withdraw` or `/reinstate` instead";
        return Err(Error::unsupported("withdrawn", reason));
    }
    let Attributes(attributes) = change.attributes.unwrap_or_default();
    // If both sites have added the file, the client has only seen the first document.
    let mut was = change.expected_attributes.as_ref().map(|was| &was.0);
    for document in &documents {
        let knowledge = &handles.knowledge;
        versions::set_attributes(knowledge, &taken.caller, document, was.take(), &attributes)
            .await?;
    }
    answer(&object(&handles, &base, &documents[0]).await?)
}

/// The passages of a document. `after` is how many to skip.
async fn content(handles: Arc<Handles>, taken: Taken) -> Answered {
    let caller = &taken.caller;
    let Page { limit, after, .. } = Page::of(&taken)?;
    let limit = limit.unwrap_or(objects::PAGE_LIMIT);
    let skipped = after.map_or(Ok(0), |after| after.parse::<usize>());
    let skipped = skipped.map_err(|_| {
        Error::invalid(
            "after",
            "`after` must be the `next_page` of the previous page",
        )
    })?;
    let stored = readings::ending(&handles.knowledge, &named_documents(&handles, &taken)?[0])
        .filter(|ending| ending.kind == Kind::Passages)
        .ok_or_else(|| {
            Error::invalid(
                "file",
                "the document has no passages; see its `status` and `last_error`",
            )
        })?;

    // The texts exist twice at a time: stored and parsed, and then parsed and in the answer.
    let mut memory = handles.budget.open(&caller.tenant, &caller.key.id);
    memory.grow(2 * stored.bytes as usize)?;
    let bytes = handles.items.content(&stored).await?;
    let write = move || {
        let _memory = memory;
        let all = Embedded::from_bytes(&bytes).map_err(|error| Error::Failed {
            reason: error.to_string(),
        })?;
        drop(bytes);
        let one = |passage: &Passage| {
            let mut part = json!({"type": "text", "text": passage.text, "heading": passage.heading, "page": passage.page});
            if let Some(model) = &passage.read_by {
                part["read_by"] = model.as_str().into();
            }
            part
        };
        let rest = all.passages().get(skipped..).unwrap_or_default();
        let data: Value = rest.iter().take(limit).map(one).collect();
        let next = (rest.len() > limit).then(|| (skipped + limit).to_string());
        drop(all);
        let mut page = json!({"object": "vector_store.file_content.page", "has_more": next.is_some(), "next_page": next});
        page["data"] = data;
        answer(&page)
    };
    handles.budget.shares.bulk.run(&caller.tenant, write).await
}

async fn delete(handles: Arc<Handles>, taken: Taken) -> Answered {
    for document in named_documents(&handles, &taken)? {
        handles.items.remove(&taken.caller, document.id).await?;
    }
    objects::deleted(objects::segment(&taken, 3), "vector_store.file.deleted")
}

async fn reindex(handles: Arc<Handles>, taken: Taken) -> Answered {
    let documents = named_documents(&handles, &taken)?;
    let base = base(&handles, &taken).await?;
    // Otherwise a base that cannot be searched would be called up to date.
    Box::pin(base.embedder_for_queries(&handles.knowledge, &taken.caller, &taken.ctx)).await?;
    readings::begin(&handles.knowledge, &taken.caller, &base, &documents[0]).await?;
    answer(&object(&handles, &base, &documents[0]).await?)
}

async fn withdraw(handles: Arc<Handles>, taken: Taken) -> Answered {
    set_withdrawn(&handles, &taken, true).await
}

async fn reinstate(handles: Arc<Handles>, taken: Taken) -> Answered {
    set_withdrawn(&handles, &taken, false).await
}

async fn set_withdrawn(handles: &Handles, taken: &Taken, is_withdrawn: bool) -> Answered {
    let base = base(handles, taken).await?;
    let documents = named_documents(handles, taken)?;
    let pending_at =
        withdrawals::set(&handles.knowledge, &taken.caller, &documents, is_withdrawn).await?;
    let mut document = object(handles, &base, &documents[0]).await?;
    document["pending_at"] = json!(pending_at);
    answer(&document)
}

async fn create_batch(handles: Arc<Handles>, taken: Taken) -> Answered {
    let Base {
        item: store, label, ..
    } = base(&handles, &taken).await?;
    let Additions {
        file_ids,
        files,
        attributes,
        chunking_strategy,
        replaces,
        expires_after,
    } = body::parse(&taken.body)?;
    refuse_expiry(expires_after)?;
    if replaces.is_some() {
        return Err(Error::invalid(
            "replaces",
            "`replaces` belongs into an entry of `files`",
        ));
    }
    // Each file gets a copy of the attributes.
    let bytes = attributes
        .as_ref()
        .map_or(0, |shared| json!(shared.0).to_string().len());
    let mut memory = handles
        .budget
        .open(&taken.caller.tenant, &taken.caller.key.id);
    memory.grow(bytes * file_ids.as_ref().map_or(0, Vec::len).min(FILES))?;
    let mut additions = Addition::each(file_ids, attributes, chunking_strategy);
    additions.extend(files.into_iter().flatten());
    if additions.is_empty() {
        return Err(Error::required("file_ids"));
    }
    let checked = check(&handles, &taken, &label, additions).await?;
    let added = add(&handles, &taken, &store, checked).await?;
    let ids: Vec<ItemId> = added.iter().map(|document| document.id).collect();
    let batch = handles
        .items
        .describe(&taken.caller, Kind::Batch, vec![store.id]);
    answer(
        &batch_object(
            &handles,
            &handles.items.put(batch, &ids, &[]).await?,
            &added,
        )
        .await,
    )
}

async fn show_batch(handles: Arc<Handles>, taken: Taken) -> Answered {
    let (batch, documents) = named_batch(&handles, &taken).await?;
    polled(&batch_object(&handles, &batch, &documents).await)
}

fn named_documents(handles: &Handles, taken: &Taken) -> Result<Vec<Item>, Error> {
    let id = objects::segment(taken, 3);
    let documents = documents_of(
        &handles.knowledge,
        &named(handles, taken)?,
        objects::id(FILE, id)?,
    );
    Some(documents)
        .filter(|all| !all.is_empty())
        .ok_or_else(|| Error::UnknownItem { id: id.to_owned() })
}

async fn named_batch(handles: &Handles, taken: &Taken) -> Result<(Item, Vec<Item>), Error> {
    let id = objects::segment(taken, 3);
    let batch = objects::find(&handles.items, taken, BATCH, id)?;
    if batch.owners[0] != named(handles, taken)?.id {
        return Err(Error::UnknownItem { id: id.to_owned() });
    }
    // Batches of 0.1.0 can name a document twice.
    let ids: BTreeSet<ItemId> = handles.items.label(&batch).await?;
    let mut documents = Vec::new();
    for id in ids {
        documents.extend(handles.items.find(&batch.project, id, |_| true).ok());
        tokio::task::consume_budget().await;
    }
    Ok((batch, documents))
}

fn status(ending: Option<&Item>) -> &'static str {
    status_name(Status::of(ending))
}

fn status_name(status: Status) -> &'static str {
    match status {
        Status::InProgress => "in_progress",
        Status::Completed => "completed",
        Status::Failed => "failed",
    }
}

/// The status of some documents together, and their `file_counts`, from their numbers by [`Status`].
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

async fn object(handles: &Handles, base: &Base, document: &Item) -> Result<Value, Error> {
    let knowledge = &handles.knowledge;
    let label = versions::label(knowledge, document).await?;
    let replaced = versions::replaced_files(knowledge, document);
    let replaces = Vec::from_iter(replaced.iter().map(|file| format!("{FILE}{file}")));
    let needs_reindex = readings::needs_repeating(knowledge, base, document).await?;
    let originals = documents_of(knowledge, &base.item, file_of(document));
    let is_withdrawn = withdrawals::is_withdrawn(knowledge, &originals);
    let reindexing = match handles.items.owned(document, &Kind::Document).last() {
        None => Value::Null,
        Some(reading) => {
            let ending = handles.items.ending(reading);
            let error = last_error(handles, ending.as_ref()).await?;
            json!({"status": status(ending.as_ref()), "last_error": error})
        }
    };
    let ending = readings::ending(&handles.knowledge, document);
    let error = last_error(handles, ending.as_ref()).await?;
    let file = handles
        .items
        .find(&document.project, file_of(document), |_| true)?;
    let outcome = match &ending {
        Some(item) if item.kind == Kind::Passages => Outcome::of(knowledge, item).await?,
        _ => Outcome::default(),
    };
    let File { lifetime_s, .. } = handles.items.label(&file).await?;
    let lifetime = lifetime_s.map(|seconds| json!({"anchor": "created_at", "seconds": seconds}));
    let size =
        json!({"max_chunk_size_tokens": label.tokens, "chunk_overlap_tokens": label.overlap});
    Ok(json!({
        "id": format!("{FILE}{}", file_of(document)), "object": "vector_store.file",
        "created_at": objects::created(document), "vector_store_id": format!("{STORE}{}", document.owners[0]),
        "status": status(ending.as_ref()), "last_error": error, "usage_bytes": ending.map_or(0, |item| item.bytes),
        "filename": label.filename, "attributes": label.attributes,
        "chunking_strategy": {"type": "static", "static": size},
        "file_bytes": file.bytes, "reindexing": reindexing, "withdrawn": is_withdrawn,
        "warnings": outcome.warnings, "replaces": replaces, "needs_reindex": needs_reindex,
        "expires_after": lifetime, "expires_at": lifetime_s.map(|seconds| objects::created(&file) + seconds),
    }))
}

async fn last_error(handles: &Handles, ending: Option<&Item>) -> Result<Value, Error> {
    let Some(failure) = ending.filter(|item| item.kind == Kind::Failure) else {
        return Ok(Value::Null);
    };
    Ok(match handles.items.label(failure).await? {
        Failure::Invalid(message) => json!({"code": "invalid_file", "message": message}),
        Failure::Server(message) => json!({"code": "server_error", "message": message}),
        Failure::Cancelled => Value::Null,
    })
}

async fn batch_object(handles: &Handles, batch: &Item, documents: &[Item]) -> Value {
    let mut counts = [0; 3];
    for document in documents {
        counts[Status::of(readings::ending(&handles.knowledge, document).as_ref()) as usize] += 1;
        tokio::task::consume_budget().await;
    }
    let (status, counts) = file_counts(counts);
    json!({
        "id": format!("{BATCH}{}", batch.id), "object": "vector_store.files_batch",
        "created_at": objects::created(batch), "vector_store_id": format!("{STORE}{}", batch.owners[0]),
        "status": status, "file_counts": counts,
    })
}

fn polled(object: &Value) -> Answered {
    let mut response = answer(object)?;
    response
        .headers_mut()
        .insert(POLL_AFTER_MS.0, POLL_AFTER_MS.1.into());
    Ok(response)
}
