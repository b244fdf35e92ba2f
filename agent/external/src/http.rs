//! Calls an engine on this machine. Each request has its own connection, because closing it is the one
//! way to cancel that all engines have.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, anyhow, ensure};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

/// The longest event or response. Some repeat the whole prompt.
const MAX_ENGINE_RESPONSE_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

/// Calls the HTTP API of one engine.
pub struct EngineClient {
    pub address: EngineAddress,
    pub api_key: Option<String>,
}

pub struct EngineResponse {
    body: Incoming,
    sse_parser: SseParser,
    _connection: AbortOnDropHandle<hyper::Result<()>>,
}

/// An error that the engine has reported.
#[derive(Debug, thiserror::Error)]
#[error(
    "{}{status}: {message:.300}",
    izar_common::engine_quotes::ENGINE_ERROR_QUOTE_PREFIX
)]
pub struct EngineApiError {
    pub status: u64,
    pub message: String,
}

/// Splits a stream of server-sent events. Engines put each event on one line.
#[derive(Default)]
struct SseParser {
    buffer: Vec<u8>,
    consumed: usize,
}

impl FromStr for EngineAddress {
    type Err = anyhow::Error;

    fn from_str(url: &str) -> anyhow::Result<Self> {
        if let Some(path) = url
            .strip_prefix("unix:")
            .filter(|path| path.starts_with('/'))
        {
            return Ok(Self::Unix(path.into()));
        }
        let is_plain = |uri: &Uri| {
            uri.scheme_str() == Some("http") && matches!(uri.path(), "/" | "/v1" | "/v1/")
        };
        let uri = url
            .parse()
            .ok()
            .filter(is_plain)
            .context("use http://127.0.0.1:PORT or unix:/PATH")?;
        let host = uri
            .host()
            .unwrap_or_default()
            .replace("localhost", "127.0.0.1");
        let port = uri.port_u16().context("it needs a port from 1 to 65535")?;
        let address = format!("{host}:{port}")
            .parse()
            .ok()
            .filter(|address: &SocketAddr| address.ip().is_loopback());
        address.map(Self::Tcp).context("prompts would cross the network unencrypted; run an agent on that server, and use 127.0.0.1")
    }
}

impl EngineClient {
    /// Posts `body`, or gets `path` if there is none. An error status becomes an [`EngineApiError`].
    pub async fn call(&self, path: &str, body: Option<&Value>) -> anyhow::Result<EngineResponse> {
        let stream = match &self.address {
            EngineAddress::Unix(path) => UnixStream::connect(path).await.map(Either::Left),
            EngineAddress::Tcp(address) => TcpStream::connect(address).await.map(Either::Right),
        };
        let stream = TokioIo::new(stream.context("connect to the engine")?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let mut request = match body {
            Some(_) => Request::post(path).header(header::CONTENT_TYPE, "application/json"),
            None => Request::get(path),
        };
        if let Some(key) = &self.api_key {
            // As text, a header value must be ASCII.
            request = request.header(header::AUTHORIZATION, format!("Bearer {key}").into_bytes());
        }
        let request = request
            .header(header::HOST, "localhost")
            .body(body.map(Value::to_string).unwrap_or_default())?;
        let response = sender
            .send_request(request)
            .await
            .context("call the engine")?;

        let status = response.status();
        let engine_response = EngineResponse {
            body: response.into_body(),
            sse_parser: SseParser::default(),
            _connection: connection,
        };
        if status.is_success() {
            return Ok(engine_response);
        }
        let body = engine_response.json().await.unwrap_or_default();
        Err(EngineApiError::new(
            Some(status.as_u16().into()),
            body.get("error").unwrap_or(&body),
        )
        .into())
    }
}

impl EngineResponse {
    pub async fn bytes(self) -> anyhow::Result<Bytes> {
        let body = Limited::new(self.body, MAX_ENGINE_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| anyhow!(error))?;
        Ok(body.to_bytes())
    }

    pub async fn json(self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.bytes().await?).context("read the engine's reply")
    }

    /// The data of the next event, or `None` at the end.
    pub async fn next_event(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            if let Some(data) = self.sse_parser.pop() {
                return Ok((data != b"[DONE]").then_some(data));
            }
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.context("the engine's answer broke off")?;
            self.sse_parser
                .push(&frame.into_data().unwrap_or_default())?;
        }
    }
}

impl EngineApiError {
    pub fn new(status: Option<u64>, error: &Value) -> Self {
        let status = status
            .or(error["code"].as_u64())
            .or(error["status_code"].as_u64())
            .unwrap_or(500);
        let message = error["message"]
            .as_str()
            .or(error.as_str())
            .unwrap_or("no reason");
        // An internal error may go on to quote the answer, which must pass the word filter and stay out of logs.
        let message = message
            .split_once(':')
            .filter(|_| status >= 500)
            .map_or(message, |(kind, _)| kind);
        Self {
            status,
            message: message.to_owned(),
        }
    }

    /// For what no engine of this kind can answer.
    pub fn refusal(message: String) -> anyhow::Error {
        Self {
            status: 400,
            message,
        }
        .into()
    }
}

impl SseParser {
    fn push(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        self.buffer.extend_from_slice(bytes);
        ensure!(
            self.buffer.len() <= MAX_ENGINE_RESPONSE_BYTES,
            "the engine sent an event of more than {MAX_ENGINE_RESPONSE_BYTES} bytes"
        );
        Ok(())
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        loop {
            let rest = &self.buffer[self.consumed..];
            let end = rest.iter().position(|byte| *byte == b'\n')?;
            self.consumed += end + 1;
            if let Some(data) = rest[..end].strip_prefix(b"data:") {
                return Some(data.trim_ascii().to_vec());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_url_must_stay_on_this_machine() {
        for good in [
            "http://localhost:8000/v1",
            "http://[::1]:80",
            "http://127.0.0.2:1/",
            "unix:/run/a.sock",
        ] {
            assert!(good.parse::<EngineAddress>().is_ok(), "{good}");
        }
        for bad in [
            "",
            "unix:",
            "127.0.0.1:8000",
            "http://192.0.2.1:80",
            "http://localhost.example:80",
            "http://127.0.0.1:99999",
            "http://127.0.0.1:1/a",
        ] {
            assert!(bad.parse::<EngineAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_internal_error_does_not_quote_the_answer() {
        let complaint = EngineApiError::new(None, &"Failed to parse input: a diagnosis".into());
        assert_eq!(
            complaint.to_string(),
            "the engine answered 500: Failed to parse input"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn events_do_not_depend_on_how_the_stream_is_cut(sent in prop::collection::vec("[a-z:医]{1,9}", 0..9), end in "\r?\n", size in 1..40usize) {
            let stream: String = sent.iter().map(|data| format!(": ping{end}data: {data}{end}{end}")).collect();
            let mut events = SseParser::default();
            let mut received = Vec::new();
            for piece in stream.as_bytes().chunks(size) {
                events.push(piece).unwrap();
                received.extend(std::iter::from_fn(|| String::from_utf8(events.pop()?).ok()));
            }
            prop_assert_eq!(received, sent);
        }
    }

    #[tokio::test]
    async fn a_key_need_not_be_ascii() {
        use std::io::{BufRead, BufReader, Write};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = EngineClient {
            address: EngineAddress::Tcp(listener.local_addr().unwrap()),
            api_key: Some("密钥".to_owned()),
        };
        let engine = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").unwrap();
            head
        });

        client.call("/health", None).await.unwrap();
        let head = engine.join().unwrap();
        assert!(head.iter().any(|line| line == "authorization: Bearer 密钥"));
    }
}
