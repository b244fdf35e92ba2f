//! Ollama's messages. Its tool calls need no ids, so a result is matched with its call here.

use izar_common::chat::{ChatMessage, MessageRole, ToolCall};
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::error::Error;
use izar_inference::parts;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::images;

#[derive(Debug, Deserialize, JsonSchema)]
pub struct MessageIn {
    role: Option<String>,
    name: Option<String>,
    content: Option<String>,
    thinking: Option<String>,
    images: Option<Vec<String>>,
    tool_calls: Option<Vec<CallIn>>,
    // These two are for the result of a tool call.
    tool_name: Option<String>,
    tool_call_id: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct CallIn {
    id: Option<String>,
    function: FunctionIn,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct FunctionIn {
    name: String,
    arguments: Option<Box<RawValue>>,
}

/// The maximum number of tool calls in one message. Each result is looked up among them.
const MAX_MESSAGE_TOOL_CALLS: usize = 1024;

/// Builds the conversation.
pub fn read_conversation(
    messages_in: Vec<MessageIn>,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<Vec<ChatMessage>, Error> {
    let mut messages = Vec::new();
    // The ids and tools of the last answer's calls that have no result yet.
    let mut open_calls: Vec<(String, String)> = Vec::new();
    for (i, message_in) in messages_in.into_iter().enumerate() {
        let path_of = |field: &str| format!("messages[{i}].{field}");
        let role = parse_role(message_in.role.as_deref(), &path_of("role"))?;
        let images = message_in.images.unwrap_or_default();
        let mut message = message_with_images(
            role,
            message_in.content.unwrap_or_default(),
            images,
            &path_of("images"),
            attachments,
        );
        if role == MessageRole::Assistant {
            message.reasoning = message_in.thinking.filter(|text| !text.is_empty());
            message.calls = read_tool_calls(message_in.tool_calls.unwrap_or_default(), i)?;
            open_calls = message
                .calls
                .iter()
                .map(|call| (call.id.clone(), call.name.clone()))
                .collect();
        } else if role == MessageRole::Tool && !open_calls.is_empty() {
            let by_id = open_calls
                .iter()
                .position(|(id, _)| Some(id) == message_in.tool_call_id.as_ref());
            let by_name = open_calls
                .iter()
                .position(|(_, name)| Some(name) == message_in.tool_name.as_ref());
            message.call_id = Some(open_calls.remove(by_id.or(by_name).unwrap_or(0)).0);
        }
        parts::name_speaker(&mut message, message_in.name.as_deref());
        messages.push(message);
    }
    Ok(messages)
}

/// A message whose images come before its text. `field` is where they are in the body.
pub fn message_with_images(
    role: MessageRole,
    text: String,
    images: Vec<String>,
    field: &str,
    attachments: &mut AttachmentKindsAndErrors,
) -> ChatMessage {
    let mut message = ChatMessage::new(role, "");
    for (at, image) in images.iter().enumerate() {
        let field = format!("{field}[{at}]");
        let source = images::decode_inline(&field, image);
        attachments.add(&mut message, field, AttachmentKind::Image, source);
    }
    message.content = text;
    message
}

fn parse_role(role: Option<&str>, field: &str) -> Result<MessageRole, Error> {
    match role.map(str::to_ascii_lowercase).as_deref() {
        Some("system" | "developer") => Ok(MessageRole::System),
        Some("user") => Ok(MessageRole::User),
        Some("assistant") => Ok(MessageRole::Assistant),
        Some("tool") => Ok(MessageRole::Tool),
        _ => Err(Error::invalid(
            field,
            format!("`{field}` must be system, user, assistant or tool"),
        )),
    }
}

/// Reads the calls of message `i`.
fn read_tool_calls(calls_in: Vec<CallIn>, i: usize) -> Result<Vec<ToolCall>, Error> {
    let field = format!("messages[{i}].tool_calls");
    if calls_in.len() > MAX_MESSAGE_TOOL_CALLS {
        return Err(Error::invalid(
            &field,
            format!("`{field}` may have at most {MAX_MESSAGE_TOOL_CALLS} calls"),
        ));
    }
    let call = |(j, call): (usize, CallIn)| {
        let arguments = call
            .function
            .arguments
            .as_deref()
            .map_or("{}", RawValue::get);
        if !arguments.starts_with('{') {
            let field = format!("{field}[{j}].function.arguments");
            return Err(Error::invalid(
                &field,
                format!("`{field}` must be an object"),
            ));
        }
        Ok(ToolCall {
            // Some encoders sort calls by their ids.
            id: call
                .id
                .filter(|id| !id.is_empty())
                .unwrap_or_else(|| format!("call_{i}_{j:04}")),
            name: call.function.name,
            arguments: crate::schema::compact_json(arguments),
        })
    };
    calls_in.into_iter().enumerate().map(call).collect()
}
