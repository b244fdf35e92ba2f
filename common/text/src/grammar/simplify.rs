//! Removes the parts of a JSON schema that do not constrain the answer, so that they are no reason
//! to refuse the schema.
//!
//! Schema generators (pydantic, zod, OpenAPI tools) write many keywords with values that allow
//! everything: `"uniqueItems": false`, `"propertyNames": {"type": "string"}`. The compiler refuses
//! some of these keywords whatever their value. A `format` without a pattern is an annotation, as
//! in JSON Schema since 2019. Constraints that cannot be enforced stay in the schema, so that the
//! compiler refuses them by name.
//!
//! Only schemas are changed, never values: `const`, `enum`, `default`, `examples` and the names of
//! properties stay as they are.

use serde_json::{Map, Value};

/// Formats that the compiler enforces with a pattern. All others are annotations.
const ENFORCED_STRING_FORMATS: [&str; 10] = [
    "date",
    "date-time",
    "duration",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "time",
    "uri",
    "uuid",
];

/// Keywords that only describe a schema.
const ANNOTATION_KEYWORDS: [&str; 9] = [
    "$comment",
    "default",
    "deprecated",
    "description",
    "example",
    "examples",
    "readOnly",
    "title",
    "writeOnly",
];

/// Keywords whose values are the client's data, not schemas.
const LITERAL_VALUE_KEYWORDS: [&str; 5] = ["const", "default", "enum", "example", "examples"];
/// Keywords whose values are objects that map names chosen by the client to schemas.
const SCHEMA_MAP_KEYWORDS: [&str; 6] = [
    "$defs",
    "definitions",
    "dependencies",
    "dependentSchemas",
    "patternProperties",
    "properties",
];
/// Keywords whose values are counts.
const SCHEMA_COUNT_KEYWORDS: [&str; 8] = [
    "maxContains",
    "maxItems",
    "maxLength",
    "maxProperties",
    "minContains",
    "minItems",
    "minLength",
    "minProperties",
];

/// Removes the keywords that constrain nothing from a schema and all schemas in it.
pub fn remove_no_op_keywords(schema: &mut Value) {
    match schema {
        Value::Object(schema) => simplify_object(schema),
        // Lists of schemas, as in `anyOf` or `prefixItems`.
        Value::Array(schemas) => schemas.iter_mut().for_each(remove_no_op_keywords),
        _ => {}
    }
}

fn simplify_object(schema: &mut Map<String, Value>) {
    for (keyword, value) in schema.iter_mut() {
        let keyword = keyword.as_str();
        if SCHEMA_MAP_KEYWORDS.contains(&keyword) {
            let named = value
                .as_object_mut()
                .into_iter()
                .flat_map(|named| named.values_mut());
            named.for_each(remove_no_op_keywords);
        } else if SCHEMA_COUNT_KEYWORDS.contains(&keyword) {
            convert_to_integer(value);
        } else if !LITERAL_VALUE_KEYWORDS.contains(&keyword) {
            remove_no_op_keywords(value);
        }
    }
    let has = |keyword: &str| schema.contains_key(keyword);
    let has_branches = has("if") && (has("then") || has("else"));
    // "At least 0" is always true, and the bounds mean nothing without `contains`.
    let none_is_enough =
        schema.get("minContains").and_then(Value::as_u64) == Some(0) && !has("maxContains");
    let contains = has("contains") && !none_is_enough;
    // In place, because the order of keywords matters to the compiler.
    schema.retain(|keyword, value| match keyword.as_str() {
        "const" | "default" => true,
        // Some serializers write unset keywords as null.
        _ if value.is_null() => false,
        "deprecated" => false,
        "format" => value
            .as_str()
            .is_none_or(|name| ENFORCED_STRING_FORMATS.contains(&name)),
        "uniqueItems" | "not" => *value != Value::Bool(false),
        "unevaluatedItems" | "unevaluatedProperties" => !allows_any(value),
        "propertyNames" => !allows_any_string(value),
        "dependencies" | "dependentRequired" | "dependentSchemas" => {
            value.as_object().is_none_or(|all| !all.is_empty())
        }
        "if" | "then" | "else" => has_branches,
        "contains" | "minContains" | "maxContains" => contains,
        _ => true,
    });
}

/// A count may be written as 2.0, but the compiler only accepts 2.
fn convert_to_integer(count: &mut Value) {
    if let Some(number) = count
        .as_f64()
        .filter(|n| count.is_f64() && n.fract() == 0.0 && (0.0..1e15).contains(n))
    {
        *count = Value::from(number as u64);
    }
}

fn allows_any(schema: &Value) -> bool {
    match schema {
        Value::Bool(any) => *any,
        Value::Object(schema) => schema
            .keys()
            .all(|keyword| ANNOTATION_KEYWORDS.contains(&keyword.as_str())),
        _ => false,
    }
}

/// Whether a schema for property names allows every name; names are always strings.
fn allows_any_string(schema: &Value) -> bool {
    let Value::Object(schema) = schema else {
        return allows_any(schema);
    };
    schema.iter().all(|(keyword, value)| {
        ANNOTATION_KEYWORDS.contains(&keyword.as_str()) || (keyword == "type" && value == "string")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(mut schema: Value, expected: Value) {
        let before = schema.to_string();
        remove_no_op_keywords(&mut schema);
        assert_eq!(schema.to_string(), expected.to_string(), "{before}");
    }

    #[test]
    fn neutral_keywords_are_removed_from_all_nested_schemas() {
        let neutral = json!({"format": "binary", "uniqueItems": false, "deprecated": true, "maxItems": null, "minItems": 0.0,
            "propertyNames": {"type": "string"}, "unevaluatedProperties": true, "dependentRequired": {}, "if": {},
            "contains": {"type": "string"}, "minContains": 0, "not": false, "type": "array"});
        let left = json!({"minItems": 0, "type": "array"});
        check(neutral.clone(), left.clone());
        check(
            json!({"properties": {"format": neutral.clone()}}),
            json!({"properties": {"format": left.clone()}}),
        );
        check(
            json!({"items": neutral.clone()}),
            json!({"items": left.clone()}),
        );
        check(
            json!({"anyOf": [true, neutral.clone()]}),
            json!({"anyOf": [true, left.clone()]}),
        );
        check(
            json!({"$defs": {"a": {"not": neutral}}}),
            json!({"$defs": {"a": {"not": left}}}),
        );
    }

    #[test]
    fn constraints_and_names_chosen_by_the_client_stay() {
        for schema in [
            json!({"format": "uuid", "uniqueItems": true, "not": {"type": "null"}, "if": {}, "then": false}),
            json!({"contains": {}, "minContains": 0, "maxContains": 3}),
            json!({"propertyNames": {"pattern": "a"}, "unevaluatedItems": false, "dependentRequired": {"a": ["b"]}}),
            json!({"const": {"uniqueItems": false}, "enum": [{"format": "x"}, null], "default": null}),
            json!({"properties": {"deprecated": true, "uniqueItems": false, "not": {"type": "string"}}}),
            json!({"minItems": 1.5}),
        ] {
            check(schema.clone(), schema);
        }
    }
}
