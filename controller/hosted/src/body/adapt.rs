//! Changes a body that its provider would refuse or misread, as far as the meaning stays. Pure.
//!
//! All text that this adds is Izar's own, or a schema that has passed the gate.

use serde_json::{Value, json};

use super::{Changes, Format, Thinking};
use crate::flavor::{Rules, Schemas, Switch};
use crate::schema::is_closed;

/// Sets the form of the answer. Returns what the prompt must say about it.
pub fn format(
    body: &mut Value,
    format: &Format,
    rules: &Rules,
    changes: &mut Changes,
) -> Option<String> {
    let form = match format {
        Format::JsonObject => {
            body["response_format"] = json!({"type": "json_object"});
            let mut messages = body["messages"].as_array().into_iter().flatten();
            if !rules.needs_json_word || messages.any(asks_for_json) {
                return None;
            }
            "a JSON object.".to_owned()
        }
        Format::JsonSchema { schema, .. } if rules.schemas == Schemas::InPrompt => {
            // JSON mode gives only objects.
            if schema["type"] == "object" {
                body["response_format"] = json!({"type": "json_object"});
            }
            format!("JSON alone, without a code fence, with this schema: {schema}")
        }
        Format::JsonSchema { schema, is_strict } => {
            let strict = *is_strict && (rules.schemas == Schemas::Any || is_closed(schema));
            if strict != *is_strict {
                changes.push(("response_format.strict", "checked"));
            }
            let named = json!({"name": "answer", "strict": strict, "schema": schema});
            body["response_format"] = json!({"type": "json_schema", "json_schema": named});
            return None;
        }
    };
    changes.push(("response_format", "prompted"));
    Some(format!("Write your final answer as {form}"))
}

/// Adds to the first system message, because many templates take only one.
pub fn instruct(body: &mut Value, instruction: &str) {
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
pub fn tools(tools: &mut [Value], rules: &Rules, changes: &mut Changes) {
    let is_strict = |tool: &Value| tool["function"]["strict"].as_bool() == Some(true);
    let mut is_changed = false;
    for tool in tools {
        let stays = match rules.schemas {
            Schemas::Any => true,
            Schemas::StrictIfClosed => is_closed(&tool["function"]["parameters"]),
            // DeepSeek refuses it with many keywords, beside other tools, and with a `response_format`.
            Schemas::InPrompt => false,
        };
        if is_strict(tool) && !stays {
            tool["function"]["strict"] = false.into();
            is_changed = true;
        }
        // Arguments are always an object, but providers want to read that.
        if let Some(Value::Object(schema)) = tool["function"].get_mut("parameters") {
            schema.entry("type").or_insert("object".into());
        }
    }
    if is_changed {
        changes.push(("tools.strict", "checked"));
    }
}

/// Sets the switch, after all other fields. If the client has left thinking open, it gives way to what the client
/// did ask for. The error is a field that cannot go with the thinking that the client wants.
pub fn thinking(
    body: &mut Value,
    wanted: &Thinking,
    rules: &Rules,
    changes: &mut Changes,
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
    let is_on = match (wanted.is_on, refused) {
        (Some(true), Some(field)) => return Err(field),
        (Some(is_on), _) => is_on,
        (None, None) if ignored.is_empty() => return Ok(()),
        (None, _) => {
            changes.push(("thinking", "disabled"));
            false
        }
    };
    if is_on {
        changes.extend(ignored.into_iter().map(|field| (field, "unsupported")));
    }
    match wanted.effort {
        Some(_) if !rules.has_effort => changes.push(("reasoning_effort", "unsupported")),
        effort => body["reasoning_effort"] = effort.into(),
    }
    let (field, value) = match (rules.switch, is_on) {
        (Switch::ReasoningEffort, true) => {
            ("reasoning_effort", json!(wanted.effort.unwrap_or("medium")))
        }
        (Switch::ReasoningEffort, false) => ("reasoning_effort", json!("none")),
        (Switch::ThinkingType, true) => ("thinking", json!({"type": "enabled"})),
        (Switch::ThinkingType, false) => ("thinking", json!({"type": "disabled"})),
        (Switch::EnableThinking, _) => ("enable_thinking", json!(is_on)),
        (Switch::TemplateVariables, _) => (
            "chat_template_kwargs",
            json!({"enable_thinking": is_on, "thinking": is_on}),
        ),
    };
    body[field] = value;
    Ok(())
}

/// Joins a call with the assistant's messages after it, because its result must come next.
pub fn join_calls(messages: &mut Vec<Value>, changes: &mut Changes) {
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
        changes.push(("messages", "joined"));
    }
}

fn asks_for_json(message: &Value) -> bool {
    let text = message["content"].as_str().unwrap_or_default();
    (message["role"] == "system" || message["role"] == "user")
        && (text.contains("json") || text.contains("JSON"))
}
