//! The field `input` of a Responses API request: items that become a conversation.

use izar_common::chat::{ChatMessage, MessageRole, ToolCall};
use izar_common::id::TurnId;
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::conversation_builder::{ConversationBuilder, OrphanToolResultError};
use izar_inference::error::Error;
use izar_inference::input::{AnswerItemReference, GenerationOptions};
use izar_inference::parts;
use izar_text::answer_parser::AnswerPartKind;
use schemars::JsonSchema;
use serde::Deserialize;

use super::tools;
use crate::content::TextOrParts;
use crate::images::{self, AttachmentSourceFields, FileIn};

/// The most item references in a request. Each may cost a read from disk.
const MAX_ITEM_REFERENCES: usize = 1024;

/// An item of the conversation. Which fields it has depends on its type.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Item {
    r#type: Option<String>,
    id: Option<String>,
    // A message, or thinking.
    role: Option<String>,
    content: Option<TextOrParts<Part>>,
    summary: Option<Vec<Part>>,
    // A call.
    call_id: Option<String>,
    name: Option<String>,
    arguments: Option<String>,
    namespace: Option<String>,
    input: Option<String>,
    // The result of a call.
    output: Option<TextOrParts<Part>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Part {
    r#type: Option<String>,
    text: Option<String>,
    refusal: Option<String>,
    image_url: Option<AttachmentSourceFields>,
    file_id: Option<String>,
    file_data: Option<String>,
    file_url: Option<String>,
    filename: Option<String>,
}

/// Builds the conversation from what the client sent in `field`.
pub fn parse_messages(
    field: &str,
    has_history: bool,
    input: Option<TextOrParts<Item>>,
    options: &mut GenerationOptions,
) -> Result<Vec<ChatMessage>, Error> {
    let mut builder = if has_history {
        ConversationBuilder::with_stored_history()
    } else {
        ConversationBuilder::default()
    };
    match input {
        None => return Err(Error::required(field)),
        Some(TextOrParts::Parts(items)) if items.is_empty() => {
            return Err(Error::invalid(
                field,
                format!("`{field}` must have at least one item"),
            ));
        }
        Some(TextOrParts::Text(text)) => builder.add_text(MessageRole::User, &text),
        Some(TextOrParts::Parts(items)) => {
            for (i, item) in items.into_iter().enumerate() {
                add_item(&mut builder, item, &format!("{field}[{i}]"), options)?;
            }
        }
    }
    Ok(builder.into_messages())
}

/// Adds an item. `path` is where it is in the body.
fn add_item(
    builder: &mut ConversationBuilder,
    item: Item,
    path: &str,
    options: &mut GenerationOptions,
) -> Result<(), Error> {
    let field_path = |field: &str| format!("{path}.{field}");
    match item.r#type.as_deref() {
        None if item.role.is_none() && item.content.is_none() && item.id.is_some() => {
            add_reference(builder, item.id, &field_path("id"), options)?
        }
        None | Some("message") => {
            let role = match item.role.as_deref() {
                Some("user") => MessageRole::User,
                Some("assistant") => MessageRole::Assistant,
                Some("system" | "developer") => MessageRole::System,
                _ => {
                    let field = field_path("role");
                    let message = format!("`{field}` must be user, assistant, system or developer");
                    return Err(Error::invalid(field, message));
                }
            };
            let content = item
                .content
                .ok_or_else(|| Error::required(&field_path("content")))?;
            let path = field_path("content");
            let mut message = message_from_content(role, content, &path, &mut options.attachments)?;
            parts::name_speaker(&mut message, item.name.as_deref());
            builder.add_message(message);
        }
        // Client agents send back all output. The retrieved passages were only for that earlier question.
        Some("file_search_call") => {}
        // The conversation began on a server that runs these tools.
        Some(
            kind @ ("web_search_call"
            | "code_interpreter_call"
            | "image_generation_call"
            | "mcp_call"
            | "mcp_list_tools"),
        ) => options.omissions.add(path, kind),
        Some("reasoning") => {
            let mut reasoning_text = |content: TextOrParts<Part>, field: &str| {
                let mut joined = message_from_content(
                    MessageRole::Assistant,
                    content,
                    &field_path(field),
                    &mut options.attachments,
                )?;
                parts::join(&mut joined, "\n");
                match joined.attachments.first() {
                    Some(image) => Err(Error::unsupported(&image.field, "thinking has only text")),
                    None => Ok(joined.content),
                }
            };
            let content = item
                .content
                .map(|content| reasoning_text(content, "content"));
            let reasoning = match content
                .transpose()?
                .filter(|reasoning_text| !reasoning_text.is_empty())
            {
                Some(reasoning) => reasoning,
                None => {
                    let summary = item.summary.unwrap_or_default();
                    reasoning_text(TextOrParts::Parts(summary), "summary")?
                }
            };
            if !reasoning.is_empty() {
                builder.add_reasoning(&reasoning);
            }
        }
        Some(kind @ ("function_call" | "custom_tool_call")) => {
            let required = |value: Option<String>, field| {
                value.ok_or_else(|| Error::required(&field_path(field)))
            };
            builder.add_tool_call(ToolCall {
                id: required(item.call_id, "call_id")?,
                name: tools::qualified_name(
                    item.namespace.as_deref(),
                    &required(item.name, "name")?,
                ),
                arguments: match kind {
                    "function_call" => required(item.arguments, "arguments")?,
                    _ => tools::wrap_custom_input(&required(item.input, "input")?),
                },
            });
        }
        Some("function_call_output" | "custom_tool_call_output") => {
            let field = field_path("call_id");
            let id = item.call_id.ok_or_else(|| Error::required(&field))?;
            let output = item
                .output
                .ok_or_else(|| Error::required(&field_path("output")))?;
            let output = message_from_content(
                MessageRole::Tool,
                output,
                &field_path("output"),
                &mut options.attachments,
            )?;
            builder
                .add_tool_result(id, output)
                .map_err(|OrphanToolResultError| {
                    let message =
                        format!("`{field}` is not the `call_id` of an earlier function call");
                    Error::invalid(&field, message)
                })?;
        }
        // Clients that expect a store refer to earlier items instead of sending them.
        Some("item_reference") => add_reference(builder, item.id, &field_path("id"), options)?,
        Some(kind) => {
            let detail = format!(
                "`{}` is not a type that Izar knows",
                truncate_for_error(kind)
            );
            return Err(Error::unsupported(&field_path("type"), &detail));
        }
    }
    Ok(())
}

/// Records a reference to a stored item, which admission resolves. `field` is where its id is in the body.
fn add_reference(
    builder: &mut ConversationBuilder,
    id: Option<String>,
    field: &str,
    options: &mut GenerationOptions,
) -> Result<(), Error> {
    let id = format!("{:.100}", id.ok_or_else(|| Error::required(field))?);
    // This id names a `file_search_call`, which is skipped like the item itself.
    if id.starts_with("fs_") {
        return Ok(());
    }
    if options.references.len() == MAX_ITEM_REFERENCES {
        let message = format!(
            "`{field}`: a request may refer to at most {MAX_ITEM_REFERENCES} items; use `previous_response_id`"
        );
        return Err(Error::invalid(field, message));
    }
    let Some(ParsedOutputItemId { kind, turn, index }) = parse_item_id(&id) else {
        return Err(Error::UnknownItem { id });
    };
    options.references.push(AnswerItemReference {
        id,
        turn,
        index,
        kind,
        message_index: builder.reserve_stored_item(),
    });
    Ok(())
}

/// The parts of an output item's id.
struct ParsedOutputItemId {
    kind: AnswerPartKind,
    turn: TurnId,
    index: usize,
}

fn parse_item_id(id: &str) -> Option<ParsedOutputItemId> {
    let (prefix, rest) = id.split_once('_')?;
    let (turn, index) = rest.split_once('_')?;
    let kind = match prefix {
        "msg" => AnswerPartKind::Text,
        "rs" => AnswerPartKind::Reasoning,
        "fc" => AnswerPartKind::Call(0),
        _ => return None,
    };
    let turn = u128::from_str_radix(turn, 16)
        .ok()
        .filter(|number| *number > 0)?;
    Some(ParsedOutputItemId {
        kind,
        turn: TurnId(turn),
        index: index.parse().ok()?,
    })
}

fn message_from_content(
    role: MessageRole,
    content: TextOrParts<Part>,
    path: &str,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<ChatMessage, Error> {
    let content_parts = match content {
        TextOrParts::Text(text) => return Ok(ChatMessage::new(role, text)),
        TextOrParts::Parts(parts) => parts,
    };
    let mut message = ChatMessage::new(role, "");
    for (i, part) in content_parts.into_iter().enumerate() {
        let field = format!("{path}[{i}]");
        let required = |text: Option<String>, name| {
            text.ok_or_else(|| Error::required(&format!("{field}.{name}")))
        };
        match part.r#type.as_deref() {
            Some("input_text" | "output_text" | "summary_text" | "reasoning_text" | "text") => {
                parts::push_text(&mut message, &required(part.text, "text")?)
            }
            Some("refusal") => parts::push_text(&mut message, &required(part.refusal, "refusal")?),
            Some(kind) if images::is_image(kind) => {
                let source = images::read_source(&field, part.image_url, part.file_id);
                attachments.add(&mut message, field, AttachmentKind::Image, source);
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
                .attach(&mut message, field, attachments);
            }
            kind => attachments.add_other(&mut message, field, kind)?,
        }
    }
    Ok(message)
}

/// The first characters of a client's string, to quote in an error.
fn truncate_for_error(word: &str) -> String {
    word.chars().take(40).collect()
}
