//! `/v1/batches`: files of requests that are answered when workers have free capacity.
//!
//! `izar_services::batches` stores and runs them.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::routing::MethodFilter;
use izar_common::id::ItemId;
use izar_gateway::dialect::ApiDialect;
use izar_gateway::middleware::client_address;
use izar_gateway::request::AuthorizedRequest;
use izar_gateway::request::batch_line::{EmbedRerankBatchLineHandler, GenerationBatchLineHandler};
use izar_gateway::{Gateway, body};
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::items::{ProjectItemStore, UploadedFileMetadata};
use izar_services::batches::{
    BatchApiHooks, BatchLineHandler, BatchService, BatchStopReason, StoredBatchRecord,
    TimestampedBatchEvent,
};
use izar_services::file_tags::FileLookupTagIndexer;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{ItemKindDiscriminant, ProjectItem};
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{
    self, BATCH_JOB_ID_PREFIX, FILE_ID_PREFIX, HandlerResult, PageQuery, ScopedRouteBuilder,
    json_response,
};
use super::{
    EMBEDDING_AND_RERANK_ROUTES, OpenAiChatDialect, OpenAiCompletionsDialect, ResponsesDialect,
    error,
};

pub const BATCHES_ROUTE: &str = "/v1/batches";

/// The purpose of a file of requests.
pub const BATCH_FILE_PURPOSE: &str = "batch";

/// The only `completion_window` of OpenAI's API.
const BATCH_COMPLETION_WINDOW: &str = "24h";

/// The longest request to create a batch: enough for the largest `metadata`, with every character escaped.
const MAX_CREATE_BATCH_BODY_BYTES: usize = 128 << 10;

#[derive(Deserialize)]
struct Creation {
    input_file_id: String,
    endpoint: String,
    completion_window: String,
    metadata: Option<BTreeMap<String, String>>,
    output_expires_after: Option<Value>,
}

/// What these routes may use.
pub struct BatchRouteDeps {
    pub items: Arc<ProjectItemStore>,
    pub tags: Arc<FileLookupTagIndexer>,
    pub batches: Arc<BatchService>,
}

pub fn routes(router: Router<Gateway>, deps: Arc<BatchRouteDeps>) -> Router<Gateway> {
    ScopedRouteBuilder::new(router, ApiOperationScope::Files, deps)
        .add(MethodFilter::POST, BATCHES_ROUTE, create)
        .add(MethodFilter::GET, BATCHES_ROUTE, list)
        .add(MethodFilter::GET, "/v1/batches/{id}", show)
        .add(MethodFilter::DELETE, "/v1/batches/{id}", delete)
        .add(MethodFilter::POST, "/v1/batches/{id}/cancel", cancel)
        .router
}

/// The routes that a batch may name, and the form of its errors.
pub fn endpoints(gateway: &Gateway) -> BatchApiHooks {
    let dialects: [&'static dyn ApiDialect; 3] = [
        &OpenAiChatDialect,
        &OpenAiCompletionsDialect,
        &ResponsesDialect,
    ];
    let mut routes: Vec<Box<dyn BatchLineHandler>> = Vec::new();
    for dialect in dialects {
        let gateway = gateway.clone();
        routes.push(Box::new(GenerationBatchLineHandler { gateway, dialect }));
    }
    for (path, parse) in EMBEDDING_AND_RERANK_ROUTES {
        let gateway = gateway.clone();
        routes.push(Box::new(EmbedRerankBatchLineHandler {
            gateway,
            path,
            parse,
        }));
    }
    BatchApiHooks {
        routes,
        write_error: error::to_json,
    }
}

async fn create(deps: Arc<BatchRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    if request.body.len() > MAX_CREATE_BATCH_BODY_BYTES {
        return Err(Error::BodyTooLarge {
            limit: MAX_CREATE_BATCH_BODY_BYTES,
        });
    }
    let create_request: Creation = body::parse_json(&request.body)?;
    if create_request.completion_window != BATCH_COMPLETION_WINDOW {
        let message = format!("`completion_window` must be `{BATCH_COMPLETION_WINDOW}`");
        return Err(Error::invalid("completion_window", message));
    }
    let lifetime_s =
        super::lifetime::parse("output_expires_after", create_request.output_expires_after)?;
    if let Some(pairs) = &create_request.metadata {
        objects::check_metadata_limits(
            "metadata",
            pairs.iter().map(|(key, value)| (key, &**value)),
        )?;
    }
    let file = objects::find_file(
        &deps.items,
        &request,
        &create_request.input_file_id,
        FileUse::Input,
    )?;
    if deps
        .items
        .read_label::<UploadedFileMetadata>(&file)
        .await?
        .purpose
        != BATCH_FILE_PURPOSE
    {
        return Err(Error::invalid(
            "input_file_id",
            "upload the input file with the purpose batch",
        ));
    }

    let address = client_address(&request.ctx);
    let item = deps
        .batches
        .create(
            &request.caller,
            (address, request.ctx.user),
            file.id,
            create_request.endpoint,
            create_request.metadata,
            lifetime_s,
        )
        .await?;
    json_response(&batch_json(&deps, &item).await?)
}

async fn list(deps: Arc<BatchRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let deps = &deps;
    let mut page = PageQuery::from_request(&request)?;
    // As in OpenAI's API. A batch with its metadata and errors can have 50 KB.
    page.limit = page.limit.map(|limit| limit.min(100));
    let all = objects::ids_in_category(&request, ItemKindDiscriminant::BatchJob);
    let to_json = |item: ProjectItem| async move { batch_json(deps, &item).await.map(Some) };
    page.list(
        &deps.items,
        &deps.tags,
        &request,
        BATCH_JOB_ID_PREFIX,
        all,
        to_json,
    )
    .await
}

async fn show(deps: Arc<BatchRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    json_response(&batch_json(&deps, &batch_in_path(&deps, &request)?).await?)
}

async fn cancel(deps: Arc<BatchRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = batch_in_path(&deps, &request)?;
    let cancel_result = deps.batches.cancel(&request.caller, &item).await;
    let object = batch_json(&deps, &item).await?;
    match (cancel_result, object["status"].as_str()) {
        // A client may repeat a request whose response it lost.
        (Ok(()), _) | (_, Some("cancelling" | "cancelled")) => json_response(&object),
        (Err(Error::Invalid { .. }), Some(status)) => Err(Error::Invalid {
            field: None,
            message: format!("the batch cannot be cancelled, because its status is `{status}`"),
        }),
        (Err(error), _) => Err(error),
    }
}

/// OpenAI does not have this route. Without it, a batch's metadata could not be erased.
async fn delete(deps: Arc<BatchRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let item = batch_in_path(&deps, &request)?;
    deps.items.remove(&request.caller, item.id).await?;
    objects::deleted_response(objects::path_segment(&request, 1), "batch")
}

fn batch_in_path(deps: &BatchRouteDeps, request: &AuthorizedRequest) -> Result<ProjectItem, Error> {
    objects::find(
        &deps.items,
        request,
        BATCH_JOB_ID_PREFIX,
        objects::path_segment(request, 1),
    )
}

async fn batch_json(deps: &BatchRouteDeps, item: &ProjectItem) -> Result<Value, Error> {
    let StoredBatchRecord {
        spec,
        progress,
        stop,
        end,
    } = deps.batches.status(item).await?;

    let file = |id: ItemId| format!("{FILE_ID_PREFIX}{id}");
    let tokens = progress.tokens;
    let mut object = json!({
        "id": format!("{BATCH_JOB_ID_PREFIX}{}", item.id), "object": "batch", "endpoint": spec.endpoint,
        "input_file_id": file(spec.input), "completion_window": BATCH_COMPLETION_WINDOW, "metadata": spec.metadata,
        "status": match stop.as_ref().map(|stop| &stop.label) {
            Some(BatchStopReason::Cancelled) => "cancelling",
            _ if progress.began_s.is_none() => "validating",
            None if !progress.is_complete() => "in_progress",
            _ => "finalizing",
        },
        "errors": null, "output_file_id": null, "error_file_id": null,
        "created_at": objects::created_at(item), "expires_at": spec.expires_ms / 1000,
        "in_progress_at": progress.began_s, "finalizing_at": progress.complete_s, "completed_at": null,
        "failed_at": null, "expired_at": null, "cancelling_at": null, "cancelled_at": null,
        "request_counts": {"total": progress.total, "completed": progress.completed, "failed": progress.failed},
    });
    object["usage"] = json!({
        "input_tokens": tokens.input, "input_tokens_details": {"cached_tokens": tokens.cached},
        "output_tokens": tokens.output, "output_tokens_details": {"reasoning_tokens": tokens.reasoning},
        "total_tokens": tokens.input + tokens.output,
    });
    if let Some(TimestampedBatchEvent {
        at_s,
        label: BatchStopReason::Cancelled,
    }) = stop
    {
        object["cancelling_at"] = at_s.into();
    }
    let Some(TimestampedBatchEvent { at_s, label: end }) = end else {
        return Ok(object);
    };

    let status = end
        .stop
        .as_ref()
        .map_or("completed", BatchStopReason::status);
    object["status"] = status.into();
    object[format!("{status}_at")] = at_s.into();
    object["output_file_id"] = end.output.map(file).into();
    object["error_file_id"] = end.errors.map(file).into();
    if let Some(BatchStopReason::Failed(faults)) = end.stop {
        object["errors"] = json!({"object": "list", "data": faults});
    }
    Ok(object)
}
