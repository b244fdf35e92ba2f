//! An answer that either calls tools or is a text with a format.

use izar_common::chat::Grammar;
use serde_json::{Value, json};

use super::Style;
use crate::grammar::{Error, json_schema, lark_of, relax, thinking, with_options};
use crate::reply::Format;

/// Writes the rule `calls_or_answer`. `calls` derives the calls of the tools in `schemas`.
pub(super) fn rules(
    style: &Style<'_>,
    calls: &str,
    schemas: &[(&str, Value)],
    format: &Grammar,
) -> Result<String, Error> {
    let is_json = matches!(format, Grammar::JsonObject | Grammar::JsonSchema(_));
    if style.format != Format::Llama || !is_json {
        let answer = lark_of(format)?;
        let header = thinking::before_text(style);
        return Ok(format!(
            "calls_or_answer: {calls} | {header}answer\nanswer: %lark {{\n{answer}\n}}\n"
        ));
    }

    // Llama's calls begin like any JSON object, and the lexer never goes back. So both are one schema.
    let mut all = vec![moved(json_schema(format)?, "/anyOf/0")];
    for (name, schema) in schemas {
        let place = format!("/anyOf/{}/properties/parameters", all.len());
        all.push(json!({
            "type": "object",
            "properties": {"name": {"const": name}, "parameters": moved(schema.clone(), &place)},
            "required": ["name", "parameters"],
            "additionalProperties": false,
        }));
    }
    let either = with_options(json!({"anyOf": all}));
    Ok(format!("calls_or_answer: %json {either}\n"))
}

/// Adjusts the references of a schema to its `place` inside another one.
fn moved(mut schema: Value, place: &str) -> Value {
    // With an id, it stays the base of its own references.
    if schema.get("$id").is_some() {
        return schema;
    }
    relax::each_schema(&mut schema, &mut |keywords| {
        if let Some(Value::String(reference)) = keywords.get_mut("$ref")
            && (reference == "#" || reference.starts_with("#/"))
        {
            reference.insert_str(1, place);
        }
    });
    schema
}
