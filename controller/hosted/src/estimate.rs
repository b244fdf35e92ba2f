//! Estimates tokens without the provider's tokenizer. Pure.
//!
//! The rates are DeepSeek's rule of thumb: 0.3 tokens for an English character, and 0.6 for a Chinese one.

use izar_common::chat::{Conversation, MessageRole};
use izar_text::answer_parser::THINK_CLOSE_TAG;

/// What a chat template adds to each message and each call.
const TEMPLATE_TOKENS_PER_MESSAGE: u32 = 3;

/// A sum in tenths of a token, so that it does not matter how a text is cut.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenEstimate(u64);

impl TokenEstimate {
    /// `image_tokens` is what an image reserves. A typical one needs a quarter of that.
    pub fn of_chat(chat: &Conversation, image_tokens: u32) -> Self {
        let mut sum = Self::default();
        for message in &chat.messages {
            sum.add_tokens(TEMPLATE_TOKENS_PER_MESSAGE);
            sum.add_text(&message.content);
            sum.add_text(message.reasoning.as_deref().unwrap_or_default());
            for call in &message.calls {
                sum.add_tokens(TEMPLATE_TOKENS_PER_MESSAGE);
                sum.add_text(&call.name);
                sum.add_text(&call.arguments);
            }
            for _ in &message.attachments {
                sum.add_tokens(image_tokens.div_ceil(4));
            }
        }
        for tool in &chat.tools {
            sum.add_text(&tool.definition.to_string());
        }
        sum
    }

    /// Counts only what every model reads as about so many tokens. Templates drop earlier reasoning, also from an
    /// answer's text. An image may be cheap, and one token can hold a long run of blanks or dashes.
    pub fn of_certain_text(chat: &Conversation) -> Self {
        let mut sum = Self::default();
        for message in &chat.messages {
            let text = match message.content.rsplit_once(THINK_CLOSE_TAG) {
                Some((_, answer)) if message.role == MessageRole::Assistant => answer,
                _ => message.content.as_str(),
            };
            sum.add_text_without_padding(text);
            for call in &message.calls {
                sum.add_text_without_padding(&call.arguments);
            }
        }
        for tool in &chat.tools {
            sum.add_text_without_padding(&tool.definition.to_string());
        }
        sum
    }

    pub fn add_text(&mut self, text: &str) {
        // In UTF-8, these characters have one byte and three bytes. Other scripts fall in between.
        self.0 += 3 * (text.len() + text.chars().count()) as u64 / 2;
    }

    pub fn tokens(self) -> u32 {
        self.0.div_ceil(10).try_into().unwrap_or(u32::MAX)
    }

    /// With a margin for other tokenizers, to decide what fits into a context.
    pub fn tokens_with_margin(self) -> u32 {
        Self(self.0 + self.0 / 4).tokens()
    }

    /// Like [`Self::add_text`], but a run of any blanks, or of one sign, counts once.
    fn add_text_without_padding(&mut self, text: &str) {
        let mut previous = None;
        let mut bytes_and_characters = 0;
        for character in text.chars() {
            let character = if character.is_whitespace() {
                ' '
            } else {
                character
            };
            if previous != Some(character) || character.is_alphanumeric() {
                bytes_and_characters += character.len_utf8() as u64 + 1;
            }
            previous = Some(character);
        }
        self.0 += 3 * bytes_and_characters / 2;
    }

    fn add_tokens(&mut self, tokens: u32) {
        self.0 += 10 * u64::from(tokens);
    }
}
