//! The fields of a message that a template sees. They are those that transformers gives it.

use std::borrow::Cow;

use izar_common::chat::{Message, Role, ToolCall};
use minijinja::value::Value;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::Hide;
use super::habits::{Arguments, Habits};

/// The length of an id that Mistral's templates accept.
const SHORT_ID: usize = 9;

#[derive(Debug, Serialize)]
pub(super) struct Shown<'a> {
    pub role: &'static str,
    pub content: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reasoning_content: Option<Cow<'a, str>>,
    /// The name of `reasoning_content` in the template of gpt-oss.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub thinking: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<ShownCall<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tool_call_id: Option<Cow<'a, str>>,
}

#[derive(Debug, Serialize)]
pub(super) struct ShownCall<'a> {
    id: Cow<'a, str>,
    r#type: &'static str,
    function: ShownFunction<'a>,
}

#[derive(Debug, Serialize)]
struct ShownFunction<'a> {
    name: Cow<'a, str>,
    arguments: Json,
}

impl<'a> Shown<'a> {
    pub(super) fn new(role: &'static str, content: impl Into<Cow<'a, str>>) -> Self {
        Self {
            role,
            content: content.into(),
            reasoning_content: None,
            thinking: None,
            tool_calls: Vec::new(),
            tool_call_id: None,
        }
    }
}

pub(super) fn all<'a>(messages: &'a [Message], hide: Hide<'_>, habits: &Habits) -> Vec<Shown<'a>> {
    let call = |call: &'a ToolCall| ShownCall {
        id: id(&call.id, hide, habits),
        r#type: "function",
        function: ShownFunction {
            name: hide(&call.name),
            arguments: arguments(call, hide, habits.arguments),
        },
    };
    let one = |message: &'a Message| Shown {
        tool_calls: message.calls.iter().map(call).collect(),
        tool_call_id: message
            .call_id
            .as_deref()
            .map(|call| id(call, hide, habits)),
        ..plain(message, hide)
    };
    messages.iter().map(one).collect()
}

/// The variable `messages`. A content is a list of parts if it has one of the characters in `images`,
/// or if the template `needs_parts`.
pub(super) fn values(messages: &[Shown<'_>], images: &[char], needs_parts: bool) -> Value {
    let value = |message: &Shown<'_>| {
        let has_images = !images.is_empty() && message.content.contains(images);
        if !has_images && !needs_parts {
            return Value::from_serialize(message);
        }
        let mut parts = Vec::new();
        for (index, text) in message.content.split(images).enumerate() {
            if index > 0 {
                parts.push(json!({"type": "image"}));
            }
            if !text.is_empty() || !has_images {
                parts.push(json!({"type": "text", "text": text}));
            }
        }
        let mut fields = json!(message);
        fields["content"] = parts.into();
        Value::from_serialize(fields)
    };
    messages.iter().map(value).collect()
}

/// A message without its calls.
pub(super) fn plain<'a>(message: &'a Message, hide: Hide<'_>) -> Shown<'a> {
    let role = match message.role {
        Role::System | Role::Developer => "system",
        Role::User => "user",
        Role::Assistant => "assistant",
        Role::Tool => "tool",
    };
    let reasoning = message.reasoning.as_deref().map(hide);
    Shown {
        thinking: reasoning.clone(),
        reasoning_content: reasoning,
        ..Shown::new(role, hide(&message.content))
    }
}

/// The arguments of a call in the form that the template expects. Clients write none as an empty
/// text. What is no object stays as it is.
fn arguments(call: &ToolCall, hide: Hide<'_>, form: Arguments) -> Json {
    let text = arguments_text(call);
    match form {
        Arguments::Text => hide(text).into(),
        Arguments::Object => match serde_json::from_str(text) {
            Ok(arguments) => map_strings(&arguments, hide),
            Err(_) => hide(text).into(),
        },
    }
}

/// The arguments of a call as JSON text.
pub(super) fn arguments_text(call: &ToolCall) -> &str {
    match call.arguments.trim() {
        "" => "{}",
        text => text,
    }
}

/// Replaces all strings in a JSON value, and the keys of its objects.
pub(super) fn map_strings(value: &Json, hide: Hide<'_>) -> Json {
    match value {
        Json::String(text) => hide(text).into(),
        Json::Array(items) => items.iter().map(|item| map_strings(item, hide)).collect(),
        Json::Object(fields) => fields
            .iter()
            .map(|(key, value)| (hide(key).into_owned(), map_strings(value, hide)))
            .collect(),
        other => other.clone(),
    }
}

/// A call's id. Templates that accept only short ones get a hash of the others, so that a call and
/// its result still have the same.
fn id<'a>(id: &'a str, hide: Hide<'_>, habits: &Habits) -> Cow<'a, str> {
    let is_short = id.len() == SHORT_ID && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if !habits.short_ids || is_short {
        return hide(id);
    }
    // FNV-1a
    let hash = id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    // Nine hexadecimal digits are more than a conversation needs.
    format!("{hash:016x}")[..SHORT_ID].to_owned().into()
}
