//! Turns a prompt into tokens, off the runtime if it is long.

use std::sync::Arc;

use izar_common::chat::{Conversation, Message, Token};
use izar_common::id::KeyId;

use crate::Inference;
use crate::body_size::json_bytes;
use crate::error::Error;
use crate::input::{Prompt, Truncation};
use crate::memory::{self, Charge};
use crate::models::Served;

/// Prompts up to this size are tokenized in the request's own task, in well under a millisecond.
/// Longer ones would delay the streams of other requests, so they get a separate thread.
pub const INLINE_BYTES: usize = 4 << 10;

/// Roughly what a chat template adds to each message. A hundred thousand empty messages are a long
/// prompt, too.
const MESSAGE_BYTES: usize = 32;

/// Turns a prompt into tokens, with the model's chat template if it is a chat. Refuses one with more
/// than `longest` tokens.
pub async fn tokenize(
    inference: &Inference,
    served: &Served,
    prompt: &Arc<Prompt>,
    field: &'static str,
    longest: usize,
    key: &KeyId,
    memory: &Charge,
) -> Result<Vec<Token>, Error> {
    let bytes = prompt_bytes(prompt);
    if bytes <= INLINE_BYTES {
        return encode(served, prompt, field, longest);
    }
    // If a prompt is much longer than that, only its beginning is read.
    let read = bytes.min(izar_text::BYTES_PER_TOKEN.saturating_mul(longest));
    let charge = (memory.another(), memory::ENCODING_BYTES * read);
    let (served, prompt) = (served.clone(), prompt.clone());
    let encoded = inference
        .budget
        .compute(key, Some(charge), move || {
            encode(&served, &prompt, field, longest)
        })
        .await?;
    encoded.unwrap_or_else(|| {
        Err(Error::Failed {
            reason: "the prompt could not be tokenized".into(),
        })
    })
}

/// Shortens a prompt that is too long, if the client wants that.
pub fn truncate(
    mut prompt: Vec<Token>,
    truncation: Option<Truncation>,
    context: u32,
) -> Vec<Token> {
    let Some(truncation) = truncation else {
        return prompt;
    };
    let kept = truncation.tokens.unwrap_or(context.saturating_sub(1)) as usize;
    match truncation.keeps_beginning {
        true => prompt.truncate(kept),
        false => drop(prompt.drain(..prompt.len().saturating_sub(kept))),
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

pub(crate) fn message_bytes(message: &Message) -> usize {
    let reasoning = message.reasoning.as_ref().map_or(0, String::len);
    let calls = message
        .calls
        .iter()
        .map(|call| call.arguments.len() + MESSAGE_BYTES);
    MESSAGE_BYTES + message.content.len() + reasoning + calls.sum::<usize>()
}

fn encode(
    served: &Served,
    prompt: &Prompt,
    field: &'static str,
    longest: usize,
) -> Result<Vec<Token>, Error> {
    let context = served.context;
    let tokens = match prompt {
        Prompt::Chat(chat) => served.text.encode_chat_within(chat, longest),
        Prompt::Text(text) => served.text.encode_within(text, longest),
        Prompt::Tokens(tokens) => {
            if let Some(token) = tokens.iter().find(|token| **token >= served.vocabulary) {
                let message = format!(
                    "`{field}` has token {token}; the vocabulary ends at {}",
                    served.vocabulary
                );
                return Err(Error::invalid(field, message));
            }
            Ok(tokens.clone())
        }
    };
    tokens.map_err(|error| match error {
        izar_text::Error::TooLong { least } => Error::PromptTooLong {
            field,
            context,
            least,
        },
        error => Error::invalid(field, format!("`{field}`: {error}")),
    })
}
