//! Grammars for answers that call tools.
//!
//! They have the form that the model learned, so that it hardly notices them, and contain the
//! schemas of the tools, so that arguments always parse and conform. A model that thinks may do so
//! first.

mod elements;
mod response_format;

use std::collections::BTreeSet;

use izar_common::chat::{ChatTool, OutputGrammar, ToolChoice};
use serde_json::{Value, json};

use super::style::{MarkerToken, ToolAndThinkingSyntax, lark_sequence};
use super::{Error, check, lark_literal, relax, simplify, thinking, tokens, with_options};
use crate::answer_parser::{DSML_MARKER, ThinkingMode, ToolCallFormat, harmony};

/// What a request requires of an answer that may call tools.
#[derive(Debug, Clone, Default)]
pub struct ToolCallGrammarOptions {
    pub choice: ToolChoice,
    /// The answer may call several tools, if the choice and the model's format allow that.
    pub parallel: bool,
    /// The grammar of an answer that calls no tool. It has been checked.
    pub response_format: Option<OutputGrammar>,
    /// The most tokens of thinking.
    pub thinking_budget: Option<u32>,
}

/// The grammar of an answer that may call tools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ToolCallGrammar {
    pub grammar: OutputGrammar,
    /// Schema keywords that the grammar does not enforce, each with the index of its tool.
    pub skipped_keywords: Vec<(usize, &'static str)>,
}

/// The text around the names and arguments of calls.
struct ToolCallLayout {
    /// A marker that tells calls from text, and what follows it. Llama has none.
    marker: &'static str,
    begin: &'static str,
    before_name: &'static str,
    after_name: &'static str,
    after_arguments: &'static str,
    between_calls: &'static str,
    end: &'static str,
}

const HERMES_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<tool_call>",
    begin: "",
    before_name: "\n{\"name\": \"",
    after_name: "\", \"arguments\": ",
    after_arguments: "}\n</tool_call>",
    between_calls: "\n<tool_call>",
    end: "",
};
const QWEN_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    before_name: "\n<function=",
    after_name: ">\n",
    after_arguments: "</function>\n</tool_call>",
    ..HERMES_CALL_LAYOUT
};
const LLAMA_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "",
    begin: "",
    before_name: "{\"name\": \"",
    after_name: "\", \"parameters\": ",
    after_arguments: "}",
    between_calls: "",
    end: "",
};
const MISTRAL_LIST_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "[TOOL_CALLS]",
    begin: "[",
    before_name: "{\"name\": \"",
    after_name: "\", \"arguments\": ",
    after_arguments: "}",
    between_calls: ", ",
    end: "]",
};
const MISTRAL_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "[TOOL_CALLS]",
    begin: "",
    before_name: "",
    after_name: "[ARGS]",
    after_arguments: "",
    between_calls: "[TOOL_CALLS]",
    end: "",
};
const DEEPSEEK_V3_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<｜tool▁calls▁begin｜>",
    begin: "",
    before_name: "<｜tool▁call▁begin｜>function<｜tool▁sep｜>",
    after_name: "\n```json\n",
    after_arguments: "\n```<｜tool▁call▁end｜>",
    between_calls: "\n",
    end: "<｜tool▁calls▁end｜>",
};
const DEEPSEEK_V31_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<｜tool▁calls▁begin｜>",
    begin: "",
    before_name: "<｜tool▁call▁begin｜>",
    after_name: "<｜tool▁sep｜>",
    after_arguments: "<｜tool▁call▁end｜>",
    between_calls: "",
    end: "<｜tool▁calls▁end｜>",
};
const GLM_47_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<tool_call>",
    begin: "",
    before_name: "",
    after_name: "",
    after_arguments: "</tool_call>",
    between_calls: "<tool_call>",
    end: "",
};
const GLM_45_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    after_name: "\n",
    between_calls: "\n<tool_call>",
    ..GLM_47_CALL_LAYOUT
};
const KIMI_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<|tool_calls_section_begin|>",
    begin: "",
    before_name: "<|tool_call_begin|>functions.",
    after_name: ":",
    after_arguments: "<|tool_call_end|>",
    between_calls: "",
    end: "<|tool_calls_section_end|>",
};
const MINIMAX_M1_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<tool_calls>",
    after_arguments: "}",
    between_calls: "",
    end: "\n</tool_calls>",
    ..HERMES_CALL_LAYOUT
};
const MINIMAX_M2_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "<minimax:tool_call>",
    begin: "\n",
    before_name: "<invoke name=\"",
    after_name: "\">\n",
    after_arguments: "</invoke>\n",
    between_calls: "",
    end: "</minimax:tool_call>",
};
const MINIMAX_M3_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "]<]minimax[>[",
    begin: "<tool_call>\n",
    before_name: "]<]minimax[>[<invoke name=\"",
    after_name: "\">",
    after_arguments: "]<]minimax[>[</invoke>\n",
    between_calls: "",
    end: "]<]minimax[>[</tool_call>",
};
const HARMONY_CALL_LAYOUT: ToolCallLayout = ToolCallLayout {
    marker: "",
    begin: "",
    before_name: "<|channel|>commentary to=functions.",
    after_name: " <|constrain|>json<|message|>",
    after_arguments: "",
    between_calls: "",
    end: "",
};

fn layout_for(format: ToolCallFormat) -> &'static ToolCallLayout {
    match format {
        ToolCallFormat::Hermes => &HERMES_CALL_LAYOUT,
        ToolCallFormat::Qwen3Coder => &QWEN_CALL_LAYOUT,
        ToolCallFormat::Llama => &LLAMA_CALL_LAYOUT,
        ToolCallFormat::MistralList => &MISTRAL_LIST_CALL_LAYOUT,
        ToolCallFormat::Mistral => &MISTRAL_CALL_LAYOUT,
        ToolCallFormat::DeepSeekV3 => &DEEPSEEK_V3_CALL_LAYOUT,
        ToolCallFormat::DeepSeekV31 => &DEEPSEEK_V31_CALL_LAYOUT,
        ToolCallFormat::Dsml(version) => elements::dsml_layout(version),
        ToolCallFormat::Glm45 => &GLM_45_CALL_LAYOUT,
        ToolCallFormat::Glm47 => &GLM_47_CALL_LAYOUT,
        ToolCallFormat::Kimi => &KIMI_CALL_LAYOUT,
        ToolCallFormat::MiniMaxM1 => &MINIMAX_M1_CALL_LAYOUT,
        ToolCallFormat::MiniMaxM2 => &MINIMAX_M2_CALL_LAYOUT,
        ToolCallFormat::MiniMaxM3 => &MINIMAX_M3_CALL_LAYOUT,
        ToolCallFormat::Harmony => &HARMONY_CALL_LAYOUT,
    }
}

/// Builds the grammar of an answer that may or must call tools.
pub fn build_grammar(
    style: &ToolAndThinkingSyntax<'_>,
    tools: &[ChatTool],
    options: &ToolCallGrammarOptions,
) -> Result<ToolCallGrammar, Error> {
    let choice = &options.choice;
    let is_allowed = |tool: &ChatTool| match choice {
        ToolChoice::Named(name) => tool.name == *name,
        ToolChoice::Auto | ToolChoice::Required => true,
    };
    let mut schemas = Vec::new();
    let mut skipped_keywords = Vec::new();
    for (index, tool) in tools.iter().enumerate() {
        if is_allowed(tool) {
            let (schema, keywords) =
                arguments_schema(tool, choice).map_err(|error| error.for_tool(index))?;
            skipped_keywords.extend(keywords.into_iter().map(|keyword| (index, keyword)));
            schemas.push((&*tool.name, schema));
        }
    }
    if schemas.is_empty() {
        return Err(Error::NoTool);
    }

    // The check knows no tokens, so it gets the markers as text.
    let text_only_style = ToolAndThinkingSyntax {
        find_marker: &|_| None,
        ..*style
    };
    check(&OutputGrammar::Lark(write_lark(
        &text_only_style,
        &schemas,
        options,
    )?))?;
    let grammar = OutputGrammar::Lark(write_lark(style, &schemas, options)?);
    Ok(ToolCallGrammar {
        grammar,
        skipped_keywords,
    })
}

/// The schema of a tool's arguments, and the keywords that had to be left out of it. A `strict` tool
/// is enforced completely or refused. Others are enforced only if the model must call a tool.
fn arguments_schema(
    tool: &ChatTool,
    choice: &ToolChoice,
) -> Result<(Value, BTreeSet<&'static str>), Error> {
    let function = &tool.definition["function"];
    let is_strict = function["strict"] == Value::Bool(true);
    if *choice == ToolChoice::Auto && !is_strict {
        return Ok((json!({"type": "object"}), BTreeSet::new()));
    }
    let mut schema = match &function["parameters"] {
        Value::Null => json!({"type": "object", "properties": {}}),
        schema => schema.clone(),
    };
    let keywords = schema.as_object_mut().ok_or(Error::NotAnObject)?;
    // Arguments are always an object, even if the schema does not say so or allows more.
    let is_object = match keywords.get("type") {
        None => true,
        Some(Value::Array(types)) => types.iter().any(|name| name == "object"),
        Some(name) => name == "object",
    };
    if !is_object {
        return Err(Error::Refused("its `type` must be `object`".to_owned()));
    }
    keywords.insert("type".to_owned(), "object".into());
    simplify::remove_no_op_keywords(&mut schema);
    match close_and_check(&schema) {
        Ok(schema) => Ok((schema, BTreeSet::new())),
        Err(error) if is_strict => Err(error),
        Err(_) => Ok(relax::until_compilable(schema, close_and_check)),
    }
}

/// Closes the objects of a schema, and checks that it can be enforced.
fn close_and_check(schema: &Value) -> Result<Value, Error> {
    let mut schema = schema.clone();
    if !combines_objects(&schema) {
        close_objects(&mut schema);
    }
    check(&OutputGrammar::JsonSchema(schema.to_string()))?;
    Ok(schema)
}

/// Forbids properties that an object's schema does not name, unless it allows them explicitly. A
/// schema without `additionalProperties` allows any, but then a model that writes the properties in
/// another order is made to invent names (llguidance 1.9).
fn close_objects(schema: &mut Value) {
    match schema {
        Value::Object(keywords) => {
            if keywords.contains_key("properties") && !keywords.contains_key("additionalProperties")
            {
                keywords.insert("additionalProperties".to_owned(), false.into());
            }
            for (keyword, value) in keywords {
                match keyword.as_str() {
                    "const" | "enum" | "required" => {}
                    "properties" | "patternProperties" | "$defs" | "definitions" => {
                        let named = value.as_object_mut().into_iter();
                        named
                            .flat_map(|all| all.values_mut())
                            .for_each(close_objects);
                    }
                    _ => close_objects(value),
                }
            }
        }
        Value::Array(schemas) => schemas.iter_mut().for_each(close_objects),
        _ => {}
    }
}

/// Whether properties of one object may stand in several schemas, so that none of them names all.
fn combines_objects(schema: &Value) -> bool {
    match schema {
        Value::Object(keywords) => {
            let has = |keyword| keywords.contains_key(keyword);
            let several = |all: &Value| all.as_array().is_some_and(|all| all.len() > 1);
            let combined = ["allOf", "anyOf", "oneOf", "$ref"].into_iter().any(has);
            combined && has("properties")
                || keywords.get("allOf").is_some_and(several)
                || keywords.values().any(combines_objects)
        }
        Value::Array(schemas) => schemas.iter().any(combines_objects),
        _ => false,
    }
}

/// Writes the grammar in Lark.
fn write_lark(
    style: &ToolAndThinkingSyntax<'_>,
    schemas: &[(&str, Value)],
    options: &ToolCallGrammarOptions,
) -> Result<String, Error> {
    let allows_several = options.parallel
        && !matches!(options.choice, ToolChoice::Named(_))
        // Llama's template refuses a history with more than one call in a message.
        && style.format != ToolCallFormat::Llama
        // A call of gpt-oss ends with an end token.
        && style.format != ToolCallFormat::Harmony;
    let is_call_optional = options.choice == ToolChoice::Auto;
    let format = options
        .response_format
        .as_ref()
        .filter(|_| is_call_optional);

    let layout = layout_for(style.format);
    let sequence = |text: &str| lark_sequence(text, style);
    let (thinking_prefix, rules) = thinking::rules(style, options.thinking_budget);
    let mut rules = format!("{rules}{}", thinking::ANY_TEXT_RULE);
    let further_calls = if allows_several {
        format!("({}call)* ", sequence(layout.between_calls))
    } else {
        String::new()
    };
    let calls = format!(
        "{}call {further_calls}{}",
        sequence(layout.begin),
        sequence(layout.end)
    );
    let has_free_text = is_call_optional && format.is_none();
    let mut start = match (has_free_text, (style.find_marker)(layout.marker)) {
        _ if style.format == ToolCallFormat::Harmony => harmony_start_rule(style, has_free_text),
        // In DSML, the marker is inside the first tag.
        (false, _) if layout.marker == DSML_MARKER => {
            format!("/\\n{{0,2}}</ {}{calls}", sequence(DSML_MARKER))
        }
        (false, _) => format!("{}{calls}", sequence(layout.marker)),
        (true, _) if layout.marker.is_empty() => {
            rules += "other: /[^{](?s:.*)/\n";
            format!("({calls} | other)?")
        }
        (
            true,
            Some(MarkerToken {
                token,
                is_special: true,
            }),
        ) => {
            format!("(TEXT <[{token}]> {calls})* TEXT")
        }
        (true, _) => {
            rules += &format!("marker[lazy]: TEXT {}\n", lark_literal(layout.marker));
            format!("(marker {calls})* TEXT")
        }
    };
    if let Some(format) = format {
        rules += &response_format::calls_or_answer_rules(style, &start, schemas, format)?;
        start = "calls_or_answer".to_owned();
    }
    let names: Vec<String> = (0..schemas.len()).map(|i| format!("call_{i}")).collect();
    let call = names.join(" | ");
    let mut lark = format!("start: {thinking_prefix}{start}\n{rules}call: {call}\n");
    let elements = elements::shared_rules(style);
    for (rule, (name, schema)) in names.iter().zip(schemas) {
        // A name is a word, so it needs no escapes in JSON.
        let before = format!("{}{name}{}", layout.before_name, layout.after_name);
        let after = sequence(layout.after_arguments);
        let json = || format!("%json {}", with_options(schema.clone()));
        let arguments = match style.format {
            _ if elements.is_some() => elements::arguments_expression(schema, style.format),
            // The model numbers its calls through the conversation.
            ToolCallFormat::Kimi => format!(
                "/[0-9]{{1,6}}/ {}{}",
                sequence("<|tool_call_argument_begin|>"),
                json()
            ),
            _ => json(),
        };
        let mut before = sequence(&before);
        if style.format == ToolCallFormat::Harmony {
            // Its template names the recipient before the channel.
            let other = format!(" to=functions.{name}<|channel|>commentary json<|message|>");
            before = format!("({before}| {}) ", sequence(&other));
        }
        lark += &format!("{rule}: {before}{arguments} {after}\n");
    }
    lark.extend(elements);
    Ok(tokens::bind_special(lark, style))
}

/// What gpt-oss writes after its thinking. With free text, it may announce its call or make none.
fn harmony_start_rule(style: &ToolAndThinkingSyntax<'_>, has_free_text: bool) -> String {
    let [next, announcement] = [
        harmony::HARMONY_MESSAGE_SEPARATOR,
        "<|channel|>commentary<|message|>",
    ]
    .map(|text| lark_sequence(text, style));
    let text = thinking::answer_header(style);
    match (style.thinking, has_free_text) {
        // The prompt ends inside a message.
        (ThinkingMode::Never, true) => format!("(TEXT {next}call | TEXT)"),
        (ThinkingMode::Never, false) => format!("{next}call"),
        (_, true) => format!("(({announcement}TEXT {next})? (call | {text}TEXT))"),
        (_, false) => "call".to_owned(),
    }
}

#[cfg(test)]
mod tests;
