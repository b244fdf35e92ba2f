//! Decodes tokens to text: a table from tokens to bytes, and a decoder for streams that only
//! releases whole characters.
//!
//! The table contains the same bytes for each token as its tokenizer's decoder returns; special
//! tokens have none. The text is the lossy UTF-8 decoding of all these bytes, however they are
//! split into pieces. For byte-level vocabularies, this equals the result of `tokenizers`. For
//! vocabularies with byte fallback, only the number of U+FFFD for invalid bytes differs.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use izar_common::chat::TokenId;
use serde_json::Value;

use crate::answer_parser::AnswerDelimiterTokens;
use crate::{Error, ModelTokenizer};

/// The largest supported vocabulary; the largest known ones have 260,000 tokens.
const MAX_VOCAB_SIZE: u32 = 1 << 20;

/// What happens to spaces at the start of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeadingSpaceHandling {
    Keep,
    StripOne,
    StripAll,
}

/// The bytes of all tokens, in one allocation.
#[derive(Debug)]
pub(super) struct TokenBytesTable {
    bytes: Vec<u8>,
    /// Where each token's bytes end. They begin where the previous token's end.
    ends: Vec<u32>,
    leading_spaces: LeadingSpaceHandling,
}

impl TokenBytesTable {
    pub(super) fn from_pieces(
        pieces: impl Iterator<Item = Vec<u8>>,
        leading_spaces: LeadingSpaceHandling,
    ) -> Self {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for piece in pieces {
            bytes.extend(piece);
            ends.push(u32::try_from(bytes.len()).expect("a vocabulary's text is far below 4 GiB"));
        }
        Self {
            bytes,
            ends,
            leading_spaces,
        }
    }

    /// Applies `decoder` (that entry of `tokenizer.json`) to each token. `hidden` tokens get no
    /// bytes, just like special ones.
    pub(super) fn new(
        tokenizer: &tokenizers::Tokenizer,
        decoder: &Value,
        hidden: &[TokenId],
    ) -> Result<Self, Error> {
        let steps = DetokenizerSteps::new(decoder)?;
        let vocabulary = tokenizer.get_vocab(true);
        let count = vocabulary
            .values()
            .max()
            .map_or(0, |max| max.saturating_add(1));
        if count > MAX_VOCAB_SIZE {
            return Err(Error::Tokenizer(format!(
                "{count} tokens are more than the limit of {MAX_VOCAB_SIZE}"
            )));
        }
        let mut pieces = vec![Vec::new(); count as usize];
        for (text, id) in vocabulary {
            pieces[id as usize] = steps.apply(&text);
        }
        for (id, token) in tokenizer.get_added_tokens_decoder() {
            if let Some(piece) = pieces.get_mut(id as usize) {
                *piece = if token.special {
                    Vec::new()
                } else {
                    steps.apply(&token.content)
                };
            }
        }
        for id in hidden {
            if let Some(piece) = pieces.get_mut(*id as usize) {
                piece.clear();
            }
        }
        Ok(Self::from_pieces(pieces.into_iter(), steps.leading_spaces))
    }

    pub(super) fn len(&self) -> u32 {
        self.ends.len() as u32
    }
    /// A token's bytes. Tokens outside the vocabulary have none: models have padding rows without a
    /// meaning.
    pub(super) fn get(&self, token: TokenId) -> &[u8] {
        let index = token as usize;
        let Some(end) = self.ends.get(index) else {
            return &[];
        };
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start as usize..*end as usize]
    }
}

/// Spaces that the decoder of WordPiece removes again. Source: `cleanup` in the library tokenizers.
const WORDPIECE_CLEANUP_RULES: [(&str, &str); 11] = [
    (" .", "."),
    (" ?", "?"),
    (" !", "!"),
    (" ,", ","),
    (" ' ", "'"),
    (" n't", "n't"),
    (" 'm", "'m"),
    (" do not", " don't"),
    (" 's", "'s"),
    (" 've", "'ve"),
    (" 're", "'re"),
];

/// A tokenizer's decoder, reduced to what it does with each single token.
struct DetokenizerSteps {
    byte_level: Option<HashMap<char, u8>>,
    byte_fallback: bool,
    replacements: Vec<TextReplacement>,
    /// The prefix of tokens that continue a word (`##`). All others begin one, after a space.
    subword_prefix: Option<String>,
    leading_spaces: LeadingSpaceHandling,
}

struct TextReplacement {
    from: String,
    to: String,
}

impl DetokenizerSteps {
    fn new(decoder: &Value) -> Result<Self, Error> {
        let mut steps = Self {
            byte_level: None,
            byte_fallback: false,
            replacements: Vec::new(),
            subword_prefix: None,
            leading_spaces: LeadingSpaceHandling::Keep,
        };
        match decoder["type"].as_str() {
            Some("Sequence") => {
                for step in decoder["decoders"].as_array().into_iter().flatten() {
                    steps.add(step)?;
                }
            }
            _ => steps.add(decoder)?,
        }
        Ok(steps)
    }
    fn add(&mut self, decoder: &Value) -> Result<(), Error> {
        let text = |key: &str| decoder[key].as_str().unwrap_or_default();
        match text("type") {
            "ByteLevel" => self.byte_level = Some(byte_level_alphabet()),
            "ByteFallback" => self.byte_fallback = true,
            "Fuse" => {}
            "Replace" if decoder["pattern"]["String"].is_string() => {
                let pattern = decoder["pattern"]["String"].as_str().unwrap_or_default();
                self.replacements.push(TextReplacement {
                    from: pattern.to_owned(),
                    to: text("content").to_owned(),
                });
            }
            "Metaspace" => {
                self.replacements.push(TextReplacement {
                    from: text("replacement").to_owned(),
                    to: " ".to_owned(),
                });
                let prefix = text("prepend_scheme") != "never"
                    && decoder["add_prefix_space"] != Value::Bool(false);
                self.leading_spaces = if prefix {
                    LeadingSpaceHandling::StripAll
                } else {
                    LeadingSpaceHandling::Keep
                };
            }
            "WordPiece" => {
                self.subword_prefix = Some(text("prefix").to_owned());
                self.leading_spaces = LeadingSpaceHandling::StripOne;
                if decoder["cleanup"] == Value::Bool(true) {
                    let cleaned = WORDPIECE_CLEANUP_RULES.map(|(from, to)| TextReplacement {
                        from: from.to_owned(),
                        to: to.to_owned(),
                    });
                    self.replacements.extend(cleaned);
                }
            }
            "Strip" if text("content") == " " && decoder["start"] == 1 && decoder["stop"] == 0 => {
                self.leading_spaces = LeadingSpaceHandling::StripOne;
            }
            "Strip" if decoder["start"] == 0 && decoder["stop"] == 0 => {}
            _ => {
                return Err(Error::Unsupported(format!(
                    "the tokenizer's decoder {decoder}"
                )));
            }
        }
        Ok(())
    }
    fn apply(&self, token: &str) -> Vec<u8> {
        if let Some(map) = &self.byte_level {
            let bytes: Option<Vec<u8>> = token.chars().map(|c| map.get(&c).copied()).collect();
            return bytes.unwrap_or_else(|| token.as_bytes().to_vec());
        }
        let digits = token
            .strip_prefix("<0x")
            .and_then(|t| t.strip_suffix('>'))
            .filter(|d| d.len() == 2);
        if let Some(byte) = digits
            .filter(|_| self.byte_fallback)
            .and_then(|d| u8::from_str_radix(d, 16).ok())
        {
            return vec![byte];
        }
        let word = match &self.subword_prefix {
            Some(prefix) => match token.strip_prefix(prefix.as_str()) {
                Some(rest) => rest.to_owned(),
                None => format!(" {token}"),
            },
            None => token.to_owned(),
        };
        let replaced = self
            .replacements
            .iter()
            .fold(word, |text, TextReplacement { from, to }| {
                text.replace(from, to)
            });
        replaced.into_bytes()
    }
}

/// GPT-2's alphabet: printable Latin-1 bytes stand for themselves, the others start at U+0100.
pub(super) fn byte_level_alphabet() -> HashMap<char, u8> {
    let mut next = 0x100;
    let mut map = HashMap::new();
    for byte in 0..=u8::MAX {
        let printable = matches!(byte, b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff);
        let char = if printable {
            char::from(byte)
        } else {
            next += 1;
            char::from_u32(next - 1).expect("0x100 to 0x143 are characters")
        };
        map.insert(char, byte);
    }
    map
}

/// Which special tokens add their names to an answer. Those that end it never do.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ShownSpecialTokens {
    #[default]
    None,
    Only(Vec<TokenId>),
    All,
}

/// Decodes one answer token by token. The concatenated pieces equal the text of all tokens decoded
/// at once.
pub struct Detokenizer {
    tokenizer: Arc<ModelTokenizer>,
    /// The bytes of an incomplete character, at most three.
    pending: Vec<u8>,
    /// Whether a leading space may still come.
    leading_spaces: LeadingSpaceHandling,
    /// Special tokens that add their names.
    markers: AnswerDelimiterTokens,
    shown_special: ShownSpecialTokens,
}

/// Does not print the answer.
impl fmt::Debug for Detokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Detokenizer")
            .field("pending_bytes", &self.pending.len())
            .finish_non_exhaustive()
    }
}

impl Detokenizer {
    pub(super) fn new(tokenizer: Arc<ModelTokenizer>) -> Self {
        let leading_spaces = tokenizer.token_table.leading_spaces;
        Self {
            tokenizer,
            pending: Vec::new(),
            leading_spaces,
            markers: AnswerDelimiterTokens::default(),
            shown_special: ShownSpecialTokens::None,
        }
    }
    /// Also shows these special tokens.
    pub fn with_markers(mut self, markers: &AnswerDelimiterTokens) -> Self {
        self.markers = markers.clone();
        self
    }
    /// Also shows the special tokens that a client has requested.
    pub fn with_special_tokens(mut self, special: ShownSpecialTokens) -> Self {
        self.shown_special = special;
        self
    }
    /// For an answer that continues a text: keeps a space at its beginning, which separates the
    /// two.
    pub fn keep_leading_space(mut self) -> Self {
        self.leading_spaces = LeadingSpaceHandling::Keep;
        self
    }
    /// Adds a token and returns the text that it completes, which is often empty. Special tokens
    /// add nothing.
    pub fn push(&mut self, token: TokenId) -> String {
        let mut out = String::new();
        self.push_to(token, &mut out);
        out
    }
    /// Like `push`, but appends to `out`.
    pub fn push_to(&mut self, token: TokenId, out: &mut String) {
        let name;
        let mut bytes = self.tokenizer.token_table.get(token);
        if bytes.is_empty() && self.shows_special_token(token) {
            name = self.tokenizer.token_name(token);
            bytes = &name;
        } else if bytes.is_empty()
            && let Some((_, name)) = self.markers.iter().find(|(marker, _)| *marker == token)
        {
            bytes = name.as_bytes();
        }
        if self.leading_spaces != LeadingSpaceHandling::Keep && !bytes.is_empty() {
            let spaces = bytes.iter().take_while(|b| **b == b' ').count();
            bytes = &bytes[if self.leading_spaces == LeadingSpaceHandling::StripOne {
                spaces.min(1)
            } else {
                spaces
            }..];
            self.leading_spaces = LeadingSpaceHandling::Keep;
        }
        if self.pending.is_empty() {
            self.pending = decode_complete_chars(bytes, out).to_vec();
        } else {
            let mut joined = std::mem::take(&mut self.pending);
            joined.extend_from_slice(bytes);
            self.pending = decode_complete_chars(&joined, out).to_vec();
        }
    }
    fn shows_special_token(&self, token: TokenId) -> bool {
        let is_requested = match &self.shown_special {
            ShownSpecialTokens::None => false,
            ShownSpecialTokens::Only(tokens) => tokens.contains(&token),
            ShownSpecialTokens::All => true,
        };
        is_requested && !self.tokenizer.eos.contains(&token)
    }
    /// Ends the answer. An incomplete character becomes U+FFFD.
    pub fn finish(&mut self) -> String {
        let pending = std::mem::take(&mut self.pending);
        String::from_utf8_lossy(&pending).into_owned()
    }
}

/// Appends the complete characters to `out`, with U+FFFD for each invalid sequence. Returns the
/// incomplete rest.
fn decode_complete_chars<'a>(mut bytes: &'a [u8], out: &mut String) -> &'a [u8] {
    loop {
        let error = match std::str::from_utf8(bytes) {
            Ok(text) => {
                out.push_str(text);
                return &[];
            }
            Err(error) => error,
        };
        let (valid, rest) = bytes.split_at(error.valid_up_to());
        out.push_str(std::str::from_utf8(valid).expect("it is valid up to here"));
        let Some(invalid_bytes) = error.error_len() else {
            return rest;
        };
        out.push(char::REPLACEMENT_CHARACTER);
        bytes = &rest[invalid_bytes..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn text(pieces: Vec<Vec<u8>>, leading: LeadingSpaceHandling) -> Arc<ModelTokenizer> {
        let token_table = TokenBytesTable::from_pieces(pieces.into_iter(), leading);
        Arc::new(ModelTokenizer {
            prompt_format: crate::PromptTemplateAndTokens {
                bos: None,
                eos: None,
                chat_template: None,
            },
            backend: crate::TokenizerBackend::Echo,
            token_table,
            eos: Vec::new(),
            sampling_defaults: Default::default(),
            embedding_prompts: Default::default(),
        })
    }
    fn stream(
        tokenizer: &Arc<ModelTokenizer>,
        tokens: impl IntoIterator<Item = TokenId>,
    ) -> Vec<String> {
        let mut decoder = tokenizer.detokenizer();
        let mut out: Vec<String> = tokens.into_iter().map(|t| decoder.push(t)).collect();
        out.push(decoder.finish());
        out
    }

    #[test]
    fn a_split_character_is_released_whole() {
        let euro = text(
            vec![vec![0xe2], vec![0x82], vec![0xac, b'!']],
            LeadingSpaceHandling::Keep,
        );
        assert_eq!(stream(&euro, [0, 1, 2]), ["", "", "€!", ""]);
        assert_eq!(stream(&euro, [0, 1]), ["", "", "\u{fffd}"]);
        assert_eq!(
            stream(&euro, [0, 9, 1, 2]),
            ["", "", "", "€!", ""],
            "a token outside the vocabulary is nothing"
        );
    }

    #[test]
    fn a_leading_space_is_removed_if_the_decoder_says_so() {
        let pieces = vec![vec![], b"  a".to_vec(), b" b".to_vec()];
        let check = |leading, expected: &str| {
            assert_eq!(
                stream(&text(pieces.clone(), leading), [0, 1, 2]).concat(),
                expected
            );
        };
        check(LeadingSpaceHandling::Keep, "  a b");
        check(LeadingSpaceHandling::StripOne, " a b");
        check(LeadingSpaceHandling::StripAll, "a b");
        let mut goes_on = text(pieces.clone(), LeadingSpaceHandling::StripAll)
            .detokenizer()
            .keep_leading_space();
        assert_eq!([0, 1, 2].map(|token| goes_on.push(token)).concat(), "  a b");
    }

    #[test]
    fn sentencepiece_tokens_become_spaces_and_bytes() {
        let steps = DetokenizerSteps::new(&json!({"type": "Sequence", "decoders": [
            {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
            {"type": "ByteFallback"}, {"type": "Fuse"},
            {"type": "Strip", "content": " ", "start": 1, "stop": 0}]}))
        .unwrap();
        assert_eq!(steps.apply("▁the▁"), b" the ");
        assert_eq!(steps.apply("<0xE2>"), [0xe2]);
        assert_eq!(steps.apply("<0xZZ>"), b"<0xZZ>");
        assert_eq!(steps.leading_spaces, LeadingSpaceHandling::StripOne);
    }

    #[test]
    fn an_unknown_decoder_is_refused_by_name() {
        let error = DetokenizerSteps::new(&json!({"type": "CTC"}))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("CTC"), "{error}");
        assert!(DetokenizerSteps::new(&Value::Null).is_err());
    }

    #[test]
    fn the_byte_alphabet_is_that_of_gpt2() {
        let map = byte_level_alphabet();
        assert_eq!(map.len(), 256);
        assert_eq!(
            (map[&'Ġ'], map[&'Ċ'], map[&'a'], map[&'é']),
            (b' ', b'\n', b'a', 0xe9)
        );
    }

    proptest! {
        #[test]
        fn decoding_in_pieces_equals_decoding_at_once(
            pieces in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..5), 0..40),
            words in proptest::collection::vec("\\PC{0,3}", 0..10),
        ) {
            let mut pieces = pieces;
            // Real characters cut anywhere, among random bytes.
            pieces.extend(words.concat().as_bytes().chunks(2).map(<[u8]>::to_vec));
            let whole = pieces.concat();
            let count = pieces.len() as TokenId;
            let streamed = stream(&text(pieces, LeadingSpaceHandling::Keep), 0..count).concat();
            prop_assert_eq!(streamed, String::from_utf8_lossy(&whole));
        }
    }
}
