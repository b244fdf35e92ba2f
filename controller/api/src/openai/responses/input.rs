//! The field `input` of a request for a response: items that become a conversation.

use izar_common::chat::{Message, Role, ToolCall};
use izar_common::id::TurnId;
use izar_inference::error::Error;
use izar_inference::input::{Options, Reference};
use izar_inference::transcript::{Transcript, UnknownCall};
use izar_text::reply::Kind;
use schemars::JsonSchema;
use serde::Deserialize;

use super::tools;
use crate::content::Content;
use crate::images::{self, Location};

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
}

/// Builds the conversation.
pub fn messages(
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
        None => return Err(Error::required("input")),
        Some(Content::Parts(items)) if items.is_empty() => {
            return Err(Error::invalid(
                "input",
                "`input` must have at least one item",
            ));
        }
        Some(Content::Text(text)) => transcript.say(Role::User, &text),
        Some(Content::Parts(items)) => {
            let newest = items
                .iter()
                .rposition(|item| item.role.as_deref() == Some("user"));
            for (i, item) in items.into_iter().enumerate() {
                add(
                    &mut transcript,
                    item,
                    &format!("input[{i}]"),
                    Some(i) == newest,
                    options,
                )?;
            }
        }
    }
    Ok(transcript.into_messages())
}

/// Adds an item. `path` is where it is in the body. `is_newest`: it is the user's last message.
fn add(
    transcript: &mut Transcript,
    item: Item,
    path: &str,
    is_newest: bool,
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
            transcript.add(join(role, content, &at("content"), is_newest, options)?);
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
                let joined = join(Role::Assistant, content, &at(field), true, options)?;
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
            let output = join(Role::Tool, output, &at("output"), false, options)?;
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

/// Joins all parts. With `is_needed`, none may be left out.
fn join(
    role: Role,
    content: Content<Part>,
    path: &str,
    is_needed: bool,
    options: &mut Options,
) -> Result<Message, Error> {
    let parts = match content {
        Content::Text(text) => return Ok(Message::new(role, text)),
        Content::Parts(parts) => parts,
    };
    let mut all = Message::new(role, "");
    for (i, part) in parts.into_iter().enumerate() {
        let own = || format!("{path}[{i}]");
        let at = |field: &str| format!("{path}[{i}].{field}");
        let (field, text) = match part.r#type.as_deref() {
            Some("input_text" | "output_text" | "summary_text" | "reasoning_text" | "text") => {
                ("text", part.text)
            }
            Some("refusal") => ("refusal", part.refusal),
            Some(kind) if images::is_image(kind) => {
                let source = images::source(&own(), part.image_url, part.file_id);
                options.attached.add(&mut all, own(), source, is_needed);
                continue;
            }
            Some(kind) => {
                if !is_needed && let Some(text) = options.omitted.medium(&own(), kind) {
                    all.content.push_str(&text);
                    continue;
                }
                let detail = format!("it is `{}`, and neither text nor an image", short(kind));
                return Err(Error::unsupported(&at("type"), &detail));
            }
            None => return Err(Error::required(&at("type"))),
        };
        all.content += &text.ok_or_else(|| Error::required(&at(field)))?;
    }
    Ok(all)
}

/// The beginning of a client's word, for an error.
fn short(word: &str) -> String {
    word.chars().take(40).collect()
}
