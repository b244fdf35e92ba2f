//! Reads around a place in an incomplete text, and notices if the answer depends on what is missing.

use std::cell::Cell;
use std::ops::Range;

/// The longest run that is followed. It is also the longest name or label in a mail address.
pub const WORD_BYTES: usize = 64;

/// A text with zeros before and after it.
pub struct View<'a> {
    bytes: &'a [u8],
    is_exhausted: Cell<bool>,
}

impl<'a> View<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            is_exhausted: Cell::new(false),
        }
    }

    /// Whether anything has looked beyond the end.
    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted.get()
    }

    pub fn at(&self, place: usize) -> u8 {
        self.bytes.get(place).copied().unwrap_or_else(|| {
            self.is_exhausted.set(true);
            0
        })
    }

    pub fn before(&self, place: usize) -> u8 {
        place.checked_sub(1).map_or(0, |place| self.at(place))
    }

    /// Bytes that have been looked at.
    pub fn slice(&self, range: Range<usize>) -> &'a [u8] {
        &self.bytes[range]
    }

    /// Whether `text` stands at a place, in either case.
    pub fn has(&self, place: usize, text: &str) -> bool {
        (place..)
            .zip(text.bytes())
            .all(|(place, byte)| self.at(place).eq_ignore_ascii_case(&byte))
    }

    /// The end of the run that begins at a place.
    pub fn forward(&self, place: usize, belongs: impl Fn(u8) -> bool) -> usize {
        let limit = place + WORD_BYTES;
        (place..limit)
            .find(|at| !belongs(self.at(*at)))
            .unwrap_or(limit)
    }

    /// The beginning of the run that ends before a place.
    pub fn back(&self, place: usize, belongs: impl Fn(u8) -> bool) -> usize {
        let before = self.bytes[place.saturating_sub(WORD_BYTES)..place].iter();
        place - before.rev().take_while(|byte| belongs(**byte)).count()
    }

    /// How many digits stand at a place.
    pub fn digits(&self, place: usize) -> usize {
        self.forward(place, |byte| byte.is_ascii_digit()) - place
    }
}

/// Like `position`, but a `wanted` without branches is compiled to test 16 bytes at once.
#[inline]
pub fn find(bytes: &[u8], wanted: impl Fn(u8) -> bool) -> Option<usize> {
    let (blocks, rest) = bytes.as_chunks::<16>();
    for (index, block) in blocks.iter().enumerate() {
        if block.iter().fold(false, |any, byte| any | wanted(*byte)) {
            let marks = u128::from_le_bytes(block.map(|byte| u8::from(wanted(byte))));
            return Some(16 * index + marks.trailing_zeros() as usize / 8);
        }
    }
    Some(16 * blocks.len() + rest.iter().position(|byte| wanted(*byte))?)
}

/// Whether a byte can be in the name of a mail address. All bytes of a JSON number can.
pub fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'%' | b'+' | b'-' | b'\'')
}
