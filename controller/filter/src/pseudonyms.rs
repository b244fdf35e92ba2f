//! The placeholders that a provider gets instead of values, and putting the values back.
//!
//! A placeholder such as `MOBILE1xkqvbtrz` has a noun, a counter, and a tag that is chosen at random for each request.
//! The counter says which value is meant. Each further spelling of that value adds vowels, as in `MOBILE1Axkqvbtrz`.
//! No input can know the tag, so look-alikes stay text. It has only letters and digits, which JSON, URLs and Markdown
//! leave alone. No value has a quote or a backslash. Only a term can have a line break or a tab, which JSON escapes.

mod damage;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use crate::labels::{CONSONANT_ALPHABET, encode_as_consonants};
use crate::view::ZeroPaddedPartialText;
use crate::{PiiKind, TextSyntax};

/// A tag begins with letters that differ between values, so that a miscopied counter does not name somebody else.
const OWN_TAG_CHARS: usize = 2;
/// The rest is the same in the whole request. Together they have 34 bits.
const SHARED_TAG_CHARS: usize = 6;
/// The digits that number a value's spellings. No tag has a vowel.
const SPELLING_ALPHABET: &[u8] = b"AEIOU";
/// A pattern lists up to this many placeholders, so that a grammar allows no slip. More would lengthen every schema.
const MAX_LISTED_PLACEHOLDERS: usize = 6;
const TERM_PSEUDONYM_NOUN: &str = "term";

/// The values behind the placeholders of one request. The request's size limits their number.
#[derive(Clone)]
pub struct PseudonymTable {
    random: u64,
    shared_tag: String,
    /// A placeholder's counter is the index plus 1.
    values: Vec<PseudonymEntry>,
    /// The index of each value, by its noun and what all its spellings have in common.
    indices: HashMap<(&'static str, String), usize>,
    /// The index of each spelling, by the index of its value.
    spelling_indices: HashMap<(usize, String), usize>,
    /// The request's own words that look like damaged placeholders.
    lookalikes: HashSet<String>,
    pub(crate) keeps_line_breaks: bool,
}

/// A value in one of its spellings.
pub(crate) struct SpelledValue<'a> {
    /// `None` for a term.
    pub kind: Option<PiiKind>,
    /// The same for all spellings.
    pub identity: &'a str,
    /// The spelling for a field that does not take the written one.
    pub plain: &'a str,
    pub written: &'a str,
}

/// A value, and the parts of its placeholders.
#[derive(Clone)]
struct PseudonymEntry {
    noun: &'static str,
    tag: String,
    plain: String,
    spellings: Vec<String>,
}

/// A placeholder at the start of a text.
struct ParsedPlaceholder<'a> {
    plain: &'a str,
    written: &'a str,
    bytes: usize,
}

/// Puts values back into a text that arrives in pieces. It holds back only what may begin a placeholder.
pub struct PseudonymRestorer {
    table: Arc<PseudonymTable>,
    pending: String,
    json_state: JsonScanState,
}

/// The start of a text, with its values put back.
struct DepseudonymizedPrefix {
    text: String,
    /// How many bytes of the input it stands for.
    consumed_bytes: usize,
}

/// Whether a position in a text is inside a JSON string.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JsonScanState {
    NotJson,
    OutsideString,
    AtStringStart,
    InString,
    AfterBackslash,
    /// In a string that begins like JSON. No escape of a line break is right at every depth of it.
    InNestedJson,
    AfterNestedBackslash,
}

/// An empty table, for a request without placeholders. It must issue none, because its tag is not random.
impl Default for PseudonymTable {
    fn default() -> Self {
        Self::new(0)
    }
}

impl PseudonymTable {
    /// `random` must be fresh for each request.
    pub fn new(random: u64) -> Self {
        let own_tags = CONSONANT_ALPHABET.len().pow(OWN_TAG_CHARS as u32) as u128;
        let shared_tag = encode_as_consonants(u128::from(random) / own_tags, SHARED_TAG_CHARS);
        Self {
            random,
            shared_tag: shared_tag.to_ascii_lowercase(),
            values: Vec::new(),
            indices: HashMap::new(),
            spelling_indices: HashMap::new(),
            lookalikes: HashSet::new(),
            keeps_line_breaks: false,
        }
    }

    /// From now on, a line break inside a term also follows its placeholder. Images are placed by counting lines.
    pub fn keep_line_breaks(&mut self) {
        self.keeps_line_breaks = true;
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Puts the values back into a whole text.
    pub fn restore(&self, text: &str, syntax: TextSyntax) -> String {
        self.restore_prefix(text, true, &mut JsonScanState::new(syntax))
            .text
    }

    /// Puts the values into a text without their groups and escapes, and addresses in lower case.
    pub fn restore_plain(&self, text: &str) -> String {
        let mut restored = String::new();
        let mut next = 0;
        for (start, placeholder) in self.find_placeholders(text) {
            restored.extend([&text[next..start], placeholder.plain]);
            next = start + placeholder.bytes;
        }
        restored + &text[next..]
    }

    /// Alternatives of a regular expression that match every placeholder. They say nothing about the values.
    pub fn pattern(&self) -> String {
        if self.spelling_indices.len() <= MAX_LISTED_PLACEHOLDERS {
            let all = self.values.iter().enumerate().flat_map(|(index, entry)| {
                (0..entry.spellings.len()).map(move |spelling| self.placeholder(index, spelling))
            });
            return Vec::from_iter(all).join("|");
        }
        let nouns = Vec::from_iter(nouns()).join("|").to_ascii_uppercase();
        let shared_tag = &self.shared_tag;
        format!("({nouns})[0-9]+[AEIOU]*[a-z]{{{OWN_TAG_CHARS}}}{shared_tag}")
    }

    /// Whether a term consists of digits. Unlike a personal number, it may fit a field with a low maximum.
    pub fn has_numeric_term(&self) -> bool {
        self.values.iter().any(|entry| {
            entry.noun == TERM_PSEUDONYM_NOUN
                && entry.plain.bytes().all(|byte| byte.is_ascii_digit())
        })
    }

    /// Whether a term has a digit, and so may be a date, an IP address or a UUID.
    pub fn has_term_with_digit(&self) -> bool {
        self.values.iter().any(|entry| {
            entry.noun == TERM_PSEUDONYM_NOUN
                && entry.plain.bytes().any(|byte| byte.is_ascii_digit())
        })
    }

    /// The placeholder of a value in this spelling.
    pub(crate) fn issue(&mut self, value: &SpelledValue<'_>) -> String {
        let noun = value.kind.map_or(TERM_PSEUDONYM_NOUN, PiiKind::short_name);
        let next = self.values.len();
        let key = (noun, value.identity.to_owned());
        let index = *self.indices.entry(key).or_insert(next);
        // In a text that is checked twice, a placeholder can be the local part of a mail address.
        let written = self.restore(value.written, TextSyntax::Plain);
        if index == next {
            let own_tag =
                encode_as_consonants(u128::from(self.random) + index as u128, OWN_TAG_CHARS);
            let entry = PseudonymEntry {
                noun,
                tag: own_tag.to_ascii_lowercase() + &self.shared_tag,
                plain: self.restore_plain(value.plain),
                spellings: Vec::new(),
            };
            self.values.push(entry);
        }
        let spellings = &mut self.values[index].spellings;
        let known = self.spelling_indices.entry((index, written.clone()));
        let spelling = *known.or_insert_with(|| {
            spellings.push(written);
            spellings.len() - 1
        });
        self.placeholder(index, spelling)
    }

    /// The text with its placeholders [`blank`]ed.
    pub(crate) fn blank_placeholders(&self, text: &str) -> String {
        let found = self.find_placeholders(text);
        blank(
            text,
            found.map(|(start, placeholder)| start..start + placeholder.bytes),
        )
    }

    fn placeholder(&self, index: usize, spelling: usize) -> String {
        let PseudonymEntry { noun, tag, .. } = &self.values[index];
        let noun = noun.to_ascii_uppercase();
        format!("{noun}{}{}{tag}", index + 1, spelling_letters(spelling))
    }

    /// The placeholders in a whole text, each with its position.
    fn find_placeholders<'a>(
        &'a self,
        text: &'a str,
    ) -> impl Iterator<Item = (usize, ParsedPlaceholder<'a>)> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let (start, placeholder) = (next..text.len()).find_map(|start| {
                let view = ZeroPaddedPartialText::new(&text.as_bytes()[start..]);
                Some((start, self.parse_placeholder(&view)?))
            })?;
            next = start + placeholder.bytes;
            Some((start, placeholder))
        })
    }

    /// Restores as much as is decided.
    fn restore_prefix(
        &self,
        text: &str,
        is_end: bool,
        json_state: &mut JsonScanState,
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
            let may_begin = c.is_ascii() && !json_state.is_after_backslash();
            match may_begin.then(|| self.parse_placeholder(&view)).flatten() {
                Some(placeholder) => {
                    let value = placeholder.written;
                    let is_integer =
                        !value.starts_with('0') && value.bytes().all(|byte| byte.is_ascii_digit());
                    match *json_state {
                        JsonScanState::NotJson => restored.push_str(value),
                        JsonScanState::InNestedJson => {
                            restored.push_str(&value.replace(['\n', '\r', '\t'], " "))
                        }
                        JsonScanState::OutsideString if !is_integer => {
                            restored.extend(["\"", escape_layout(value).as_str(), "\""])
                        }
                        _ => restored.push_str(&escape_layout(value)),
                    }
                    if *json_state == JsonScanState::AtStringStart {
                        *json_state = JsonScanState::InString;
                    }
                    rest = &rest[placeholder.bytes..];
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

    fn parse_placeholder(&self, view: &ZeroPaddedPartialText<'_>) -> Option<ParsedPlaceholder<'_>> {
        let (entry, mut end) = self.parse_stem(view)?;
        let mut spelling = 0;
        while let Some((byte, next)) = unescaped_byte_at(view, end)
            && let Some(digit) = SPELLING_ALPHABET
                .iter()
                .position(|vowel| vowel.eq_ignore_ascii_case(&byte))
        {
            spelling = SPELLING_ALPHABET.len() * spelling + digit + 1;
            if spelling >= entry.spellings.len() {
                return None;
            }
            end = next;
        }
        Some(ParsedPlaceholder {
            plain: &entry.plain,
            written: &entry.spellings[spelling],
            bytes: match_word(view, end, &entry.tag)?,
        })
    }

    /// The value whose noun and counter begin a text, and where they end.
    fn parse_stem(&self, view: &ZeroPaddedPartialText<'_>) -> Option<(&PseudonymEntry, usize)> {
        let (noun, mut end) = nouns().find_map(|noun| Some((noun, match_word(view, 0, noun)?)))?;
        let mut counter = 0;
        while let Some((digit @ b'0'..=b'9', next)) = unescaped_byte_at(view, end) {
            counter = 10 * counter + usize::from(digit - b'0');
            if !(1..=self.values.len()).contains(&counter) {
                return None;
            }
            end = next;
        }
        let issued = &self.values[counter.checked_sub(1)?];
        (issued.noun == noun).then_some((issued, end))
    }
}

impl PseudonymRestorer {
    pub fn new(table: Arc<PseudonymTable>, syntax: TextSyntax) -> Self {
        Self {
            table,
            pending: String::new(),
            json_state: JsonScanState::new(syntax),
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

impl JsonScanState {
    pub(crate) fn new(syntax: TextSyntax) -> Self {
        match syntax {
            TextSyntax::Plain => Self::NotJson,
            TextSyntax::Json => Self::OutsideString,
        }
    }

    pub(crate) fn advance(self, c: char) -> Self {
        match (self, c) {
            (Self::OutsideString, '"') => Self::AtStringStart,
            (Self::AtStringStart | Self::InString | Self::InNestedJson, '"') => Self::OutsideString,
            (Self::AtStringStart | Self::InString, '\\') => Self::AfterBackslash,
            (Self::InNestedJson, '\\') => Self::AfterNestedBackslash,
            (Self::AtStringStart, '{' | '[') | (Self::AfterNestedBackslash, _) => {
                Self::InNestedJson
            }
            (Self::AtStringStart | Self::AfterBackslash, _) => Self::InString,
            (same, _) => same,
        }
    }

    fn is_after_backslash(self) -> bool {
        matches!(self, Self::AfterBackslash | Self::AfterNestedBackslash)
    }
}

/// Overwrites some spans with quotes, which no value has. All positions stay the same.
pub(crate) fn blank(text: &str, spans: impl Iterator<Item = Range<usize>>) -> String {
    let mut blanked = String::with_capacity(text.len());
    for span in spans {
        blanked.push_str(&text[blanked.len()..span.start]);
        blanked.extend(span.map(|_| '"'));
    }
    blanked.push_str(&text[blanked.len()..]);
    blanked
}

fn escape_layout(value: &str) -> String {
    value
        .replace('\n', r"\n")
        .replace('\r', r"\r")
        .replace('\t', r"\t")
}

fn nouns() -> impl Iterator<Item = &'static str> {
    let numbers = PiiKind::ALL.into_iter().map(PiiKind::short_name);
    numbers.chain([TERM_PSEUDONYM_NOUN])
}

/// Nothing for a value's first spelling, then `A` to `U`, then `AA`.
fn spelling_letters(mut index: usize) -> String {
    let mut letters = String::new();
    while index > 0 {
        index -= 1;
        letters.insert(
            0,
            char::from(SPELLING_ALPHABET[index % SPELLING_ALPHABET.len()]),
        );
        index /= SPELLING_ALPHABET.len();
    }
    letters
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
