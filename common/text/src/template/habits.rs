//! What a template does with tools, and which variables it reads, found by rendering small
//! conversations with it.
//!
//! The source of a template says little about this: it may name tools and never show them, or show
//! calls only if their arguments have a certain form.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use izar_common::chat::{Conversation, Message, Role, Tool, ToolCall};
use minijinja::value::{Object, Value};
use serde_json::json;

use super::{NAME, Template, generic, message};
use crate::Error;

/// How a conversation has to be given to a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Habits {
    /// It shows a system message.
    pub system: bool,
    /// It shows the tools that the model can call.
    pub tools: bool,
    /// It shows earlier calls and their results.
    pub calls: bool,
    pub arguments: Arguments,
    /// It refuses ids of calls that are not nine letters and digits.
    pub short_ids: bool,
}

/// The form of a call's arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arguments {
    Object,
    /// JSON text.
    Text,
}

/// The habits of most templates.
impl Default for Habits {
    fn default() -> Self {
        Self {
            system: true,
            tools: true,
            calls: true,
            arguments: Arguments::Object,
            short_ids: false,
        }
    }
}

/// What is known of a template.
#[derive(Default)]
pub(super) struct Findings {
    pub habits: Habits,
    /// The variables that a client can set.
    pub variables: HashSet<String>,
    /// What the model writes to call a tool.
    pub example: String,
    /// A system message after the first turn stays in its place, before the answer begins.
    pub places_late_system: bool,
}

/// Variables that only Izar sets.
const OURS: [&str; 6] = [
    "messages",
    "tools",
    "add_generation_prompt",
    "bos_token",
    "eos_token",
    "strftime_now",
];

// Words of the samples. Each is in one place only, so it shows that the template rendered that.
const RULE: &str = "Answer in rhyme.";
const TOOL: &str = "read_thermometer";
const PARAMETER: &str = "place";
const ARGUMENT: &str = "Tbilisi";
const RESULT: &str = "31 degrees";
/// The name of a tool in the example that a model sees.
const EXAMPLE: &str = "tool_name";

/// The date of the samples: 2026-01-01.
const STUDY_MS: u64 = 1_767_225_600_000;

/// Whether a template shows a message's content only if that is a list of parts, as SmolVLM's does.
pub(super) fn needs_parts(template: &Template) -> bool {
    let shows = |as_parts: bool| {
        let messages = message::values(&[message::Shown::new("user", ARGUMENT)], &[], as_parts);
        let chat = Conversation::default();
        let prompt = template.run(template.values(messages, &[], &chat, &as_it_is, STUDY_MS));
        prompt.is_ok_and(|prompt| prompt.contains(ARGUMENT))
    };
    !shows(false) && shows(true)
}

/// Learns how to use a template.
pub(super) fn study(template: &Template) -> Result<Findings, Error> {
    let probe = Probe {
        template,
        read: Arc::default(),
    };
    let system = probe.shows_system();
    let (habits, example) = match probe.calls() {
        Some((habits, example)) => (Habits { system, ..habits }, example),
        None => {
            let habits = Habits {
                system,
                tools: false,
                calls: false,
                ..Habits::default()
            };
            (habits, generic::call(&call_of_example(), &as_it_is)?)
        }
    };
    Ok(Findings {
        habits,
        example,
        places_late_system: probe.places_late_system(),
        variables: probe.variables(),
    })
}

/// Renders samples with a template and notes which variables it reads.
struct Probe<'t> {
    template: &'t Template,
    read: Arc<Mutex<HashSet<String>>>,
}

impl Probe<'_> {
    /// Returns nothing if the template fails.
    fn render(&self, chat: &Conversation, habits: &Habits) -> String {
        let messages = message::all(&chat.messages, &as_it_is, habits);
        let messages = message::values(&messages, &[], self.template.needs_parts);
        let values = self
            .template
            .values(messages, &chat.tools, chat, &as_it_is, STUDY_MS);
        let read = self.read.clone();
        let watched = Value::from_object(Watched { values, read });
        self.template.run(watched).unwrap_or_default()
    }

    fn shows_system(&self) -> bool {
        let chat = vec![Message::new(Role::System, RULE), question()].into();
        self.render(&chat, &Habits::default()).contains(RULE)
    }

    /// Templates may also refuse such a message, drop it, move it, or write it after the marker that
    /// begins the answer.
    fn places_late_system(&self) -> bool {
        let mut chat = Conversation::from(vec![
            question(),
            Message::new(Role::Assistant, RESULT),
            Message::new(Role::User, ARGUMENT),
        ]);
        let without = self.render(&chat, &Habits::default());
        chat.messages.push(Message::new(Role::System, RULE));
        let with = self.render(&chat, &Habits::default());
        without.split_once(ARGUMENT).is_some_and(|(before, after)| {
            with.starts_with(&format!("{before}{ARGUMENT}"))
                && with.ends_with(&format!("{RULE}{after}"))
        })
    }

    /// How to show calls, and what the model writes to call a tool. `None` if the template shows no
    /// calls.
    fn calls(&self) -> Option<(Habits, String)> {
        let mut chat = Conversation {
            messages: vec![question()],
            tools: vec![tool()],
            ..Conversation::default()
        };
        let tools = self.render(&chat, &Habits::default()).contains(TOOL);

        let call = call(TOOL, &format!(r#"{{"{PARAMETER}":"{ARGUMENT}"}}"#));
        let result = Message {
            call_id: Some(call.id.clone()),
            ..Message::new(Role::Tool, RESULT)
        };
        chat.messages.extend([calling(call), result]);
        let ways = [
            (Arguments::Object, false),
            (Arguments::Object, true),
            (Arguments::Text, false),
            (Arguments::Text, true),
        ];
        let ways = ways.map(|(arguments, short_ids)| {
            let habits = Habits {
                tools,
                arguments,
                short_ids,
                ..Habits::default()
            };
            (quality(&self.render(&chat, &habits)), habits)
        });
        // The first of the best.
        let best = ways.into_iter().rev().max_by_key(|(quality, _)| *quality);
        let (_, habits) = best.filter(|(quality, _)| *quality > Quality::Missing)?;
        match self.example(&habits) {
            Some(example) => Some((habits, example)),
            // A template that shows the tools also says how to call them.
            None => tools.then(|| (habits, String::new())),
        }
    }

    /// What a template writes for a call: the part in which a message that calls a tool differs
    /// from one that says something.
    fn example(&self, habits: &Habits) -> Option<String> {
        let written = |message: Message| {
            let chat = Conversation {
                messages: vec![question(), message],
                // No next message begins.
                continues: true,
                ..Conversation::default()
            };
            self.render(&chat, habits)
        };
        let text = written(Message::new(Role::Assistant, "Yes"));
        let call = written(calling(call_of_example()));
        let same = |(a, b): &(u8, u8)| a == b;
        let before = text.bytes().zip(call.bytes()).take_while(same);
        let after = text.bytes().rev().zip(call.bytes().rev()).take_while(same);
        let begin = call.floor_char_boundary(before.count());
        let end = call.ceil_char_boundary(call.len() - after.count());
        let example = call.get(begin..end)?;
        example.contains(EXAMPLE).then(|| example.to_owned())
    }

    /// The variables that the template reads and a client can set.
    fn variables(self) -> HashSet<String> {
        let mut all =
            std::mem::take(&mut *self.read.lock().unwrap_or_else(PoisonError::into_inner));
        let environment = &self.template.environment;
        if let Ok(template) = environment.get_template(NAME) {
            all.extend(template.undeclared_variables(false));
        }
        for (function, _) in environment.globals() {
            all.remove(function);
        }
        all.retain(|name| !OURS.contains(&name.as_str()));
        all
    }
}

/// Hides nothing: samples name no tokens.
fn as_it_is(text: &str) -> Cow<'_, str> {
    Cow::Borrowed(text)
}

/// How a prompt shows the call and the result of the sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    Missing,
    /// The arguments are JSON inside a JSON string, or a Python dictionary.
    Odd,
    Good,
}

fn quality(prompt: &str) -> Quality {
    let odd = [format!("\\\"{PARAMETER}\\\""), format!("'{PARAMETER}':")];
    if !prompt.contains(ARGUMENT) || !prompt.contains(RESULT) {
        Quality::Missing
    } else if odd.iter().any(|odd| prompt.contains(odd)) {
        Quality::Odd
    } else {
        Quality::Good
    }
}

fn question() -> Message {
    Message::new(Role::User, "How warm is it?")
}

fn tool() -> Tool {
    let place = json!({"type": "string", "description": "A city"});
    let parameters =
        json!({"type": "object", "properties": {PARAMETER: place}, "required": [PARAMETER]});
    let function =
        json!({"name": TOOL, "description": "Measures the air", "parameters": parameters});
    Tool {
        name: TOOL.to_owned(),
        definition: json!({"type": "function", "function": function}),
    }
}

fn call(name: &str, arguments: &str) -> ToolCall {
    ToolCall {
        id: "call_0123456789".to_owned(),
        name: name.to_owned(),
        arguments: arguments.to_owned(),
    }
}

fn call_of_example() -> ToolCall {
    call(EXAMPLE, r#"{"parameter": "value"}"#)
}

fn calling(call: ToolCall) -> Message {
    Message {
        calls: vec![call],
        ..Message::new(Role::Assistant, "")
    }
}

/// The variables of a template. It notes which ones are read.
///
/// minijinja's `undeclared_variables` alone misses those that have a default: it takes
/// `{% set effort = effort | default('high') %}` for a variable of the template itself.
#[derive(Debug)]
struct Watched {
    values: Value,
    read: Arc<Mutex<HashSet<String>>>,
}

impl Object for Watched {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        let mut read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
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
            question(),
            calling(call(TOOL, &format!(r#"{{"{PARAMETER}":"{ARGUMENT}"}}"#))),
            Message {
                call_id: Some("call_0123456789".to_owned()),
                ..Message::new(Role::Tool, RESULT)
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
            let template = Template::new(&source, None, None).unwrap();
            assert_eq!(template.places_late_system(), expected, "{source}");
        }
    }
}
