//! A client that reads a stream to its end, resuming it elsewhere if its controller dies, and
//! records what arrived when.
//!
//! It retries what the documentation tells clients to retry: a lost connection, a 503, and a server
//! that announces its stop. Everything else counts as an error of ours.

use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow};
use izar_tests::client::{Answer, Client};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

/// How long a client retries, and its pause between attempts.
const PATIENCE: Duration = Duration::from_secs(60);
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// The bytes of an event, without the request's id and the counts that [`usage`] leaves out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The choice that it belongs to; events about the whole answer have none.
    pub choice: Option<u64>,
    pub said: String,
}

/// A stream that was read to its end.
#[derive(Default)]
pub struct Recording {
    pub turn: String,
    pub events: Vec<Event>,
    pub at: Vec<Instant>,
    /// For each time it was resumed: the time from the first retry to the next event.
    pub resumed: Vec<Duration>,
    /// How often it was interrupted before the first event, so that the request was simply
    /// repeated.
    pub repeated: u64,
}

/// Why a stream was interrupted.
enum Cut {
    /// The client may retry.
    Lost(Error),
    Wrong(Error),
}

impl From<Error> for Cut {
    fn from(error: Error) -> Self {
        Self::Lost(error)
    }
}

/// Sends the request to the first controller and reads to the end. If that controller dies, resumes
/// with the others.
pub fn read_stream(clients: &[&Client], body: &Value) -> Result<Recording> {
    let mut reader = Reader {
        recording: Recording::default(),
        last_id: None,
        confirmed: 0,
        retried: None,
    };
    let mut broken = None;
    let mut tries = 0;
    loop {
        let error = match reader.read(clients[tries % clients.len()], body) {
            Ok(()) => return Ok(reader.recording),
            Err(Cut::Wrong(error)) => return Err(error),
            Err(Cut::Lost(error)) => error,
        };
        tries += 1;
        let since = *broken.get_or_insert_with(Instant::now);
        if clients.len() == 1 || since.elapsed() > PATIENCE {
            return Err(error);
        }
        std::thread::sleep(ASK_AGAIN);
        reader.retry();
    }
}

struct Reader {
    recording: Recording,
    last_id: Option<String>,
    /// Number of events up to the last one with an id. The server repeats those after it.
    confirmed: usize,
    /// When the current attempts to resume began; `None` once an event has arrived.
    retried: Option<Instant>,
}

impl Reader {
    fn retry(&mut self) {
        if self.last_id.is_some() {
            self.retried.get_or_insert_with(Instant::now);
        } else {
            // If no event with an id has arrived, the request is simply repeated.
            self.recording.repeated += 1;
        }
        self.recording.events.truncate(self.confirmed);
        self.recording.at.truncate(self.confirmed);
    }

    /// Reads until the stream ends or is interrupted.
    fn read(&mut self, client: &Client, body: &Value) -> Result<(), Cut> {
        let mut answer = match &self.last_id {
            None => client.stream(CHAT, body)?,
            Some(id) => client.stream_after(id, CHAT, body)?,
        };
        if answer.status != 200 {
            return Err(refused(answer)?);
        }
        self.recording.turn = answer.header("x-request-id").unwrap_or_default().to_owned();
        while let Some(data) = answer.event()? {
            if data == "[DONE]" {
                return Ok(());
            }
            let event: Value = serde_json::from_str(&data)
                .with_context(|| format!("event {data}"))
                .map_err(Cut::Wrong)?;
            match event["error"]["code"].as_str() {
                Some("stopping") => return Err(Cut::Lost(anyhow!("the server is stopping"))),
                Some(_) => return Err(Cut::Wrong(anyhow!("the stream broke: {event}"))),
                None => {}
            }
            self.take(&event, answer.last_id.clone());
        }
        Err(Cut::Lost(anyhow!("the stream ended without [DONE]")))
    }

    fn take(&mut self, event: &Value, last_id: Option<String>) {
        let now = Instant::now();
        if let Some(retried) = self.retried.take() {
            self.recording.resumed.push(now - retried);
        }
        let said = json!({ "choices": event["choices"], "usage": usage(event) }).to_string();
        self.recording.events.push(Event {
            choice: event["choices"][0]["index"].as_u64(),
            said,
        });
        self.recording.at.push(now);
        // A resumed answer begins without an id, so the client's last position stays valid.
        if last_id.is_some() && last_id != self.last_id {
            self.last_id = last_id;
            self.confirmed = self.recording.events.len();
        }
    }
}

/// An event's usage without the numbers of cached and drafted tokens, which depend on which worker
/// computed the answer, and under what load.
fn usage(event: &Value) -> Value {
    let mut usage = event["usage"].clone();
    if let Some(usage) = usage.as_object_mut() {
        usage.remove("prompt_tokens_details");
        usage.retain(|name, _| !name.starts_with("prompt_cache_"));
    }
    if let Some(Value::Object(details)) = usage.get_mut("completion_tokens_details") {
        details.retain(|name, _| !name.ends_with("_prediction_tokens"));
    }
    usage
}

/// Decides whether a client may retry after a refusal.
fn refused(answer: Answer) -> Result<Cut> {
    let status = answer.status;
    let error = anyhow!("status {status}: {}", answer.finish()?.text());
    Ok(if status == 503 {
        Cut::Lost(error)
    } else {
        Cut::Wrong(error)
    })
}
