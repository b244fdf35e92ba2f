//! Leaves out the keywords of a schema that cannot be enforced, for tools that are not strict.
//!
//! The compiler only says that a schema fails, and each attempt is expensive. So keywords go in a
//! few rounds, from those that never work to those that usually do. No round forbids a value that
//! the schema allowed.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::Error;

/// Named in place of a keyword if nothing of a schema is enforced.
const EVERYTHING: &str = "schema";

/// Keywords that the compiler does not have.
pub const UNKNOWN: [&str; 19] = [
    "$dynamicAnchor",
    "$dynamicRef",
    "$recursiveAnchor",
    "$recursiveRef",
    "contains",
    "contentSchema",
    "dependencies",
    "dependentRequired",
    "dependentSchemas",
    "else",
    "if",
    "maxContains",
    "minContains",
    "not",
    "propertyNames",
    "then",
    "unevaluatedItems",
    "unevaluatedProperties",
    "uniqueItems",
];

/// Keywords that it has only for some values.
pub const PARTIAL: [&str; 4] = [
    "maxProperties",
    "minProperties",
    "multipleOf",
    "patternProperties",
];

/// Look-around, word boundaries and back-references, which its regular expressions lack.
const IRREGULAR: [&str; 9] = [
    "(?=", "(?!", "(?<=", "(?<!", r"\b", r"\B", r"\1", r"\2", r"\k<",
];

type Keywords = Map<String, Value>;

/// Finds what to leave out of one schema. The second argument is the document that contains it.
type Round = fn(&Keywords, &Value) -> Vec<&'static str>;

const ROUNDS: [Round; 4] = [
    impossible,
    |_, _| vec!["oneOf"],
    |_, _| PARTIAL.to_vec(),
    |_, _| vec!["pattern"],
];

/// Relaxes the schema of an object until `compile` accepts it. Returns what `compile` made of it,
/// and the keywords that were left out.
pub fn until(
    mut schema: Value,
    compile: impl Fn(&Value) -> Result<Value, Error>,
) -> (Value, BTreeSet<&'static str>) {
    let mut skipped = BTreeSet::new();
    for round in ROUNDS {
        let before = schema.clone();
        each_schema(&mut schema, &mut |keywords| {
            for keyword in round(keywords, &before) {
                if remove(keywords, keyword) {
                    skipped.insert(keyword);
                }
            }
        });
        if schema != before
            && let Ok(compiled) = compile(&schema)
        {
            return (compiled, skipped);
        }
    }
    (json!({"type": "object"}), BTreeSet::from([EVERYTHING]))
}

fn impossible(keywords: &Keywords, document: &Value) -> Vec<&'static str> {
    let text = |keyword| keywords.get(keyword).and_then(Value::as_str);
    let target = |reference: &str| document.pointer(reference.strip_prefix('#')?);
    let mut found = UNKNOWN.to_vec();
    if text("pattern").is_some_and(|pattern| IRREGULAR.iter().any(|sign| pattern.contains(sign))) {
        found.push("pattern");
    }
    if text("$ref").is_some_and(|reference| target(reference).is_none()) {
        found.push("$ref");
    }
    found
}

/// Returns whether the keyword was there.
fn remove(keywords: &mut Keywords, keyword: &str) -> bool {
    let Some(value) = keywords.shift_remove(keyword) else {
        return false;
    };
    match keyword {
        "oneOf" => {
            keywords.entry("anyOf").or_insert(value);
        }
        // The properties that these name must stay possible.
        "patternProperties" => {
            keywords.insert("additionalProperties".to_owned(), true.into());
        }
        "then" | "else" | "dependencies" | "dependentSchemas" | "$ref"
            if keywords.contains_key("properties") =>
        {
            keywords
                .entry("additionalProperties")
                .or_insert(true.into());
        }
        _ => {}
    }
    true
}

/// Visits a schema and those in it that the compiler reads, but no values or names of the client.
pub fn each_schema(schema: &mut Value, visit: &mut dyn FnMut(&mut Keywords)) {
    let keywords = match schema {
        Value::Object(keywords) => keywords,
        Value::Array(all) => return all.iter_mut().for_each(|one| each_schema(one, visit)),
        _ => return,
    };
    visit(keywords);
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            (
                "properties" | "patternProperties" | "$defs" | "definitions",
                Value::Object(named),
            ) => {
                named.values_mut().for_each(|one| each_schema(one, visit));
            }
            (
                "items"
                | "prefixItems"
                | "additionalItems"
                | "additionalProperties"
                | "allOf"
                | "anyOf"
                | "oneOf",
                inner,
            ) => each_schema(inner, visit),
            _ => {}
        }
    }
}
