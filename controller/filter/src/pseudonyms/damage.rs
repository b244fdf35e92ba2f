//! Recognizes a placeholder that a model has miscopied. Its value cannot be put back, so no tool may get it.
//!
//! Either the end of its tag is still whole, or its noun and counter are. A word such as `ID1` is also ordinary text,
//! so it does not count if the request has it too.

use super::PseudonymTable;
use crate::decoded_copy::decode_all;
use crate::view::ZeroPaddedPartialText;

/// One slip leaves this many letters of a tag in a row.
const TAG_FRAGMENT_BYTES: usize = 3;
/// How far after a counter the rest of a tag is looked for.
const TAG_SEARCH_BYTES: usize = 12;

impl PseudonymTable {
    /// Whether an answer has what is left of a placeholder. Its values must not have been put back yet.
    pub fn has_damaged_placeholder(&self, answer: &str) -> bool {
        if self.is_empty() {
            return false;
        }
        let rest = self.blank_placeholders(answer);
        let is_new = |word: &String| !self.lookalikes.contains(word);
        rest.to_ascii_lowercase().contains(&self.shared_tag)
            || self.find_lookalikes(&rest).iter().any(is_new)
    }

    /// Remembers the words of a request that an answer may repeat. The text's placeholders must be blanked.
    pub(crate) fn note_lookalikes(&mut self, text: &str) {
        let words = self.find_lookalikes(text);
        self.lookalikes.extend(words);
    }

    /// The words that begin with the noun and the counter of a placeholder, in capitals or before a part of its tag.
    fn find_lookalikes(&self, text: &str) -> Vec<String> {
        let text = decode_all(text);
        let bytes = text.as_bytes();
        let lookalike = |start: usize| {
            let view = ZeroPaddedPartialText::new(&bytes[start..]);
            let (entry, stem_bytes) = self.parse_stem(&view)?;
            let (stem, rest) = bytes[start..].split_at(stem_bytes);
            let is_in_capitals = !stem.iter().any(u8::is_ascii_lowercase)
                && !bytes[..start].last().is_some_and(u8::is_ascii_alphabetic);
            let after = rest[..rest.len().min(TAG_SEARCH_BYTES)].to_ascii_lowercase();
            let mut fragments = entry.tag.as_bytes().windows(TAG_FRAGMENT_BYTES);
            let has_tag = fragments
                .any(|fragment| after.windows(TAG_FRAGMENT_BYTES).any(|it| it == fragment));
            let word = view.slice(0..view.run_end(0, |byte| byte.is_ascii_alphanumeric()));
            (is_in_capitals || has_tag).then(|| String::from_utf8_lossy(word).into_owned())
        };
        (0..bytes.len()).filter_map(lookalike).collect()
    }
}
