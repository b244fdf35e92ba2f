//! The echo model's vocabulary: prompts are bytes, answers are words. It needs no files, so tests
//! and benchmarks run anywhere.

use izar_common::chat::{ChatMessage, MessageRole, TokenId};

use crate::decode::{LeadingSpaceHandling, TokenBytesTable};

/// The first token that is a word; lower ones are bytes.
pub const ECHO_FIRST_WORD_TOKEN: TokenId = 256;

/// The words of answers; token `ECHO_FIRST_WORD_TOKEN + i` decodes to a space and `ECHO_VOCABULARY_WORDS[i]`.
#[rustfmt::skip]
pub const ECHO_VOCABULARY_WORDS: [&str; 256] = [
    "the", "of", "and", "to", "in", "is", "you", "that", "it", "he", "was", "for", "on", "are", "as", "with",
    "his", "they", "at", "be", "this", "have", "from", "or", "one", "had", "by", "word", "but", "not", "what", "all",
    "were", "we", "when", "your", "can", "said", "there", "use", "an", "each", "which", "she", "do", "how", "their", "if",
    "will", "up", "other", "about", "out", "many", "then", "them", "these", "so", "some", "her", "would", "make", "like", "him",
    "into", "time", "has", "look", "two", "more", "write", "go", "see", "number", "no", "way", "could", "people", "my", "than",
    "first", "water", "been", "call", "who", "oil", "its", "now", "find", "long", "down", "day", "did", "get", "come", "made",
    "may", "part", "over", "new", "sound", "take", "only", "little", "work", "know", "place", "year", "live", "me", "back", "give",
    "most", "very", "after", "thing", "our", "just", "name", "good", "sentence", "man", "think", "say", "great", "where", "help", "through",
    "much", "before", "line", "right", "too", "mean", "old", "any", "same", "tell", "boy", "follow", "came", "want", "show", "also",
    "around", "form", "three", "small", "set", "put", "end", "does", "another", "well", "large", "must", "big", "even", "such", "because",
    "turn", "here", "why", "ask", "went", "men", "read", "need", "land", "different", "home", "us", "move", "try", "kind", "hand",
    "picture", "again", "change", "off", "play", "spell", "air", "away", "animal", "house", "point", "page", "letter", "mother", "answer", "found",
    "study", "still", "learn", "should", "world", "high", "every", "near", "add", "food", "between", "own", "below", "country", "plant", "last",
    "school", "father", "keep", "tree", "never", "start", "city", "earth", "eye", "light", "thought", "head", "under", "story", "saw", "left",
    "few", "while", "along", "might", "close", "something", "seem", "next", "hard", "open", "example", "begin", "life", "always", "those", "both",
    "paper", "together", "got", "group", "often", "run", "important", "until", "children", "side", "feet", "car", "mile", "night", "walk", "white",
];

/// The length of the echo model's embeddings.
pub const ECHO_EMBEDDING_DIMENSIONS: u32 = 16;

/// The total number of tokens.
pub const VOCAB_SIZE: u32 = ECHO_FIRST_WORD_TOKEN + ECHO_VOCABULARY_WORDS.len() as u32;

/// A prompt's bytes.
pub fn encode(text: &str) -> Vec<TokenId> {
    text.bytes().map(TokenId::from).collect()
}

/// The bytes of `role: content` lines.
pub fn encode_chat(messages: &[ChatMessage]) -> Vec<TokenId> {
    messages
        .iter()
        .flat_map(|m| encode(&format!("{}: {}\n", role_name(m.role), m.content)))
        .collect()
}

fn role_name(role: MessageRole) -> &'static str {
    match role {
        MessageRole::System | MessageRole::Developer => "system",
        MessageRole::User => "user",
        MessageRole::Assistant => "assistant",
        MessageRole::Tool => "tool",
    }
}

pub(super) fn token_table() -> TokenBytesTable {
    let bytes = (0..=u8::MAX).map(|byte| vec![byte]);
    TokenBytesTable::from_pieces(
        bytes.chain(
            ECHO_VOCABULARY_WORDS
                .iter()
                .map(|word| format!(" {word}").into_bytes()),
        ),
        LeadingSpaceHandling::Keep,
    )
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn words_are_distinct_and_plain() {
        assert_eq!(
            ECHO_VOCABULARY_WORDS.iter().collect::<HashSet<_>>().len(),
            ECHO_VOCABULARY_WORDS.len()
        );
        assert!(
            ECHO_VOCABULARY_WORDS
                .iter()
                .all(|w| w.bytes().all(|b| b.is_ascii_lowercase()))
        );
    }

    #[test]
    fn bytes_and_words_decode() {
        let tokenizer =
            Arc::new(crate::ModelTokenizer::new(&crate::TokenizerBundle::echo()).unwrap());
        let mut decoder = tokenizer.detokenizer();
        let tokens = tokenizer.encode("é").unwrap().into_iter().chain([
            ECHO_FIRST_WORD_TOKEN,
            ECHO_FIRST_WORD_TOKEN + 255,
            VOCAB_SIZE,
        ]);
        assert_eq!(
            tokens.map(|t| decoder.push(t)).collect::<String>(),
            "é the white"
        );
        assert_eq!(
            (
                tokenizer.vocab_size(),
                tokenizer.eos().len(),
                tokenizer.supports_chat()
            ),
            (VOCAB_SIZE, 0, true)
        );
        let chat = vec![ChatMessage::new(MessageRole::User, "hi")].into();
        assert_eq!(tokenizer.encode_chat(&chat).unwrap(), encode("user: hi\n"));
    }
}
