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
use izar_common::chat::{ChatMessage, ChatTool, Conversation, MessageRole, OutputGrammar, TokenId};
use izar_formats::gguf::GgufFile;
use izar_vision::DeepSeekV41Processor;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokenizers::{AddedVocabulary, Tokenizer};

use crate::{Error, check_prefix_length, probe_prefix, special};

const THINKING_TEMPLATE_VARIABLE: &str = "thinking";
const REASONING_EFFORT_TEMPLATE_VARIABLE: &str = "reasoning_effort";

static DEEPSEEK_V4_PROMPT_ENCODER: LazyLock<DeepseekV4Encoding> =
    LazyLock::new(DeepseekV4Encoding::new);
static DEEPSEEK_V41_PROMPT_ENCODER: LazyLock<DeepseekV41Encoding> =
    LazyLock::new(DeepseekV41Encoding::new);
static EMPTY_ADDED_VOCABULARY: LazyLock<AddedVocabulary> = LazyLock::new(AddedVocabulary::new);

/// A prompt format that replaces the chat template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeepSeekPromptFormat {
    V32,
    V4,
    V41,
    /// The first V4 checkpoints, which have one level of reasoning effort less.
    #[serde(rename = "v4-preview")]
    V4Preview,
}

impl DeepSeekPromptFormat {
    /// What the vendor puts between the parts of a message.
    pub(super) const PART_SEPARATOR: &str = "\n\n";

    /// Finds the prompt format of a `config.json`. Only the later V4 checkpoints have DSpark.
    pub(super) fn from_config(config: &Value) -> Option<Self> {
        let has_dspark = |config: &Value| config["dspark_block_size"].as_u64() > Some(0);
        match config["model_type"].as_str()? {
            "deepseek_v32" => Some(Self::V32),
            "deepseek_v4" if has_dspark(config) || has_dspark(&config["text_config"]) => {
                Some(Self::V4)
            }
            "deepseek_v4" => Some(Self::V4Preview),
            "deepseek_v41" => Some(Self::V41),
            _ => None,
        }
    }

    /// Finds the prompt format of a GGUF file. Most converters put DSpark into a file of its own, so a later V4 is
    /// also known by its template, which has the text of the level that it added.
    pub(super) fn from_gguf(file: &GgufFile) -> Option<Self> {
        let has_dspark = ["deepseek4.dspark_block_size", "deepseek4.dspark.block_size"]
            .iter()
            .any(|key| file.value(key).is_some());
        let template = file.str("tokenizer.chat_template").unwrap_or_default();
        match file.str("general.architecture").ok()? {
            "deepseek32" => Some(Self::V32),
            "deepseek4" if has_dspark || template.contains("Beyond maximum") => Some(Self::V4),
            "deepseek4" => Some(Self::V4Preview),
            "deepseek41" => Some(Self::V41),
            _ => None,
        }
    }

    /// See [`crate::ModelTokenizer::supports_late_system_message`].
    pub(super) fn supports_late_system_message(self) -> bool {
        self == Self::V41
    }

    pub(super) fn reads_variable(self, name: &str) -> bool {
        name == THINKING_TEMPLATE_VARIABLE
            || (name == REASONING_EFFORT_TEMPLATE_VARIABLE && self != Self::V32)
    }

    /// See [`crate::ModelTokenizer::encode_chat_with_limit`].
    pub(super) fn encode(
        self,
        tokenizer: &Tokenizer,
        chat: &Conversation,
        max_tokens: usize,
    ) -> Result<Vec<TokenId>, Error> {
        let (text, markers) = self.render(chat)?;
        check_prefix_length(tokenizer, probe_prefix(&text, max_tokens), max_tokens)?;
        let encode_plain = |text| {
            special::tokenize(
                tokenizer,
                EMPTY_ADDED_VOCABULARY.extract_and_normalize(tokenizer.get_normalizer(), text),
            )
            .map_err(|error| Error::Encode(error.to_string()))
        };
        let mut tokens = Vec::new();
        let mut consumed = 0;
        for marker in markers {
            // The tokenizers of test models lack the markers, and encode them as plain text.
            if let Some(token) = tokenizer.token_to_id(&text[marker.clone()]) {
                tokens.extend(encode_plain(&text[consumed..marker.start])?);
                tokens.push(token);
                consumed = marker.end;
            }
        }
        tokens.extend(encode_plain(&text[consumed..])?);
        Ok(tokens)
    }

    /// The prompt, and where its markers are.
    fn render(self, chat: &Conversation) -> Result<(String, Vec<Range<usize>>), Error> {
        let mut conversation = to_vendor_conversation(chat)?;
        if self == Self::V4Preview {
            // The vendor's library writes the later prompts, whose `high` is the preview's `max`. `low` adds no text.
            conversation.reasoning_effort = Some(match conversation.reasoning_effort {
                Some(ReasoningEffort::Max) => ReasoningEffort::High,
                _ => ReasoningEffort::Low,
            });
        }
        let rendered = match self {
            Self::V32 => return Ok(v32::render(conversation, &chat.tools).into_parts()),
            Self::V4 | Self::V4Preview => {
                DEEPSEEK_V4_PROMPT_ENCODER.render_conversation(&conversation)
            }
            Self::V41 => DEEPSEEK_V41_PROMPT_ENCODER.render_conversation(&conversation),
        };
        let mut images = rendered.image_sources.iter().zip(0..);
        if !images.all(|(image, number)| *image == numbered_image(number)) {
            return Err(Error::Image(
                "results with images must be in the order of their calls",
            ));
        }
        Ok((rendered.prompt, rendered.special_ranges))
    }
}

fn to_vendor_conversation(chat: &Conversation) -> Result<vendor::Conversation, Error> {
    let thinks = chat
        .template_variables
        .get(THINKING_TEMPLATE_VARIABLE)
        .map_or(Some(true), Value::as_bool);
    let thinks = thinks.ok_or_else(|| {
        Error::Refused(format!(
            "`{THINKING_TEMPLATE_VARIABLE}` must be true or false"
        ))
    })?;
    let effort = match chat
        .template_variables
        .get(REASONING_EFFORT_TEMPLATE_VARIABLE)
        .map_or(Some("high"), Value::as_str)
    {
        Some("minimal" | "low") => ReasoningEffort::Low,
        Some("medium" | "high" | "xhigh") => ReasoningEffort::High,
        Some("max") => ReasoningEffort::Max,
        _ => {
            return Err(Error::Refused(format!(
                "`{REASONING_EFFORT_TEMPLATE_VARIABLE}` must be low, high or max"
            )));
        }
    };
    let mut image_numbers = 0..;
    let mut messages: Vec<_> = chat
        .messages
        .iter()
        .filter_map(|message| to_vendor_message(message, thinks, &mut image_numbers))
        .collect();
    match messages.last_mut() {
        _ if !chat.continues_last_message => {}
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
        tools: chat.tools.iter().map(to_vendor_tool).collect(),
        // A grammar enforces a required call, which also works after thinking.
        tool_choice: ToolChoice::Auto,
        reasoning_effort: Some(effort),
        response_format: match &chat.output_grammar {
            Some(OutputGrammar::JsonObject) => ResponseFormat::JsonObject,
            Some(OutputGrammar::JsonSchema(schema)) => serde_json::from_str(schema)
                .map(ResponseFormat::JsonSchema)
                .unwrap_or_default(),
            _ => ResponseFormat::Text,
        },
    })
}

/// A numbered placeholder for an image. The number is needed because the encoder reorders the results of tools.
fn numbered_image(number: usize) -> ImageSource {
    ImageSource::Url {
        url: number.to_string(),
        detail: ImageDetail::High,
        path: String::new(),
    }
}

/// Joins a message's texts and images; both count as parts.
fn join_parts(message: &ChatMessage) -> Prompt {
    let mut parts = Vec::new();
    let mut consumed = 0;
    let offsets = message.attachments.iter().map(|image| Some(image.offset));
    for offset in offsets.chain([None]) {
        let end = offset.unwrap_or(message.content.len());
        let text = message.content.get(consumed..end);
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            parts.push(Prompt::plain(text));
            consumed = end;
        }
        parts.extend(offset.map(|_| Prompt::special(DeepSeekV41Processor::IMAGE_MARKER)));
    }
    Prompt::join(&parts, DeepSeekPromptFormat::PART_SEPARATOR)
}

/// Converts a message. `image_numbers` supplies the numbers of its images.
fn to_vendor_message(
    message: &ChatMessage,
    thinks: bool,
    image_numbers: &mut RangeFrom<usize>,
) -> Option<InputMessage> {
    let content = join_parts(message);
    let image_sources = image_numbers
        .take(message.attachments.len())
        .map(numbered_image)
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
        MessageRole::System | MessageRole::Developer if content.is_empty() => return None,
        MessageRole::System | MessageRole::Developer => InputMessage::System {
            content,
            image_sources,
            tools: None,
        },
        MessageRole::User => InputMessage::User {
            content,
            image_sources,
        },
        MessageRole::Tool => InputMessage::Tool {
            content,
            image_sources,
            tool_call_id: message.call_id.clone(),
        },
        MessageRole::Assistant => InputMessage::Assistant {
            content: content.into_parts().0,
            reasoning_content: thinks.then(|| message.reasoning.clone().unwrap_or_default()),
            tool_calls: (!message.calls.is_empty()).then(|| calls.collect()),
            prefix: false,
        },
    })
}

fn to_vendor_tool(tool: &ChatTool) -> ToolDefinition {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn prompt(config: &Value, effort: Option<&str>) -> String {
        let mut chat: Conversation = vec![ChatMessage::new(MessageRole::User, "Hello")].into();
        if let Some(effort) = effort {
            chat.template_variables
                .insert("reasoning_effort".into(), effort.into());
        }
        let format = DeepSeekPromptFormat::from_config(config).unwrap();
        format.render(&chat).unwrap().0
    }

    #[test]
    fn each_v4_gets_the_effort_texts_of_its_own_encoder() {
        let preview = json!({"model_type": "deepseek_v4"});
        let later = json!({"model_type": "deepseek_v4", "dspark_block_size": 5});
        let plain = prompt(&later, Some("low"));
        assert!(!plain.contains("Reasoning Effort"), "{plain}");
        for effort in [
            None,
            Some("low"),
            Some("medium"),
            Some("high"),
            Some("xhigh"),
        ] {
            assert_eq!(prompt(&preview, effort), plain, "{effort:?}");
        }

        let absolute = prompt(&preview, Some("max"));
        assert!(absolute.contains("Absolute maximum"), "{absolute}");
        assert_eq!(prompt(&later, None), absolute);
        assert!(prompt(&later, Some("max")).contains("Beyond maximum"));
    }

    #[test]
    fn a_block_size_of_null_or_zero_is_no_dspark() {
        for size in [json!(null), json!(0)] {
            let config = json!({"model_type": "deepseek_v4", "dspark_block_size": size});
            let format = DeepSeekPromptFormat::from_config(&config);
            assert_eq!(format, Some(DeepSeekPromptFormat::V4Preview));
        }
    }
}
