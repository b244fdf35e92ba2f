//! Writes the body of a request. Nothing leaves the site that is not listed here. Pure.

mod adapt;

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_common::chat::{Conversation, Message, Role, Tool, ToolChoice};
use izar_common::image::Source;
use serde_json::{Map, Value, json};

use crate::Model;
use crate::estimate::Estimate;
use crate::flavor::Thoughts;

/// The fields that a refusal may be about, the more telling ones first.
pub(crate) const FIELDS: &[&str] = &[
    "response_format",
    "reasoning_content",
    "reasoning_effort",
    "tool_choice",
    "tool_calls",
    "image_url",
    "max_completion_tokens",
    "max_tokens",
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "repetition_penalty",
    "parallel_tool_calls",
    "stream_options",
    "enable_thinking",
    "frequency_penalty",
    "presence_penalty",
    "thinking",
    "tools",
    "seed",
    "stop",
    "messages",
];

/// What a hosted model is asked. `None` leaves a choice to the provider.
pub struct Chat<'a> {
    /// Its attachments are image files.
    pub conversation: &'a Conversation,
    pub tool_choice: &'a ToolChoice,
    pub parallel_calls: bool,
    pub format: Option<Format>,
    pub stops: &'a [String],
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    pub frequency_penalty: Option<f32>,
    pub presence_penalty: Option<f32>,
    pub seed: Option<u64>,
    pub thinking: Thinking,
}

/// The form that an answer must have.
pub enum Format {
    JsonObject,
    JsonSchema { schema: Value, is_strict: bool },
}

#[derive(Debug, Default)]
pub struct Thinking {
    pub is_on: Option<bool>,
    pub effort: Option<&'static str>,
}

/// A body that lacks only the answer's limit, which may depend on its size.
pub struct Body {
    json: Vec<u8>,
    limit_field: &'static str,
    /// The most tokens that the prompt can have: one for each byte of text, and a fixed number for each image.
    pub reserved_tokens: u32,
    pub estimate: Estimate,
    pub changes: Changes,
}

/// The fields that were adapted, each with how.
pub type Changes = Vec<(&'static str, &'static str)>;

impl Body {
    /// The error is a field that the provider cannot honour while it thinks.
    pub fn new(model: &Model, chat: &Chat<'_>) -> Result<Self, &'static str> {
        let (rules, conversation) = (&model.rules, chat.conversation);
        let (mut ids, mut changes) = (CallIds::default(), Changes::new());
        let has_tools = !conversation.tools.is_empty()
            || conversation
                .messages
                .iter()
                .any(|one| !one.calls.is_empty());
        let thoughts = match rules.earlier_thoughts {
            Thoughts::Required if !has_tools => Thoughts::IfKnown,
            thoughts => thoughts,
        };
        let mut messages: Vec<_> = conversation
            .messages
            .iter()
            .map(|one| message(one, thoughts, &mut ids))
            .collect();
        adapt::join_calls(&mut messages, &mut changes);
        let mut body = json!({
            "model": model.id,
            "stream": true,
            "stream_options": {"include_usage": true},
            "temperature": chat.temperature.and_then(decimal),
            "top_p": chat.top_p.and_then(decimal),
            "frequency_penalty": chat.frequency_penalty.and_then(decimal),
            "presence_penalty": chat.presence_penalty.and_then(decimal),
            "top_k": chat.top_k,
            "min_p": chat.min_p.and_then(decimal),
            "repetition_penalty": chat.repetition_penalty.and_then(decimal),
            // llama.cpp's name for it.
            "repeat_penalty": chat.repetition_penalty.and_then(decimal),
            // Some providers take signed numbers, and others unsigned ones.
            "seed": chat.seed.map(|seed| seed & (u64::MAX >> 1)),
            "stop": Some(chat.stops).filter(|stops| !stops.is_empty()),
        });
        body["messages"] = messages.into();
        if !conversation.tools.is_empty() {
            let mut tools: Vec<_> = conversation.tools.iter().map(tool).collect();
            adapt::tools(&mut tools, rules, &mut changes);
            body["tools"] = tools.into();
            body["parallel_tool_calls"] = (!chat.parallel_calls).then_some(false).into();
            body["tool_choice"] = match chat.tool_choice {
                ToolChoice::Auto => Value::Null,
                ToolChoice::Required => "required".into(),
                ToolChoice::Named(name) => json!({"type": "function", "function": {"name": name}}),
            };
        }

        let mut estimate = Estimate::of_chat(conversation, model.settings.image_tokens);
        if let Some(format) = &chat.format
            && let Some(instruction) = adapt::format(&mut body, format, rules, &mut changes)
        {
            adapt::instruct(&mut body, &instruction);
            estimate.add(&instruction);
        }
        adapt::thinking(&mut body, &chat.thinking, rules, &mut changes)?;
        if let Some(fields) = body.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        let json = body.to_string().into_bytes();
        Ok(Self {
            reserved_tokens: reservation(json.len(), conversation, model.settings.image_tokens),
            json,
            limit_field: rules.limit,
            estimate,
            changes,
        })
    }

    pub fn with_limit(mut self, max_tokens: u32) -> Vec<u8> {
        let name = self.limit_field;
        // The closing brace.
        self.json.pop();
        self.json
            .extend(format!(r#","{name}":{max_tokens}}}"#).bytes());
        self.json
    }
}

/// Numbers the calls of a conversation, because clients can write anything into their ids.
#[derive(Default)]
struct CallIds<'a>(HashMap<&'a str, usize>);

impl<'a> CallIds<'a> {
    fn of(&mut self, id: &'a str) -> String {
        let next = self.0.len();
        format!("call{:05}", self.0.entry(id).or_insert(next))
    }
}

fn reservation(body_bytes: usize, conversation: &Conversation, image_tokens: u32) -> u32 {
    let mut tokens = body_bytes;
    for image in conversation
        .messages
        .iter()
        .flat_map(|one| &one.attachments)
    {
        if let Source::Data(file) = &image.source {
            let base64_bytes = file.len().div_ceil(3) * 4;
            tokens = tokens.saturating_sub(base64_bytes) + image_tokens as usize;
        }
    }
    // The answer's limit is added to it.
    tokens.min(u32::MAX as usize / 2) as u32
}

fn message<'a>(message: &'a Message, thoughts: Thoughts, ids: &mut CallIds<'a>) -> Value {
    let role = match message.role {
        Role::System | Role::Developer => "system",
        Role::User => "user",
        Role::Assistant => "assistant",
        Role::Tool => "tool",
    };
    let mut written = json!({"role": role, "content": content(message)});
    if let Some(id) = &message.call_id {
        written["tool_call_id"] = ids.of(id).into();
    }
    if !message.calls.is_empty() {
        let calls = message.calls.iter().map(|call| {
            let function = json!({"name": call.name, "arguments": call.arguments});
            json!({"id": ids.of(&call.id), "type": "function", "function": function})
        });
        written["tool_calls"] = calls.collect();
    }
    match (thoughts, &message.reasoning) {
        (Thoughts::IfKnown | Thoughts::Required, Some(thoughts)) => {
            written["reasoning_content"] = thoughts.as_str().into()
        }
        (Thoughts::Required, None) if message.role == Role::Assistant => {
            written["reasoning_content"] = "".into()
        }
        _ => {}
    }
    written
}

fn content(message: &Message) -> Value {
    if message.attachments.is_empty() {
        return message.content.as_str().into();
    }
    let text = |text: &str| (!text.is_empty()).then(|| json!({"type": "text", "text": text}));
    let (mut parts, mut done) = (Vec::new(), 0);
    for image in &message.attachments {
        let Source::Data(file) = &image.source else {
            unreachable!("uploads were loaded");
        };
        let media_type = izar_documents::image::check_start(file).expect("it was checked");
        let url = format!("data:{media_type};base64,{}", BASE64_STANDARD.encode(file));
        parts.extend(text(&message.content[done..image.at]));
        parts.push(json!({"type": "image_url", "image_url": {"url": url}}));
        done = image.at;
    }
    parts.extend(text(&message.content[done..]));
    parts.into()
}

fn tool(tool: &Tool) -> Value {
    let listed = ["name", "description", "parameters", "strict"].into_iter();
    let given = listed.map(|name| (name.to_owned(), tool.definition["function"][name].clone()));
    let function: Map<_, _> = given.filter(|(_, value)| !value.is_null()).collect();
    json!({"type": "function", "function": function})
}

/// The number as the client wrote it. Widening 0.7 would give 0.699999988079071.
fn decimal(number: f32) -> Option<f64> {
    number.to_string().parse().ok()
}
