//! `POST /v1/chat/completions`: a conversation goes in, the next message comes out.

mod continuation;

use std::collections::HashSet;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::{ChatMessage, Conversation, MessageRole, ToolCall, ToolChoice};
use izar_common::id::TurnId;
use izar_gateway::dialect::ApiDialect;
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::error::Error;
use izar_inference::input::{
    GenerationOptions, InferenceRequest, Prompt, ReasoningPlacement, is_blank,
};
use izar_inference::output::{self, AnswerMetadata, CompleteAnswer, StreamEventWriter};
use izar_inference::parts;
use schemars::JsonSchema;
use serde::{Deserialize as FromJson, Serialize};
use serde_json::Value;

use super::parameters::Parameters;
use super::stores::search;
use super::{
    CompletionKind, OpenAiUsageOut, error, finish_reason, logprobs, sse, system_fingerprint, tools,
};
use crate::content::TextOrParts;
use crate::images::{self, AttachmentSourceFields, FileIn};
use crate::openapi::OpenApiFieldTypes;

/// The dialect of `POST /v1/chat/completions`.
pub struct OpenAiChatDialect;

impl OpenAiChatDialect {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body_shape() -> OpenApiFieldTypes {
        OpenApiFieldTypes::of_type::<Parameters<Vec<MessageIn>, serde_json::Value>>()
    }
}

impl ApiDialect for OpenAiChatDialect {
    fn name(&self) -> &'static str {
        super::OPENAI_API_NAME
    }

    fn path(&self) -> &'static str {
        "/v1/chat/completions"
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        let mut parameters: Parameters<Vec<MessageIn>> =
            Parameters::parse(CompletionKind::Chat, body)?;
        let messages = parameters.messages.take().unwrap_or_default();
        let continues_last_message = continuation::is_requested(&messages, &parameters)?;
        let mut attachments = AttachmentKindsAndErrors::default();
        let messages = self::read_messages(messages, &mut attachments)?;
        if continues_last_message {
            continuation::check_last_message(&messages)?;
        }
        let tool_definitions = parameters.tools.take().unwrap_or_default();
        let tool_choice_in = parameters.tool_choice.take();
        let model = parameters.model()?.to_owned();
        let mut options = GenerationOptions {
            attachments,
            ..parameters.into_options(CompletionKind::Chat)?
        };
        let (tools, tool_choice) =
            tools::parse_tools(tool_definitions, tool_choice_in, &mut options)?;
        let conversation = Conversation {
            messages,
            tools,
            continues_last_message,
            ..Conversation::default()
        };

        if options.ignore_eos && tool_choice != ToolChoice::Auto {
            let message =
                "`ignore_eos` cannot be combined with a `tool_choice` that requires a call";
            return Err(Error::invalid("ignore_eos", message));
        }
        if options.reasoning == ReasoningPlacement::Inline && !conversation.tools.is_empty() {
            return Err(Error::Unsupported {
                field: "tools".to_owned(),
                detail: "the thinking cannot be a part of the text if the model may call tools"
                    .to_owned(),
            });
        }
        Ok(InferenceRequest {
            prompts: vec![Prompt::Chat(conversation)],
            model,
            prompt_field: "messages",
            options: GenerationOptions {
                tool_choice,
                ..options
            },
        })
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        let completion = ChatCompletionOut {
            id: sse::completion_id(CompletionKind::Chat, metadata),
            object: "chat.completion",
            created: metadata.created,
            model: metadata.model.as_str(),
            choices: (0..)
                .zip(&answer.choices)
                .map(|numbered| choice_out(metadata.turn, numbered))
                .collect(),
            usage: answer.usage.into(),
            system_fingerprint: answer.numerics.map(system_fingerprint),
            sources: metadata
                .passages
                .as_ref()
                .map(|passages| search::numbered_sources(&passages.sources)),
        };
        serde_json::to_vec(&completion).expect("strings and numbers are JSON")
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(sse::OpenAiChunkWriter::new(CompletionKind::Chat, metadata))
    }

    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body> {
        error::to_response(error, may_retry)
    }
}

#[derive(Debug, FromJson, JsonSchema)]
struct MessageIn {
    role: Option<String>,
    /// Who speaks, if several have the same role.
    name: Option<String>,
    content: Option<TextOrParts<ContentPartIn>>,
    /// From DeepSeek's API: the answer continues this message, which is the last one.
    prefix: Option<bool>,
    /// The same in Moonshot's and Alibaba's.
    partial: Option<bool>,
    /// What the model thought before an earlier answer, as vLLM and OpenRouter write it.
    reasoning: Option<String>,
    /// The same, as DeepSeek, SGLang and Izar write it.
    reasoning_content: Option<String>,
    tool_calls: Option<Vec<ToolCallIn>>,
    tool_call_id: Option<String>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct ToolCallIn {
    id: Option<String>,
    r#type: Option<String>,
    function: Option<CalledFunctionIn>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct CalledFunctionIn {
    name: Option<String>,
    arguments: Option<String>,
}

#[derive(Debug, FromJson, JsonSchema)]
struct ContentPartIn {
    r#type: Option<String>,
    text: Option<String>,
    image_url: Option<AttachmentSourceFields>,
    file: Option<FileIn>,
    /// DeepSeek has the fields of a file in the part itself.
    file_id: Option<String>,
    file_data: Option<String>,
    filename: Option<String>,
}

/// Checks and converts the messages of a body.
fn read_messages(
    messages: Vec<MessageIn>,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<Vec<ChatMessage>, Error> {
    if messages.is_empty() {
        return Err(Error::invalid(
            "messages",
            "`messages` must have at least one message",
        ));
    }
    let mut call_ids = HashSet::new();
    let messages: Vec<_> = messages
        .into_iter()
        .enumerate()
        .map(|(i, message)| self::read_message(i, message, &mut call_ids, attachments))
        .collect::<Result<_, _>>()?;
    if messages.iter().all(is_blank) {
        return Err(Error::invalid(
            "messages",
            "the prompt is empty: no message in `messages` has any content",
        ));
    }
    Ok(messages)
}

/// Checks and converts message `i`. `call_ids` has the ids of all tool calls before it.
fn read_message(
    i: usize,
    message: MessageIn,
    call_ids: &mut HashSet<String>,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<ChatMessage, Error> {
    let path_of = |field: &str| format!("messages[{i}].{field}");
    let role = parse_role(message.role.as_deref(), &path_of("role"))?;
    let calls = read_tool_calls(
        message.tool_calls.unwrap_or_default(),
        &path_of("tool_calls"),
    )?;
    if !calls.is_empty() && role != MessageRole::Assistant {
        let field = path_of("tool_calls");
        let message = format!("`{field}`: only messages of the assistant can have tool calls");
        return Err(Error::invalid(field, message));
    }
    let chat_message = match message.content {
        Some(TextOrParts::Text(text)) => ChatMessage::new(role, text),
        Some(TextOrParts::Parts(parts)) => {
            message_from_parts(role, parts, &path_of("content"), attachments)?
        }
        None if matches!(role, MessageRole::Assistant | MessageRole::Tool) => {
            ChatMessage::new(role, "")
        }
        None => return Err(required_field_error(path_of("content"))),
    };
    let call_id = match role {
        MessageRole::Tool => Some(check_call_id(
            message.tool_call_id,
            &path_of("tool_call_id"),
            call_ids,
        )?),
        _ => None,
    };
    call_ids.extend(calls.iter().map(|call| call.id.clone()));
    let reasoning = message.reasoning_content.or(message.reasoning);
    let mut chat_message = ChatMessage {
        reasoning: reasoning.filter(|text| role == MessageRole::Assistant && !text.is_empty()),
        calls,
        call_id,
        ..chat_message
    };
    parts::name_speaker(&mut chat_message, message.name.as_deref());
    Ok(chat_message)
}

fn required_field_error(field: String) -> Error {
    let message = format!("`{field}` is required");
    Error::invalid(field, message)
}

fn parse_role(role: Option<&str>, field: &str) -> Result<MessageRole, Error> {
    match role {
        Some("system") => Ok(MessageRole::System),
        Some("developer") => Ok(MessageRole::Developer),
        Some("user") => Ok(MessageRole::User),
        Some("assistant") => Ok(MessageRole::Assistant),
        Some("tool") => Ok(MessageRole::Tool),
        Some(other) => {
            let other: String = other.chars().take(40).collect();
            let message = format!(
                "`{field}` is `{other}`; it must be system, developer, user, assistant or tool"
            );
            Err(Error::invalid(field, message))
        }
        None => Err(required_field_error(field.to_owned())),
    }
}

/// Reads the tool calls of an earlier answer.
fn read_tool_calls(calls: Vec<ToolCallIn>, field: &str) -> Result<Vec<ToolCall>, Error> {
    let call = |(j, call): (usize, ToolCallIn)| {
        let path_of = |name: &str| format!("{field}[{j}].{name}");
        if call.r#type.is_some_and(|kind| kind != "function") {
            return Err(Error::Unsupported {
                field: path_of("type"),
                detail: "only calls of type `function` are supported".to_owned(),
            });
        }
        let Some(function) = call.function else {
            return Err(required_field_error(path_of("function")));
        };
        // Clients return the arguments as they received them, and some servers write nothing if a
        // function has none.
        let arguments = function.arguments.filter(|text| !text.trim().is_empty());
        Ok(ToolCall {
            id: call.id.ok_or_else(|| required_field_error(path_of("id")))?,
            name: function
                .name
                .ok_or_else(|| required_field_error(path_of("function.name")))?,
            arguments: arguments.unwrap_or_else(|| "{}".to_owned()),
        })
    };
    calls.into_iter().enumerate().map(call).collect()
}

/// Checks that the result of a tool belongs to an earlier call.
fn check_call_id(
    id: Option<String>,
    field: &str,
    call_ids: &HashSet<String>,
) -> Result<String, Error> {
    let id = id.ok_or_else(|| required_field_error(field.to_owned()))?;
    if call_ids.contains(&id) {
        return Ok(id);
    }
    let id: String = id.chars().take(40).collect();
    let message =
        format!("`{field}` is `{id}`, but no message before it has a tool call with this id");
    Err(Error::invalid(field, message))
}

fn message_from_parts(
    role: MessageRole,
    content_parts: Vec<ContentPartIn>,
    content_path: &str,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<ChatMessage, Error> {
    let mut message = ChatMessage::new(role, "");
    for (j, part) in content_parts.into_iter().enumerate() {
        let field = format!("{content_path}[{j}]");
        match part.r#type.as_deref() {
            Some("text") => parts::push_text(
                &mut message,
                &part
                    .text
                    .ok_or_else(|| required_field_error(field + ".text"))?,
            ),
            Some(kind) if images::is_image(kind) => {
                let source = images::read_source(&field, part.image_url, None);
                attachments.add(&mut message, field, AttachmentKind::Image, source);
            }
            Some("file" | "input_file") => {
                let file = part.file.unwrap_or(FileIn {
                    file_id: part.file_id,
                    file_data: part.file_data,
                    filename: part.filename,
                    file_url: None,
                });
                file.attach(&mut message, field, attachments);
            }
            kind => attachments.add_other(&mut message, field, kind)?,
        }
    }
    Ok(message)
}

#[derive(Serialize)]
struct ChatCompletionOut<'a> {
    id: String,
    object: &'static str,
    created: u64,
    model: &'a str,
    choices: Vec<ChatChoiceOut<'a>>,
    usage: OpenAiUsageOut,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sources: Option<Value>,
}

#[derive(Serialize)]
struct ChatChoiceOut<'a> {
    index: u32,
    message: ChatMessageOut<'a>,
    logprobs: Value,
    finish_reason: &'static str,
}

#[derive(Serialize)]
struct ChatMessageOut<'a> {
    role: &'static str,
    /// `None` if the answer has nothing but tool calls.
    content: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    reasoning_content: &'a str,
    refusal: Option<()>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<ToolCallOut<'a>>,
}

#[derive(Serialize)]
struct ToolCallOut<'a> {
    id: String,
    r#type: &'static str,
    function: FunctionCallOut<'a>,
}

#[derive(Serialize)]
struct FunctionCallOut<'a> {
    name: &'a str,
    arguments: &'a str,
}

fn choice_out(turn: TurnId, (index, choice): (u32, &output::AnswerChoice)) -> ChatChoiceOut<'_> {
    let calls = (0..)
        .zip(&choice.tool_calls)
        .map(|(number, call)| ToolCallOut {
            id: output::tool_call_id(turn, index, number),
            r#type: "function",
            function: FunctionCallOut {
                name: &call.name,
                arguments: &call.arguments,
            },
        });
    let has_text = !choice.text.is_empty() || choice.tool_calls.is_empty();
    ChatChoiceOut {
        index,
        message: ChatMessageOut {
            role: "assistant",
            content: has_text.then_some(&*choice.text),
            reasoning_content: &choice.reasoning,
            refusal: None,
            tool_calls: calls.collect(),
        },
        logprobs: logprobs::to_json(CompletionKind::Chat, &choice.scored_tokens),
        finish_reason: finish_reason(&choice.ending),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{FinishReason, TokenUsage};
    use izar_common::id::{DeploymentId, TurnId};
    use izar_inference::output::EventIdPlacement;

    use super::*;

    fn check(body: &str, field: Option<&str>, words: &str) {
        let error = OpenAiChatDialect
            .parse_request(body.as_bytes())
            .expect_err(body);
        assert_eq!(
            (error.http_spec().status, error.field()),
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
        let mut request = OpenAiChatDialect.parse_request(body.as_bytes()).unwrap();
        let Prompt::Chat(chat) = request.prompts.remove(0) else {
            panic!("a chat")
        };
        assert_eq!(chat.tools[0].name, "f");
        assert_eq!(request.options.tool_choice, ToolChoice::Required);
        assert!(!request.options.parallel_tool_calls);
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
        let mut request = OpenAiChatDialect.parse_request(body.as_bytes()).unwrap();
        let Prompt::Chat(messages) = request.prompts.remove(0) else {
            panic!("a chat")
        };
        assert_eq!(messages.messages[2].part_offsets, [1]);
        let read: Vec<_> = messages
            .messages
            .iter()
            .map(|m| (m.role, m.content.as_str()))
            .collect();
        assert_eq!(
            read,
            [
                (MessageRole::System, "x: be brief"),
                (MessageRole::Assistant, ""),
                (MessageRole::User, "ab")
            ]
        );
    }

    fn choice_of(text: &str) -> output::AnswerChoice {
        output::AnswerChoice {
            text: text.into(),
            ending: FinishReason::Stop.into(),
            ..output::AnswerChoice::default()
        }
    }

    #[test]
    fn an_answer_has_openais_format() {
        let metadata = AnswerMetadata {
            turn: TurnId(1),
            created: 5,
            model: DeploymentId::new("m").unwrap(),
            prompt_tokens: 3,
            include_usage: false,
            event_ids: EventIdPlacement::Field,
            ..AnswerMetadata::example()
        };
        let usage = TokenUsage {
            prompt_tokens: 3,
            cached_tokens: 0,
            completion_tokens: 4,
            ..TokenUsage::default()
        };
        let json: Value = serde_json::from_slice(&OpenAiChatDialect.write_answer(
            &metadata,
            &CompleteAnswer {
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
