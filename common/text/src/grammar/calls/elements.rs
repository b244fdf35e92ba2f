//! Calls in which each argument is an element: a string as it is, any other value as JSON.
//!
//! DSML says which of the two it is. For Qwen, GLM and MiniMax M2, the reader decides by the schema.

use serde_json::{Value, json};

use super::{Layout, Marker, Style, literal, sequence, with_options};
use crate::DeepSeek;
use crate::reply::{DSML, Format, types};

/// Keywords that say nothing about a value.
const NOTES: [&str; 6] = [
    "description",
    "title",
    "default",
    "examples",
    "$schema",
    "$comment",
];
const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];
/// Definitions are repeated for each argument that refers to them, up to this many bytes.
const REPEATED_BYTES: usize = 256 << 10;

const V4: Layout = Layout {
    marker: DSML,
    begin: "tool_calls>\n",
    before_name: "<｜DSML｜invoke name=\"",
    after_name: "\">\n",
    after_arguments: "</｜DSML｜invoke>\n",
    between_calls: "",
    end: "</｜DSML｜tool_calls>",
};
const V32: Layout = Layout {
    begin: "function_calls>\n",
    end: "</｜DSML｜function_calls>",
    ..V4
};
const V41: Layout = Layout {
    begin: " calls>\n",
    before_name: "<｜DSML｜ invoke name=\"",
    after_arguments: "</｜DSML｜ invoke>\n",
    end: "</｜DSML｜ calls>",
    ..V4
};

pub(super) fn dsml(version: DeepSeek) -> &'static Layout {
    match version {
        DeepSeek::V32 => &V32,
        DeepSeek::V4 => &V4,
        DeepSeek::V41 => &V41,
    }
}

/// The rules that [`arguments`] refers to, if the format has elements. `raw` is any text followed by the
/// closing tag.
pub(super) fn rules(style: &Style<'_>) -> Option<String> {
    let (open, between, end, after) = match style.format {
        Format::Dsml(version) => return Some(dsml_rules(style, version)),
        Format::Qwen3Coder => ("<parameter=", ">\n", "\n</parameter>", "\n"),
        Format::Glm45 => ("<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>", "\n"),
        Format::Glm47 => ("<arg_key>", "</arg_key><arg_value>", "</arg_value>", ""),
        Format::MiniMaxM2 => ("<parameter name=\"", "\">", "</parameter>", "\n"),
        _ => return None,
    };
    let [open, between, close, after] =
        [open, between, end, after].map(|text| sequence(text, style));
    // The reader ends a text at the tag, even if no line break comes before it.
    let end = end.trim_start();
    Some(format!(
        "raw: raw_text {after}\nraw_text[lazy]: TEXT \"{end}\"\n\
         open: {open}\nclose: {close}{after}\nas_text: {between}\nas_json: as_text\n"
    ))
}

fn dsml_rules(style: &Style<'_>, version: DeepSeek) -> String {
    let tag = if version == DeepSeek::V41 {
        " parameter"
    } else {
        "parameter"
    };
    let close = format!("</{DSML}{tag}>\n");
    let raw = match (style.token)(DSML) {
        Some(Marker { special: true, .. }) => {
            format!("raw: /(?s:.*)<\\// {}", sequence(&close[2..], style))
        }
        _ => format!("raw: raw_text \"{tag}>\\n\"\nraw_text[lazy]: TEXT \"</{DSML}\""),
    };
    let open = sequence(&format!("<{DSML}{tag} name=\""), style);
    let [text, other] = [true, false].map(|is_text| literal(&format!("\" string=\"{is_text}\">")));
    format!(
        "{raw}\nopen: {open}\nclose: {}\nas_text: {text}\nas_json: {other}\n",
        sequence(&close, style)
    )
}

/// The elements for a schema. One that cannot be checked argument by argument gets a JSON object instead.
pub(super) fn arguments(schema: &Value, format: Format) -> String {
    let is_typed = matches!(format, Format::Dsml(_));
    match (has_only(schema, &["type"]), is_typed) {
        (true, true) => r#"(open /[^"\n]+/ (as_text raw | as_json %json {} close))*"#.to_owned(),
        (true, false) => r#"(open /[^"<>\n]+/ as_text raw)*"#.to_owned(),
        (false, _) => elements(schema, is_typed)
            .unwrap_or_else(|| format!("%json {} \"\\n\"", with_options(schema.clone()))),
    }
}

fn elements(schema: &Value, is_typed: bool) -> Option<String> {
    let properties = schema["properties"].as_object()?;
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let text = schema.to_string();
    let references = text.split(r#""$ref":""#).skip(1);
    let is_plain = has_only(
        schema,
        &[
            &["type", "properties", "required", "additionalProperties"],
            &DEFINITIONS[..],
        ]
        .concat(),
    ) && schema["additionalProperties"] == false
        && required.iter().all(|name| {
            name.as_str()
                .is_some_and(|name| properties.contains_key(name))
        })
        && references.clone().all(|to| {
            DEFINITIONS
                .iter()
                .any(|key| to.starts_with(&format!("#/{key}/")))
        })
        && references.count() * text.len() <= REPEATED_BYTES;
    let element = |(name, own): (&String, &Value)| {
        let is_writable =
            is_plain && own.is_object() && !name.is_empty() && !name.contains(['"', '\n']);
        let optional = if required.contains(&json!(name)) {
            ""
        } else {
            "?"
        };
        let is_readable = is_typed || !name.contains(['<', '>', '\'']) && name.trim() == name;
        let value = (is_writable && is_readable).then(|| value(own, schema, is_typed))??;
        Some(format!("(open {} {value}){optional} ", literal(name)))
    };
    properties
        .iter()
        .map(element)
        .collect::<Option<_>>()
        .filter(|_| is_plain)
}

/// A string with a pattern, a format or a length is written as JSON, for which those can be enforced.
/// `None` if the reader would take its quotation marks for text.
fn value(schema: &Value, whole: &Value, is_typed: bool) -> Option<String> {
    let is_optional_text = (schema["type"] == json!(["string", "null"])
        && has_only(schema, &["type"]))
        || (schema["anyOf"] == json!([{"type": "string"}, {"type": "null"}])
            && has_only(schema, &["anyOf"]));
    if is_optional_text {
        let null = if is_typed {
            r#" | as_json "null" close"#
        } else {
            ""
        };
        return Some(format!("(as_text raw{null})"));
    }
    if schema["type"] == "string" && has_only(schema, &["type", "enum"]) {
        let Some(choices) = schema["enum"].as_array() else {
            return Some("as_text raw".to_owned());
        };
        let choice = |choice: &Value| {
            choice
                .as_str()
                .filter(|text| !text.is_empty() && !text.contains('<'))
                .map(literal)
        };
        if let Some(choices) = choices.iter().map(choice).collect::<Option<Vec<_>>>() {
            return Some(format!("as_text ({}) close", choices.join(" | ")));
        }
    }
    if !is_typed && types(schema, whole) == ["string"] {
        return None;
    }
    let mut schema = schema.clone();
    if schema.to_string().contains("\"$ref\"") {
        for key in DEFINITIONS
            .into_iter()
            .filter(|key| whole.get(key).is_some())
        {
            schema[key] = whole[key].clone();
        }
    }
    Some(format!("as_json %json {} close", with_options(schema)))
}

fn has_only(schema: &Value, keywords: &[&str]) -> bool {
    let mut keys = schema.as_object().into_iter().flat_map(|all| all.keys());
    keys.all(|key| keywords.contains(&&key[..]) || NOTES.contains(&&key[..]))
}
