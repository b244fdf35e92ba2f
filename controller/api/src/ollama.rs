//! Ollama's API for applications: chats, completions, embeddings and the list of models.
//!
//! Unlike Ollama, it needs a key. Its routes that manage models name the `izar` command instead, because that
//! is an operator's work here.

mod answer;
mod document;
mod embed;
mod messages;
mod models;
mod options;
mod request;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Response;
use axum::routing::{any, get, post};
use izar_gateway::dialect::ApiDialect;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, vectors};
use izar_gateway::{Gateway, body};
use izar_inference::InferenceHandles;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::output::{AnswerMetadata, CompleteAnswer, StreamEventWriter};
use izar_state::access::policy::ApiOperationScope;
use serde_json::json;

use crate::openai;
use answer::{OllamaAnswerWriter, OllamaRouteKind};
pub use document::route_docs;

/// The name of this API in metrics.
pub const OLLAMA_API_NAME: &str = "ollama";

/// A stream has a line of JSON for each event.
const NDJSON_MEDIA_TYPE: &str = "application/x-ndjson";

const OLLAMA_EMBEDDING_ROUTES: [(&str, vectors::EmbedOrRerankParser); 2] = [
    ("/api/embed", embed::parse_embed),
    ("/api/embeddings", embed::parse_single),
];

const OLLAMA_LISTING_PATHS: [&str; 4] = ["/api/tags", "/api/ps", "/api/show", "/api/version"];

/// The routes that manage models, and what an operator runs instead.
const MODEL_MANAGEMENT_ROUTES: [(&str, &str); 6] = [
    ("/api/pull", "izar models pull"),
    ("/api/create", "izar models import"),
    ("/api/blobs/{digest}", "izar models import"),
    ("/api/copy", "izar models alias"),
    ("/api/delete", "izar models undeploy"),
    ("/api/push", "izar models import"),
];

/// The dialect of `POST /api/chat`.
pub struct OllamaChatDialect;

/// The dialect of `POST /api/generate`.
pub struct OllamaGenerateDialect;

impl ApiDialect for OllamaChatDialect {
    fn name(&self) -> &'static str {
        OLLAMA_API_NAME
    }

    fn path(&self) -> &'static str {
        "/api/chat"
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        body::parse_json::<request::Body>(body)?.into_chat_request()
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        OllamaAnswerWriter::new(OllamaRouteKind::Chat, metadata).write_complete(answer)
    }

    fn write_no_prompt_response(&self, request: &InferenceRequest) -> Vec<u8> {
        answer::model_loaded_json(OllamaRouteKind::Chat, &request.options.echoed_fields)
    }

    fn stream_media_type(&self) -> &'static str {
        NDJSON_MEDIA_TYPE
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(OllamaAnswerWriter::new(OllamaRouteKind::Chat, metadata))
    }

    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body> {
        error_response(error, may_retry)
    }
}

impl ApiDialect for OllamaGenerateDialect {
    fn name(&self) -> &'static str {
        OLLAMA_API_NAME
    }

    fn path(&self) -> &'static str {
        "/api/generate"
    }

    /// With `raw`, the client writes the whole prompt.
    fn operation(&self) -> ApiOperationScope {
        ApiOperationScope::Completions
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        body::parse_json::<request::Body>(body)?.into_generate_request()
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        OllamaAnswerWriter::new(OllamaRouteKind::Generate, metadata).write_complete(answer)
    }

    fn write_no_prompt_response(&self, request: &InferenceRequest) -> Vec<u8> {
        answer::model_loaded_json(OllamaRouteKind::Generate, &request.options.echoed_fields)
    }

    fn stream_media_type(&self) -> &'static str {
        NDJSON_MEDIA_TYPE
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(OllamaAnswerWriter::new(OllamaRouteKind::Generate, metadata))
    }

    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body> {
        error_response(error, may_retry)
    }
}

/// The route label in metrics for a path that belongs to this API, but to no dialect.
pub fn route_label(path: &str) -> Option<&'static str> {
    let known = OLLAMA_EMBEDDING_ROUTES
        .iter()
        .map(|(route, _)| *route)
        .chain(OLLAMA_LISTING_PATHS);
    let mut known = known.chain(MODEL_MANAGEMENT_ROUTES.map(|(route, _)| route));
    let is_ollama_path = path.starts_with("/api/") && !path.starts_with("/api/v1/");
    known
        .find(|route| *route == path)
        .or(is_ollama_path.then_some("other"))
}

/// The routes that do not generate text.
pub fn routes(handles: &InferenceHandles) -> Router<Gateway> {
    let models = &Arc::new(models::OllamaModelRouteDeps {
        models: handles.models.clone(),
        health: handles.health.clone(),
    });
    let listing =
        |endpoint: AuthorizingRouteHandler| endpoint.available_without_quorum().rate_limited();
    let mut router = Router::new()
        .route(
            "/api/tags",
            get(listing(AuthorizingRouteHandler::new(
                &OllamaChatDialect,
                ApiOperationScope::Models,
                models,
                models::list_all,
            ))),
        )
        .route(
            "/api/ps",
            get(listing(AuthorizingRouteHandler::new(
                &OllamaChatDialect,
                ApiOperationScope::Models,
                models,
                models::list_ready,
            ))),
        )
        .route(
            "/api/show",
            post(listing(AuthorizingRouteHandler::new(
                &OllamaChatDialect,
                ApiOperationScope::Models,
                models,
                models::show,
            ))),
        )
        .route(
            "/api/version",
            get(listing(AuthorizingRouteHandler::new(
                &OllamaChatDialect,
                None,
                models,
                models::version,
            ))),
        );
    for (route, parse) in OLLAMA_EMBEDDING_ROUTES {
        let handler = move |gateway, request| vectors::respond(gateway, request, parse);
        router = router.route(
            route,
            post(
                AuthorizingRouteHandler::with_gateway(
                    &OllamaChatDialect,
                    ApiOperationScope::Embeddings,
                    handler,
                )
                .without_catch_up(),
            ),
        );
    }
    for (route, command) in MODEL_MANAGEMENT_ROUTES {
        let handler = move |_, _: AuthorizedRequest| {
            let message =
                format!("this API does not manage models; ask an operator to run `{command}`");
            std::future::ready(Err(Error::Invalid {
                field: None,
                message,
            }))
        };
        router = router.route(
            route,
            any(listing(AuthorizingRouteHandler::with_gateway(
                &OllamaChatDialect,
                None,
                handler,
            ))),
        );
    }
    router
}

/// Writes an error with the status and the headers that it has everywhere.
fn error_response(error: &Error, may_retry: bool) -> Response<Body> {
    let response = openai::error::to_response(error, may_retry);
    response.map(|_| json!({"error": error.to_string()}).to_string().into())
}

/// Converts a model's name from Ollama's form to Izar's. Ollama's names end in a tag, which is `latest` unless they
/// have another one.
fn parse_model_name(ollama_name: Option<&str>) -> Result<String, Error> {
    let name = ollama_name
        .filter(|name| !name.is_empty())
        .ok_or_else(|| Error::required("model"))?;
    Ok(name
        .strip_suffix(":latest")
        .unwrap_or(name)
        .replace(':', "-"))
}

#[cfg(test)]
mod tests;
