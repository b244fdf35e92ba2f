//! Visits each single text in the items of a request, and says whether it may be masked. Pure.

use std::collections::HashMap;

use izar_common::chat::{ChatMessage, ChatTool, MessageRole, ToolCall};
use serde_json::Value;

use super::{RequestTextPart, RequestTextRecency, RequestTextsToCheck};
use crate::error::Error;

/// A parsed schema needs many times its size. A longer one, which no local model takes, is one exact text.
const MAX_SCHEMA_BYTES_PARSED_FOR_MASKING: usize = 256 << 10;

/// Where a text is in its request, and what form it has.
#[derive(Debug, Clone, Copy)]
pub struct RequestTextDescriptor<'a> {
    pub field: &'a str,
    pub age: RequestTextRecency,
    pub form: MaskingTextKind,
    /// Whether images stand in it. They are placed by its line breaks.
    pub has_images: bool,
}

/// What kind of text it is. That decides whether and how it may be masked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaskingTextKind {
    Prose,
    /// The result of a tool, which is usually JSON.
    ToolResult,
    /// The arguments of a tool call: a JSON object.
    ToolArguments,
    /// A name or a value that the answer must repeat, so a mask would break it.
    Exact,
    /// The same for a JSON number, which cannot become a placeholder either.
    ExactNumber,
}

/// Returns the new text, if it changes.
type TextRewriteFn<'v> =
    dyn FnMut(RequestTextDescriptor<'_>, &str) -> Result<Option<String>, Error> + 'v;

/// The role of a JSON value inside a tool's definition or a schema.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonSchemaNodeRole {
    Schema,
    /// A map from names to schemas. The names may look like keywords.
    NamedSchemas,
    Annotation,
    Literal,
}

impl RequestTextsToCheck<'_> {
    pub fn visit(&mut self, visitor: &mut TextRewriteFn<'_>) -> Result<(), Error> {
        let field = self.prompt_field.as_str();
        let prose = |field| RequestTextDescriptor {
            field,
            age: RequestTextRecency::New,
            form: MaskingTextKind::Prose,
            has_images: false,
        };
        let exact = |field| prose(field).with_form(MaskingTextKind::Exact);
        for item in &mut self.items {
            match item {
                RequestTextPart::Instructions(text) => {
                    visit_string(prose("instructions"), text, visitor)?
                }
                RequestTextPart::ResponseSchema(text) => {
                    visit_schema(exact("response_format"), text, visitor)?
                }
                RequestTextPart::TemplateVariable(value) => visit_json(
                    prose("chat_template_kwargs"),
                    JsonSchemaNodeRole::Annotation,
                    value,
                    visitor,
                )?,
                RequestTextPart::StopString(text) => visit_string(exact("stop"), text, visitor)?,
                RequestTextPart::ToolChoiceName(name) => {
                    visit_string(exact("tool_choice"), name, visitor)?
                }
                RequestTextPart::Tools(tools) => {
                    for ChatTool { name, definition } in tools.iter_mut() {
                        visit_string(exact("tools"), name, visitor)?;
                        visit_json(
                            exact("tools"),
                            JsonSchemaNodeRole::Schema,
                            definition,
                            visitor,
                        )?;
                    }
                }
                RequestTextPart::Message(age, message) => {
                    let position = RequestTextDescriptor {
                        field,
                        age: *age,
                        form: MaskingTextKind::Prose,
                        has_images: false,
                    };
                    visit_message(position, message, visitor)?
                }
                RequestTextPart::Text(text) => visit_string(prose(field), text, visitor)?,
                RequestTextPart::Tokens { text, decoded: _ } => {
                    visit_string(prose(field), text, visitor)?
                }
            }
        }
        Ok(())
    }
}

impl RequestTextDescriptor<'_> {
    fn with_form(self, form: MaskingTextKind) -> Self {
        Self { form, ..self }
    }
}

impl JsonSchemaNodeRole {
    fn child(self, key: &str) -> Self {
        match (self, key) {
            (Self::Annotation | Self::Literal, _) => self,
            (Self::Schema, "description" | "title" | "example" | "examples" | "$comment") => {
                Self::Annotation
            }
            (Self::Schema, "enum" | "const" | "default" | "dependentRequired") => Self::Literal,
            (
                Self::Schema,
                "properties" | "patternProperties" | "$defs" | "definitions" | "dependentSchemas"
                | "dependencies",
            ) => Self::NamedSchemas,
            (Self::Schema | Self::NamedSchemas, _) => Self::Schema,
        }
    }
}

fn visit_message(
    position: RequestTextDescriptor<'_>,
    message: &mut ChatMessage,
    visitor: &mut TextRewriteFn<'_>,
) -> Result<(), Error> {
    // A provider gets numbers in place of the ids of tool calls. The ids are random, so a word list would match them by
    // chance.
    let ChatMessage {
        role,
        content,
        attachments,
        reasoning,
        calls,
        call_id: _,
        part_offsets: _,
    } = message;
    let content_position = match role {
        MessageRole::Tool => position.with_form(MaskingTextKind::ToolResult),
        MessageRole::System
        | MessageRole::Developer
        | MessageRole::User
        | MessageRole::Assistant => position,
    };
    if attachments.is_empty() {
        visit_string(content_position, content, visitor)?;
    } else {
        let image_offsets = attachments.iter_mut().map(|image| &mut image.offset);
        visit_text_with_images(content_position, content, image_offsets.collect(), visitor)?;
    }
    if let Some(reasoning) = reasoning {
        visit_string(position, reasoning, visitor)?;
    }
    for ToolCall {
        name,
        arguments,
        id: _,
    } in calls
    {
        visit_string(position.with_form(MaskingTextKind::Exact), name, visitor)?;
        visit_string(
            position.with_form(MaskingTextKind::ToolArguments),
            arguments,
            visitor,
        )?;
    }
    Ok(())
}

/// Visits a text that has images in it, with a line break for each image. An image ends a word, but a term may still
/// span it. A line break does both, and masking keeps line breaks.
fn visit_text_with_images(
    position: RequestTextDescriptor<'_>,
    content: &mut String,
    mut image_offsets: Vec<&mut usize>,
    visitor: &mut TextRewriteFn<'_>,
) -> Result<(), Error> {
    let mut bounds = vec![0];
    bounds.extend(image_offsets.iter().map(|at| **at));
    bounds.push(content.len());
    let parts: Vec<_> = bounds
        .windows(2)
        .map(|pair| &content[pair[0]..pair[1]])
        .collect();
    let line_counts: Vec<_> = parts.iter().map(|part| part.split('\n').count()).collect();
    let position = RequestTextDescriptor {
        has_images: true,
        ..position
    };
    let Some(changed) = visitor(position, &parts.join("\n"))? else {
        return Ok(());
    };

    let mut lines = changed.split('\n');
    content.clear();
    for (index, count) in line_counts.into_iter().enumerate() {
        *content += &lines.by_ref().take(count).collect::<Vec<_>>().join("\n");
        if let Some(at) = image_offsets.get_mut(index) {
            **at = content.len();
        }
    }
    Ok(())
}

/// Visits the texts in a JSON schema. A schema without a change keeps its formatting.
fn visit_schema(
    position: RequestTextDescriptor<'_>,
    text: &mut String,
    visitor: &mut TextRewriteFn<'_>,
) -> Result<(), Error> {
    let parsed = (text.len() <= MAX_SCHEMA_BYTES_PARSED_FOR_MASKING)
        .then(|| serde_json::from_str::<Value>(text));
    let Some(Ok(mut value)) = parsed else {
        return visit_string(position, text, visitor);
    };
    let mut is_changed = false;
    visit_json(
        position,
        JsonSchemaNodeRole::Schema,
        &mut value,
        &mut |position, text| visitor(position, text).inspect(|new| is_changed |= new.is_some()),
    )?;
    if is_changed {
        *text = value.to_string();
    }
    Ok(())
}

fn visit_json(
    position: RequestTextDescriptor<'_>,
    node_kind: JsonSchemaNodeRole,
    value: &mut Value,
    visitor: &mut TextRewriteFn<'_>,
) -> Result<(), Error> {
    let leaf_position = |exact_form| match node_kind {
        JsonSchemaNodeRole::Annotation => position.with_form(MaskingTextKind::Prose),
        JsonSchemaNodeRole::Schema
        | JsonSchemaNodeRole::NamedSchemas
        | JsonSchemaNodeRole::Literal => position.with_form(exact_form),
    };
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::String(text) => visit_string(leaf_position(MaskingTextKind::Exact), text, visitor)?,
        Value::Number(number) => {
            if let Some(changed) = visitor(
                leaf_position(MaskingTextKind::ExactNumber),
                &number.to_string(),
            )? {
                *value = changed.into();
            }
        }
        Value::Array(items) => {
            for item in items {
                visit_json(position, node_kind, item, visitor)?;
            }
        }
        Value::Object(fields) => {
            let mut renamed = HashMap::new();
            for (key, inner) in fields.iter_mut() {
                if let Some(changed) = visitor(position.with_form(MaskingTextKind::Exact), key)? {
                    renamed.insert(key.clone(), changed);
                }
                visit_json(position, node_kind.child(key), inner, visitor)?;
            }
            if !renamed.is_empty() {
                let old = std::mem::take(fields).into_iter();
                fields.extend(old.map(|(key, inner)| (renamed.remove(&key).unwrap_or(key), inner)));
            }
        }
    }
    Ok(())
}

fn visit_string(
    position: RequestTextDescriptor<'_>,
    text: &mut String,
    visitor: &mut TextRewriteFn<'_>,
) -> Result<(), Error> {
    if let Some(changed) = visitor(position, text)? {
        *text = changed;
    }
    Ok(())
}
