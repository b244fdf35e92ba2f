//! The signed API under `/api/v1`: requests carry an HMAC signature instead of a key, and every response has the form
//! `{"code", "message", "data"}`.
//!
//! `chat` is its dialect. The other routes are here. Each of them must use up its request's nonce, either by opening a
//! turn or through [`endpoint_without_turn`].

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Response, header};
use axum::routing::{get, post};
use base64::prelude::{BASE64_STANDARD, Engine};
use izar_common::chat::MAX_EMBEDDING_INPUTS;
use izar_common::id::ContextId;
use izar_documents::image::check_start;
use izar_gateway::request::vectors::{self, ParsedEmbedOrRerankBody};
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query};
use izar_gateway::response::{status_code, typed_response};
use izar_gateway::{Gateway, body};
use izar_inference::admit::embedding_inputs::{EmbedOrRerankRequest, EmbeddingInputTruncation};
use izar_inference::admit::images::{all_attachments, attachment_item_id};
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::contexts::{ConversationStore, PastTurn};
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::input::Prompt;
use izar_inference::items::ProjectItemStore;
use izar_inference::memory::{BODY_COPIES_IN_MEMORY, MemoryReservation};
use izar_inference::models::{self, ModelResolver, ModelTask};
use izar_inference::offload::offload_if_large;
use izar_inference::output::AnswerMetadata;
use izar_inference::quota::QuotaAccounting;
use izar_state::access::policy::ApiOperationScope;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::content::TextOrParts;
use crate::user_field::EndUserFieldValue;
pub use chat::SignedChatDialect;
pub use document::route_docs;

mod chat;
mod document;

/// The name of this API in metrics.
pub const SIGNED_API_METRIC_LABEL: &str = "signed";

const SIGNED_EMBEDDINGS_ROUTE: &str = "/api/v1/embeddings";
const SIGNED_MODELS_ROUTE: &str = "/api/v1/models";
const SIGNED_USAGE_ROUTE: &str = "/api/v1/usage";
const SIGNED_CONVERSATION_LIST_ROUTE: &str = "/api/v1/contexts";
const SIGNED_CONVERSATION_BY_ID_ROUTE: &str = "/api/v1/contexts/{id}";

/// The dependencies of the signed API's routes.
pub struct SignedRouteDeps {
    pub contexts: Arc<ConversationStore>,
    pub items: Arc<ProjectItemStore>,
    pub models: Arc<ModelResolver>,
    pub quotas: Arc<QuotaAccounting>,
    pub budget: Arc<MemoryAndThreadBudget>,
}

#[derive(Serialize)]
struct SignedApiResponseEnvelope<'a, T> {
    code: u32,
    message: &'a str,
    data: T,
}

/// The route of a path in metrics, if the path belongs to this API.
pub fn route_label(path: &str) -> Option<&'static str> {
    if path.strip_prefix("/api/v1/")?.starts_with("contexts/") {
        return Some(SIGNED_CONVERSATION_BY_ID_ROUTE);
    }
    let mut routes = [
        SIGNED_EMBEDDINGS_ROUTE,
        SIGNED_MODELS_ROUTE,
        SIGNED_USAGE_ROUTE,
        SIGNED_CONVERSATION_LIST_ROUTE,
    ]
    .into_iter();
    Some(routes.find(|route| *route == path).unwrap_or("other"))
}

/// The routes that do not generate text.
pub fn routes(deps: Arc<SignedRouteDeps>) -> Router<Gateway> {
    let embed = |gateway, request| vectors::respond(gateway, request, parse_embeddings_request);
    Router::new()
        .route(
            SIGNED_EMBEDDINGS_ROUTE,
            post(
                AuthorizingRouteHandler::with_gateway(
                    &SignedChatDialect,
                    ApiOperationScope::Embeddings,
                    embed,
                )
                .without_catch_up(),
            ),
        )
        .route(
            SIGNED_MODELS_ROUTE,
            get(endpoint_without_turn(
                &deps,
                ApiOperationScope::Models,
                list_models,
            )),
        )
        .route(
            SIGNED_USAGE_ROUTE,
            get(endpoint_without_turn(
                &deps,
                ApiOperationScope::Usage,
                usage,
            )),
        )
        .route(
            SIGNED_CONVERSATION_LIST_ROUTE,
            get(endpoint_without_turn(
                &deps,
                ApiOperationScope::Chat,
                list_contexts,
            )),
        )
        .route(
            SIGNED_CONVERSATION_BY_ID_ROUTE,
            get(endpoint_without_turn(
                &deps,
                ApiOperationScope::Chat,
                export_context,
            ))
            .delete(endpoint_without_turn(
                &deps,
                ApiOperationScope::Chat,
                delete_context,
            )),
        )
}

/// An endpoint that opens no turn. `handler` returns the `data` field of its response.
fn endpoint_without_turn<F>(
    deps: &Arc<SignedRouteDeps>,
    operation: ApiOperationScope,
    handler: fn(Arc<SignedRouteDeps>, AuthorizedRequest) -> F,
) -> AuthorizingRouteHandler
where
    F: Future<Output = Result<Value, Error>> + Send + 'static,
{
    AuthorizingRouteHandler::new(
        &SignedChatDialect,
        operation,
        deps,
        move |deps, mut request| async move {
            deps.quotas.count_request(&mut request.caller).await?;
            Ok(typed_response(
                "application/json",
                success_json(handler(deps, request).await?),
            ))
        },
    )
}

async fn list_models(
    deps: Arc<SignedRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Value, Error> {
    let config = deps.models.config();
    let mut listed = Vec::new();
    for (name, deployment) in models::list_deployments(&config, &request.caller) {
        if let Some(model) = config.models.get(&deployment.revision) {
            let context_length = models::context_len(model, deployment);
            let modalities = deps.models.input_modalities(deployment);
            listed.push(
                json!({"model_id": name, "context_length": context_length, "input_modalities": modalities}),
            );
        }
    }
    for (name, model) in deps.models.list_hosted_routes(&request.caller) {
        let context_length = model.settings.context;
        let modalities = model.modalities();
        listed.push(json!({"model_id": name, "context_length": context_length, "input_modalities": modalities}));
    }
    Ok(json!({"models": listed}))
}

async fn usage(deps: Arc<SignedRouteDeps>, request: AuthorizedRequest) -> Result<Value, Error> {
    let report = deps
        .quotas
        .usage_report(&request.caller, parse_query(&request.http_head.uri)?)?;
    Ok(json!({"usage": report.lines_for_clients(), "incomplete": report.incomplete}))
}

async fn list_contexts(
    deps: Arc<SignedRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Value, Error> {
    #[derive(Deserialize)]
    struct ContextListQuery {
        after: Option<String>,
    }
    let ContextListQuery { after } = parse_query(&request.http_head.uri)?;
    let after = after.map(|id| id.parse()).transpose();
    let after = after.map_err(|_| Error::invalid("after", "`after` must be a context id"))?;
    let page = deps.contexts.list(&request.caller, after).await?;
    Ok(json!(page))
}

async fn export_context(
    deps: Arc<SignedRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Value, Error> {
    #[derive(Deserialize)]
    struct ContextExportQuery {
        image: Option<usize>,
    }
    let id = context_id_from_path(&request)?;
    let ContextExportQuery { image } = parse_query(&request.http_head.uri)?;
    let chain = deps.contexts.find_chain(&request.caller, id)?;
    let mut memory = deps
        .budget
        .new_reservation(&request.caller.tenant, &request.caller.key.id);
    let past_turns = deps.contexts.read_past_turns(&chain, &mut memory).await?;
    if let Some(number) = image {
        let image = export_image(&deps, &request, &past_turns, number, memory).await?;
        return Ok(json!({"context_id": id.to_string(), "image": image}));
    }

    let mut messages = Vec::new();
    let mut image_numbers = 0_usize..;
    for (past, exchange) in past_turns.into_iter().zip(&chain) {
        for stored_message in past.messages {
            let mut message = json!({
                "role": stored_message.role, "content": stored_message.content,
                "request_id": past.turn, "parent_id": exchange.link.parent,
            });
            if !stored_message.attachments.is_empty() {
                message["images"] = image_numbers
                    .by_ref()
                    .take(stored_message.attachments.len())
                    .collect();
            }
            messages.push(message);
        }
    }
    Ok(json!({"context_id": id.to_string(), "messages": messages}))
}

/// One image of a context, as a data URL. All of its images together might not fit into memory.
async fn export_image(
    deps: &SignedRouteDeps,
    request: &AuthorizedRequest,
    past_turns: &[PastTurn],
    number: usize,
    mut memory: MemoryReservation,
) -> Result<String, Error> {
    let image = past_turns
        .iter()
        .flat_map(|past| all_attachments(&past.messages))
        .nth(number);
    let id = image.and_then(attachment_item_id).ok_or_else(|| {
        Error::invalid(
            "image",
            "`image` must be a number from the `images` of a message",
        )
    })?;
    let item = deps.items.find(&request.caller.project.id, id, |_| true)?;
    deps.items
        .check_file_access(&request.caller, &item, FileUse::Input)?;
    memory.grow_for_file(BODY_COPIES_IN_MEMORY * item.bytes as usize)?;
    let file = deps.items.read_content(&item).await?;
    let media_type = check_start(&file).unwrap_or("application/octet-stream");
    let data = offload_if_large(file.len(), || BASE64_STANDARD.encode(&file));
    Ok(format!("data:{media_type};base64,{data}"))
}

async fn delete_context(
    deps: Arc<SignedRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Value, Error> {
    let id = context_id_from_path(&request)?;
    deps.contexts.erase(&request.caller, id.0).await?;
    Ok(json!({"context_id": id.to_string(), "deleted": true}))
}

fn context_id_from_path(request: &AuthorizedRequest) -> Result<ContextId, Error> {
    let last = request.http_head.uri.path().rsplit('/').next();
    last.and_then(|id| id.parse().ok())
        .ok_or(Error::UnknownContext)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EmbeddingFields {
    #[serde(alias = "model")]
    model_id: String,
    input: TextOrParts<String>,
    dimensions: Option<u32>,
    user: Option<EndUserFieldValue>,
    truncate_prompt_tokens: Option<i64>,
}

fn parse_embeddings_request(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    #[derive(Serialize)]
    struct SignedEmbeddingsResponsePayload<'a> {
        embeddings: Vec<Vec<f32>>,
        model_id: &'a str,
        usage: Value,
        request_id: String,
    }

    let fields: EmbeddingFields = body::parse_json(json)?;
    let user = fields.user.and_then(EndUserFieldValue::name_hash);
    let texts = match fields.input {
        TextOrParts::Text(text) => vec![text],
        TextOrParts::Parts(texts) => texts,
    };
    if !(1..=MAX_EMBEDDING_INPUTS).contains(&texts.len()) || texts.iter().any(String::is_empty) {
        let message = format!("`input` must contain 1 to {MAX_EMBEDDING_INPUTS} non-empty strings");
        return Err(Error::invalid("input", message));
    }
    let inputs = EmbedOrRerankRequest {
        model_name: fields.model_id,
        task: ModelTask::Embeddings,
        prefix: Default::default(),
        pools: Default::default(),
        texts: texts.into_iter().map(Prompt::Text).collect(),
        query_count: 0,
        trusts_token_ids: false,
        field_of: Box::new(|at| format!("input[{at}]")),
        truncation: fields
            .truncate_prompt_tokens
            .map(|max_tokens| EmbeddingInputTruncation::parse(max_tokens.into()))
            .transpose()?,
        dimensions: fields.dimensions,
    };
    let write_response = Box::new(|metadata: &AnswerMetadata, embeddings| {
        success_json(SignedEmbeddingsResponsePayload {
            embeddings,
            model_id: metadata.model.as_str(),
            usage: json!({"prompt_tokens": metadata.prompt_tokens, "total_tokens": metadata.prompt_tokens}),
            request_id: metadata.turn.to_string(),
        })
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs,
        write_response,
        user,
    })
}

fn success_json(data: impl Serialize) -> Vec<u8> {
    let envelope = SignedApiResponseEnvelope {
        code: 0,
        message: "ok",
        data,
    };
    serde_json::to_vec(&envelope).expect("strings and numbers are JSON")
}

fn error_json(error: &Error) -> Vec<u8> {
    let mut data = json!({"field": error.field(), "retry_after": error.http_spec().retry_after_s});
    if let Error::ClockSkew { now_ms } = error {
        data["server_time"] = (now_ms / 1000).into();
    }
    let envelope = SignedApiResponseEnvelope {
        code: error.signed_api_code().code,
        message: &error.to_string(),
        data,
    };
    serde_json::to_vec(&envelope).expect("strings and numbers are JSON")
}

fn error_response(error: &Error) -> Response<Body> {
    let mut response = typed_response("application/json", error_json(error));
    *response.status_mut() = status_code(error.signed_api_code().status);
    if let Some(seconds) = error.http_spec().retry_after_s {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, seconds.into());
    }
    response
}
