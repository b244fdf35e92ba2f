//! A small HTTP/1.1 client over TLS 1.3 that exposes the complete response.
//!
//! It blocks, opens one connection for each request, and never retries, because stories test what
//! the first attempt gets.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::waiting::HANG_LIMIT;

/// The largest response body. No story comes near it.
const BODY_LIMIT: usize = 64 << 20;

/// An API's address and the caller's key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    key: Option<String>,
    /// Additional header lines for every request.
    more: String,
    /// The bearer token for `/metrics`.
    metrics_token: String,
}

/// The metrics token of clusters from `nodes`, whose configurations contain its SHA-256.
const METRICS_TOKEN: &str = "metrics-of-a-story";

/// A complete response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    /// Names are in lower case.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
    /// Parses the body; panics with the whole response if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error} in {} {}", self.status, self.text()))
    }
    /// Returns the message of an OpenAI error, `error.message`.
    pub fn error_message(&self) -> String {
        self.json()["error"]["message"]
            .as_str()
            .unwrap_or_else(|| panic!("no error.message: {}", self.text()))
            .into()
    }
    /// Returns the content of a chat completion with one choice.
    pub fn content(&self) -> String {
        let json = self.json();
        json["choices"][0]["message"]["content"]
            .as_str()
            .unwrap_or_else(|| panic!("no content: {json}"))
            .into()
    }
}

impl Client {
    /// `endpoint`: `https://127.0.0.1:8443` or `http://…`; its path is ignored. `ca`: the CA that
    /// signed the server's certificate.
    pub fn new(endpoint: &str, ca: &Path, key: Option<&str>) -> Result<Self> {
        let (scheme, rest) = endpoint
            .split_once("://")
            .with_context(|| format!("`{endpoint}` is not a URL"))?;
        let authority = rest
            .split('/')
            .next()
            .unwrap_or_default()
            .replace("localhost", "127.0.0.1");
        let address = authority
            .parse()
            .with_context(|| format!("`{authority}` is not an address"))?;
        let tls = match scheme {
            "https" => Some(tls_config(ca)?),
            "http" => None,
            other => bail!("unknown scheme `{other}`"),
        };
        Ok(Self {
            address,
            tls,
            key: key.map(str::to_owned),
            more: String::new(),
            metrics_token: METRICS_TOKEN.to_owned(),
        })
    }

    /// Returns a client with another API key.
    pub fn with_key(&self, key: Option<&str>) -> Self {
        Self {
            key: key.map(str::to_owned),
            ..self.clone()
        }
    }

    /// Returns a client with another metrics token.
    pub fn with_metrics_token(&self, token: &str) -> Self {
        Self {
            metrics_token: token.to_owned(),
            ..self.clone()
        }
    }

    /// Reads the metrics, as Prometheus does.
    pub fn metrics(&self) -> Result<String> {
        let page = self.with_key(Some(&self.metrics_token)).get("/metrics")?;
        ensure!(
            page.status == 200,
            "/metrics answers {}: {}",
            page.status,
            page.text()
        );
        Ok(page.text())
    }

    /// Returns a client that sends one more header.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        Self {
            more: format!("{}{name}: {value}\r\n", self.more),
            ..self.clone()
        }
    }

    /// Returns a client that connects to another address, for example that of a relay.
    pub fn through(&self, address: SocketAddr) -> Self {
        Self {
            address,
            ..self.clone()
        }
    }

    /// The API key that requests carry.
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn get(&self, path: &str) -> Result<Response> {
        self.begin("GET", path, b"")?.finish()
    }
    pub fn post(&self, path: &str, body: &Value) -> Result<Response> {
        self.post_bytes(path, body.to_string().as_bytes())
    }
    pub fn post_bytes(&self, path: &str, body: &[u8]) -> Result<Response> {
        self.begin("POST", path, body)?.finish()
    }
    /// Sends a request for server-sent events.
    pub fn stream(&self, path: &str, body: &Value) -> Result<Answer> {
        self.begin("POST", path, body.to_string().as_bytes())
    }
    /// Repeats a request whose stream was interrupted after an event.
    pub fn stream_after(&self, id: &str, path: &str, body: &Value) -> Result<Answer> {
        self.with_header("last-event-id", id).stream(path, body)
    }
    /// Resumes a stream that was interrupted after an event, using only the event's id.
    pub fn read_on(&self, id: &str) -> Result<Answer> {
        self.begin("GET", &format!("/v1/streams/{id}"), b"")
    }

    /// Sends a request and reads the head of the response.
    fn begin(&self, method: &str, path: &str, body: &[u8]) -> Result<Answer> {
        let authorization = self
            .key
            .as_ref()
            .map(|key| format!("authorization: Bearer {key}\r\n"))
            .unwrap_or_default();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\n{authorization}{}x-izar-event-ids: true\r\n\
             content-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            self.address,
            self.more,
            body.len()
        );
        let mut connection = self.connect()?;
        connection.write_all(head.as_bytes())?;
        // A server that refuses a request early may close the connection before it has read the
        // whole body. Its response can still be read.
        let sent = connection.write_all(body).and_then(|()| connection.flush());
        Answer::read_head(connection).map_err(|error| match sent {
            Ok(()) => error,
            Err(write) => error.context(format!("after the request broke off: {write}")),
        })
    }

    /// Opens a connection on which a story sends its own bytes.
    pub fn connect(&self) -> Result<Connection> {
        let tcp = TcpStream::connect_timeout(&self.address, HANG_LIMIT)
            .with_context(|| format!("connect to {}", self.address))?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(HANG_LIMIT))?;
        tcp.set_write_timeout(Some(HANG_LIMIT))?;
        let Some(config) = &self.tls else {
            return Ok(Connection::Plain(tcp));
        };
        let session = ClientConnection::new(
            config.clone(),
            ServerName::IpAddress(self.address.ip().into()),
        )?;
        Ok(Connection::Tls(Box::new(StreamOwned::new(session, tcp))))
    }
}

impl Client {
    /// The certificate that the server presents to a new client, as DER.
    pub fn server_certificate(&self) -> Result<Vec<u8>> {
        let Connection::Tls(mut stream) = self.connect()? else {
            bail!("{} speaks no TLS", self.address)
        };
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        let shown = stream
            .conn
            .peer_certificates()
            .and_then(|chain| chain.first());
        Ok(shown.context("the server shows no certificate")?.to_vec())
    }
}

/// TLS 1.3 that trusts exactly one CA.
fn tls_config(ca: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    let read = || format!("read {}", ca.display());
    for certificate in CertificateDer::pem_file_iter(ca).with_context(read)? {
        roots.add(certificate.with_context(read)?)?;
    }
    let config = ClientConfig::builder_with_provider(izar_common::tls::crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// A connection to the API.
pub enum Connection {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}
impl Write for Connection {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }
    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

/// How the end of a body is marked.
enum Framing {
    Length(usize),
    Chunked,
    /// The body ends when the connection is closed.
    Close,
}

/// A response whose head was read and whose body is still arriving.
pub struct Answer {
    pub status: u16,
    /// Names are in lower case.
    pub headers: BTreeMap<String, String>,
    reader: BufReader<Connection>,
    framing: Framing,
    /// Bytes of the body that do not belong to an event yet.
    pending: Vec<u8>,
    /// The id of the last event that has one.
    pub last_id: Option<String>,
}

impl Answer {
    /// Reads the head of a response from a connection.
    pub fn read_head(connection: Connection) -> Result<Self> {
        let mut reader = BufReader::new(connection);
        let first = read_line(&mut reader)?;
        let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.with_context(|| format!("`{first}` is not a status line"))?;
        let mut headers = BTreeMap::new();
        loop {
            let line = read_line(&mut reader)?;
            if line.is_empty() {
                break;
            }
            let (name, value) = line
                .split_once(':')
                .with_context(|| format!("`{line}` is not a header"))?;
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let framing = if headers
            .get("transfer-encoding")
            .is_some_and(|v| v == "chunked")
        {
            Framing::Chunked
        } else if let Some(length) = headers.get("content-length") {
            Framing::Length(length.parse().context("content-length")?)
        } else {
            Framing::Close
        };
        Ok(Self {
            status,
            headers,
            reader,
            framing,
            pending: Vec::new(),
            last_id: None,
        })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Reads the next piece of the body; `None` at its end. A connection that closes inside the
    /// body is an error.
    fn piece(&mut self) -> Result<Option<Vec<u8>>> {
        let mut piece;
        match &mut self.framing {
            Framing::Length(0) => return Ok(None),
            Framing::Length(left) => {
                piece = vec![0; (*left).min(1 << 16)];
                let n = self.reader.read(&mut piece)?;
                ensure!(n > 0, "the connection ended inside a body");
                *left -= n;
                piece.truncate(n);
            }
            Framing::Chunked => {
                let line = read_line(&mut self.reader)?;
                let size =
                    usize::from_str_radix(line.split(';').next().unwrap_or_default().trim(), 16)
                        .with_context(|| format!("`{line}` is not a chunk size"))?;
                ensure!(size <= BODY_LIMIT, "a chunk of {size} bytes");
                piece = vec![0; size];
                self.reader
                    .read_exact(&mut piece)
                    .context("the connection ended inside a chunk")?;
                ensure!(
                    read_line(&mut self.reader)?.is_empty(),
                    "a chunk without its end"
                );
                if size == 0 {
                    self.framing = Framing::Length(0);
                    return Ok(None);
                }
            }
            Framing::Close => {
                piece = vec![0; 1 << 16];
                let n = self.reader.read(&mut piece)?;
                if n == 0 {
                    self.framing = Framing::Length(0);
                    return Ok(None);
                }
                piece.truncate(n);
            }
        }
        Ok(Some(piece))
    }

    /// Reads the whole body.
    pub fn finish(mut self) -> Result<Response> {
        let mut body = std::mem::take(&mut self.pending);
        while let Some(piece) = self.piece()? {
            ensure!(
                body.len() + piece.len() <= BODY_LIMIT,
                "a body of more than {BODY_LIMIT} bytes"
            );
            body.extend_from_slice(&piece);
        }
        Ok(Response {
            status: self.status,
            headers: self.headers,
            body,
        })
    }

    /// Reads the data of the next server-sent event; `None` at the end of the stream. Comments are
    /// skipped.
    pub fn event(&mut self) -> Result<Option<String>> {
        loop {
            while let Some(end) = find(&self.pending, b"\n\n") {
                let block: Vec<u8> = self.pending.drain(..end + 2).collect();
                let text = String::from_utf8(block).context("an event is not UTF-8")?;
                if let Some(id) = text.lines().find_map(|line| line.strip_prefix("id:")) {
                    self.last_id = Some(id.trim().to_owned());
                }
                let lines = text
                    .lines()
                    .filter_map(|line| line.strip_prefix("data:").map(str::trim_start));
                let data: Vec<&str> = lines.collect();
                if !data.is_empty() {
                    return Ok(Some(data.join("\n")));
                }
            }
            match self.piece()? {
                Some(piece) => self.pending.extend_from_slice(&piece),
                None => {
                    ensure!(self.pending.is_empty(), "the stream ended inside an event");
                    return Ok(None);
                }
            }
        }
    }

    /// Reads a whole stream of a chat or completion.
    pub fn transcript(mut self) -> Result<Transcript> {
        if self.status != 200 {
            let response = self.finish()?;
            bail!("status {}: {}", response.status, response.text());
        }
        let request_id = self.header("x-request-id").unwrap_or_default().to_owned();
        let mut out = Transcript {
            request_id,
            ..Transcript::default()
        };
        loop {
            let Some(data) = self.event()? else {
                return Ok(out);
            };
            ensure!(!out.done, "an event after [DONE]: {data}");
            if data == "[DONE]" {
                out.done = true;
                continue;
            }
            let event: Value =
                serde_json::from_str(&data).with_context(|| format!("event {data}"))?;
            out.take(&event);
            out.events.push(event);
        }
    }
}

/// The combined events of a stream.
#[derive(Debug, Clone, Default)]
pub struct Transcript {
    pub request_id: String,
    pub text: String,
    pub finish: Option<String>,
    pub usage: Option<Value>,
    /// The `error` object, if an event contained one.
    pub error: Option<Value>,
    /// Whether `[DONE]` arrived.
    pub done: bool,
    pub events: Vec<Value>,
}

impl Transcript {
    fn take(&mut self, event: &Value) {
        let choice = &event["choices"][0];
        // Chat events carry `delta.content`, completion events `text`.
        if let Some(text) = choice["delta"]["content"]
            .as_str()
            .or(choice["text"].as_str())
        {
            self.text += text;
        }
        if let Some(finish) = choice["finish_reason"].as_str() {
            self.finish = Some(finish.to_owned());
        }
        if event["usage"].is_object() {
            self.usage = Some(event["usage"].clone());
        }
        if event["error"].is_object() {
            self.error = Some(event["error"].clone());
        }
    }
}

fn find(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    bytes
        .windows(needle.len())
        .position(|window| window == needle)
}

fn read_line(reader: &mut BufReader<Connection>) -> Result<String> {
    const LINE_LIMIT: u64 = 64 << 10;
    let mut line = Vec::new();
    reader
        .by_ref()
        .take(LINE_LIMIT)
        .read_until(b'\n', &mut line)?;
    ensure!(
        line.ends_with(b"\n"),
        "the connection ended inside an answer's head"
    );
    let text = String::from_utf8(line).context("a header is not text")?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
