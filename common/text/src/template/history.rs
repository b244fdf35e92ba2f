//! Adapts a conversation to what the templates of some families assume without checking it.

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};

use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole};
use serde_json::Value;

use crate::answer_parser::ToolCallFormat;

pub fn adapt(format: ToolCallFormat, chat: &Conversation) -> Cow<'_, Conversation> {
    let mut chat = Cow::Borrowed(chat);
    match format {
        ToolCallFormat::Kimi => assign_kimi_call_ids(&mut chat.to_mut().messages),
        ToolCallFormat::Harmony => {
            let chat = chat.to_mut();
            chat.messages = split_parallel_calls(std::mem::take(&mut chat.messages).into());
            chat.tools.iter_mut().for_each(fix_harmony_tool);
            match chat.template_variables.get_mut("reasoning_effort") {
                Some(effort) if effort == "none" || effort == "minimal" => *effort = "low".into(),
                Some(effort) if effort == "xhigh" || effort == "max" => *effort = "high".into(),
                _ => {}
            }
        }
        _ => {}
    }
    chat
}

/// llama.cpp's copies of Kimi's template keep the ids of calls in a list that they change, which neither
/// transformers nor minijinja allows. Results already have these ids here.
pub fn remove_kimi_id_queue(source: &str) -> String {
    source
        .replace("tool_response_queue.ids.append(formatted_id)", "none")
        .replace("tool_response_queue.ids.pop(0)", "message.tool_call_id")
        .replace("if tool_response_queue.ids", "if message.tool_call_id")
}

/// Kimi sees only a call's id, so that must name the tool: `functions.time:0`.
fn assign_kimi_call_ids(messages: &mut [ChatMessage]) {
    let mut ids = HashMap::new();
    let mut numbers = 0_u64..;
    for message in messages {
        for (call, number) in message.calls.iter_mut().zip(&mut numbers) {
            let id = format!("functions.{}:{number}", call.name);
            ids.insert(std::mem::replace(&mut call.id, id.clone()), id);
        }
        if let Some(id) = message.call_id.as_ref().and_then(|id| ids.get(id)) {
            message.call_id = Some(id.clone());
        }
    }
}

/// The template of gpt-oss shows only a message's first call, takes each result for that of the last
/// call, and refuses a call that has both thinking and text.
fn split_parallel_calls(mut messages: VecDeque<ChatMessage>) -> Vec<ChatMessage> {
    let mut split = Vec::new();
    while let Some(mut message) = messages.pop_front() {
        if message.calls.is_empty() {
            split.push(message);
            continue;
        }
        if let Some(thought) = &mut message.reasoning
            && !thought.is_empty()
            && !message.content.is_empty()
        {
            *thought += &format!("\n\n{}", std::mem::take(&mut message.content));
        }
        for call in std::mem::take(&mut message.calls) {
            let mut results = messages
                .iter()
                .take_while(|next| next.role == MessageRole::Tool);
            let result = results.position(|result| result.call_id.as_ref() == Some(&call.id));
            message.calls.push(call);
            split.push(std::mem::replace(
                &mut message,
                ChatMessage::new(MessageRole::Assistant, ""),
            ));
            split.extend(result.and_then(|at| messages.remove(at)));
        }
    }
    split
}

/// The template of gpt-oss also fails on a tool without a description, and on a choice whose default is not a string.
fn fix_harmony_tool(tool: &mut ChatTool) {
    let Some(function) = tool
        .definition
        .get_mut("function")
        .filter(|function| function.is_object())
    else {
        return;
    };
    if function["description"].is_null() {
        function["description"] = "".into();
    }
    let properties = function
        .pointer_mut("/parameters/properties")
        .and_then(Value::as_object_mut);
    for schema in properties.into_iter().flat_map(|all| all.values_mut()) {
        if (schema["enum"].is_array() || schema["oneOf"].is_array())
            && let Some(default) = schema.get_mut("default").filter(|value| !value.is_string())
        {
            *default = default.to_string().into();
        }
    }
}
