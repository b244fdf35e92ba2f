//! `POST /v1/responses`: items go in, items come out.
//!
//! This is OpenAI's newer form of a chat, which agents use. Responses are stored unless the
//! client declines, and a later request can continue from any of them.

mod completed;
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
use izar_gateway::body;
use izar_gateway::dialect::Dialect;
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_inference::output::{Answer, Events, Head, Progress};

use super::error;
use crate::openapi::Shape;
use output::Output;

/// The dialect of `POST /v1/responses`.
pub struct Responses;

impl Responses {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body() -> Shape {
        Shape::read_by::<request::Body>()
    }
}

impl Dialect for Responses {
    fn name(&self) -> &'static str {
        super::NAME
    }

    fn route(&self) -> &'static str {
        "/v1/responses"
    }

    fn variant(&self, headers: &HeaderMap) -> Option<&'static dyn Dialect> {
        completed::is_needed(headers).then_some(&completed::AlwaysCompleted)
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        let body: request::Body = body::parse(body)?;
        body.read()
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        let (choice, mut output) = (&answer.choices[0], Output::new(head));
        choice.pieces().for_each(|piece| output.push(piece));
        output.end(&choice.ending);
        let response = output.response(Some((&choice.ending, answer.usage)));
        response.into_bytes()
    }

    fn unanswered(&self, head: &Head, progress: &Progress) -> Vec<u8> {
        Output::new(head).unanswered(progress).into_bytes()
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(events::Writer::new(head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        error::response(error, retry)
    }
}

/// The id of a turn's response.
fn id(turn: TurnId) -> String {
    format!("resp_{:032x}", turn.0)
}

fn turn_of(id: &str) -> Result<TurnId, Error> {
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
