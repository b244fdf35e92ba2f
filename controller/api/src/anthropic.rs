//! Anthropic's API as a dialect: `POST /v1/messages`, which many coding tools speak.
//!
//! It supports text, images, documents, thinking and tools. Other content and features are refused, or left out and
//! named if agents send them unasked. The API is documented at
//! docs.anthropic.com under "Messages"; stories run the `anthropic` package against it.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use izar_common::chat::{Finish, Usage};
use izar_gateway::dialect::{Dialect, Proof};
use izar_gateway::response::status_code;
use izar_gateway::{body, headers};
use izar_inference::error::{Error, Fault};
use izar_inference::input::Request;
use izar_inference::output::{self, Answer, Choice, Ending, Events, Head};
use serde::Serialize;
use serde_json::{Value, json};

use crate::openapi::Shape;

pub mod count;
mod document;
mod events;
mod messages;
pub mod models;
mod request;

pub use document::routes as documented;

/// `false` tells clients not to retry automatically. OpenAI's packages know it as well, because the
/// same generator writes them.
const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// The name of this API in metrics.
pub const NAME: &str = "anthropic";

/// The dialect of `POST /v1/messages`.
pub struct Messages;

impl Messages {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body() -> Shape {
        Shape::read_by::<request::Body>()
    }
}

impl Dialect for Messages {
    fn name(&self) -> &'static str {
        NAME
    }

    fn route(&self) -> &'static str {
        "/v1/messages"
    }

    fn proof<'a>(&self, headers: &'a HeaderMap) -> Result<Proof<'a>, Error> {
        let key = match headers.get(headers::API_KEY) {
            Some(key) => key.to_str().map_err(|_| Error::WrongKey),
            None => headers::bearer(headers),
        };
        key.map(Proof::Bearer)
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        let body: request::Body = body::parse(body)?;
        body.read()
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        let choice = &answer.choices[0];
        let blocks = blocks(head, choice);
        let message = MessageOut::new(head, blocks, Some(&choice.ending), answer.usage);
        serde_json::to_vec(&message).expect("strings and numbers are JSON")
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(events::Writer::new(head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        let row = error.row();
        let body = serde_json::to_vec(&error_json(error)).expect("strings are JSON");
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = status_code(row.status);
        let headers = response.headers_mut();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
        if let Some(seconds) = row.retry_after_s {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if !retry {
            headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
        }
        response
    }
}

fn error_json(error: &Error) -> Value {
    let kind = match error.row().status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    };
    json!({"type": "error", "error": {"type": kind, "message": message(error)}})
}

/// Clients shorten their conversation only if an overflow is reported in Anthropic's words.
fn message(error: &Error) -> String {
    let (tokens, context, note) = match error {
        Error::ContextTooShort {
            context, prompt, ..
        } => (*prompt as usize, *context, ""),
        Error::PromptTooLong { context, least, .. } => (
            least.saturating_add(1),
            *context,
            " (the rest was not counted)",
        ),
        Error::Provider {
            fault: Fault::TooLong { context, prompt },
            ..
        } => (*prompt as usize, *context, " (both are estimates)"),
        _ => return error.to_string(),
    };
    // A prompt that fills the context exactly leaves no room for an answer.
    let most = (context as usize).min(tokens.saturating_sub(1));
    format!("prompt is too long: {tokens} tokens > {most} maximum{note}")
}

/// What Anthropic's schema requires in a message's `usage`, and Izar has nothing to say about.
const NULL_IN_USAGE: [&str; 5] = [
    "cache_creation",
    "inference_geo",
    "output_tokens_details",
    "server_tool_use",
    "service_tier",
];

/// An answer: the whole one, or the empty one at the beginning of a stream.
#[derive(Serialize)]
struct MessageOut<'a> {
    id: String,
    r#type: &'static str,
    role: &'static str,
    model: &'a str,
    content: Vec<Block<'a>>,
    stop_reason: Option<&'static str>,
    stop_sequence: Option<&'a str>,
    /// Always `null`, but Anthropic's schema requires them.
    stop_details: (),
    container: (),
    usage: Value,
}

/// A content block of a whole answer.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Block<'a> {
    Thinking {
        thinking: &'a str,
        signature: String,
    },
    Text {
        text: &'a str,
        /// Some clients require the field, and others refuse null.
        citations: [(); 0],
    },
    ToolUse {
        id: String,
        name: &'a str,
        input: Value,
    },
}

impl<'a> MessageOut<'a> {
    fn new(
        head: &'a Head,
        content: Vec<Block<'a>>,
        ending: Option<&'a Ending>,
        usage: Usage,
    ) -> Self {
        let mut usage = usage_json(usage);
        for field in NULL_IN_USAGE {
            usage[field] = Value::Null;
        }
        Self {
            id: format!("msg_{:032x}", head.turn.0),
            r#type: "message",
            role: "assistant",
            model: head.model.as_str(),
            content,
            stop_reason: ending.map(stop_reason),
            stop_sequence: ending.and_then(|ending| ending.stop.as_deref()),
            stop_details: (),
            container: (),
            usage,
        }
    }
}

/// The content blocks of a whole answer. There is always at least one.
fn blocks<'a>(head: &Head, choice: &'a Choice) -> Vec<Block<'a>> {
    let mut blocks = Vec::new();
    if !choice.reasoning.is_empty() {
        blocks.push(Block::Thinking {
            thinking: &choice.reasoning,
            signature: signature(head),
        });
    }
    if !choice.text.is_empty() || choice.calls.is_empty() {
        blocks.push(Block::Text {
            text: &choice.text,
            citations: [],
        });
    }
    blocks.extend(
        (0..)
            .zip(&choice.calls)
            .map(|(number, call)| Block::ToolUse {
                id: output::call_id(head.turn, 0, number),
                name: &call.name,
                input: input(&call.arguments),
            }),
    );
    blocks
}

/// The arguments of a call. Those of an answer that was cut are not complete; `stop_reason` says so.
fn input(arguments: &str) -> Value {
    match serde_json::from_str(arguments) {
        Ok(input @ Value::Object(_)) => input,
        _ => json!({}),
    }
}

/// Clients send thinking back with its signature, and refuse thinking that has none. Izar reads the
/// thinking itself and checks nothing.
fn signature(head: &Head) -> String {
    format!("{:032x}", head.turn.0)
}

fn stop_reason(ending: &Ending) -> &'static str {
    match (ending.finish, &ending.stop) {
        _ if ending.filtered => "refusal",
        (Finish::Length, _) => "max_tokens",
        (Finish::Stop, Some(_)) => "stop_sequence",
        (Finish::Stop, None) if ending.calls => "tool_use",
        (Finish::Stop, None) => "end_turn",
    }
}

/// Anthropic counts cached prompt tokens separately from the others.
fn usage_json(usage: Usage) -> Value {
    json!({
        "input_tokens": usage.prompt_tokens - usage.cached_tokens,
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": usage.cached_tokens,
        "output_tokens": usage.completion_tokens,
    })
}

#[cfg(test)]
mod tests;
