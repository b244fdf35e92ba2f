//! The placeholders that a provider gets instead of values, and putting the values back.
//!
//! A placeholder such as `MOBILE1xkqvbtrz` has a noun, a counter, and a tag that is drawn for each request.
//! No input can know the tag, so look-alikes stay text. It has only letters and digits, which JSON, URLs and
//! Markdown leave alone. No value has a quote, a backslash or a control character, so it fits into a JSON
//! string at any depth.

use std::collections::HashMap;
use std::sync::Arc;

use crate::labels::consonants;
use crate::view::View;
use crate::{NumberKind, Syntax};

/// 34 bits.
const TAG_LETTERS: usize = 8;
const TERM: &str = "term";

/// The values of one request, whose size limits their number.
#[derive(Clone)]
pub struct Pseudonyms {
    tag: String,
    /// Each with its noun. The counter begins at 1.
    values: Vec<(&'static str, String)>,
    /// By normal spelling.
    counters: HashMap<String, usize>,
}

/// Puts values back into a text that arrives in pieces. It holds back only what may begin a placeholder.
pub struct Restorer {
    table: Arc<Pseudonyms>,
    held: String,
    place: Place,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    NotJson,
    Outside,
    InString,
    AfterBackslash,
}

impl Pseudonyms {
    /// `random` must be fresh for each request.
    pub fn new(random: u64) -> Self {
        Self {
            tag: consonants(random.into(), TAG_LETTERS).to_ascii_lowercase(),
            values: Vec::new(),
            counters: HashMap::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Puts the values back into a whole text.
    pub fn restore(&self, text: &str, syntax: Syntax) -> String {
        self.restore_start(text, true, &mut Place::new(syntax)).0
    }

    /// The placeholder of a number, or of a term if there is no `kind`. Its first `spelling` is put back.
    pub(crate) fn issue(
        &mut self,
        kind: Option<NumberKind>,
        normal: &str,
        spelling: &str,
    ) -> String {
        if !self.counters.contains_key(normal) {
            // In a text that is checked twice, a placeholder can be the name of an address.
            let value = self.restore(spelling, Syntax::Plain);
            self.values
                .push((kind.map_or(TERM, NumberKind::noun), value));
            self.counters.insert(normal.to_owned(), self.values.len());
        }
        let counter = self.counters[normal];
        let noun = self.values[counter - 1].0.to_ascii_uppercase();
        format!("{noun}{counter}{}", self.tag)
    }

    /// Restores as much as is decided, and also returns how many bytes of `text` that was.
    fn restore_start(&self, text: &str, is_end: bool, place: &mut Place) -> (String, usize) {
        if self.is_empty() {
            return (text.to_owned(), text.len());
        }
        let mut shown = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(c) = rest.chars().next() {
            let view = View::new(rest.as_bytes());
            let may_begin = c.is_ascii() && *place != Place::AfterBackslash;
            match may_begin.then(|| self.read(&view)).flatten() {
                Some((value, bytes)) => {
                    let is_integer =
                        !value.starts_with('0') && value.bytes().all(|byte| byte.is_ascii_digit());
                    match *place == Place::Outside && !is_integer {
                        true => shown.extend(["\"", value, "\""]),
                        false => shown.push_str(value),
                    }
                    rest = &rest[bytes..];
                }
                None if view.is_exhausted() && !is_end => break,
                None => {
                    shown.push(c);
                    *place = place.after(c);
                    rest = &rest[c.len_utf8()..];
                }
            }
        }
        (shown, text.len() - rest.len())
    }

    /// The value and the length of the placeholder that begins a text.
    fn read(&self, view: &View<'_>) -> Option<(&str, usize)> {
        let mut nouns = NumberKind::ALL
            .into_iter()
            .map(NumberKind::noun)
            .chain([TERM]);
        let (noun, mut end) = nouns.find_map(|noun| Some((noun, word(view, 0, noun)?)))?;
        let mut counter = 0;
        while let Some((digit @ b'0'..=b'9', next)) = letter(view, end) {
            counter = 10 * counter + usize::from(digit - b'0');
            if !(1..=self.values.len()).contains(&counter) {
                return None;
            }
            end = next;
        }
        let (issued, value) = &self.values[counter.checked_sub(1)?];
        (*issued == noun).then_some((value.as_str(), word(view, end, &self.tag)?))
    }
}

impl Restorer {
    pub fn new(table: Arc<Pseudonyms>, syntax: Syntax) -> Self {
        Self {
            table,
            held: String::new(),
            place: Place::new(syntax),
        }
    }

    /// Takes the next piece, and returns the text that is decided.
    pub fn push(&mut self, piece: &str) -> String {
        self.held.push_str(piece);
        self.release(false)
    }

    /// Returns what was held back. The text may go on afterwards.
    pub fn finish(&mut self) -> String {
        self.release(true)
    }

    fn release(&mut self, is_end: bool) -> String {
        let (shown, bytes) = self
            .table
            .restore_start(&self.held, is_end, &mut self.place);
        self.held.drain(..bytes);
        shown
    }
}

impl Place {
    fn new(syntax: Syntax) -> Self {
        match syntax {
            Syntax::Plain => Self::NotJson,
            Syntax::Json => Self::Outside,
        }
    }

    fn after(self, c: char) -> Self {
        match (self, c) {
            (Self::Outside, '"') | (Self::AfterBackslash, _) => Self::InString,
            (Self::InString, '"') => Self::Outside,
            (Self::InString, '\\') => Self::AfterBackslash,
            (same, _) => same,
        }
    }
}

/// The end of a word, if it stands at a place. Models change the case of names and addresses.
fn word(view: &View<'_>, start: usize, word: &str) -> Option<usize> {
    word.bytes().try_fold(start, |at, wanted| {
        let (found, end) = letter(view, at)?;
        found.eq_ignore_ascii_case(&wanted).then_some(end)
    })
}

/// The byte at a place, and its end. JSON may write any letter as an escape.
fn letter(view: &View<'_>, at: usize) -> Option<(u8, usize)> {
    if !view.has(at, r"\u00") {
        return Some((view.at(at), at + 1));
    }
    let digit = |place| char::from(view.at(place)).to_digit(16);
    Some(((16 * digit(at + 4)? + digit(at + 5)?) as u8, at + 6))
}
