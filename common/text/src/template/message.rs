//! The fields of a message that a template sees. They are those that transformers gives it.

use std::borrow::Cow;

use izar_common::chat::{ChatMessage, MessageRole, ToolCall};
use minijinja::value::{Serde, Value};
use serde::Serialize;
use serde_json::{Value as JsonValue, json};

use super::SpecialTokenEscapeFn;
use super::capabilities::{TemplateCapabilities, TemplateToolArgumentsForm};

/// The length of an id that Mistral's templates accept.
const MISTRAL_CALL_ID_LEN: usize = 9;

#[derive(Debug, Serialize)]
pub(super) struct TemplateMessage<'a> {
    pub role: &'static str,
    pub content: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reasoning_content: Option<Cow<'a, str>>,
    /// The name of `reasoning_content` in the template of gpt-oss.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub thinking: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<TemplateToolCall<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tool_call_id: Option<Cow<'a, str>>,
}

#[derive(Debug, Serialize)]
pub(super) struct TemplateToolCall<'a> {
    id: Cow<'a, str>,
    r#type: &'static str,
    function: TemplateToolCallFunction<'a>,
}

#[derive(Debug, Serialize)]
struct TemplateToolCallFunction<'a> {
    name: Cow<'a, str>,
    arguments: JsonValue,
}

impl<'a> TemplateMessage<'a> {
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

pub(super) fn convert_all<'a>(
    messages: &'a [ChatMessage],
    hide: SpecialTokenEscapeFn<'_>,
    capabilities: &TemplateCapabilities,
) -> Vec<TemplateMessage<'a>> {
    let call = |call: &'a ToolCall| TemplateToolCall {
        id: convert_call_id(&call.id, hide, capabilities),
        r#type: "function",
        function: TemplateToolCallFunction {
            name: hide(&call.name),
            arguments: convert_arguments(call, hide, capabilities.arguments_form),
        },
    };
    let convert = |message: &'a ChatMessage| TemplateMessage {
        tool_calls: message.calls.iter().map(call).collect(),
        tool_call_id: message
            .call_id
            .as_deref()
            .map(|call| convert_call_id(call, hide, capabilities)),
        ..convert_without_calls(message, hide)
    };
    messages.iter().map(convert).collect()
}

/// The template variable `messages`. A content is a list of parts if it has one of the characters in `images`, or if
/// the template `needs_parts`.
pub(super) fn to_template_value(
    messages: &[TemplateMessage<'_>],
    images: &[char],
    needs_parts: bool,
) -> Value {
    let value = |message: &TemplateMessage<'_>| {
        let has_images = !images.is_empty() && message.content.contains(images);
        if !has_images && !needs_parts {
            return Value::from(Serde(message));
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
        Value::from(Serde(fields))
    };
    messages.iter().map(value).collect()
}

/// Converts a message without its calls.
pub(super) fn convert_without_calls<'a>(
    message: &'a ChatMessage,
    hide: SpecialTokenEscapeFn<'_>,
) -> TemplateMessage<'a> {
    let role = match message.role {
        MessageRole::System | MessageRole::Developer => "system",
        MessageRole::User => "user",
        MessageRole::Assistant => "assistant",
        MessageRole::Tool => "tool",
    };
    let reasoning = message.reasoning.as_deref().map(hide);
    TemplateMessage {
        thinking: reasoning.clone(),
        reasoning_content: reasoning,
        ..TemplateMessage::new(role, hide(&message.content))
    }
}

/// The arguments of a call in the form that the template expects. Clients write none as an empty
/// text. What is no object stays as it is.
fn convert_arguments(
    call: &ToolCall,
    hide: SpecialTokenEscapeFn<'_>,
    form: TemplateToolArgumentsForm,
) -> JsonValue {
    let text = arguments_text(call);
    match form {
        TemplateToolArgumentsForm::Text => hide(text).into(),
        TemplateToolArgumentsForm::Object => match serde_json::from_str(text) {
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
pub(super) fn map_strings(value: &JsonValue, hide: SpecialTokenEscapeFn<'_>) -> JsonValue {
    match value {
        JsonValue::String(text) => hide(text).into(),
        JsonValue::Array(items) => items.iter().map(|item| map_strings(item, hide)).collect(),
        JsonValue::Object(fields) => fields
            .iter()
            .map(|(key, value)| (hide(key).into_owned(), map_strings(value, hide)))
            .collect(),
        other => other.clone(),
    }
}

/// A call's id. Templates that accept only short ones get a hash of the others, so that a call and
/// its result still have the same.
fn convert_call_id<'a>(
    id: &'a str,
    hide: SpecialTokenEscapeFn<'_>,
    capabilities: &TemplateCapabilities,
) -> Cow<'a, str> {
    let is_short =
        id.len() == MISTRAL_CALL_ID_LEN && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if !capabilities.needs_short_ids || is_short {
        return hide(id);
    }
    // FNV-1a
    let hash = id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    // Nine hexadecimal digits are more than a conversation needs.
    format!("{hash:016x}")[..MISTRAL_CALL_ID_LEN]
        .to_owned()
        .into()
}
