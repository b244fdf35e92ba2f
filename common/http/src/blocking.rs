//! Calls a URL that an operator gave us, and blocks. It works on any thread, with or without a runtime.
//!
//! Errors do not even name the host, because a webhook's whole URL is a secret.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use http_body_util::BodyExt;
use hyper::body::{Buf, Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, Uri};
use izar_common::tasks;

use crate::error::RootCause;
use crate::{
    Error, HTTP_CLIENT_RUNTIME, HttpClient, RequestBody, ServerAddress, USER_AGENT,
    basic_auth_value, url_credentials,
};

/// How long a call may take.
#[derive(Debug, Clone, Copy)]
pub enum CallTimeout {
    /// The longest wait for the response to begin, and for each piece of it.
    Stall(Duration),
    /// When the whole response must have arrived.
    Deadline(Instant),
}

/// The body of a response.
pub struct BlockingBodyReader {
    /// `None` after its end or a failure.
    body: Option<Incoming>,
    unread: Bytes,
    timeout: CallTimeout,
    /// The body has no stated length. Many servers end such a body without closing TLS properly.
    ends_with_connection: bool,
}

/// Returns the response, whatever its status.
pub fn send(
    client: &HttpClient,
    mut request: Request<RequestBody>,
    timeout: CallTimeout,
) -> anyhow::Result<Response<BlockingBodyReader>> {
    prepare(&mut request)?;
    let response = wait_on_runtime(timeout, client.0.request(request))?;
    let response = response.map_err(|error| match error.into() {
        Error::ConnectTimeout { .. } => anyhow!("timeout: connect"),
        error @ Error::Proxy(_) => anyhow!("{:#}", anyhow!(error)),
        error => anyhow!("io: {}", RootCause::of(error)),
    })?;

    let has_header = |name| response.headers().contains_key(name);
    let ends_with_connection =
        !has_header(header::CONTENT_LENGTH) && !has_header(header::TRANSFER_ENCODING);
    Ok(response.map(|body| BlockingBodyReader {
        body: Some(body),
        unread: Bytes::new(),
        timeout,
        ends_with_connection,
    }))
}

impl Read for BlockingBodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty()
            && let Some(mut body) = self.body.take()
        {
            let (frame, body) =
                wait_on_runtime(self.timeout, async { (body.frame().await, body) })?;
            match frame {
                Some(Ok(frame)) => {
                    self.unread = frame.into_data().unwrap_or_default();
                    self.body = Some(body);
                }
                Some(Err(error)) if !self.ends_with_connection => {
                    return Err(io::Error::other(RootCause::of(error)));
                }
                _ => break,
            }
        }
        (&mut self.unread).reader().read(buffer)
    }
}

/// Adds the usual headers. Credentials move from the URL into a header, so the pool never logs them.
fn prepare(request: &mut Request<RequestBody>) -> anyhow::Result<()> {
    let uri = request.uri().clone();
    ensure!(
        matches!(uri.scheme_str(), Some("http" | "https")),
        "bad uri: unknown scheme"
    );
    let headers = request.headers_mut();
    for (name, value) in [(header::USER_AGENT, USER_AGENT), (header::ACCEPT, "*/*")] {
        let value = HeaderValue::from_static(value);
        headers.entry(name).or_insert(value);
    }
    if let Some(credentials) = url_credentials(&uri) {
        let value = basic_auth_value(credentials).parse()?;
        headers.entry(header::AUTHORIZATION).or_insert(value);
        let authority = ServerAddress::of(&uri).to_string().parse()?;
        let mut parts = uri.into_parts();
        parts.authority = Some(authority);
        *request.uri_mut() = Uri::from_parts(parts)?;
    }
    Ok(())
}

/// Runs `work` on the client's threads. `block_on` would panic if the caller is inside a runtime.
fn wait_on_runtime<T: Send + 'static>(
    timeout: CallTimeout,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    let (deadline, message) = match timeout {
        CallTimeout::Stall(limit) => (Instant::now() + limit, "timeout: per read"),
        CallTimeout::Deadline(deadline) => (deadline, "timeout: global"),
    };
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    let task = HTTP_CLIENT_RUNTIME.spawn(tasks::reporting_panic("http-request", async move {
        let _ = sender.send(work.await);
    }));
    let result = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    task.abort();
    result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, message))
}
