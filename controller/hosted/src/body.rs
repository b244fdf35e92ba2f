//! Writes the body of a request. Nothing leaves the site that is not listed here. Pure.

mod adapt;

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole, ToolChoice};
use izar_common::image::AttachmentSource;
use serde_json::{Map, Value, json};

use crate::HostedModel;
use crate::estimate::TokenEstimate;
use crate::flavor::ReasoningHistoryPolicy;
use crate::losses::LossDetector;

/// The fields that a refusal may be about, the more telling ones first.
pub(crate) const REFUSABLE_REQUEST_FIELDS: &[&str] = &[
    "response_format",
    "reasoning_content",
    "reasoning_effort",
    "tool_choice",
    "tool_calls",
    "image_url",
    "max_completion_tokens",
    "max_tokens",
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "repetition_penalty",
    "parallel_tool_calls",
    "stream_options",
    "cache_salt",
    "enable_thinking",
    "frequency_penalty",
    "presence_penalty",
    "thinking",
    "tools",
    "seed",
    "stop",
    "messages",
];

/// A chat request to a hosted model. `None` leaves a choice to the provider.
pub struct HostedChatRequest<'a> {
    /// Its attachments are image files.
    pub conversation: &'a Conversation,
    pub tool_choice: &'a ToolChoice,
    pub parallel_calls: bool,
    pub format: Option<RequestedJsonFormat>,
    pub stops: &'a [String],
    pub temperature: Option<f32>,
    pub top_p: Option<f32>,
    pub top_k: Option<u32>,
    pub min_p: Option<f32>,
    pub repetition_penalty: Option<f32>,
    pub frequency_penalty: Option<f32>,
    pub presence_penalty: Option<f32>,
    pub seed: Option<u64>,
    /// The project's secret for this provider. It is sent only where it can divide a prefix cache.
    pub cache_salt: &'a str,
    pub thinking: ThinkingOptions,
}

/// The form that an answer must have.
pub enum RequestedJsonFormat {
    JsonObject,
    JsonSchema { schema: Value, is_strict: bool },
}

#[derive(Debug, Default)]
pub struct ThinkingOptions {
    pub is_on: Option<bool>,
    pub effort: Option<&'static str>,
}

/// A request body that lacks only the answer's token limit, which may depend on the body's size.
pub struct ProviderRequestBody {
    json: Vec<u8>,
    max_tokens_field: &'static str,
    /// The most tokens that the prompt can have: one for each byte of text, and a fixed number for each image.
    pub reserved_tokens: u32,
    pub prompt_estimate: TokenEstimate,
    pub loss_detector: LossDetector,
    pub adaptations: FieldAdaptations,
}

/// The fields that were adapted, each with how.
pub type FieldAdaptations = Vec<(&'static str, &'static str)>;

impl ProviderRequestBody {
    /// The error is a field that the provider cannot honour while it thinks.
    pub fn new(model: &HostedModel, chat: &HostedChatRequest<'_>) -> Result<Self, &'static str> {
        let rules = &model.rules;
        let conversation = chat.conversation;
        let mut call_ids = ToolCallIdMap::default();
        let mut adaptations = FieldAdaptations::new();
        let has_tools = !conversation.tools.is_empty()
            || conversation
                .messages
                .iter()
                .any(|message| !message.calls.is_empty());
        let reasoning_policy = match rules.reasoning_history {
            ReasoningHistoryPolicy::Required if !has_tools => ReasoningHistoryPolicy::IfKnown,
            reasoning_policy => reasoning_policy,
        };
        let mut messages: Vec<_> = conversation
            .messages
            .iter()
            .map(|message| message_json(message, reasoning_policy, &mut call_ids))
            .collect();
        adapt::join_tool_calls(&mut messages, &mut adaptations);
        let mut body = json!({
            "model": model.provider_model_id,
            "stream": model.settings.stream,
            // Servers refuse it without a stream.
            "stream_options": model.settings.stream.then(|| json!({"include_usage": true})),
            "cache_salt": rules.shares_prefix_cache.then_some(chat.cache_salt),
            "temperature": chat.temperature.and_then(widen_as_decimal),
            "top_p": chat.top_p.and_then(widen_as_decimal),
            "frequency_penalty": chat.frequency_penalty.and_then(widen_as_decimal),
            "presence_penalty": chat.presence_penalty.and_then(widen_as_decimal),
            "top_k": chat.top_k,
            "min_p": chat.min_p.and_then(widen_as_decimal),
            "repetition_penalty": chat.repetition_penalty.and_then(widen_as_decimal),
            // llama.cpp's name for it.
            "repeat_penalty": chat.repetition_penalty.and_then(widen_as_decimal),
            // Some providers take signed numbers, and others unsigned ones.
            "seed": chat.seed.map(|seed| seed & (u64::MAX >> 1)),
            "stop": Some(chat.stops).filter(|stops| !stops.is_empty()),
        });
        body["messages"] = messages.into();
        if !conversation.tools.is_empty() {
            let mut tools: Vec<_> = conversation.tools.iter().map(tool_json).collect();
            adapt::relax_strict_tools(&mut tools, rules, &mut adaptations);
            body["tools"] = tools.into();
            body["parallel_tool_calls"] = (!chat.parallel_calls).then_some(false).into();
            body["tool_choice"] = match chat.tool_choice {
                ToolChoice::Auto => Value::Null,
                ToolChoice::Required => "required".into(),
                ToolChoice::Named(name) => json!({"type": "function", "function": {"name": name}}),
            };
        }

        let mut prompt_estimate = TokenEstimate::of_chat(conversation, model.settings.image_tokens);
        if let Some(format) = &chat.format
            && let Some(instruction) =
                adapt::set_response_format(&mut body, format, rules, &mut adaptations)
        {
            adapt::add_system_instruction(&mut body, &instruction);
            prompt_estimate.add_text(&instruction);
        }
        adapt::set_thinking(&mut body, &chat.thinking, rules, &mut adaptations)?;
        if let Some(fields) = body.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        let json = body.to_string().into_bytes();
        Ok(Self {
            reserved_tokens: max_prompt_tokens(
                json.len(),
                conversation,
                model.settings.image_tokens,
            ),
            json,
            max_tokens_field: rules.max_tokens_field,
            prompt_estimate,
            loss_detector: LossDetector::new(conversation, model.settings.context),
            adaptations,
        })
    }

    pub fn with_max_tokens(mut self, max_tokens: u32) -> Vec<u8> {
        let name = self.max_tokens_field;
        // The closing brace.
        self.json.pop();
        self.json
            .extend(format!(r#","{name}":{max_tokens}}}"#).bytes());
        self.json
    }
}

/// Numbers the tool calls of a conversation, because clients can write anything into their ids.
#[derive(Default)]
struct ToolCallIdMap<'a>(HashMap<&'a str, usize>);

impl<'a> ToolCallIdMap<'a> {
    fn numbered_id(&mut self, id: &'a str) -> String {
        let next = self.0.len();
        format!("call{:05}", self.0.entry(id).or_insert(next))
    }
}

fn max_prompt_tokens(body_bytes: usize, conversation: &Conversation, image_tokens: u32) -> u32 {
    let mut tokens = body_bytes;
    for image in conversation
        .messages
        .iter()
        .flat_map(|message| &message.attachments)
    {
        if let AttachmentSource::Data(file) = &image.source {
            let base64_bytes = file.len().div_ceil(3) * 4;
            tokens = tokens.saturating_sub(base64_bytes) + image_tokens as usize;
        }
    }
    // The answer's limit is added to it.
    tokens.min(u32::MAX as usize / 2) as u32
}

fn message_json<'a>(
    message: &'a ChatMessage,
    reasoning: ReasoningHistoryPolicy,
    call_ids: &mut ToolCallIdMap<'a>,
) -> Value {
    let role = match message.role {
        MessageRole::System | MessageRole::Developer => "system",
        MessageRole::User => "user",
        MessageRole::Assistant => "assistant",
        MessageRole::Tool => "tool",
    };
    let mut object = json!({"role": role, "content": content_json(message)});
    if let Some(id) = &message.call_id {
        object["tool_call_id"] = call_ids.numbered_id(id).into();
    }
    if !message.calls.is_empty() {
        let calls = message.calls.iter().map(|call| {
            // Servers parse earlier arguments, and would refuse the request that tells the model of its mistake.
            let arguments = if crate::events::is_json_object(&call.arguments) {
                call.arguments.clone()
            } else {
                izar_text::answer_parser::arguments_object(&call.arguments).to_string()
            };
            let function = json!({"name": call.name, "arguments": arguments});
            json!({"id": call_ids.numbered_id(&call.id), "type": "function", "function": function})
        });
        object["tool_calls"] = calls.collect();
    }
    match (reasoning, &message.reasoning) {
        (ReasoningHistoryPolicy::IfKnown | ReasoningHistoryPolicy::Required, Some(reasoning)) => {
            object["reasoning_content"] = reasoning.as_str().into()
        }
        (ReasoningHistoryPolicy::Required, None) if message.role == MessageRole::Assistant => {
            object["reasoning_content"] = "".into()
        }
        _ => {}
    }
    object
}

fn content_json(message: &ChatMessage) -> Value {
    if message.attachments.is_empty() {
        return message.content.as_str().into();
    }
    let text = |text: &str| (!text.is_empty()).then(|| json!({"type": "text", "text": text}));
    let mut parts = Vec::new();
    let mut text_offset = 0;
    for image in &message.attachments {
        let AttachmentSource::Data(file) = &image.source else {
            unreachable!("uploads were loaded");
        };
        let media_type = izar_documents::image::check_start(file).expect("it was checked");
        let url = format!("data:{media_type};base64,{}", BASE64_STANDARD.encode(file));
        parts.extend(text(&message.content[text_offset..image.offset]));
        parts.push(json!({"type": "image_url", "image_url": {"url": url}}));
        text_offset = image.offset;
    }
    parts.extend(text(&message.content[text_offset..]));
    parts.into()
}

fn tool_json(tool: &ChatTool) -> Value {
    let allowed_fields = ["name", "description", "parameters", "strict"].into_iter();
    let fields =
        allowed_fields.map(|name| (name.to_owned(), tool.definition["function"][name].clone()));
    let function: Map<_, _> = fields.filter(|(_, value)| !value.is_null()).collect();
    json!({"type": "function", "function": function})
}

/// The number as the client wrote it. Widening 0.7 would give 0.699999988079071.
fn widen_as_decimal(number: f32) -> Option<f64> {
    number.to_string().parse().ok()
}
