//! Redacts a word list's values in a copy of a text, for a guard that must read all the rest.

use std::collections::HashMap;

use super::prompt::rewrite;
use super::{FilterPassPurpose, TextFilter};
use crate::{FilterFindings, FilterVerdict, MaskLabeler, PseudonymTable};

/// A text without the values of a list.
pub struct RedactedText {
    pub text: String,
    /// The normalized spelling of each number, by its label.
    numbers_by_label: HashMap<String, String>,
}

impl TextFilter {
    /// Like [`TextFilter::check_prompt`], but what would stop the text is masked too, and nothing is counted.
    pub fn redact(
        self,
        text: &str,
        labeler: &MaskLabeler,
        pseudonyms: Option<&mut PseudonymTable>,
    ) -> RedactedText {
        let (_, mut matches) = self.collect(
            FilterPassPurpose::Locate,
            text,
            &mut FilterFindings::default(),
        );
        let mut numbers_by_label = HashMap::new();
        for confirmed in matches
            .iter_mut()
            .filter(|confirmed| confirmed.verdict != FilterVerdict::Pseudonymize)
        {
            confirmed.verdict = FilterVerdict::Mask;
            if let Some(number) = &confirmed.pii {
                numbers_by_label.insert(
                    labeler.label_for(number.kind, &number.value),
                    number.value.to_string(),
                );
            }
        }
        RedactedText {
            text: rewrite(text, &matches, &[], labeler, pseudonyms),
            numbers_by_label,
        }
    }
}

impl RedactedText {
    /// Puts the numbers back for their labels in a changed copy.
    pub fn restore_numbers(&self, changed: &str) -> String {
        let pieces = changed.split_inclusive(']').flat_map(|piece| {
            let (before, label) = piece.split_at(piece.rfind('[').unwrap_or(0));
            [
                before,
                self.numbers_by_label
                    .get(label)
                    .map_or(label, String::as_str),
            ]
        });
        pieces.collect()
    }
}
