//! A conversation with one model. If a controller dies or cannot record an answer, the answer resumes from another.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use izar_http::events::EventParser;
use serde_json::{Value, json};

use super::answer::{ChatAnswer, ChatStreamEnd};
use super::images;
use super::printer::AnswerPrinter;
use super::target::{ChatTarget, MAX_UNSTREAMED_API_RESPONSE_BYTES, format_api_error};
use crate::show;

/// How many times all endpoints are tried, and the backoff between two rounds. An election takes less than a second.
const MAX_CHAT_RESUME_ROUNDS: usize = 20;
const CHAT_RESUME_BACKOFF: Duration = Duration::from_millis(500);

/// The largest event, far larger than any of a chat.
const MAX_CHAT_EVENT_BYTES: usize = 1 << 20;

const WRITE_CONTEXT: &str = "write the answer to standard output";

pub struct ChatSettings {
    pub system: Option<String>,
    /// The image parts that are sent with the first question of the conversation.
    pub images: Vec<Value>,
    pub max_tokens: Option<u32>,
    pub temperature: Option<f32>,
    /// Each answer is printed as one line of JSON.
    pub json: bool,
}

pub struct ChatSession {
    /// Its first endpoint is used until it fails, then the others.
    target: ChatTarget,
    settings: ChatSettings,
    /// The earlier questions and their answers, without thinking.
    messages: Vec<Value>,
}

impl ChatSession {
    pub fn new(target: ChatTarget, settings: ChatSettings) -> Self {
        Self {
            target,
            settings,
            messages: Vec::new(),
        }
    }

    pub fn clear(&mut self) {
        self.messages.clear();
    }

    /// Asks a question, and prints the answer until it ends or the user presses Ctrl-C. Both become part of the
    /// conversation, unless the answer failed or has no text. An answer that is incomplete is an error, unless the
    /// user's own limit has cut it.
    pub async fn ask(&mut self, question: String) -> anyhow::Result<()> {
        let images: &[Value] = if self.messages.is_empty() {
            &self.settings.images
        } else {
            &[]
        };
        let question =
            json!({"role": "user", "content": images::message_content(images, question)});
        let body = serde_json::to_vec(&self.request_body(&question))?;

        let mut answer = ChatAnswer::default();
        let mut printer = AnswerPrinter::new(!self.settings.json);
        let outcome = tokio::select! {
            // Polled first, so that its handler is there before the request leaves.
            biased;
            // Dropping the connection cancels the computation.
            _ = tokio::signal::ctrl_c() => None,
            result = self.stream_answer(&body, &mut answer, &mut printer) => Some(result),
        };
        printer.finish(&answer).context(WRITE_CONTEXT)?;
        let is_stopped = outcome.transpose()?.is_none();

        if self.settings.json {
            show::print_json_line(&answer.to_json())?;
        }
        if !answer.content.is_empty() {
            let reply = json!({"role": "assistant", "content": answer.content});
            self.messages.extend([question, reply]);
        }
        ensure!(!is_stopped, "the answer was stopped");
        if let Some(shortfall) = answer.shortfall(self.settings.max_tokens) {
            ensure!(answer.has_reached(self.settings.max_tokens), shortfall);
            eprintln!("warning: {shortfall}");
        }
        Ok(())
    }

    fn request_body(&self, question: &Value) -> Value {
        let system = self.settings.system.as_ref();
        let system = system.map(|text| json!({"role": "system", "content": text}));
        let messages: Vec<&Value> = system
            .iter()
            .chain(&self.messages)
            .chain([question])
            .collect();
        let mut body = json!({
            "model": self.target.model,
            "messages": messages,
            "stream": true,
            "stream_options": {"include_usage": true},
        });
        if let Some(max_tokens) = self.settings.max_tokens {
            body["max_tokens"] = json!(max_tokens);
        }
        if let Some(temperature) = self.settings.temperature {
            body["temperature"] = json!(temperature);
        }
        body
    }

    /// Streams the answer, and resumes from another controller if one fails.
    async fn stream_answer(
        &mut self,
        body: &[u8],
        answer: &mut ChatAnswer,
        printer: &mut AnswerPrinter,
    ) -> anyhow::Result<()> {
        let mut events = EventParser::default();
        let mut tries = 0;
        loop {
            let interruption = match self.read_stream(body, &mut events, answer, printer).await {
                Ok(ChatStreamEnd::Done) => return Ok(()),
                Ok(ChatStreamEnd::Error(text)) => bail!(text),
                Ok(ChatStreamEnd::Resumable(text)) => anyhow!(text),
                Ok(ChatStreamEnd::Interrupted) => anyhow!("the answer was cut off"),
                Err(error) => error,
            };
            tries += 1;
            let endpoints = &mut self.target.endpoints;
            endpoints.rotate_left(1);
            if tries % endpoints.len() == 0 {
                // Before the first event, there is nothing to resume. The user can repeat the question.
                if events.last_id().is_none() || tries == MAX_CHAT_RESUME_ROUNDS * endpoints.len() {
                    return Err(interruption);
                }
                tokio::time::sleep(CHAT_RESUME_BACKOFF).await;
            }
        }
    }

    /// Reads an answer, or the rest of one, until the stream ends. After an `Err`, the answer can be resumed.
    async fn read_stream(
        &self,
        body: &[u8],
        events: &mut EventParser<MAX_CHAT_EVENT_BYTES>,
        answer: &mut ChatAnswer,
        printer: &mut AnswerPrinter,
    ) -> anyhow::Result<ChatStreamEnd> {
        let path = "/v1/chat/completions";
        let key = Some(self.target.key.as_str());
        let response = self.target.endpoints[0]
            .send_resuming(events.last_id(), Method::POST, path, key, body.to_vec())
            .await?;
        let status = response.status();
        if !status.is_success() {
            let body =
                izar_http::read_body(response.into_body(), MAX_UNSTREAMED_API_RESPONSE_BYTES)
                    .await
                    .map_err(|e| anyhow!("read the error: {e}"))?;
            let mut text = format_api_error(status.as_u16(), &body);
            if status == StatusCode::NOT_FOUND {
                text += &self.target.owner_hint().await;
            }
            return if status.is_server_error() {
                Err(anyhow!(text))
            } else {
                Ok(ChatStreamEnd::Error(text))
            };
        }

        events.reconnect();
        let mut frames = response.into_body();
        let mut end = ChatStreamEnd::Interrupted;
        while let Some(frame) = frames.frame().await {
            let Ok(data) = frame.context("read the answer")?.into_data() else {
                continue;
            };
            events.push(&data);
            while let Some(event) = events.next_data()? {
                answer.handle_event(event.as_bytes(), &mut end);
            }
            // An answer that nobody reads must not run until the context is full.
            if let Err(error) = printer.update(answer) {
                return Ok(ChatStreamEnd::Error(format!("{WRITE_CONTEXT}: {error}")));
            }
        }
        Ok(end)
    }
}
