//! Reads around an offset in an incomplete text, and notices if the result depends on what is missing.

use std::cell::Cell;
use std::ops::Range;

/// The longest run that is followed. It is also the longest local part or domain label in a mail address.
pub const MAX_PII_SCAN_RUN_BYTES: usize = 64;

/// The part of a text that has arrived so far. Bytes before and after it read as zeros.
pub struct ZeroPaddedPartialText<'a> {
    bytes: &'a [u8],
    has_read_past_end: Cell<bool>,
}

impl<'a> ZeroPaddedPartialText<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            has_read_past_end: Cell::new(false),
        }
    }

    /// Whether any byte beyond the end has been read.
    pub fn has_read_past_end(&self) -> bool {
        self.has_read_past_end.get()
    }

    pub fn at(&self, offset: usize) -> u8 {
        self.bytes.get(offset).copied().unwrap_or_else(|| {
            self.has_read_past_end.set(true);
            0
        })
    }

    pub fn before(&self, offset: usize) -> u8 {
        offset.checked_sub(1).map_or(0, |offset| self.at(offset))
    }

    /// A range of bytes that have already been read.
    pub fn slice(&self, range: Range<usize>) -> &'a [u8] {
        &self.bytes[range]
    }

    /// Whether `text` stands at an offset, in either case.
    pub fn matches_at(&self, offset: usize, text: &str) -> bool {
        (offset..)
            .zip(text.bytes())
            .all(|(offset, byte)| self.at(offset).eq_ignore_ascii_case(&byte))
    }

    /// The end of the run that begins at an offset.
    pub fn run_end(&self, offset: usize, belongs: impl Fn(u8) -> bool) -> usize {
        let limit = offset + MAX_PII_SCAN_RUN_BYTES;
        (offset..limit)
            .find(|at| !belongs(self.at(*at)))
            .unwrap_or(limit)
    }

    /// The beginning of the run that ends before an offset.
    pub fn run_start(&self, offset: usize, belongs: impl Fn(u8) -> bool) -> usize {
        let before = self.bytes[offset.saturating_sub(MAX_PII_SCAN_RUN_BYTES)..offset].iter();
        offset - before.rev().take_while(|byte| belongs(**byte)).count()
    }

    /// How many digits stand at an offset.
    pub fn digit_count(&self, offset: usize) -> usize {
        self.run_end(offset, |byte| byte.is_ascii_digit()) - offset
    }
}

/// Like `position`, but a `predicate` without branches is compiled to test 16 bytes at once.
#[inline]
pub fn find_byte(bytes: &[u8], predicate: impl Fn(u8) -> bool) -> Option<usize> {
    let (blocks, rest) = bytes.as_chunks::<16>();
    for (index, block) in blocks.iter().enumerate() {
        if block.iter().fold(false, |any, byte| any | predicate(*byte)) {
            let marks = u128::from_le_bytes(block.map(|byte| u8::from(predicate(byte))));
            return Some(16 * index + marks.trailing_zeros() as usize / 8);
        }
    }
    Some(16 * blocks.len() + rest.iter().position(|byte| predicate(*byte))?)
}

/// Whether a byte can be in the local part of a mail address. All bytes of a JSON number can.
pub fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'%' | b'+' | b'-' | b'\'')
}
