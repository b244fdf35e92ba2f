//! One persistent connection of the load generator. It sends one request after another and times
//! each answer. An interrupted stream is resumed from the next endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use izar_http::Io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::pair::{self, Pair};
use super::parser::{Parser, PromptTokens};
use crate::http::Endpoint;

/// Most bytes read at once: the size of a TLS record.
const READ_BYTES: usize = 16 << 10;

/// Pause before an answer is resumed again. The first attempt has no pause. An election takes less
/// than a second.
const AGAIN: Duration = Duration::from_millis(100);

/// Why there was no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    Connect,
    /// The connection ended in the middle of an answer.
    Cut,
    Malformed,
    Timeout,
}

impl Failure {
    pub fn name(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Cut => "cut",
            Self::Malformed => "malformed",
            Self::Timeout => "timeout",
        }
    }
}

/// Measurements of one answer. It is reused, so that measuring allocates no memory.
#[derive(Debug, Default)]
pub struct Sample {
    /// When each token arrived.
    pub tokens_at: Vec<Instant>,
    pub tokens: u32,
    pub prompt: PromptTokens,
    pub status: u16,
    /// Empty if the server did not send one.
    pub request_id: String,
    /// The answer is complete and without an error.
    pub whole: bool,
    /// Index of the request, and a fingerprint of the text if it was streamed.
    pub request: usize,
    pub digest: u64,
    /// For each interruption: the time until the next token.
    pub pauses: Vec<Duration>,
    /// When the answer was interrupted, until it continues.
    pub cut: Option<Instant>,
}

/// The requests for an endpoint. All connections take them in turn.
pub struct Requests {
    all: Vec<Vec<u8>>,
    next: AtomicUsize,
}

impl Requests {
    /// Panics if `all` is empty.
    pub fn new(all: Vec<Vec<u8>>) -> Self {
        assert!(!all.is_empty(), "at least one request");
        Self {
            all,
            next: AtomicUsize::new(0),
        }
    }
    fn next(&self) -> usize {
        self.next.fetch_add(1, Relaxed) % self.all.len()
    }
}

/// All endpoints with their requests, and the fingerprints of uninterrupted answers.
pub struct Targets {
    endpoints: Vec<(Endpoint, Requests)>,
    /// For each request: the fingerprint of an uninterrupted answer, or 0 if there is none yet.
    heard: Vec<AtomicU64>,
    pair: Option<Pair>,
}

impl Targets {
    /// Every endpoint gets the same requests, apart from its host name. Panics if there is no
    /// endpoint.
    pub fn new(endpoints: Vec<(Endpoint, Requests)>) -> Self {
        let count = endpoints
            .first()
            .expect("at least one endpoint")
            .1
            .all
            .len();
        Self {
            endpoints,
            heard: (0..count).map(|_| AtomicU64::new(0)).collect(),
            pair: None,
        }
    }

    /// Signs every request with a key pair, if there is one.
    pub fn signed_by(self, pair: Option<Pair>) -> Self {
        Self { pair, ..self }
    }

    /// Stores the fingerprint of an uninterrupted answer. At temperature 0, all answers to a
    /// request are the same.
    pub fn hear(&self, sample: &Sample) {
        if self.heard[sample.request].load(Relaxed) == 0 {
            self.heard[sample.request].store(sample.digest, Relaxed);
        }
    }

    /// Whether a resumed answer equals an uninterrupted one, or `None` if there was none.
    pub fn is_exact(&self, request: usize, digest: u64) -> Option<bool> {
        let heard = self.heard[request].load(Relaxed);
        (heard != 0).then_some(heard == digest)
    }
}

pub struct Client {
    targets: Arc<Targets>,
    /// Index of the endpoint in use, until it fails.
    at: usize,
    connection: Option<Box<dyn Io>>,
    parser: Parser,
    buffer: Box<[u8]>,
    /// How often the server closed the connection between two requests.
    pub reconnects: u64,
}

impl Client {
    /// `at` is the index of the first endpoint to use.
    pub fn new(targets: Arc<Targets>, at: usize) -> Self {
        let buffer = vec![0; READ_BYTES].into_boxed_slice();
        Self {
            targets,
            at,
            connection: None,
            parser: Parser::default(),
            buffer,
            reconnects: 0,
        }
    }

    /// Connects to the first endpoint that answers, beginning with its own.
    pub async fn connect(&mut self) -> anyhow::Result<()> {
        let endpoints = &self.targets.endpoints;
        let mut connected = endpoints[self.at].0.connect().await;
        for _ in 1..endpoints.len() {
            if connected.is_err() {
                self.at = (self.at + 1) % endpoints.len();
                connected = endpoints[self.at].0.connect().await;
            }
        }
        self.connection = Some(connected?);
        Ok(())
    }

    /// Sends the next request and reads its answer, from several endpoints if necessary. Cancelling
    /// this drops the connection.
    pub async fn exchange(&mut self, sample: &mut Sample) -> Result<(), Failure> {
        let targets = self.targets.clone();
        let requests = &targets.endpoints[self.at].1;
        sample.request = requests.next();
        let first = self.ask(&requests.all[sample.request], sample).await;
        if !self.is_cut(first) {
            return first;
        }
        self.go_on(&targets, first, sample).await
    }

    /// Sends a request and reads its answer from one endpoint.
    pub async fn ask(&mut self, request: &[u8], sample: &mut Sample) -> Result<(), Failure> {
        // The server may have closed the connection meanwhile. Then the request is repeated once on
        // a new one.
        let kept = self.connection.is_some();
        self.begin(sample);
        match self.attempt(request, sample).await {
            Err(Failure::Cut) if kept && self.parser.is_fresh() => {
                self.reconnects += 1;
                self.attempt(request, sample).await
            }
            other => other,
        }
    }

    fn begin(&mut self, sample: &mut Sample) {
        self.parser.reset();
        sample.tokens_at.clear();
        sample.pauses.clear();
        sample.cut = None;
    }

    /// Whether an answer was interrupted, and can be resumed, or repeated if no token has arrived.
    fn is_cut(&self, result: Result<(), Failure>) -> bool {
        let can = self.parser.last_id().is_some()
            || (self.targets.endpoints.len() > 1 && self.parser.tokens == 0);
        let lost = match result {
            Ok(()) => self.parser.stopping,
            Err(failure) => matches!(failure, Failure::Cut | Failure::Connect),
        };
        lost && can
    }

    /// Asks one endpoint after another for the rest. The caller sets the timeout.
    async fn go_on(
        &mut self,
        targets: &Targets,
        mut result: Result<(), Failure>,
        sample: &mut Sample,
    ) -> Result<(), Failure> {
        let mut pause = Duration::ZERO;
        // The next controller may not know the interrupted answer yet.
        while self.is_cut(result) || result.is_ok() && self.parser.status == 503 {
            self.at = (self.at + 1) % targets.endpoints.len();
            self.connection = None;
            tokio::time::sleep(std::mem::replace(&mut pause, AGAIN)).await;
            let plain = &targets.endpoints[self.at].1.all[sample.request];
            result = match self.parser.last_id().map(|id| after(plain, id)) {
                Some(request) => {
                    sample.cut.get_or_insert_with(Instant::now);
                    self.parser.go_on();
                    self.attempt(&request, sample).await
                }
                None => {
                    self.begin(sample);
                    self.reconnects += 1;
                    self.attempt(plain, sample).await
                }
            };
        }
        result
    }

    async fn attempt(&mut self, request: &[u8], sample: &mut Sample) -> Result<(), Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.targets.endpoints[self.at]
                .0
                .connect()
                .await
                .map_err(|_| Failure::Connect)?,
        };
        let signed = self.targets.pair.as_ref().map(|pair| pair.sign(request));
        connection
            .write_all(signed.as_deref().unwrap_or(request))
            .await
            .map_err(|_| Failure::Cut)?;
        connection.flush().await.map_err(|_| Failure::Cut)?;
        loop {
            let length = connection
                .read(&mut self.buffer)
                .await
                .map_err(|_| Failure::Cut)?;
            if length == 0 {
                return Err(Failure::Cut);
            }
            let before = self.parser.tokens;
            let done = self
                .parser
                .push(&self.buffer[..length])
                .map_err(|_| Failure::Malformed)?;
            let now = Instant::now();
            sample
                .tokens_at
                .extend((before..self.parser.tokens).map(|_| now));
            if sample.cut.is_some() && (self.parser.ended || self.parser.tokens > before) {
                sample.pauses.extend(sample.cut.take().map(|cut| now - cut));
            }
            if done {
                break;
            }
        }
        (sample.tokens, sample.status, sample.whole) = (
            self.parser.tokens,
            self.parser.status,
            self.parser.is_whole(),
        );
        sample.prompt = self.parser.prompt;
        sample.digest = self.parser.digest;
        sample.request_id.clone_from(&self.parser.request_id);
        if !self.parser.closes {
            self.connection = Some(connection);
        }
        Ok(())
    }
}

/// A chat request as bytes.
pub fn chat_request(endpoint: &Endpoint, key: &str, body: &serde_json::Value) -> Vec<u8> {
    let (stream, body) = (body["stream"] == true, body.to_string());
    let ids = if stream {
        "x-izar-event-ids: true\r\n"
    } else {
        ""
    };
    let (route, bearer) = match Pair::read(key) {
        Some(_) => (pair::ROUTE, String::new()),
        None => (
            "/v1/chat/completions",
            format!("authorization: Bearer {key}\r\n"),
        ),
    };
    let head = format!(
        "POST {route} HTTP/1.1\r\nhost: {}\r\n{bearer}{ids}\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n",
        endpoint.authority(),
        body.len()
    );
    (head + &body).into_bytes()
}

/// The same request with a `last-event-id` header, to resume after that event.
fn after(request: &[u8], id: &str) -> Vec<u8> {
    let line = request
        .windows(2)
        .position(|end| end == b"\r\n")
        .map_or(request.len(), |at| at + 2);
    let header = format!("last-event-id: {id}\r\n");
    [&request[..line], header.as_bytes(), &request[line..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    const HEAD: &str =
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n";
    const FIRST: &str = "x-request-id: first\r\n";

    fn events(places: std::ops::Range<usize>) -> String {
        let event = |i| {
            format!(
                "id: s-{i}\ndata: {{\"choices\":[{{\"delta\":{{\"content\":\" word{i}\"}}}}]}}\n\n"
            )
        };
        places.map(event).collect()
    }

    /// Answers one connection after another with these bytes, and returns the requests.
    async fn server(answers: Vec<String>) -> (Endpoint, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint =
            Endpoint::new(&format!("http://{}", listener.local_addr().unwrap()), None).unwrap();
        let serving = tokio::spawn(async move {
            let mut asked = Vec::new();
            for answer in answers {
                let (mut stream, mut buffer) = (listener.accept().await.unwrap().0, vec![0; 4096]);
                let length = stream.read(&mut buffer).await.unwrap();
                asked.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            asked
        });
        (endpoint, serving)
    }

    fn whole(body: &str) -> String {
        format!(
            "{HEAD}content-length: {}\r\n\r\n{body}data: [DONE]\n\n",
            body.len() + 14
        )
    }

    fn request() -> Requests {
        Requests::new(vec![
            b"POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n".to_vec(),
        ])
    }

    #[tokio::test]
    async fn an_interrupted_stream_resumes_from_the_next_endpoint() {
        let broken = format!(
            "{HEAD}{FIRST}content-length: 9999\r\n\r\n{}id: s-4\nda",
            events(0..4)
        );
        let (dying, asked_first) = server(vec![broken]).await;
        let (busy, asked_then) = server(vec![
            "HTTP/1.1 503 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".into(),
        ])
        .await;
        let (other, asked_last) = server(vec![
            whole(&events(4..6)),
            whole(&events(0..6)),
            whole(&events(0..7)),
        ])
        .await;
        let targets = Arc::new(Targets::new(vec![
            (dying, request()),
            (busy, request()),
            (other, request()),
        ]));
        let (mut client, mut sample) = (Client::new(targets.clone(), 0), Sample::default());
        client.exchange(&mut sample).await.unwrap();
        assert_eq!(
            (
                sample.status,
                sample.whole,
                sample.tokens,
                sample.tokens_at.len()
            ),
            (200, true, 6, 6)
        );
        assert_eq!(
            (sample.pauses.len(), targets.is_exact(0, sample.digest)),
            (1, None)
        );
        assert_eq!(sample.request_id, "first", "the request id stays the same");
        let resumed = sample.digest;
        client.exchange(&mut sample).await.unwrap();
        assert!(
            sample.pauses.is_empty() && sample.request_id.is_empty(),
            "this one was not interrupted and has no id"
        );
        targets.hear(&sample);
        assert_eq!(targets.is_exact(0, resumed), Some(true));
        client.exchange(&mut sample).await.unwrap();
        assert_eq!(targets.is_exact(0, sample.digest), Some(false));
        assert!(!asked_first.await.unwrap()[0].contains("last-event-id"));
        let line = "POST / HTTP/1.1\r\nlast-event-id: s-3\r\nhost: h\r\n";
        assert!(
            asked_then.await.unwrap()[0].starts_with(line),
            "an incomplete event does not count"
        );
        let asked = asked_last.await.unwrap();
        assert!(asked[0].starts_with(line) && !asked[1].contains("last-event-id"));
    }

    #[tokio::test]
    async fn a_request_without_an_answer_is_repeated_on_another_endpoint() {
        let gone = Endpoint::new("http://127.0.0.1:1", None).unwrap();
        let (other, _) = server(vec![whole(&events(0..2))]).await;
        let targets = Arc::new(Targets::new(vec![
            (gone.clone(), request()),
            (other, request()),
        ]));
        let (mut client, mut sample) = (Client::new(targets, 0), Sample::default());
        client.exchange(&mut sample).await.unwrap();
        assert_eq!(
            (sample.tokens, client.reconnects, sample.pauses.len()),
            (2, 1, 0)
        );
        let mut alone = Client::new(Arc::new(Targets::new(vec![(gone, request())])), 0);
        assert_eq!(alone.exchange(&mut sample).await, Err(Failure::Connect));
    }
}
