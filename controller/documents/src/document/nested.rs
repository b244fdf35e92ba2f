//! Reads a file within another one, such as an attachment, with the reader of its own format.
//!
//! Such a file gets neither LibreOffice nor a vision model. If it cannot be read, the outer file is kept,
//! with a warning.

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::{Error, Format, Paragraph, Scans};

/// The most files around a file: enough for a report in an email that was forwarded three times.
const DEPTH: usize = 4;

/// Returns no blocks for a file that cannot be read.
pub(super) fn read(named: Format, file: &[u8], gaps: &mut Gaps) -> Vec<Block> {
    let blocks = within(gaps, |gaps| {
        super::blocks(named, Scans::Omit, file, &mut Vec::new(), gaps)
    });
    blocks.unwrap_or_default()
}

/// Runs the reader of an inner file. Returns `None` if it fails, or if the file is nested too deeply.
pub(super) fn within(
    gaps: &mut Gaps,
    reader: impl FnOnce(&mut Gaps) -> Result<Vec<Block>, Error>,
) -> Option<Vec<Block>> {
    let mut inner = Gaps::default();
    inner.depth = gaps.depth + 1;
    if inner.depth <= DEPTH
        && let Ok(blocks) = reader(&mut inner)
    {
        gaps.absorb(inner);
        return Some(blocks);
    }
    gaps.add(Gap::Objects, 1);
    None
}

/// Puts finished paragraphs below further headings, outermost first. They lose their pages, because a
/// citation could not tell whose page it names.
pub(super) fn below(titles: &[&str], paragraphs: Vec<Paragraph>, blocks: &mut Vec<Block>) {
    if paragraphs.is_empty() {
        return;
    }
    for (level, title) in (1..).zip(titles) {
        blocks.push(Block::Heading(level, (*title).to_owned()));
    }
    let mut current = String::new();
    for Paragraph {
        heading,
        text,
        record,
        ..
    } in paragraphs
    {
        // As captions, their own headings end without another one.
        if heading != current {
            blocks.push(Block::EndCaptions);
            let levels = (1..).zip(heading.split(" > "));
            blocks.extend(levels.map(|(level, title)| Block::Caption(level, title.to_owned())));
            current = heading;
        }
        blocks.push(match record {
            Some(record) => Block::Record(record, text),
            None => Block::Text(text),
        });
    }
    blocks.push(Block::EndCaptions);
}
