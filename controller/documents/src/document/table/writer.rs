//! Turns a stream of rows into blocks. It holds only the rows that it must see to judge the next one.

use std::collections::BTreeSet;

use super::captions::{self, Captions};
use super::evidence::{Body, Emphasis};
use super::head::{Above, Basis, Head, Verdict, first, later};
use super::{COLUMNS, Cell, Row, labels, levels, numbers, record, words};
use crate::document::gaps::{Gap, Gaps};
use crate::document::outline::Block;
use crate::document::record::row_block;
use crate::document::{Error, TEXT_BYTES, caption};

/// As many as Excel has. Each costs memory, however short it is.
const ROWS: usize = 1 << 20;

/// When this many rows or bytes are held, the first half is written.
const HELD_ROWS: usize = 256;
const HELD_BYTES: usize = 32 << 20;

/// The most rows of one cell that wait to become captions.
const LONE_ROWS: usize = 32;

/// The earlier rows that show whether single digits are boxes or columns.
const ROWS_ABOVE: usize = 8;

/// What applies to the next row of a table.
#[derive(Debug, Clone, Default)]
pub struct Context {
    head: Option<Head>,
    captions: Captions,
}

#[derive(Default)]
pub struct Writer {
    /// Whether the format usually has a head, as CSV does.
    pub expects_head: bool,
    held: Vec<Row>,
    held_bytes: usize,
    /// How many columns the rows so far have reached.
    width: usize,
    context: Context,
    above: Above,
    /// Rows of one cell. The next longer row decides whether they are titles, sections or notes.
    lone: Vec<Cell>,
    /// Where the cells of the current table begin.
    columns: BTreeSet<usize>,
    /// Whether the current table has been warned of.
    is_doubted: bool,
    /// Whether a row with neither a head nor labels had more than two cells.
    has_wide_rows: bool,
    row_count: usize,
    bytes: usize,
}

impl Writer {
    pub fn new(expects_head: bool) -> Self {
        Self {
            expects_head,
            ..Self::default()
        }
    }

    /// Takes the last paragraphs as captions, if they are the table's title or unit. `is_set_off` says
    /// that the very last one looks like a title.
    pub fn below_titles(blocks: &mut Vec<Block>, is_set_off: bool) -> Self {
        Self {
            lone: captions::take_above(blocks, is_set_off),
            ..Self::default()
        }
    }

    /// Continues a table from the previous page.
    pub fn resume(&mut self, context: Context, blocks: &mut Vec<Block>) {
        self.context = context;
        self.context.captions.show(blocks);
    }

    /// Takes the next row, and appends to `blocks` any earlier ones that are now decided.
    pub fn push(
        &mut self,
        mut row: Row,
        blocks: &mut Vec<Block>,
        gaps: &mut Gaps,
    ) -> Result<(), Error> {
        row.cells.retain(|cell| !cell.text.is_empty());
        if row.cells.iter().any(|cell| cell.columns.start >= COLUMNS) {
            return Err(Error::TooLarge("16,384 columns"));
        }
        if row.cells.is_empty() && self.held.last().is_none_or(|last| last.cells.is_empty()) {
            return Ok(());
        }
        self.row_count += usize::from(!row.cells.is_empty());
        if self.row_count > ROWS {
            return Err(Error::TooLarge("1,048,576 rows in a table"));
        }
        let head = self.context.head.iter().flat_map(|head| &head.levels);
        numbers::join(
            &mut row,
            head.chain(self.held.iter().rev().take(ROWS_ABOVE)),
        );
        self.width = self.width.max(row.columns().end);
        captions::merge(&mut row, self.width);
        row.cells.shrink_to_fit();
        self.held_bytes += size(&row);
        self.held.push(row);
        if self.held.len() >= HELD_ROWS || self.held_bytes >= HELD_BYTES {
            self.write(self.held.len() / 2, blocks, gaps)?;
        }
        Ok(())
    }

    /// Writes the remaining rows, and returns what applies to any rows that continue them.
    pub fn finish(mut self, blocks: &mut Vec<Block>, gaps: &mut Gaps) -> Result<Context, Error> {
        self.write(self.held.len(), blocks, gaps)?;
        self.write_notes(blocks);
        self.close_loose_rows(1, gaps);
        self.context.captions.hide(blocks);
        Ok(self.context)
    }

    /// Writes at least `count` rows.
    fn write(
        &mut self,
        count: usize,
        blocks: &mut Vec<Block>,
        gaps: &mut Gaps,
    ) -> Result<(), Error> {
        let mut held = std::mem::take(&mut self.held);
        let mut done = 0;
        while done < count {
            let before = blocks.len();
            done += self.step(&held[done..], blocks, gaps)?;
            self.bytes += blocks[before..].iter().map(length).sum::<usize>();
            if self.bytes > TEXT_BYTES {
                return Err(Error::TooLarge("64 MiB of text"));
            }
        }
        self.held_bytes -= held.drain(..done).map(|row| size(&row)).sum::<usize>();
        self.held = held;
        Ok(())
    }

    /// Handles the first row, or the head that it begins. Returns how many rows that were.
    fn step(
        &mut self,
        rows: &[Row],
        blocks: &mut Vec<Block>,
        gaps: &mut Gaps,
    ) -> Result<usize, Error> {
        let row = &rows[0];
        if row.cells.is_empty() {
            // What hangs below a table is no title of the next one.
            let has_table = self.context.head.is_some() || self.above.loose_rows > 0;
            if has_table && !self.above.gap && !self.lone.iter().any(|cell| cell.is_bold) {
                self.write_notes(blocks);
            }
            self.above.gap = true;
            return Ok(1);
        }
        if let Some(cell) = self.lone_cell(rows) {
            if self.lone.len() == LONE_ROWS {
                self.write_notes(blocks);
            }
            let may_be_below = self.may_be_caption_below(&cell, rows);
            self.lone.push(cell);
            if may_be_below {
                self.write_notes(blocks);
                self.end_table();
                self.context.captions.show(blocks);
            }
            return Ok(1);
        }

        self.above.title = !self.lone.is_empty();
        if let Some(head) = &self.context.head {
            if head.is_repeated(rows) {
                let count = head.levels.len();
                if self.above.title {
                    self.context
                        .captions
                        .begin_table(std::mem::take(&mut self.lone), blocks);
                }
                self.above = Above {
                    head: self.above.title,
                    ..Above::default()
                };
                return Ok(count);
            }
            if self.above.gap && !head.fits(rows) {
                self.end_table();
            }
        }
        let verdict = match &self.context.head {
            Some(head) => later::judge(head, rows, self.above),
            None => first::judge(rows, self.above, self.expects_head),
        };
        match verdict {
            Verdict::Head(head) => return Ok(self.begin(head, rows, blocks, gaps)),
            Verdict::Suspect => self.doubt(gaps),
            Verdict::Data => {}
        }
        self.write_captions(rows, blocks, gaps);
        match self.context.head.as_ref().and_then(|head| head.split(row)) {
            Some(halves) => {
                for half in halves {
                    blocks.push(row_block(self.record(&[half], gaps)?));
                }
            }
            None => blocks.push(row_block(self.record(rows, gaps)?)),
        }
        (self.above.gap, self.above.title, self.above.head) = (false, false, false);
        Ok(1)
    }

    /// The only text of the first row, unless that is a column's value or a group's name.
    fn lone_cell(&self, rows: &[Row]) -> Option<Cell> {
        let [cell] = &rows[0].cells[..] else {
            return None;
        };
        let is_indented = self
            .columns
            .first()
            .is_some_and(|left| *left < cell.columns.start);
        let is_value = match &self.context.head {
            _ if words::is_unit(&cell.text) => false,
            Some(_) if words::is_quantity(&cell.text) => is_indented,
            Some(_) => {
                is_indented && !(cell.is_bold || self.above.gap || words::has_colon(&cell.text))
            }
            None => is_indented && self.above.loose_rows > 0 && !self.above.gap,
        };
        if is_value || (levels::is_group(rows) && levels::take(rows, Emphasis::of(rows)).len() > 1)
        {
            return None;
        }
        Some(cell.clone())
    }

    /// Whether the first row may be the caption of the table above it, which has none yet.
    fn may_be_caption_below(&self, cell: &Cell, rows: &[Row]) -> bool {
        let is_nearer_to_next =
            self.above.gap && rows.get(1).is_some_and(|next| !next.cells.is_empty());
        self.context.head.is_some()
            && !self.above.head
            && !is_nearer_to_next
            && caption::is_title(&cell.text)
            && !caption::is_continuation(&cell.text)
            && !self.context.captions.has_numbered_title()
    }

    /// Begins a table below a head, and returns how many rows that has.
    fn begin(
        &mut self,
        head: Head,
        rows: &[Row],
        blocks: &mut Vec<Block>,
        gaps: &mut Gaps,
    ) -> usize {
        if self.context.head.is_some() && (self.above.gap || self.above.title) {
            self.end_table();
        }
        self.close_loose_rows(first::DETAIL_ROWS, gaps);
        self.context
            .captions
            .begin_table(std::mem::take(&mut self.lone), blocks);
        self.is_doubted = false;
        if head.is_doubtful {
            self.doubt(gaps);
        }
        self.columns.clear();
        self.note_columns(rows);

        // A name above an empty column would be lost.
        let count = head.levels.len();
        let body = Body::of(&rows[count..]);
        let mut names = head.levels.iter().flat_map(|level| &level.cells);
        if head.basis == Basis::Place
            || head.has_label
            || names.any(|name| body.column(name).next().is_none())
        {
            let lines = rows[..count]
                .iter()
                .map(|row| record::by_place(row, &self.columns));
            blocks.extend(lines.map(Block::Text));
        }
        self.context.head = Some(head);
        self.above = Above {
            head: true,
            ..Above::default()
        };
        count
    }

    fn end_table(&mut self) {
        self.context.head = None;
        self.context.captions.end_table();
        self.columns.clear();
        self.is_doubted = false;
    }

    /// Writes the rows of one cell that stand above a record.
    fn write_captions(&mut self, rows: &[Row], blocks: &mut Vec<Block>, gaps: &mut Gaps) {
        let lone = std::mem::take(&mut self.lone);
        let captions = &mut self.context.captions;
        let is_set_off = |cell: &Cell| captions::is_set_off(cell, &rows[0].cells[0]);
        if self.context.head.is_some() {
            let has_doubt =
                !lone.is_empty() && captions.begin_sections(lone, rows, self.above, blocks);
            captions.note_row(&rows[0], blocks);
            if has_doubt {
                self.doubt(gaps);
            }
        } else if self.columns.is_empty() || self.above.gap || lone.iter().any(is_set_off) {
            captions.begin_table(lone, blocks);
        } else {
            blocks.extend(lone.into_iter().map(|cell| Block::Text(cell.text)));
        }
    }

    /// Writes the rows of one cell that no record follows.
    fn write_notes(&mut self, blocks: &mut Vec<Block>) {
        if self.lone.iter().any(|cell| words::is_prose(&cell.text)) {
            self.context.captions.end_sections(blocks);
        }
        blocks.extend(self.lone.drain(..).map(|cell| Block::Text(cell.text)));
    }

    /// Words the first row.
    fn record(&mut self, rows: &[Row], gaps: &mut Gaps) -> Result<String, Error> {
        let row = &rows[0];
        self.note_columns(if self.columns.is_empty() {
            rows
        } else {
            &rows[..1]
        });
        match self
            .context
            .head
            .as_ref()
            .filter(|head| !head.is_foreign(row))
        {
            Some(head) if head.basis == Basis::Place => {
                let [own, first] =
                    [row, &head.levels[0]].map(|row| record::by_place(row, &self.columns));
                self.doubt(gaps);
                Ok(format!("{own} (first row: {first})"))
            }
            Some(head) => {
                let named = record::by_name(row, head, &self.columns, gaps)?;
                let may_sign =
                    rows.len() == 1 && words::is_signer(row.first()) && !head.has_usual_number(row);
                if named.is_doubtful || may_sign {
                    self.doubt(gaps);
                }
                Ok(named.text)
            }
            None => {
                let text = match labels::has_pairs(row) {
                    true => record::by_label(row, gaps),
                    false => record::by_place(row, &self.columns),
                };
                self.above.headless_rows += 1;
                if !labels::is_field(row) {
                    self.above.loose_rows += 1;
                    self.above.has_records |= !labels::may_be_pairs(row)
                        || (row.cells.len() == 2 && self.above.loose_rows > first::DETAIL_ROWS);
                    self.has_wide_rows |= row.cells.len() > 2;
                } else if let Some(unit) = text.split("; ").find(|part| words::is_unit(part)) {
                    self.context.captions.unit = Some(unit.to_owned());
                }
                Ok(text)
            }
        }
    }

    fn note_columns(&mut self, rows: &[Row]) {
        let cells = Body::until_gap(rows)
            .0
            .into_iter()
            .flat_map(|row| &row.cells);
        self.columns.extend(cells.map(|cell| cell.columns.start));
    }

    /// Warns if more than `allowed` rows had neither a head nor labels. Two columns explain each other.
    fn close_loose_rows(&mut self, allowed: usize, gaps: &mut Gaps) {
        if std::mem::take(&mut self.has_wide_rows) && self.above.loose_rows > allowed {
            self.doubt(gaps);
        }
    }

    fn doubt(&mut self, gaps: &mut Gaps) {
        gaps.add(Gap::TableHeads, usize::from(!self.is_doubted));
        self.is_doubted = true;
    }
}

/// About how much memory a row takes.
fn size(row: &Row) -> usize {
    row.texts().map(|text| text.len() + size_of::<Cell>()).sum()
}

fn length(block: &Block) -> usize {
    match block {
        Block::Text(text) | Block::Record(_, text) | Block::Caption(_, text) => text.len(),
        _ => 0,
    }
}
