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
use izar_common::chat::{Finish, Usage};
use izar_common::id::NumericsId;
use izar_gateway::Gateway;
use izar_gateway::request::vectors::{self, Parse};
use izar_gateway::request::{Endpoint, Taken, query};
use izar_inference::Handles;
use izar_inference::error::Error;
use izar_inference::output::Ending;
use izar_inference::quota::Quotas;
use izar_state::access::policy::Operation;
use serde::Serialize;

use crate::{Parts, anthropic};

pub use batches::endpoints as batch_endpoints;
pub use chat::Chat;
pub use completions::Completions;
pub use document::routes as documented;
pub use responses::Responses;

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
pub const NAME: &str = "openai";

/// Which of the two dialects a request is in, for what they share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Chat,
    Completion,
}

/// The routes of requests for vectors, with what reads them. vLLM serves rankings at all three
/// paths; Cohere's clients use `/v2`.
const VECTORS: [(&str, Parse); 6] = [
    ("/v1/embeddings", embeddings::parse),
    ("/v1/rerank", rerank::parse),
    ("/rerank", rerank::parse),
    ("/v2/rerank", rerank::parse),
    ("/v1/score", score::parse),
    ("/score", score::parse),
];

/// Other routes of this API, for metrics.
const OTHERS: [&str; 8] = [
    moderations::ROUTE,
    "/v1/key",
    "/v1/usage",
    "/v1/models",
    "/tokenize",
    "/detokenize",
    "/tokenizer_info",
    "/v1/user/balance",
];

/// Routes that count as one in metrics, each with all paths that continue it.
const FAMILIES: [&str; 8] = [
    batches::ROUTE,
    "/v1/files",
    "/v1/vector_stores",
    "/v1/fine_tuning/jobs",
    "/v1/fine_tuning/adapters",
    responses::conversations::ROUTE,
    audio::ROUTE,
    audio::TRANSLATIONS,
];

/// Finds the route that serves a path, unless it belongs to a dialect.
pub fn route(path: &str) -> Option<&'static str> {
    let mut routes = VECTORS.iter().map(|(route, _)| *route).chain(OTHERS);
    routes
        .find(|route| *route == path)
        .or_else(|| FAMILIES.into_iter().find(|family| path.starts_with(family)))
}

/// The routes that do not answer with text.
pub fn routes(handles: &Handles, parts: &Parts) -> Router<Gateway> {
    let tokens = Arc::new(tokens::Handles {
        inference: handles.inference.clone(),
        models: handles.models.clone(),
        budget: handles.budget.clone(),
    });
    let models = Arc::new(models::Handles {
        models: handles.models.clone(),
        health: handles.health.clone(),
    });
    let mut router = audio::routes(stored_routes(handles, parts), &parts.transcriber);
    for (route, parse) in VECTORS {
        let answer = move |gateway, taken| vectors::answer(gateway, taken, parse);
        router = router.route(
            route,
            post(Endpoint::on_gateway(&Chat, Operation::Embeddings, answer).opens_turn()),
        );
    }
    router
        .route(
            moderations::ROUTE,
            post(
                Endpoint::new(
                    &Chat,
                    Operation::Chat,
                    &handles.inference,
                    moderations::create,
                )
                .available()
                .counted(),
            ),
        )
        .route(
            "/tokenize",
            post(
                Endpoint::new(&Chat, Operation::Models, &tokens, tokens::tokenize)
                    .available()
                    .for_images()
                    .counted(),
            ),
        )
        .route(
            "/detokenize",
            post(
                Endpoint::new(&Chat, Operation::Models, &tokens, tokens::detokenize)
                    .available()
                    .counted(),
            ),
        )
        .route(
            "/tokenizer_info",
            get(
                Endpoint::new(&Chat, Operation::Models, &tokens, tokens::describe)
                    .available()
                    .counted(),
            ),
        )
        .route(
            "/v1/user/balance",
            get(Endpoint::new(&Chat, None, &handles.quotas, key::balance)
                .available()
                .counted()),
        )
        .route(
            "/v1/key",
            get(Endpoint::new(&Chat, None, &handles.quotas, key::show)
                .available()
                .counted()),
        )
        .route(
            "/v1/usage",
            get(Endpoint::new(&Chat, Operation::Usage, &handles.quotas, usage).counted()),
        )
        .route(
            "/v1/models",
            get(
                Endpoint::new(&Chat, Operation::Models, &models, list_models)
                    .available()
                    .counted(),
            ),
        )
        // A model's name may contain slashes, either plain or encoded as `%2F`.
        .route(
            "/v1/models/{*id}",
            get(Endpoint::new(&Chat, Operation::Models, &models, show_model)
                .available()
                .counted()),
        )
}

/// The routes of what a project stores.
fn stored_routes(handles: &Handles, parts: &Parts) -> Router<Gateway> {
    let responses = Arc::new(responses::routes::Handles {
        gateway: parts.gateway.clone(),
        contexts: handles.contexts.clone(),
        quotas: handles.quotas.clone(),
    });
    let files = Arc::new(files::Handles {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        tags: parts.tags.clone(),
        batches: parts.batches.clone(),
        tuning: parts.tuning.clone(),
    });
    let stores = Arc::new(stores::Handles {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        tags: parts.tags.clone(),
        knowledge: parts.knowledge.clone(),
    });
    let jobs = Arc::new(jobs::Handles {
        items: handles.items.clone(),
        budget: handles.budget.clone(),
        models: handles.models.clone(),
        tags: parts.tags.clone(),
        tuning: parts.tuning.clone(),
    });
    let batches = Arc::new(batches::Handles {
        items: handles.items.clone(),
        tags: parts.tags.clone(),
        batches: parts.batches.clone(),
    });
    let conversations = Arc::new(responses::conversations::Handles {
        inference: handles.inference.clone(),
        contexts: handles.contexts.clone(),
        budget: handles.budget.clone(),
    });

    let router = responses::routes::all(responses);
    let router = responses::conversations::routes(router, conversations);
    let router = files::routes(router, files);
    let router = stores::routes(router, stores);
    let router = jobs::routes(router, jobs);
    batches::routes(router, batches)
}

async fn usage(quotas: Arc<Quotas>, taken: Taken) -> Result<Response<Body>, Error> {
    let report = quotas.usage(&taken.caller, query(&taken.head.uri)?)?;
    let list = serde_json::json!({"object": "list", "data": report.lines, "incomplete": report.incomplete});
    Ok(json(list.to_string().into_bytes()))
}

async fn list_models(handles: Arc<models::Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let list = models::list(&handles, &taken.caller);
    Ok(json(anthropic::models::adapt(&taken.head.headers, list)))
}

async fn show_model(
    handles: Arc<models::Handles>,
    mut taken: Taken,
) -> Result<Response<Body>, Error> {
    // A name that is not UTF-8 is as unknown as an empty one.
    let name = Path::<String>::from_request_parts(&mut taken.head, &()).await;
    let name = name.map(|Path(name)| name).unwrap_or_default();
    let model = models::one(&handles, &taken.caller, &name)?;
    Ok(json(anthropic::models::adapt(&taken.head.headers, model)))
}

fn json(body: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

/// Usage as OpenAI writes it.
#[derive(Debug, Clone, Copy, Serialize)]
struct UsageOut {
    prompt_tokens: u32,
    prompt_tokens_details: PromptTokens,
    completion_tokens: u32,
    completion_tokens_details: CompletionTokens,
    total_tokens: u32,
    /// DeepSeek's names for the cached tokens of the prompt, and for the others.
    prompt_cache_hit_tokens: u32,
    prompt_cache_miss_tokens: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    estimated: bool,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct PromptTokens {
    cached_tokens: u32,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct CompletionTokens {
    reasoning_tokens: u32,
    /// Both only if tokens were proposed. Unlike OpenAI's, rejected ones are no completion tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    accepted_prediction_tokens: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected_prediction_tokens: Option<u32>,
}

impl From<Usage> for UsageOut {
    fn from(usage: Usage) -> Self {
        let Usage {
            prompt_tokens,
            cached_tokens,
            completion_tokens,
            reasoning_tokens,
            drafted,
            is_estimate,
        } = usage;
        Self {
            prompt_tokens,
            prompt_tokens_details: PromptTokens { cached_tokens },
            completion_tokens,
            completion_tokens_details: CompletionTokens {
                reasoning_tokens,
                accepted_prediction_tokens: drafted.any().map(|drafted| drafted.accepted),
                rejected_prediction_tokens: drafted.any().map(|drafted| drafted.rejected),
            },
            total_tokens: prompt_tokens + completion_tokens,
            prompt_cache_hit_tokens: cached_tokens,
            prompt_cache_miss_tokens: prompt_tokens.saturating_sub(cached_tokens),
            estimated: is_estimate,
        }
    }
}

/// `system_fingerprint`: with the same fingerprint and seed, a request gets the same answer.
fn fingerprint(numerics: NumericsId) -> String {
    format!("fp_{numerics}")
}

fn finish_reason(ending: &Ending) -> &'static str {
    match ending.finish {
        _ if ending.filtered => "content_filter",
        Finish::Stop if ending.calls => "tool_calls",
        Finish::Stop => "stop",
        Finish::Length => "length",
    }
}
