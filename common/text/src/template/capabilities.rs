//! Detects a chat template's capabilities: what it does with tools, and which variables it reads. They are found by
//! rendering small sample conversations with it.
//!
//! The source of a template says little about this: it may name tools and never show them, or show
//! calls only if their arguments have a certain form.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole, ToolCall};
use minijinja::value::{Object, Value};
use serde_json::json;

use super::{ChatTemplate, TEMPLATE_NAME, generic, message};
use crate::Error;

/// What a template supports, which decides how a conversation has to be given to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TemplateCapabilities {
    /// The template shows a system message.
    pub supports_system: bool,
    /// The template shows the tools that the model can call.
    pub supports_tools: bool,
    /// The template shows earlier calls and their results.
    pub supports_tool_calls: bool,
    pub arguments_form: TemplateToolArgumentsForm,
    /// The template refuses ids of calls that are not nine letters and digits.
    pub needs_short_ids: bool,
}

/// The form of a call's arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateToolArgumentsForm {
    Object,
    /// JSON text.
    Text,
}

/// The capabilities of most templates.
impl Default for TemplateCapabilities {
    fn default() -> Self {
        Self {
            supports_system: true,
            supports_tools: true,
            supports_tool_calls: true,
            arguments_form: TemplateToolArgumentsForm::Object,
            needs_short_ids: false,
        }
    }
}

/// What probing has found out about a template.
#[derive(Default)]
pub(super) struct ChatTemplateProfile {
    pub capabilities: TemplateCapabilities,
    /// The variables that a client can set.
    pub variables: HashSet<String>,
    /// What the model writes to call a tool.
    pub example_call: String,
    /// A system message after the first exchange stays in its place, before the answer begins.
    pub supports_late_system_message: bool,
}

/// Variables that only Izar sets.
const RESERVED_TEMPLATE_VARIABLES: [&str; 6] = [
    "messages",
    "tools",
    "add_generation_prompt",
    "bos_token",
    "eos_token",
    "strftime_now",
];

// Texts of the sample conversations. Each is in one place only, so finding it shows that the template rendered that
// place.
const PROBE_SYSTEM_PROMPT: &str = "Answer in rhyme.";
const PROBE_TOOL_NAME: &str = "read_thermometer";
const PROBE_PARAMETER_NAME: &str = "place";
const PROBE_ARGUMENT_VALUE: &str = "Tbilisi";
const PROBE_TOOL_RESULT: &str = "31 degrees";
/// The name of a tool in the example that a model sees.
const EXAMPLE_TOOL_NAME: &str = "tool_name";

/// The date of the samples: 2026-01-01.
const TEMPLATE_PROBE_TIMESTAMP_MS: u64 = 1_767_225_600_000;

/// Whether a template shows a message's content only if that is a list of parts, as SmolVLM's does.
pub(super) fn needs_content_parts(template: &ChatTemplate) -> bool {
    let shows = |as_parts: bool| {
        let messages = message::to_template_value(
            &[message::TemplateMessage::new("user", PROBE_ARGUMENT_VALUE)],
            &[],
            as_parts,
        );
        let chat = Conversation::default();
        let prompt = template.render_context(template.build_context(
            messages,
            &[],
            &chat,
            &no_escaping,
            TEMPLATE_PROBE_TIMESTAMP_MS,
        ));
        prompt.is_ok_and(|prompt| prompt.contains(PROBE_ARGUMENT_VALUE))
    };
    !shows(false) && shows(true)
}

/// Probes a template to learn how to use it.
pub(super) fn detect_profile(template: &ChatTemplate) -> Result<ChatTemplateProfile, Error> {
    let probe = TemplateProbe {
        template,
        read_variables: Arc::default(),
    };
    let supports_system = probe.supports_system();
    let (capabilities, example_call) = match probe.detect_call_support() {
        Some((capabilities, example_call)) => (
            TemplateCapabilities {
                supports_system,
                ..capabilities
            },
            example_call,
        ),
        None => {
            let capabilities = TemplateCapabilities {
                supports_system,
                supports_tools: false,
                supports_tool_calls: false,
                ..TemplateCapabilities::default()
            };
            (
                capabilities,
                generic::format_call(&example_tool_call(), &no_escaping)?,
            )
        }
    };
    Ok(ChatTemplateProfile {
        capabilities,
        example_call,
        supports_late_system_message: probe.supports_late_system_message(),
        variables: probe.variables(),
    })
}

/// Renders samples with a template and notes which variables it reads.
struct TemplateProbe<'t> {
    template: &'t ChatTemplate,
    read_variables: Arc<Mutex<HashSet<String>>>,
}

impl TemplateProbe<'_> {
    /// Returns nothing if the template fails.
    fn render(&self, chat: &Conversation, capabilities: &TemplateCapabilities) -> String {
        let messages = message::convert_all(&chat.messages, &no_escaping, capabilities);
        let messages =
            message::to_template_value(&messages, &[], self.template.needs_content_parts);
        let values = self.template.build_context(
            messages,
            &chat.tools,
            chat,
            &no_escaping,
            TEMPLATE_PROBE_TIMESTAMP_MS,
        );
        let read_variables = self.read_variables.clone();
        let context = Value::from_object(VariableReadTracker {
            values,
            read_variables,
        });
        self.template.render_context(context).unwrap_or_default()
    }

    fn supports_system(&self) -> bool {
        let chat = vec![
            ChatMessage::new(MessageRole::System, PROBE_SYSTEM_PROMPT),
            sample_question(),
        ]
        .into();
        self.render(&chat, &TemplateCapabilities::default())
            .contains(PROBE_SYSTEM_PROMPT)
    }

    /// Templates may also refuse such a message, drop it, move it, or write it after the marker that
    /// begins the answer.
    fn supports_late_system_message(&self) -> bool {
        let mut chat = Conversation::from(vec![
            sample_question(),
            ChatMessage::new(MessageRole::Assistant, PROBE_TOOL_RESULT),
            ChatMessage::new(MessageRole::User, PROBE_ARGUMENT_VALUE),
        ]);
        let without = self.render(&chat, &TemplateCapabilities::default());
        chat.messages
            .push(ChatMessage::new(MessageRole::System, PROBE_SYSTEM_PROMPT));
        let with = self.render(&chat, &TemplateCapabilities::default());
        without
            .split_once(PROBE_ARGUMENT_VALUE)
            .is_some_and(|(before, after)| {
                with.starts_with(&format!("{before}{PROBE_ARGUMENT_VALUE}"))
                    && with.ends_with(&format!("{PROBE_SYSTEM_PROMPT}{after}"))
            })
    }

    /// How to show calls, and what the model writes to call a tool. `None` if the template shows no
    /// calls.
    fn detect_call_support(&self) -> Option<(TemplateCapabilities, String)> {
        let mut chat = Conversation {
            messages: vec![sample_question()],
            tools: vec![sample_tool()],
            ..Conversation::default()
        };
        let supports_tools = self
            .render(&chat, &TemplateCapabilities::default())
            .contains(PROBE_TOOL_NAME);

        let call = sample_call(
            PROBE_TOOL_NAME,
            &format!(r#"{{"{PROBE_PARAMETER_NAME}":"{PROBE_ARGUMENT_VALUE}"}}"#),
        );
        let result = ChatMessage {
            call_id: Some(call.id.clone()),
            ..ChatMessage::new(MessageRole::Tool, PROBE_TOOL_RESULT)
        };
        chat.messages.extend([message_with_call(call), result]);
        let candidates = [
            (TemplateToolArgumentsForm::Object, false),
            (TemplateToolArgumentsForm::Object, true),
            (TemplateToolArgumentsForm::Text, false),
            (TemplateToolArgumentsForm::Text, true),
        ];
        let candidates = candidates.map(|(arguments_form, needs_short_ids)| {
            let capabilities = TemplateCapabilities {
                supports_tools,
                arguments_form,
                needs_short_ids,
                ..TemplateCapabilities::default()
            };
            (
                rate_rendering(&self.render(&chat, &capabilities)),
                capabilities,
            )
        });
        // The first of the best.
        let best = candidates
            .into_iter()
            .rev()
            .max_by_key(|(quality, _)| *quality);
        let (_, capabilities) =
            best.filter(|(quality, _)| *quality > ToolCallRenderQuality::Missing)?;
        match self.example_call(&capabilities) {
            Some(example) => Some((capabilities, example)),
            // A template that shows the tools also says how to call them.
            None => supports_tools.then(|| (capabilities, String::new())),
        }
    }

    /// What a template writes for a call: the part in which a message that calls a tool differs
    /// from one that says something.
    fn example_call(&self, capabilities: &TemplateCapabilities) -> Option<String> {
        let render_with = |message: ChatMessage| {
            let chat = Conversation {
                messages: vec![sample_question(), message],
                // No next message begins.
                continues_last_message: true,
                ..Conversation::default()
            };
            self.render(&chat, capabilities)
        };
        let text = render_with(ChatMessage::new(MessageRole::Assistant, "Yes"));
        let call = render_with(message_with_call(example_tool_call()));
        let same = |(a, b): &(u8, u8)| a == b;
        let before = text.bytes().zip(call.bytes()).take_while(same);
        let after = text.bytes().rev().zip(call.bytes().rev()).take_while(same);
        let begin = call.floor_char_boundary(before.count());
        let end = call.ceil_char_boundary(call.len() - after.count());
        let example = call.get(begin..end)?;
        example
            .contains(EXAMPLE_TOOL_NAME)
            .then(|| example.to_owned())
    }

    /// The variables that the template reads and a client can set.
    fn variables(self) -> HashSet<String> {
        let mut all = std::mem::take(
            &mut *self
                .read_variables
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
        let environment = &self.template.environment;
        if let Ok(template) = environment.get_template(TEMPLATE_NAME) {
            all.extend(template.undeclared_variables(false));
        }
        for (function, _) in environment.globals() {
            all.remove(function);
        }
        all.retain(|name| !RESERVED_TEMPLATE_VARIABLES.contains(&name.as_str()));
        all
    }
}

/// Escapes nothing: the samples contain no special tokens.
fn no_escaping(text: &str) -> Cow<'_, str> {
    Cow::Borrowed(text)
}

/// How a prompt shows the call and the result of the sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ToolCallRenderQuality {
    Missing,
    /// The arguments are JSON inside a JSON string, or a Python dictionary.
    Garbled,
    Good,
}

fn rate_rendering(prompt: &str) -> ToolCallRenderQuality {
    let garbled = [
        format!("\\\"{PROBE_PARAMETER_NAME}\\\""),
        format!("'{PROBE_PARAMETER_NAME}':"),
    ];
    if !prompt.contains(PROBE_ARGUMENT_VALUE) || !prompt.contains(PROBE_TOOL_RESULT) {
        ToolCallRenderQuality::Missing
    } else if garbled.iter().any(|garbled| prompt.contains(garbled)) {
        ToolCallRenderQuality::Garbled
    } else {
        ToolCallRenderQuality::Good
    }
}

fn sample_question() -> ChatMessage {
    ChatMessage::new(MessageRole::User, "How warm is it?")
}

fn sample_tool() -> ChatTool {
    let place = json!({"type": "string", "description": "A city"});
    let parameters = json!({"type": "object", "properties": {PROBE_PARAMETER_NAME: place}, "required": [PROBE_PARAMETER_NAME]});
    let function = json!({"name": PROBE_TOOL_NAME, "description": "Measures the air", "parameters": parameters});
    ChatTool {
        name: PROBE_TOOL_NAME.to_owned(),
        definition: json!({"type": "function", "function": function}),
    }
}

fn sample_call(name: &str, arguments: &str) -> ToolCall {
    ToolCall {
        id: "call_0123456789".to_owned(),
        name: name.to_owned(),
        arguments: arguments.to_owned(),
    }
}

fn example_tool_call() -> ToolCall {
    sample_call(EXAMPLE_TOOL_NAME, r#"{"parameter": "value"}"#)
}

fn message_with_call(call: ToolCall) -> ChatMessage {
    ChatMessage {
        calls: vec![call],
        ..ChatMessage::new(MessageRole::Assistant, "")
    }
}

/// The variables of a template. It notes which ones are read.
///
/// minijinja's `undeclared_variables` alone misses those that have a default: it takes
/// `{% set effort = effort | default('high') %}` for a variable of the template itself.
#[derive(Debug)]
struct VariableReadTracker {
    values: Value,
    read_variables: Arc<Mutex<HashSet<String>>>,
}

impl Object for VariableReadTracker {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        let mut read = self
            .read_variables
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        read.extend(name.as_str().map(str::to_owned));
        let value = self.values.get_item(name).ok()?;
        (!value.is_undefined()).then_some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::super::prompt;
    use super::*;

    /// Renders the sample with one of its calls in the middle of `template`.
    fn shown(template: &str) -> String {
        let messages = vec![
            sample_question(),
            message_with_call(sample_call(
                PROBE_TOOL_NAME,
                &format!(r#"{{"{PROBE_PARAMETER_NAME}":"{PROBE_ARGUMENT_VALUE}"}}"#),
            )),
            ChatMessage {
                call_id: Some("call_0123456789".to_owned()),
                ..ChatMessage::new(MessageRole::Tool, PROBE_TOOL_RESULT)
            },
        ];
        let source = "{% for t in tools or [] %}{{ t.function.name }}{% endfor %}\
            {% for m in messages %}{% for c in m.tool_calls %}[CALL]{% endfor %}\
            {% if m.role == 'tool' %} = {{ m.content }}{% endif %}{% endfor %}";
        let chat = Conversation {
            messages,
            ..Conversation::default()
        };
        prompt(&source.replace("[CALL]", template), &chat).unwrap()
    }

    #[test]
    fn calls_are_given_in_the_form_that_a_template_can_show() {
        let object = r#"{"place": "Tbilisi"} = 31 degrees"#;
        let text = r#"{"place":"Tbilisi"} = 31 degrees"#;
        for (template, expected) in [
            // Qwen 2.5 and Llama 3.1
            ("{{ c.function.arguments | tojson }}", object),
            // DeepSeek V3: a text and an object cannot be joined.
            ("{{ '' + c['function']['arguments'] }}", text),
            // An object would be shown as Python writes it.
            ("{{ c.function.arguments }}", text),
            // Qwen 3
            (
                "{% if c.function.arguments is string %}{{ c.function.arguments }}{% else %}\
                    {{ c.function.arguments | tojson }}{% endif %}",
                object,
            ),
            // Qwen 3 Coder
            (
                "{% for name, value in c.function.arguments | items %}{{ name }}={{ value }}{% endfor %}",
                "place=Tbilisi = 31 degrees",
            ),
        ] {
            assert_eq!(shown(template), expected, "{template}");
        }
    }

    #[test]
    fn a_template_that_refuses_long_ids_gets_short_ones() {
        // Mistral Nemo
        let check =
            "{% if c.id | length != 9 %}{{ raise_exception('nine characters') }}{% endif %}";
        let json = "{{ c.function.arguments | tojson }}";
        assert_eq!(shown(&format!("{check}{json}")), shown(json));
        assert!(shown("{{ c.function.arguments }} {{ c.id }}").contains("call_0123456789"));
    }

    #[test]
    fn only_some_templates_have_a_place_for_a_late_system_message() {
        let each = |body: &str| format!("{{% for m in messages %}}{body}{{% endfor %}}");
        let system = each("{% if m.role == 'system' %}{{ m.content }}{% endif %}");
        let others = each("{% if m.role != 'system' %}<{{ m.role }}>{{ m.content }}{% endif %}");
        for (source, expected) in [
            (
                each("<{{ m.role }}>{{ m.content }}<end>") + "<assistant>",
                true,
            ),
            (format!("{system}{others}<assistant>"), false),
            (others, false),
            (
                each("{{ m.content }}{% if m.role == 'user' %}<assistant>{% endif %}"),
                false,
            ),
            (
                each("{{ raise_exception('no') if m.role == 'system' else m.content }}"),
                false,
            ),
        ] {
            let template = ChatTemplate::new(&source, None, None).unwrap();
            assert_eq!(
                template.supports_late_system_message(),
                expected,
                "{source}"
            );
        }
    }
}
