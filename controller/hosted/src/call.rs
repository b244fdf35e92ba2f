//! One request to a provider, and its answer. The request is never sent twice.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use hyper::{HeaderMap, Request, Response, StatusCode};
use izar_common::chat::TokenUsage;
use izar_http::{RequestBody, ResponseBody};
use tokio::time::{Instant, timeout_at};

use crate::estimate::TokenEstimate;
use crate::events::{self, AnswerUpdate, ChatStreamParser};
use crate::refusal::ProviderErrorResponse;
use crate::thinking::ThinkingSeparator;
use crate::{Error, HostedModel};

/// How much of a refusal is searched for its cause, and how long that may take to arrive.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to a provider that is in flight. Dropping it hangs up.
pub struct ProviderCall<'a> {
    model: &'a HostedModel,
    body: Bytes,
    pending_response: BoxFuture<'a, Result<Response<ResponseBody>, izar_http::Error>>,
    response: Option<Response<ResponseBody>>,
    parser: ChatStreamParser,
    thinking: ThinkingSeparator,
    /// When the provider has been silent for too long.
    idle_deadline: Instant,
}

impl<'a> ProviderCall<'a> {
    /// Nothing is sent before the first [`Self::next_update`].
    pub fn new(model: &'a HostedModel, body: Bytes) -> Self {
        Self {
            model,
            pending_response: Box::pin(model.client.send(build_request(model, body.clone()))),
            body,
            response: None,
            parser: if model.settings.stream {
                ChatStreamParser::default()
            } else {
                ChatStreamParser::for_whole_answer()
            },
            thinking: ThinkingSeparator::default(),
            idle_deadline: next_idle_deadline(model),
        }
    }

    /// Waits until the answer has grown or ended. Do not call it after an end or an error. Cancellation-safe.
    pub async fn next_update(&mut self) -> Result<AnswerUpdate, Error> {
        let silent = Error::IdleTimeout(self.model.settings.silence_ms);
        if self.response.is_none() {
            let Ok(sent) = timeout_at(self.idle_deadline, &mut self.pending_response).await else {
                return Err(silent);
            };
            let response = sent.map_err(classify_http_error)?;
            // Without TLS there is no tunnel, so a proxy refuses the request itself.
            if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
                return Err(Error::Proxy(format!("it answered {}", response.status())));
            }
            self.idle_deadline = next_idle_deadline(self.model);
            if response.status() != 200 {
                self.idle_deadline = self.idle_deadline.min(Instant::now() + ERROR_BODY_TIMEOUT);
            }
            self.response = Some(response);
        }
        let response = self.response.as_mut().expect("it has just arrived");
        let status = response.status().as_u16();
        let parser = &mut self.parser;
        if status != 200 {
            while parser.error_body.len() < MAX_ERROR_BODY_BYTES
                && let Ok(Some(Ok(frame))) =
                    timeout_at(self.idle_deadline, response.body_mut().frame()).await
            {
                parser
                    .error_body
                    .extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            return Err(parse_refusal(parser).classify(
                &self.model.rules,
                status,
                response.headers(),
                SystemTime::now(),
            ));
        }
        loop {
            match parser.next_update() {
                Ok(Some(mut update)) => {
                    self.idle_deadline = next_idle_deadline(self.model);
                    self.model.health().record_answer();
                    self.thinking.separate(&mut update);
                    return Ok(update);
                }
                Ok(None) => {}
                Err(events::Error::ProviderFailed) => {
                    return Err(parse_refusal(parser).classify(
                        &self.model.rules,
                        status,
                        response.headers(),
                        SystemTime::now(),
                    ));
                }
                Err(error) => return Err(error.into()),
            }
            // A flood of keep-alives is always ready, so it would neither yield nor time out by itself.
            tokio::task::yield_now().await;
            let is_late = Instant::now() > self.idle_deadline;
            match timeout_at(self.idle_deadline, response.body_mut().frame()).await {
                Ok(Some(Ok(frame))) if !is_late => {
                    parser.push(&frame.into_data().unwrap_or_default())
                }
                Ok(Some(Ok(_))) | Err(_) if !parser.has_ended() => return Err(silent),
                _ => parser.close(),
            }
        }
    }

    /// See [`ChatStreamParser::usage`].
    pub fn usage(&self, prompt: TokenEstimate) -> (TokenUsage, u32) {
        self.parser.usage(prompt)
    }

    /// What the provider itself has counted. It is not for clients. A zero means that it has not said.
    pub fn reported_usage(&self) -> TokenUsage {
        self.parser.reported_usage
    }

    /// Describes an error, with the provider's code and request id. The description has no text of the request.
    pub fn describe_error(&self, error: &Error) -> String {
        let key = self
            .model
            .authorization
            .as_ref()
            .and_then(|key| key.to_str().ok());
        let private_texts = [
            std::str::from_utf8(&self.body).unwrap_or_default(),
            key.unwrap_or_default(),
        ];
        let no_headers = HeaderMap::new();
        let headers = self
            .response
            .as_ref()
            .map_or(&no_headers, Response::headers);
        let advice = match error {
            Error::Stream(crate::events::Error::EmptyArguments) if self.model.settings.stream => {
                "; if only its streams lose arguments, an operator must set stream = false"
            }
            _ => "",
        };
        format!(
            "{error}{advice}{}",
            parse_refusal(&self.parser).support_reference(headers, &private_texts)
        )
    }
}

fn next_idle_deadline(model: &HostedModel) -> Instant {
    Instant::now() + Duration::from_millis(model.settings.silence_ms.into())
}

fn parse_refusal(parser: &ChatStreamParser) -> ProviderErrorResponse {
    ProviderErrorResponse::parse(
        &parser.error_body[..parser.error_body.len().min(MAX_ERROR_BODY_BYTES)],
    )
}

fn build_request(model: &HostedModel, body: Bytes) -> Request<RequestBody> {
    let media_type = if model.settings.stream {
        "text/event-stream"
    } else {
        "application/json"
    };
    let mut request = Request::post(&model.uri)
        .header(USER_AGENT, "izar")
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, media_type);
    if let Some(value) = &model.authorization {
        request = request.header(model.rules.key_header, value);
    }
    let request = request.body(body.into());
    request.expect("its parts were parsed before")
}

fn classify_http_error(error: izar_http::Error) -> Error {
    let text = format!("{:#}", anyhow::Error::new(error.clone()));
    match error {
        izar_http::Error::Proxy(..) => Error::Proxy(text),
        izar_http::Error::Tls(..) => Error::Certificate(text),
        izar_http::Error::Exchange { .. } => Error::ConnectionClosed(text),
        _ => Error::Unreachable(text),
    }
}
