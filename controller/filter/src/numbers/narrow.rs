//! A copy of a text in which digits, Latin letters and the punctuation of numbers are ASCII.
//!
//! Invisible characters are left out. Escapes are read in plain text too, because applications paste
//! JSON into prompts, where the last digit of `\u53f7` would join the number after it.

use std::ops::Range;

use icu_properties::CodePointMapData;
use icu_properties::props::GeneralCategory;

use super::{NumberKind, begins_number};
use crate::escape;
use crate::fold::{Part, fold};

pub struct Narrow {
    bytes: Vec<u8>,
    /// Places in `bytes` with their positions in the whole text: the first, and one after each change.
    /// A place with invisible characters has them before and after these.
    anchors: Vec<(usize, usize)>,
    read: usize,
}

impl Narrow {
    pub fn new() -> Self {
        Self {
            bytes: Vec::new(),
            anchors: vec![(0, 0)],
            read: 0,
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// How many bytes of the whole text it has taken.
    pub fn read(&self) -> usize {
        self.read
    }

    /// The position of a place in the whole text.
    pub fn source(&self, place: usize) -> usize {
        if place == self.bytes.len() {
            return self.read;
        }
        let after = self.anchors.partition_point(|(at, _)| *at <= place);
        let (at, position) = self.anchors[after - 1];
        position + (place - at)
    }

    /// Where the letters and digits among some places are in the whole text.
    pub fn letters(&self, places: Range<usize>) -> Vec<Range<usize>> {
        let written = |place: usize| {
            let start = self.source(place);
            let after = self.anchors.partition_point(|(at, _)| *at <= place);
            let change = self.anchors.get(after).filter(|(at, _)| *at == place + 1);
            start..change.map_or(start + 1, |(_, end)| *end)
        };
        places
            .filter(|place| self.bytes[*place].is_ascii_alphanumeric())
            .map(written)
            .collect()
    }

    /// Takes all of a text but an incomplete escape.
    pub fn push(&mut self, text: &str, is_end: bool, is_wanted: &impl Fn(NumberKind) -> bool) {
        let (mut copied, mut next) = (0, 0);
        while let Some(skipped) = find_change(&text.as_bytes()[next..]) {
            let at = next + skipped;
            let written = text[at..].chars().next().expect("a character begins here");
            let read = match written {
                '\\' | '%' | '&' | '=' => unescape(&text[at..], is_end, is_wanted),
                _ => Some((written, written.len_utf8())),
            };
            let Some((c, length)) = read else {
                return self.copy(&text[copied..at]);
            };
            next = at + length;
            let narrowed = narrow(c);
            if narrowed != Some(written) || length != written.len_utf8() {
                self.copy(&text[copied..at]);
                self.replace(length, narrowed);
                copied = next;
            }
        }
        self.copy(&text[copied..]);
        if is_end {
            // No number spans a tab, should the text go on after a pause.
            self.replace(0, Some('\t'));
        }
    }

    /// Drops the first bytes, so that all places move.
    pub fn forget(&mut self, count: usize) {
        let first = (0, self.source(count));
        self.anchors.retain(|(at, _)| *at > count);
        self.anchors.iter_mut().for_each(|(at, _)| *at -= count);
        self.anchors.insert(0, first);
        self.bytes.drain(..count);
    }

    fn copy(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
        self.read += text.len();
    }

    fn replace(&mut self, length: usize, with: Option<char>) {
        if let Some(c) = with {
            self.bytes.extend(c.encode_utf8(&mut [0; 4]).bytes());
        } else if matches!(self.anchors[..], [.., (at, _), _] if at == self.bytes.len()) {
            self.anchors.pop();
        } else {
            self.anchors.push((self.bytes.len(), self.read));
        }
        self.read += length;
        self.anchors.push((self.bytes.len(), self.read));
    }
}

/// The character at a mark, and its length. Returns `None` if it needs more text.
fn unescape(
    text: &str,
    is_end: bool,
    is_wanted: &impl Fn(NumberKind) -> bool,
) -> Option<(char, usize)> {
    let read = escape::read(text, is_end, &|view, _, body| {
        begins_number(view, body, is_wanted)
    })?;
    Some(match read.invalid_bytes {
        // A byte of GBK, as in `%ba%c7`, must not join the number after it either.
        Some(bytes) => (char::REPLACEMENT_CHARACTER, bytes),
        None => (read.c, read.bytes),
    })
}

/// The first character that may change. Like `view::find`, it tests 16 bytes at once.
#[inline]
fn find_change(bytes: &[u8]) -> Option<usize> {
    // Everything but ASCII, continuation bytes, and U+4000 to U+9FFF, which are Chinese.
    let may_change =
        |byte: u8| escape::is_mark(byte) | ((byte >= 0xc0) & (byte.wrapping_sub(0xe4) > 5));
    let mut start = 0;
    while let Some(block) = bytes[start..].first_chunk::<18>() {
        let mut marks = [0; 16];
        for (at, mark) in marks.iter_mut().enumerate() {
            let (a, b, c) = (block[at], block[at + 1], block[at + 2]);
            // `、`, `。` and `，` are too frequent to stop at.
            let stays = (a == 0xe3) & (b == 0x80) & (c.wrapping_sub(0x81) < 2)
                | (a == 0xef) & (b == 0xbc) & (c == 0x8c);
            *mark = u8::from(may_change(a) & !stays);
        }
        match u128::from_le_bytes(marks) {
            0 => start += 16,
            marks => return Some(start + marks.trailing_zeros() as usize / 8),
        }
    }
    Some(start + bytes[start..].iter().position(|byte| may_change(*byte))?)
}

/// Returns `None` for an invisible character.
fn narrow(c: char) -> Option<char> {
    let category = || CodePointMapData::<GeneralCategory>::new().get(c);
    Some(match c {
        '，' | '。' | '、' | '：' | '；' => c,
        // An escaped quote ends no string.
        '"' => '“',
        '＠' | '﹫' => '@',
        '｡' => '。',
        '．' => '.',
        '＋' => '+',
        '＿' => '_',
        '％' => '%',
        '／' => '/',
        '（' => '(',
        '）' => ')',
        '×' => 'x',
        '¥' | '￥' | '＄' | '€' | '£' => '$',
        '\u{2010}'..='\u{2013}' | '−' | '－' | '﹣' => '-',
        '—' | '·' | '•' | '・' => ' ',
        _ if !c.is_ascii() && c.is_whitespace() => ' ',
        _ => match fold(c) {
            [] => return None,
            // `①` and `²` number a list or a footnote, and are no part of the digits beside them.
            [Part::Spaced(_)] if category() == GeneralCategory::OtherNumber => c,
            [Part::Spaced(folded)] if folded.is_ascii() => *folded,
            _ => c,
        },
    })
}
