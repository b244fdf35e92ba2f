//! The labels that stand for masked numbers in a prompt, such as `[mobileKXVBTRMZQPLD]`.
//!
//! A label is a keyed hash of the number. Counting the numbers of a request would be shorter, but a
//! stored turn's first number would then be mistaken for that of the next request. A label is one word
//! without digits, so no term or number is found in it when it is checked again.

use std::ops::Range;
use std::sync::Arc;

use crate::PiiKind;

/// 51 bits: two of a thousand numbers share a label once in eight billion times.
const PII_MASK_LABEL_HASH_LETTERS: usize = 12;
pub const CONSONANT_ALPHABET: &[u8] = b"BCDFGHJKLMNPQRSTVWXZ";

type KeyedHashFn = dyn Fn(&[u8]) -> [u8; 16] + Send + Sync;

/// Makes the labels that replace masked personal numbers.
#[derive(Clone)]
pub struct MaskLabeler(Arc<KeyedHashFn>);

impl MaskLabeler {
    /// The hash needs a secret key, because there are few enough numbers to try them all.
    pub fn new(keyed_hash: impl Fn(&[u8]) -> [u8; 16] + Send + Sync + 'static) -> Self {
        Self(Arc::new(keyed_hash))
    }

    /// The label of a number. `value` is its normalized spelling.
    pub(crate) fn label_for(&self, kind: PiiKind, value: &str) -> String {
        let hash = u128::from_le_bytes(self.0(value.as_bytes()));
        format!(
            "[{}{}]",
            kind.short_name(),
            encode_as_consonants(hash, PII_MASK_LABEL_HASH_LETTERS)
        )
    }
}

/// A regular expression that matches every label.
pub fn label_pattern() -> String {
    let nouns = PiiKind::ALL.map(PiiKind::short_name).join("|");
    format!(r"\[({nouns})[A-Z]{{{PII_MASK_LABEL_HASH_LETTERS}}}\]")
}

/// Whether a text has a label. It may be from an earlier turn.
pub fn contains_label(text: &str) -> bool {
    label_spans(text).next().is_some()
}

pub fn label_spans(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices('[').filter_map(|(start, _)| {
        let inside = &text[start + 1..];
        let hash = PiiKind::ALL
            .into_iter()
            .find_map(|kind| inside.strip_prefix(kind.short_name()))?;
        let (letters, after) = hash.split_at_checked(PII_MASK_LABEL_HASH_LETTERS)?;
        let rest = after.strip_prefix(']')?;
        let is_hash = letters.bytes().all(|byte| byte.is_ascii_uppercase());
        is_hash.then_some(start..text.len() - rest.len())
    })
}

/// Writes the low digits of a number as letters that spell no word.
pub fn encode_as_consonants(mut number: u128, count: usize) -> String {
    let base = CONSONANT_ALPHABET.len() as u128;
    let letter = |_| {
        let digit = number % base;
        number /= base;
        char::from(CONSONANT_ALPHABET[digit as usize])
    };
    (0..count).map(letter).collect()
}
