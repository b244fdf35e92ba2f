//! Tools for models whose chat template does not show them.
//!
//! Then the system message describes the tools and says how to call one. If the template shows
//! earlier calls, as those of DeepSeek do, the model is asked for the same form. Otherwise it is
//! asked for that of Hermes, which many models know: one JSON object for each call, between
//! `<tool_call>` and `</tool_call>`. Earlier calls then become part of the assistant's text, and
//! results become messages of the user, because such templates often know no other roles.

use izar_common::chat::{ChatMessage, ChatTool, MessageRole, ToolCall};
use minijinja::value::{Serde, Value};

use super::message::{TemplateMessage, arguments_text, convert_without_calls, map_strings};
use super::{SpecialTokenEscapeFn, convert_error, python};
use crate::Error;

/// A conversation in which calls and results are text.
pub(super) fn inline_tool_messages<'a>(
    messages: &'a [ChatMessage],
    hide: SpecialTokenEscapeFn<'_>,
) -> Result<Vec<TemplateMessage<'a>>, Error> {
    let mut inlined: Vec<TemplateMessage<'a>> = Vec::with_capacity(messages.len() + 1);
    let mut after_result = false;
    for message in messages {
        let mut next = convert_without_calls(message, hide);
        for call in &message.calls {
            append(&mut next, &format_call(call, hide)?, "\n");
        }
        if message.role == MessageRole::Tool {
            next.role = "user";
            next.content = format!("<tool_response>\n{}\n</tool_response>", next.content).into();
        }
        // Many templates refuse two messages of the user in a row.
        let last = inlined.last_mut();
        match last.filter(|_| after_result && next.role == "user") {
            Some(last) => append(last, &next.content, "\n"),
            None => inlined.push(next),
        }
        after_result = message.role == MessageRole::Tool;
    }
    Ok(inlined)
}

fn append(message: &mut TemplateMessage<'_>, text: &str, separator: &str) {
    let content = message.content.to_mut();
    if !content.is_empty() {
        content.push_str(separator);
    }
    content.push_str(text);
}

/// A call as the model is asked to write it.
pub(super) fn format_call(
    call: &ToolCall,
    hide: SpecialTokenEscapeFn<'_>,
) -> Result<String, Error> {
    let name = to_json_string(&Value::from(hide(&call.name)))?;
    let arguments = hide(arguments_text(call));
    Ok(format!(
        "<tool_call>\n{{\"name\": {name}, \"arguments\": {arguments}}}\n</tool_call>"
    ))
}

/// Describes the tools in the system message. If the template shows none, the first message begins
/// with them. `example` is a call as the model should write it.
pub(super) fn describe_tools(
    tools: &[ChatTool],
    example: &str,
    messages: &mut Vec<TemplateMessage<'_>>,
    has_system: bool,
    hide: SpecialTokenEscapeFn<'_>,
) -> Result<(), Error> {
    let mut text = "You can call tools. These are their definitions:\n<tools>\n".to_owned();
    for tool in tools {
        let definition = Value::from(Serde(map_strings(&tool.definition, hide)));
        text += &to_json_string(&definition)?;
        text.push('\n');
    }
    text += "</tools>\nTo call a tool, write its name and arguments like this:\n";
    text += example;
    // Without this, small models repeat their call. If it names `<tool_response>`, they write that tag
    // themselves. tests/bench/tool_prompt.py measures both.
    text += "\nOnce you have a tool's result, answer the user from it. If you need no tool, answer directly.";
    match messages.first_mut() {
        Some(first) if first.role == "system" => append(first, &text, "\n\n"),
        Some(first) if !has_system => first.content = format!("{text}\n\n{}", first.content).into(),
        _ => messages.insert(0, TemplateMessage::new("system", text)),
    }
    Ok(())
}

fn to_json_string(value: &Value) -> Result<String, Error> {
    let text = python::to_json(value, &[]).map_err(convert_error)?;
    Ok(text.to_string())
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole, ToolCall};
    use serde_json::json;

    use super::super::prompt;

    /// SmolLM2's, without its default system message.
    const CHATML: &str = "{% for m in messages %}<{{ m['role'] }}>{{ m['content'] }}\n{% endfor %}";

    fn chat(system: Option<&str>) -> Conversation {
        let call = |city: &str| ToolCall {
            id: city.to_owned(),
            name: "weather".to_owned(),
            arguments: json!({"city": city}).to_string(),
        };
        let result = |city: &str, text: &str| ChatMessage {
            call_id: Some(city.to_owned()),
            ..ChatMessage::new(MessageRole::Tool, text)
        };
        let calls = ChatMessage {
            calls: vec![call("Batumi"), call("Poti")],
            ..ChatMessage::new(MessageRole::Assistant, "I look.")
        };
        let mut messages: Vec<ChatMessage> = Vec::new();
        messages.extend(system.map(|text| ChatMessage::new(MessageRole::System, text)));
        messages.push(ChatMessage::new(MessageRole::User, "Where is it warm?"));
        messages.extend([calls, result("Batumi", "31"), result("Poti", "12")]);
        let definition =
            json!({"type": "function", "function": {"name": "weather", "description": "Now"}});
        Conversation {
            messages,
            tools: vec![ChatTool {
                name: "weather".to_owned(),
                definition,
            }],
            ..Conversation::default()
        }
    }

    const TOOLS: &str = r#"You can call tools. These are their definitions:
<tools>
{"type": "function", "function": {"name": "weather", "description": "Now"}}
</tools>
To call a tool, write its name and arguments like this:
<tool_call>
{"name": "tool_name", "arguments": {"parameter": "value"}}
</tool_call>
Once you have a tool's result, answer the user from it. If you need no tool, answer directly."#;
    const HISTORY: &str = r#"<assistant>I look.
<tool_call>
{"name": "weather", "arguments": {"city":"Batumi"}}
</tool_call>
<tool_call>
{"name": "weather", "arguments": {"city":"Poti"}}
</tool_call>
<user><tool_response>
31
</tool_response>
<tool_response>
12
</tool_response>
"#;

    #[test]
    fn a_model_whose_template_ignores_tools_reads_them_in_the_system_message() {
        let check = |system, before: &str| {
            let expected = format!("<system>{before}{TOOLS}\n<user>Where is it warm?\n{HISTORY}");
            assert_eq!(prompt(CHATML, &chat(system)).unwrap(), expected);
        };
        check(None, "");
        check(Some("Be brief."), "Be brief.\n\n");
    }

    #[test]
    fn without_system_messages_the_first_message_describes_the_tools() {
        // Gemma 2
        let refuses =
            "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}";
        let expected = format!("<user>{TOOLS}\n\nWhere is it warm?\n{HISTORY}");
        let source = format!("{refuses}{CHATML}");
        assert_eq!(prompt(&source, &chat(None)).unwrap(), expected);
    }

    #[test]
    fn earlier_calls_are_shown_even_if_there_are_no_tools_any_more() {
        let chat = Conversation {
            tools: Vec::new(),
            ..chat(None)
        };
        let expected = format!("<user>Where is it warm?\n{HISTORY}");
        assert_eq!(prompt(CHATML, &chat).unwrap(), expected);
    }

    #[test]
    fn a_model_whose_template_shows_calls_is_asked_for_the_same_form() {
        // DeepSeek V3.1
        let source = CHATML.replace(
            "{{ m['content'] }}",
            "{{ m['content'] }}{% for c in m['tool_calls'] %}<｜tool▁call▁begin｜>{{ c['function']['name'] }}\
                <｜tool▁sep｜>{{ c['function']['arguments'] }}<｜tool▁call▁end｜>{% endfor %}",
        );
        let prompt = prompt(&source, &chat(None)).unwrap();
        let example = "like this:\n<｜tool▁call▁begin｜>tool_name<｜tool▁sep｜>{\"parameter\": \"value\"}<｜tool▁call▁end｜>\nOnce";
        assert!(prompt.contains(example), "{prompt}");
        let call = "I look.<｜tool▁call▁begin｜>weather<｜tool▁sep｜>{\"city\":\"Batumi\"}<｜tool▁call▁end｜>";
        assert!(prompt.contains(call), "{prompt}");
    }
}
