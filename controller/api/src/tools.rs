//! The tools of a request, as far as every dialect treats them alike.
//!
//! Clients describe tools by JSON schemas, and client agents send dozens of them with every request. Parsed JSON needs
//! many times the memory of its text, so a definition is measured before it is parsed. Whether a schema can be enforced
//! is checked during admission, and only if the model must call a tool.

use std::collections::HashMap;

use izar_common::chat::ChatTool;
use izar_inference::error::Error;
use serde_json::Value;
use serde_json::value::RawValue;

/// The most JSON values in the tools of a request. Parsed, they take about 7 MB. A hundred tools of
/// common agents have about 5,000.
const MAX_TOOL_JSON_VALUES: usize = 50_000;
/// The longest name of a tool. Agents join the names of an MCP server and its tool.
const MAX_TOOL_NAME_BYTES: usize = 256;

/// Characters that end a name, or begin a marker, in some model's syntax for tool calls.
const FORBIDDEN_TOOL_NAME_CHARS: &str = "\"\\`<>[]{}|｜";

/// Collects the tools of a request.
#[derive(Debug, Default)]
pub struct RequestToolCollector {
    definitions: Vec<ChatTool>,
    /// The path of each tool in the body, by the tool's name.
    paths: HashMap<String, String>,
    /// How many JSON values the tools have together.
    json_value_count: usize,
}

impl RequestToolCollector {
    /// Parses a part of a tool's definition, which the client sent in `field`.
    pub fn parse_json(&mut self, field: &str, json: &RawValue) -> Result<Value, Error> {
        self.json_value_count += count_json_values(json.get());
        if self.json_value_count > MAX_TOOL_JSON_VALUES {
            let message = format!(
                "`{field}`: the tools of a request may have at most {MAX_TOOL_JSON_VALUES} JSON values together"
            );
            return Err(Error::invalid(field, message));
        }
        serde_json::from_str(json.get())
            .map_err(|error| Error::invalid(field, format!("`{field}`: {error}")))
    }

    /// Adds a tool. `field` is where the client sent its name.
    pub fn add(&mut self, field: &str, name: &str, definition: Value) -> Result<(), Error> {
        let is_forbidden =
            |c: char| c.is_whitespace() || c.is_control() || FORBIDDEN_TOOL_NAME_CHARS.contains(c);
        if !(1..=MAX_TOOL_NAME_BYTES).contains(&name.len()) || name.contains(is_forbidden) {
            let message = format!(
                "`{field}` must have 1 to {MAX_TOOL_NAME_BYTES} bytes, without blanks or any of {FORBIDDEN_TOOL_NAME_CHARS}"
            );
            return Err(Error::invalid(field, message));
        }
        let path = field.trim_end_matches(|c| c != ']');
        if self
            .paths
            .insert(name.to_owned(), path.to_owned())
            .is_some()
        {
            let message =
                format!("`{field}`: another tool is called `{name}`, too; names must be unique");
            return Err(Error::invalid(field, message));
        }
        self.definitions.push(ChatTool {
            name: name.to_owned(),
            definition,
        });
        Ok(())
    }

    /// Checks that a tool exists, whose name the client sent in `field`.
    pub fn check_exists(&self, field: &str, name: &str) -> Result<(), Error> {
        if self.definitions.iter().any(|tool| tool.name == name) {
            return Ok(());
        }
        let name: String = name.chars().take(MAX_TOOL_NAME_BYTES).collect();
        let message = format!("`{field}` is `{name}`, but `tools` has no tool with this name");
        Err(Error::invalid(field, message))
    }

    /// Where each tool is in the body, such as `tools[2]`, by its name.
    pub fn paths(&self) -> HashMap<String, String> {
        self.paths.clone()
    }

    pub fn is_empty(&self) -> bool {
        self.definitions.is_empty()
    }

    /// Keeps only the tools with these names.
    pub fn retain(&mut self, names: &[String]) {
        self.definitions.retain(|tool| names.contains(&tool.name));
    }

    pub fn into_vec(self) -> Vec<ChatTool> {
        self.definitions
    }
}

/// Counts the values of a JSON text without parsing it. Each value but the first follows a comma, a colon or an opening
/// bracket.
fn count_json_values(json: &str) -> usize {
    let mut in_string = false;
    let mut escaped = false;
    let mut count = 1;
    for byte in json.bytes() {
        count += usize::from(!in_string && matches!(byte, b',' | b':' | b'[' | b'{'));
        in_string ^= byte == b'"' && !escaped;
        escaped = byte == b'\\' && !escaped;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(json: &str) -> Box<RawValue> {
        RawValue::from_string(json.to_owned()).unwrap()
    }

    #[test]
    fn values_are_counted_without_parsing() {
        assert_eq!(count_json_values("1"), 1);
        assert_eq!(count_json_values(r#"{"a, b: \"[": [1, 2], "c": "{\\"}"#), 7);
    }

    #[test]
    fn a_definition_that_would_need_too_much_memory_is_not_parsed() {
        let mut tools = RequestToolCollector::default();
        // Parsing this number would fail with another error.
        let many = raw(&format!("[{}1e999]", "0,".repeat(MAX_TOOL_JSON_VALUES)));
        let error = tools.parse_json("tools[3]", &many).unwrap_err();
        assert!(error.to_string().contains("at most 50000"), "{error}");
        assert_eq!(error.field(), Some("tools[3]"));
        let cut =
            RequestToolCollector::default().parse_json("tools[0]", &raw(r#"{"a": "\ud83d"}"#));
        assert_eq!(cut.unwrap_err().field(), Some("tools[0]"));
    }

    #[test]
    fn names_are_unique() {
        let mut tools = RequestToolCollector::default();
        tools.add("tools[0].name", "a", Value::Null).unwrap();
        tools.add("tools[1].name", "b", Value::Null).unwrap();
        let error = tools.add("tools[2].name", "a", Value::Null).unwrap_err();
        assert_eq!(error.field(), Some("tools[2].name"));
    }

    #[test]
    fn a_name_is_any_word_that_models_can_write_in_a_call() {
        let add =
            |name: &str| RequestToolCollector::default().add("tools[0].name", name, Value::Null);
        for good in [
            "a",
            "get_weather-2",
            "files.read",
            "查询天气",
            &"x".repeat(256),
        ] {
            assert_eq!(add(good), Ok(()), "{good}");
        }
        for bad in ["", "a b", "a\"", "a\n", "<a>", &"x".repeat(257)] {
            assert_eq!(add(bad).unwrap_err().field(), Some("tools[0].name"));
        }
    }
}
