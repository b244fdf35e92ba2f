//! Grammars for answers that call tools.
//!
//! They have the form that the model learned, so that it hardly notices them, and contain the
//! schemas of the tools, so that arguments always parse and conform. A model that thinks may do so
//! first.

mod elements;
mod formatted;

use std::collections::BTreeSet;

use izar_common::chat::{Grammar, Tool, ToolChoice};
use serde_json::{Value, json};

use super::style::{Marker, Style, sequence};
use super::{Error, check, literal, neutral, relax, thinking, tokens, with_options};
use crate::reply::{DSML, Format, Thinking, harmony};

/// What a request demands of an answer that may call tools.
#[derive(Debug, Clone, Default)]
pub struct Demands {
    pub choice: ToolChoice,
    /// It may call several, if the choice and the model's format allow that.
    pub parallel: bool,
    /// The form of an answer that calls none. It has been checked.
    pub format: Option<Grammar>,
    /// The most tokens of thinking.
    pub budget: Option<u32>,
}

/// The grammar of an answer that may call tools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enforced {
    pub grammar: Grammar,
    /// Keywords that it does not enforce, each with the index of its tool.
    pub skipped: Vec<(usize, &'static str)>,
}

/// The text around the names and arguments of calls.
struct Layout {
    /// A marker that tells calls from text, and what follows it. Llama has none.
    marker: &'static str,
    begin: &'static str,
    before_name: &'static str,
    after_name: &'static str,
    after_arguments: &'static str,
    between_calls: &'static str,
    end: &'static str,
}

const HERMES: Layout = Layout {
    marker: "<tool_call>",
    begin: "",
    before_name: "\n{\"name\": \"",
    after_name: "\", \"arguments\": ",
    after_arguments: "}\n</tool_call>",
    between_calls: "\n<tool_call>",
    end: "",
};
const QWEN: Layout = Layout {
    before_name: "\n<function=",
    after_name: ">\n",
    after_arguments: "</function>\n</tool_call>",
    ..HERMES
};
const LLAMA: Layout = Layout {
    marker: "",
    begin: "",
    before_name: "{\"name\": \"",
    after_name: "\", \"parameters\": ",
    after_arguments: "}",
    between_calls: "",
    end: "",
};
const MISTRAL_LIST: Layout = Layout {
    marker: "[TOOL_CALLS]",
    begin: "[",
    before_name: "{\"name\": \"",
    after_name: "\", \"arguments\": ",
    after_arguments: "}",
    between_calls: ", ",
    end: "]",
};
const MISTRAL: Layout = Layout {
    marker: "[TOOL_CALLS]",
    begin: "",
    before_name: "",
    after_name: "[ARGS]",
    after_arguments: "",
    between_calls: "[TOOL_CALLS]",
    end: "",
};
const DEEPSEEK_V3: Layout = Layout {
    marker: "<｜tool▁calls▁begin｜>",
    begin: "",
    before_name: "<｜tool▁call▁begin｜>function<｜tool▁sep｜>",
    after_name: "\n```json\n",
    after_arguments: "\n```<｜tool▁call▁end｜>",
    between_calls: "\n",
    end: "<｜tool▁calls▁end｜>",
};
const DEEPSEEK_V31: Layout = Layout {
    marker: "<｜tool▁calls▁begin｜>",
    begin: "",
    before_name: "<｜tool▁call▁begin｜>",
    after_name: "<｜tool▁sep｜>",
    after_arguments: "<｜tool▁call▁end｜>",
    between_calls: "",
    end: "<｜tool▁calls▁end｜>",
};
const GLM_47: Layout = Layout {
    marker: "<tool_call>",
    begin: "",
    before_name: "",
    after_name: "",
    after_arguments: "</tool_call>",
    between_calls: "<tool_call>",
    end: "",
};
const GLM_45: Layout = Layout {
    after_name: "\n",
    between_calls: "\n<tool_call>",
    ..GLM_47
};
const KIMI: Layout = Layout {
    marker: "<|tool_calls_section_begin|>",
    begin: "",
    before_name: "<|tool_call_begin|>functions.",
    after_name: ":",
    after_arguments: "<|tool_call_end|>",
    between_calls: "",
    end: "<|tool_calls_section_end|>",
};
const MINIMAX_M1: Layout = Layout {
    marker: "<tool_calls>",
    after_arguments: "}",
    between_calls: "",
    end: "\n</tool_calls>",
    ..HERMES
};
const MINIMAX_M2: Layout = Layout {
    marker: "<minimax:tool_call>",
    begin: "\n",
    before_name: "<invoke name=\"",
    after_name: "\">\n",
    after_arguments: "</invoke>\n",
    between_calls: "",
    end: "</minimax:tool_call>",
};
const MINIMAX_M3: Layout = Layout {
    marker: "]<]minimax[>[",
    begin: "<tool_call>\n",
    before_name: "]<]minimax[>[<invoke name=\"",
    after_name: "\">",
    after_arguments: "]<]minimax[>[</invoke>\n",
    between_calls: "",
    end: "]<]minimax[>[</tool_call>",
};
const HARMONY: Layout = Layout {
    marker: "",
    begin: "",
    before_name: "<|channel|>commentary to=functions.",
    after_name: " <|constrain|>json<|message|>",
    after_arguments: "",
    between_calls: "",
    end: "",
};

fn layout(format: Format) -> &'static Layout {
    match format {
        Format::Hermes => &HERMES,
        Format::Qwen3Coder => &QWEN,
        Format::Llama => &LLAMA,
        Format::MistralList => &MISTRAL_LIST,
        Format::Mistral => &MISTRAL,
        Format::DeepSeekV3 => &DEEPSEEK_V3,
        Format::DeepSeekV31 => &DEEPSEEK_V31,
        Format::Dsml(version) => elements::dsml(version),
        Format::Glm45 => &GLM_45,
        Format::Glm47 => &GLM_47,
        Format::Kimi => &KIMI,
        Format::MiniMaxM1 => &MINIMAX_M1,
        Format::MiniMaxM2 => &MINIMAX_M2,
        Format::MiniMaxM3 => &MINIMAX_M3,
        Format::Harmony => &HARMONY,
    }
}

/// Builds the grammar of an answer that may or must call tools.
pub fn enforce(style: &Style<'_>, tools: &[Tool], demands: &Demands) -> Result<Enforced, Error> {
    let choice = &demands.choice;
    let is_allowed = |tool: &Tool| match choice {
        ToolChoice::Named(name) => tool.name == *name,
        ToolChoice::Auto | ToolChoice::Required => true,
    };
    let mut schemas = Vec::new();
    let mut skipped = Vec::new();
    for (index, tool) in tools.iter().enumerate() {
        if is_allowed(tool) {
            let (schema, keywords) = schema(tool, choice).map_err(|error| error.of_tool(index))?;
            skipped.extend(keywords.into_iter().map(|keyword| (index, keyword)));
            schemas.push((&*tool.name, schema));
        }
    }
    if schemas.is_empty() {
        return Err(Error::NoTool);
    }

    // The check knows no tokens, so it gets the markers as text.
    let spelled = Style {
        token: &|_| None,
        ..*style
    };
    check(&Grammar::Lark(lark(&spelled, &schemas, demands)?))?;
    let grammar = Grammar::Lark(lark(style, &schemas, demands)?);
    Ok(Enforced { grammar, skipped })
}

/// The schema of a tool's arguments, and the keywords that had to be left out of it. A `strict` tool
/// is enforced completely or refused. Others are enforced only if the model must call a tool.
fn schema(tool: &Tool, choice: &ToolChoice) -> Result<(Value, BTreeSet<&'static str>), Error> {
    let function = &tool.definition["function"];
    let is_strict = function["strict"] == Value::Bool(true);
    if *choice == ToolChoice::Auto && !is_strict {
        return Ok((json!({"type": "object"}), BTreeSet::new()));
    }
    let mut schema = match &function["parameters"] {
        Value::Null => json!({"type": "object", "properties": {}}),
        schema => schema.clone(),
    };
    let keywords = schema.as_object_mut().ok_or(Error::NoObject)?;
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
    neutral::remove(&mut schema);
    match closed(&schema) {
        Ok(schema) => Ok((schema, BTreeSet::new())),
        Err(error) if is_strict => Err(error),
        Err(_) => Ok(relax::until(schema, closed)),
    }
}

/// Closes the objects of a schema, and checks that it can be enforced.
fn closed(schema: &Value) -> Result<Value, Error> {
    let mut schema = schema.clone();
    if !combines_objects(&schema) {
        close(&mut schema);
    }
    check(&Grammar::JsonSchema(schema.to_string()))?;
    Ok(schema)
}

/// Forbids properties that an object's schema does not name, unless it allows them explicitly. A
/// schema without `additionalProperties` allows any, but then a model that writes the properties in
/// another order is made to invent names (llguidance 1.9).
fn close(schema: &mut Value) {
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
                        named.flat_map(|all| all.values_mut()).for_each(close);
                    }
                    _ => close(value),
                }
            }
        }
        Value::Array(schemas) => schemas.iter_mut().for_each(close),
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

/// Writes the grammar.
fn lark(style: &Style<'_>, schemas: &[(&str, Value)], demands: &Demands) -> Result<String, Error> {
    let several = demands.parallel
        && !matches!(demands.choice, ToolChoice::Named(_))
        // Llama's template refuses a history with more than one call in a message.
        && style.format != Format::Llama
        // A call of gpt-oss ends with an end token.
        && style.format != Format::Harmony;
    let optional = demands.choice == ToolChoice::Auto;
    let format = demands.format.as_ref().filter(|_| optional);

    let layout = layout(style.format);
    let sequence = |text: &str| sequence(text, style);
    let (thought, rules) = thinking::rules(style, demands.budget);
    let mut rules = format!("{rules}{}", thinking::TEXT);
    let more = match several {
        true => format!("({}call)* ", sequence(layout.between_calls)),
        false => String::new(),
    };
    let calls = format!(
        "{}call {more}{}",
        sequence(layout.begin),
        sequence(layout.end)
    );
    let has_free_text = optional && format.is_none();
    let mut start = match (has_free_text, (style.token)(layout.marker)) {
        _ if style.format == Format::Harmony => messages(style, has_free_text),
        // In DSML, the marker is inside the first tag.
        (false, _) if layout.marker == DSML => format!("/\\n{{0,2}}</ {}{calls}", sequence(DSML)),
        (false, _) => format!("{}{calls}", sequence(layout.marker)),
        (true, _) if layout.marker.is_empty() => {
            rules += "other: /[^{](?s:.*)/\n";
            format!("({calls} | other)?")
        }
        (
            true,
            Some(Marker {
                token,
                special: true,
            }),
        ) => {
            format!("(TEXT <[{token}]> {calls})* TEXT")
        }
        (true, _) => {
            rules += &format!("marker[lazy]: TEXT {}\n", literal(layout.marker));
            format!("(marker {calls})* TEXT")
        }
    };
    if let Some(format) = format {
        rules += &formatted::rules(style, &start, schemas, format)?;
        start = "calls_or_answer".to_owned();
    }
    let names: Vec<String> = (0..schemas.len()).map(|i| format!("call_{i}")).collect();
    let call = names.join(" | ");
    let mut lark = format!("start: {thought}{start}\n{rules}call: {call}\n");
    let elements = elements::rules(style);
    for (rule, (name, schema)) in names.iter().zip(schemas) {
        // A name is a word, so it needs no escapes in JSON.
        let before = format!("{}{name}{}", layout.before_name, layout.after_name);
        let after = sequence(layout.after_arguments);
        let json = || format!("%json {}", with_options(schema.clone()));
        let arguments = match style.format {
            _ if elements.is_some() => elements::arguments(schema, style.format),
            // The model numbers its calls through the conversation.
            Format::Kimi => format!(
                "/[0-9]{{1,6}}/ {}{}",
                sequence("<|tool_call_argument_begin|>"),
                json()
            ),
            _ => json(),
        };
        let mut before = sequence(&before);
        if style.format == Format::Harmony {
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
fn messages(style: &Style<'_>, has_free_text: bool) -> String {
    let [next, announcement] =
        [harmony::NEXT, "<|channel|>commentary<|message|>"].map(|text| sequence(text, style));
    let text = thinking::before_text(style);
    match (style.thinking, has_free_text) {
        // The prompt ends inside a message.
        (Thinking::Never, true) => format!("(TEXT {next}call | TEXT)"),
        (Thinking::Never, false) => format!("{next}call"),
        (_, true) => format!("(({announcement}TEXT {next})? (call | {text}TEXT))"),
        (_, false) => "call".to_owned(),
    }
}

#[cfg(test)]
mod tests;
