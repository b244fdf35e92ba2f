//! The placeholders that a provider gets instead of values, and putting the values back.
//!
//! A placeholder such as `MOBILE1xkqvbtrz` has a noun, a counter, and a tag that is chosen at random for each request.
//! No input can know the tag, so look-alikes stay text. It has only letters and digits, which JSON, URLs and Markdown
//! leave alone. No value has a quote, a backslash or a control character, so it fits into a JSON string at any depth.

use std::collections::HashMap;
use std::sync::Arc;

use crate::labels::encode_as_consonants;
use crate::view::ZeroPaddedPartialText;
use crate::{PiiKind, TextSyntax};

/// 34 bits.
const PSEUDONYM_REQUEST_TAG_CHARS: usize = 8;
const TERM_PSEUDONYM_NOUN: &str = "term";

/// The values behind the placeholders of one request. The request's size limits their number.
#[derive(Clone)]
pub struct PseudonymTable {
    tag: String,
    /// A placeholder's counter is the index plus 1.
    values: Vec<PseudonymEntry>,
    /// The counter of each value, by its normalized spelling.
    counters: HashMap<String, usize>,
}

/// A value, and the noun of its placeholder.
#[derive(Clone)]
struct PseudonymEntry {
    noun: &'static str,
    value: String,
}

/// Puts values back into a text that arrives in pieces. It holds back only what may begin a placeholder.
pub struct PseudonymRestorer {
    table: Arc<PseudonymTable>,
    pending: String,
    json_state: PseudonymRestorerJsonState,
}

/// The start of a text, with its values put back.
struct DepseudonymizedPrefix {
    text: String,
    /// How many bytes of the input it stands for.
    consumed_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PseudonymRestorerJsonState {
    NotJson,
    OutsideString,
    InString,
    AfterBackslash,
}

impl PseudonymTable {
    /// `random` must be fresh for each request.
    pub fn new(random: u64) -> Self {
        Self {
            tag: encode_as_consonants(random.into(), PSEUDONYM_REQUEST_TAG_CHARS)
                .to_ascii_lowercase(),
            values: Vec::new(),
            counters: HashMap::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Puts the values back into a whole text.
    pub fn restore(&self, text: &str, syntax: TextSyntax) -> String {
        self.restore_prefix(text, true, &mut PseudonymRestorerJsonState::new(syntax))
            .text
    }

    /// The placeholder of a number, or of a term if there is no `kind`. Its first `spelling` is put back.
    pub(crate) fn issue(
        &mut self,
        kind: Option<PiiKind>,
        normalized: &str,
        spelling: &str,
    ) -> String {
        if !self.counters.contains_key(normalized) {
            // In a text that is checked twice, a placeholder can be the local part of a mail address.
            let value = self.restore(spelling, TextSyntax::Plain);
            self.values.push(PseudonymEntry {
                noun: kind.map_or(TERM_PSEUDONYM_NOUN, PiiKind::short_name),
                value,
            });
            self.counters
                .insert(normalized.to_owned(), self.values.len());
        }
        let counter = self.counters[normalized];
        let noun = self.values[counter - 1].noun.to_ascii_uppercase();
        format!("{noun}{counter}{}", self.tag)
    }

    /// Restores as much as is decided.
    fn restore_prefix(
        &self,
        text: &str,
        is_end: bool,
        json_state: &mut PseudonymRestorerJsonState,
    ) -> DepseudonymizedPrefix {
        if self.is_empty() {
            return DepseudonymizedPrefix {
                text: text.to_owned(),
                consumed_bytes: text.len(),
            };
        }
        let mut restored = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(c) = rest.chars().next() {
            let view = ZeroPaddedPartialText::new(rest.as_bytes());
            let may_begin =
                c.is_ascii() && *json_state != PseudonymRestorerJsonState::AfterBackslash;
            match may_begin.then(|| self.parse_placeholder(&view)).flatten() {
                Some((value, bytes)) => {
                    let is_integer =
                        !value.starts_with('0') && value.bytes().all(|byte| byte.is_ascii_digit());
                    if *json_state == PseudonymRestorerJsonState::OutsideString && !is_integer {
                        restored.extend(["\"", value, "\""])
                    } else {
                        restored.push_str(value)
                    }
                    rest = &rest[bytes..];
                }
                None if view.has_read_past_end() && !is_end => break,
                None => {
                    restored.push(c);
                    *json_state = json_state.advance(c);
                    rest = &rest[c.len_utf8()..];
                }
            }
        }
        DepseudonymizedPrefix {
            text: restored,
            consumed_bytes: text.len() - rest.len(),
        }
    }

    /// The value and the length of the placeholder that begins a text.
    fn parse_placeholder(&self, view: &ZeroPaddedPartialText<'_>) -> Option<(&str, usize)> {
        let mut nouns = PiiKind::ALL
            .into_iter()
            .map(PiiKind::short_name)
            .chain([TERM_PSEUDONYM_NOUN]);
        let (noun, mut end) = nouns.find_map(|noun| Some((noun, match_word(view, 0, noun)?)))?;
        let mut counter = 0;
        while let Some((digit @ b'0'..=b'9', next)) = unescaped_byte_at(view, end) {
            counter = 10 * counter + usize::from(digit - b'0');
            if !(1..=self.values.len()).contains(&counter) {
                return None;
            }
            end = next;
        }
        let issued = &self.values[counter.checked_sub(1)?];
        (issued.noun == noun).then_some((issued.value.as_str(), match_word(view, end, &self.tag)?))
    }
}

impl PseudonymRestorer {
    pub fn new(table: Arc<PseudonymTable>, syntax: TextSyntax) -> Self {
        Self {
            table,
            pending: String::new(),
            json_state: PseudonymRestorerJsonState::new(syntax),
        }
    }

    /// Takes the next piece, and returns the text that is decided.
    pub fn push(&mut self, piece: &str) -> String {
        self.pending.push_str(piece);
        self.release(false)
    }

    /// Returns what was held back. The text may go on afterwards.
    pub fn finish(&mut self) -> String {
        self.release(true)
    }

    fn release(&mut self, is_end: bool) -> String {
        let restored = self
            .table
            .restore_prefix(&self.pending, is_end, &mut self.json_state);
        self.pending.drain(..restored.consumed_bytes);
        restored.text
    }
}

impl PseudonymRestorerJsonState {
    fn new(syntax: TextSyntax) -> Self {
        match syntax {
            TextSyntax::Plain => Self::NotJson,
            TextSyntax::Json => Self::OutsideString,
        }
    }

    fn advance(self, c: char) -> Self {
        match (self, c) {
            (Self::OutsideString, '"') | (Self::AfterBackslash, _) => Self::InString,
            (Self::InString, '"') => Self::OutsideString,
            (Self::InString, '\\') => Self::AfterBackslash,
            (same, _) => same,
        }
    }
}

/// The end of `word`, if it stands at `start` in either case. Models change the case of names and addresses.
fn match_word(view: &ZeroPaddedPartialText<'_>, start: usize, word: &str) -> Option<usize> {
    word.bytes().try_fold(start, |at, expected| {
        let (found, end) = unescaped_byte_at(view, at)?;
        found.eq_ignore_ascii_case(&expected).then_some(end)
    })
}

/// The byte at an offset, and its end. JSON may write any letter as an escape.
fn unescaped_byte_at(view: &ZeroPaddedPartialText<'_>, at: usize) -> Option<(u8, usize)> {
    if !view.matches_at(at, r"\u00") {
        return Some((view.at(at), at + 1));
    }
    let digit = |offset| char::from(view.at(offset)).to_digit(16);
    Some(((16 * digit(at + 4)? + digit(at + 5)?) as u8, at + 6))
}
