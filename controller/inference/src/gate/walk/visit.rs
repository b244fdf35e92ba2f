//! Visits each single text in the items of a request, and says whether it may be masked. Pure.

use std::collections::HashMap;

use izar_common::chat::{Message, Role, Tool, ToolCall};
use serde_json::Value;

use super::{Age, Item, Texts};
use crate::error::Error;

/// A parsed schema needs many times its size. A longer one, which no local model takes, is one exact text.
const PARSED_BYTES: usize = 256 << 10;

/// Where a text stands.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    pub field: &'a str,
    pub age: Age,
    pub form: Form,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Prose,
    /// The result of a tool, which is usually JSON.
    Result,
    /// A JSON object.
    Arguments,
    /// A name or a value that the answer must repeat, so a mask would break it.
    Exact,
    /// The same for a JSON number, which cannot become a placeholder either.
    ExactNumber,
}

/// Returns the new text, if it changes.
type Visitor<'v> = dyn FnMut(Place<'_>, &str) -> Result<Option<String>, Error> + 'v;

/// What a part of a tool's definition or of a schema is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Node {
    Schema,
    /// Schemas by names, which may look like keywords.
    Named,
    Explanation,
    Literal,
}

impl Texts<'_> {
    pub fn visit(&mut self, visitor: &mut Visitor<'_>) -> Result<(), Error> {
        let field = self.field.as_str();
        let prose = |field| Place {
            field,
            age: Age::New,
            form: Form::Prose,
        };
        let exact = |field| prose(field).with(Form::Exact);
        for item in &mut self.items {
            match item {
                Item::Instructions(text) => string(prose("instructions"), text, visitor)?,
                Item::Schema(text) => schema(exact("response_format"), text, visitor)?,
                Item::Variable(value) => json(
                    prose("chat_template_kwargs"),
                    Node::Explanation,
                    value,
                    visitor,
                )?,
                Item::Stop(text) => string(exact("stop"), text, visitor)?,
                Item::Choice(name) => string(exact("tool_choice"), name, visitor)?,
                Item::Tools(tools) => {
                    for Tool { name, definition } in tools.iter_mut() {
                        string(exact("tools"), name, visitor)?;
                        json(exact("tools"), Node::Schema, definition, visitor)?;
                    }
                }
                Item::Message(age, said) => {
                    let place = Place {
                        field,
                        age: *age,
                        form: Form::Prose,
                    };
                    message(place, said, visitor)?
                }
                Item::Text(text) => string(prose(field), text, visitor)?,
                Item::Tokens { text, decoded: _ } => string(prose(field), text, visitor)?,
            }
        }
        Ok(())
    }
}

impl Place<'_> {
    fn with(self, form: Form) -> Self {
        Self { form, ..self }
    }
}

impl Node {
    fn below(self, key: &str) -> Self {
        match (self, key) {
            (Self::Explanation | Self::Literal, _) => self,
            (Self::Schema, "description" | "title" | "example" | "examples" | "$comment") => {
                Self::Explanation
            }
            (Self::Schema, "enum" | "const" | "default" | "dependentRequired") => Self::Literal,
            (
                Self::Schema,
                "properties" | "patternProperties" | "$defs" | "definitions" | "dependentSchemas"
                | "dependencies",
            ) => Self::Named,
            (Self::Schema | Self::Named, _) => Self::Schema,
        }
    }
}

fn message(
    place: Place<'_>,
    message: &mut Message,
    visitor: &mut Visitor<'_>,
) -> Result<(), Error> {
    // A provider gets numbers for the ids of calls. They are random, so a list would match them by chance.
    let Message {
        role,
        content,
        attachments,
        reasoning,
        calls,
        call_id: _,
        seams: _,
    } = message;
    let said = match role {
        Role::Tool => place.with(Form::Result),
        Role::System | Role::Developer | Role::User | Role::Assistant => place,
    };
    if attachments.is_empty() {
        string(said, content, visitor)?;
    } else {
        let images = attachments.iter_mut().map(|image| &mut image.at);
        around_images(said, content, images.collect(), visitor)?;
    }
    if let Some(reasoning) = reasoning {
        string(place, reasoning, visitor)?;
    }
    for ToolCall {
        name,
        arguments,
        id: _,
    } in calls
    {
        string(place.with(Form::Exact), name, visitor)?;
        string(place.with(Form::Arguments), arguments, visitor)?;
    }
    Ok(())
}

/// An image ends a word, but a term may still span it. A line break does both, and masking keeps line breaks.
fn around_images(
    place: Place<'_>,
    content: &mut String,
    mut images: Vec<&mut usize>,
    visitor: &mut Visitor<'_>,
) -> Result<(), Error> {
    let mut bounds = vec![0];
    bounds.extend(images.iter().map(|at| **at));
    bounds.push(content.len());
    let parts: Vec<_> = bounds
        .windows(2)
        .map(|pair| &content[pair[0]..pair[1]])
        .collect();
    let counts: Vec<_> = parts.iter().map(|part| part.split('\n').count()).collect();
    let Some(changed) = visitor(place, &parts.join("\n"))? else {
        return Ok(());
    };

    let mut lines = changed.split('\n');
    content.clear();
    for (index, count) in counts.into_iter().enumerate() {
        *content += &lines.by_ref().take(count).collect::<Vec<_>>().join("\n");
        if let Some(at) = images.get_mut(index) {
            **at = content.len();
        }
    }
    Ok(())
}

/// A schema without a change keeps its spelling.
fn schema(place: Place<'_>, text: &mut String, visitor: &mut Visitor<'_>) -> Result<(), Error> {
    let parsed = (text.len() <= PARSED_BYTES).then(|| serde_json::from_str::<Value>(text));
    let Some(Ok(mut value)) = parsed else {
        return string(place, text, visitor);
    };
    let mut is_changed = false;
    json(place, Node::Schema, &mut value, &mut |place, text| {
        visitor(place, text).inspect(|new| is_changed |= new.is_some())
    })?;
    if is_changed {
        *text = value.to_string();
    }
    Ok(())
}

fn json(
    place: Place<'_>,
    node: Node,
    value: &mut Value,
    visitor: &mut Visitor<'_>,
) -> Result<(), Error> {
    let leaf = |exact| match node {
        Node::Explanation => place.with(Form::Prose),
        Node::Schema | Node::Named | Node::Literal => place.with(exact),
    };
    match value {
        Value::Null | Value::Bool(_) => {}
        Value::String(text) => string(leaf(Form::Exact), text, visitor)?,
        Value::Number(number) => {
            if let Some(changed) = visitor(leaf(Form::ExactNumber), &number.to_string())? {
                *value = changed.into();
            }
        }
        Value::Array(items) => {
            for item in items {
                json(place, node, item, visitor)?;
            }
        }
        Value::Object(fields) => {
            let mut renamed = HashMap::new();
            for (key, inner) in fields.iter_mut() {
                if let Some(changed) = visitor(place.with(Form::Exact), key)? {
                    renamed.insert(key.clone(), changed);
                }
                json(place, node.below(key), inner, visitor)?;
            }
            if !renamed.is_empty() {
                let old = std::mem::take(fields).into_iter();
                fields.extend(old.map(|(key, inner)| (renamed.remove(&key).unwrap_or(key), inner)));
            }
        }
    }
    Ok(())
}

fn string(place: Place<'_>, text: &mut String, visitor: &mut Visitor<'_>) -> Result<(), Error> {
    if let Some(changed) = visitor(place, text)? {
        *text = changed;
    }
    Ok(())
}
