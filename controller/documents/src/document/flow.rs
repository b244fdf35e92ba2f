//! Buffers the paragraphs and tables of Word and HTML until their neighbours are known. The neighbours decide what is a
//! caption, and of which table.

use super::Error;
use super::caption;
use super::caption::sides::{self, CaptionMatchingRole, CaptionSide};
use super::outline::ParsedBlock;
use super::table::{TableRow, TableWriter};
use super::warnings::WarningCollector;

pub(super) enum BufferedParagraphOrTable {
    Block(ParsedBlock),
    Paragraph(FlowParagraph),
    Table {
        rows: Vec<TableRow>,
        /// Whether the paragraph before it is known to be its caption.
        has_caption: bool,
    },
}

/// A paragraph with text.
#[derive(Default)]
pub(super) struct FlowParagraph {
    pub text: String,
    pub is_bold: bool,
    /// In points. HTML leaves it at 0.
    pub font_size: f64,
    /// Its level, if its style makes it a heading.
    pub heading_level: Option<usize>,
    /// Whether it must stay on one page with what follows.
    pub keeps_with_next: bool,
}

/// Moves captions from below their tables to above them, and keeps doubtful ones from becoming the heading of a table.
pub(super) fn place_captions(
    items: Vec<BufferedParagraphOrTable>,
) -> Vec<BufferedParagraphOrTable> {
    if !items
        .iter()
        .any(|item| matches!(item, BufferedParagraphOrTable::Table { .. }))
    {
        return items;
    }
    let roles: Vec<_> = (0..items.len())
        .map(|at| captioning_role(&items[at..]))
        .collect();
    let mut sides = sides::decide_sides(&roles);
    sides.sort_by_key(|(at, _)| *at);
    let mut sides = sides.into_iter().peekable();

    let mut placed = Vec::with_capacity(items.len());
    for (at, item) in items.into_iter().enumerate() {
        match (sides.next_if(|(next, _)| *next == at), item) {
            (Some((_, CaptionSide::Below(table))), item) => {
                placed.insert(placed.len() - (at - table), item)
            }
            (Some(_), BufferedParagraphOrTable::Paragraph(paragraph)) => {
                placed.extend(
                    [ParsedBlock::Text(paragraph.text), ParsedBlock::EndCaptions]
                        .map(BufferedParagraphOrTable::Block),
                );
            }
            (_, item) => placed.push(item),
        }
    }
    placed
}

pub(super) fn into_blocks(
    items: Vec<BufferedParagraphOrTable>,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let mut blocks = Vec::with_capacity(items.len());
    let mut follows_bold = false;
    for item in items {
        let is_bold =
            matches!(&item, BufferedParagraphOrTable::Paragraph(paragraph) if paragraph.is_bold);
        match item {
            BufferedParagraphOrTable::Block(block) => blocks.push(block),
            BufferedParagraphOrTable::Paragraph(FlowParagraph {
                text,
                heading_level: Some(level),
                ..
            }) => blocks.push(ParsedBlock::Heading(level, text)),
            BufferedParagraphOrTable::Paragraph(paragraph) => {
                blocks.push(ParsedBlock::Text(paragraph.text))
            }
            BufferedParagraphOrTable::Table { rows, has_caption } => {
                let mut writer =
                    TableWriter::with_preceding_titles(&mut blocks, follows_bold || has_caption);
                for row in rows {
                    writer.push(row, &mut blocks, warnings)?;
                }
                writer.finish(&mut blocks, warnings)?;
                // The table's last row must not become the title of the next table.
                blocks.push(ParsedBlock::EndCaptions);
            }
        }
        follows_bold = is_bold;
    }
    Ok(blocks)
}

/// The role of the first item.
fn captioning_role(items: &[BufferedParagraphOrTable]) -> CaptionMatchingRole {
    match items {
        [
            BufferedParagraphOrTable::Paragraph(_),
            BufferedParagraphOrTable::Table {
                has_caption: true, ..
            },
            ..,
        ] => CaptionMatchingRole::Boundary,
        [
            BufferedParagraphOrTable::Table {
                has_caption: false, ..
            },
            ..,
        ] => CaptionMatchingRole::Table,
        [BufferedParagraphOrTable::Paragraph(paragraph), ..]
            if paragraph.heading_level.is_none() =>
        {
            caption::classify(
                paragraph.text.trim(),
                paragraph.is_bold,
                paragraph.keeps_with_next,
            )
        }
        [BufferedParagraphOrTable::Block(ParsedBlock::Text(_)), ..] => CaptionMatchingRole::Skipped,
        _ => CaptionMatchingRole::Boundary,
    }
}
