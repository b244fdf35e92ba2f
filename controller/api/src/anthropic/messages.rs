//! The fields `system` and `messages` of a request: blocks that become a conversation.

use izar_common::chat::{ChatMessage, MessageRole, ToolCall};
use izar_inference::admit::files;
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::conversation_builder::{ConversationBuilder, OrphanToolResultError};
use izar_inference::error::Error;
use izar_inference::input::{self, GenerationOptions};
use izar_inference::parts;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::content::TextOrParts;
use crate::images::{self, AttachmentSourceFields};

/// Claude Code writes this line into its system prompt. It differs in every request, so with it no
/// prompt would be found in the cache. Only Anthropic's accounting reads it.
const CLAUDE_CODE_BILLING_PREFIX: &str = "x-anthropic-billing-header:";

#[derive(Debug, Deserialize, JsonSchema)]
pub struct MessageIn {
    role: Option<String>,
    content: Option<TextOrParts<Block>>,
}

/// A content block. Which fields it has depends on its type.
#[derive(Debug, Deserialize, JsonSchema)]
struct Block {
    r#type: Option<String>,
    text: Option<String>,
    thinking: Option<String>,
    // An image or a document.
    source: Option<AttachmentSourceFields>,
    title: Option<String>,
    context: Option<String>,
    // A call.
    id: Option<String>,
    name: Option<String>,
    input: Option<Box<RawValue>>,
    // The result of a call.
    tool_use_id: Option<String>,
    content: Option<TextOrParts<Piece>>,
    is_error: Option<bool>,
}

/// A block that any message may have, and also the system prompt and a tool's result.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Piece {
    r#type: Option<String>,
    text: Option<String>,
    tool_name: Option<String>,
    source: Option<AttachmentSourceFields>,
    title: Option<String>,
    context: Option<String>,
}

/// The messages of a request, beginning with those of its system prompt.
pub struct ParsedAnthropicMessages {
    pub messages: Vec<ChatMessage>,
    /// Whether the answer continues the last message.
    pub continues_last_message: bool,
}

/// Builds the conversation.
pub fn read_conversation(
    system: Option<TextOrParts<Piece>>,
    messages: Vec<MessageIn>,
    options: &mut GenerationOptions,
) -> Result<ParsedAnthropicMessages, Error> {
    let mut builder = ConversationBuilder::default();
    for mut piece in system_messages(system, &mut options.attachments)? {
        if let Some(header) = piece.content.strip_prefix(CLAUDE_CODE_BILLING_PREFIX) {
            piece.content = header
                .split_once('\n')
                .map_or("", |(_, rest)| rest)
                .to_owned();
        }
        if !input::is_blank(&piece) {
            builder.add_message(piece);
        }
    }
    if messages.is_empty() {
        let message = "`messages` must have at least one message";
        return Err(Error::invalid("messages", message));
    }

    let mut continues_last_message = false;
    for (i, message) in messages.into_iter().enumerate() {
        let path_of = |field: &str| format!("messages[{i}].{field}");
        let role = match message.role.as_deref() {
            Some("user") => MessageRole::User,
            Some("assistant") => MessageRole::Assistant,
            Some("system") => MessageRole::System,
            _ => {
                let field = path_of("role");
                let message = format!("`{field}` must be user, assistant or system");
                return Err(Error::invalid(&field, message));
            }
        };
        continues_last_message = role == MessageRole::Assistant;
        match message
            .content
            .ok_or_else(|| Error::required(&path_of("content")))?
        {
            TextOrParts::Text(text) => builder.add_text(role, &text),
            TextOrParts::Parts(blocks) => {
                add_blocks(&mut builder, role, blocks, &path_of("content"), options)?
            }
        }
    }

    let messages = builder.into_messages();
    if continues_last_message && messages.last().is_some_and(|last| !last.calls.is_empty()) {
        let message = "the last message in `messages` calls tools; a message with their results \
                       (`tool_result`) must follow it";
        return Err(Error::invalid("messages", message));
    }
    Ok(ParsedAnthropicMessages {
        messages,
        continues_last_message,
    })
}

/// Adds the blocks of a message. `path` is where they are in the body. A user's own content is added after the tool
/// results in the same message, because chat templates expect those right after their calls.
fn add_blocks(
    builder: &mut ConversationBuilder,
    role: MessageRole,
    blocks: Vec<Block>,
    path: &str,
    options: &mut GenerationOptions,
) -> Result<(), Error> {
    let mut message = None;
    for (j, block) in blocks.into_iter().enumerate() {
        let path = format!("{path}[{j}]");
        let required = |value: Option<String>, field| {
            value.ok_or_else(|| Error::required(&format!("{path}.{field}")))
        };
        match (block.r#type.as_deref(), role) {
            (Some("thinking"), MessageRole::Assistant) => {
                builder.add_reasoning(&required(block.thinking, "thinking")?)
            }
            // Only Anthropic's servers could read it.
            (Some("redacted_thinking"), MessageRole::Assistant) => {}
            // The conversation began on a server that searches by itself.
            (
                Some(kind @ ("server_tool_use" | "web_search_tool_result")),
                MessageRole::Assistant,
            ) => options.omissions.add(&path, kind),
            (Some("tool_use"), MessageRole::Assistant) => builder.add_tool_call(ToolCall {
                id: required(block.id, "id")?,
                name: required(block.name, "name")?,
                arguments: block.input.map_or_else(
                    || "{}".to_owned(),
                    |input| crate::schema::compact_json(input.get()),
                ),
            }),
            (Some("tool_result"), MessageRole::User) => {
                add_tool_result(builder, block, &path, &mut options.attachments)?
            }
            _ => {
                let Block {
                    r#type,
                    text,
                    source,
                    title,
                    context,
                    ..
                } = block;
                let piece = Piece {
                    r#type,
                    text,
                    tool_name: None,
                    source,
                    title,
                    context,
                };
                let message = message.get_or_insert_with(|| ChatMessage::new(role, ""));
                piece.add_to(message, path, &mut options.attachments)?;
            }
        }
    }
    message
        .into_iter()
        .for_each(|message| builder.add_message(message));
    Ok(())
}

fn add_tool_result(
    builder: &mut ConversationBuilder,
    block: Block,
    path: &str,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<(), Error> {
    let field = format!("{path}.tool_use_id");
    let id = block.tool_use_id.ok_or_else(|| Error::required(&field))?;
    let mut result = ChatMessage::new(MessageRole::Tool, "");
    match block.content {
        Some(TextOrParts::Text(text)) => result.content = text,
        Some(TextOrParts::Parts(pieces)) => {
            for (i, piece) in pieces.into_iter().enumerate() {
                piece.add_to(&mut result, format!("{path}.content[{i}]"), attachments)?;
            }
        }
        None => {}
    }
    if block.is_error == Some(true) {
        // Chat templates have no field for a tool's failure.
        parts::prepend(&mut result, "Error: ");
    }
    builder
        .add_tool_result(id, result)
        .map_err(|OrphanToolResultError| {
            let message = format!("`{field}` is not the id of an earlier `tool_use` block");
            Error::invalid(&field, message)
        })
}

/// A message for each block of `system`.
fn system_messages(
    content: Option<TextOrParts<Piece>>,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<Vec<ChatMessage>, Error> {
    let pieces = match content {
        Some(TextOrParts::Text(text)) => {
            return Ok(vec![ChatMessage::new(MessageRole::System, text)]);
        }
        Some(TextOrParts::Parts(pieces)) => pieces,
        None => Vec::new(),
    };
    let to_message = |(i, piece): (usize, Piece)| {
        let mut message = ChatMessage::new(MessageRole::System, "");
        piece.add_to(&mut message, format!("system[{i}]"), attachments)?;
        Ok(message)
    };
    pieces.into_iter().enumerate().map(to_message).collect()
}

impl Piece {
    fn add_to(
        self,
        message: &mut ChatMessage,
        path: String,
        attachments: &mut AttachmentKindsAndErrors,
    ) -> Result<(), Error> {
        let required = |value: Option<String>, field| {
            value.ok_or_else(|| Error::required(&format!("{path}.{field}")))
        };
        match self.r#type.as_deref() {
            Some("text") => parts::push_text(message, &required(self.text, "text")?),
            // The result of a search for tools. The prompt already describes all of them.
            Some("tool_reference") if message.role == MessageRole::Tool => {
                let name = required(self.tool_name, "tool_name")?;
                parts::push_text(message, &format!("The tool `{name}` is available."));
            }
            Some(kind) if images::is_image(kind) => {
                let source = images::read_source(&path, self.source, None);
                attachments.add(message, path, AttachmentKind::Image, source);
            }
            Some("document") => {
                let mut location = self.source.unwrap_or_default();
                let name = self.title.unwrap_or_default();
                if let Some(context) = &self.context {
                    parts::push_text(message, context);
                }
                match location.take_texts(&path) {
                    Ok(Some(texts)) => parts::push_text(
                        message,
                        &files::with_file_markers(&name, &texts.join("\n")),
                    ),
                    texts => {
                        let source =
                            texts.and_then(|_| images::read_source(&path, Some(location), None));
                        attachments.add(message, path, AttachmentKind::File(name), source);
                    }
                }
            }
            kind => attachments.add_other(message, path, kind)?,
        }
        Ok(())
    }
}
