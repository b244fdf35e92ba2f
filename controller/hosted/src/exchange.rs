//! One request to a provider, and its answer. The request is never sent twice.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use hyper::{HeaderMap, Request, Response};
use izar_common::chat::Usage;
use izar_http::Server;
use tokio::time::{Instant, timeout_at};

use crate::estimate::Estimate;
use crate::events::{self, Reader, Update};
use crate::refusal::Refusal;
use crate::{Error, Model};

/// How much of a refusal is searched for its cause, and how long that may take to arrive.
const REFUSAL_BYTES: usize = 64 << 10;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Dropping it hangs up.
pub struct Exchange<'a> {
    model: &'a Model,
    body: Bytes,
    sending: BoxFuture<'a, Result<Response<Incoming>, izar_http::Error>>,
    response: Option<Response<Incoming>>,
    reader: Reader,
    /// When the provider has been silent for too long.
    deadline: Instant,
}

impl<'a> Exchange<'a> {
    /// Nothing is sent before the first [`Self::update`].
    pub fn new(model: &'a Model, body: Bytes) -> Self {
        Self {
            model,
            sending: Box::pin(model.client.send(request(model, body.clone()))),
            body,
            response: None,
            reader: Reader::default(),
            deadline: deadline(model),
        }
    }

    /// Waits until the answer has grown or ended. Do not call it after an end or an error. Cancellation-safe.
    pub async fn update(&mut self) -> Result<Update, Error> {
        let silent = Error::Silent(self.model.settings.silence_ms);
        if self.response.is_none() {
            let Ok(sent) = timeout_at(self.deadline, &mut self.sending).await else {
                return Err(silent);
            };
            let response = sent.map_err(|error| unreachable(self.model, error))?;
            self.deadline = deadline(self.model);
            if response.status() != 200 {
                self.deadline = self.deadline.min(Instant::now() + REFUSAL_TIMEOUT);
            }
            self.response = Some(response);
        }
        let response = self.response.as_mut().expect("it has just arrived");
        let (status, reader) = (response.status().as_u16(), &mut self.reader);
        if status != 200 {
            while reader.error.len() < REFUSAL_BYTES
                && let Ok(Some(Ok(frame))) =
                    timeout_at(self.deadline, response.body_mut().frame()).await
            {
                reader
                    .error
                    .extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            return Err(refusal(reader).cause(
                &self.model.rules,
                status,
                response.headers(),
                SystemTime::now(),
            ));
        }
        loop {
            match reader.update() {
                Ok(Some(update)) => {
                    self.deadline = deadline(self.model);
                    return Ok(update);
                }
                Ok(None) => {}
                Err(events::Error::Reported) => {
                    return Err(refusal(reader).cause(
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
            let is_late = Instant::now() > self.deadline;
            match timeout_at(self.deadline, response.body_mut().frame()).await {
                Ok(Some(Ok(frame))) if !is_late => {
                    reader.push(&frame.into_data().unwrap_or_default())
                }
                Ok(Some(Ok(_))) | Err(_) if !reader.has_ended() => return Err(silent),
                _ => reader.close(),
            }
        }
    }

    /// See [`Reader::usage`].
    pub fn usage(&self, prompt: Estimate) -> (Usage, u32) {
        self.reader.usage(prompt)
    }

    /// An error in words, with the provider's code and request id. It has no text of the request.
    pub fn describe(&self, error: &Error) -> String {
        let key = self
            .model
            .authorization
            .as_ref()
            .and_then(|key| key.to_str().ok());
        let private = [
            std::str::from_utf8(&self.body).unwrap_or_default(),
            key.unwrap_or_default(),
        ];
        let none = HeaderMap::new();
        let headers = self.response.as_ref().map_or(&none, Response::headers);
        format!(
            "{error}{}",
            refusal(&self.reader).reference(headers, &private)
        )
    }
}

fn deadline(model: &Model) -> Instant {
    Instant::now() + Duration::from_millis(model.settings.silence_ms.into())
}

fn refusal(reader: &Reader) -> Refusal {
    Refusal::read(&reader.error[..reader.error.len().min(REFUSAL_BYTES)])
}

fn request(model: &Model, body: Bytes) -> Request<izar_http::Body> {
    let mut request = Request::post(&model.uri)
        .header(USER_AGENT, "izar")
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "text/event-stream");
    if let Some(value) = &model.authorization {
        request = request.header(model.rules.key_header.0, value);
    }
    let body = Full::new(body)
        .map_err(|never| match never {})
        .boxed_unsync();
    request.body(body).expect("its parts were parsed before")
}

fn unreachable(model: &Model, error: izar_http::Error) -> Error {
    use izar_http::Error::{Connect, ConnectTimeout, Exchange, Proxy, Socket, Tls};

    let is_proxy = |server: &Server| server.to_string() != Server::of(&model.uri).to_string();
    let has_proxy = model
        .settings
        .proxy
        .as_deref()
        .is_some_and(|proxy| proxy != crate::NO_PROXY);
    let text = format!("{:#}", anyhow::Error::new(error.clone()));
    match &error {
        Connect(server, _) | Tls(server, _) | ConnectTimeout { server, .. } if is_proxy(server) => {
            Error::Proxy(text)
        }
        ConnectTimeout { .. } if has_proxy => Error::Proxy(text),
        Proxy(_) => Error::Proxy(text),
        Tls(..) => Error::Certificate(text),
        Exchange { .. } => Error::HungUp(text),
        Connect(..) | ConnectTimeout { .. } | Socket(_) => Error::Unreachable(text),
    }
}
