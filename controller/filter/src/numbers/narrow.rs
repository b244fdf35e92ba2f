//! A copy of a text in which digits, Latin letters and the punctuation of numbers are ASCII.
//!
//! Invisible characters are left out. Escapes are read in plain text too, because applications paste
//! JSON into prompts, where the last digit of `\u53f7` would join the number after it.

use std::ops::Range;

use icu_properties::CodePointMapData;
use icu_properties::props::GeneralCategory;

use super::{PiiKind, pii_begins_in};
use crate::escape;
use crate::fold::{FoldedChar, fold};

pub struct AsciiFoldedText {
    bytes: Vec<u8>,
    /// Offsets in `bytes` with their positions in the whole text: the first, and one after each change. An offset with
    /// invisible characters has an anchor before them and one after them.
    anchors: Vec<FoldedToSourceOffset>,
    consumed_bytes: usize,
}

struct FoldedToSourceOffset {
    /// In the normalized bytes.
    offset: usize,
    /// In the whole text.
    position: usize,
}

impl AsciiFoldedText {
    pub fn new() -> Self {
        Self {
            bytes: Vec::new(),
            anchors: vec![FoldedToSourceOffset {
                offset: 0,
                position: 0,
            }],
            consumed_bytes: 0,
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// How many bytes of the whole text have been consumed.
    pub fn consumed_bytes(&self) -> usize {
        self.consumed_bytes
    }

    /// Maps an offset in `bytes` to its position in the whole text.
    pub fn source_position(&self, offset: usize) -> usize {
        if offset == self.bytes.len() {
            return self.consumed_bytes;
        }
        let after = self
            .anchors
            .partition_point(|anchor| anchor.offset <= offset);
        let anchor = &self.anchors[after - 1];
        anchor.position + (offset - anchor.offset)
    }

    /// Where some offsets are in the whole text, without the invisible characters before and after them.
    pub fn source_span(&self, offsets: Range<usize>) -> Range<usize> {
        let first = self
            .anchors
            .partition_point(|anchor| anchor.offset < offsets.end);
        let end = match self.anchors.get(first) {
            Some(anchor) if anchor.offset == offsets.end => anchor.position,
            _ => self.source_position(offsets.end),
        };
        self.source_position(offsets.start)..end
    }

    /// Where the letters and digits among some offsets are in the whole text.
    pub fn letter_spans(&self, offsets: Range<usize>) -> Vec<Range<usize>> {
        offsets
            .filter(|offset| self.bytes[*offset].is_ascii_alphanumeric())
            .map(|offset| self.source_span(offset..offset + 1))
            .collect()
    }

    /// Takes all of a text but an incomplete escape.
    pub fn push(&mut self, text: &str, is_end: bool, is_enabled: &impl Fn(PiiKind) -> bool) {
        let mut copied = 0;
        let mut next = 0;
        while let Some(skipped) = find_change(&text.as_bytes()[next..]) {
            let at = next + skipped;
            let raw = text[at..].chars().next().expect("a character begins here");
            let decoded = match raw {
                ..='\x7f' => unescape(&text[at..], is_end, is_enabled),
                _ => Some((raw, raw.len_utf8())),
            };
            let Some((c, length)) = decoded else {
                return self.push_unchanged(&text[copied..at]);
            };
            next = at + length;
            let narrowed = normalize_char(c);
            if narrowed != Some(raw) || length != raw.len_utf8() {
                self.push_unchanged(&text[copied..at]);
                self.push_replacement(length, narrowed);
                copied = next;
            }
        }
        self.push_unchanged(&text[copied..]);
        if is_end {
            // No number spans a tab, should the text go on after a pause.
            self.push_replacement(0, Some('\t'));
        }
    }

    /// Drops the first bytes, so that all offsets move.
    pub fn discard_prefix(&mut self, count: usize) {
        let first = FoldedToSourceOffset {
            offset: 0,
            position: self.source_position(count),
        };
        self.anchors.retain(|anchor| anchor.offset > count);
        self.anchors
            .iter_mut()
            .for_each(|anchor| anchor.offset -= count);
        self.anchors.insert(0, first);
        self.bytes.drain(..count);
    }

    fn push_unchanged(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
        self.consumed_bytes += text.len();
    }

    fn push_replacement(&mut self, length: usize, replacement: Option<char>) {
        if let Some(c) = replacement {
            self.bytes.extend(c.encode_utf8(&mut [0; 4]).bytes());
        } else if matches!(&self.anchors[..], [.., anchor, _] if anchor.offset == self.bytes.len())
        {
            self.anchors.pop();
        } else {
            self.push_anchor();
        }
        self.consumed_bytes += length;
        self.push_anchor();
    }

    fn push_anchor(&mut self) {
        self.anchors.push(FoldedToSourceOffset {
            offset: self.bytes.len(),
            position: self.consumed_bytes,
        });
    }
}

/// The character at a mark, and its length. Returns `None` if it needs more text.
fn unescape(
    text: &str,
    is_end: bool,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<(char, usize)> {
    let decoded = escape::decode_at_start(text, is_end, &|view, _, body| {
        pii_begins_in(view, body, is_enabled)
    })?;
    Some(match decoded.invalid_bytes {
        // A byte of GBK, as in `%ba%c7`, must not join the number after it either.
        Some(bytes) => (char::REPLACEMENT_CHARACTER, bytes),
        None => (decoded.c, decoded.bytes),
    })
}

/// The first character that may change. Like `view::find_byte`, it tests 16 bytes at once.
#[inline]
fn find_change(bytes: &[u8]) -> Option<usize> {
    // Everything but ASCII, continuation bytes, and U+4000 to U+9FFF, which are Chinese.
    let may_change = |byte: u8| {
        escape::may_begin_escape(byte) | ((byte >= 0xc0) & (byte.wrapping_sub(0xe4) > 5))
    };
    let mut start = 0;
    while let Some(block) = bytes[start..].first_chunk::<18>() {
        let mut marks = [0; 16];
        for (at, mark) in marks.iter_mut().enumerate() {
            let a = block[at];
            let b = block[at + 1];
            let c = block[at + 2];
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
fn normalize_char(c: char) -> Option<char> {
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
        '＄' => '$',
        '¥' | '￥' | '€' | '£' => '¥',
        escape::COLOUR_CODE => return None,
        escape::PATTERN_GAP => ' ',
        '\u{2010}'..='\u{2013}' | '−' | '－' | '﹣' => '-',
        '—' | '·' | '•' | '・' => ' ',
        _ if !c.is_ascii() && c.is_whitespace() => ' ',
        _ => match fold(c) {
            [] => return None,
            // `①` and `²` number a list or a footnote, and are no part of the digits beside them.
            [FoldedChar::Spaced(_)] if category() == GeneralCategory::OtherNumber => c,
            [FoldedChar::Spaced(folded)] if folded.is_ascii() => *folded,
            _ => c,
        },
    })
}
