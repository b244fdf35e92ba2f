//! Arguments that a model writes as one element each, such as `<parameter=city>Paris</parameter>`,
//! turned into a JSON object while they are written.
//!
//! Most elements do not say whether `3` is a number or a text, so the tool's schema decides. Texts
//! are passed on as they come, all other values once they are complete.

use std::collections::HashSet;

use serde_json::Value;

use super::format::skip;
use super::input::{Input, Miss};
use super::{first_marker, half_markers};

/// The types of JSON values.
pub const TYPES: [&str; 6] = ["object", "array", "string", "number", "boolean", "null"];

/// The tags around an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Spelling {
    #[default]
    Qwen,
    Dsml,
    SpacedDsml,
    Glm,
    MiniMax,
}

/// Reads the arguments of one call.
#[derive(Debug, Clone, Default)]
pub struct Elements {
    spelling: Spelling,
    place: Place,
    /// The types that the current argument may have.
    types: Vec<&'static str>,
    /// Whether there was an argument before.
    continues: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Place {
    #[default]
    Begin,
    BetweenElements,
    /// In a text, whose first quotation mark has been written.
    Text,
    /// In any other value.
    Value,
}

impl Spelling {
    /// What comes before a name.
    fn opening(self) -> &'static str {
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
    fn ends(self) -> &'static [&'static str] {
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
    fn split(self, held: &str) -> Option<(&str, &str)> {
        let (at, end) = first_marker(held, self.ends())?;
        let closing = if end.starts_with('\n') { 0 } else { end.len() };
        Some((&held[..at], &held[at + closing..]))
    }

    /// Qwen puts a text on lines of its own. Elsewhere, every character counts.
    fn trim(self, text: &str) -> &str {
        text.strip_suffix('\n')
            .filter(|_| self == Self::Qwen)
            .unwrap_or(text)
    }
}

impl Elements {
    pub fn new(spelling: Spelling) -> Self {
        Self {
            spelling,
            ..Self::default()
        }
    }

    /// Reads from the front of `held` and appends JSON to `out`. `schema` is that of all arguments.
    /// Returns whether the arguments are complete.
    pub fn read(&mut self, held: &mut String, schema: &Value, out: &mut String) -> bool {
        loop {
            match self.place {
                Place::Begin => {
                    out.push('{');
                    self.place = Place::BetweenElements;
                }
                Place::BetweenElements => match self.begin(held, schema, out) {
                    Ok(read) => drop(held.drain(..read)),
                    Err(Miss::More) => return false,
                    Err(Miss::Never) => {
                        out.push('}');
                        return true;
                    }
                },
                Place::Text => {
                    let Some((text, rest)) = self.spelling.split(held) else {
                        let sure = held.len() - half_markers(held, self.spelling.ends());
                        let text = &held[..sure];
                        let text = self.spelling.trim(text);
                        let written = text.len();
                        escape(text, out);
                        held.drain(..written);
                        return false;
                    };
                    escape(self.spelling.trim(text), out);
                    out.push('"');
                    *held = rest.to_owned();
                    self.place = Place::BetweenElements;
                }
                Place::Value => {
                    let Some((text, rest)) = self.spelling.split(held) else {
                        return false;
                    };
                    out.push_str(&value(self.spelling.trim(text), &self.types));
                    *held = rest.to_owned();
                    self.place = Place::BetweenElements;
                }
            }
        }
    }

    /// The part of the arguments that was still held back when the answer was cut.
    pub fn cut(&self, held: &str, out: &mut String) {
        let text = &held[..held.len() - half_markers(held, self.spelling.ends())];
        match self.place {
            Place::Begin | Place::BetweenElements => {}
            Place::Text => escape(self.spelling.trim(text), out),
            Place::Value => out.push_str(text.trim()),
        }
    }

    /// Begins an element. Returns how many bytes that takes.
    fn begin(&mut self, held: &str, schema: &Value, out: &mut String) -> Result<usize, Miss> {
        let mut input = Input(held);
        input.blanks();
        input.word(self.spelling.opening())?;
        let mut is_text = false;
        let name = match self.spelling {
            Spelling::Qwen => {
                let name = input.until(">")?;
                skip(&mut input, "\n")?;
                name
            }
            Spelling::Glm => {
                let name = input.until("</arg_key>")?;
                input.blanks();
                skip(&mut input, "<arg_value>")?;
                name.trim()
            }
            Spelling::MiniMax => input.until(">")?.trim_matches(['"', '\'', ' ']),
            Spelling::Dsml | Spelling::SpacedDsml => {
                let attributes = input.until("\">")?;
                let (name, string) = attributes
                    .rsplit_once("\" string=\"")
                    .unwrap_or((attributes, ""));
                is_text = string == "true";
                name
            }
        };
        self.types = match is_text {
            true => vec!["string"],
            false => types(&schema["properties"][name], schema),
        };
        if self.continues {
            out.push_str(", ");
        }
        self.continues = true;
        out.push('"');
        escape(name, out);
        out.push_str("\": ");

        self.place = Place::Value;
        if self.types == ["string"] {
            out.push('"');
            self.place = Place::Text;
        }
        Ok(held.len() - input.0.len())
    }
}

/// Appends a text as it stands inside a JSON string.
fn escape(text: &str, out: &mut String) {
    let quoted = Value::from(text).to_string();
    out.push_str(&quoted[1..quoted.len() - 1]);
}

/// The value that a text stands for, as JSON.
pub fn value(text: &str, types: &[&str]) -> String {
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

/// The types that a schema allows, each once. `whole` is the schema that `$ref` refers to.
pub fn types(schema: &Value, whole: &Value) -> Vec<&'static str> {
    let mut all = HashSet::new();
    for schema in alternatives(schema, whole) {
        let names = schema["type"].as_array().into_iter().flatten();
        all.extend(names.chain(schema.get("type")).filter_map(Value::as_str));
        for value in schema["enum"]
            .as_array()
            .into_iter()
            .flatten()
            .chain(schema.get("const"))
        {
            all.insert(type_of(value));
        }
    }
    if all.contains("integer") {
        all.insert("number");
    }
    TYPES
        .into_iter()
        .filter(|name| all.contains(name))
        .collect()
}

/// A schema and all that it combines or refers to. Each reference is followed once.
pub fn alternatives<'a>(schema: &'a Value, whole: &'a Value) -> Vec<&'a Value> {
    let mut all = Vec::new();
    let mut pending = vec![schema];
    let mut followed = HashSet::new();
    while let Some(schema) = pending.pop() {
        all.push(schema);
        for keyword in ["anyOf", "oneOf", "allOf"] {
            pending.extend(schema[keyword].as_array().into_iter().flatten());
        }
        let reference = schema["$ref"].as_str().filter(|to| followed.insert(*to));
        pending.extend(reference.and_then(|to| whole.pointer(to.strip_prefix('#')?)));
    }
    all
}
