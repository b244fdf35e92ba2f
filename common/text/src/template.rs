//! Chat templates: Jinja as Hugging Face's `apply_chat_template` runs it, with the functions that
//! templates use.
//!
//! A template comes with the model and is a program, so it gets a limited number of steps and no
//! access to anything else.
//!
//! Templates differ in what they do with tools, and do not say so. Therefore a few small conversations are rendered
//! when a template is compiled (`capabilities`), and later conversations are shown to it in the form that it
//! understands (`message`, `generic`).

mod capabilities;
mod continuation;
mod generic;
pub(super) mod history;
mod jinja2;
mod message;
mod python;
mod time;
mod typescript;

use std::borrow::Cow;

use izar_common::chat::{ChatTool, Conversation, MessageRole};
use minijinja::value::{Serde, Value};
use minijinja::{Environment, ErrorKind, context};
use serde_json::Value as JsonValue;

use crate::Error;
use capabilities::ChatTemplateProfile;
use message::map_strings;

/// The template's name in minijinja's error messages.
const TEMPLATE_NAME: &str = "chat_template";
/// The most steps of one rendering. A conversation of 1,000 messages takes about 50,000, and one more for each
/// 64 bytes of text that the template creates, searches or writes.
const MAX_TEMPLATE_RENDER_STEPS: u64 = 20_000_000;
/// The most steps of each small conversation that is rendered when a template is compiled.
const MAX_PROBE_RENDER_STEPS: u64 = 200_000;

/// Escapes the special tokens in a client's text before a template sees it.
pub(super) type SpecialTokenEscapeFn<'h> = &'h dyn for<'a> Fn(&'a str) -> Cow<'a, str>;

/// A compiled template.
pub(super) struct ChatTemplate {
    environment: Environment<'static>,
    bos: Option<String>,
    eos: Option<String>,
    profile: ChatTemplateProfile,
    /// The template prefers its tools as [`typescript`].
    reads_typescript: bool,
    /// The template shows a message's content only if that is a list of parts.
    needs_content_parts: bool,
}

/// Returns every text of a conversation that may contain the names of tokens.
pub(super) fn client_texts(chat: &Conversation) -> Vec<Cow<'_, str>> {
    let mut texts = Vec::with_capacity(chat.messages.len());
    for message in &chat.messages {
        texts.push(Cow::Borrowed(&*message.content));
        texts.extend(message.reasoning.as_deref().map(Cow::Borrowed));
        texts.extend(message.call_id.as_deref().map(Cow::Borrowed));
        for call in &message.calls {
            texts.extend([&*call.id, &*call.name, &*call.arguments].map(Cow::Borrowed));
            // Only then do its strings contain characters that the JSON text does not.
            if call.arguments.contains('\\') {
                let arguments = serde_json::from_str(&call.arguments).unwrap_or_default();
                for_each_string(&arguments, &mut |text| texts.push(text.to_owned().into()));
            }
        }
    }
    let definitions = chat.tools.iter().map(|tool| &tool.definition);
    for value in definitions.chain(chat.template_variables.values()) {
        for_each_string(value, &mut |text| texts.push(text.into()));
    }
    texts
}

/// Visits all strings in a JSON value, and the keys of its objects.
fn for_each_string<'a>(value: &'a JsonValue, visit: &mut dyn FnMut(&'a str)) {
    match value {
        JsonValue::String(text) => visit(text),
        JsonValue::Array(items) => items.iter().for_each(|item| for_each_string(item, visit)),
        JsonValue::Object(fields) => {
            for (key, value) in fields {
                visit(key);
                for_each_string(value, visit);
            }
        }
        JsonValue::Null | JsonValue::Bool(_) | JsonValue::Number(_) => {}
    }
}

fn has_calls(chat: &Conversation) -> bool {
    let mut messages = chat.messages.iter();
    messages.any(|message| message.role == MessageRole::Tool || !message.calls.is_empty())
}

/// Marks errors that a template raises on purpose.
#[derive(Debug, thiserror::Error)]
#[error("raised by the template")]
struct TemplateException;

impl ChatTemplate {
    pub(super) fn new(source: &str, bos: Option<&str>, eos: Option<&str>) -> Result<Self, Error> {
        let mut template = Self::compile(source, bos, eos)?;
        template.needs_content_parts = capabilities::needs_content_parts(&template);
        template.profile = capabilities::detect_profile(&template)?;
        template
            .environment
            .set_fuel(Some(MAX_TEMPLATE_RENDER_STEPS));
        Ok(template)
    }

    /// Compiles the template of a reranker, which must show both texts.
    pub(super) fn for_reranker(source: &str) -> Result<Self, Error> {
        let template = Self::compile(source, None, None)?;
        let query = "a first text";
        let document = "a second text";
        let rendered = template.render_pair("", query, document)?;
        if rendered.contains(query) && rendered.contains(document) {
            Ok(template)
        } else {
            Err(Error::Template(
                "a reranker's must show the roles `query` and `document`".into(),
            ))
        }
    }

    /// Renders a pair as sentence-transformers and vLLM do. An empty instruction means the template's own.
    pub(super) fn render_pair(
        &self,
        instruction: &str,
        query: &str,
        document: &str,
    ) -> Result<String, Error> {
        let all = [
            ("system", instruction),
            ("query", query),
            ("document", document),
        ];
        let included = all.into_iter().skip(usize::from(instruction.is_empty()));
        let messages: Vec<_> = included
            .map(|(role, content)| context! { role, content })
            .collect();
        self.render_context(match instruction {
            "" => context! { messages },
            _ => context! { messages, instruction },
        })
    }

    fn compile(source: &str, bos: Option<&str>, eos: Option<&str>) -> Result<Self, Error> {
        let mut environment = jinja2::environment();
        environment.set_fuel(Some(MAX_PROBE_RENDER_STEPS));
        environment.add_function(
            "raise_exception",
            |message: String| -> Result<Value, minijinja::Error> {
                Err(minijinja::Error::new(ErrorKind::InvalidOperation, message)
                    .with_source(TemplateException))
            },
        );
        let reads_typescript = source.contains("tools_ts_str");
        let source = history::remove_kimi_id_queue(&jinja2::remove_generation_tags(source));
        environment
            .add_template_owned(TEMPLATE_NAME, source)
            .map_err(|e| Error::Template(e.to_string()))?;
        Ok(Self {
            environment,
            bos: bos.map(str::to_owned),
            eos: eos.map(str::to_owned),
            profile: ChatTemplateProfile::default(),
            reads_typescript,
            needs_content_parts: false,
        })
    }

    /// Renders a conversation, ready for the assistant's answer or inside the message that it continues. `escape`
    /// changes every text of the client before the template sees it. The characters in `images` become image parts.
    pub(super) fn render(
        &self,
        chat: &Conversation,
        hide: SpecialTokenEscapeFn<'_>,
        images: &[char],
        now_ms: u64,
    ) -> Result<String, Error> {
        let ChatTemplateProfile {
            capabilities,
            example_call,
            ..
        } = &self.profile;
        let mut messages = if capabilities.supports_tool_calls || !has_calls(chat) {
            message::convert_all(&chat.messages, hide, capabilities)
        } else {
            generic::inline_tool_messages(&chat.messages, hide)?
        };
        if !capabilities.supports_tools && !chat.tools.is_empty() {
            generic::describe_tools(
                &chat.tools,
                example_call,
                &mut messages,
                capabilities.supports_system,
                hide,
            )?;
        }
        let continued_text = if chat.continues_last_message {
            Some(continuation::mark_last_message(chat, &mut messages)?)
        } else {
            None
        };
        let tools: &[ChatTool] = if capabilities.supports_tools {
            &chat.tools
        } else {
            &[]
        };
        let messages = message::to_template_value(&messages, images, self.needs_content_parts);
        let rendered =
            self.render_context(self.build_context(messages, tools, chat, hide, now_ms))?;
        match continued_text {
            Some(continued_text) => continuation::cut_at_mark(rendered, &continued_text),
            None => Ok(rendered),
        }
    }

    /// A call as the model writes it. Empty if the template shows tools, but no message that ends
    /// with a call.
    pub(super) fn example_call(&self) -> &str {
        &self.profile.example_call
    }

    /// See [`crate::ModelTokenizer::supports_late_system_message`].
    pub(super) fn supports_late_system_message(&self) -> bool {
        self.profile.supports_late_system_message
    }

    /// Whether the template shows tools itself.
    pub(super) fn supports_tools(&self) -> bool {
        self.profile.capabilities.supports_tools
    }

    /// Whether the template reads a variable that a client can set.
    pub(super) fn reads_variable(&self, name: &str) -> bool {
        self.profile.variables.contains(name)
    }

    /// Everything that the template can read.
    fn build_context(
        &self,
        messages: Value,
        tools: &[ChatTool],
        chat: &Conversation,
        hide: SpecialTokenEscapeFn<'_>,
        now_ms: u64,
    ) -> Value {
        let escaped = |value: &JsonValue| Value::from(Serde(map_strings(value, hide)));
        let definitions = tools.iter().map(|tool| map_strings(&tool.definition, hide));
        let declared = self
            .reads_typescript
            .then(|| typescript::declare_tools(definitions))
            .flatten();
        let tools = match tools {
            [] => Value::from(()),
            tools => tools.iter().map(|tool| escaped(&tool.definition)).collect(),
        };
        let documents = chat.template_variables.get("documents");
        let strftime_now = move |format: &str| {
            time::strftime(format, now_ms)
                .map_err(|e| minijinja::Error::new(ErrorKind::InvalidOperation, e))
        };
        let text = |text: &Option<String>| text.as_deref().map_or(Value::UNDEFINED, Value::from);
        let values = context! {
            messages,
            add_generation_prompt => !chat.continues_last_message,
            bos_token => text(&self.bos),
            eos_token => text(&self.eos),
            tools,
            tools_ts_str => text(&declared),
            documents => documents.map_or(Value::from(()), escaped),
            strftime_now => Value::from_function(strftime_now),
        };
        if chat.template_variables.is_empty() {
            return values;
        }
        let variables = chat.template_variables.iter();
        let variables = variables.map(|(name, value)| (name.as_str(), escaped(value)));
        let variables = Value::from_pairs(variables);
        context! { ..values, ..variables }
    }

    fn render_context(&self, values: Value) -> Result<String, Error> {
        let template = self
            .environment
            .get_template(TEMPLATE_NAME)
            .expect("it was added when this was built");
        template.render(values).map_err(convert_error)
    }
}

/// Distinguishes what the template refuses from errors in the template.
fn convert_error(error: minijinja::Error) -> Error {
    let mut source = std::error::Error::source(&error);
    while let Some(cause) = source {
        if cause.is::<TemplateException>() {
            return Error::Refused(error.detail().unwrap_or_default().to_owned());
        }
        source = cause.source();
    }
    Error::Template(error.to_string())
}

/// Renders a conversation with a template that has no BOS and EOS tokens.
#[cfg(test)]
fn prompt(source: &str, chat: &Conversation) -> Result<String, Error> {
    ChatTemplate::new(source, None, None)?.render(chat, &|text| Cow::Borrowed(text), &[], 0)
}

#[cfg(test)]
mod tests {
    use izar_common::chat::ChatMessage;

    use super::*;

    /// 2026-11-24 09:05:07 UTC, a Tuesday.
    const NOW_MS: u64 = 1_795_511_107_000;

    fn render(source: &str, messages: &[(MessageRole, &str)]) -> Result<String, Error> {
        let messages = messages
            .iter()
            .map(|(role, text)| ChatMessage::new(*role, *text));
        let chat = messages.collect::<Vec<_>>().into();
        ChatTemplate::new(source, Some("<s>"), None)?.render(
            &chat,
            &|text| Cow::Borrowed(text),
            &[],
            NOW_MS,
        )
    }
    fn check(source: &str, messages: &[(MessageRole, &str)], expected: &str) {
        assert_eq!(render(source, messages).unwrap(), expected);
    }

    #[test]
    fn messages_and_tokens_are_rendered_and_developer_messages_become_system() {
        check(
            "{{ bos_token }}{% for m in messages %}[{{ m['role'] }}]{{ m.content }}{% endfor %}{{ eos_token }}",
            &[
                (MessageRole::Developer, "be brief"),
                (MessageRole::User, "<b>"),
            ],
            "<s>[system]be brief[user]<b>",
        );
    }

    #[test]
    fn blocks_are_trimmed_and_python_methods_work() {
        check(
            "{% for m in messages %}\n  {% if true %}\n{{ m.content.strip().upper() }}\n  {% endif %}\n{% endfor %}",
            &[(MessageRole::User, " a "), (MessageRole::User, "b")],
            "A\nB\n",
        );
        check(
            "{%- for m in messages -%}{% if loop.last %}{% break %}{% endif %}{{ m.content }}{%- endfor -%}",
            &[(MessageRole::User, "a"), (MessageRole::User, "b")],
            "a",
        );
    }

    #[test]
    fn json_is_written_as_python_writes_it() {
        check(
            "{{ messages | tojson }}",
            &[(MessageRole::User, "é<")],
            r#"[{"role": "user", "content": "é<"}]"#,
        );
        check("{{ [1, []] | tojson(indent=2) }}", &[], "[\n  1,\n  []\n]");
        check(
            "{{ {'b': 1, 'a': 2} | tojson }}{{ [1e-7] | tojson }}",
            &[],
            r#"{"b": 1, "a": 2}[1e-07]"#,
        );
        let all = "{{ {'b': 'é\\x7f', 'a': 2} | tojson(ensure_ascii=true, separators=(',', ':'), sort_keys=true) }}";
        check(all, &[], r#"{"a":2,"b":"\u00e9\u007f"}"#);
    }

    #[test]
    fn values_are_written_as_python_writes_them() {
        check(
            "{{ ['a', 1] | string }}{{ {'a': none} }}{{ [1e-7, 'b'] | join }}",
            &[],
            "['a', 1]{'a': None}1e-07b",
        );
    }

    #[test]
    fn none_is_not_iterable() {
        check(
            "{% if tools is iterable and tools | length > 0 %}x{% endif %}{{ 'a' is iterable }}",
            &[],
            "True",
        );
    }

    #[test]
    fn text_in_generation_tags_is_rendered() {
        let source = "{% generation %}x{% endgeneration %} {%- generation -%} y {%- endgeneration +%} z{{ '{%' }}";
        check(source, &[], "xy z{%");
    }

    #[test]
    fn python_counts_characters() {
        check(
            "{{ 'äöx'.find('x') }} {{ 'äxx'.rfind('x') }} {{ 'a'.find('x') }}",
            &[],
            "2 2 -1",
        );
    }

    #[test]
    fn the_given_date_is_used() {
        check("{{ strftime_now('%d %b %Y') }}", &[], "24 Nov 2026");
        check(
            "{{ strftime_now('%A %B %Y-%m-%d %H:%M:%S %a %%') }}",
            &[],
            "Tuesday November 2026-11-24 09:05:07 Tue %",
        );
        check(
            "{{ strftime_now('%-d %-m %y %j %I:%M %p %F %T %u%w %c') }}",
            &[],
            "24 11 26 328 09:05 AM 2026-11-24 09:05:07 22 Tue Nov 24 09:05:07 2026",
        );
        let error = render("{{ strftime_now('%Q') }}", &[])
            .unwrap_err()
            .to_string();
        assert!(error.contains("%Q"), "{error}");
    }

    #[test]
    fn a_refusal_is_distinguished_from_a_broken_template() {
        let refused = render("{{ raise_exception('roles must alternate') }}", &[]);
        assert!(matches!(refused, Err(Error::Refused(why)) if why == "roles must alternate"));
        let broken = render("{{ nothing.at.all }}", &[]).unwrap_err().to_string();
        assert!(broken.contains("chat_template:1"), "{broken}");
        assert!(matches!(render("{% for %}", &[]), Err(Error::Template(_))));
    }

    #[test]
    fn a_template_without_end_runs_out_of_steps() {
        let source =
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}";
        assert!(matches!(render(source, &[]), Err(Error::Template(_))));
    }

    #[test]
    fn a_template_that_doubles_a_text_runs_out_of_steps() {
        let source = "{% set all = namespace(text='x') %}\
            {% for _ in range(64) %}{% set all.text = all.text + all.text %}{% endfor %}";
        let template = ChatTemplate::compile(source, None, None).unwrap();
        let error = template.render_context(context! {}).unwrap_err();
        assert!(error.to_string().contains("out of fuel"), "{error}");
    }

    #[test]
    fn variables_of_the_client_reach_the_template_and_only_those_that_it_reads_are_known() {
        // As Qwen3, gpt-oss and Muse Spark read theirs.
        let source = "{%- set effort = effort | default('low') -%}{{ effort }}{% if messages[1] and enable_thinking \
            is false %} quiet{% endif %}{% set local = 1 %}{{ local }}{{ range(1) | length }}";
        let template = ChatTemplate::new(source, None, None).unwrap();
        let known = [
            "effort",
            "enable_thinking",
            "local",
            "range",
            "messages",
            "other",
        ];
        let known = known.map(|name| template.reads_variable(name));
        assert_eq!(known, [true, true, false, false, false, false]);
        let variables = serde_json::json!({"effort": "high", "enable_thinking": false});
        let chat = Conversation {
            messages: vec![ChatMessage::new(MessageRole::User, "a"); 2],
            template_variables: variables.as_object().cloned().unwrap(),
            ..Conversation::default()
        };
        assert_eq!(prompt(source, &chat).unwrap(), "high quiet11");
    }
}
