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
use izar_client::http::ServerEndpoint;
use izar_client::sse::SseScanner;
use izar_config::system_ca;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::global_args::env_var;
use crate::{GlobalArgs, show};
use izar_dev::discovery;
use izar_dev::ready_file::ReadyFile;

/// The largest response that is not a stream, such as an error or the list of models.
const MAX_UNSTREAMED_API_RESPONSE_BYTES: usize = 1 << 20;

/// How many times all endpoints are tried, and the backoff between two rounds. An election takes less than a second.
const MAX_CHAT_RESUME_ROUNDS: usize = 20;
const CHAT_RESUME_BACKOFF: Duration = Duration::from_millis(500);

/// How to reach the API.
#[derive(Debug, Args)]
pub struct ApiConnectionArgs {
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
pub struct ChatTargetArgs {
    #[command(flatten)]
    connection: ApiConnectionArgs,
    /// Model to talk to [default: the first that is ready]
    #[arg(long)]
    model: Option<String>,
}

#[derive(Debug, Args)]
pub struct ChatArgs {
    #[command(flatten)]
    target: ChatTargetArgs,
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
struct ChatHistoryMessage {
    role: &'static str,
    content: Value,
}

const CHAT_HELP_TEXT: &str = "\
/clear  start a new conversation
/exit   exit (also Ctrl-D)
/help   show this help
Anything else is sent to the model. To send a line that starts with a slash, begin it with a space.";

/// A line that the user has typed: a slash command or a question.
#[derive(Debug, PartialEq, Eq)]
enum ChatInputLine<'a> {
    Empty,
    Exit,
    Clear,
    Help,
    /// It looks like a command, but there is none with this name.
    UnknownCommand(&'a str),
    Question(&'a str),
}

impl<'a> ChatInputLine<'a> {
    fn parse(line: &'a str) -> Self {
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
            (_, Some(_)) => Self::UnknownCommand(word),
            (question, None) => Self::Question(question),
        }
    }
}

/// A conversation with one model.
struct ChatSession {
    /// The first one is used until it fails, then the others.
    endpoints: Vec<ServerEndpoint>,
    key: String,
    model: String,
    max_tokens: u32,
    temperature: Option<f32>,
    messages: Vec<ChatHistoryMessage>,
    /// The image parts that are sent with the first question of the conversation.
    images: Vec<Value>,
    /// With `--json`: the current answer's id, model, finish reason and usage, as collected from its events.
    answer_metadata: Option<Value>,
}

pub async fn run(args: ChatArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let images = args.images.iter().map(|path| images::read_image_part(path));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let has_images = !images.is_empty();
    let ChatTarget {
        endpoints,
        key,
        model,
    } = args.target.resolve(globals, has_images).await?;
    let messages = args
        .system
        .iter()
        .map(|s| ChatHistoryMessage {
            role: "system",
            content: s.as_str().into(),
        })
        .collect();
    let mut session = ChatSession {
        endpoints,
        key,
        model,
        max_tokens: args.max_tokens,
        temperature: args.temperature,
        messages,
        images,
        answer_metadata: globals.json.then(|| json!({})),
    };
    match args.once {
        Some(question) => session.ask(question).await,
        None => session.run_repl().await,
    }
}

/// Where chat requests go, with which key, and to which model.
pub struct ChatTarget {
    pub endpoints: Vec<ServerEndpoint>,
    pub key: String,
    pub model: String,
}

impl ChatTargetArgs {
    /// Asks the endpoints for a model if none is named.
    pub async fn resolve(
        &self,
        globals: &GlobalArgs,
        has_images: bool,
    ) -> anyhow::Result<ChatTarget> {
        let (endpoints, key) = self.connection.resolve(globals)?;
        let model = match &self.model {
            Some(model) => model.clone(),
            None => {
                futures_util::future::select_ok(
                    endpoints
                        .iter()
                        .map(|endpoint| Box::pin(fetch_default_model(endpoint, &key, has_images))),
                )
                .await?
                .0
            }
        };
        Ok(ChatTarget {
            endpoints,
            key,
            model,
        })
    }
}

/// Warns if `IZAR_KEY` is set but empty. Otherwise, after a failed `IZAR_KEY=$(…)`, the test of a new key would seem
/// to pass.
fn warn_of_empty_key() {
    if std::env::var_os("IZAR_KEY").is_some_and(|key| key.is_empty()) {
        eprintln!("warning: IZAR_KEY is empty, so the key of izar dev is used");
    }
}

impl ApiConnectionArgs {
    /// Returns the endpoints and the key. Flags take precedence over environment variables, and
    /// these over the ready file.
    pub fn resolve(&self, globals: &GlobalArgs) -> anyhow::Result<(Vec<ServerEndpoint>, String)> {
        let file = self
            .ready_file
            .clone()
            .or_else(|| env_var("IZAR_READY_FILE").map(PathBuf::from));
        let explicit_endpoint = self
            .endpoint
            .clone()
            .or_else(|| globals.url().filter(|_| globals.address.is_some()))
            .or_else(|| env_var("IZAR_ENDPOINT"))
            // The key in a ready file belongs to that file's cluster.
            .or_else(|| globals.url().filter(|_| file.is_none()));
        let ready = match file {
            Some(file) => Some(ReadyFile::read(&file)?),
            None if explicit_endpoint.is_some() => None,
            None => discovery::find_running_cluster(),
        };
        let from_file = |field: fn(&ReadyFile) -> String| ready.as_ref().map(field);
        let endpoint = explicit_endpoint
            .or_else(|| from_file(|r| r.endpoints().join(",")))
            .context(
                "no endpoint: use --endpoint, IZAR_ENDPOINT or --ready-file, or start `izar dev`",
            )?;
        let key = self
            .key
            .clone()
            .or_else(|| globals.key.clone())
            .or_else(|| env_var("IZAR_KEY"))
            .or_else(|| from_file(|r| r.key.clone()).inspect(|_| warn_of_empty_key()))
            .context("no key: use --key, IZAR_KEY or --ready-file")?;
        let ca = self
            .ca
            .clone()
            .or_else(|| globals.ca.clone())
            .or_else(|| env_var("IZAR_CA").map(PathBuf::from))
            .or_else(|| ready.as_ref().map(|r| r.ca.clone()))
            .or_else(|| globals.url().map(|_| system_ca()));
        let endpoints = endpoint
            .split(',')
            .map(|url| ServerEndpoint::new(url.trim(), ca.as_deref()));
        Ok((endpoints.collect::<anyhow::Result<_>>()?, key))
    }
}

async fn fetch_default_model(
    endpoint: &ServerEndpoint,
    key: &str,
    has_images: bool,
) -> anyhow::Result<String> {
    let response = endpoint
        .send(Method::GET, "/v1/models", Some(key), Vec::new())
        .await?;
    let status = response.status();
    let body = izar_http::read_body(response.into_body(), MAX_UNSTREAMED_API_RESPONSE_BYTES)
        .await
        .map_err(|e| anyhow::anyhow!("read the list of models: {e}"))?;
    if !status.is_success() {
        bail!(format_api_error(status.as_u16(), &body));
    }
    let mut list: Value = serde_json::from_slice(&body).context("parse the list of models")?;
    if has_images {
        images::retain_vision_models(&mut list)?;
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

impl ChatSession {
    async fn run_repl(&mut self) -> anyhow::Result<()> {
        let is_terminal = std::io::stdin().is_terminal();
        if is_terminal {
            eprintln!(
                "Chatting with {}. /help lists commands, /exit exits.",
                self.model
            );
        }
        let mut lines = BufReader::new(tokio::io::stdin()).lines();
        loop {
            if is_terminal {
                eprint!("> ");
            }
            let line = tokio::select! {
                line = lines.next_line() => line.context("read your question")?,
                _ = tokio::signal::ctrl_c() => None,
            };
            let Some(line) = line else { return Ok(()) };
            match ChatInputLine::parse(&line) {
                ChatInputLine::Empty => {}
                ChatInputLine::Exit => return Ok(()),
                ChatInputLine::Clear => self.messages.retain(|m| m.role == "system"),
                ChatInputLine::Help => eprintln!("{CHAT_HELP_TEXT}"),
                ChatInputLine::UnknownCommand(command) => {
                    eprintln!("izar: unknown command {command}\n{CHAT_HELP_TEXT}")
                }
                ChatInputLine::Question(question) => {
                    if let Err(error) = self.ask(question.to_owned()).await {
                        show::print_error(&error);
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
        self.messages.push(ChatHistoryMessage {
            role: "user",
            content: images::message_content(images, question),
        });
        let mut answer = String::new();
        let result = tokio::select! {
            result = self.stream_answer(&mut answer) => result,
            // Dropping the connection cancels the computation.
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
        match self.answer_metadata.as_mut().map(Value::take) {
            Some(mut metadata) if result.is_ok() => {
                metadata["content"] = answer.as_str().into();
                show::print_json_line(&metadata)?;
            }
            None if !answer.is_empty() => println!(),
            _ => {}
        }
        if answer.is_empty() || result.is_err() {
            self.messages.pop();
        } else {
            self.messages.push(ChatHistoryMessage {
                role: "assistant",
                content: answer.into(),
            });
        }
        result
    }

    /// Streams the answer, and resumes from another controller if one dies.
    async fn stream_answer(&mut self, answer: &mut String) -> anyhow::Result<()> {
        let mut body = json!({
            "model": self.model,
            "messages": self.messages,
            "max_tokens": self.max_tokens,
            "stream": true,
        });
        if let Some(temperature) = self.temperature {
            body["temperature"] = json!(temperature);
        }
        if self.answer_metadata.is_some() {
            body["stream_options"] = json!({"include_usage": true});
        }
        let body = serde_json::to_vec(&body)?;
        let mut scanner = SseScanner::with_ids();
        let mut tries = 0;
        loop {
            let interruption = match self.read_stream(&body, &mut scanner, answer).await {
                Ok(ChatStreamEnd::Done) => return Ok(()),
                Ok(ChatStreamEnd::Error(text)) => bail!(text),
                Ok(ChatStreamEnd::Interrupted) => anyhow::anyhow!("the answer was cut off"),
                Err(error) => error,
            };
            tries += 1;
            self.endpoints.rotate_left(1);
            if tries % self.endpoints.len() == 0 {
                // Before the first event, there is nothing to resume. The user can repeat the question.
                if scanner.last_id().is_none()
                    || tries == MAX_CHAT_RESUME_ROUNDS * self.endpoints.len()
                {
                    return Err(interruption);
                }
                tokio::time::sleep(CHAT_RESUME_BACKOFF).await;
            }
        }
    }

    /// Reads an answer, or the rest of one, until the stream ends.
    async fn read_stream(
        &mut self,
        body: &[u8],
        scanner: &mut SseScanner,
        answer: &mut String,
    ) -> anyhow::Result<ChatStreamEnd> {
        let path = "/v1/chat/completions";
        let key = Some(self.key.as_str());
        let response = self.endpoints[0]
            .send_resuming(scanner.last_id(), Method::POST, path, key, body.to_vec())
            .await?;
        let status = response.status();
        if !status.is_success() {
            let body =
                izar_http::read_body(response.into_body(), MAX_UNSTREAMED_API_RESPONSE_BYTES)
                    .await
                    .map_err(|e| anyhow::anyhow!("read the error: {e}"))?;
            let text = format_api_error(status.as_u16(), &body);
            return if status.is_server_error() {
                Err(anyhow::anyhow!(text))
            } else {
                Ok(ChatStreamEnd::Error(text))
            };
        }
        scanner.clear();
        let mut frames = response.into_body();
        let mut end = ChatStreamEnd::Interrupted;
        while let Some(frame) = frames.frame().await {
            let Ok(data) = frame.context("read the answer")?.into_data() else {
                continue;
            };
            let printed_len = answer.len();
            scanner.push(&data, |event| {
                end.handle_event(event, answer);
                if let Some(metadata) = &mut self.answer_metadata {
                    collect_metadata(event, metadata);
                }
            })?;
            if self.answer_metadata.is_none() {
                print!("{}", crate::printable::text(&answer[printed_len..]));
                std::io::stdout().flush().context("write to the terminal")?;
            }
        }
        Ok(end)
    }
}

fn collect_metadata(event: &[u8], metadata: &mut Value) {
    let mut event: Value = serde_json::from_slice(event).unwrap_or_default();
    for (name, pointer) in [
        ("id", "/id"),
        ("model", "/model"),
        ("finish_reason", "/choices/0/finish_reason"),
        ("usage", "/usage"),
    ] {
        if let Some(value) = event.pointer_mut(pointer).filter(|value| !value.is_null()) {
            metadata[name] = value.take();
        }
    }
}

/// How a stream ends if no more events arrive.
enum ChatStreamEnd {
    Interrupted,
    Done,
    Error(String),
}

impl ChatStreamEnd {
    fn handle_event(&mut self, event: &[u8], answer: &mut String) {
        #[derive(Deserialize)]
        struct ChatCompletionChunk {
            #[serde(default)]
            choices: Vec<ChatChunkChoice>,
            error: Option<Value>,
        }
        #[derive(Deserialize)]
        struct ChatChunkChoice {
            delta: ChatChunkDelta,
        }
        #[derive(Deserialize)]
        struct ChatChunkDelta {
            content: Option<String>,
        }
        if event == b"[DONE]" {
            if matches!(self, ChatStreamEnd::Interrupted) {
                *self = ChatStreamEnd::Done;
            }
            return;
        }
        match serde_json::from_slice::<ChatCompletionChunk>(event) {
            // The controller is stopping; another one continues the answer.
            Ok(ChatCompletionChunk {
                error: Some(error), ..
            }) if error["code"] == "stopping" => {}
            Ok(ChatCompletionChunk {
                error: Some(error), ..
            }) => {
                *self = ChatStreamEnd::Error(
                    error["message"]
                        .as_str()
                        .unwrap_or("the answer failed")
                        .to_owned(),
                );
            }
            Ok(chunk) => answer.extend(chunk.choices.into_iter().filter_map(|c| c.delta.content)),
            Err(_) => {
                *self = ChatStreamEnd::Error(
                    "the server sent an event that is not valid JSON".to_owned(),
                )
            }
        }
    }
}

pub fn format_api_error(status: u16, body: &[u8]) -> String {
    let value: Value = serde_json::from_slice(body).unwrap_or_default();
    match value["error"]["message"].as_str() {
        Some(message) => format!("{message} ({status})"),
        None => format!("the server answered with status {status}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(events: &[&str]) -> (String, ChatStreamEnd) {
        let mut answer = String::new();
        let mut end = ChatStreamEnd::Interrupted;
        for event in events {
            end.handle_event(event.as_bytes(), &mut answer);
        }
        (answer, end)
    }

    #[test]
    fn commands_are_never_sent_to_the_model() {
        for (line, meaning) in [
            ("/help", ChatInputLine::Help),
            ("/exit \r", ChatInputLine::Exit),
            ("/clear", ChatInputLine::Clear),
            ("  ", ChatInputLine::Empty),
            ("/model gpt-4", ChatInputLine::UnknownCommand("/model")),
            ("/", ChatInputLine::UnknownCommand("/")),
            (
                "/etc/fstab: what is it for?",
                ChatInputLine::Question("/etc/fstab: what is it for?"),
            ),
            (" /help", ChatInputLine::Question("/help")),
            ("Why? ", ChatInputLine::Question("Why?")),
        ] {
            assert_eq!(ChatInputLine::parse(line), meaning, "{line}");
        }
        assert!(
            ["/clear", "/exit", "/help"]
                .iter()
                .all(|command| CHAT_HELP_TEXT.contains(command))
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
        assert!(matches!(end, ChatStreamEnd::Done));
    }

    #[test]
    fn an_error_in_the_stream_is_reported() {
        let (_, end) = read(&[r#"{"error":{"message":"the worker died"}}"#, "[DONE]"]);
        assert!(matches!(end, ChatStreamEnd::Error(text) if text == "the worker died"));
        assert!(matches!(read(&["{"]).1, ChatStreamEnd::Error(_)));
        assert!(matches!(read(&[]).1, ChatStreamEnd::Interrupted));
    }
}
