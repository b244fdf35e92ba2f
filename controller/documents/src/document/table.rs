//! Writes each row of a table as a paragraph. Every value gets the name of its column, because the row
//! may end up far from the table's head.
//!
//! A table without a head, such as a form, keeps the places of its empty cells instead. If the first
//! row may be either, the others quote it without pairing its cells with theirs, and there is a warning.

mod head;

use std::collections::BTreeSet;
use std::ops::Range;

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::{Error, TEXT_BYTES};

/// As many as Excel has.
pub(super) const COLUMNS: usize = 16_384;

#[derive(Debug, Clone, Default)]
pub(super) struct Cell {
    pub text: String,
    pub columns: Range<usize>,
    pub is_bold: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Row {
    /// From left to right. Empty ones may be missing.
    pub cells: Vec<Cell>,
    /// Whether the document says that this row names the columns.
    pub is_head: bool,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub rows: Vec<Row>,
    /// Whether its format usually has a head, as CSV does.
    pub expects_head: bool,
    /// The rows that name the columns. Set it to continue a table from the previous page.
    pub head: Vec<Row>,
}

impl Cell {
    pub fn new(column: usize, span: usize, text: &str) -> Self {
        let column = column.min(COLUMNS);
        Self {
            text: text.split_whitespace().collect::<Vec<_>>().join(" "),
            columns: column..column + span.clamp(1, COLUMNS),
            ..Self::default()
        }
    }
}

impl Row {
    pub fn new(cells: Vec<Cell>) -> Self {
        Self {
            cells,
            is_head: false,
        }
    }

    pub fn at(&self, column: usize) -> Option<&Cell> {
        let index = self
            .cells
            .partition_point(|cell| cell.columns.end <= column);
        self.cells
            .get(index)
            .filter(|cell| cell.columns.contains(&column))
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(|cell| &*cell.text)
    }
}

impl Table {
    /// Appends the rows to `blocks`, and returns the head.
    pub fn write(mut self, blocks: &mut Vec<Block>, gaps: &mut Gaps) -> Result<Vec<Row>, Error> {
        for row in &mut self.rows {
            row.cells.retain(|cell| !cell.text.is_empty());
            if row.cells.iter().any(|cell| cell.columns.start >= COLUMNS) {
                return Err(Error::TooLarge("16,384 columns"));
            }
        }
        head::widen_groups(&mut self.rows);
        let mut head = std::mem::take(&mut self.head);
        let mut bytes = 0;
        for (index, rows) in head::parts(&self.rows).into_iter().enumerate() {
            let columns: BTreeSet<_> = rows
                .iter()
                .flat_map(|row| &row.cells)
                .map(|cell| cell.columns.start)
                .collect();
            let mut body = &rows[..];
            if index > 0 || head.is_empty() || head::stands_out(&rows) {
                let found = head::find(&rows, self.expects_head);
                body = &rows[found.end..];
                head = rows[found.clone()].iter().copied().cloned().collect();
                gaps.add(
                    Gap::TableHeads,
                    head::is_doubtful(&head, body, self.expects_head).into(),
                );

                // A name above an empty column would be lost.
                let is_used = |name: &Cell| {
                    body.iter()
                        .any(|row| row.cells.len() > 1 && row.at(name.columns.start).is_some())
                };
                let all_used = head.iter().flat_map(|row| &row.cells).all(is_used);
                for row in &rows[..if all_used { found.start } else { found.end }] {
                    blocks.push(Block::Text(row.texts().collect::<Vec<_>>().join("; ")));
                }
            }
            let is_likely = head::is_likely(&head, body);
            for row in body {
                let text = match &row.cells[..] {
                    _ if head.iter().any(|names| names.texts().eq(row.texts())) => continue,
                    [only] if columns.first() == Some(&only.columns.start) => only.text.clone(),
                    _ if head.is_empty() => by_place(row, &columns),
                    _ if is_likely => by_name(row, &head),
                    _ => format!(
                        "{} (first row: {})",
                        by_place(row, &columns),
                        by_place(&head[0], &columns)
                    ),
                };
                bytes += text.len();
                if bytes > TEXT_BYTES {
                    return Err(Error::TooLarge("64 MiB of text"));
                }
                blocks.push(Block::Text(text));
            }
        }
        Ok(head)
    }
}

fn by_place(row: &Row, columns: &BTreeSet<usize>) -> String {
    let mut texts = Vec::new();
    let mut next = 0;
    for cell in &row.cells {
        texts.extend(
            columns
                .range(next..cell.columns.start.max(next))
                .map(|_| ""),
        );
        texts.push(&cell.text);
        next = cell.columns.end;
    }
    texts.join("; ")
}

fn by_name(row: &Row, head: &[Row]) -> String {
    let mut texts = Vec::new();
    for cell in &row.cells {
        let mut levels: Vec<_> = head
            .iter()
            .map(|names| head::above(names, cell).join(", "))
            .collect();
        levels.retain(|name| !name.is_empty());
        levels.dedup();
        texts.push(match &*levels.join(" ") {
            "" if texts.is_empty() => cell.text.clone(),
            "" => format!("#{}: {}", cell.columns.start + 1, cell.text),
            name => format!("{name}: {}", cell.text),
        });
    }
    texts.join("; ")
}
