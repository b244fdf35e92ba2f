//! Makes a table of a sheet's rows, one at a time, for all formats of spreadsheets.
//!
//! A merged cell is repeated in each of its rows that has other cells.

mod margins;

use std::collections::BTreeMap;

use calamine::Dimensions;

use super::gaps::Gaps;
use super::outline::Block;
use super::table::{Cell, Row, Writer};
use super::{Error, TEXT_BYTES};
pub(super) use margins::Margins;

/// The sheets that have been read.
#[derive(Default)]
pub(super) struct Workbook {
    pub blocks: Vec<Block>,
    bytes: usize,
}

pub(super) struct Sheet {
    writer: Writer,
    blocks: Vec<Block>,
    /// The last row and column of each merged cell, by its first ones. They count from 0.
    corners: BTreeMap<(u32, u32), (u32, u32)>,
    /// The merged cells that have begun, by their first column, each with its last row.
    open: BTreeMap<usize, (u32, Cell)>,
    /// The row after the last one that was hidden or had cells.
    next: u32,
}

impl Workbook {
    /// Puts a sheet's content below its name and its page header, which often has the unit of its numbers.
    pub fn add(&mut self, name: &str, margins: Margins, content: Vec<Block>) -> Result<(), Error> {
        if content.is_empty() {
            return Ok(());
        }
        for block in &content {
            if let Block::Text(text) | Block::Record(_, text) = block {
                self.bytes += text.len();
            }
        }
        if self.bytes > TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
        self.blocks.push(Block::Heading(1, name.to_owned()));
        self.blocks
            .push(Block::Heading(2, margins.headers.join("; ")));
        self.blocks.extend(content);
        self.blocks.push(Block::Text(margins.footers.join("; ")));
        Ok(())
    }
}

impl Sheet {
    pub fn new() -> Self {
        Self {
            writer: Writer::new(false),
            blocks: Vec::new(),
            corners: BTreeMap::new(),
            open: BTreeMap::new(),
            next: 0,
        }
    }

    /// Call it before the first row of the area is added.
    pub fn merge(&mut self, area: Dimensions) {
        self.corners.insert(area.start, area.end);
    }

    /// Whether a merged cell that begins here reaches into later rows. It still shows there if its first
    /// row is hidden.
    pub fn reaches_down(&self, row: u32, column: u32) -> bool {
        let end = self.corners.get(&(row, column));
        end.is_some_and(|(bottom, _)| *bottom > row)
    }

    /// Adds a row. Of a hidden one, only the merged cells count.
    pub fn push(
        &mut self,
        index: u32,
        mut row: Row,
        is_hidden: bool,
        gaps: &mut Gaps,
    ) -> Result<(), Error> {
        row.cells.retain(|cell| !cell.text.is_empty());
        if row.cells.is_empty() && !is_hidden {
            return Ok(());
        }
        if index > self.next && self.next > 0 {
            self.writer.push(Row::default(), &mut self.blocks, gaps)?;
        }
        self.next = index.saturating_add(1);

        self.open.retain(|_, (bottom, _)| *bottom >= index);
        for cell in &mut row.cells {
            let left = cell.columns.start;
            if let Some((bottom, right)) = self.corners.remove(&(index, left as u32)) {
                cell.columns.end = left.max(right as usize) + 1;
                self.open.insert(left, (bottom, cell.clone()));
            }
        }
        if is_hidden {
            return Ok(());
        }

        row.cells.retain(|cell| !self.covers(cell.columns.start));
        row.cells
            .extend(self.open.values().map(|(_, cell)| cell.clone()));
        row.cells.sort_by_key(|cell| cell.columns.start);
        self.writer.push(row, &mut self.blocks, gaps)
    }

    pub fn finish(mut self, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
        self.writer.finish(&mut self.blocks, gaps)?;
        Ok(self.blocks)
    }

    fn covers(&self, column: usize) -> bool {
        let nearest = self.open.range(..=column).next_back();
        nearest.is_some_and(|(_, (_, cell))| cell.columns.contains(&column))
    }
}
