//! The one model of a table, for all formats. Each row becomes a paragraph in which every value has the name of its
//! column, because the row may end up far from the table's header.
//!
//! A wrong name is worse than none, since the passage then states something false. So a value gets a name only on
//! evidence: from a header row (`header`), or from a label at its left (`labels`). Other rows stay as they stand, with
//! a warning. Titles, units and section rows become the heading of their rows (`captions`).
//!
//! Readers only report what they see: cells, their columns and their emphasis. `writer` takes the rows one
//! at a time, so that a large table is never held as a whole.

mod captions;
mod evidence;
mod header;
mod header_levels;
mod labels;
mod personal_numbers;
mod row_text;
mod words;
mod writer;

use std::ops::Range;

use super::Error;
use super::outline::ParsedBlock;
use super::warnings::WarningCollector;
pub(super) use words::{is_note, is_prose, is_title, is_unit_caption};
pub(super) use writer::{TableHeaderAndCaptions, TableWriter};

/// As many columns as Excel has.
pub(super) const MAX_TABLE_COLUMNS: usize = 16_384;

/// A cell that is merged downwards is repeated in each of its rows.
#[derive(Debug, Clone, Default)]
pub(super) struct TableCell {
    pub text: String,
    pub columns: Range<usize>,
    pub is_bold: bool,
    pub is_shaded: bool,
}

/// A row without any text may separate two tables.
#[derive(Debug, Clone, Default)]
pub(super) struct TableRow {
    /// From left to right. Empty ones may be missing.
    pub cells: Vec<TableCell>,
    /// Whether the document says that this row names the columns.
    pub is_header: bool,
}

/// A table that is already in memory.
#[derive(Debug, Default)]
pub(super) struct InMemoryTable {
    pub rows: Vec<TableRow>,
    /// Whether its format usually has a header row, as CSV does.
    pub expects_header: bool,
    /// Set it to continue a table from the previous page.
    pub continuation: TableHeaderAndCaptions,
}

impl TableCell {
    pub fn new(column: usize, span: usize, text: &str) -> Self {
        let column = column.min(MAX_TABLE_COLUMNS);
        let mut line = String::with_capacity(text.len());
        for word in text.split_whitespace() {
            line.extend([if line.is_empty() { "" } else { " " }, word]);
        }
        Self {
            text: line,
            columns: column..column + span.clamp(1, MAX_TABLE_COLUMNS),
            ..Self::default()
        }
    }
}

impl TableRow {
    pub fn new(cells: Vec<TableCell>) -> Self {
        Self {
            cells,
            is_header: false,
        }
    }

    pub fn cell_at(&self, column: usize) -> Option<&TableCell> {
        let index = self
            .cells
            .partition_point(|cell| cell.columns.end <= column);
        self.cells
            .get(index)
            .filter(|cell| cell.columns.contains(&column))
    }

    /// The cells that share a column with `other`.
    fn overlapping(&self, other: &TableCell) -> &[TableCell] {
        let Range { start, end } = other.columns;
        let rest = &self.cells[self.cells.partition_point(|cell| cell.columns.end <= start)..];
        &rest[..rest.partition_point(|cell| cell.columns.start < end)]
    }

    /// The columns from the first cell to the last.
    fn columns(&self) -> Range<usize> {
        let ends = self.cells.first().zip(self.cells.last());
        ends.map_or(0..0, |(first, last)| first.columns.start..last.columns.end)
    }

    fn first_text(&self) -> &str {
        self.cells.first().map_or("", |cell| &cell.text)
    }

    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(|cell| &*cell.text)
    }

    /// A name such as "Dose (mg)" is often bold only in part, so a few cells may be plain.
    fn is_bold(&self) -> bool {
        3 * self.cells.iter().filter(|cell| cell.is_bold).count() > 2 * self.cells.len()
    }

    fn is_shaded(&self) -> bool {
        self.cells.iter().all(|cell| cell.is_shaded)
    }
}

impl InMemoryTable {
    /// Appends the rows to `blocks`, and returns what applies to any rows that continue them.
    pub fn write(
        self,
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> Result<TableHeaderAndCaptions, Error> {
        let mut writer = TableWriter::new(self.expects_header);
        writer.resume(self.continuation, blocks);
        for row in self.rows {
            writer.push(row, blocks, warnings)?;
        }
        writer.finish(blocks, warnings)
    }
}
