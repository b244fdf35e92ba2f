//! Calls an engine on this machine. Each request has its own connection, because closing it is the one
//! way to cancel that all engines have.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, anyhow};
use http_body_util::BodyExt;
use hyper::body::Bytes;
use hyper::{Request, Uri, header};
use izar_http::events::EventParser;
use izar_http::{ClientConnector, ConnectionRoute, Error, HttpClient, ResponseBody};
use serde_json::Value;

/// The longest event or response. Some repeat the whole prompt.
const MAX_ENGINE_RESPONSE_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

/// Calls the HTTP API of one engine.
pub struct EngineClient {
    client: HttpClient,
    origin: String,
    api_key: Option<String>,
}

pub struct EngineResponse {
    body: ResponseBody,
    events: EventParser<MAX_ENGINE_RESPONSE_BYTES>,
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
    pub fn new(address: EngineAddress, api_key: Option<String>) -> Self {
        let (route, origin) = match address {
            EngineAddress::Unix(path) => (ConnectionRoute::Socket(path), "http://localhost".into()),
            EngineAddress::Tcp(address) => (ConnectionRoute::Direct, format!("http://{address}")),
        };
        Self {
            client: HttpClient::unpooled(ClientConnector::new(route, None)),
            origin,
            api_key,
        }
    }

    /// Posts `body`, or gets `path` if there is none. An error status becomes an [`EngineApiError`].
    pub async fn call(&self, path: &str, body: Option<&Value>) -> anyhow::Result<EngineResponse> {
        let url = format!("{}{path}", self.origin);
        let mut request = match body {
            Some(_) => Request::post(url).header(header::CONTENT_TYPE, "application/json"),
            None => Request::get(url),
        };
        if let Some(key) = &self.api_key {
            // As text, a header value must be ASCII.
            request = request.header(header::AUTHORIZATION, format!("Bearer {key}").into_bytes());
        }
        let request = request
            .header(header::HOST, "localhost")
            .body(body.map(Value::to_string).unwrap_or_default().into())?;
        let response = self.client.send_on_current_runtime(request).await;
        let response = response.map_err(|error| match error {
            Error::Exchange { .. } => anyhow!(error).context("call the engine"),
            Error::Connect(_, cause) => anyhow!(cause).context("connect to the engine"),
            _ => anyhow!(error).context("connect to the engine"),
        })?;

        let status = response.status();
        let engine_response = EngineResponse {
            body: response.into_body(),
            events: EventParser::default(),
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
        izar_http::read_body(self.body, MAX_ENGINE_RESPONSE_BYTES).await
    }

    pub async fn json(self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.bytes().await?).context("read the engine's reply")
    }

    /// The data of the next event, or `None` at the end.
    pub async fn next_event(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            if let Some(data) = self
                .events
                .next_data()
                .context("read the engine's answer")?
            {
                return Ok((data.trim() != "[DONE]").then(|| data.into_bytes()));
            }
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.context("the engine's answer broke off")?;
            self.events.push(&frame.into_data().unwrap_or_default());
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

#[cfg(test)]
mod tests {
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

    #[tokio::test]
    async fn a_key_need_not_be_ascii() {
        use std::io::{BufRead, BufReader, Write};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = EngineAddress::Tcp(listener.local_addr().unwrap());
        let client = EngineClient::new(address, Some("密钥".to_owned()));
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
