//! Leaves out the keywords of a schema that cannot be enforced, for tools that are not strict.
//!
//! The compiler only says that a schema fails, and each attempt is expensive. So keywords are removed in a few rounds,
//! from those that never work to those that usually do. No round forbids a value that the schema allowed.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::Error;

/// Reported instead of a keyword if nothing of a schema is enforced.
const WHOLE_SCHEMA_LABEL: &str = "schema";

/// Keywords that the compiler does not support.
pub const UNSUPPORTED_SCHEMA_KEYWORDS: [&str; 19] = [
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

/// Keywords that the compiler supports only for some values.
pub const PARTLY_SUPPORTED_SCHEMA_KEYWORDS: [&str; 4] = [
    "maxProperties",
    "minProperties",
    "multipleOf",
    "patternProperties",
];

/// Look-around, word boundaries and back-references, which the compiler's regular expressions lack.
const UNSUPPORTED_REGEX_SYNTAX: [&str; 9] = [
    "(?=", "(?!", "(?<=", "(?<!", r"\b", r"\B", r"\1", r"\2", r"\k<",
];

type JsonSchemaObject = Map<String, Value>;

/// Finds what to leave out of one schema. The second argument is the document that contains it.
type SchemaRelaxationRound = fn(&JsonSchemaObject, &Value) -> Vec<&'static str>;

const SCHEMA_RELAXATION_ROUNDS: [SchemaRelaxationRound; 4] = [
    unenforceable_keywords,
    |_, _| vec!["oneOf"],
    |_, _| PARTLY_SUPPORTED_SCHEMA_KEYWORDS.to_vec(),
    |_, _| vec!["pattern"],
];

/// Relaxes the schema of an object until `compile` accepts it. Returns what `compile` made of it,
/// and the keywords that were left out.
pub fn until_compilable(
    mut schema: Value,
    compile: impl Fn(&Value) -> Result<Value, Error>,
) -> (Value, BTreeSet<&'static str>) {
    let mut skipped = BTreeSet::new();
    for round in SCHEMA_RELAXATION_ROUNDS {
        let before = schema.clone();
        for_each_subschema(&mut schema, &mut |keywords| {
            for keyword in round(keywords, &before) {
                if remove_keyword(keywords, keyword) {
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
    (
        json!({"type": "object"}),
        BTreeSet::from([WHOLE_SCHEMA_LABEL]),
    )
}

fn unenforceable_keywords(keywords: &JsonSchemaObject, document: &Value) -> Vec<&'static str> {
    let text = |keyword| keywords.get(keyword).and_then(Value::as_str);
    let target = |reference: &str| document.pointer(reference.strip_prefix('#')?);
    let mut found = UNSUPPORTED_SCHEMA_KEYWORDS.to_vec();
    if text("pattern").is_some_and(|pattern| {
        UNSUPPORTED_REGEX_SYNTAX
            .iter()
            .any(|syntax| pattern.contains(syntax))
    }) {
        found.push("pattern");
    }
    if text("$ref").is_some_and(|reference| target(reference).is_none()) {
        found.push("$ref");
    }
    found
}

/// Returns whether the keyword was there.
fn remove_keyword(keywords: &mut JsonSchemaObject, keyword: &str) -> bool {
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
pub fn for_each_subschema(schema: &mut Value, visit: &mut dyn FnMut(&mut JsonSchemaObject)) {
    let keywords = match schema {
        Value::Object(keywords) => keywords,
        Value::Array(all) => {
            return all
                .iter_mut()
                .for_each(|subschema| for_each_subschema(subschema, visit));
        }
        _ => return,
    };
    visit(keywords);
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            (
                "properties" | "patternProperties" | "$defs" | "definitions",
                Value::Object(named),
            ) => {
                named
                    .values_mut()
                    .for_each(|subschema| for_each_subschema(subschema, visit));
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
            ) => for_each_subschema(inner, visit),
            _ => {}
        }
    }
}
