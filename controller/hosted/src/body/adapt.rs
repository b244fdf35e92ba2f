//! Changes a body that its provider would refuse or misread, as far as the meaning stays. Pure.
//!
//! All text that this adds is Izar's own, or a schema that has passed the gate.

use serde_json::{Value, json};

use super::{FieldAdaptations, RequestedJsonFormat, ThinkingOptions};
use crate::flavor::{JsonSchemaSupport, ProviderRequestQuirks, ThinkingSwitchStyle};
use crate::schema::is_closed;

/// Sets the form of the answer. Returns what the prompt must say about it.
pub fn set_response_format(
    body: &mut Value,
    format: &RequestedJsonFormat,
    rules: &ProviderRequestQuirks,
    adaptations: &mut FieldAdaptations,
) -> Option<String> {
    let form = match format {
        RequestedJsonFormat::JsonObject => {
            body["response_format"] = json!({"type": "json_object"});
            let mut messages = body["messages"].as_array().into_iter().flatten();
            if !rules.needs_json_word || messages.any(asks_for_json) {
                return None;
            }
            "a JSON object.".to_owned()
        }
        RequestedJsonFormat::JsonSchema { schema, .. }
            if rules.schema_support == JsonSchemaSupport::InPrompt =>
        {
            // JSON mode gives only objects.
            if schema["type"] == "object" {
                body["response_format"] = json!({"type": "json_object"});
            }
            format!("JSON alone, without a code fence, with this schema: {schema}")
        }
        RequestedJsonFormat::JsonSchema { schema, is_strict } => {
            let strict =
                *is_strict && (rules.schema_support == JsonSchemaSupport::Any || is_closed(schema));
            if strict != *is_strict {
                adaptations.push(("response_format.strict", "checked"));
            }
            let named = json!({"name": "answer", "strict": strict, "schema": schema});
            body["response_format"] = json!({"type": "json_schema", "json_schema": named});
            return None;
        }
    };
    adaptations.push(("response_format", "prompted"));
    Some(format!("Write your final answer as {form}"))
}

/// Adds to the first system message, because many templates take only one.
pub fn add_system_instruction(body: &mut Value, instruction: &str) {
    let messages = body["messages"]
        .as_array_mut()
        .expect("it was written as a list");
    let system = messages
        .first_mut()
        .filter(|first| first["role"] == "system");
    match system.map(|first| &mut first["content"]) {
        Some(Value::String(text)) => *text += &format!("\n\n{instruction}"),
        _ => messages.insert(0, json!({"role": "system", "content": instruction})),
    }
}

/// Leaves `strict` out where it would be refused. Izar checks those calls itself.
pub fn relax_strict_tools(
    tools: &mut [Value],
    rules: &ProviderRequestQuirks,
    adaptations: &mut FieldAdaptations,
) {
    let is_strict = |tool: &Value| tool["function"]["strict"].as_bool() == Some(true);
    let mut is_changed = false;
    for tool in tools {
        let keeps_strict = match rules.schema_support {
            JsonSchemaSupport::Any => true,
            JsonSchemaSupport::StrictIfClosed => is_closed(&tool["function"]["parameters"]),
            // DeepSeek refuses it with many keywords, beside other tools, and with a `response_format`.
            JsonSchemaSupport::InPrompt => false,
        };
        if is_strict(tool) && !keeps_strict {
            tool["function"]["strict"] = false.into();
            is_changed = true;
        }
        // Arguments are always an object, but providers want to read that.
        if let Some(Value::Object(schema)) = tool["function"].get_mut("parameters") {
            schema.entry("type").or_insert("object".into());
        }
    }
    if is_changed {
        adaptations.push(("tools.strict", "checked"));
    }
}

/// Turns thinking on or off. Call it after all other fields are set: if the client has left thinking open, thinking is
/// turned off in favor of the fields that the client did set, or if it would need a stream. The error is a field that
/// cannot go with the thinking that the client wants.
pub fn set_thinking(
    body: &mut Value,
    requested: &ThinkingOptions,
    rules: &ProviderRequestQuirks,
    adaptations: &mut FieldAdaptations,
) -> Result<(), &'static str> {
    // 1 is the neutral `temperature` and `top_p`.
    let is_set = |field: &&str| !body[*field].is_null() && body[*field].as_f64() != Some(1.0);
    let refused = rules.refused_while_thinking.iter().copied().find(is_set);
    let ignored: Vec<_> = rules
        .ignored_while_thinking
        .iter()
        .copied()
        .filter(is_set)
        .collect();
    let lacks_stream = rules.thinking_needs_stream && body["stream"] == false;
    let is_on = match (requested.is_on, refused) {
        (Some(true), Some(field)) => return Err(field),
        (Some(is_on), _) => is_on,
        (None, None) if ignored.is_empty() && !lacks_stream => return Ok(()),
        (None, _) => {
            adaptations.push(("thinking", "disabled"));
            false
        }
    };
    if is_on {
        adaptations.extend(ignored.into_iter().map(|field| (field, "unsupported")));
    }
    match requested.effort {
        Some(_) if !rules.supports_reasoning_effort => {
            adaptations.push(("reasoning_effort", "unsupported"))
        }
        effort => body["reasoning_effort"] = effort.into(),
    }
    let (field, value) = match (rules.thinking_switch, is_on) {
        (ThinkingSwitchStyle::ReasoningEffort, true) => (
            "reasoning_effort",
            json!(requested.effort.unwrap_or("medium")),
        ),
        (ThinkingSwitchStyle::ReasoningEffort, false) => ("reasoning_effort", json!("none")),
        (ThinkingSwitchStyle::ThinkingType, true) => ("thinking", json!({"type": "enabled"})),
        (ThinkingSwitchStyle::ThinkingType, false) => ("thinking", json!({"type": "disabled"})),
        (ThinkingSwitchStyle::EnableThinking, _) => ("enable_thinking", json!(is_on)),
        (ThinkingSwitchStyle::TemplateVariables, _) => (
            "chat_template_kwargs",
            json!({"enable_thinking": is_on, "thinking": is_on}),
        ),
    };
    body[field] = value;
    Ok(())
}

/// Joins a tool call with the assistant's messages after it, because its result must come next.
pub fn join_tool_calls(messages: &mut Vec<Value>, adaptations: &mut FieldAdaptations) {
    let count = messages.len();
    messages.dedup_by(|next, call| {
        let joins = call["tool_calls"].is_array()
            && next["role"] == "assistant"
            && call["content"].is_string()
            && next["content"].is_string();
        if !joins {
            return false;
        }
        for field in ["content", "reasoning_content", "tool_calls"] {
            match (call.get_mut(field), next[field].take()) {
                (Some(Value::String(text)), Value::String(more)) => {
                    if !text.is_empty() && !more.is_empty() {
                        text.push('\n');
                    }
                    *text += &more;
                }
                (Some(Value::Array(calls)), Value::Array(more)) => calls.extend(more),
                (_, Value::Null) => {}
                (_, more) => call[field] = more,
            }
        }
        true
    });
    if messages.len() < count {
        adaptations.push(("messages", "joined"));
    }
}

fn asks_for_json(message: &Value) -> bool {
    let text = message["content"].as_str().unwrap_or_default();
    (message["role"] == "system" || message["role"] == "user")
        && (text.contains("json") || text.contains("JSON"))
}
