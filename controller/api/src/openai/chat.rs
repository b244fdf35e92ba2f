//! `POST /v1/chat/completions`: a conversation goes in, the next message comes out.

mod continued;

use std::collections::HashSet;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::{Conversation, Message, Role, ToolCall, ToolChoice};
use izar_common::id::TurnId;
use izar_gateway::dialect::Dialect;
use izar_inference::attached::{Attached, Medium};
use izar_inference::error::Error;
use izar_inference::input::{Options, Prompt, Reasoning, Request, is_blank};
use izar_inference::output::{self, Answer, Events, Head};
use izar_inference::parts;
use schemars::JsonSchema;
use serde::{Deserialize as FromJson, Serialize};
use serde_json::Value;

use super::parameters::Parameters;
use super::stores::search;
use super::{Kind, UsageOut, error, fingerprint, finish_reason, logprobs, sse, tools};
use crate::content::Content;
use crate::images::{self, FileIn, Location};
use crate::openapi::Shape;

/// The dialect of `POST /v1/chat/completions`.
pub struct Chat;

impl Chat {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body() -> Shape {
        Shape::read_by::<Parameters<Vec<MessageIn>, serde_json::Value>>()
    }
}

impl Dialect for Chat {
    fn name(&self) -> &'static str {
        super::NAME
    }

    fn route(&self) -> &'static str {
        "/v1/chat/completions"
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        let mut parameters: Parameters<Vec<MessageIn>> = Parameters::parse(Kind::Chat, body)?;
        let messages = parameters.messages.take().unwrap_or_default();
        let continues = continued::is_wanted(&messages, &parameters)?;
        let mut attached = Attached::default();
        let messages = self::messages(messages, &mut attached)?;
        if continues {
            continued::check(&messages)?;
        }
        let definitions = parameters.tools.take().unwrap_or_default();
        let choice = parameters.tool_choice.take();
        let model = parameters.model()?.to_owned();
        let mut options = Options {
            attached,
            ..parameters.options(Kind::Chat)?
        };
        let (tools, tool_choice) = tools::read(definitions, choice, &mut options)?;
        let chat = Conversation {
            messages,
            tools,
            continues,
            ..Conversation::default()
        };

        if options.ignore_eos && tool_choice != ToolChoice::Auto {
            let message =
                "`ignore_eos` cannot be combined with a `tool_choice` that requires a call";
            return Err(Error::invalid("ignore_eos", message));
        }
        if options.reasoning == Reasoning::Inline && !chat.tools.is_empty() {
            return Err(Error::Unsupported {
                field: "tools".to_owned(),
                detail: "the thinking cannot be a part of the text if the model may call tools"
                    .to_owned(),
            });
        }
        Ok(Request {
            prompts: vec![Prompt::Chat(chat)],
            model,
            prompt_field: "messages",
            options: Options {
                tool_choice,
                ..options
            },
        })
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        let completion = Completion {
            id: sse::id(Kind::Chat, head),
            object: "chat.completion",
            created: head.created,
            model: head.model.as_str(),
            choices: (0..)
                .zip(&answer.choices)
                .map(|numbered| choice(head.turn, numbered))
                .collect(),
            usage: answer.usage.into(),
            system_fingerprint: answer.numerics.map(fingerprint),
            sources: head
                .grounds
                .as_ref()
                .map(|grounds| search::numbered(&grounds.sources)),
        };
        serde_json::to_vec(&completion).expect("strings and numbers are JSON")
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(sse::Writer::new(Kind::Chat, head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        error::response(error, retry)
    }
}

#[derive(Debug, FromJson, JsonSchema)]
struct MessageIn {
    role: Option<String>,
    content: Option<Content<Part>>,
    /// From DeepSeek's API: the answer continues this message, which is the last one.
    prefix: Option<bool>,
    /// The same in Moonshot's and Alibaba's.
    partial: Option<bool>,
    /// What the model thought before an earlier answer, as vLLM and OpenRouter write it.
    reasoning: Option<String>,
    /// The same, as DeepSeek, SGLang and Izar write it.
    reasoning_content: Option<String>,
    tool_calls: Option<Vec<CallIn>>,
    tool_call_id: Option<String>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct CallIn {
    id: Option<String>,
    r#type: Option<String>,
    function: Option<FunctionIn>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct FunctionIn {
    name: Option<String>,
    arguments: Option<String>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct Part {
    r#type: Option<String>,
    text: Option<String>,
    image_url: Option<Location>,
    file: Option<FileIn>,
    /// DeepSeek has the fields of a file in the part itself.
    file_id: Option<String>,
    file_data: Option<String>,
    filename: Option<String>,
}

/// Checks the messages of a body.
fn messages(messages: Vec<MessageIn>, attached: &mut Attached) -> Result<Vec<Message>, Error> {
    if messages.is_empty() {
        return Err(Error::invalid(
            "messages",
            "`messages` must have at least one message",
        ));
    }
    let mut called = HashSet::new();
    let messages: Vec<_> = messages
        .into_iter()
        .enumerate()
        .map(|(i, message)| self::message(i, message, &mut called, attached))
        .collect::<Result<_, _>>()?;
    if messages.iter().all(is_blank) {
        return Err(Error::invalid(
            "messages",
            "the prompt is empty: no message in `messages` has any content",
        ));
    }
    Ok(messages)
}

/// Checks message `i`. `called` has the ids of all tool calls before it.
fn message(
    i: usize,
    message: MessageIn,
    called: &mut HashSet<String>,
    attached: &mut Attached,
) -> Result<Message, Error> {
    let at = |field: &str| format!("messages[{i}].{field}");
    let role = role(message.role.as_deref(), &at("role"))?;
    let calls = calls(message.tool_calls.unwrap_or_default(), &at("tool_calls"))?;
    if !calls.is_empty() && role != Role::Assistant {
        let field = at("tool_calls");
        let message = format!("`{field}`: only messages of the assistant can have tool calls");
        return Err(Error::invalid(field, message));
    }
    let said = match message.content {
        Some(Content::Text(text)) => Message::new(role, text),
        Some(Content::Parts(parts)) => of_parts(role, parts, &at("content"), attached)?,
        None if matches!(role, Role::Assistant | Role::Tool) => Message::new(role, ""),
        None => return Err(required(at("content"))),
    };
    let call_id = match role {
        Role::Tool => Some(call_id(message.tool_call_id, &at("tool_call_id"), called)?),
        _ => None,
    };
    called.extend(calls.iter().map(|call| call.id.clone()));
    let reasoning = message.reasoning_content.or(message.reasoning);
    Ok(Message {
        reasoning: reasoning.filter(|text| role == Role::Assistant && !text.is_empty()),
        calls,
        call_id,
        ..said
    })
}

fn required(field: String) -> Error {
    let message = format!("`{field}` is required");
    Error::invalid(field, message)
}

fn role(role: Option<&str>, field: &str) -> Result<Role, Error> {
    match role {
        Some("system") => Ok(Role::System),
        Some("developer") => Ok(Role::Developer),
        Some("user") => Ok(Role::User),
        Some("assistant") => Ok(Role::Assistant),
        Some("tool") => Ok(Role::Tool),
        Some(other) => {
            let other: String = other.chars().take(40).collect();
            let message = format!(
                "`{field}` is `{other}`; it must be system, developer, user, assistant or tool"
            );
            Err(Error::invalid(field, message))
        }
        None => Err(required(field.to_owned())),
    }
}

/// Reads the tool calls of an earlier answer.
fn calls(calls: Vec<CallIn>, field: &str) -> Result<Vec<ToolCall>, Error> {
    let call = |(j, call): (usize, CallIn)| {
        let at = |name: &str| format!("{field}[{j}].{name}");
        if call.r#type.is_some_and(|kind| kind != "function") {
            return Err(Error::Unsupported {
                field: at("type"),
                detail: "only calls of type `function` are supported".to_owned(),
            });
        }
        let Some(function) = call.function else {
            return Err(required(at("function")));
        };
        // Clients return the arguments as they received them, and some servers write nothing if a
        // function has none.
        let arguments = function.arguments.filter(|text| !text.trim().is_empty());
        Ok(ToolCall {
            id: call.id.ok_or_else(|| required(at("id")))?,
            name: function.name.ok_or_else(|| required(at("function.name")))?,
            arguments: arguments.unwrap_or_else(|| "{}".to_owned()),
        })
    };
    calls.into_iter().enumerate().map(call).collect()
}

/// Checks that the result of a tool belongs to an earlier call.
fn call_id(id: Option<String>, field: &str, called: &HashSet<String>) -> Result<String, Error> {
    let id = id.ok_or_else(|| required(field.to_owned()))?;
    if called.contains(&id) {
        return Ok(id);
    }
    let id: String = id.chars().take(40).collect();
    let message =
        format!("`{field}` is `{id}`, but no message before it has a tool call with this id");
    Err(Error::invalid(field, message))
}

fn of_parts(
    role: Role,
    given: Vec<Part>,
    at: &str,
    attached: &mut Attached,
) -> Result<Message, Error> {
    let mut message = Message::new(role, "");
    for (j, part) in given.into_iter().enumerate() {
        let field = format!("{at}[{j}]");
        match part.r#type.as_deref() {
            Some("text") => parts::push(
                &mut message,
                &part.text.ok_or_else(|| required(field + ".text"))?,
            ),
            Some(kind) if images::is_image(kind) => {
                let source = images::source(&field, part.image_url, None);
                attached.add(&mut message, field, Medium::Image, source);
            }
            Some("file" | "input_file") => {
                let file = part.file.unwrap_or(FileIn {
                    file_id: part.file_id,
                    file_data: part.file_data,
                    filename: part.filename,
                    file_url: None,
                });
                file.attach(&mut message, field, attached);
            }
            kind => attached.add_other(&mut message, field, kind)?,
        }
    }
    Ok(message)
}

#[derive(Serialize)]
struct Completion<'a> {
    id: String,
    object: &'static str,
    created: u64,
    model: &'a str,
    choices: Vec<Choice<'a>>,
    usage: UsageOut,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sources: Option<Value>,
}

#[derive(Serialize)]
struct Choice<'a> {
    index: u32,
    message: MessageOut<'a>,
    logprobs: Value,
    finish_reason: &'static str,
}

#[derive(Serialize)]
struct MessageOut<'a> {
    role: &'static str,
    /// `None` if the answer has nothing but tool calls.
    content: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    reasoning_content: &'a str,
    refusal: Option<()>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<CallOut<'a>>,
}

#[derive(Serialize)]
struct CallOut<'a> {
    id: String,
    r#type: &'static str,
    function: FunctionOut<'a>,
}

#[derive(Serialize)]
struct FunctionOut<'a> {
    name: &'a str,
    arguments: &'a str,
}

fn choice(turn: TurnId, (index, choice): (u32, &output::Choice)) -> Choice<'_> {
    let calls = (0..).zip(&choice.calls).map(|(number, call)| CallOut {
        id: output::call_id(turn, index, number),
        r#type: "function",
        function: FunctionOut {
            name: &call.name,
            arguments: &call.arguments,
        },
    });
    let has_text = !choice.text.is_empty() || choice.calls.is_empty();
    Choice {
        index,
        message: MessageOut {
            role: "assistant",
            content: has_text.then_some(&*choice.text),
            reasoning_content: &choice.reasoning,
            refusal: None,
            tool_calls: calls.collect(),
        },
        logprobs: logprobs::json(Kind::Chat, &choice.scored),
        finish_reason: finish_reason(&choice.ending),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{Finish, Usage};
    use izar_common::id::{DeploymentId, TurnId};
    use izar_inference::output::EventIds;

    use super::*;

    fn check(body: &str, field: Option<&str>, words: &str) {
        let error = Chat.parse(body.as_bytes()).expect_err(body);
        assert_eq!(
            (error.row().status, error.field()),
            (400, field),
            "{body}: {error}"
        );
        assert!(error.to_string().contains(words), "{body}: {error}");
        if let Some(field) = field {
            assert!(error.to_string().contains(field), "{body}: {error}");
        }
    }

    #[test]
    fn errors_about_messages_name_the_path() {
        check("{", None, "not valid JSON");
        check("[1]", None, "not the expected object");
        check("{}", Some("messages"), "at least one");
        check(r#"{"messages": []}"#, Some("messages"), "at least one");
        check(r#"{"messages": "hi"}"#, Some("messages"), "invalid type");
        check(
            r#"{"messages": [{"content": "x"}]}"#,
            Some("messages[0].role"),
            "required",
        );
        check(
            r#"{"messages": [{"role": "king", "content": "x"}]}"#,
            Some("messages[0].role"),
            "`king`",
        );
        check(
            r#"{"messages": [{"role": "user"}]}"#,
            Some("messages[0].content"),
            "required",
        );
        check(
            r#"{"messages": [{"role": "user", "content": 5}]}"#,
            Some("messages[0].content"),
            "a string or an array",
        );
        check(
            r#"{"messages": [{"role": "user", "content": ""}]}"#,
            Some("messages"),
            "empty",
        );
        let cut = r#"{"messages": [{"role": "user", "content": "hi \ud83d"}]}"#;
        check(
            cut,
            Some("messages[0].content"),
            "`\\ud83d` at line 1, column 47 is only half of a character",
        );
        let unknown = r#"{"messages": [{"role": "user", "content": [{"type": "hologram"}]}]}"#;
        check(
            unknown,
            Some("messages[0].content[0].type"),
            "not supported",
        );
        let bare = r#"{"messages": [{"role": "user", "content": [{"type": "text"}]}]}"#;
        check(bare, Some("messages[0].content[0].text"), "required");
        let number =
            r#"{"messages": [{"role": "user", "content": [{"type": "text", "text": 1}]}]}"#;
        check(number, Some("messages[0].content[0].text"), "invalid type");
    }

    #[test]
    fn errors_about_tool_calls_name_the_path() {
        let check = |messages: &str, field: &str, words: &str| {
            let user = r#"{"role": "user", "content": "hi"}"#;
            let body = format!(r#"{{"messages": [{user}, {messages}]}}"#);
            self::check(&body, Some(field), words);
        };
        let call = r#"{"role": "assistant", "tool_calls":
            [{"id": "a", "type": "function", "function": {"name": "f", "arguments": "{}"}}]}"#;
        let result = r#"{"role": "tool", "content": "1", "tool_call_id": "b"}"#;
        let asked = "messages[2].tool_call_id";
        check(&format!("{call}, {result}"), asked, "`b`, but no message");
        check(result, "messages[1].tool_call_id", "no message before it");
        let nameless = r#"{"role": "tool", "content": "1"}"#;
        check(nameless, "messages[1].tool_call_id", "required");
        let user = call.replace("assistant", "user");
        check(&user, "messages[1].tool_calls", "only messages of the");
        let calls = |call: &str| format!(r#"{{"role": "assistant", "tool_calls": [{call}]}}"#);
        for (call, field) in [
            ("{}", "function"),
            (r#"{"id": "a", "function": {}}"#, "function.name"),
            (r#"{"function": {"name": "f"}}"#, "id"),
            (r#"{"type": "custom"}"#, "type"),
        ] {
            let field = format!("messages[1].tool_calls[0].{field}");
            check(&calls(call), &field, "");
        }
    }

    #[test]
    fn a_conversation_with_tools_becomes_the_models() {
        let body = r#"{"model": "m", "tool_choice": "required", "parallel_tool_calls": false,
            "tools": [{"type": "function", "function": {"name": "f"}}],
            "messages": [
                {"role": "user", "content": "hi"},
                {"role": "assistant", "content": null, "reasoning_content": "hm", "tool_calls": [
                    {"id": "a", "type": "function", "function": {"name": "f", "arguments": "{\"x\": 1}"}},
                    {"id": "b", "type": "function", "function": {"name": "f", "arguments": ""}}]},
                {"role": "tool", "tool_call_id": "b", "content": [{"type": "text", "text": "2"}]},
                {"role": "tool", "tool_call_id": "a", "content": "1"}]}"#;
        let mut request = Chat.parse(body.as_bytes()).unwrap();
        let Prompt::Chat(chat) = request.prompts.remove(0) else {
            panic!("a chat")
        };
        assert_eq!(chat.tools[0].name, "f");
        assert_eq!(request.options.tool_choice, ToolChoice::Required);
        assert!(!request.options.parallel_calls);
        let answer = &chat.messages[1];
        assert_eq!(answer.reasoning.as_deref(), Some("hm"));
        let arguments: Vec<_> = answer.calls.iter().map(|call| &*call.arguments).collect();
        assert_eq!(arguments, [r#"{"x": 1}"#, "{}"]);
        let result = &chat.messages[2];
        assert_eq!(
            (&*result.content, result.call_id.as_deref()),
            ("2", Some("b"))
        );
    }

    #[test]
    fn texts_and_parts_become_messages() {
        let body = r#"{"model": "m", "messages": [
            {"role": "system", "content": "be brief", "name": "x"},
            {"role": "assistant", "content": null},
            {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}]}"#;
        let mut request = Chat.parse(body.as_bytes()).unwrap();
        let Prompt::Chat(messages) = request.prompts.remove(0) else {
            panic!("a chat")
        };
        assert_eq!(messages.messages[2].seams, [1]);
        let read: Vec<_> = messages
            .messages
            .iter()
            .map(|m| (m.role, m.content.as_str()))
            .collect();
        assert_eq!(
            read,
            [
                (Role::System, "be brief"),
                (Role::Assistant, ""),
                (Role::User, "ab")
            ]
        );
    }

    fn choice_of(text: &str) -> output::Choice {
        output::Choice {
            text: text.into(),
            ending: Finish::Stop.into(),
            ..output::Choice::default()
        }
    }

    #[test]
    fn an_answer_has_openais_format() {
        let head = Head {
            turn: TurnId(1),
            created: 5,
            model: DeploymentId::new("m").unwrap(),
            prompt_tokens: 3,
            include_usage: false,
            event_ids: EventIds::Field,
            ..Head::sample()
        };
        let usage = Usage {
            prompt_tokens: 3,
            cached_tokens: 0,
            completion_tokens: 4,
            ..Usage::default()
        };
        let json: Value = serde_json::from_slice(&Chat.answer(
            &head,
            &Answer {
                choices: vec![choice_of("hi"), choice_of("ho")],
                usage,
                numerics: None,
            },
        ))
        .unwrap();
        assert_eq!(
            (
                &json["choices"][1]["index"],
                &json["choices"][1]["message"]["content"]
            ),
            (&1.into(), &"ho".into())
        );
        assert_eq!(json["choices"][0]["logprobs"], Value::Null);
        assert_eq!(
            (json["object"].as_str(), json["created"].as_u64()),
            (Some("chat.completion"), Some(5))
        );
        assert_eq!(json["choices"][0]["message"]["content"], "hi");
        assert_eq!(json["choices"][0]["finish_reason"], "stop");
        assert_eq!(json["usage"]["total_tokens"], 7);
    }
}
