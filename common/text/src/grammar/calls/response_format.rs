//! The grammar of an answer that either calls tools or follows a `response_format`.

use izar_common::chat::OutputGrammar;
use serde_json::{Value, json};

use super::ToolAndThinkingSyntax;
use crate::answer_parser::ToolCallFormat;
use crate::grammar::{Error, json_schema, relax, thinking, to_lark, with_options};

/// Writes the rule `calls_or_answer`. `calls` derives the calls of the tools in `schemas`.
pub(super) fn calls_or_answer_rules(
    style: &ToolAndThinkingSyntax<'_>,
    calls: &str,
    schemas: &[(&str, Value)],
    format: &OutputGrammar,
) -> Result<String, Error> {
    let is_json = matches!(
        format,
        OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_)
    );
    if style.format != ToolCallFormat::Llama || !is_json {
        let answer = to_lark(format)?;
        let header = thinking::answer_header(style);
        return Ok(format!(
            "calls_or_answer: {calls} | {header}answer\nanswer: %lark {{\n{answer}\n}}\n"
        ));
    }

    // Llama's calls begin like any JSON object, and the lexer never goes back. So both are one schema.
    let mut alternatives = vec![rebase_references(json_schema(format)?, "/anyOf/0")];
    for (name, schema) in schemas {
        let pointer = format!("/anyOf/{}/properties/parameters", alternatives.len());
        alternatives.push(json!({
            "type": "object",
            "properties": {"name": {"const": name}, "parameters": rebase_references(schema.clone(), &pointer)},
            "required": ["name", "parameters"],
            "additionalProperties": false,
        }));
    }
    let either = with_options(json!({"anyOf": alternatives}));
    Ok(format!("calls_or_answer: %json {either}\n"))
}

/// Adjusts the references of a schema that is moved to the JSON `pointer` inside another one.
fn rebase_references(mut schema: Value, pointer: &str) -> Value {
    // With an id, it stays the base of its own references.
    if schema.get("$id").is_some() {
        return schema;
    }
    relax::for_each_subschema(&mut schema, &mut |keywords| {
        if let Some(Value::String(reference)) = keywords.get_mut("$ref")
            && (reference == "#" || reference.starts_with("#/"))
        {
            reference.insert_str(1, pointer);
        }
    });
    schema
}
