//! The interface between the gateway and the APIs that clients speak.
//!
//! A dialect is one wire format for a request and its answer, such as OpenAI's chat completions. It works only at the
//! two ends: it finds the caller's key and parses the body, and it writes the answer, the events of a stream and the
//! errors. Between the ends, `request`, `admit` and `answer` handle every request alike, in the types of
//! `izar_inference`.
//!
//! To add a dialect, implement [`ApiDialect`] in a file of `izar-api`, and add it to `DIALECTS` and `route_docs` in
//! `controller/api/src/routes.rs`. That crate's `src/tests/dialects.rs` needs a body for it.

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use izar_inference::error::Error;
use izar_inference::input::InferenceRequest;
use izar_inference::output::{
    AnswerMetadata, CompleteAnswer, StreamEventWriter, UnansweredBackgroundStatus,
};
use izar_state::access::policy::ApiOperationScope;

use crate::headers;
use crate::response::SSE_MEDIA_TYPE;
use crate::signature::RequestSignature;

/// A wire format for requests and answers, such as OpenAI's chat completions.
pub trait ApiDialect: Sync {
    /// The name of its API in metrics.
    fn name(&self) -> &'static str;

    /// The path that takes its requests (with POST). It also identifies the dialect in sealed
    /// requests.
    fn path(&self) -> &'static str;

    /// The scope that its requests need.
    fn operation(&self) -> ApiOperationScope {
        ApiOperationScope::Chat
    }

    /// Finds the API key or the signature in the headers of a request.
    fn read_credential<'a>(&self, headers: &'a HeaderMap) -> Result<RequestCredential<'a>, Error> {
        headers::api_key(headers).map(RequestCredential::Bearer)
    }

    /// The variant of this dialect that a client needs, if it cannot read the usual one.
    fn variant_for_client(&self, _headers: &HeaderMap) -> Option<&'static dyn ApiDialect> {
        None
    }

    /// Parses a body and checks the range of every value.
    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error>;

    /// Writes a complete answer as the body of a non-streaming response.
    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8>;

    /// Writes the status of a background request that has no answer. Only a dialect that sets
    /// [`GenerationOptions::background`] needs this.
    fn write_background_status(
        &self,
        _metadata: &AnswerMetadata,
        _background_status: &UnansweredBackgroundStatus,
    ) -> Vec<u8> {
        Vec::new()
    }

    /// Writes the response to a request without a prompt, which only checks that the model exists. Only a dialect that
    /// accepts such requests needs this.
    fn write_no_prompt_response(&self, _request: &InferenceRequest) -> Vec<u8> {
        Vec::new()
    }

    /// The media type of its streams.
    fn stream_media_type(&self) -> &'static str {
        SSE_MEDIA_TYPE
    }

    /// Creates the writer for the events of one streamed answer.
    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter>;

    /// Writes an error as a response. `may_retry`: the client may repeat the same request by itself.
    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body>;
}

/// What a request authenticates with: an API key or an HMAC signature.
pub enum RequestCredential<'a> {
    Bearer(&'a str),
    Signed(RequestSignature<'a>),
}
