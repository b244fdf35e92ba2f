//! `POST /v1/responses`: items go in, items come out.
//!
//! This is OpenAI's newer form of a chat, which agents use. Responses are not stored, so the client
//! sends the whole conversation each time.

mod events;
mod output;
mod request;

use axum::body::Body;
use axum::http::Response;

use super::error;
use crate::gateway::body;
use crate::gateway::dialect::{Answer, Dialect, Events, Head, Request};
use crate::gateway::error::Error;
use crate::gateway::openapi::Shape;
use output::Output;

/// The dialect of `POST /v1/responses`.
pub struct Responses;

impl Responses {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body() -> Shape {
        Shape::read_by::<request::Body>().without(request::REFUSED)
    }
}

impl Dialect for Responses {
    fn name(&self) -> &'static str {
        super::NAME
    }

    fn route(&self) -> &'static str {
        "/v1/responses"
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

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(events::Writer::new(head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        error::response(error, retry)
    }
}

#[cfg(test)]
mod tests;
