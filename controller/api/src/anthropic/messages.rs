//! The fields `system` and `messages` of a request: blocks that become a conversation.

use izar_common::chat::{Message, Role, ToolCall};
use izar_inference::admit::files;
use izar_inference::attached::{Attached, Medium};
use izar_inference::error::Error;
use izar_inference::input::{self, Options};
use izar_inference::parts;
use izar_inference::transcript::{Transcript, UnknownCall};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::content::Content;
use crate::images::{self, Location};

/// Claude Code writes this line into its system prompt. It differs in every request, so with it no
/// prompt would be found in the cache. Only Anthropic's accounting reads it.
const BILLING: &str = "x-anthropic-billing-header:";

#[derive(Debug, Deserialize, JsonSchema)]
pub struct MessageIn {
    role: Option<String>,
    content: Option<Content<Block>>,
}

/// A content block. Which fields it has depends on its type.
#[derive(Debug, Deserialize, JsonSchema)]
struct Block {
    r#type: Option<String>,
    text: Option<String>,
    thinking: Option<String>,
    // An image or a document.
    source: Option<Location>,
    title: Option<String>,
    context: Option<String>,
    // A call.
    id: Option<String>,
    name: Option<String>,
    input: Option<Box<RawValue>>,
    // The result of a call.
    tool_use_id: Option<String>,
    content: Option<Content<Piece>>,
    is_error: Option<bool>,
}

/// A block that any message may have, and also the system prompt and a tool's result.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Piece {
    r#type: Option<String>,
    text: Option<String>,
    tool_name: Option<String>,
    source: Option<Location>,
    title: Option<String>,
    context: Option<String>,
}

/// Builds the conversation, and returns whether the answer continues its last message.
pub fn read(
    system: Option<Content<Piece>>,
    messages: Vec<MessageIn>,
    options: &mut Options,
) -> Result<(Vec<Message>, bool), Error> {
    let mut transcript = Transcript::default();
    for mut piece in system_pieces(system, &mut options.attached)? {
        if let Some(header) = piece.content.strip_prefix(BILLING) {
            piece.content = header
                .split_once('\n')
                .map_or("", |(_, rest)| rest)
                .to_owned();
        }
        if !input::is_blank(&piece) {
            transcript.add(piece);
        }
    }
    if messages.is_empty() {
        let message = "`messages` must have at least one message";
        return Err(Error::invalid("messages", message));
    }

    let mut continues = false;
    for (i, message) in messages.into_iter().enumerate() {
        let at = |field: &str| format!("messages[{i}].{field}");
        let role = match message.role.as_deref() {
            Some("user") => Role::User,
            Some("assistant") => Role::Assistant,
            Some("system") => Role::System,
            _ => {
                let field = at("role");
                let message = format!("`{field}` must be user, assistant or system");
                return Err(Error::invalid(&field, message));
            }
        };
        continues = role == Role::Assistant;
        match message
            .content
            .ok_or_else(|| Error::required(&at("content")))?
        {
            Content::Text(text) => transcript.say(role, &text),
            Content::Parts(blocks) => add(&mut transcript, role, blocks, &at("content"), options)?,
        }
    }

    let messages = transcript.into_messages();
    if continues && messages.last().is_some_and(|last| !last.calls.is_empty()) {
        let message = "the last message in `messages` calls tools; a message with their results \
                       (`tool_result`) must follow it";
        return Err(Error::invalid("messages", message));
    }
    Ok((messages, continues))
}

/// Adds the blocks of a message. `path` is where they are in the body. What a user says follows the results
/// beside it, because templates expect those right after their calls.
fn add(
    transcript: &mut Transcript,
    role: Role,
    blocks: Vec<Block>,
    path: &str,
    options: &mut Options,
) -> Result<(), Error> {
    let mut said = None;
    for (j, block) in blocks.into_iter().enumerate() {
        let path = format!("{path}[{j}]");
        let required = |value: Option<String>, field| {
            value.ok_or_else(|| Error::required(&format!("{path}.{field}")))
        };
        match (block.r#type.as_deref(), role) {
            (Some("thinking"), Role::Assistant) => {
                transcript.think(&required(block.thinking, "thinking")?)
            }
            // Only Anthropic's servers could read it.
            (Some("redacted_thinking"), Role::Assistant) => {}
            // The conversation began on a server that searches by itself.
            (Some(kind @ ("server_tool_use" | "web_search_tool_result")), Role::Assistant) => {
                options.omitted.add(&path, kind)
            }
            (Some("tool_use"), Role::Assistant) => transcript.call(ToolCall {
                id: required(block.id, "id")?,
                name: required(block.name, "name")?,
                arguments: block.input.map_or_else(
                    || "{}".to_owned(),
                    |input| crate::schema::compact(input.get()),
                ),
            }),
            (Some("tool_result"), Role::User) => {
                add_result(transcript, block, &path, &mut options.attached)?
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
                let said = said.get_or_insert_with(|| Message::new(role, ""));
                piece.add_to(said, path, &mut options.attached)?;
            }
        }
    }
    said.into_iter().for_each(|said| transcript.add(said));
    Ok(())
}

fn add_result(
    transcript: &mut Transcript,
    block: Block,
    path: &str,
    attached: &mut Attached,
) -> Result<(), Error> {
    let field = format!("{path}.tool_use_id");
    let id = block.tool_use_id.ok_or_else(|| Error::required(&field))?;
    let mut result = Message::new(Role::Tool, "");
    match block.content {
        Some(Content::Text(text)) => result.content = text,
        Some(Content::Parts(pieces)) => {
            for (i, piece) in pieces.into_iter().enumerate() {
                piece.add_to(&mut result, format!("{path}.content[{i}]"), attached)?;
            }
        }
        None => {}
    }
    if block.is_error == Some(true) {
        // Templates have no other way to say it.
        parts::prepend(&mut result, "Error: ");
    }
    transcript.result(id, result).map_err(|UnknownCall| {
        let message = format!("`{field}` is not the id of an earlier `tool_use` block");
        Error::invalid(&field, message)
    })
}

/// A message for each block of `system`.
fn system_pieces(
    content: Option<Content<Piece>>,
    attached: &mut Attached,
) -> Result<Vec<Message>, Error> {
    let pieces = match content {
        Some(Content::Text(text)) => return Ok(vec![Message::new(Role::System, text)]),
        Some(Content::Parts(pieces)) => pieces,
        None => Vec::new(),
    };
    let read = |(i, piece): (usize, Piece)| {
        let mut message = Message::new(Role::System, "");
        piece.add_to(&mut message, format!("system[{i}]"), attached)?;
        Ok(message)
    };
    pieces.into_iter().enumerate().map(read).collect()
}

impl Piece {
    fn add_to(
        self,
        message: &mut Message,
        path: String,
        attached: &mut Attached,
    ) -> Result<(), Error> {
        let required = |value: Option<String>, field| {
            value.ok_or_else(|| Error::required(&format!("{path}.{field}")))
        };
        match self.r#type.as_deref() {
            Some("text") => parts::push(message, &required(self.text, "text")?),
            // The result of a search for tools. The prompt already describes all of them.
            Some("tool_reference") if message.role == Role::Tool => {
                let name = required(self.tool_name, "tool_name")?;
                parts::push(message, &format!("The tool `{name}` is available."));
            }
            Some(kind) if images::is_image(kind) => {
                let source = images::source(&path, self.source, None);
                attached.add(message, path, Medium::Image, source);
            }
            Some("document") => {
                let (mut location, name) = (
                    self.source.unwrap_or_default(),
                    self.title.unwrap_or_default(),
                );
                if let Some(context) = &self.context {
                    parts::push(message, context);
                }
                match location.take_texts(&path) {
                    Ok(Some(texts)) => {
                        parts::push(message, &files::framed(&name, &texts.join("\n")))
                    }
                    texts => {
                        let source =
                            texts.and_then(|_| images::source(&path, Some(location), None));
                        attached.add(message, path, Medium::File(name), source);
                    }
                }
            }
            kind => attached.add_other(message, path, kind)?,
        }
        Ok(())
    }
}
