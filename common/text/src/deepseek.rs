//! Prompts of DeepSeek-V3.2 and later, which the vendor defines in code and not by a template.
//!
//! V4 and V4.1 use the vendor's encoder; `v32` is ours. The vendor's request conversion is not used,
//! because it ignores or refuses fields that clients send. A prompt knows where its own markers are, so
//! client text can never become one.

pub(crate) mod ocr;
mod v32;

use std::ops::{Range, RangeFrom};
use std::sync::LazyLock;

use deepseek_recipe_core::conversation::{self as vendor, ReasoningEffort, ResponseFormat};
use deepseek_recipe_core::messages::{InputMessage, ToolCall};
use deepseek_recipe_core::multimodal::{ImageDetail, ImageSource};
use deepseek_recipe_core::prompt::Prompt;
use deepseek_recipe_core::tools::{ToolChoice, ToolDefinition};
use deepseek_recipe_encoding::PromptEncoding;
use deepseek_recipe_encoding::v4::dsv4::DeepseekV4Encoding;
use deepseek_recipe_encoding::v4::dsv41::DeepseekV41Encoding;
use izar_common::chat::{Conversation, Grammar, Message, Role, Token, Tool};
use izar_vision::DeepSeekV41;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokenizers::{AddedVocabulary, Tokenizer};

use crate::{Error, beginning, refuse_long, special};

const THINKING: &str = "thinking";
const EFFORT: &str = "reasoning_effort";

static V4: LazyLock<DeepseekV4Encoding> = LazyLock::new(DeepseekV4Encoding::new);
static V41: LazyLock<DeepseekV41Encoding> = LazyLock::new(DeepseekV41Encoding::new);
static NO_MARKERS: LazyLock<AddedVocabulary> = LazyLock::new(AddedVocabulary::new);

/// A prompt format that replaces the chat template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeepSeek {
    V32,
    V4,
    V41,
}

impl DeepSeek {
    /// What the vendor puts between the parts of a message.
    pub(super) const SEPARATOR: &str = "\n\n";

    /// Finds it by a `model_type` or a GGUF architecture.
    pub(super) fn of(architecture: &str) -> Option<Self> {
        match architecture {
            "deepseek_v32" | "deepseek32" => Some(Self::V32),
            "deepseek_v4" | "deepseek4" => Some(Self::V4),
            "deepseek_v41" | "deepseek41" => Some(Self::V41),
            _ => None,
        }
    }

    /// See [`crate::Text::places_late_system`].
    pub(super) fn places_late_system(self) -> bool {
        self == Self::V41
    }

    pub(super) fn knows_variable(self, name: &str) -> bool {
        name == THINKING || (name == EFFORT && self != Self::V32)
    }

    /// See [`crate::Text::encode_chat_within`].
    pub(super) fn encode(
        self,
        tokenizer: &Tokenizer,
        chat: &Conversation,
        most: usize,
    ) -> Result<Vec<Token>, Error> {
        let (text, markers) = self.render(chat)?;
        refuse_long(tokenizer, beginning(&text, most), most)?;
        let plain = |text| {
            special::tokenize(
                tokenizer,
                NO_MARKERS.extract_and_normalize(tokenizer.get_normalizer(), text),
            )
            .map_err(|error| Error::Encode(error.to_string()))
        };
        let (mut tokens, mut done) = (Vec::new(), 0);
        for marker in markers {
            // The tokenizers of test models lack the markers, and encode them as plain text.
            if let Some(token) = tokenizer.token_to_id(&text[marker.clone()]) {
                tokens.extend(plain(&text[done..marker.start])?);
                tokens.push(token);
                done = marker.end;
            }
        }
        tokens.extend(plain(&text[done..])?);
        Ok(tokens)
    }

    /// The prompt, and where its markers are.
    fn render(self, chat: &Conversation) -> Result<(String, Vec<Range<usize>>), Error> {
        let conversation = convert(chat)?;
        let rendered = match self {
            Self::V32 => return Ok(v32::render(conversation, &chat.tools).into_parts()),
            Self::V4 => V4.render_conversation(&conversation),
            Self::V41 => V41.render_conversation(&conversation),
        };
        let mut images = rendered.image_sources.iter().zip(0..);
        if !images.all(|(image, number)| *image == numbered(number)) {
            return Err(Error::Image(
                "results with images must be in the order of their calls",
            ));
        }
        Ok((rendered.prompt, rendered.special_ranges))
    }
}

fn convert(chat: &Conversation) -> Result<vendor::Conversation, Error> {
    let thinks = chat
        .variables
        .get(THINKING)
        .map_or(Some(true), Value::as_bool);
    let thinks =
        thinks.ok_or_else(|| Error::Refused(format!("`{THINKING}` must be true or false")))?;
    let effort = match chat
        .variables
        .get(EFFORT)
        .map_or(Some("high"), Value::as_str)
    {
        Some("minimal" | "low") => ReasoningEffort::Low,
        Some("medium" | "high" | "xhigh") => ReasoningEffort::High,
        Some("max") => ReasoningEffort::Max,
        _ => {
            return Err(Error::Refused(format!(
                "`{EFFORT}` must be low, high or max"
            )));
        }
    };
    let mut images = 0..;
    let mut messages: Vec<_> = chat
        .messages
        .iter()
        .filter_map(|one| message(one, thinks, &mut images))
        .collect();
    match messages.last_mut() {
        _ if !chat.continues => {}
        Some(InputMessage::Assistant {
            tool_calls: None,
            prefix,
            ..
        }) => *prefix = true,
        _ => {
            return Err(Error::Continue(
                "it is not the assistant's, or it calls tools",
            ));
        }
    }
    Ok(vendor::Conversation {
        messages,
        thinking_mode: thinks,
        tools: chat.tools.iter().map(tool).collect(),
        // A grammar enforces a required call, which also works after thinking.
        tool_choice: ToolChoice::Auto,
        reasoning_effort: Some(effort),
        response_format: match &chat.format {
            Some(Grammar::JsonObject) => ResponseFormat::JsonObject,
            Some(Grammar::JsonSchema(schema)) => serde_json::from_str(schema)
                .map(ResponseFormat::JsonSchema)
                .unwrap_or_default(),
            _ => ResponseFormat::Text,
        },
    })
}

/// Stands for an image, because the encoder reorders the results of tools.
fn numbered(number: usize) -> ImageSource {
    ImageSource::Url {
        url: number.to_string(),
        detail: ImageDetail::High,
        path: String::new(),
    }
}

/// Texts and images are parts alike.
fn content(message: &Message) -> Prompt {
    let (mut parts, mut done) = (Vec::new(), 0);
    let places = message.attachments.iter().map(|image| Some(image.at));
    for place in places.chain([None]) {
        let end = place.unwrap_or(message.content.len());
        let text = message.content.get(done..end);
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            parts.push(Prompt::plain(text));
            done = end;
        }
        parts.extend(place.map(|_| Prompt::special(DeepSeekV41::MARKER)));
    }
    Prompt::join(&parts, DeepSeek::SEPARATOR)
}

/// `images` gives the numbers of its images.
fn message(message: &Message, thinks: bool, images: &mut RangeFrom<usize>) -> Option<InputMessage> {
    let content = content(message);
    let image_sources = images
        .take(message.attachments.len())
        .map(numbered)
        .collect();
    let calls = message.calls.iter().map(|call| ToolCall {
        id: call.id.clone(),
        name: call.name.clone(),
        // The encoder would turn an empty text into a parameter named `arguments`.
        arguments: if call.arguments.trim().is_empty() {
            "{}".to_owned()
        } else {
            call.arguments.clone()
        },
    });
    Some(match message.role {
        Role::System | Role::Developer if content.is_empty() => return None,
        Role::System | Role::Developer => InputMessage::System {
            content,
            image_sources,
            tools: None,
        },
        Role::User => InputMessage::User {
            content,
            image_sources,
        },
        Role::Tool => InputMessage::Tool {
            content,
            image_sources,
            tool_call_id: message.call_id.clone(),
        },
        Role::Assistant => InputMessage::Assistant {
            content: content.into_parts().0,
            reasoning_content: thinks.then(|| message.reasoning.clone().unwrap_or_default()),
            tool_calls: (!message.calls.is_empty()).then(|| calls.collect()),
            prefix: false,
        },
    })
}

fn tool(tool: &Tool) -> ToolDefinition {
    let function = &tool.definition["function"];
    ToolDefinition {
        name: tool.name.clone(),
        description: function["description"].as_str().map(str::to_owned),
        parameters: match &function["parameters"] {
            Value::Null => json!({}),
            schema => schema.clone(),
        },
        strict: None,
        defer_loading: false,
    }
}
