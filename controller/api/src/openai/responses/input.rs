//! The field `input` of a request for a response: items that become a conversation.

use izar_common::chat::{Message, Role, ToolCall};
use izar_common::id::TurnId;
use izar_inference::attached::{Attached, Medium};
use izar_inference::error::Error;
use izar_inference::input::{Options, Reference};
use izar_inference::parts;
use izar_inference::transcript::{Transcript, UnknownCall};
use izar_text::reply::Kind;
use schemars::JsonSchema;
use serde::Deserialize;

use super::tools;
use crate::content::Content;
use crate::images::{self, FileIn, Location};

/// The most references of a request. Each may cost a read from disk.
const REFERENCES: usize = 1024;

/// An item of the conversation. Which fields it has depends on its type.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Item {
    r#type: Option<String>,
    id: Option<String>,
    // A message, or thinking.
    role: Option<String>,
    content: Option<Content<Part>>,
    summary: Option<Vec<Part>>,
    // A call.
    call_id: Option<String>,
    name: Option<String>,
    arguments: Option<String>,
    namespace: Option<String>,
    input: Option<String>,
    // The result of a call.
    output: Option<Content<Part>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Part {
    r#type: Option<String>,
    text: Option<String>,
    refusal: Option<String>,
    image_url: Option<Location>,
    file_id: Option<String>,
    file_data: Option<String>,
    file_url: Option<String>,
    filename: Option<String>,
}

/// Builds the conversation from what the client sent in `field`.
pub fn messages(
    field: &str,
    has_past: bool,
    input: Option<Content<Item>>,
    options: &mut Options,
) -> Result<Vec<Message>, Error> {
    let mut transcript = if has_past {
        Transcript::continued()
    } else {
        Transcript::default()
    };
    match input {
        None => return Err(Error::required(field)),
        Some(Content::Parts(items)) if items.is_empty() => {
            return Err(Error::invalid(
                field,
                format!("`{field}` must have at least one item"),
            ));
        }
        Some(Content::Text(text)) => transcript.say(Role::User, &text),
        Some(Content::Parts(items)) => {
            for (i, item) in items.into_iter().enumerate() {
                add(&mut transcript, item, &format!("{field}[{i}]"), options)?;
            }
        }
    }
    Ok(transcript.into_messages())
}

/// Adds an item. `path` is where it is in the body.
fn add(
    transcript: &mut Transcript,
    item: Item,
    path: &str,
    options: &mut Options,
) -> Result<(), Error> {
    let at = |field: &str| format!("{path}.{field}");
    match item.r#type.as_deref() {
        None if item.role.is_none() && item.content.is_none() && item.id.is_some() => {
            refer(transcript, item.id, &at("id"), options)?
        }
        None | Some("message") => {
            let role = match item.role.as_deref() {
                Some("user") => Role::User,
                Some("assistant") => Role::Assistant,
                Some("system" | "developer") => Role::System,
                _ => {
                    let field = at("role");
                    let message = format!("`{field}` must be user, assistant, system or developer");
                    return Err(Error::invalid(field, message));
                }
            };
            let content = item
                .content
                .ok_or_else(|| Error::required(&at("content")))?;
            transcript.add(of_parts(
                role,
                content,
                &at("content"),
                &mut options.attached,
            )?);
        }
        // Agents send back all output. The passages were only for that question.
        Some("file_search_call") => {}
        // The conversation began on a server that runs these tools.
        Some(
            kind @ ("web_search_call"
            | "code_interpreter_call"
            | "image_generation_call"
            | "mcp_call"
            | "mcp_list_tools"),
        ) => options.omitted.add(path, kind),
        Some("reasoning") => {
            let mut text = |content: Content<Part>, field: &str| {
                let mut joined =
                    of_parts(Role::Assistant, content, &at(field), &mut options.attached)?;
                parts::join(&mut joined, "\n");
                match joined.attachments.first() {
                    Some(image) => Err(Error::unsupported(&image.field, "thinking has only text")),
                    None => Ok(joined.content),
                }
            };
            let content = item.content.map(|content| text(content, "content"));
            let thought = match content.transpose()?.filter(|text| !text.is_empty()) {
                Some(thought) => thought,
                None => {
                    let summary = item.summary.unwrap_or_default();
                    text(Content::Parts(summary), "summary")?
                }
            };
            if !thought.is_empty() {
                transcript.think(&thought);
            }
        }
        Some(kind @ ("function_call" | "custom_tool_call")) => {
            let required =
                |value: Option<String>, field| value.ok_or_else(|| Error::required(&at(field)));
            transcript.call(ToolCall {
                id: required(item.call_id, "call_id")?,
                name: tools::full_name(item.namespace.as_deref(), &required(item.name, "name")?),
                arguments: match kind {
                    "function_call" => required(item.arguments, "arguments")?,
                    _ => tools::custom_arguments(&required(item.input, "input")?),
                },
            });
        }
        Some("function_call_output" | "custom_tool_call_output") => {
            let field = at("call_id");
            let id = item.call_id.ok_or_else(|| Error::required(&field))?;
            let output = item.output.ok_or_else(|| Error::required(&at("output")))?;
            let output = of_parts(Role::Tool, output, &at("output"), &mut options.attached)?;
            transcript.result(id, output).map_err(|UnknownCall| {
                let message = format!("`{field}` is not the `call_id` of an earlier function call");
                Error::invalid(&field, message)
            })?;
        }
        // Clients that expect a store refer to earlier items instead of sending them.
        Some("item_reference") => refer(transcript, item.id, &at("id"), options)?,
        Some(kind) => {
            let detail = format!("`{}` is not a type that Izar knows", short(kind));
            return Err(Error::unsupported(&at("type"), &detail));
        }
    }
    Ok(())
}

/// Notes a stored item, which `admit` adds. `field` is where its id is in the body.
fn refer(
    transcript: &mut Transcript,
    id: Option<String>,
    field: &str,
    options: &mut Options,
) -> Result<(), Error> {
    let id = format!("{:.100}", id.ok_or_else(|| Error::required(field))?);
    // A search of knowledge bases, which is skipped like the item itself.
    if id.starts_with("fs_") {
        return Ok(());
    }
    if options.references.len() == REFERENCES {
        let message = format!(
            "`{field}`: a request may refer to at most {REFERENCES} items; use `previous_response_id`"
        );
        return Err(Error::invalid(field, message));
    }
    let Some((kind, turn, index)) = place(&id) else {
        return Err(Error::UnknownItem { id });
    };
    options.references.push(Reference {
        id,
        turn,
        index,
        kind,
        message: transcript.reserve(),
    });
    Ok(())
}

/// Reads an id that `output` has made.
fn place(id: &str) -> Option<(Kind, TurnId, usize)> {
    let (prefix, rest) = id.split_once('_')?;
    let (turn, index) = rest.split_once('_')?;
    let kind = match prefix {
        "msg" => Kind::Text,
        "rs" => Kind::Reasoning,
        "fc" => Kind::Call(0),
        _ => return None,
    };
    let turn = u128::from_str_radix(turn, 16)
        .ok()
        .filter(|number| *number > 0)?;
    Some((kind, TurnId(turn), index.parse().ok()?))
}

fn of_parts(
    role: Role,
    content: Content<Part>,
    path: &str,
    attached: &mut Attached,
) -> Result<Message, Error> {
    let given = match content {
        Content::Text(text) => return Ok(Message::new(role, text)),
        Content::Parts(parts) => parts,
    };
    let mut message = Message::new(role, "");
    for (i, part) in given.into_iter().enumerate() {
        let field = format!("{path}[{i}]");
        let required = |text: Option<String>, name| {
            text.ok_or_else(|| Error::required(&format!("{field}.{name}")))
        };
        match part.r#type.as_deref() {
            Some("input_text" | "output_text" | "summary_text" | "reasoning_text" | "text") => {
                parts::push(&mut message, &required(part.text, "text")?)
            }
            Some("refusal") => parts::push(&mut message, &required(part.refusal, "refusal")?),
            Some(kind) if images::is_image(kind) => {
                let source = images::source(&field, part.image_url, part.file_id);
                attached.add(&mut message, field, Medium::Image, source);
            }
            Some("input_file" | "file") => {
                let Part {
                    file_data,
                    file_url,
                    file_id,
                    filename,
                    ..
                } = part;
                FileIn {
                    file_data,
                    file_url,
                    file_id,
                    filename,
                }
                .attach(&mut message, field, attached);
            }
            kind => attached.add_other(&mut message, field, kind)?,
        }
    }
    Ok(message)
}

/// The beginning of a client's word, for an error.
fn short(word: &str) -> String {
    word.chars().take(40).collect()
}
