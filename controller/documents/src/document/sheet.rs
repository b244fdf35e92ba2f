//! Makes a table of a sheet's rows, one at a time, for all formats of spreadsheets.
//!
//! A merged cell is repeated in each of its rows that has other cells.

mod header_footer;

use std::collections::BTreeMap;

use calamine::Dimensions;

use super::outline::ParsedBlock;
use super::table::{TableCell, TableRow, TableWriter};
use super::warnings::WarningCollector;
use super::{Error, MAX_DOCUMENT_TEXT_BYTES};
pub(super) use header_footer::SheetHeaderFooter;

/// The sheets that have been read.
#[derive(Default)]
pub(super) struct ExtractedWorkbookText {
    pub blocks: Vec<ParsedBlock>,
    text_bytes: usize,
}

pub(super) struct SheetBuilder {
    writer: TableWriter,
    blocks: Vec<ParsedBlock>,
    /// The last position of each merged cell, by its first.
    merged_ranges: BTreeMap<CellPosition, CellPosition>,
    /// The merged cells that have begun, by their first column.
    open_merges: BTreeMap<usize, OpenMergedCell>,
    /// The row after the last one that was hidden or had cells.
    next_row: u32,
}

/// Rows and columns count from 0.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CellPosition {
    row: u32,
    column: u32,
}

struct OpenMergedCell {
    last_row: u32,
    cell: TableCell,
}

impl From<(u32, u32)> for CellPosition {
    fn from((row, column): (u32, u32)) -> Self {
        Self { row, column }
    }
}

impl ExtractedWorkbookText {
    /// Puts a sheet's content below its name and its page header, which often has the unit of its numbers.
    pub fn add_sheet(
        &mut self,
        name: &str,
        header_footer: SheetHeaderFooter,
        content: Vec<ParsedBlock>,
    ) -> Result<(), Error> {
        if content.is_empty() {
            return Ok(());
        }
        for block in &content {
            if let ParsedBlock::Text(text) | ParsedBlock::Record(_, text) = block {
                self.text_bytes += text.len();
            }
        }
        if self.text_bytes > MAX_DOCUMENT_TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
        self.blocks.push(ParsedBlock::Heading(1, name.to_owned()));
        self.blocks
            .push(ParsedBlock::Heading(2, header_footer.headers.join("; ")));
        self.blocks.extend(content);
        self.blocks
            .push(ParsedBlock::Text(header_footer.footers.join("; ")));
        Ok(())
    }
}

impl SheetBuilder {
    pub fn new() -> Self {
        Self {
            writer: TableWriter::new(false),
            blocks: Vec::new(),
            merged_ranges: BTreeMap::new(),
            open_merges: BTreeMap::new(),
            next_row: 0,
        }
    }

    /// Call it before the first row of the area is added.
    pub fn add_merged_range(&mut self, area: Dimensions) {
        self.merged_ranges
            .insert(area.start.into(), area.end.into());
    }

    /// Whether a merged cell that begins here reaches into later rows. It still shows there if its first
    /// row is hidden.
    pub fn spans_later_rows(&self, row: u32, column: u32) -> bool {
        let end = self.merged_ranges.get(&CellPosition { row, column });
        end.is_some_and(|end| end.row > row)
    }

    /// Adds a row. Of a hidden one, only the merged cells count.
    pub fn push_row(
        &mut self,
        index: u32,
        mut row: TableRow,
        is_hidden: bool,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        row.cells.retain(|cell| !cell.text.is_empty());
        if row.cells.is_empty() && !is_hidden {
            return Ok(());
        }
        if index > self.next_row && self.next_row > 0 {
            self.writer
                .push(TableRow::default(), &mut self.blocks, warnings)?;
        }
        self.next_row = index.saturating_add(1);

        self.open_merges.retain(|_, merge| merge.last_row >= index);
        for cell in &mut row.cells {
            let left = cell.columns.start;
            let start = CellPosition {
                row: index,
                column: left as u32,
            };
            if let Some(end) = self.merged_ranges.remove(&start) {
                cell.columns.end = left.max(end.column as usize) + 1;
                let merge = OpenMergedCell {
                    last_row: end.row,
                    cell: cell.clone(),
                };
                self.open_merges.insert(left, merge);
            }
        }
        if is_hidden {
            return Ok(());
        }

        row.cells
            .retain(|cell| !self.is_in_open_merge(cell.columns.start));
        row.cells
            .extend(self.open_merges.values().map(|merge| merge.cell.clone()));
        row.cells.sort_by_key(|cell| cell.columns.start);
        self.writer.push(row, &mut self.blocks, warnings)
    }

    pub fn finish(mut self, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
        self.writer.finish(&mut self.blocks, warnings)?;
        Ok(self.blocks)
    }

    fn is_in_open_merge(&self, column: usize) -> bool {
        let nearest = self.open_merges.range(..=column).next_back();
        nearest.is_some_and(|(_, merge)| merge.cell.columns.contains(&column))
    }
}
