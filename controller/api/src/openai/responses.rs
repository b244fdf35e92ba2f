//! `POST /v1/responses`: OpenAI's Responses API, whose input and output are lists of items.
//!
//! This is OpenAI's newer form of a chat, which agents use. Responses are stored unless the
//! client declines, and a later request can continue from any of them.

mod always_completed;
pub mod conversations;
mod events;
mod input;
mod output;
mod request;
pub mod routes;
mod tools;

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use izar_common::id::TurnId;
use izar_gateway::dialect::ApiDialect;
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::output::{
    AnswerMetadata, CompleteAnswer, StreamEventWriter, UnansweredBackgroundStatus,
};

use super::error;
use crate::openapi::OpenApiFieldTypes;
use output::ResponseOutputBuilder;

/// The dialect of `POST /v1/responses`.
pub struct ResponsesDialect;

impl ResponsesDialect {
    /// The fields of its request body, for `/openapi.json`.
    pub fn body_shape() -> OpenApiFieldTypes {
        OpenApiFieldTypes::of_type::<request::Body>()
    }
}

impl ApiDialect for ResponsesDialect {
    fn name(&self) -> &'static str {
        super::OPENAI_API_NAME
    }

    fn path(&self) -> &'static str {
        "/v1/responses"
    }

    fn variant_for_client(&self, headers: &HeaderMap) -> Option<&'static dyn ApiDialect> {
        always_completed::is_openai_sdk(headers)
            .then_some(&always_completed::AlwaysCompletedResponsesDialect)
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        request::Body::parse(body)?.into_request()
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        let choice = &answer.choices[0];
        let mut output = ResponseOutputBuilder::new(metadata);
        choice.pieces().for_each(|piece| output.push(piece));
        output.end(&choice.ending);
        let response = output.response_json(Some((&choice.ending, answer.usage)));
        response.into_bytes()
    }

    fn write_background_status(
        &self,
        metadata: &AnswerMetadata,
        background_status: &UnansweredBackgroundStatus,
    ) -> Vec<u8> {
        ResponseOutputBuilder::new(metadata)
            .unanswered_json(background_status)
            .into_bytes()
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(events::ResponsesEventWriter::new(metadata))
    }

    fn error_response(&self, error: &Error, retry: bool) -> Response<Body> {
        error::to_response(error, retry)
    }
}

/// The id of a turn's response.
fn response_id(turn: TurnId) -> String {
    format!("resp_{:032x}", turn.0)
}

fn parse_response_id(id: &str) -> Result<TurnId, Error> {
    let number = id
        .strip_prefix("resp_")
        .and_then(|digits| u128::from_str_radix(digits, 16).ok());
    number
        .filter(|number| *number > 0)
        .map(TurnId)
        .ok_or(Error::UnknownContext)
}

#[cfg(test)]
mod tests;
