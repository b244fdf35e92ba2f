//! Finishes a record, whichever format it comes from: a row of a table, or an object of JSON or XML.

use serde::{Deserialize, Serialize};

use super::outline::ParsedBlock;
use super::warnings::{WarningCollector, WarningKind};

/// Marks a paragraph as a record, or a passage as a part of one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPartAnnotation {
    /// How many bytes at the start of the text are repeated from elsewhere, to identify the record that the rest
    /// belongs to.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lead: u32,
    /// Whether a record of several paragraphs begins here, or has ended before it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_passage: bool,
}

/// Warns if two of a record's values have the same name, because nobody can tell them apart then. Returns
/// the names that repeat, sorted.
pub(super) fn check_duplicate_names<'a>(
    mut names: Vec<&'a str>,
    warnings: &mut WarningCollector,
) -> Vec<&'a str> {
    names.sort_unstable();
    let runs = names.chunk_by(|one, other| one == other);
    let repeated: Vec<_> = runs.filter(|run| run.len() > 1).map(|run| run[0]).collect();
    warnings.add(
        WarningKind::RepeatedNames,
        usize::from(!repeated.is_empty()),
    );
    repeated
}

pub(super) fn row_block(text: String) -> ParsedBlock {
    ParsedBlock::Record(RecordPartAnnotation::default(), text)
}

fn is_zero(bytes: &u32) -> bool {
    *bytes == 0
}
