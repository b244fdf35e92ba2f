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
use izar_gateway::dialect::Dialect;
use izar_gateway::request::{Endpoint, Taken, vectors};
use izar_gateway::{Gateway, body};
use izar_inference::Handles;
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_inference::output::{Answer, Events, Head};
use izar_state::access::policy::Operation;
use serde_json::json;

use crate::openai;
use answer::{Form, Writer};
pub use document::routes as documented;

/// The name of this API in metrics.
pub const NAME: &str = "ollama";

/// A stream has a line of JSON for each event.
const LINES: &str = "application/x-ndjson";

const VECTORS: [(&str, vectors::Parse); 2] = [
    ("/api/embed", embed::parse),
    ("/api/embeddings", embed::parse_one),
];

const LISTS: [&str; 4] = ["/api/tags", "/api/ps", "/api/show", "/api/version"];

/// The routes that manage models, and what an operator runs instead.
const MANAGING: [(&str, &str); 6] = [
    ("/api/pull", "izar models pull"),
    ("/api/create", "izar models import"),
    ("/api/blobs/{digest}", "izar models import"),
    ("/api/copy", "izar models alias"),
    ("/api/delete", "izar models undeploy"),
    ("/api/push", "izar models import"),
];

/// The dialect of `POST /api/chat`.
pub struct Chat;

/// The dialect of `POST /api/generate`.
pub struct Generate;

impl Dialect for Chat {
    fn name(&self) -> &'static str {
        NAME
    }

    fn route(&self) -> &'static str {
        "/api/chat"
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        body::parse::<request::Body>(body)?.read_chat()
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        Writer::new(Form::Chat, head).whole(answer)
    }

    fn unprompted(&self, request: &Request) -> Vec<u8> {
        answer::loaded(Form::Chat, &request.options.repeated)
    }

    fn stream_type(&self) -> &'static str {
        LINES
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(Writer::new(Form::Chat, head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        refuse(error, retry)
    }
}

impl Dialect for Generate {
    fn name(&self) -> &'static str {
        NAME
    }

    fn route(&self) -> &'static str {
        "/api/generate"
    }

    /// With `raw`, the client writes the whole prompt.
    fn operation(&self) -> Operation {
        Operation::Completions
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        body::parse::<request::Body>(body)?.read_prompt()
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        Writer::new(Form::Generate, head).whole(answer)
    }

    fn unprompted(&self, request: &Request) -> Vec<u8> {
        answer::loaded(Form::Generate, &request.options.repeated)
    }

    fn stream_type(&self) -> &'static str {
        LINES
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(Writer::new(Form::Generate, head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        refuse(error, retry)
    }
}

/// The route in metrics of a path that belongs to this API, but to no dialect.
pub fn route(path: &str) -> Option<&'static str> {
    let known = VECTORS.iter().map(|(route, _)| *route).chain(LISTS);
    let mut known = known.chain(MANAGING.map(|(route, _)| route));
    let other = path.starts_with("/api/") && !path.starts_with("/api/v1/");
    known
        .find(|route| *route == path)
        .or(other.then_some("other"))
}

/// The routes that do not answer with text.
pub fn routes(handles: &Handles) -> Router<Gateway> {
    let models = &Arc::new(models::Handles {
        models: handles.models.clone(),
        health: handles.health.clone(),
    });
    let listing = |endpoint: Endpoint| endpoint.available().counted();
    let mut router = Router::new()
        .route(
            "/api/tags",
            get(listing(Endpoint::new(
                &Chat,
                Operation::Models,
                models,
                models::tags,
            ))),
        )
        .route(
            "/api/ps",
            get(listing(Endpoint::new(
                &Chat,
                Operation::Models,
                models,
                models::running,
            ))),
        )
        .route(
            "/api/show",
            post(listing(Endpoint::new(
                &Chat,
                Operation::Models,
                models,
                models::show,
            ))),
        )
        .route(
            "/api/version",
            get(listing(Endpoint::new(&Chat, None, models, models::version))),
        );
    for (route, parse) in VECTORS {
        let answer = move |gateway, taken| vectors::answer(gateway, taken, parse);
        router = router.route(
            route,
            post(Endpoint::on_gateway(&Chat, Operation::Embeddings, answer).opens_turn()),
        );
    }
    for (route, command) in MANAGING {
        let answer = move |_, _: Taken| {
            let message =
                format!("this API does not manage models; ask an operator to run `{command}`");
            std::future::ready(Err(Error::Invalid {
                field: None,
                message,
            }))
        };
        router = router.route(
            route,
            any(listing(Endpoint::on_gateway(&Chat, None, answer))),
        );
    }
    router
}

/// Writes an error with the status and the headers that it has everywhere.
fn refuse(error: &Error, retry: bool) -> Response<Body> {
    let response = openai::error::response(error, retry);
    response.map(|_| json!({"error": error.to_string()}).to_string().into())
}

/// The name of a model here. Ollama's names end in a tag, which is `latest` unless they have another one.
fn model_name(given: Option<&str>) -> Result<String, Error> {
    let name = given
        .filter(|name| !name.is_empty())
        .ok_or_else(|| Error::required("model"))?;
    Ok(name
        .strip_suffix(":latest")
        .unwrap_or(name)
        .replace(':', "-"))
}

#[cfg(test)]
mod tests;
