//! What the path of a request knows of the APIs that clients speak.
//!
//! A dialect is one way to write a request and its answer, such as OpenAI's chat completions. It
//! works only at the two ends: it finds the caller's key and reads the body, and it writes the
//! answer, the events of a stream and the errors. Between the ends, `request`, `admit` and `answer`
//! handle every request alike, in the types of `izar_inference`.
//!
//! To add a dialect, implement [`Dialect`] in a file of `izar-api`, and add it to `DIALECTS` and
//! `documented` in `controller/api/src/routes.rs`. That crate's `src/tests/dialects.rs` needs a body for it.

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use izar_inference::error::Error;
use izar_inference::input::Request;
use izar_inference::output::{Answer, Events, Head, Progress};
use izar_state::access::policy::Operation;

use crate::headers;
use crate::response::EVENT_STREAM;
use crate::signature::Signature;

/// A way to write requests and answers.
pub trait Dialect: Sync {
    /// The name of its API in metrics.
    fn name(&self) -> &'static str;

    /// The path that takes its requests (with POST). It also identifies the dialect in sealed
    /// requests.
    fn route(&self) -> &'static str;

    /// The scope that its requests need.
    fn operation(&self) -> Operation {
        Operation::Chat
    }

    /// Finds the API key or the signature in the headers of a request.
    fn proof<'a>(&self, headers: &'a HeaderMap) -> Result<Proof<'a>, Error> {
        headers::key(headers).map(Proof::Bearer)
    }

    /// The variant of this dialect that a client needs, if it cannot read the usual one.
    fn variant(&self, _headers: &HeaderMap) -> Option<&'static dyn Dialect> {
        None
    }

    /// Reads a body and checks the range of every value.
    fn parse(&self, body: &[u8]) -> Result<Request, Error>;

    /// Writes a whole answer as the body of a response.
    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8>;

    /// Writes what stands in for the answer of a background request. Only a dialect that sets
    /// [`Options::background`] needs this.
    fn unanswered(&self, _head: &Head, _progress: &Progress) -> Vec<u8> {
        Vec::new()
    }

    /// Answers a request without a prompt, which only asks whether the model is there. Only a dialect that
    /// reads such requests needs this.
    fn unprompted(&self, _request: &Request) -> Vec<u8> {
        Vec::new()
    }

    /// The media type of its streams.
    fn stream_type(&self) -> &'static str {
        EVENT_STREAM
    }

    /// Writes the events of one streamed answer.
    fn events(&self, head: &Head) -> Box<dyn Events>;

    /// Writes an error as a response. `retry`: the client may repeat the same request by itself.
    fn error(&self, error: &Error, retry: bool) -> Response<Body>;
}

/// How a request shows who sent it.
pub enum Proof<'a> {
    Bearer(&'a str),
    Signed(Signature<'a>),
}
