//! The Responses API for OpenAI's own SDKs, whose streams always end with `response.completed`.
//!
//! `get_final_response()` of the Python SDK fails without that event. Codex and openai-agents treat the event as a
//! finished answer, whatever its status says. No stream suits both, so the `User-Agent` decides; openai-agents replaces
//! the SDK's name with its own.

use axum::body::Body;
use axum::http::{HeaderMap, Response, header};
use izar_gateway::dialect::ApiDialect;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::output::{
    AnswerMetadata, CompleteAnswer, StreamEventWriter, UnansweredBackgroundStatus,
};

use super::{ResponsesDialect, events};

/// Like [`ResponsesDialect`], except for the last event of an incomplete answer.
pub struct AlwaysCompletedResponsesDialect;

/// Whether the `User-Agent` names a client class of OpenAI's SDKs: `OpenAI/Python 3.72.0`, `AsyncOpenAI/Python 3.72.0`.
pub fn is_openai_sdk(headers: &HeaderMap) -> bool {
    let user_agent = headers
        .get(header::USER_AGENT)
        .and_then(|value| value.to_str().ok());
    let product = user_agent.and_then(|user_agent| user_agent.split_once('/'));
    product.is_some_and(|(name, _)| name.ends_with("OpenAI"))
}

impl ApiDialect for AlwaysCompletedResponsesDialect {
    fn name(&self) -> &'static str {
        ResponsesDialect.name()
    }

    fn path(&self) -> &'static str {
        ResponsesDialect.path()
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        ResponsesDialect.parse_request(body)
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        ResponsesDialect.write_answer(metadata, answer)
    }

    fn write_background_status(
        &self,
        metadata: &AnswerMetadata,
        background_status: &UnansweredBackgroundStatus,
    ) -> Vec<u8> {
        ResponsesDialect.write_background_status(metadata, background_status)
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(events::ResponsesEventWriter::new(metadata).always_completed())
    }

    fn error_response(&self, error: &Error, retry: bool) -> Response<Body> {
        ResponsesDialect.error_response(error, retry)
    }
}
