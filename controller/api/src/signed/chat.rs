//! `POST /api/v1/chat/complete`: one turn of a conversation that the server stores.
//!
//! The events of a stream have the same form as a whole answer. The last one has the finish reason
//! and the usage, and means that the turn is stored.

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use bytes::BytesMut;
use izar_common::chat::{ChatMessage, FinishReason, MessageRole, TokenUsage};
use izar_common::id::TurnId;
use izar_common::image::AttachmentSource;
use izar_gateway::body;
use izar_gateway::dialect::{ApiDialect, RequestCredential};
use izar_gateway::signature::RequestSignature;
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::StreamEventContent;
use izar_inference::input::{
    ConversationTarget, GenerationOptions, InferenceRequest, Prompt, PromptOverflowPolicy,
    check_range, check_stop_strings,
};
use izar_inference::items::FILE_ID_PREFIX;
use izar_inference::output::{AnswerMetadata, ChoiceEnding, CompleteAnswer, StreamEventWriter};
use izar_text::answer_parser::AnswerPartKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{error_json, error_response, success_json};
use crate::content::TextOrParts;
use crate::images;
use crate::user_field::EndUserFieldValue;

/// The dialect of `POST /api/v1/chat/complete`.
pub struct SignedChatDialect;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Fields {
    #[serde(alias = "model")]
    model_id: String,
    prompt: Option<String>,
    images: Option<Vec<String>>,
    messages: Option<Vec<MessageIn>>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    max_tokens: Option<u64>,
    #[schemars(with = "Option<Vec<String>>")]
    stop: Option<TextOrParts<String>>,
    seed: Option<u64>,
    stream: Option<bool>,
    context_id: Option<String>,
    store: Option<bool>,
    truncation: Option<String>,
    user: Option<EndUserFieldValue>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct MessageIn {
    role: String,
    content: String,
    images: Option<Vec<String>>,
}

/// The `data` field of a response or an event.
#[derive(Serialize)]
struct SignedApiChatAnswer<'a> {
    text: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    reasoning: &'a str,
    context_id: Option<String>,
    model_id: &'a str,
    finish_reason: Option<&'static str>,
    usage: Option<SignedApiChatUsage>,
    request_id: TurnId,
}

#[derive(Serialize)]
struct SignedApiChatUsage {
    prompt_tokens: u32,
    completion_tokens: u32,
    total_tokens: u32,
}

struct SignedChatEventWriter {
    metadata: AnswerMetadata,
    finish_reason: &'static str,
}

impl ApiDialect for SignedChatDialect {
    fn name(&self) -> &'static str {
        super::SIGNED_API_METRIC_LABEL
    }

    fn path(&self) -> &'static str {
        "/api/v1/chat/complete"
    }

    fn read_credential<'a>(&self, headers: &'a HeaderMap) -> Result<RequestCredential<'a>, Error> {
        RequestSignature::from_headers(headers).map(RequestCredential::Signed)
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        let fields: Fields = body::parse_json(body)?;
        let mut attachments = AttachmentKindsAndErrors::default();
        let images = fields.images.unwrap_or_default();
        let (prompt_field, messages) =
            parse_messages(fields.prompt, images, fields.messages, &mut attachments)?;
        let stop_strings = match fields.stop {
            None => Vec::new(),
            Some(TextOrParts::Text(stop)) => vec![stop],
            Some(TextOrParts::Parts(stop_strings)) => stop_strings,
        };
        check_stop_strings("stop", &stop_strings)?;
        if fields.max_tokens == Some(0) {
            return Err(Error::invalid(
                "max_tokens",
                "`max_tokens` must be at least 1",
            ));
        }
        let options = GenerationOptions {
            temperature: check_range("temperature", fields.temperature, 0.0..=2.0)?,
            // 0 would keep no token. The smallest positive number keeps the most probable one.
            top_p: check_range("top_p", fields.top_p, 0.0..=1.0)?.map(|p| p.max(f32::MIN_POSITIVE)),
            max_tokens: fields.max_tokens,
            seed: fields.seed,
            user: fields.user.and_then(EndUserFieldValue::name_hash),
            stop_strings,
            overflow: PromptOverflowPolicy::parse(fields.truncation.as_deref(), None)?,
            attachments,
            stream: fields.stream.unwrap_or(false),
            store: parse_storage(fields.context_id, fields.store)?,
            ..GenerationOptions::default()
        };
        Ok(InferenceRequest {
            model: fields.model_id,
            prompts: vec![Prompt::Chat(messages.into())],
            prompt_field,
            options,
        })
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        let choice = &answer.choices[0];
        success_json(SignedApiChatAnswer {
            text: &choice.text,
            reasoning: &choice.reasoning,
            ..SignedApiChatAnswer::last(metadata, finish_reason(&choice.ending), answer.usage)
        })
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(SignedChatEventWriter {
            metadata: metadata.clone(),
            finish_reason: "stop",
        })
    }

    fn error_response(&self, error: &Error, _retry: bool) -> Response<Body> {
        error_response(error)
    }
}

/// Returns the request field that held the client's messages, and the messages.
fn parse_messages(
    prompt: Option<String>,
    images: Vec<String>,
    messages: Option<Vec<MessageIn>>,
    attachments: &mut AttachmentKindsAndErrors,
) -> Result<(&'static str, Vec<ChatMessage>), Error> {
    // Images come before their text, where most models saw them in training.
    let mut build_message = |role: MessageRole, text: String, images: Vec<String>, path: &str| {
        let mut message = ChatMessage::new(role, "");
        for (at, image) in images.into_iter().enumerate() {
            let field = format!("{path}[{at}]");
            let source = if image.starts_with(FILE_ID_PREFIX) {
                Ok(AttachmentSource::File(image))
            } else {
                images::decode_inline(&field, &image)
            };
            attachments.add(&mut message, field, AttachmentKind::Image, source);
        }
        message.content = text;
        message
    };
    let parse_message = |(at, message): (usize, MessageIn)| {
        let role = match message.role.as_str() {
            "system" => MessageRole::System,
            "user" => MessageRole::User,
            "assistant" => MessageRole::Assistant,
            _ => {
                let field = format!("messages[{at}].role");
                let message = format!("`{field}` must be system, user or assistant");
                return Err(Error::invalid(field, message));
            }
        };
        let images = message.images.unwrap_or_default();
        let path = format!("messages[{at}].images");
        Ok(build_message(role, message.content, images, &path))
    };
    match (prompt, messages) {
        (Some(text), None) if !text.is_empty() || !images.is_empty() => Ok((
            "prompt",
            vec![build_message(MessageRole::User, text, images, "images")],
        )),
        (None, Some(_)) if !images.is_empty() => Err(Error::invalid(
            "images",
            "`images` belongs to `prompt`; each of `messages` has its own `images`",
        )),
        (None, Some(list)) if !list.is_empty() => {
            let list: Result<_, _> = list.into_iter().enumerate().map(parse_message).collect();
            Ok(("messages", list?))
        }
        _ => Err(Error::invalid(
            "prompt",
            "send either `prompt` or `messages`; it must not be empty",
        )),
    }
}

fn parse_storage(
    context_id: Option<String>,
    store: Option<bool>,
) -> Result<Option<ConversationTarget>, Error> {
    match (context_id, store) {
        (None, Some(false)) => Ok(None),
        (None, _) => Ok(Some(ConversationTarget::New)),
        (Some(_), Some(false)) => Err(Error::invalid(
            "store",
            "`store` cannot be false if `context_id` is set",
        )),
        (Some(id), _) => {
            let id = id.parse().map_err(|_| Error::UnknownContext)?;
            Ok(Some(ConversationTarget::Continue(id)))
        }
    }
}

impl<'a> SignedApiChatAnswer<'a> {
    fn empty(metadata: &'a AnswerMetadata) -> Self {
        Self {
            text: "",
            reasoning: "",
            context_id: metadata.context.map(|id| id.to_string()),
            model_id: metadata.model.as_str(),
            finish_reason: None,
            usage: None,
            request_id: metadata.turn,
        }
    }

    fn last(metadata: &'a AnswerMetadata, finish_reason: &'static str, usage: TokenUsage) -> Self {
        Self {
            finish_reason: Some(finish_reason),
            usage: Some(SignedApiChatUsage {
                prompt_tokens: usage.prompt_tokens,
                completion_tokens: usage.completion_tokens,
                total_tokens: usage.prompt_tokens + usage.completion_tokens,
            }),
            ..Self::empty(metadata)
        }
    }
}

fn finish_reason(ending: &ChoiceEnding) -> &'static str {
    match ending.finish {
        _ if ending.filtered => "content_filter",
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
    }
}

impl StreamEventWriter for SignedChatEventWriter {
    fn begin_choice(&mut self, _choice: u32, _out: &mut BytesMut) {}

    fn write_piece(
        &mut self,
        _choice: u32,
        id: Option<&StreamCursor>,
        piece: StreamEventContent<'_>,
        out: &mut BytesMut,
    ) {
        let mut data = SignedApiChatAnswer::empty(&self.metadata);
        match piece.kind {
            AnswerPartKind::Reasoning => data.reasoning = piece.text,
            _ => data.text = piece.text,
        }
        if let Some(id) = id {
            out.extend_from_slice(b"id: ");
            id.write_event_id(out);
            out.extend_from_slice(b"\n");
        }
        write_event(&success_json(data), out);
    }

    fn end_choice(
        &mut self,
        _choice: u32,
        _id: Option<&StreamCursor>,
        ending: &ChoiceEnding,
        _out: &mut BytesMut,
    ) {
        self.finish_reason = finish_reason(ending);
    }

    fn finish(&mut self, usage: TokenUsage, out: &mut BytesMut) {
        write_event(
            &success_json(SignedApiChatAnswer::last(
                &self.metadata,
                self.finish_reason,
                usage,
            )),
            out,
        );
    }

    fn fail(&mut self, error: &Error, out: &mut BytesMut) {
        write_event(&error_json(error), out);
    }

    fn keep_alive(&mut self, _choice: u32, out: &mut BytesMut) {
        write_event(
            &success_json(SignedApiChatAnswer::empty(&self.metadata)),
            out,
        );
    }
}

fn write_event(json: &[u8], out: &mut BytesMut) {
    out.extend_from_slice(b"data: ");
    out.extend_from_slice(json);
    out.extend_from_slice(b"\n\n");
}
