//! The JSON schema that a whole answer must conform to, as every dialect reads it.

use izar_common::chat::OutputGrammar;
use izar_inference::error::Error;
use serde_json::Value;
use serde_json::value::RawValue;

/// Reads a schema that the client sent in `field`. It is not parsed here: a parsed schema needs many
/// times its size, so its length is checked first.
pub fn parse_schema(field: &str, schema: Option<&RawValue>) -> Result<OutputGrammar, Error> {
    match schema.map(RawValue::get) {
        Some(schema) if schema.starts_with('{') => {
            Ok(OutputGrammar::JsonSchema(compact_json(schema)))
        }
        _ => Err(Error::invalid(
            field,
            format!("`{field}` must be an object"),
        )),
    }
}

/// Writes a JSON text in a canonical form, so that a model's tokens do not depend on the client's HTTP library: without
/// white space outside strings, and with only the escapes that JSON needs. Numbers keep their digits.
pub fn compact_json(json: &str) -> String {
    let mut compacted = String::with_capacity(json.len());
    let mut rest = json;
    while !rest.is_empty() {
        let (between, quoted) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
        compacted.extend(between.split_ascii_whitespace());

        let string;
        (string, rest) = quoted.split_at(leading_string_len(quoted));
        match string
            .contains('\\')
            .then(|| serde_json::from_str::<Value>(string))
        {
            Some(Ok(value)) => compacted.push_str(&value.to_string()),
            Some(Err(_)) | None => compacted.push_str(string),
        }
    }
    compacted
}

/// The length of the string that `json` begins with, including its quotes.
fn leading_string_len(json: &str) -> usize {
    let mut is_escaped = false;
    for (at, byte) in json.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return at + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    json.len()
}
