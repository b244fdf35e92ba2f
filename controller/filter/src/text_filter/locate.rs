//! Says where a word list's values are in a text, for a caller that cuts the text between them.

use std::ops::Range;

use super::prompt::covering_span;
use super::{FilterPassPurpose, FoundValues, TextFilter};
use crate::{FilterFindings, FilterVerdict};

impl TextFilter {
    /// The bytes and the verdict of each value that is more than flagged, in the order in which they begin. No value
    /// stops the search, and nothing is counted. Adds to `found`, also what the caller then cuts out.
    pub fn locate(self, text: &str, found: &mut FoundValues) -> Vec<(Range<usize>, FilterVerdict)> {
        let (_, matches) = self.collect(
            FilterPassPurpose::Locate,
            text,
            &mut FilterFindings::default(),
        );
        found.add(text, &matches);
        matches
            .iter()
            .map(|confirmed| (covering_span(&confirmed.letters), confirmed.verdict))
            .collect()
    }
}
