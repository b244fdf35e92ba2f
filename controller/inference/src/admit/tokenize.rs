//! Tokenizes a prompt, off the async runtime if it is long.

use std::sync::Arc;

use izar_common::chat::{ChatMessage, Conversation, TokenId};
use izar_common::id::ApiKeyId;

use crate::InferenceService;
use crate::body_size::json_bytes;
use crate::error::Error;
use crate::input::{Prompt, PromptTruncationOptions};
use crate::memory;
use crate::models::ResolvedModel;

/// Prompts up to this size are tokenized in the request's own task, in well under a millisecond.
/// Longer ones would delay the streams of other requests, so they get a separate thread.
pub const MAX_INLINE_TOKENIZE_BYTES: usize = 4 << 10;

/// Roughly what a chat template adds to each message. A hundred thousand empty messages are a long
/// prompt, too.
const MESSAGE_OVERHEAD_BYTES: usize = 32;

/// Turns a prompt into tokens, with the model's chat template if it is a chat. Refuses one with more
/// than `max_prompt_tokens` tokens.
pub async fn tokenize(
    inference: &InferenceService,
    model: &ResolvedModel,
    prompt: &Arc<Prompt>,
    field: &'static str,
    max_prompt_tokens: usize,
    key_id: &ApiKeyId,
) -> Result<Vec<TokenId>, Error> {
    let bytes = prompt_bytes(prompt);
    if bytes <= MAX_INLINE_TOKENIZE_BYTES {
        return encode(model, prompt, field, max_prompt_tokens);
    }
    // If a prompt is far too long, only its beginning is tokenized.
    let bytes_to_encode = bytes
        .min(izar_text::LENGTH_PROBE_THRESHOLD_BYTES_PER_TOKEN.saturating_mul(max_prompt_tokens));
    let encoding_memory = memory::TOKENIZER_BYTES_PER_INPUT_BYTE * bytes_to_encode;
    let model = model.clone();
    let prompt = prompt.clone();
    let encoded = inference
        .budget
        .run_blocking(key_id, Some(encoding_memory), move || {
            encode(&model, &prompt, field, max_prompt_tokens)
        })
        .await?;
    encoded.unwrap_or_else(|| {
        Err(Error::Failed {
            reason: "the prompt could not be tokenized".into(),
        })
    })
}

/// Shortens a prompt that is too long, if the client wants that. `fitting_tokens` leave room for the answer.
pub fn truncate(
    mut prompt: Vec<TokenId>,
    truncation: Option<PromptTruncationOptions>,
    fitting_tokens: usize,
) -> Vec<TokenId> {
    let Some(truncation) = truncation else {
        return prompt;
    };
    let kept_tokens = truncation
        .max_tokens
        .map_or(fitting_tokens, |tokens| tokens as usize);
    if truncation.keeps_beginning {
        prompt.truncate(kept_tokens)
    } else {
        drop(prompt.drain(..prompt.len().saturating_sub(kept_tokens)))
    }
    prompt
}

pub fn prompt_bytes(prompt: &Prompt) -> usize {
    match prompt {
        Prompt::Chat(chat) => chat_bytes(chat),
        Prompt::Text(text) => text.len(),
        Prompt::Tokens(_) => 0,
    }
}

pub(crate) fn chat_bytes(chat: &Conversation) -> usize {
    let messages = chat.messages.iter().map(message_bytes);
    let tools = chat.tools.iter().map(|tool| json_bytes(&tool.definition));
    messages.chain(tools).sum()
}

pub(crate) fn message_bytes(message: &ChatMessage) -> usize {
    let reasoning = message.reasoning.as_ref().map_or(0, String::len);
    let calls = message
        .calls
        .iter()
        .map(|call| call.arguments.len() + MESSAGE_OVERHEAD_BYTES);
    MESSAGE_OVERHEAD_BYTES + message.content.len() + reasoning + calls.sum::<usize>()
}

fn encode(
    model: &ResolvedModel,
    prompt: &Prompt,
    field: &'static str,
    max_prompt_tokens: usize,
) -> Result<Vec<TokenId>, Error> {
    let max_context = model.context_len;
    let tokens = match prompt {
        Prompt::Chat(chat) => model
            .tokenizer
            .encode_chat_with_limit(chat, max_prompt_tokens),
        Prompt::Text(text) => model.tokenizer.encode_with_limit(text, max_prompt_tokens),
        Prompt::Tokens(tokens) => {
            if let Some(token) = tokens.iter().find(|token| **token >= model.vocab_size) {
                let message = format!(
                    "`{field}` has token {token}; the vocabulary ends at {}",
                    model.vocab_size
                );
                return Err(Error::invalid(field, message));
            }
            Ok(tokens.clone())
        }
    };
    tokens.map_err(|error| match error {
        izar_text::Error::TooLong { max_tokens } => Error::PromptTooLong {
            field,
            max_context,
            min_tokens: max_tokens,
        },
        error => Error::invalid(field, format!("`{field}`: {error}")),
    })
}
