//! Tools as TypeScript declarations, which Kimi K2.5 was trained on. Its tokenizer's Python code writes
//! them, and passes them to the template as `tools_ts_str`.
//!
//! Every function returns `None` for a schema that the notation cannot express. The template then shows JSON.

use minijinja::value::{Serde, Value};
use serde_json::Value as JsonValue;

use super::python;

/// The widest indentation, which every line of a description repeats.
const MAX_TYPESCRIPT_INDENT_SPACES: usize = 32;

/// Declares tools that are given in OpenAI's form.
pub(super) fn declare_tools(tools: impl Iterator<Item = JsonValue>) -> Option<String> {
    let mut body = String::new();
    for mut tool in tools {
        tool.sort_all_objects();
        let function = &tool["function"];
        let parameters = &function["parameters"];
        for (name, schema) in parameters["$defs"].as_object().into_iter().flatten() {
            body += &format!(
                "{}interface {name} {}\n",
                description(schema, ""),
                type_of(schema, "")?
            );
        }
        let name = function["name"].as_str()?;
        body += &format!(
            "{}type {name} = (_: {}) => any;\n",
            description(function, ""),
            object_type(parameters, "")?
        );
    }
    (!body.is_empty())
        .then(|| format!("# Tools\n\n## functions\nnamespace functions {{\n{body}}}\n"))
}

fn type_of(schema: &JsonValue, indent: &str) -> Option<String> {
    let union = |members: &[JsonValue], write: &dyn Fn(&JsonValue) -> Option<String>| {
        Some(
            members
                .iter()
                .map(write)
                .collect::<Option<Vec<_>>>()?
                .join(" | "),
        )
    };
    match ["$ref", "anyOf", "enum", "type"].map(|key| &schema[key]) {
        _ if indent.len() > MAX_TYPESCRIPT_INDENT_SPACES => None,
        [JsonValue::String(path), ..] => {
            // Between the brackets of an array, a name with bars would become a marker.
            let name = path.strip_prefix("#/$defs/")?;
            (!name.contains(['|', '/'])).then(|| name.to_owned())
        }
        [_, JsonValue::Array(members), ..] => union(members, &|member| type_of(member, indent)),
        [_, _, JsonValue::Array(values), _] => union(values, &|value| match value {
            JsonValue::String(text) => Some(format!("\"{text}\"")),
            other => python_str(other),
        }),
        [.., JsonValue::Array(kinds)] => union(kinds, &|kind| {
            named_type(kind.as_str()?, &JsonValue::Null, indent)
        }),
        [.., JsonValue::String(kind)] => named_type(kind, schema, indent),
        _ => (*schema == true || schema.as_object()?.is_empty()).then(|| "any".to_owned()),
    }
}

fn named_type(kind: &str, schema: &JsonValue, indent: &str) -> Option<String> {
    let items = &schema["items"];
    let inner = format!("{indent}  ");
    Some(match kind {
        "object" => object_type(schema, indent)?,
        "array" if items.is_null() => "Array<any>".to_owned(),
        "array" => match comments(items, &inner).as_str() {
            "" => format!("Array<{}>", type_of(items, indent)?),
            comments => format!(
                "Array<\n{comments}{inner}{}\n{indent}>",
                type_of(items, &inner)?
            ),
        },
        "integer" => "number".to_owned(),
        "string" | "number" | "boolean" | "null" => kind.to_owned(),
        _ => return None,
    })
}

/// Required properties come first.
fn object_type(schema: &JsonValue, indent: &str) -> Option<String> {
    let inner = format!("{indent}  ");
    let required = schema["required"].as_array().into_iter().flatten();
    let required: std::collections::HashSet<_> = required.filter_map(JsonValue::as_str).collect();
    let mut properties = Vec::from_iter(schema["properties"].as_object().into_iter().flatten());
    properties.sort_by_key(|(name, _)| !required.contains(name.as_str()));

    let mut lines = Vec::new();
    for (name, property) in properties {
        let default = match &property["default"] {
            JsonValue::Null => None,
            value @ JsonValue::Bool(_) => python_str(value),
            value => Some(
                python::to_json(&Value::from(Serde(value)), &[])
                    .ok()?
                    .to_string(),
            ),
        };
        let default = default
            .map(|value| format!("{inner}// Default: {value}\n"))
            .unwrap_or_default();
        let mark = if required.contains(name.as_str()) {
            ""
        } else {
            "?"
        };
        lines.push(format!(
            "{}{default}{inner}{name}{mark}: {}",
            comments(property, &inner),
            type_of(property, &inner)?
        ));
    }
    match &schema["additionalProperties"] {
        JsonValue::Null if lines.is_empty() => return Some("{}".to_owned()),
        JsonValue::Null => {}
        JsonValue::Bool(false) => lines.push(format!("{inner}[k: string]: never")),
        others => lines.push(format!("{inner}[k: string]: {}", type_of(others, &inner)?)),
    }
    Some(format!("{{\n{}\n{indent}}}", lines.join(",\n")))
}

/// The lines with a schema's description and its bounds.
fn comments(schema: &JsonValue, indent: &str) -> String {
    let is_plain = ["$ref", "anyOf", "enum"]
        .iter()
        .all(|key| schema[key].is_null());
    let keys: &[&str] = match schema["type"].as_str().filter(|_| is_plain) {
        Some("string") => &["maxLength", "minLength", "pattern"],
        Some("number" | "integer") => &["maximum", "minimum"],
        Some("array") => &["maxItems", "minItems"],
        _ => &[],
    };
    let bound = |key: &&str| Some(format!("{key}: {}", python_str(schema.get(key)?)?));
    let bounds: Vec<_> = keys.iter().filter_map(bound).collect();
    let mut lines = description(schema, indent);
    if !bounds.is_empty() {
        lines += &format!("{indent}// {}\n", bounds.join(", "));
    }
    lines
}

fn description(schema: &JsonValue, indent: &str) -> String {
    let text = schema["description"]
        .as_str()
        .filter(|text| !text.is_empty());
    let comment = |line: &str| match line {
        "" => "\n".to_owned(),
        _ => format!("{indent}// {line}\n"),
    };
    text.iter()
        .flat_map(|text| text.split('\n'))
        .map(comment)
        .collect()
}

fn python_str(value: &JsonValue) -> Option<String> {
    python::str(&Value::from(Serde(value))).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn declared(ward: JsonValue) -> Option<String> {
        let properties =
            json!({"ward": ward, "all": {"type": ["boolean", "null"], "default": false}});
        let parameters = json!({"properties": properties, "required": ["ward"]});
        declare_tools([json!({"function": {"name": "beds", "description": "Finds beds", "parameters": parameters}})].into_iter())
    }

    #[test]
    fn a_tool_is_declared_with_its_comments() {
        let ward = json!({"type": "array", "minItems": 1, "items": {"enum": ["东", 2]}});
        let expected = "# Tools\n\n## functions\nnamespace functions {\n// Finds beds\ntype beds = (_: {\n  \
            // minItems: 1\n  ward: Array<\"东\" | 2>,\n  // Default: False\n  all?: boolean | null\n}) => any;\n}\n";
        assert_eq!(declared(ward).unwrap(), expected);
    }

    #[test]
    fn other_schemas_are_left_to_the_template() {
        for items in [
            json!({"oneOf": []}),
            json!({"type": "|im_end|"}),
            json!({"$ref": "#/$defs/|im_end|"}),
        ] {
            assert_eq!(declared(json!({"type": "array", "items": items})), None);
        }
    }
}
