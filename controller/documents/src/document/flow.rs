//! Holds the paragraphs and tables of Word and HTML until their neighbours are known, which decide what is a
//! caption, and of which table.

use super::Error;
use super::caption;
use super::caption::sides::{self, Kind, Side};
use super::gaps::Gaps;
use super::outline::Block;
use super::table::{Row, Writer};

pub(super) enum Item {
    Block(Block),
    Line(Line),
    Table {
        rows: Vec<Row>,
        /// Whether the line before it is known to be its caption.
        has_caption: bool,
    },
}

/// A paragraph with text.
#[derive(Default)]
pub(super) struct Line {
    pub text: String,
    pub is_bold: bool,
    /// In points. HTML leaves it at 0.
    pub size: f64,
    /// Its level, if its style makes it a heading.
    pub level: Option<usize>,
    /// Whether it must stay on one page with what follows.
    pub keeps_with_next: bool,
}

/// Moves captions from below their tables to above them, and keeps doubtful ones from heading anything.
pub(super) fn place_captions(items: Vec<Item>) -> Vec<Item> {
    if !items.iter().any(|item| matches!(item, Item::Table { .. })) {
        return items;
    }
    let kinds: Vec<_> = (0..items.len()).map(|at| kind(&items[at..])).collect();
    let mut sides = sides::decide(&kinds);
    sides.sort_by_key(|(at, _)| *at);
    let mut sides = sides.into_iter().peekable();

    let mut placed = Vec::with_capacity(items.len());
    for (at, item) in items.into_iter().enumerate() {
        match (sides.next_if(|(next, _)| *next == at), item) {
            (Some((_, Side::Below(table))), item) => {
                placed.insert(placed.len() - (at - table), item)
            }
            (Some(_), Item::Line(line)) => {
                placed.extend([Block::Text(line.text), Block::EndCaptions].map(Item::Block));
            }
            (_, item) => placed.push(item),
        }
    }
    placed
}

pub(super) fn write(items: Vec<Item>, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let mut blocks = Vec::with_capacity(items.len());
    let mut follows_bold = false;
    for item in items {
        let is_bold = matches!(&item, Item::Line(line) if line.is_bold);
        match item {
            Item::Block(block) => blocks.push(block),
            Item::Line(Line {
                text,
                level: Some(level),
                ..
            }) => blocks.push(Block::Heading(level, text)),
            Item::Line(line) => blocks.push(Block::Text(line.text)),
            Item::Table { rows, has_caption } => {
                let mut writer = Writer::below_titles(&mut blocks, follows_bold || has_caption);
                for row in rows {
                    writer.push(row, &mut blocks, gaps)?;
                }
                writer.finish(&mut blocks, gaps)?;
                // Its last row is no title of the next table.
                blocks.push(Block::EndCaptions);
            }
        }
        follows_bold = is_bold;
    }
    Ok(blocks)
}

/// That of the first item.
fn kind(items: &[Item]) -> Kind {
    match items {
        [
            Item::Line(_),
            Item::Table {
                has_caption: true, ..
            },
            ..,
        ] => Kind::End,
        [
            Item::Table {
                has_caption: false, ..
            },
            ..,
        ] => Kind::Table,
        [Item::Line(line), ..] if line.level.is_none() => {
            caption::kind(line.text.trim(), line.is_bold, line.keeps_with_next)
        }
        [Item::Block(Block::Text(_)), ..] => Kind::Skipped,
        _ => Kind::End,
    }
}
