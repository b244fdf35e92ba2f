//! `izar chat`: a conversation in the terminal. This program keeps the conversation and sends all
//! of it with each question. If a controller dies, the answer resumes from another one.

mod images;

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use http_body_util::BodyExt;
use hyper::Method;
use izar_client::http::Endpoint;
use izar_client::sse::Scanner;
use izar_config::system_ca;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::common::variable;
use crate::{Common, show};
use izar_dev::ready::Ready;
use izar_dev::running;

/// Largest answer that is not a stream, such as an error or the list of models.
const ANSWER_LIMIT: usize = 1 << 20;

/// How many times all endpoints are tried, and the pause between two rounds. An election takes less than a
/// second.
const TRIES: usize = 20;
const PAUSE: Duration = Duration::from_millis(500);

/// How to reach the API.
#[derive(Debug, Args)]
pub struct Access {
    /// URL of the API, or several separated by commas; if one fails, the next is used [default:
    /// --address, else $IZAR_ENDPOINT, else $IZAR_ADDRESS, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    endpoint: Option<String>,
    /// CA certificate for https [default: $IZAR_CA, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    ca: Option<PathBuf>,
    /// API key [default: $IZAR_KEY, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    key: Option<String>,
    /// File written by `izar dev --ready-file` [default: $IZAR_READY_FILE, else the file of the
    /// running `izar dev`]
    #[arg(long, global = true, help_heading = "Connection")]
    ready_file: Option<PathBuf>,
}

/// Where to send chats.
#[derive(Debug, Args)]
pub struct Target {
    #[command(flatten)]
    access: Access,
    /// Model to talk to [default: the first that is ready]
    #[arg(long)]
    model: Option<String>,
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// System message: instructions for the model
    #[arg(long)]
    system: Option<String>,
    /// Image for the first question: PNG, JPEG, WebP, GIF, BMP or TIFF; can be repeated
    #[arg(long = "image", value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Maximum number of tokens in an answer
    #[arg(long, default_value_t = 512)]
    max_tokens: u32,
    /// Sampling temperature: 0 always takes the likeliest token, 2 is the most random [default: set
    /// by the server]
    #[arg(long)]
    temperature: Option<f32>,
    /// Ask one question, print the answer and exit
    #[arg(long, value_name = "QUESTION")]
    once: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Message {
    role: &'static str,
    content: Value,
}

const HELP: &str = "\
/clear  start a new conversation
/exit   exit (also Ctrl-D)
/help   show this help
Anything else is sent to the model. To send a line that starts with a slash, begin it with a space.";

/// The meaning of an input line.
#[derive(Debug, PartialEq, Eq)]
enum Line<'a> {
    Empty,
    Exit,
    Clear,
    Help,
    /// It looks like a command, but there is none with this name.
    Unknown(&'a str),
    Question(&'a str),
}

impl<'a> Line<'a> {
    fn read(line: &'a str) -> Self {
        let word = line.split_whitespace().next().unwrap_or_default();
        // A question may begin with a path, as in `/etc/fstab: what is it for?`.
        let name = word
            .strip_prefix('/')
            .filter(|name| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-'));
        match (line.trim(), name) {
            ("", _) => Self::Empty,
            (question, _) if line.starts_with(char::is_whitespace) => Self::Question(question),
            ("/exit" | "/quit" | "/bye", _) => Self::Exit,
            ("/clear", _) => Self::Clear,
            ("/help" | "/?", _) => Self::Help,
            (_, Some(_)) => Self::Unknown(word),
            (question, None) => Self::Question(question),
        }
    }
}

/// A conversation with one model.
struct Chat {
    /// The first one is used until it fails, then the others.
    endpoints: Vec<Endpoint>,
    key: String,
    model: String,
    max_tokens: u32,
    temperature: Option<f32>,
    messages: Vec<Message>,
    /// The parts that go with the first question of the conversation.
    images: Vec<Value>,
    /// With `--json`: what the events have said about the current answer.
    details: Option<Value>,
}

pub async fn run(options: Options, common: &Common) -> anyhow::Result<()> {
    let images = options.images.iter().map(|path| images::part(path));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let has_images = !images.is_empty();
    let (endpoints, key, model) = options.target.resolve(common, has_images).await?;
    let messages = options
        .system
        .iter()
        .map(|s| Message {
            role: "system",
            content: s.as_str().into(),
        })
        .collect();
    let (max_tokens, temperature) = (options.max_tokens, options.temperature);
    let mut chat = Chat {
        endpoints,
        key,
        model,
        max_tokens,
        temperature,
        messages,
        images,
        details: common.json.then(|| json!({})),
    };
    match options.once {
        Some(question) => chat.ask(question).await,
        None => chat.converse().await,
    }
}

impl Target {
    /// Returns the endpoints, the key and the model.
    pub async fn resolve(
        &self,
        common: &Common,
        has_images: bool,
    ) -> anyhow::Result<(Vec<Endpoint>, String, String)> {
        let (endpoints, key) = self.access.resolve(common)?;
        let model = match &self.model {
            Some(model) => model.clone(),
            None => {
                futures_util::future::select_ok(
                    endpoints
                        .iter()
                        .map(|endpoint| Box::pin(first_model(endpoint, &key, has_images))),
                )
                .await?
                .0
            }
        };
        Ok((endpoints, key, model))
    }
}

/// After a failed `IZAR_KEY=$(…)`, the test of a new key would seem to pass.
fn warn_of_empty_key() {
    if std::env::var_os("IZAR_KEY").is_some_and(|key| key.is_empty()) {
        eprintln!("warning: IZAR_KEY is empty, so the key of izar dev is used");
    }
}

impl Access {
    /// Returns the endpoints and the key. Flags take precedence over environment variables, and
    /// these over the ready file.
    pub fn resolve(&self, common: &Common) -> anyhow::Result<(Vec<Endpoint>, String)> {
        let file = self
            .ready_file
            .clone()
            .or_else(|| variable("IZAR_READY_FILE").map(PathBuf::from));
        let named = self
            .endpoint
            .clone()
            .or_else(|| common.url().filter(|_| common.address.is_some()))
            .or_else(|| variable("IZAR_ENDPOINT"))
            // The key in a ready file belongs to that file's cluster.
            .or_else(|| common.url().filter(|_| file.is_none()));
        let ready = match file {
            Some(file) => Some(Ready::read(&file)?),
            None if named.is_some() => None,
            None => running::ready(),
        };
        let from_file = |part: fn(&Ready) -> String| ready.as_ref().map(part);
        let endpoint = named
            .or_else(|| from_file(|r| r.endpoints().join(",")))
            .context(
                "no endpoint: use --endpoint, IZAR_ENDPOINT or --ready-file, or start `izar dev`",
            )?;
        let key = self
            .key
            .clone()
            .or_else(|| common.key.clone())
            .or_else(|| variable("IZAR_KEY"))
            .or_else(|| from_file(|r| r.key.clone()).inspect(|_| warn_of_empty_key()))
            .context("no key: use --key, IZAR_KEY or --ready-file")?;
        let ca = self
            .ca
            .clone()
            .or_else(|| common.ca.clone())
            .or_else(|| variable("IZAR_CA").map(PathBuf::from))
            .or_else(|| ready.as_ref().map(|r| r.ca.clone()))
            .or_else(|| common.url().map(|_| system_ca()));
        let endpoints = endpoint
            .split(',')
            .map(|url| Endpoint::new(url.trim(), ca.as_deref()));
        Ok((endpoints.collect::<anyhow::Result<_>>()?, key))
    }
}

async fn first_model(endpoint: &Endpoint, key: &str, has_images: bool) -> anyhow::Result<String> {
    let response = endpoint
        .send(Method::GET, "/v1/models", Some(key), Vec::new())
        .await?;
    let status = response.status();
    let body = izar_http::read(response.into_body(), ANSWER_LIMIT)
        .await
        .map_err(|e| anyhow::anyhow!("read the list of models: {e}"))?;
    if !status.is_success() {
        bail!(error_text(status.as_u16(), &body));
    }
    let mut list: Value = serde_json::from_slice(&body).context("parse the list of models")?;
    if has_images {
        images::keep_readers(&mut list)?;
    }
    default_model(&list)
}

/// The first language model in `/v1/models` that is ready, or else the first.
pub fn default_model(list: &Value) -> anyhow::Result<String> {
    let mut models = list["data"].as_array().into_iter().flatten();
    let ready = models.find(|model| model["ready"] == true);
    let first = ready.unwrap_or(&list["data"][0])["id"]
        .as_str()
        .context("no model is deployed yet")?;
    Ok(first.to_owned())
}

impl Chat {
    async fn converse(&mut self) -> anyhow::Result<()> {
        let terminal = std::io::stdin().is_terminal();
        if terminal {
            eprintln!(
                "Chatting with {}. /help lists commands, /exit exits.",
                self.model
            );
        }
        let mut lines = BufReader::new(tokio::io::stdin()).lines();
        loop {
            if terminal {
                eprint!("> ");
            }
            let line = tokio::select! {
                line = lines.next_line() => line.context("read your question")?,
                _ = tokio::signal::ctrl_c() => None,
            };
            let Some(line) = line else { return Ok(()) };
            match Line::read(&line) {
                Line::Empty => {}
                Line::Exit => return Ok(()),
                Line::Clear => self.messages.retain(|m| m.role == "system"),
                Line::Help => eprintln!("{HELP}"),
                Line::Unknown(command) => eprintln!("izar: unknown command {command}\n{HELP}"),
                Line::Question(question) => {
                    if let Err(error) = self.ask(question.to_owned()).await {
                        show::error(&error);
                    }
                }
            }
        }
    }

    /// Asks a question and prints the answer as it arrives. Both become part of the conversation,
    /// unless the answer failed.
    async fn ask(&mut self, question: String) -> anyhow::Result<()> {
        let is_first = self.messages.iter().all(|message| message.role == "system");
        let images = if is_first { &self.images[..] } else { &[] };
        self.messages.push(Message {
            role: "user",
            content: images::content(images, question),
        });
        let mut answer = String::new();
        let result = tokio::select! {
            result = self.stream(&mut answer) => result,
            // Dropping the connection cancels the computation.
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
        match self.details.as_mut().map(Value::take) {
            Some(mut details) if result.is_ok() => {
                details["content"] = answer.as_str().into();
                show::json_line(&details)?;
            }
            None if !answer.is_empty() => println!(),
            _ => {}
        }
        if answer.is_empty() || result.is_err() {
            self.messages.pop();
        } else {
            self.messages.push(Message {
                role: "assistant",
                content: answer.into(),
            });
        }
        result
    }

    /// Streams the answer, and resumes from another controller if one dies.
    async fn stream(&mut self, answer: &mut String) -> anyhow::Result<()> {
        let mut body = json!({
            "model": self.model,
            "messages": self.messages,
            "max_tokens": self.max_tokens,
            "stream": true,
        });
        if let Some(temperature) = self.temperature {
            body["temperature"] = json!(temperature);
        }
        if self.details.is_some() {
            body["stream_options"] = json!({"include_usage": true});
        }
        let body = serde_json::to_vec(&body)?;
        let (mut heard, mut tries) = (Scanner::with_ids(), 0);
        loop {
            let cut = match self.read(&body, &mut heard, answer).await {
                Ok(End::Done) => return Ok(()),
                Ok(End::Error(text)) => bail!(text),
                Ok(End::Cut) => anyhow::anyhow!("the answer was cut off"),
                Err(error) => error,
            };
            tries += 1;
            self.endpoints.rotate_left(1);
            if tries % self.endpoints.len() == 0 {
                // Before the first event, there is nothing to resume. The user can repeat the question.
                if heard.last_id().is_none() || tries == TRIES * self.endpoints.len() {
                    return Err(cut);
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Reads an answer, or the rest of one, until the stream ends.
    async fn read(
        &mut self,
        body: &[u8],
        heard: &mut Scanner,
        answer: &mut String,
    ) -> anyhow::Result<End> {
        let (path, key) = ("/v1/chat/completions", Some(self.key.as_str()));
        let response = self.endpoints[0]
            .send_after(heard.last_id(), Method::POST, path, key, body.to_vec())
            .await?;
        let status = response.status();
        if !status.is_success() {
            let body = izar_http::read(response.into_body(), ANSWER_LIMIT)
                .await
                .map_err(|e| anyhow::anyhow!("read the error: {e}"))?;
            let text = error_text(status.as_u16(), &body);
            return if status.is_server_error() {
                Err(anyhow::anyhow!(text))
            } else {
                Ok(End::Error(text))
            };
        }
        heard.clear();
        let (mut frames, mut end) = (response.into_body(), End::Cut);
        while let Some(frame) = frames.frame().await {
            let Ok(data) = frame.context("read the answer")?.into_data() else {
                continue;
            };
            let from = answer.len();
            heard.push(&data, |event| {
                end.see(event, answer);
                if let Some(details) = &mut self.details {
                    note_details(event, details);
                }
            })?;
            if self.details.is_none() {
                print!("{}", crate::printable::text(&answer[from..]));
                std::io::stdout().flush().context("write to the terminal")?;
            }
        }
        Ok(end)
    }
}

fn note_details(event: &[u8], details: &mut Value) {
    let mut event: Value = serde_json::from_slice(event).unwrap_or_default();
    for (name, pointer) in [
        ("id", "/id"),
        ("model", "/model"),
        ("finish_reason", "/choices/0/finish_reason"),
        ("usage", "/usage"),
    ] {
        if let Some(value) = event.pointer_mut(pointer).filter(|value| !value.is_null()) {
            details[name] = value.take();
        }
    }
}

/// How a stream has ended so far.
enum End {
    Cut,
    Done,
    Error(String),
}

impl End {
    fn see(&mut self, event: &[u8], answer: &mut String) {
        #[derive(Deserialize)]
        struct Chunk {
            #[serde(default)]
            choices: Vec<Choice>,
            error: Option<Value>,
        }
        #[derive(Deserialize)]
        struct Choice {
            delta: Delta,
        }
        #[derive(Deserialize)]
        struct Delta {
            content: Option<String>,
        }
        if event == b"[DONE]" {
            if matches!(self, End::Cut) {
                *self = End::Done;
            }
            return;
        }
        match serde_json::from_slice::<Chunk>(event) {
            // The controller is stopping; another one continues the answer.
            Ok(Chunk {
                error: Some(error), ..
            }) if error["code"] == "stopping" => {}
            Ok(Chunk {
                error: Some(error), ..
            }) => {
                *self = End::Error(
                    error["message"]
                        .as_str()
                        .unwrap_or("the answer failed")
                        .to_owned(),
                );
            }
            Ok(chunk) => answer.extend(chunk.choices.into_iter().filter_map(|c| c.delta.content)),
            Err(_) => {
                *self = End::Error("the server sent an event that is not valid JSON".to_owned())
            }
        }
    }
}

pub fn error_text(status: u16, body: &[u8]) -> String {
    let value: Value = serde_json::from_slice(body).unwrap_or_default();
    match value["error"]["message"].as_str() {
        Some(message) => format!("{message} ({status})"),
        None => format!("the server answered with status {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(events: &[&str]) -> (String, End) {
        let (mut answer, mut end) = (String::new(), End::Cut);
        for event in events {
            end.see(event.as_bytes(), &mut answer);
        }
        (answer, end)
    }

    #[test]
    fn commands_are_never_sent_to_the_model() {
        for (line, meaning) in [
            ("/help", Line::Help),
            ("/exit \r", Line::Exit),
            ("/clear", Line::Clear),
            ("  ", Line::Empty),
            ("/model gpt-4", Line::Unknown("/model")),
            ("/", Line::Unknown("/")),
            (
                "/etc/fstab: what is it for?",
                Line::Question("/etc/fstab: what is it for?"),
            ),
            (" /help", Line::Question("/help")),
            ("Why? ", Line::Question("Why?")),
        ] {
            assert_eq!(Line::read(line), meaning, "{line}");
        }
        assert!(
            ["/clear", "/exit", "/help"]
                .iter()
                .all(|command| HELP.contains(command))
        );
    }

    #[test]
    fn an_answer_is_put_together_from_its_deltas() {
        let (answer, end) = read(&[
            r#"{"choices":[{"delta":{"role":"assistant","content":""}}]}"#,
            r#"{"choices":[{"delta":{"content":"Par"}}]}"#,
            r#"{"choices":[{"delta":{"content":"is"}}]}"#,
            r#"{"choices":[],"usage":{"prompt_tokens":1}}"#,
            "[DONE]",
        ]);
        assert_eq!(answer, "Paris");
        assert!(matches!(end, End::Done));
    }

    #[test]
    fn an_error_in_the_stream_is_reported() {
        let (_, end) = read(&[r#"{"error":{"message":"the worker died"}}"#, "[DONE]"]);
        assert!(matches!(end, End::Error(text) if text == "the worker died"));
        assert!(matches!(read(&["{"]).1, End::Error(_)));
        assert!(matches!(read(&[]).1, End::Cut));
    }
}
