//! Checks an answer against a client's JSON schema, with `boon`. It can take a second.
//!
//! A validator cannot be interrupted, and a few references can make it work for ever. So a cheaper walk first
//! bounds its work. No reference may leave the schema.
//!
//! Where a prompt hides values, `substitutes` widens the schema for the model, and `forms` fits its answer to the
//! original.

mod forms;
mod substitutes;

use boon::{Compiler, SchemaIndex, Schemas, SchemeUrlLoader};
use izar_text::grammar::MAX_SCHEMA_BYTES;
use regex::{Regex, RegexBuilder};
use serde_json::Value;

pub use forms::{ChosenForms, OpenValue};
pub use substitutes::{MAX_WIDENED_FIELDS, Substitutes};

/// How deep a schema may be nested, and how deep a check may go. Both protect the stack.
const MAX_SCHEMA_NESTING: usize = 40;
const MAX_SCHEMA_VALIDATION_DEPTH: usize = 100;
/// Unoptimized, the validator needs more for these depths than the usual 2 MiB.
const VALIDATOR_STACK_BYTES: usize = 64 << 20;
/// The most work of a check, in pairs of a schema and a value. A failed pair takes some hundred bytes.
const MAX_SCHEMA_VALIDATION_STEPS: usize = 200_000;
/// So many bytes of a string, or elements of a list, count as another step.
const VALUE_LENGTH_PER_VALIDATION_STEP: usize = 32;
/// The most regex patterns of a schema, and the largest compiled size of each.
const MAX_SCHEMA_PATTERNS: usize = 128;
const MAX_COMPILED_PATTERN_BYTES: usize = 512 << 10;

const SCHEMA_BASE_URL: &str = "https://izar.invalid/schema";

/// A compiled schema.
pub struct JsonSchemaValidator {
    source: Value,
    compiled: Schemas,
    root: SchemaIndex,
}

impl JsonSchemaValidator {
    /// Returns `None` for a schema that is invalid, or beyond the limits.
    pub fn new(text: &str) -> Option<Self> {
        on_large_stack(|| Self::compile(text))?
    }

    fn compile(text: &str) -> Option<Self> {
        if text.len() > MAX_SCHEMA_BYTES {
            return None;
        }
        let mut source: Value = serde_json::from_str(text).ok()?;
        let keywords = source.as_object_mut()?;
        keywords.remove("$id");
        // Generators write draft 7 or a current one, and these differ in how they spell tuples.
        let is_draft_7 = keywords
            .remove("$schema")
            .is_some_and(|url| url.to_string().contains("draft-07"));
        if !is_safe_to_compile(&source, 0, &mut 0) {
            return None;
        }

        let mut compiler = Compiler::new();
        let mut compiled = Schemas::new();
        // The default loader reads files.
        compiler.use_loader(Box::new(SchemeUrlLoader::new()));
        compiler.enable_format_assertions();
        if is_draft_7 {
            compiler.set_default_draft(boon::Draft::V7);
        }
        compiler
            .add_resource(SCHEMA_BASE_URL, source.clone())
            .ok()?;
        let root = compiler.compile(SCHEMA_BASE_URL, &mut compiled).ok()?;
        Some(Self {
            source,
            compiled,
            root,
        })
    }

    /// An answer that takes too long to check is not accepted.
    pub fn accepts(&self, answer: &str) -> bool {
        serde_json::from_str::<Value>(answer).is_ok_and(|value| {
            self.is_within_work_limits(&self.source, &value, 0, &mut 0)
                && on_large_stack(|| self.compiled.validate(&value, self.root).is_ok())
                    == Some(true)
        })
    }

    /// Whether the check stays within its limits. It visits at least the pairs that the validator will.
    fn is_within_work_limits(
        &self,
        schema: &Value,
        value: &Value,
        depth: usize,
        steps: &mut usize,
    ) -> bool {
        *steps += 1
            + (size(value) + size(&schema["enum"]) + size(&schema["required"]))
                / VALUE_LENGTH_PER_VALIDATION_STEP;
        if *steps > MAX_SCHEMA_VALIDATION_STEPS || depth > MAX_SCHEMA_VALIDATION_DEPTH {
            return false;
        }
        let mut visit = |schema: &Value, value: &Value| {
            self.is_within_work_limits(schema, value, depth + 1, steps)
        };
        if let Value::Array(subschemas) = schema {
            return subschemas.iter().all(|subschema| visit(subschema, value));
        }
        entries(schema).all(|(keyword, inner)| match keyword.as_str() {
            "$ref" => inner
                .as_str()
                .and_then(|path| self.source.pointer(path.strip_prefix('#')?))
                .is_some_and(|target| visit(target, value)),
            "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => visit(inner, value),
            "dependencies" | "dependentSchemas" => {
                entries(inner).all(|(_, subschema)| visit(subschema, value))
            }
            "properties" => entries(value).all(|(name, field)| {
                inner
                    .get(name)
                    .is_none_or(|subschema| visit(subschema, field))
            }),
            "patternProperties" => entries(inner)
                .all(|(_, subschema)| entries(value).all(|(_, field)| visit(subschema, field))),
            "additionalProperties" | "unevaluatedProperties" | "propertyNames" => {
                entries(value).all(|(_, field)| visit(inner, field))
            }
            "items" | "prefixItems" | "additionalItems" | "unevaluatedItems" | "contains" => value
                .as_array()
                .into_iter()
                .flatten()
                .all(|item| visit(inner, item)),
            _ => true,
        })
    }
}

/// Whether every object requires all its properties and allows no others, as OpenAI's `strict` demands.
pub fn is_closed(schema: &Value) -> bool {
    if let Value::Array(subschemas) = schema {
        return subschemas.iter().all(is_closed);
    }
    let is_object = schema["type"] == "object" || schema["properties"].is_object();
    let is_open = schema["additionalProperties"].as_bool() != Some(false)
        || size(&schema["required"]) < size(&schema["properties"]);
    !(is_object && is_open)
        && entries(schema).all(|(keyword, inner)| match keyword.as_str() {
            "properties" | "$defs" | "definitions" => {
                entries(inner).all(|(_, subschema)| is_closed(subschema))
            }
            "items" | "prefixItems" | "allOf" | "anyOf" | "oneOf" => is_closed(inner),
            _ => true,
        })
}

/// Returns `None` if no thread can start, or the work panics.
fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Option<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(VALIDATOR_STACK_BYTES);
        thread.spawn_scoped(scope, work).ok()?.join().ok()
    })
}

/// Whether a schema is cheap to compile, and all its references are paths within it.
fn is_safe_to_compile(value: &Value, depth: usize, patterns: &mut usize) -> bool {
    let mut items = value.as_array().into_iter().flatten();
    depth <= MAX_SCHEMA_NESTING
        && items.all(|item| is_safe_to_compile(item, depth + 1, patterns))
        && entries(value).all(
            |(keyword, inner)| match (keyword.as_str(), inner.as_str()) {
                ("$ref", Some(path)) => {
                    path == "#" || (path.starts_with("#/") && !path.contains('%'))
                }
                ("$id" | "$schema" | "$dynamicRef" | "$recursiveRef", Some(_)) => false,
                ("pattern", Some(pattern)) => is_pattern_within_limits(pattern, patterns),
                ("patternProperties", _) => {
                    entries(inner).all(|(pattern, _)| is_pattern_within_limits(pattern, patterns))
                        && is_safe_to_compile(inner, depth + 1, patterns)
                }
                _ => is_safe_to_compile(inner, depth + 1, patterns),
            },
        )
}

fn is_pattern_within_limits(pattern: &str, count: &mut usize) -> bool {
    *count += 1;
    *count <= MAX_SCHEMA_PATTERNS && compile_pattern(pattern).is_some()
}

fn compile_pattern(pattern: &str) -> Option<Regex> {
    RegexBuilder::new(&ascii_classes(pattern))
        .size_limit(MAX_COMPILED_PATTERN_BYTES)
        .build()
        .ok()
}

/// In JSON schemas, these classes have only ASCII.
fn ascii_classes(pattern: &str) -> String {
    pattern
        .replace(r"\w", "[0-9A-Za-z_]")
        .replace(r"\d", "[0-9]")
}

/// Whether the keyword `type` names this type, or is missing.
fn allows_type(schema: &Value, name: &str) -> bool {
    match &schema["type"] {
        Value::String(only) => only == name,
        Value::Array(names) => names.iter().any(|listed| listed == name),
        _ => true,
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.len(),
        Value::Object(fields) => fields.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn compile(schema: Value) -> Option<JsonSchemaValidator> {
        JsonSchemaValidator::new(&schema.to_string())
    }

    #[test]
    fn references_and_patterns_are_checked_in_any_order_of_fields() {
        let fields = json!({"id": {"pattern": r"^\d{3}$"}, "next": {"$ref": "#/$defs/node"}});
        let node = json!({"type": "object", "properties": fields, "required": ["id"]});
        let schema = compile(json!({"$defs": {"node": node}, "$ref": "#/$defs/node"})).unwrap();
        assert!(schema.accepts(r#" {"next": {"id": "002"}, "id": "001"}"#));
        for wrong in ["Fine.", "{}", r#"{"id": "001", "next": {"id": "2"}}"#] {
            assert!(!schema.accepts(wrong), "{wrong}");
        }
    }

    #[test]
    fn a_schema_can_use_neither_files_nor_all_memory_nor_the_whole_stack() {
        let nested = |depth: usize| (0..depth).fold(json!({}), |inner, _| json!({"items": inner}));
        assert!(
            compile(nested(MAX_SCHEMA_NESTING))
                .unwrap()
                .accepts("[[1]]")
        );
        for schema in [
            nested(MAX_SCHEMA_NESTING + 1),
            json!({"$ref": "other.json"}),
            json!({"pattern": "(a{999}){99}"}),
        ] {
            assert!(compile(schema).is_none());
        }
        let lists = compile(json!({"items": {"$ref": "#"}})).unwrap();
        let accepts = |depth: usize| lists.accepts(&("[".repeat(depth) + &"]".repeat(depth)));
        assert!(accepts(MAX_SCHEMA_VALIDATION_DEPTH / 2) && !accepts(MAX_SCHEMA_VALIDATION_DEPTH));
    }

    #[test]
    fn references_that_double_the_work_end_the_check() {
        let mut schema = json!({"$ref": "#/$defs/0", "$defs": {"30": {}}});
        for level in 0..30 {
            let next = json!({"$ref": format!("#/$defs/{}", level + 1)});
            schema["$defs"][level.to_string()] = json!({"allOf": [next, next]});
        }
        assert!(!compile(schema).unwrap().accepts("1"));
    }
}
