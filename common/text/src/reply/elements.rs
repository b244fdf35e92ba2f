//! Arguments that a model writes as one element each, such as `<parameter=city>Paris</parameter>`,
//! turned into a JSON object while they are written.
//!
//! Qwen's elements do not say whether `3` is a number or a text, so the tool's schema decides. Texts
//! are passed on as they come, all other values once they are complete.

use serde_json::Value;

use super::format::skip;
use super::input::{Input, Miss};
use super::{first_marker, half_markers};

/// The tags around an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Spelling {
    #[default]
    Qwen,
    Dsml,
    SpacedDsml,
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
            Self::Dsml => "<｜DSML｜parameter name=\"",
            Self::SpacedDsml => "<｜DSML｜ parameter name=\"",
        }
    }

    /// What ends a value. DeepSeek's models sometimes shorten the closing tag or forget it; then the
    /// next line ends the value.
    fn ends(self) -> &'static [&'static str] {
        match self {
            Self::Qwen => &["</parameter>"],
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

    /// Qwen puts a text on lines of its own. In DSML, every character counts.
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
                    out.push_str(&value(text.trim(), &self.types));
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
        self.types.clear();
        let name = if self.spelling == Spelling::Qwen {
            let name = input.until(">")?;
            skip(&mut input, "\n")?;
            types(&schema["properties"][name], schema, 0, &mut self.types);
            name
        } else {
            let attributes = input.until("\">")?;
            let (name, is_text) = attributes
                .rsplit_once("\" string=\"")
                .unwrap_or((attributes, ""));
            self.types.extend((is_text == "true").then_some("string"));
            name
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
fn value(text: &str, types: &[&str]) -> String {
    // Templates show earlier values as Python writes them.
    let text = match text {
        "True" => "true",
        "False" => "false",
        "None" => "null",
        text => text,
    };
    match serde_json::from_str::<Value>(text) {
        Ok(value) if types.is_empty() || types.contains(&type_of(&value)) => text.to_owned(),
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

/// How deeply references and alternatives may be nested when types are looked up.
const DEPTH: u32 = 8;

/// Adds the types that a schema allows, each once. `whole` is the schema that `$ref` refers to.
fn types(schema: &Value, whole: &Value, depth: u32, all: &mut Vec<&'static str>) {
    let mut add = |name| {
        if !all.contains(&name) {
            all.push(name);
        }
    };
    let mut named = |name: &Value| match name.as_str() {
        Some("integer" | "number") => add("number"),
        Some("string") => add("string"),
        Some("boolean") => add("boolean"),
        Some("null") => add("null"),
        Some("array") => add("array"),
        Some("object") => add("object"),
        _ => {}
    };
    match &schema["type"] {
        Value::Array(names) => names.iter().for_each(&mut named),
        name => named(name),
    }
    let values = schema["enum"].as_array().into_iter().flatten();
    values
        .chain(schema.get("const"))
        .for_each(|value| add(type_of(value)));
    if depth == DEPTH {
        return;
    }
    for keyword in ["anyOf", "oneOf", "allOf"] {
        for one in schema[keyword].as_array().into_iter().flatten() {
            types(one, whole, depth + 1, all);
        }
    }
    let reference = schema["$ref"].as_str().and_then(|r| r.strip_prefix('#'));
    if let Some(found) = reference.and_then(|path| whole.pointer(path)) {
        types(found, whole, depth + 1, all);
    }
}
