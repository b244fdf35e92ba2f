//! One persistent connection of the load generator. It sends one request after another and times
//! each answer. An interrupted stream is resumed from the next endpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use izar_http::ConnectionStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::key_pair::{self, HmacAccessKeyPair};
use super::parser::{PromptTokenCounts, ResponseParser};
use crate::http::ServerEndpoint;

/// Most bytes read at once: the size of a TLS record.
const READ_BUFFER_BYTES: usize = 16 << 10;

/// The wait before another attempt to resume an answer. The first attempt does not wait. An election takes less than a
/// second.
const RESUME_RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Why there was no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestFailure {
    Connect,
    /// The connection ended in the middle of an answer.
    Interrupted,
    Malformed,
    Timeout,
}

impl RequestFailure {
    pub fn name(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Interrupted => "cut",
            Self::Malformed => "malformed",
            Self::Timeout => "timeout",
        }
    }
}

/// Measurements of one answer. It is reused, so that measuring allocates no memory.
#[derive(Debug, Default)]
pub struct AnswerMeasurement {
    /// When each token arrived.
    pub tokens_at: Vec<Instant>,
    pub tokens: u32,
    pub prompt: PromptTokenCounts,
    pub status: u16,
    /// Empty if the server did not send one.
    pub request_id: String,
    /// The answer is complete and without an error.
    pub is_complete: bool,
    /// Index of the request, and a fingerprint of the text if it was streamed.
    pub request_index: usize,
    pub digest: u64,
    /// For each interruption: the time until the next token.
    pub resume_delays: Vec<Duration>,
    /// When the answer was interrupted, until it continues.
    pub interrupted_at: Option<Instant>,
}

/// The encoded requests for an endpoint. All connections take them round-robin.
pub struct PreEncodedRequests {
    all: Vec<Vec<u8>>,
    next: AtomicUsize,
}

impl PreEncodedRequests {
    /// Panics if `all` is empty.
    pub fn new(all: Vec<Vec<u8>>) -> Self {
        assert!(!all.is_empty(), "at least one request");
        Self {
            all,
            next: AtomicUsize::new(0),
        }
    }
    fn next_index(&self) -> usize {
        self.next.fetch_add(1, Relaxed) % self.all.len()
    }
}

/// An endpoint, and the requests for it.
pub struct LoadTestTarget {
    pub endpoint: ServerEndpoint,
    pub requests: PreEncodedRequests,
}

/// All endpoints with their requests, and the fingerprints of uninterrupted answers.
pub struct LoadTestTargets {
    endpoints: Vec<LoadTestTarget>,
    /// For each request: the fingerprint of an uninterrupted answer, or 0 if there is none yet.
    reference_digests: Vec<AtomicU64>,
    key_pair: Option<HmacAccessKeyPair>,
}

impl LoadTestTargets {
    /// Every endpoint gets the same requests, apart from its host name. Panics if there is no
    /// endpoint.
    pub fn new(endpoints: Vec<LoadTestTarget>) -> Self {
        let count = endpoints
            .first()
            .expect("at least one endpoint")
            .requests
            .all
            .len();
        Self {
            endpoints,
            reference_digests: (0..count).map(|_| AtomicU64::new(0)).collect(),
            key_pair: None,
        }
    }

    /// Signs every request with a key pair, if there is one.
    pub fn signed_by(self, key_pair: Option<HmacAccessKeyPair>) -> Self {
        Self { key_pair, ..self }
    }

    /// Stores the fingerprint of an uninterrupted answer. At temperature 0, all answers to a
    /// request are the same.
    pub fn record_reference(&self, measurement: &AnswerMeasurement) {
        if self.reference_digests[measurement.request_index].load(Relaxed) == 0 {
            self.reference_digests[measurement.request_index].store(measurement.digest, Relaxed);
        }
    }

    /// Whether a resumed answer equals an uninterrupted one, or `None` if there was none.
    pub fn is_exact(&self, request_index: usize, digest: u64) -> Option<bool> {
        let reference = self.reference_digests[request_index].load(Relaxed);
        (reference != 0).then_some(reference == digest)
    }
}

/// One persistent connection of the load generator.
pub struct LoadClient {
    targets: Arc<LoadTestTargets>,
    /// Index of the endpoint in use, until it fails.
    endpoint_index: usize,
    connection: Option<Box<dyn ConnectionStream>>,
    parser: ResponseParser,
    buffer: Box<[u8]>,
    /// How often the server closed the connection between two requests.
    pub reconnects: u64,
}

impl LoadClient {
    /// `endpoint_index` is the index of the first endpoint to use.
    pub fn new(targets: Arc<LoadTestTargets>, endpoint_index: usize) -> Self {
        let buffer = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        Self {
            targets,
            endpoint_index,
            connection: None,
            parser: ResponseParser::default(),
            buffer,
            reconnects: 0,
        }
    }

    /// Connects to the first endpoint that answers, beginning with its own.
    pub async fn connect(&mut self) -> anyhow::Result<()> {
        let endpoints = &self.targets.endpoints;
        let mut connected = endpoints[self.endpoint_index].endpoint.connect().await;
        for _ in 1..endpoints.len() {
            if connected.is_err() {
                self.endpoint_index = (self.endpoint_index + 1) % endpoints.len();
                connected = endpoints[self.endpoint_index].endpoint.connect().await;
            }
        }
        self.connection = Some(connected?);
        Ok(())
    }

    /// Sends the next request and reads its answer, from several endpoints if necessary. Cancelling
    /// this drops the connection.
    pub async fn send_next(
        &mut self,
        measurement: &mut AnswerMeasurement,
    ) -> Result<(), RequestFailure> {
        let targets = self.targets.clone();
        let requests = &targets.endpoints[self.endpoint_index].requests;
        measurement.request_index = requests.next_index();
        let first = self
            .send_request(&requests.all[measurement.request_index], measurement)
            .await;
        if !self.is_resumable(first) {
            return first;
        }
        self.resume(&targets, first, measurement).await
    }

    /// Sends a request and reads its answer from one endpoint.
    pub async fn send_request(
        &mut self,
        request: &[u8],
        measurement: &mut AnswerMeasurement,
    ) -> Result<(), RequestFailure> {
        // The server may have closed the connection meanwhile. Then the request is repeated once on
        // a new one.
        let was_connected = self.connection.is_some();
        self.reset(measurement);
        match self.attempt(request, measurement).await {
            Err(RequestFailure::Interrupted) if was_connected && self.parser.is_fresh() => {
                self.reconnects += 1;
                self.attempt(request, measurement).await
            }
            other => other,
        }
    }

    fn reset(&mut self, measurement: &mut AnswerMeasurement) {
        self.parser.reset();
        measurement.tokens_at.clear();
        measurement.resume_delays.clear();
        measurement.interrupted_at = None;
    }

    /// Whether an answer was interrupted, and can be resumed, or repeated if no token has arrived.
    fn is_resumable(&self, result: Result<(), RequestFailure>) -> bool {
        let can_retry = self.parser.last_id().is_some()
            || (self.targets.endpoints.len() > 1 && self.parser.tokens == 0);
        let is_interrupted = match result {
            Ok(()) => self.parser.is_server_stopping,
            Err(failure) => matches!(
                failure,
                RequestFailure::Interrupted | RequestFailure::Connect
            ),
        };
        is_interrupted && can_retry
    }

    /// Requests the rest of the answer from one endpoint after another. The caller sets the timeout.
    async fn resume(
        &mut self,
        targets: &LoadTestTargets,
        mut result: Result<(), RequestFailure>,
        measurement: &mut AnswerMeasurement,
    ) -> Result<(), RequestFailure> {
        let mut backoff = Duration::ZERO;
        // The next controller may not know the interrupted answer yet.
        while self.is_resumable(result) || result.is_ok() && self.parser.status == 503 {
            self.endpoint_index = (self.endpoint_index + 1) % targets.endpoints.len();
            self.connection = None;
            tokio::time::sleep(std::mem::replace(&mut backoff, RESUME_RETRY_BACKOFF)).await;
            let original =
                &targets.endpoints[self.endpoint_index].requests.all[measurement.request_index];
            result = match self
                .parser
                .last_id()
                .map(|id| with_last_event_id(original, id))
            {
                Some(request) => {
                    measurement.interrupted_at.get_or_insert_with(Instant::now);
                    self.parser.prepare_resume();
                    self.attempt(&request, measurement).await
                }
                None => {
                    self.reset(measurement);
                    self.reconnects += 1;
                    self.attempt(original, measurement).await
                }
            };
        }
        result
    }

    async fn attempt(
        &mut self,
        request: &[u8],
        measurement: &mut AnswerMeasurement,
    ) -> Result<(), RequestFailure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.targets.endpoints[self.endpoint_index]
                .endpoint
                .connect()
                .await
                .map_err(|_| RequestFailure::Connect)?,
        };
        let signed = self
            .targets
            .key_pair
            .as_ref()
            .map(|key_pair| key_pair.sign(request));
        connection
            .write_all(signed.as_deref().unwrap_or(request))
            .await
            .map_err(|_| RequestFailure::Interrupted)?;
        connection
            .flush()
            .await
            .map_err(|_| RequestFailure::Interrupted)?;
        loop {
            let length = connection
                .read(&mut self.buffer)
                .await
                .map_err(|_| RequestFailure::Interrupted)?;
            if length == 0 {
                return Err(RequestFailure::Interrupted);
            }
            let before = self.parser.tokens;
            let done = self
                .parser
                .push(&self.buffer[..length])
                .map_err(|_| RequestFailure::Malformed)?;
            let now = Instant::now();
            measurement
                .tokens_at
                .extend((before..self.parser.tokens).map(|_| now));
            if measurement.interrupted_at.is_some()
                && (self.parser.ended || self.parser.tokens > before)
            {
                measurement
                    .resume_delays
                    .extend(measurement.interrupted_at.take().map(|cut| now - cut));
            }
            if done {
                break;
            }
        }
        measurement.tokens = self.parser.tokens;
        measurement.status = self.parser.status;
        measurement.is_complete = self.parser.is_complete();
        measurement.prompt = self.parser.prompt;
        measurement.digest = self.parser.digest;
        measurement.request_id.clone_from(&self.parser.request_id);
        if !self.parser.closes_connection {
            self.connection = Some(connection);
        }
        Ok(())
    }
}

/// A chat request as bytes.
pub fn chat_request(endpoint: &ServerEndpoint, key: &str, body: &serde_json::Value) -> Vec<u8> {
    let stream = body["stream"] == true;
    let body = body.to_string();
    let ids = if stream {
        "x-izar-event-ids: true\r\n"
    } else {
        ""
    };
    let (route, bearer) = match HmacAccessKeyPair::parse(key) {
        Some(_) => (key_pair::SIGNED_CHAT_ROUTE, String::new()),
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
fn with_last_event_id(request: &[u8], id: &str) -> Vec<u8> {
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
    async fn server(
        answers: Vec<String>,
    ) -> (ServerEndpoint, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint =
            ServerEndpoint::new(&format!("http://{}", listener.local_addr().unwrap()), None)
                .unwrap();
        let serving = tokio::spawn(async move {
            let mut asked = Vec::new();
            for answer in answers {
                let mut stream = listener.accept().await.unwrap().0;
                let mut buffer = vec![0; 4096];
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

    fn target(endpoint: ServerEndpoint) -> LoadTestTarget {
        LoadTestTarget {
            endpoint,
            requests: request(),
        }
    }

    fn request() -> PreEncodedRequests {
        PreEncodedRequests::new(vec![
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
        let targets = Arc::new(LoadTestTargets::new(vec![
            target(dying),
            target(busy),
            target(other),
        ]));
        let mut client = LoadClient::new(targets.clone(), 0);
        let mut measurement = AnswerMeasurement::default();
        client.send_next(&mut measurement).await.unwrap();
        assert_eq!(
            (
                measurement.status,
                measurement.is_complete,
                measurement.tokens,
                measurement.tokens_at.len()
            ),
            (200, true, 6, 6)
        );
        assert_eq!(
            (
                measurement.resume_delays.len(),
                targets.is_exact(0, measurement.digest)
            ),
            (1, None)
        );
        assert_eq!(
            measurement.request_id, "first",
            "the request id stays the same"
        );
        let resumed = measurement.digest;
        client.send_next(&mut measurement).await.unwrap();
        assert!(
            measurement.resume_delays.is_empty() && measurement.request_id.is_empty(),
            "this one was not interrupted and has no id"
        );
        targets.record_reference(&measurement);
        assert_eq!(targets.is_exact(0, resumed), Some(true));
        client.send_next(&mut measurement).await.unwrap();
        assert_eq!(targets.is_exact(0, measurement.digest), Some(false));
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
        let gone = ServerEndpoint::new("http://127.0.0.1:1", None).unwrap();
        let (other, _) = server(vec![whole(&events(0..2))]).await;
        let targets = Arc::new(LoadTestTargets::new(vec![
            target(gone.clone()),
            target(other),
        ]));
        let mut client = LoadClient::new(targets, 0);
        let mut measurement = AnswerMeasurement::default();
        client.send_next(&mut measurement).await.unwrap();
        assert_eq!(
            (
                measurement.tokens,
                client.reconnects,
                measurement.resume_delays.len()
            ),
            (2, 1, 0)
        );
        let mut alone = LoadClient::new(Arc::new(LoadTestTargets::new(vec![target(gone)])), 0);
        assert_eq!(
            alone.send_next(&mut measurement).await,
            Err(RequestFailure::Connect)
        );
    }
}
