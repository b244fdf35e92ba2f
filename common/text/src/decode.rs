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

use izar_common::chat::Token;
use serde_json::Value;

use crate::reply::Markers;
use crate::{Error, Text};

/// The largest supported vocabulary; the largest known ones have 260,000 tokens.
const VOCABULARY_LIMIT: u32 = 1 << 20;

/// What happens to spaces at the start of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leading {
    Keep,
    StripOne,
    StripAll,
}

/// The bytes of all tokens, in one allocation.
#[derive(Debug)]
pub(super) struct Table {
    bytes: Vec<u8>,
    /// Where each token's bytes end. They begin where the previous token's end.
    ends: Vec<u32>,
    leading: Leading,
}

impl Table {
    pub(super) fn from_pieces(pieces: impl Iterator<Item = Vec<u8>>, leading: Leading) -> Self {
        let (mut bytes, mut ends) = (Vec::new(), Vec::new());
        for piece in pieces {
            bytes.extend(piece);
            ends.push(u32::try_from(bytes.len()).expect("a vocabulary's text is far below 4 GiB"));
        }
        Self {
            bytes,
            ends,
            leading,
        }
    }

    /// Applies `decoder` (that entry of `tokenizer.json`) to each token. `hidden` tokens get no
    /// bytes, just like special ones.
    pub(super) fn new(
        tokenizer: &tokenizers::Tokenizer,
        decoder: &Value,
        hidden: &[Token],
    ) -> Result<Self, Error> {
        let steps = Steps::new(decoder)?;
        let vocabulary = tokenizer.get_vocab(true);
        let count = vocabulary
            .values()
            .max()
            .map_or(0, |max| max.saturating_add(1));
        if count > VOCABULARY_LIMIT {
            return Err(Error::Tokenizer(format!(
                "{count} tokens are more than the limit of {VOCABULARY_LIMIT}"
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
        Ok(Self::from_pieces(pieces.into_iter(), steps.leading))
    }

    pub(super) fn len(&self) -> u32 {
        self.ends.len() as u32
    }
    /// A token's bytes. Tokens outside the vocabulary have none: models have padding rows without a
    /// meaning.
    pub(super) fn get(&self, token: Token) -> &[u8] {
        let index = token as usize;
        let Some(end) = self.ends.get(index) else {
            return &[];
        };
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start as usize..*end as usize]
    }
}

/// Spaces that the decoder of WordPiece removes again. Source: `cleanup` in the library tokenizers.
const CLEANUP: [(&str, &str); 11] = [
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
struct Steps {
    byte_level: Option<HashMap<char, u8>>,
    byte_fallback: bool,
    replace: Vec<(String, String)>,
    /// The prefix of tokens that continue a word (`##`). All others begin one, after a space.
    continued: Option<String>,
    leading: Leading,
}

impl Steps {
    fn new(decoder: &Value) -> Result<Self, Error> {
        let mut steps = Self {
            byte_level: None,
            byte_fallback: false,
            replace: Vec::new(),
            continued: None,
            leading: Leading::Keep,
        };
        match decoder["type"].as_str() {
            Some("Sequence") => {
                for one in decoder["decoders"].as_array().into_iter().flatten() {
                    steps.add(one)?;
                }
            }
            _ => steps.add(decoder)?,
        }
        Ok(steps)
    }
    fn add(&mut self, decoder: &Value) -> Result<(), Error> {
        let text = |key: &str| decoder[key].as_str().unwrap_or_default();
        match text("type") {
            "ByteLevel" => self.byte_level = Some(byte_chars()),
            "ByteFallback" => self.byte_fallback = true,
            "Fuse" => {}
            "Replace" if decoder["pattern"]["String"].is_string() => {
                let pattern = decoder["pattern"]["String"].as_str().unwrap_or_default();
                self.replace
                    .push((pattern.to_owned(), text("content").to_owned()));
            }
            "Metaspace" => {
                self.replace
                    .push((text("replacement").to_owned(), " ".to_owned()));
                let prefix = text("prepend_scheme") != "never"
                    && decoder["add_prefix_space"] != Value::Bool(false);
                self.leading = if prefix {
                    Leading::StripAll
                } else {
                    Leading::Keep
                };
            }
            "WordPiece" => {
                self.continued = Some(text("prefix").to_owned());
                self.leading = Leading::StripOne;
                if decoder["cleanup"] == Value::Bool(true) {
                    let cleaned = CLEANUP.map(|(from, to)| (from.to_owned(), to.to_owned()));
                    self.replace.extend(cleaned);
                }
            }
            "Strip" if text("content") == " " && decoder["start"] == 1 && decoder["stop"] == 0 => {
                self.leading = Leading::StripOne;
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
        let word = match &self.continued {
            Some(prefix) => match token.strip_prefix(prefix.as_str()) {
                Some(rest) => rest.to_owned(),
                None => format!(" {token}"),
            },
            None => token.to_owned(),
        };
        let replaced = self
            .replace
            .iter()
            .fold(word, |text, (from, to)| text.replace(from, to));
        replaced.into_bytes()
    }
}

/// GPT-2's alphabet: printable Latin-1 bytes stand for themselves, the others start at U+0100.
pub(super) fn byte_chars() -> HashMap<char, u8> {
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
pub enum Special {
    #[default]
    None,
    Only(Vec<Token>),
    All,
}

/// Decodes one answer token by token. The concatenated pieces equal the text of all tokens decoded
/// at once.
pub struct Detokenizer {
    text: Arc<Text>,
    /// The bytes of an incomplete character, at most three.
    pending: Vec<u8>,
    /// Whether a leading space may still come.
    leading: Leading,
    /// Special tokens that add their names.
    markers: Markers,
    special: Special,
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
    pub(super) fn new(text: Arc<Text>) -> Self {
        let leading = text.table.leading;
        Self {
            text,
            pending: Vec::new(),
            leading,
            markers: Markers::default(),
            special: Special::None,
        }
    }
    /// Also shows these special tokens.
    pub fn with_markers(mut self, markers: &Markers) -> Self {
        self.markers = markers.clone();
        self
    }
    /// Also shows the special tokens that a client has asked for.
    pub fn with_special(mut self, special: Special) -> Self {
        self.special = special;
        self
    }
    /// For an answer that continues a text: keeps a space at its beginning, which separates the
    /// two.
    pub fn after_text(mut self) -> Self {
        self.leading = Leading::Keep;
        self
    }
    /// Adds a token and returns the text that it completes, which is often empty. Special tokens
    /// add nothing.
    pub fn push(&mut self, token: Token) -> String {
        let mut out = String::new();
        self.push_to(token, &mut out);
        out
    }
    /// Like `push`, but appends to `out`.
    pub fn push_to(&mut self, token: Token, out: &mut String) {
        let name;
        let mut bytes = self.text.table.get(token);
        if bytes.is_empty() && self.shows(token) {
            name = self.text.token_name(token);
            bytes = &name;
        } else if bytes.is_empty()
            && let Some((_, name)) = self.markers.iter().find(|(marker, _)| *marker == token)
        {
            bytes = name.as_bytes();
        }
        if self.leading != Leading::Keep && !bytes.is_empty() {
            let spaces = bytes.iter().take_while(|b| **b == b' ').count();
            bytes = &bytes[if self.leading == Leading::StripOne {
                spaces.min(1)
            } else {
                spaces
            }..];
            self.leading = Leading::Keep;
        }
        if self.pending.is_empty() {
            self.pending = release(bytes, out).to_vec();
        } else {
            let mut joined = std::mem::take(&mut self.pending);
            joined.extend_from_slice(bytes);
            self.pending = release(&joined, out).to_vec();
        }
    }
    fn shows(&self, token: Token) -> bool {
        let is_wanted = match &self.special {
            Special::None => false,
            Special::Only(tokens) => tokens.contains(&token),
            Special::All => true,
        };
        is_wanted && !self.text.eos.contains(&token)
    }
    /// Ends the answer. An incomplete character becomes U+FFFD.
    pub fn finish(&mut self) -> String {
        let pending = std::mem::take(&mut self.pending);
        String::from_utf8_lossy(&pending).into_owned()
    }
}

/// Appends the complete characters to `out`, with U+FFFD for each invalid sequence. Returns the
/// incomplete rest.
fn release<'a>(mut bytes: &'a [u8], out: &mut String) -> &'a [u8] {
    loop {
        let error = match std::str::from_utf8(bytes) {
            Ok(text) => {
                out.push_str(text);
                return &[];
            }
            Err(error) => error,
        };
        let (good, rest) = bytes.split_at(error.valid_up_to());
        out.push_str(std::str::from_utf8(good).expect("it is valid up to here"));
        let Some(broken) = error.error_len() else {
            return rest;
        };
        out.push(char::REPLACEMENT_CHARACTER);
        bytes = &rest[broken..];
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn text(pieces: Vec<Vec<u8>>, leading: Leading) -> Arc<Text> {
        let table = Table::from_pieces(pieces.into_iter(), leading);
        Arc::new(Text {
            description: crate::Description {
                bos: None,
                eos: None,
                chat_template: None,
            },
            language: crate::Language::Echo,
            table,
            eos: Vec::new(),
            defaults: Default::default(),
            prompts: Default::default(),
        })
    }
    fn stream(text: &Arc<Text>, tokens: impl IntoIterator<Item = Token>) -> Vec<String> {
        let mut decoder = text.decoder();
        let mut out: Vec<String> = tokens.into_iter().map(|t| decoder.push(t)).collect();
        out.push(decoder.finish());
        out
    }

    #[test]
    fn a_split_character_is_released_whole() {
        let euro = text(
            vec![vec![0xe2], vec![0x82], vec![0xac, b'!']],
            Leading::Keep,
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
        check(Leading::Keep, "  a b");
        check(Leading::StripOne, " a b");
        check(Leading::StripAll, "a b");
        let mut goes_on = text(pieces.clone(), Leading::StripAll)
            .decoder()
            .after_text();
        assert_eq!([0, 1, 2].map(|token| goes_on.push(token)).concat(), "  a b");
    }

    #[test]
    fn sentencepiece_tokens_become_spaces_and_bytes() {
        let steps = Steps::new(&json!({"type": "Sequence", "decoders": [
            {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
            {"type": "ByteFallback"}, {"type": "Fuse"},
            {"type": "Strip", "content": " ", "start": 1, "stop": 0}]}))
        .unwrap();
        assert_eq!(steps.apply("▁the▁"), b" the ");
        assert_eq!(steps.apply("<0xE2>"), [0xe2]);
        assert_eq!(steps.apply("<0xZZ>"), b"<0xZZ>");
        assert_eq!(steps.leading, Leading::StripOne);
    }

    #[test]
    fn an_unknown_decoder_is_refused_by_name() {
        let error = Steps::new(&json!({"type": "CTC"}))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("CTC"), "{error}");
        assert!(Steps::new(&Value::Null).is_err());
    }

    #[test]
    fn the_byte_alphabet_is_that_of_gpt2() {
        let map = byte_chars();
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
            let count = pieces.len() as Token;
            let streamed = stream(&text(pieces, Leading::Keep), 0..count).concat();
            prop_assert_eq!(streamed, String::from_utf8_lossy(&whole));
        }
    }
}
