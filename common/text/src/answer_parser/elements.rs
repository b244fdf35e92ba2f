//! Arguments that a model writes as one element each, such as `<parameter=city>Paris</parameter>`,
//! turned into a JSON object while they are written.
//!
//! Most elements do not say whether `3` is a number or a text, so the tool's schema decides. Texts are emitted as they
//! come, all other values once they are complete.

use std::collections::HashSet;

use serde_json::Value;

use super::cursor::{AnswerTextCursor, TextPrefixMatchFailure};
use super::format::skip;
use super::{find_first_marker, longest_partial_marker};

/// The types of JSON values.
pub const JSON_TYPE_NAMES: [&str; 6] = ["object", "array", "string", "number", "boolean", "null"];

/// The tags around an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ArgumentTagStyle {
    #[default]
    Qwen,
    Dsml,
    SpacedDsml,
    Glm,
    MiniMax,
}

/// Parses the arguments of one call.
#[derive(Debug, Clone, Default)]
pub struct XmlArgumentsParser {
    tag_style: ArgumentTagStyle,
    state: XmlArgumentsState,
    /// The types that the current argument may have.
    types: Vec<&'static str>,
    /// Whether there was an argument before.
    has_previous: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum XmlArgumentsState {
    #[default]
    Start,
    BetweenElements,
    /// In a text, whose first quotation mark has been written.
    Text,
    /// In any other value.
    Value,
}

impl ArgumentTagStyle {
    /// What comes before a name.
    fn opening_tag(self) -> &'static str {
        match self {
            Self::Qwen => "<parameter=",
            Self::Glm => "<arg_key>",
            Self::MiniMax => "<parameter name=",
            Self::Dsml => "<｜DSML｜parameter name=\"",
            Self::SpacedDsml => "<｜DSML｜ parameter name=\"",
        }
    }

    /// What ends a value. DeepSeek's models sometimes shorten the closing tag or forget it; then the
    /// next line ends the value.
    fn end_markers(self) -> &'static [&'static str] {
        match self {
            Self::Qwen | Self::MiniMax => &["</parameter>"],
            Self::Glm => &["</arg_value>"],
            Self::Dsml => &[
                "</｜DSML｜parameter>",
                "</｜DSML｜>",
                "\n<｜DSML｜parameter name=",
                "\n</｜DSML｜invoke>",
            ],
            Self::SpacedDsml => &[
                "</｜DSML｜ parameter>",
                "</｜DSML｜>",
                "\n<｜DSML｜ parameter name=",
                "\n</｜DSML｜ invoke>",
            ],
        }
    }

    /// Splits a value from what follows its closing tag.
    fn split_value(self, pending: &str) -> Option<(&str, &str)> {
        let (at, end) = find_first_marker(pending, self.end_markers())?;
        let closing = if end.starts_with('\n') { 0 } else { end.len() };
        Some((&pending[..at], &pending[at + closing..]))
    }

    /// Qwen puts a text on lines of its own. Elsewhere, every character counts.
    fn trim(self, text: &str) -> &str {
        text.strip_suffix('\n')
            .filter(|_| self == Self::Qwen)
            .unwrap_or(text)
    }
}

impl XmlArgumentsParser {
    pub fn new(tag_style: ArgumentTagStyle) -> Self {
        Self {
            tag_style,
            ..Self::default()
        }
    }

    /// Parses from the front of `pending` and appends JSON to `out`. `schema` is that of all arguments. Returns whether
    /// the arguments are complete.
    pub fn parse(&mut self, pending: &mut String, schema: &Value, out: &mut String) -> bool {
        loop {
            match self.state {
                XmlArgumentsState::Start => {
                    out.push('{');
                    self.state = XmlArgumentsState::BetweenElements;
                }
                XmlArgumentsState::BetweenElements => {
                    match self.start_element(pending, schema, out) {
                        Ok(consumed) => drop(pending.drain(..consumed)),
                        Err(TextPrefixMatchFailure::Incomplete) => return false,
                        Err(TextPrefixMatchFailure::NoMatch) => {
                            out.push('}');
                            return true;
                        }
                    }
                }
                XmlArgumentsState::Text => {
                    let Some((text, rest)) = self.tag_style.split_value(pending) else {
                        let certain_len = pending.len()
                            - longest_partial_marker(pending, self.tag_style.end_markers());
                        let text = &pending[..certain_len];
                        let text = self.tag_style.trim(text);
                        let emitted_len = text.len();
                        push_json_escaped(text, out);
                        pending.drain(..emitted_len);
                        return false;
                    };
                    push_json_escaped(self.tag_style.trim(text), out);
                    out.push('"');
                    *pending = rest.to_owned();
                    self.state = XmlArgumentsState::BetweenElements;
                }
                XmlArgumentsState::Value => {
                    let Some((text, rest)) = self.tag_style.split_value(pending) else {
                        return false;
                    };
                    out.push_str(&to_json_value(self.tag_style.trim(text), &self.types));
                    *pending = rest.to_owned();
                    self.state = XmlArgumentsState::BetweenElements;
                }
            }
        }
    }

    /// Appends the part of the arguments that was still pending when the answer was cut off.
    pub fn flush_truncated(&self, pending: &str, out: &mut String) {
        let text = &pending
            [..pending.len() - longest_partial_marker(pending, self.tag_style.end_markers())];
        match self.state {
            XmlArgumentsState::Start | XmlArgumentsState::BetweenElements => {}
            XmlArgumentsState::Text => push_json_escaped(self.tag_style.trim(text), out),
            XmlArgumentsState::Value => out.push_str(text.trim()),
        }
    }

    /// Begins an element. Returns how many bytes that takes.
    fn start_element(
        &mut self,
        pending: &str,
        schema: &Value,
        out: &mut String,
    ) -> Result<usize, TextPrefixMatchFailure> {
        let mut input = AnswerTextCursor(pending);
        input.skip_blanks();
        input.expect(self.tag_style.opening_tag())?;
        let mut is_text = false;
        let name = match self.tag_style {
            ArgumentTagStyle::Qwen => {
                let name = input.take_until(">")?;
                skip(&mut input, "\n")?;
                name
            }
            ArgumentTagStyle::Glm => {
                let name = input.take_until("</arg_key>")?;
                input.skip_blanks();
                skip(&mut input, "<arg_value>")?;
                name.trim()
            }
            ArgumentTagStyle::MiniMax => input.take_until(">")?.trim_matches(['"', '\'', ' ']),
            ArgumentTagStyle::Dsml | ArgumentTagStyle::SpacedDsml => {
                let attributes = input.take_until("\">")?;
                let (name, string) = attributes
                    .rsplit_once("\" string=\"")
                    .unwrap_or((attributes, ""));
                is_text = string == "true";
                name
            }
        };
        self.types = if is_text {
            vec!["string"]
        } else {
            allowed_types(&schema["properties"][name], schema)
        };
        if self.has_previous {
            out.push_str(", ");
        }
        self.has_previous = true;
        out.push('"');
        push_json_escaped(name, out);
        out.push_str("\": ");

        self.state = XmlArgumentsState::Value;
        if self.types == ["string"] {
            out.push('"');
            self.state = XmlArgumentsState::Text;
        }
        Ok(pending.len() - input.0.len())
    }
}

/// Appends a text as it stands inside a JSON string.
fn push_json_escaped(text: &str, out: &mut String) {
    let quoted = Value::from(text).to_string();
    out.push_str(&quoted[1..quoted.len() - 1]);
}

/// The value that a text stands for, as JSON.
pub fn to_json_value(text: &str, types: &[&str]) -> String {
    if types == ["string"] {
        return Value::from(text).to_string();
    }
    // Templates show earlier values as Python writes them.
    let json = match text.trim() {
        "True" => "true",
        "False" => "false",
        "None" => "null",
        text => text,
    };
    match serde_json::from_str::<Value>(json) {
        Ok(value) if types.is_empty() || types.contains(&type_of(&value)) => json.to_owned(),
        _ => Value::from(text).to_string(),
    }
}

/// The name of a value's type in a schema.
pub fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The types that a schema allows, each once. `root_schema` is the schema that `$ref` refers to.
pub fn allowed_types(schema: &Value, root_schema: &Value) -> Vec<&'static str> {
    let mut type_names = HashSet::new();
    for schema in reachable_schemas(schema, root_schema) {
        let names = schema["type"].as_array().into_iter().flatten();
        type_names.extend(names.chain(schema.get("type")).filter_map(Value::as_str));
        for value in schema["enum"]
            .as_array()
            .into_iter()
            .flatten()
            .chain(schema.get("const"))
        {
            type_names.insert(type_of(value));
        }
    }
    if type_names.contains("integer") {
        type_names.insert("number");
    }
    JSON_TYPE_NAMES
        .into_iter()
        .filter(|name| type_names.contains(name))
        .collect()
}

/// A schema and all that it combines or refers to. Each reference is followed once.
pub fn reachable_schemas<'a>(schema: &'a Value, root_schema: &'a Value) -> Vec<&'a Value> {
    let mut schemas = Vec::new();
    let mut pending = vec![schema];
    let mut followed = HashSet::new();
    while let Some(schema) = pending.pop() {
        schemas.push(schema);
        for keyword in ["anyOf", "oneOf", "allOf"] {
            pending.extend(schema[keyword].as_array().into_iter().flatten());
        }
        let reference = schema["$ref"].as_str().filter(|to| followed.insert(*to));
        pending.extend(reference.and_then(|to| root_schema.pointer(to.strip_prefix('#')?)));
    }
    schemas
}
