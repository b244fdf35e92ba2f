//! Ollama's messages. Its tool calls need no ids, so a result is matched with its call here.

use izar_common::chat::{Message, Role, ToolCall};
use izar_inference::attached::{Attached, Medium};
use izar_inference::error::Error;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::images;

#[derive(Debug, Deserialize, JsonSchema)]
pub struct MessageIn {
    role: Option<String>,
    content: Option<String>,
    thinking: Option<String>,
    images: Option<Vec<String>>,
    tool_calls: Option<Vec<CallIn>>,
    // Of the result of a call.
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

/// The most calls of one message. Each result is looked up among them.
const CALLS: usize = 1024;

/// Builds the conversation.
pub fn read(given: Vec<MessageIn>, attached: &mut Attached) -> Result<Vec<Message>, Error> {
    let mut messages = Vec::new();
    // The ids and tools of the last answer's calls that have no result yet.
    let mut open: Vec<(String, String)> = Vec::new();
    for (i, one) in given.into_iter().enumerate() {
        let at = |field: &str| format!("messages[{i}].{field}");
        let role = role(one.role.as_deref(), &at("role"))?;
        let images = one.images.unwrap_or_default();
        let mut said = message(
            role,
            one.content.unwrap_or_default(),
            images,
            &at("images"),
            attached,
        );
        if role == Role::Assistant {
            said.reasoning = one.thinking.filter(|text| !text.is_empty());
            said.calls = calls(one.tool_calls.unwrap_or_default(), i)?;
            open = said
                .calls
                .iter()
                .map(|call| (call.id.clone(), call.name.clone()))
                .collect();
        } else if role == Role::Tool && !open.is_empty() {
            let by_id = open
                .iter()
                .position(|(id, _)| Some(id) == one.tool_call_id.as_ref());
            let by_name = open
                .iter()
                .position(|(_, name)| Some(name) == one.tool_name.as_ref());
            said.call_id = Some(open.remove(by_id.or(by_name).unwrap_or(0)).0);
        }
        messages.push(said);
    }
    Ok(messages)
}

/// A message whose images come before its text. `field` is where they are in the body.
pub fn message(
    role: Role,
    text: String,
    images: Vec<String>,
    field: &str,
    attached: &mut Attached,
) -> Message {
    let mut message = Message::new(role, "");
    for (at, image) in images.iter().enumerate() {
        let field = format!("{field}[{at}]");
        let source = images::inline(&field, image);
        attached.add(&mut message, field, Medium::Image, source);
    }
    message.content = text;
    message
}

fn role(role: Option<&str>, field: &str) -> Result<Role, Error> {
    match role.map(str::to_ascii_lowercase).as_deref() {
        Some("system" | "developer") => Ok(Role::System),
        Some("user") => Ok(Role::User),
        Some("assistant") => Ok(Role::Assistant),
        Some("tool") => Ok(Role::Tool),
        _ => Err(Error::invalid(
            field,
            format!("`{field}` must be system, user, assistant or tool"),
        )),
    }
}

/// Reads the calls of message `i`.
fn calls(given: Vec<CallIn>, i: usize) -> Result<Vec<ToolCall>, Error> {
    let field = format!("messages[{i}].tool_calls");
    if given.len() > CALLS {
        return Err(Error::invalid(
            &field,
            format!("`{field}` may have at most {CALLS} calls"),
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
            arguments: crate::schema::compact(arguments),
        })
    };
    given.into_iter().enumerate().map(call).collect()
}
