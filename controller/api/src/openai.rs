//! OpenAI's API, compatible with unmodified clients: chat completions, completions, embeddings and
//! the list of models; and what vLLM adds to it: rankings and tokens.
//!
//! `chat` and `completions` are dialects of their own. They share the fields of a request
//! (`parameters`), the events of a stream (`sse`) and the form of errors. `embeddings` and `rerank`
//! read and write requests whose answers are made of vectors. `files`, `stores`, `jobs` and `batches`
//! are the routes of stored `objects`, and `audio` is that of transcriptions.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path};
use axum::http::{HeaderValue, Response, header};
use axum::routing::{get, post};
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::id::NumericsId;
use izar_gateway::Gateway;
use izar_gateway::request::vectors::{self, EmbedOrRerankParser};
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query};
use izar_inference::InferenceHandles;
use izar_inference::error::Error;
use izar_inference::output::ChoiceEnding;
use izar_inference::quota::QuotaAccounting;
use izar_state::access::policy::ApiOperationScope;
use serde::Serialize;

use crate::{ApiServerDeps, anthropic};

pub use batches::endpoints as batch_endpoints;
pub use chat::OpenAiChatDialect;
pub use completions::OpenAiCompletionsDialect;
pub use document::route_docs;
pub use responses::ResponsesDialect;

mod audio;
mod batches;
mod chat;
pub(crate) mod completions;
mod document;
pub(crate) mod embeddings;
pub mod error;
mod fields;
mod files;
mod jobs;
mod key;
mod lifetime;
pub(crate) mod logprobs;
mod models;
mod moderations;
mod objects;
pub(crate) mod parameters;
mod rerank;
mod responses;
mod score;
mod sse;
mod stores;
pub(crate) mod thinking;
mod tokens;
pub(crate) mod tools;
pub(crate) mod values;

/// The name of this API in metrics.
pub const OPENAI_API_NAME: &str = "openai";

/// Whether a request is a chat or a text completion, for the code that the two dialects share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompletionKind {
    Chat,
    Completion,
}

/// The routes of embeddings and rankings, with their parsers. vLLM serves rankings at all three paths; Cohere's clients
/// use `/v2`.
const EMBEDDING_AND_RERANK_ROUTES: [(&str, EmbedOrRerankParser); 6] = [
    ("/v1/embeddings", embeddings::parse_request),
    ("/v1/rerank", rerank::parse),
    ("/rerank", rerank::parse),
    ("/v2/rerank", rerank::parse),
    ("/v1/score", score::parse),
    ("/score", score::parse),
];

/// The other paths of this API that have their own label in metrics.
const EXTRA_METRIC_LABEL_PATHS: [&str; 8] = [
    moderations::MODERATIONS_ROUTE,
    "/v1/key",
    "/v1/usage",
    "/v1/models",
    "/tokenize",
    "/detokenize",
    "/tokenizer_info",
    "/v1/user/balance",
];

/// Path prefixes under which all paths share one label in metrics.
const METRIC_LABEL_PATH_PREFIXES: [&str; 8] = [
    batches::BATCHES_ROUTE,
    "/v1/files",
    "/v1/vector_stores",
    "/v1/fine_tuning/jobs",
    "/v1/fine_tuning/adapters",
    responses::conversations::CONVERSATIONS_ROUTE,
    audio::TRANSCRIPTIONS_ROUTE,
    audio::TRANSLATIONS_ROUTE,
];

/// The route label in metrics for a path, unless it belongs to a dialect.
pub fn route_label(path: &str) -> Option<&'static str> {
    let mut routes = EMBEDDING_AND_RERANK_ROUTES
        .iter()
        .map(|(route, _)| *route)
        .chain(EXTRA_METRIC_LABEL_PATHS);
    routes.find(|route| *route == path).or_else(|| {
        METRIC_LABEL_PATH_PREFIXES
            .into_iter()
            .find(|prefix| path.starts_with(prefix))
    })
}

/// The routes that do not generate text.
pub fn routes(handles: &InferenceHandles, server_deps: &ApiServerDeps) -> Router<Gateway> {
    let token_deps = Arc::new(tokens::TokenizerRouteDeps {
        inference: handles.inference.clone(),
        models: handles.models.clone(),
        budget: handles.budget.clone(),
    });
    let model_deps = Arc::new(models::ModelRouteDeps {
        models: handles.models.clone(),
        health: handles.health.clone(),
    });
    let mut router = audio::routes(
        stored_object_routes(handles, server_deps),
        &server_deps.transcriber,
    );
    for (route, parse) in EMBEDDING_AND_RERANK_ROUTES {
        let handler = move |gateway, request| vectors::respond(gateway, request, parse);
        router = router.route(
            route,
            post(
                AuthorizingRouteHandler::with_gateway(
                    &OpenAiChatDialect,
                    ApiOperationScope::Embeddings,
                    handler,
                )
                .without_catch_up(),
            ),
        );
    }
    router
        .route(
            moderations::MODERATIONS_ROUTE,
            post(
                AuthorizingRouteHandler::new(
                    &OpenAiChatDialect,
                    ApiOperationScope::Chat,
                    &handles.inference,
                    moderations::create,
                )
                .available_without_quorum()
                .rate_limited(),
            ),
        )
        .route(
            "/tokenize",
            post(
                AuthorizingRouteHandler::new(
                    &OpenAiChatDialect,
                    ApiOperationScope::Models,
                    &token_deps,
                    tokens::tokenize,
                )
                .available_without_quorum()
                .accepting_images()
                .rate_limited(),
            ),
        )
        .route(
            "/detokenize",
            post(
                AuthorizingRouteHandler::new(
                    &OpenAiChatDialect,
                    ApiOperationScope::Models,
                    &token_deps,
                    tokens::detokenize,
                )
                .available_without_quorum()
                .rate_limited(),
            ),
        )
        .route(
            "/tokenizer_info",
            get(AuthorizingRouteHandler::new(
                &OpenAiChatDialect,
                ApiOperationScope::Models,
                &token_deps,
                tokens::tokenizer_info,
            )
            .available_without_quorum()
            .rate_limited()),
        )
        .route(
            "/v1/user/balance",
            get(AuthorizingRouteHandler::new(
                &OpenAiChatDialect,
                None,
                &handles.quotas,
                key::balance,
            )
            .available_without_quorum()
            .rate_limited()),
        )
        .route(
            "/v1/key",
            get(
                AuthorizingRouteHandler::new(&OpenAiChatDialect, None, &handles.quotas, key::show)
                    .available_without_quorum()
                    .rate_limited(),
            ),
        )
        .route(
            "/v1/usage",
            get(AuthorizingRouteHandler::new(
                &OpenAiChatDialect,
                ApiOperationScope::Usage,
                &handles.quotas,
                list_usage,
            )
            .rate_limited()),
        )
        .route(
            "/v1/models",
            get(AuthorizingRouteHandler::new(
                &OpenAiChatDialect,
                ApiOperationScope::Models,
                &model_deps,
                list_models,
            )
            .available_without_quorum()
            .rate_limited()),
        )
        // A model's name may contain slashes, either plain or encoded as `%2F`.
        .route(
            "/v1/models/{*id}",
            get(AuthorizingRouteHandler::new(
                &OpenAiChatDialect,
                ApiOperationScope::Models,
                &model_deps,
                show_model,
            )
            .available_without_quorum()
            .rate_limited()),
        )
}

/// The routes for the objects that a project stores.
fn stored_object_routes(
    handles: &InferenceHandles,
    server_deps: &ApiServerDeps,
) -> Router<Gateway> {
    let response_deps = Arc::new(responses::routes::ResponseRouteDeps {
        gateway: server_deps.gateway.clone(),
        contexts: handles.contexts.clone(),
        quotas: handles.quotas.clone(),
    });
    let file_deps = Arc::new(files::FileRouteDeps {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        tags: server_deps.tags.clone(),
        tuning: server_deps.tuning.clone(),
    });
    let store_deps = Arc::new(stores::VectorStoreRouteDeps {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        tags: server_deps.tags.clone(),
        knowledge_service: server_deps.knowledge_service.clone(),
    });
    let job_deps = Arc::new(jobs::TuningRouteDeps {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        models: handles.models.clone(),
        tags: server_deps.tags.clone(),
        tuning: server_deps.tuning.clone(),
    });
    let batch_deps = Arc::new(batches::BatchRouteDeps {
        items: handles.items.clone(),
        tags: server_deps.tags.clone(),
        batches: server_deps.batches.clone(),
    });
    let conversation_deps = Arc::new(responses::conversations::ConversationRouteDeps {
        inference: handles.inference.clone(),
        contexts: handles.contexts.clone(),
        budget: handles.budget.clone(),
    });

    let router = responses::routes::router(response_deps);
    let router = responses::conversations::routes(router, conversation_deps);
    let router = files::routes(router, file_deps);
    let router = stores::routes(router, store_deps);
    let router = jobs::routes(router, job_deps);
    batches::routes(router, batch_deps)
}

async fn list_usage(
    quotas: Arc<QuotaAccounting>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let report = quotas.usage_report(&request.caller, parse_query(&request.http_head.uri)?)?;
    let list = serde_json::json!({"object": "list", "data": report.lines_for_clients(), "incomplete": report.incomplete});
    Ok(json_response(list.to_string().into_bytes()))
}

async fn list_models(
    deps: Arc<models::ModelRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let list = models::list(&deps, &request.caller);
    Ok(json_response(anthropic::models::adapt_for_client(
        &request.http_head.headers,
        list,
    )))
}

async fn show_model(
    deps: Arc<models::ModelRouteDeps>,
    mut request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    // A name that is not UTF-8 is as unknown as an empty one.
    let name = Path::<String>::from_request_parts(&mut request.http_head, &()).await;
    let name = name.map(|Path(name)| name).unwrap_or_default();
    let model = models::show(&deps, &request.caller, &name)?;
    Ok(json_response(anthropic::models::adapt_for_client(
        &request.http_head.headers,
        model,
    )))
}

fn json_response(body: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

/// Usage as OpenAI writes it.
#[derive(Debug, Clone, Copy, Serialize)]
struct OpenAiUsageOut {
    prompt_tokens: u32,
    prompt_tokens_details: PromptTokensDetails,
    completion_tokens: u32,
    completion_tokens_details: CompletionTokensDetails,
    total_tokens: u32,
    /// DeepSeek's names for the cached tokens of the prompt, and for the others.
    prompt_cache_hit_tokens: u32,
    prompt_cache_miss_tokens: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    estimated: bool,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct PromptTokensDetails {
    cached_tokens: u32,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct CompletionTokensDetails {
    reasoning_tokens: u32,
    /// These two are only present if tokens were drafted. Unlike at OpenAI, rejected ones do not count as completion
    /// tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    accepted_prediction_tokens: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected_prediction_tokens: Option<u32>,
}

impl From<TokenUsage> for OpenAiUsageOut {
    fn from(usage: TokenUsage) -> Self {
        let TokenUsage {
            prompt_tokens,
            cached_tokens,
            completion_tokens,
            reasoning_tokens,
            drafted,
            is_estimate,
        } = usage;
        Self {
            prompt_tokens,
            prompt_tokens_details: PromptTokensDetails { cached_tokens },
            completion_tokens,
            completion_tokens_details: CompletionTokensDetails {
                reasoning_tokens,
                accepted_prediction_tokens: drafted.non_zero().map(|drafted| drafted.accepted),
                rejected_prediction_tokens: drafted.non_zero().map(|drafted| drafted.rejected),
            },
            total_tokens: prompt_tokens + completion_tokens,
            prompt_cache_hit_tokens: cached_tokens,
            prompt_cache_miss_tokens: prompt_tokens.saturating_sub(cached_tokens),
            estimated: is_estimate,
        }
    }
}

/// `system_fingerprint`: with the same fingerprint and seed, a request gets the same answer.
fn system_fingerprint(numerics: NumericsId) -> String {
    format!("fp_{numerics}")
}

fn finish_reason(ending: &ChoiceEnding) -> &'static str {
    match ending.finish {
        _ if ending.filtered => "content_filter",
        FinishReason::Stop if ending.has_tool_calls => "tool_calls",
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
    }
}
