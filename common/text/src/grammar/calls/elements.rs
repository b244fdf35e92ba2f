//! Grammars for tool calls in which each argument is an XML-like element: a string as it is, any other value as JSON.
//!
//! DSML says which of the two it is. For Qwen, GLM and MiniMax M2, the answer parser decides by the schema.

use serde_json::{Value, json};

use super::{
    MarkerToken, ToolAndThinkingSyntax, ToolCallLayout, lark_literal, lark_sequence, with_options,
};
use crate::DeepSeekPromptFormat;
use crate::answer_parser::{DSML_MARKER, ToolCallFormat, allowed_types};

/// Keywords that say nothing about a value.
const NON_CONSTRAINING_KEYWORDS: [&str; 6] = [
    "description",
    "title",
    "default",
    "examples",
    "$schema",
    "$comment",
];
const DEFINITION_KEYWORDS: [&str; 2] = ["$defs", "definitions"];
/// Definitions are repeated for each argument that refers to them, up to this many bytes.
const MAX_COPIED_SCHEMA_DEFS_BYTES: usize = 256 << 10;

const DEEPSEEK_V4_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: DSML_MARKER,
    begin: "tool_calls>\n",
    before_name: "<｜DSML｜invoke name=\"",
    after_name: "\">\n",
    after_arguments: "</｜DSML｜invoke>\n",
    between_calls: "",
    end: "</｜DSML｜tool_calls>",
};
const DEEPSEEK_V32_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    begin: "function_calls>\n",
    end: "</｜DSML｜function_calls>",
    ..DEEPSEEK_V4_CALL_LAYOUT
};
const DEEPSEEK_V41_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    begin: " calls>\n",
    before_name: "<｜DSML｜ invoke name=\"",
    after_arguments: "</｜DSML｜ invoke>\n",
    end: "</｜DSML｜ calls>",
    ..DEEPSEEK_V4_CALL_LAYOUT
};

pub(super) fn dsml_layout(version: DeepSeekPromptFormat) -> &'static ToolCallLayout {
    match version {
        DeepSeekPromptFormat::V32 => &DEEPSEEK_V32_CALL_LAYOUT,
        DeepSeekPromptFormat::V4 | DeepSeekPromptFormat::V4Preview => &DEEPSEEK_V4_CALL_LAYOUT,
        DeepSeekPromptFormat::V41 => &DEEPSEEK_V41_CALL_LAYOUT,
    }
}

/// The rules that [`arguments_expression`] refers to, if the format has elements. `raw` is any text followed by the
/// closing tag.
pub(super) fn shared_rules(style: &ToolAndThinkingSyntax<'_>) -> Option<String> {
    let (open, between, end, after) = match style.format {
        ToolCallFormat::Dsml(version) => return Some(dsml_rules(style, version)),
        ToolCallFormat::Qwen3Coder => ("<parameter=", ">\n", "\n</parameter>", "\n"),
        ToolCallFormat::Glm45 => ("<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>", "\n"),
        ToolCallFormat::Glm47 => ("<arg_key>", "</arg_key><arg_value>", "</arg_value>", ""),
        ToolCallFormat::MiniMaxM2 => ("<parameter name=\"", "\">", "</parameter>", "\n"),
        _ => return None,
    };
    let [open, between, close, after] =
        [open, between, end, after].map(|text| lark_sequence(text, style));
    // The answer parser ends a text at the tag, even if no line break comes before it.
    let end = end.trim_start();
    Some(format!(
        "raw: raw_text {after}\nraw_text[lazy]: TEXT \"{end}\"\n\
         open: {open}\nclose: {close}{after}\nas_text: {between}\nas_json: as_text\n"
    ))
}

fn dsml_rules(style: &ToolAndThinkingSyntax<'_>, version: DeepSeekPromptFormat) -> String {
    let tag = if version == DeepSeekPromptFormat::V41 {
        " parameter"
    } else {
        "parameter"
    };
    let close = format!("</{DSML_MARKER}{tag}>\n");
    let raw = match (style.find_marker)(DSML_MARKER) {
        Some(MarkerToken {
            is_special: true, ..
        }) => {
            format!("raw: /(?s:.*)<\\// {}", lark_sequence(&close[2..], style))
        }
        _ => format!("raw: raw_text \"{tag}>\\n\"\nraw_text[lazy]: TEXT \"</{DSML_MARKER}\""),
    };
    let open = lark_sequence(&format!("<{DSML_MARKER}{tag} name=\""), style);
    let [text, other] =
        [true, false].map(|is_text| lark_literal(&format!("\" string=\"{is_text}\">")));
    format!(
        "{raw}\nopen: {open}\nclose: {}\nas_text: {text}\nas_json: {other}\n",
        lark_sequence(&close, style)
    )
}

/// The Lark expression for the elements of a schema. A schema that cannot be checked argument by argument gets a JSON
/// object instead.
pub(super) fn arguments_expression(schema: &Value, format: ToolCallFormat) -> String {
    let is_typed = matches!(format, ToolCallFormat::Dsml(_));
    match (has_only_keywords(schema, &["type"]), is_typed) {
        (true, true) => r#"(open /[^"\n]+/ (as_text raw | as_json %json {} close))*"#.to_owned(),
        (true, false) => r#"(open /[^"<>\n]+/ as_text raw)*"#.to_owned(),
        (false, _) => elements_expression(schema, is_typed)
            .unwrap_or_else(|| format!("%json {} \"\\n\"", with_options(schema.clone()))),
    }
}

fn elements_expression(schema: &Value, is_typed: bool) -> Option<String> {
    let properties = schema["properties"].as_object()?;
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let text = schema.to_string();
    let references = text.split(r#""$ref":""#).skip(1);
    let is_plain = has_only_keywords(
        schema,
        &[
            &["type", "properties", "required", "additionalProperties"],
            &DEFINITION_KEYWORDS[..],
        ]
        .concat(),
    ) && schema["additionalProperties"] == false
        && required.iter().all(|name| {
            name.as_str()
                .is_some_and(|name| properties.contains_key(name))
        })
        && references.clone().all(|to| {
            DEFINITION_KEYWORDS
                .iter()
                .any(|key| to.starts_with(&format!("#/{key}/")))
        })
        && references.count() * text.len() <= MAX_COPIED_SCHEMA_DEFS_BYTES;
    let element = |(name, property): (&String, &Value)| {
        let is_writable =
            is_plain && property.is_object() && !name.is_empty() && !name.contains(['"', '\n']);
        let optional = if required.contains(&json!(name)) {
            ""
        } else {
            "?"
        };
        let is_readable = is_typed || !name.contains(['<', '>', '\'']) && name.trim() == name;
        let value = (is_writable && is_readable)
            .then(|| value_expression(property, schema, is_typed))??;
        Some(format!("(open {} {value}){optional} ", lark_literal(name)))
    };
    properties
        .iter()
        .map(element)
        .collect::<Option<_>>()
        .filter(|_| is_plain)
}

/// A string with a pattern, a format or a length is written as JSON, for which those can be enforced. `None` if the
/// answer parser would take its quotation marks for text.
fn value_expression(schema: &Value, root_schema: &Value, is_typed: bool) -> Option<String> {
    let is_optional_text = (schema["type"] == json!(["string", "null"])
        && has_only_keywords(schema, &["type"]))
        || (schema["anyOf"] == json!([{"type": "string"}, {"type": "null"}])
            && has_only_keywords(schema, &["anyOf"]));
    if is_optional_text {
        let null = if is_typed {
            r#" | as_json "null" close"#
        } else {
            ""
        };
        return Some(format!("(as_text raw{null})"));
    }
    if schema["type"] == "string" && has_only_keywords(schema, &["type", "enum"]) {
        let Some(choices) = schema["enum"].as_array() else {
            return Some("as_text raw".to_owned());
        };
        let choice = |choice: &Value| {
            choice
                .as_str()
                .filter(|text| !text.is_empty() && !text.contains('<'))
                .map(lark_literal)
        };
        if let Some(choices) = choices.iter().map(choice).collect::<Option<Vec<_>>>() {
            return Some(format!("as_text ({}) close", choices.join(" | ")));
        }
    }
    if !is_typed && allowed_types(schema, root_schema) == ["string"] {
        return None;
    }
    let mut schema = schema.clone();
    if schema.to_string().contains("\"$ref\"") {
        for key in DEFINITION_KEYWORDS
            .into_iter()
            .filter(|key| root_schema.get(key).is_some())
        {
            schema[key] = root_schema[key].clone();
        }
    }
    Some(format!("as_json %json {} close", with_options(schema)))
}

fn has_only_keywords(schema: &Value, keywords: &[&str]) -> bool {
    let mut keys = schema.as_object().into_iter().flat_map(|all| all.keys());
    keys.all(|key| keywords.contains(&&key[..]) || NON_CONSTRAINING_KEYWORDS.contains(&&key[..]))
}
