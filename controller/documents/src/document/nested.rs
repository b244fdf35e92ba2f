//! Reads a file within another one, such as an attachment, with the reader of its own format.
//!
//! Such a file gets neither LibreOffice nor a vision model. If it cannot be read, the outer file is kept,
//! with a warning.

use super::outline::ParsedBlock;
use super::warnings::{WarningCollector, WarningKind};
use super::{DocumentFormat, Error, Paragraph, ScannedPagePolicy};

/// The deepest nesting of files: enough for a report in an email that was forwarded three times.
const MAX_FILE_NESTING_DEPTH: usize = 4;

/// Returns no blocks for a file that cannot be read.
pub(super) fn read(
    format_hint: DocumentFormat,
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Vec<ParsedBlock> {
    let blocks = run_reader(warnings, |warnings| {
        super::read_blocks(
            format_hint,
            ScannedPagePolicy::Omit,
            file,
            &mut Vec::new(),
            warnings,
        )
    });
    blocks.unwrap_or_default()
}

/// Runs the reader of an inner file. Returns `None` if it fails, or if the file is nested too deeply.
pub(super) fn run_reader(
    warnings: &mut WarningCollector,
    reader: impl FnOnce(&mut WarningCollector) -> Result<Vec<ParsedBlock>, Error>,
) -> Option<Vec<ParsedBlock>> {
    let mut inner = WarningCollector::default();
    inner.nesting_depth = warnings.nesting_depth + 1;
    if inner.nesting_depth <= MAX_FILE_NESTING_DEPTH
        && let Ok(blocks) = reader(&mut inner)
    {
        warnings.merge_nested(inner);
        return Some(blocks);
    }
    warnings.add(WarningKind::EmbeddedObjects, 1);
    None
}

/// Puts finished paragraphs below further headings, outermost first. They lose their pages, because a
/// citation could not tell whose page it names.
pub(super) fn push_below_headings(
    titles: &[&str],
    paragraphs: Vec<Paragraph>,
    blocks: &mut Vec<ParsedBlock>,
) {
    if paragraphs.is_empty() {
        return;
    }
    for (level, title) in (1..).zip(titles) {
        blocks.push(ParsedBlock::Heading(level, (*title).to_owned()));
    }
    let mut current_heading = String::new();
    for Paragraph {
        heading,
        text,
        record,
        ..
    } in paragraphs
    {
        // The paragraphs' own headings become captions, which can end without another heading.
        if heading != current_heading {
            blocks.push(ParsedBlock::EndCaptions);
            let levels = (1..).zip(heading.split(" > "));
            blocks
                .extend(levels.map(|(level, title)| ParsedBlock::Caption(level, title.to_owned())));
            current_heading = heading;
        }
        blocks.push(match record {
            Some(record) => ParsedBlock::Record(record, text),
            None => ParsedBlock::Text(text),
        });
    }
    blocks.push(ParsedBlock::EndCaptions);
}
