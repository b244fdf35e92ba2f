//! Probes a model with fixed prompts: regularly with one as a health check, and for `izar providers test` with one for
//! each feature.
//!
//! Probes take the same path as users' requests, because a list of models shows neither an empty balance nor a server
//! that hangs. They open no turn, and have no text of users.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_admin_types::routes::{ProviderCheck, ProviderTestResult};
use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole, ToolChoice};
use izar_common::image::{AttachmentSource, MessageAttachment};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use crate::body::{HostedChatRequest, ProviderRequestBody, RequestedJsonFormat, ThinkingOptions};
use crate::events::{self, MAX_ANSWER_BYTES_PER_TOKEN};
use crate::flavor::ThinkingSwitchStyle;
use crate::schema::JsonSchemaValidator;
use crate::{Error, HostedModel, ProviderCall};

/// The limits of the answers. Some models that think refuse a limit of one token.
const BASIC_PROBE_MAX_TOKENS: u32 = 16;
const FEATURE_PROBE_MAX_TOKENS: u32 = 256;
/// How long a whole answer may take.
const PROBE_TIMEOUT_MS: u32 = 60_000;
/// Probes have no secret. They send a salt to find a server that refuses the field.
const PROBE_CACHE_SALT: &str = "izar-probe";
/// A black PNG of 64 by 64 pixels.
const PROBE_IMAGE_BASE64: &str = "iVBORw0KGgoAAAANSUhEUgAAAEAAAABACAIAAAAlC+aJAAAAIklEQVR42u3BAQ0AAADCoPdPbQ8HFAAAAAAAAAAAAAAA8G4wQAAB7OHIlwAAAABJRU5ErkJggg==";

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProviderCapabilityProbe {
    Plain,
    Tools,
    ForcedTool,
    Schema,
    Thinking,
    Image,
}

#[derive(Default)]
struct ProbeAnswer {
    text: String,
    has_tool_call: bool,
    has_reasoning: bool,
    has_usage: bool,
}

impl HostedModel {
    /// Whether the model passes its probes, if there was one. It does despite a rate limit, unless that never ends.
    pub fn last_probe(&self) -> Option<Result<(), String>> {
        self.health().verdict()
    }

    /// A model that is not probed counts as ready.
    pub fn is_ready(&self) -> bool {
        !matches!(self.last_probe(), Some(Err(_)))
    }

    /// Probes the model for ever.
    pub async fn run_probes(&self, interval: Duration) {
        let mut was_ready = self.is_ready();
        loop {
            let result = self.send_probe(ProviderCapabilityProbe::Plain).await;
            let (error, cause) = result.err().unzip();
            self.health().record_probe(error.map_or(Ok(()), Err));

            let is_ready = self.is_ready();
            if is_ready && !was_ready {
                log::info!(model:% = self.name; "a hosted model passes its probe again");
            } else if let Some(cause) = cause.filter(|_| was_ready && !is_ready) {
                log::warn!(model:% = self.name, cause:%; "a hosted model fails its probe");
            }
            was_ready = is_ready;
            tokio::time::sleep(interval).await;
        }
    }

    /// Finds out whether the model answers, and what it supports.
    pub async fn run_provider_test(&self) -> ProviderTestResult {
        let basic_result = self.send_probe(ProviderCapabilityProbe::Plain).await;
        let (passed, failed) = basic_result
            .as_ref()
            .map_or_else(|(error, _)| failed_check(error), |_| (3, ""));
        let basics = ["network", "key", "model"].into_iter().take(passed);
        let mut checks: Vec<_> = basics.map(|check| (check, None)).collect();
        let works = basic_result.is_ok();
        match basic_result {
            Err((_, cause)) => checks.push((failed, Some(format!("the provider {cause}")))),
            Ok(answer) => {
                let problem = "it reports none, so bills are estimates";
                checks.push(("usage", (!answer.has_usage).then(|| problem.to_owned())));
                for (check, kind) in [
                    ("tools", ProviderCapabilityProbe::Tools),
                    ("forced tool", ProviderCapabilityProbe::ForcedTool),
                    ("schema", ProviderCapabilityProbe::Schema),
                    ("thinking", ProviderCapabilityProbe::Thinking),
                    ("images", ProviderCapabilityProbe::Image),
                ] {
                    checks.push((check, self.feature_problem(kind).await));
                }
            }
        }
        let checks = checks.into_iter().map(|(check, problem)| ProviderCheck {
            check: check.to_owned(),
            problem,
        });
        ProviderTestResult {
            model: self.name.clone(),
            works,
            checks: checks.collect(),
        }
    }

    /// Probes a feature, and returns why it does not work.
    async fn feature_problem(&self, kind: ProviderCapabilityProbe) -> Option<String> {
        if kind == ProviderCapabilityProbe::Image && !self.settings.images {
            return Some("they are off in its settings".to_owned());
        }
        let answer = match self.send_probe(kind).await {
            Ok(answer) => answer,
            Err((_, cause)) => return Some(format!("the provider {cause}")),
        };
        let conforms = || {
            JsonSchemaValidator::new(&city_schema().to_string())
                .is_some_and(|schema| schema.accepts(&answer.text))
        };
        let problem = match kind {
            ProviderCapabilityProbe::Tools | ProviderCapabilityProbe::ForcedTool
                if !answer.has_tool_call =>
            {
                "the model called no tool"
            }
            ProviderCapabilityProbe::Schema if !conforms() => {
                "the answer did not conform to the schema"
            }
            ProviderCapabilityProbe::Thinking if !answer.has_reasoning => {
                "the model showed no thinking"
            }
            _ => return None,
        };
        Some(problem.to_owned())
    }

    /// Sends one probe. An error comes with its description.
    async fn send_probe(
        &self,
        kind: ProviderCapabilityProbe,
    ) -> Result<ProbeAnswer, (Error, String)> {
        let max_tokens = match kind {
            ProviderCapabilityProbe::Plain | ProviderCapabilityProbe::Image => {
                BASIC_PROBE_MAX_TOKENS
            }
            _ => FEATURE_PROBE_MAX_TOKENS,
        };
        let body = self.probe_body(kind);
        let estimate = body.prompt_estimate;
        let mut call = ProviderCall::new(self, body.with_max_tokens(max_tokens).into());
        let timeout = Duration::from_millis(PROBE_TIMEOUT_MS.into());
        let answer = tokio::time::timeout(timeout, collect_answer(&mut call)).await;
        match answer.unwrap_or(Err(Error::IdleTimeout(PROBE_TIMEOUT_MS))) {
            Ok(answer) => {
                let (usage, estimated) = call.usage(estimate);
                Ok(ProbeAnswer {
                    has_usage: estimated == 0,
                    has_reasoning: answer.has_reasoning || usage.reasoning_tokens > 0,
                    ..answer
                })
            }
            Err(error) => Err((error.clone(), call.describe_error(&error))),
        }
    }

    fn probe_body(&self, kind: ProviderCapabilityProbe) -> ProviderRequestBody {
        let text = match kind {
            ProviderCapabilityProbe::Plain | ProviderCapabilityProbe::Image => "Say OK.",
            ProviderCapabilityProbe::Tools | ProviderCapabilityProbe::ForcedTool => {
                "Use the tool to get the weather in Paris."
            }
            ProviderCapabilityProbe::Schema | ProviderCapabilityProbe::Thinking => {
                "What is the capital of France?"
            }
        };
        let mut conversation = Conversation::from(vec![ChatMessage::new(MessageRole::User, text)]);
        if let ProviderCapabilityProbe::Tools | ProviderCapabilityProbe::ForcedTool = kind {
            let function = json!({"name": "weather", "description": "Gets a city's weather", "parameters": city_schema()});
            conversation.tools.push(ChatTool {
                name: "weather".into(),
                definition: json!({"function": function}),
            });
        }
        if kind == ProviderCapabilityProbe::Image {
            let file = BASE64_STANDARD
                .decode(PROBE_IMAGE_BASE64)
                .expect("it is built in");
            conversation.messages[0]
                .attachments
                .push(MessageAttachment {
                    offset: 0,
                    source: AttachmentSource::Data(file.into()),
                    field: String::new(),
                });
        }
        let is_on = match kind {
            ProviderCapabilityProbe::Thinking => Some(true),
            // Some models refuse the switch, and that must not fail their probe.
            ProviderCapabilityProbe::Plain => None,
            _ => (self.rules.thinking_switch != ThinkingSwitchStyle::ReasoningEffort)
                .then_some(false),
        };
        let chat = HostedChatRequest {
            conversation: &conversation,
            tool_choice: &match kind {
                ProviderCapabilityProbe::ForcedTool => ToolChoice::Named("weather".into()),
                _ => ToolChoice::Auto,
            },
            parallel_calls: true,
            format: (kind == ProviderCapabilityProbe::Schema).then(|| {
                RequestedJsonFormat::JsonSchema {
                    schema: city_schema(),
                    is_strict: true,
                }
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
            cache_salt: PROBE_CACHE_SALT,
            thinking: ThinkingOptions {
                is_on,
                effort: None,
            },
        };
        ProviderRequestBody::new(self, &chat).expect("only a plain question asks for thinking")
    }
}

async fn collect_answer(call: &mut ProviderCall<'_>) -> Result<ProbeAnswer, Error> {
    let mut answer = ProbeAnswer::default();
    let mut bytes = 0;
    while bytes <= MAX_ANSWER_BYTES_PER_TOKEN * FEATURE_PROBE_MAX_TOKENS as usize {
        let update = call.next_update().await?;
        bytes += update.bytes;
        for (kind, text) in update.pieces {
            match kind {
                AnswerPartKind::Text => answer.text += &text,
                AnswerPartKind::Reasoning => answer.has_reasoning = true,
                AnswerPartKind::Call(_) => {}
                AnswerPartKind::Arguments(_) => {
                    answer.has_tool_call |= events::is_json_object(&text)
                }
            }
        }
        if update.finish_reason.is_some() {
            return Ok(answer);
        }
    }
    Err(events::Error::TooLarge.into())
}

/// How many of the checks `network`, `key` and `model` have passed despite an error, and the name of the check that has
/// failed.
fn failed_check(error: &Error) -> (usize, &'static str) {
    match error {
        Error::Unreachable(_) | Error::ConnectionClosed(_) => (0, "network"),
        Error::Proxy(_) => (0, "proxy"),
        Error::Certificate(_) => (0, "certificate"),
        Error::IdleTimeout(_) => (0, "answer"),
        Error::WrongKey => (1, "key"),
        Error::UnknownModel => (1, "model"),
        Error::Unpaid | Error::RateLimited(_) => (2, "account"),
        _ => (1, "answer"),
    }
}

fn city_schema() -> Value {
    json!({"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"], "additionalProperties": false})
}
