//! Calls a URL that an operator gave us, and blocks. It works on any thread, with or without a runtime.
//!
//! Errors do not even name the host, because a webhook's whole URL is a secret.
//!
//! reqwest's blocking client would start a thread for each client, and must not be used inside a runtime.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use http_body_util::BodyExt;
use hyper::body::{Buf, Bytes};
use hyper::{Request, Response, header};
use izar_common::tasks;

use crate::{Error, HTTP_CLIENT_RUNTIME, HttpClient, RequestBody, ResponseBody, RootCause};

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
    body: Option<ResponseBody>,
    unread: Bytes,
    timeout: CallTimeout,
    /// The body has no stated length. Many servers end such a body without closing TLS properly.
    ends_with_connection: bool,
}

/// Returns the response, whatever its status.
pub fn send(
    client: &HttpClient,
    request: Request<RequestBody>,
    timeout: CallTimeout,
) -> anyhow::Result<Response<BlockingBodyReader>> {
    let client = client.clone();
    let exchange = async move { client.send_on_current_runtime(request).await };
    let response = wait_on_runtime(timeout, exchange)?.map_err(|error| match error {
        Error::ConnectTimeout { .. } => anyhow!("timeout: connect"),
        error @ Error::Proxy(..) => anyhow!("{:#}", anyhow!(error)),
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
                    return Err(io::Error::other(error));
                }
                _ => break,
            }
        }
        (&mut self.unread).reader().read(buffer)
    }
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
