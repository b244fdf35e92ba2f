//! Hides a list's values in a copy of a text, for a guard that must read all the rest.

use std::collections::HashMap;

use super::prompt::rewrite;
use super::{Mode, Screen};
use crate::{Findings, Labels, Pseudonyms, Verdict};

/// A text without the values of a list.
pub struct Disguise {
    pub text: String,
    /// The normal spelling of each number, by its label.
    numbers: HashMap<String, String>,
}

impl Screen {
    /// Like [`Screen::prompt`], but what would stop the text is masked too, and nothing is counted.
    pub fn disguise(
        self,
        text: &str,
        labels: &Labels,
        pseudonyms: Option<&mut Pseudonyms>,
    ) -> Disguise {
        let (_, mut found) = self.collect(Mode::Locate, text, &mut Findings::default());
        let mut numbers = HashMap::new();
        for one in found
            .iter_mut()
            .filter(|one| one.verdict != Verdict::Pseudonymize)
        {
            one.verdict = Verdict::Mask;
            if let Some(number) = &one.number {
                numbers.insert(
                    labels.of(number.kind, &number.value),
                    number.value.to_string(),
                );
            }
        }
        Disguise {
            text: rewrite(text, &found, labels, pseudonyms),
            numbers,
        }
    }
}

impl Disguise {
    /// Puts the numbers back for their labels in a changed copy.
    pub fn with_numbers(&self, changed: &str) -> String {
        let pieces = changed.split_inclusive(']').flat_map(|piece| {
            let (before, label) = piece.split_at(piece.rfind('[').unwrap_or(0));
            [
                before,
                self.numbers.get(label).map_or(label, String::as_str),
            ]
        });
        pieces.collect()
    }
}
