//! Prompts that ask a model for the text between a prefix and a suffix (fill in the middle).
//!
//! Model files do not say how such a prompt is written, so the markers in the vocabulary decide.

use izar_common::chat::TokenId;

use crate::{ModelTokenizer, TokenizerBackend};

/// The markers before the prefix, before the suffix and before the answer.
const FIM_MARKERS: [[&str; 3]; 3] = [
    // DeepSeek
    ["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"],
    // Qwen
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
    // Models with StarCoder's vocabulary
    ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"],
];

/// What ends the middle. Chat models often name only the end of a message as their end token.
const FIM_STOP_TOKENS: [&str; 5] = [
    "<｜end▁of▁sentence｜>",
    "<|endoftext|>",
    "<|fim_pad|>",
    "<|file_sep|>",
    "<file_sep>",
];

impl ModelTokenizer {
    /// Returns the prompt and the tokens that end its answer; `None` if the model has no markers.
    pub fn infill_prompt(&self, prefix: &str, suffix: &str) -> Option<(String, Vec<TokenId>)> {
        let TokenizerBackend::Model(model) = &self.backend else {
            return None;
        };
        let token = |name: &&str| model.tokenizer.token_to_id(name);
        let is_known = |markers: &[&str; 3]| markers.iter().all(|name| token(name).is_some());
        let [begin, hole, end] = FIM_MARKERS.into_iter().find(is_known)?;
        let prompt = [begin, prefix, hole, suffix, end].concat();
        Some((prompt, FIM_STOP_TOKENS.iter().filter_map(token).collect()))
    }
}
