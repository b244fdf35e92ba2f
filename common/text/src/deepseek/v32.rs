//! The prompt of DeepSeek-V3.2, for which the vendor has neither a template nor a crate.
//!
//! Tests compare it with `encoding_dsv32.py` in sglang 0.5.23. The fixed texts are part of the model's
//! input format (DeepSeek, MIT license).

use std::collections::HashMap;

use deepseek_recipe_core::conversation::{Conversation, ResponseFormat};
use deepseek_recipe_core::json::stringify_python_style as to_json;
use deepseek_recipe_core::messages::{InputMessage, ToolCall};
use deepseek_recipe_core::prompt::Prompt;
use izar_common::chat::ChatTool;
use serde_json::{Map, json};

use crate::answer_parser::{DSML_MARKER, THINK_CLOSE_TAG, THINK_OPEN_TAG};

const DEEPSEEK_V32_TOOLS_PREAMBLE: &str = include_str!("v32-tools.txt");
const RESPONSE_FORMAT_PREAMBLE: &str =
    "\n\n## Response Format:\n\nYou MUST strictly adhere to the following schema to reply:\n";
const DEEPSEEK_BOS_TOKEN: &str = "<｜begin▁of▁sentence｜>";
const DEEPSEEK_EOS_TOKEN: &str = "<｜end▁of▁sentence｜>";
const DEEPSEEK_USER_TOKEN: &str = "<｜User｜>";
const DEEPSEEK_ASSISTANT_TOKEN: &str = "<｜Assistant｜>";

/// `tools` are shown as the client wrote them.
pub fn render(chat: Conversation, tools: &[ChatTool]) -> Prompt {
    let mut out = Prompt::special(DEEPSEEK_BOS_TOKEN);
    let mut messages = &chat.messages[..];
    if let [InputMessage::System { content, .. }, rest @ ..] = messages {
        out += content;
        messages = rest;
    }
    push_instructions(&mut out, tools, &chat.response_format);

    let is_result = |message: &InputMessage| matches!(message, InputMessage::Tool { .. });
    let runs: Vec<_> = messages
        .chunk_by(|a, b| is_result(a) && is_result(b))
        .collect();
    let last_user_run = runs
        .iter()
        .rposition(|run| matches!(run, [InputMessage::User { .. }]));
    let mut call_order = HashMap::new();
    for (index, run) in runs.into_iter().enumerate() {
        // Reasoning is kept until the next user message.
        let thinks = chat.thinking_mode && Some(index) >= last_user_run;
        let thinking_tag = if thinks {
            THINK_OPEN_TAG
        } else {
            THINK_CLOSE_TAG
        };
        match &run[0] {
            InputMessage::System { content, .. } => out += content,
            InputMessage::User { content, .. } => {
                out.push_special(DEEPSEEK_USER_TOKEN);
                out += content;
                out.push_special(DEEPSEEK_ASSISTANT_TOKEN);
                out.push_special(thinking_tag);
            }
            InputMessage::Assistant {
                content,
                reasoning_content,
                tool_calls,
                prefix,
            } => {
                if thinks {
                    out.push_plain(reasoning_content.as_deref().unwrap_or_default());
                    if !(*prefix && content.is_empty()) {
                        out.push_special(THINK_CLOSE_TAG);
                    }
                }
                out.push_plain(content);
                if let Some(calls) = tool_calls {
                    call_order = calls.iter().map(|call| Some(&call.id)).zip(0..).collect();
                    push_tool_calls(&mut out, calls);
                }
                if !prefix {
                    out.push_special(DEEPSEEK_EOS_TOKEN);
                }
            }
            _ => {
                push_tool_results(&mut out, run, &call_order);
                out.push_special(thinking_tag);
            }
        }
    }
    out
}

fn push_instructions(out: &mut Prompt, tools: &[ChatTool], format: &ResponseFormat) {
    if !tools.is_empty() {
        out.push_plain("\n\n");
        push_markup(out, DEEPSEEK_V32_TOOLS_PREAMBLE);
        tools
            .iter()
            .for_each(|tool| out.push_plain(to_json(&tool.definition["function"]) + "\n"));
        out.push_plain("</functions>\n");
    }
    let schema = match format {
        ResponseFormat::JsonObject => &json!({"type": "json_object"}),
        ResponseFormat::JsonSchema(schema) => schema,
        _ => return,
    };
    out.push_plain(RESPONSE_FORMAT_PREAMBLE.to_owned() + &to_json(schema));
}

fn push_tool_calls(out: &mut Prompt, calls: &[ToolCall]) {
    push_markup(out, "\n\n<｜DSML｜function_calls>");
    for call in calls {
        push_markup(out, "\n<｜DSML｜invoke");
        out.push_plain(format!(" name=\"{}\">", call.name));
        // Arguments that are not an object become one parameter, as in V4.
        let arguments = serde_json::from_str(&call.arguments)
            .unwrap_or_else(|_| Map::from_iter([("arguments".to_owned(), json!(call.arguments))]));
        if arguments.is_empty() {
            out.push_plain("\n");
        }
        for (name, value) in arguments {
            let text = value
                .as_str()
                .map_or_else(|| to_json(&value), str::to_owned);
            push_markup(out, "\n<｜DSML｜parameter");
            out.push_plain(format!(
                " name=\"{name}\" string=\"{}\">{text}",
                value.is_string()
            ));
            push_markup(out, "</｜DSML｜parameter>");
        }
        push_markup(out, "\n</｜DSML｜invoke>");
    }
    push_markup(out, "\n</｜DSML｜function_calls>");
}

/// The model sees no ids, so the results must be in the order of the calls.
fn push_tool_results(
    out: &mut Prompt,
    run: &[InputMessage],
    call_order: &HashMap<Option<&String>, usize>,
) {
    let mut results = Vec::new();
    for message in run {
        if let InputMessage::Tool {
            content,
            tool_call_id,
            ..
        } = message
        {
            results.push((
                call_order.get(&tool_call_id.as_ref()).copied(),
                content.as_str(),
            ));
        }
    }
    results.sort_by_key(|(call_index, _)| *call_index);
    out.push_plain("\n\n<function_results>");
    results
        .iter()
        .for_each(|(_, text)| out.push_plain(format!("\n<result>{text}</result>")));
    out.push_plain("\n</function_results>\n\n");
}

/// Appends a fixed text that contains markers.
fn push_markup(out: &mut Prompt, mut text: &'static str) {
    while let Some((at, marker)) = [DSML_MARKER, THINK_OPEN_TAG, THINK_CLOSE_TAG]
        .into_iter()
        .filter_map(|marker| Some((text.find(marker)?, marker)))
        .min()
    {
        out.push_plain(&text[..at]);
        out.push_special(marker);
        text = &text[at + marker.len()..];
    }
    out.push_plain(text);
}
