//! Writes a job's grammar for an external engine, which cannot use our matcher.
//!
//! What an engine cannot enforce is an error that names the keyword or construct. It is never left out.

mod from_lark;
mod from_regex;
mod from_schema;
mod numbers;
mod rules;

use izar_common::chat::Grammar;
use serde_json::{Map, Value};

use super::{json_schema, lark_of, relax, tokens};
use rules::Rules;

/// Writes a grammar in GBNF, for llama-server.
pub fn gbnf(grammar: &Grammar) -> Result<String, String> {
    let mut rules = Rules::default();
    let lark = lark_of(grammar).map_err(|error| error.to_string())?;
    let root = from_lark::read(&mut rules, &lark)?;
    rules.write(root)
}

/// Writes a grammar in Lark, for the llguidance in vLLM and SGLang.
pub fn lark(grammar: &Grammar) -> Result<String, String> {
    let lark = lark_of(grammar).map_err(|error| error.to_string())?;
    Ok(tokens::bind_listed(&lark))
}

/// Checks that llama-server's field `json_schema` enforces all of a schema. [`gbnf`] enforces more.
pub fn check_for_llama(schema: &str) -> Result<(), String> {
    let schema = json_schema(&Grammar::JsonSchema(schema.to_owned()));
    let mut schema = schema.map_err(|error| error.to_string())?;
    let mut ignored = None;
    relax::each_schema(&mut schema, &mut |keywords| {
        let enforced = enforced_by_llama(keywords);
        let mut all = from_schema::constraints(keywords);
        ignored = ignored.or(all.find(|keyword| !enforced.contains(keyword)));
    });
    ignored.map_or(Ok(()), |keyword| Err(from_schema::unsupported(keyword)))
}

/// llama-server takes the first kind of schema that fits, and ignores the keywords of all others.
/// Source: `visit` in llama.cpp's `common/json-schema-to-grammar.cpp`.
fn enforced_by_llama(keywords: &Map<String, Value>) -> &'static [&'static str] {
    let get = |keyword: &str| keywords.get(keyword).unwrap_or(&Value::Null);
    let has = |keyword: &str| keywords.contains_key(keyword);
    let list = |keyword: &str| get(keyword).as_array().into_iter().flatten();
    let text = |keyword: &str| get(keyword).as_str().unwrap_or_default();
    let is = |name: &str| get("type") == name || list("type").any(|one| one == name);
    let is_named = |name: &Value| {
        name.as_str()
            .is_some_and(|name| get("properties").get(name).is_some())
    };
    let is_whole = |bound: &&str| !has(bound) || get(bound).is_i64();

    if text("$ref").starts_with("#/") {
        &["$ref"]
    } else if has("anyOf") {
        &["anyOf"]
    } else if has("const") {
        &["type", "const"]
    } else if has("enum") {
        match list("enum").all(|value| from_schema::has_type(value, get("type"))) {
            true => &["type", "enum"],
            false => &["enum"],
        }
    } else if has("properties") || has("additionalProperties") {
        match list("required").all(is_named) {
            true => &["type", "properties", "additionalProperties", "required"],
            false => &["type", "properties", "additionalProperties"],
        }
    } else if get("items").is_object() {
        &["type", "items", "minItems", "maxItems"]
    } else if ["date", "time", "date-time", "uuid"].contains(&text("format")) {
        &["type", "format"]
    } else if is("string") {
        // Not `pattern`: its classes also match quotation marks, which breaks the JSON.
        &["type", "minLength", "maxLength"]
    } else if is("integer") && !is("number") && numbers::BOUNDS.iter().all(is_whole) {
        match (has("minimum"), has("maximum")) {
            (true, true) => &["type", "minimum", "maximum"],
            (true, false) => &["type", "minimum", "exclusiveMaximum"],
            (false, true) => &["type", "exclusiveMinimum", "maximum"],
            (false, false) => &["type", "exclusiveMinimum", "exclusiveMaximum"],
        }
    } else {
        &["type"]
    }
}

#[cfg(test)]
pub(crate) mod tests;
