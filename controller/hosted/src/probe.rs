//! Tries a model with fixed questions: regularly with one, and for `izar providers test` with one for each feature.
//!
//! They take the same way as users' requests, because a list of models shows neither an empty balance nor a
//! server that hangs. They open no turn, and have no text of users.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_admin_types::routes::{ProviderCheck, ProviderTrial};
use izar_common::chat::{Conversation, Message, Role, Tool, ToolChoice};
use izar_common::image::{Attachment, Source};
use izar_text::reply::Kind;
use serde_json::{Value, json};

use crate::body::{Body, Chat, Format, Thinking};
use crate::events::{self, TOKEN_BYTES};
use crate::flavor::Switch;
use crate::schema::Schema;
use crate::{Error, Exchange, Model};

/// The limits of the answers. Some models that think refuse a limit of one token.
const PROBE_TOKENS: u32 = 16;
const FEATURE_TOKENS: u32 = 256;
/// How long a whole answer may take.
const TIMEOUT_MS: u32 = 60_000;
/// A black PNG of 64 by 64 pixels.
const IMAGE: &str = "iVBORw0KGgoAAAANSUhEUgAAAEAAAABACAIAAAAlC+aJAAAAIklEQVR42u3BAQ0AAADCoPdPbQ8HFAAAAAAAAAAAAAAA8G4wQAAB7OHIlwAAAABJRU5ErkJggg==";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Question {
    Plain,
    Tools,
    ForcedTool,
    Schema,
    Thinking,
    Image,
}

#[derive(Default)]
struct Heard {
    text: String,
    has_call: bool,
    has_thoughts: bool,
    has_usage: bool,
}

impl Model {
    /// The result of the last probe, if there was one.
    pub fn probed(&self) -> Option<Result<(), String>> {
        self.probed.lock().expect("it is only copied").clone()
    }

    /// A model that is not probed counts as ready.
    pub fn is_ready(&self) -> bool {
        !matches!(self.probed(), Some(Err(_)))
    }

    /// Probes the model for ever.
    pub async fn watch(&self, interval: Duration) {
        loop {
            let result = match self.ask(Question::Plain).await {
                // It is busy, and says so at once to whoever asks.
                Ok(_) | Err((Error::RateLimited(_), _)) => Ok(()),
                Err((error, cause)) => {
                    if self.is_ready() {
                        log::warn!(model:% = self.name, cause:%; "a hosted model fails its probe");
                    }
                    // Without the request id, which would make each probe a new problem.
                    Err(error.to_string())
                }
            };
            if result.is_ok() && !self.is_ready() {
                log::info!(model:% = self.name; "a hosted model passes its probe again");
            }
            *self.probed.lock().expect("it is only copied") = Some(result);
            tokio::time::sleep(interval).await;
        }
    }

    /// Finds out whether the model answers, and what it supports.
    pub async fn trial(&self) -> ProviderTrial {
        let first = self.ask(Question::Plain).await;
        let (passed, failed) = first
            .as_ref()
            .map_or_else(|(error, _)| step(error), |_| (3, ""));
        let basics = ["network", "key", "model"].into_iter().take(passed);
        let mut checks: Vec<_> = basics.map(|check| (check, None)).collect();
        let works = first.is_ok();
        match first {
            Err((_, cause)) => checks.push((failed, Some(format!("the provider {cause}")))),
            Ok(heard) => {
                let problem = "it reports none, so bills are estimates";
                checks.push(("usage", (!heard.has_usage).then(|| problem.to_owned())));
                for (check, question) in [
                    ("tools", Question::Tools),
                    ("forced tool", Question::ForcedTool),
                    ("schema", Question::Schema),
                    ("thinking", Question::Thinking),
                    ("images", Question::Image),
                ] {
                    checks.push((check, self.lack(question).await));
                }
            }
        }
        let checks = checks.into_iter().map(|(check, problem)| ProviderCheck {
            check: check.to_owned(),
            problem,
        });
        ProviderTrial {
            model: self.name.clone(),
            works,
            checks: checks.collect(),
        }
    }

    /// Why a feature does not work.
    async fn lack(&self, question: Question) -> Option<String> {
        if question == Question::Image && !self.settings.images {
            return Some("they are off in its settings".to_owned());
        }
        let heard = match self.ask(question).await {
            Ok(heard) => heard,
            Err((_, cause)) => return Some(format!("the provider {cause}")),
        };
        let conforms =
            || Schema::new(&city().to_string()).is_some_and(|schema| schema.accepts(&heard.text));
        let problem = match question {
            Question::Tools | Question::ForcedTool if !heard.has_call => "the model called no tool",
            Question::Schema if !conforms() => "the answer did not conform to the schema",
            Question::Thinking if !heard.has_thoughts => "the model showed no thinking",
            _ => return None,
        };
        Some(problem.to_owned())
    }

    /// An error comes with its description.
    async fn ask(&self, question: Question) -> Result<Heard, (Error, String)> {
        let limit = match question {
            Question::Plain | Question::Image => PROBE_TOKENS,
            _ => FEATURE_TOKENS,
        };
        let body = self.write(question);
        let estimate = body.estimate;
        let mut exchange = Exchange::new(self, body.with_limit(limit).into());
        let timeout = Duration::from_millis(TIMEOUT_MS.into());
        let heard = tokio::time::timeout(timeout, listen(&mut exchange)).await;
        match heard.unwrap_or(Err(Error::Silent(TIMEOUT_MS))) {
            Ok(heard) => {
                let (usage, estimated) = exchange.usage(estimate);
                Ok(Heard {
                    has_usage: estimated == 0,
                    has_thoughts: heard.has_thoughts || usage.reasoning_tokens > 0,
                    ..heard
                })
            }
            Err(error) => Err((error.clone(), exchange.describe(&error))),
        }
    }

    fn write(&self, question: Question) -> Body {
        let text = match question {
            Question::Plain | Question::Image => "Say OK.",
            Question::Tools | Question::ForcedTool => "Use the tool to get the weather in Paris.",
            Question::Schema | Question::Thinking => "What is the capital of France?",
        };
        let mut conversation = Conversation::from(vec![Message::new(Role::User, text)]);
        if let Question::Tools | Question::ForcedTool = question {
            let function = json!({"name": "weather", "description": "Gets a city's weather", "parameters": city()});
            conversation.tools.push(Tool {
                name: "weather".into(),
                definition: json!({"function": function}),
            });
        }
        if question == Question::Image {
            let file = BASE64_STANDARD.decode(IMAGE).expect("it is built in");
            conversation.messages[0].attachments.push(Attachment {
                at: 0,
                source: Source::Data(file.into()),
                field: String::new(),
            });
        }
        let is_on = match question {
            Question::Thinking => Some(true),
            // Some models refuse the switch, and that must not fail their probe.
            Question::Plain => None,
            _ => (self.rules.switch != Switch::ReasoningEffort).then_some(false),
        };
        let chat = Chat {
            conversation: &conversation,
            tool_choice: &match question {
                Question::ForcedTool => ToolChoice::Named("weather".into()),
                _ => ToolChoice::Auto,
            },
            parallel_calls: true,
            format: (question == Question::Schema).then(|| Format::JsonSchema {
                schema: city(),
                is_strict: true,
            }),
            stops: &[],
            temperature: None,
            top_p: None,
            top_k: None,
            min_p: None,
            repetition_penalty: None,
            frequency_penalty: None,
            presence_penalty: None,
            seed: None,
            thinking: Thinking {
                is_on,
                effort: None,
            },
        };
        Body::new(self, &chat).expect("only a plain question asks for thinking")
    }
}

async fn listen(exchange: &mut Exchange<'_>) -> Result<Heard, Error> {
    let (mut heard, mut bytes) = (Heard::default(), 0);
    while bytes <= TOKEN_BYTES * FEATURE_TOKENS as usize {
        let update = exchange.update().await?;
        bytes += update.bytes;
        for (kind, text) in update.pieces {
            match kind {
                Kind::Text => heard.text += &text,
                Kind::Reasoning => heard.has_thoughts = true,
                Kind::Call(_) | Kind::Arguments(_) => heard.has_call = true,
            }
        }
        if update.end.is_some() {
            return Ok(heard);
        }
    }
    Err(events::Error::TooLarge.into())
}

/// How many of the network, the key and the model an error proves right, and what it is about.
fn step(error: &Error) -> (usize, &'static str) {
    match error {
        Error::Unreachable(_) | Error::HungUp(_) => (0, "network"),
        Error::Proxy(_) => (0, "proxy"),
        Error::Certificate(_) => (0, "certificate"),
        Error::Silent(_) => (0, "answer"),
        Error::WrongKey => (1, "key"),
        Error::UnknownModel => (1, "model"),
        Error::Unpaid | Error::RateLimited(_) => (2, "account"),
        _ => (1, "answer"),
    }
}

fn city() -> Value {
    json!({"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"], "additionalProperties": false})
}
