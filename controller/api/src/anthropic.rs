//! Anthropic's API as a dialect: `POST /v1/messages`, which many coding tools speak.
//!
//! It supports text, images, documents, thinking and tools. Other content and features are refused, or left out and
//! reported if coding agents send them by default. The API is documented at docs.anthropic.com under "Messages";
//! stories run the `anthropic` package against it.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use izar_common::chat::{FinishReason, TokenUsage};
use izar_gateway::dialect::{ApiDialect, RequestCredential};
use izar_gateway::response::status_code;
use izar_gateway::{body, headers};
use izar_inference::error::{Error, PROMPT_TRUNCATION_ADVICE, ProviderFailureClass};
use izar_inference::input::InferenceRequest;
use izar_inference::output::{
    self, AnswerChoice, AnswerMetadata, ChoiceEnding, CompleteAnswer, StreamEventWriter,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::openapi::OpenApiFieldTypes;

pub mod count;
mod document;
mod events;
mod messages;
pub mod models;
mod request;

pub use document::route_docs;

/// `false` tells clients not to retry automatically. OpenAI's packages know it as well, because the
/// same generator writes them.
const SHOULD_RETRY_HEADER: HeaderName = HeaderName::from_static("x-should-retry");

/// The name of this API in metrics.
pub const ANTHROPIC_API_NAME: &str = "anthropic";

/// The dialect of `POST /v1/messages`.
pub struct AnthropicDialect;

impl AnthropicDialect {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body_shape() -> OpenApiFieldTypes {
        OpenApiFieldTypes::of_type::<request::Body>()
    }
}

impl ApiDialect for AnthropicDialect {
    fn name(&self) -> &'static str {
        ANTHROPIC_API_NAME
    }

    fn path(&self) -> &'static str {
        "/v1/messages"
    }

    fn read_credential<'a>(&self, headers: &'a HeaderMap) -> Result<RequestCredential<'a>, Error> {
        let key = match headers.get(headers::API_KEY_HEADER) {
            Some(key) => key.to_str().map_err(|_| Error::InvalidApiKey),
            None => headers::bearer_token(headers),
        };
        key.map(RequestCredential::Bearer)
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        let body: request::Body = body::parse_json(body)?;
        body.into_request()
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        let choice = &answer.choices[0];
        let blocks = content_blocks(metadata, choice);
        let message =
            AnthropicMessageOut::new(metadata, blocks, Some(&choice.ending), answer.usage);
        serde_json::to_vec(&message).expect("strings and numbers are JSON")
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(events::AnthropicEventWriter::new(metadata))
    }

    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body> {
        let spec = error.http_spec();
        let body = serde_json::to_vec(&error_json(error)).expect("strings are JSON");
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = status_code(spec.status);
        let headers = response.headers_mut();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
        if let Some(seconds) = spec.retry_after_s {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        if !may_retry {
            headers.insert(SHOULD_RETRY_HEADER, HeaderValue::from_static("false"));
        }
        response
    }
}

fn error_json(error: &Error) -> Value {
    let error_type = match error.http_spec().status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    };
    json!({"type": "error", "error": {"type": error_type, "message": error_message(error)}})
}

/// Clients shorten their conversation only if an overflow is reported in Anthropic's words.
fn error_message(error: &Error) -> String {
    let (tokens, max_context, note) = match error {
        Error::ContextLengthExceeded {
            max_context,
            prompt: prompt_tokens,
            ..
        } => (*prompt_tokens as usize, *max_context, ""),
        Error::PromptTooLong {
            max_context,
            min_tokens,
            ..
        } => (
            min_tokens.saturating_add(1),
            *max_context,
            " (the rest was not counted)",
        ),
        Error::Provider {
            fault:
                ProviderFailureClass::PromptTooLong {
                    max_context,
                    prompt_tokens,
                },
            ..
        } => (
            *prompt_tokens as usize,
            *max_context,
            " (both are estimates)",
        ),
        _ => return error.to_string(),
    };
    // A prompt that fills the context exactly leaves no room for an answer.
    let max_tokens = (max_context as usize).min(tokens.saturating_sub(1));
    format!(
        "prompt is too long: {tokens} tokens > {max_tokens} maximum{note}; {PROMPT_TRUNCATION_ADVICE}"
    )
}

/// Fields that Anthropic's schema requires in a message's `usage`, and for which Izar has no values.
const ALWAYS_NULL_USAGE_FIELDS: [&str; 5] = [
    "cache_creation",
    "inference_geo",
    "output_tokens_details",
    "server_tool_use",
    "service_tier",
];

/// An answer: the whole one, or the empty one at the beginning of a stream.
#[derive(Serialize)]
struct AnthropicMessageOut<'a> {
    id: String,
    r#type: &'static str,
    role: &'static str,
    model: &'a str,
    content: Vec<AnthropicContentBlock<'a>>,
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
enum AnthropicContentBlock<'a> {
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

impl<'a> AnthropicMessageOut<'a> {
    fn new(
        metadata: &'a AnswerMetadata,
        content: Vec<AnthropicContentBlock<'a>>,
        ending: Option<&'a ChoiceEnding>,
        usage: TokenUsage,
    ) -> Self {
        let mut usage = usage_json(usage);
        for field in ALWAYS_NULL_USAGE_FIELDS {
            usage[field] = Value::Null;
        }
        Self {
            id: format!("msg_{:032x}", metadata.turn.0),
            r#type: "message",
            role: "assistant",
            model: metadata.model.as_str(),
            content,
            stop_reason: ending.map(stop_reason),
            stop_sequence: ending.and_then(|ending| ending.stop_string.as_deref()),
            stop_details: (),
            container: (),
            usage,
        }
    }
}

/// The content blocks of a whole answer. There is always at least one.
fn content_blocks<'a>(
    metadata: &AnswerMetadata,
    choice: &'a AnswerChoice,
) -> Vec<AnthropicContentBlock<'a>> {
    let mut blocks = Vec::new();
    if !choice.reasoning.is_empty() {
        blocks.push(AnthropicContentBlock::Thinking {
            thinking: &choice.reasoning,
            signature: thinking_signature(metadata),
        });
    }
    if !choice.text.is_empty() || choice.tool_calls.is_empty() {
        blocks.push(AnthropicContentBlock::Text {
            text: &choice.text,
            citations: [],
        });
    }
    blocks.extend((0..).zip(&choice.tool_calls).map(|(number, call)| {
        AnthropicContentBlock::ToolUse {
            id: output::tool_call_id(metadata.turn, 0, number),
            name: &call.name,
            input: parse_tool_input(&call.arguments, &choice.ending),
        }
    }));
    blocks
}

/// Parses the arguments of a tool call. Those of a truncated answer are incomplete; `stop_reason` says so.
fn parse_tool_input(arguments: &str, ending: &ChoiceEnding) -> Value {
    if ending.has_tool_calls {
        return izar_text::answer_parser::arguments_object(arguments);
    }
    match serde_json::from_str(arguments) {
        Ok(input @ Value::Object(_)) => input,
        _ => json!({}),
    }
}

/// Clients send thinking back with its signature, and refuse thinking that has none. Izar reads the
/// thinking itself and checks nothing.
fn thinking_signature(metadata: &AnswerMetadata) -> String {
    format!("{:032x}", metadata.turn.0)
}

fn stop_reason(ending: &ChoiceEnding) -> &'static str {
    match (ending.finish, &ending.stop_string) {
        _ if ending.filtered => "refusal",
        (FinishReason::Length, _) => "max_tokens",
        (FinishReason::Stop, Some(_)) => "stop_sequence",
        (FinishReason::Stop, None) if ending.has_tool_calls => "tool_use",
        (FinishReason::Stop, None) => "end_turn",
    }
}

/// Anthropic counts cached prompt tokens separately from the others.
fn usage_json(usage: TokenUsage) -> Value {
    json!({
        "input_tokens": usage.prompt_tokens - usage.cached_tokens,
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": usage.cached_tokens,
        "output_tokens": usage.completion_tokens,
    })
}

#[cfg(test)]
mod tests;
