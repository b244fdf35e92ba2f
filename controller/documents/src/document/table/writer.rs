//! Turns a stream of rows into blocks. It buffers only the rows that it must see to classify the next one.

use std::collections::BTreeSet;

use super::captions::{self, TableCaptions};
use super::evidence::{RowEmphasis, TableBodySample};
use super::header::{
    PrecedingRowsSummary, RowClassification, TableHeader, TableHeaderEvidence, first, later,
};
use super::{
    MAX_TABLE_COLUMNS, TableCell, TableRow, header_levels, labels, personal_numbers, row_text,
    words,
};
use crate::document::outline::ParsedBlock;
use crate::document::record::row_block;
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::{Error, MAX_DOCUMENT_TEXT_BYTES, caption};

/// As many rows as Excel has. Each costs memory, however short it is.
const MAX_TABLE_ROWS: usize = 1 << 20;

/// When this many rows or bytes are buffered, the first half is written.
const MAX_BUFFERED_TABLE_ROWS: usize = 256;
const MAX_BUFFERED_TABLE_BYTES: usize = 32 << 20;

/// The most single-cell rows that wait to become captions.
const MAX_PENDING_CAPTION_ROWS: usize = 32;

/// The earlier rows that show whether single digits are boxes or columns.
const PII_DIGIT_BOX_LOOKBACK_ROWS: usize = 8;

/// The header and captions that apply to the next row of a table.
#[derive(Debug, Clone, Default)]
pub struct TableHeaderAndCaptions {
    header: Option<TableHeader>,
    captions: TableCaptions,
}

#[derive(Default)]
pub struct TableWriter {
    /// Whether the format usually has a header row, as CSV does.
    pub expects_header: bool,
    buffered_rows: Vec<TableRow>,
    buffered_bytes: usize,
    /// How many columns the rows so far have reached.
    width: usize,
    continuation: TableHeaderAndCaptions,
    above: PrecedingRowsSummary,
    /// Single-cell rows. The next longer row decides whether they are titles, sections or notes.
    pending_cells: Vec<TableCell>,
    /// Where the cells of the current table begin.
    column_starts: BTreeSet<usize>,
    /// Whether the current table has already caused a warning.
    has_warned: bool,
    /// Whether a row with neither a header nor labels had more than two cells.
    has_wide_rows: bool,
    row_count: usize,
    text_bytes: usize,
}

impl TableWriter {
    pub fn new(expects_header: bool) -> Self {
        Self {
            expects_header,
            ..Self::default()
        }
    }

    /// Takes the last paragraphs as captions, if they are the table's title or unit. `looks_like_title` describes the
    /// very last one.
    pub fn with_preceding_titles(blocks: &mut Vec<ParsedBlock>, looks_like_title: bool) -> Self {
        Self {
            pending_cells: captions::take_preceding_titles(blocks, looks_like_title),
            ..Self::default()
        }
    }

    /// Continues a table from the previous page.
    pub fn resume(&mut self, continuation: TableHeaderAndCaptions, blocks: &mut Vec<ParsedBlock>) {
        self.continuation = continuation;
        self.continuation.captions.emit(blocks);
    }

    /// Takes the next row, and appends to `blocks` any earlier ones that are now decided.
    pub fn push(
        &mut self,
        mut row: TableRow,
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        row.cells.retain(|cell| !cell.text.is_empty());
        if row
            .cells
            .iter()
            .any(|cell| cell.columns.start >= MAX_TABLE_COLUMNS)
        {
            return Err(Error::TooLarge("16,384 columns"));
        }
        if row.cells.is_empty()
            && self
                .buffered_rows
                .last()
                .is_none_or(|last| last.cells.is_empty())
        {
            return Ok(());
        }
        self.row_count += usize::from(!row.cells.is_empty());
        if self.row_count > MAX_TABLE_ROWS {
            return Err(Error::TooLarge("1,048,576 rows in a table"));
        }
        let header = self
            .continuation
            .header
            .iter()
            .flat_map(|header| &header.levels);
        personal_numbers::join(
            &mut row,
            header.chain(
                self.buffered_rows
                    .iter()
                    .rev()
                    .take(PII_DIGIT_BOX_LOOKBACK_ROWS),
            ),
        );
        self.width = self.width.max(row.columns().end);
        captions::merge_section_row(&mut row, self.width);
        row.cells.shrink_to_fit();
        self.buffered_bytes += row_bytes(&row);
        self.buffered_rows.push(row);
        if self.buffered_rows.len() >= MAX_BUFFERED_TABLE_ROWS
            || self.buffered_bytes >= MAX_BUFFERED_TABLE_BYTES
        {
            self.flush_rows(self.buffered_rows.len() / 2, blocks, warnings)?;
        }
        Ok(())
    }

    /// Writes the remaining rows, and returns what applies to any rows that continue them.
    pub fn finish(
        mut self,
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> Result<TableHeaderAndCaptions, Error> {
        self.flush_rows(self.buffered_rows.len(), blocks, warnings)?;
        self.write_notes(blocks);
        self.check_unlabelled_rows(1, warnings);
        self.continuation.captions.suspend(blocks);
        Ok(self.continuation)
    }

    /// Writes at least `count` rows.
    fn flush_rows(
        &mut self,
        count: usize,
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let mut buffered = std::mem::take(&mut self.buffered_rows);
        let mut done = 0;
        while done < count {
            let before = blocks.len();
            done += self.write_next(&buffered[done..], blocks, warnings)?;
            self.text_bytes += blocks[before..].iter().map(block_text_len).sum::<usize>();
            if self.text_bytes > MAX_DOCUMENT_TEXT_BYTES {
                return Err(Error::TooLarge("64 MiB of text"));
            }
        }
        self.buffered_bytes -= buffered
            .drain(..done)
            .map(|row| row_bytes(&row))
            .sum::<usize>();
        self.buffered_rows = buffered;
        Ok(())
    }

    /// Handles the first row, or the header that it begins. Returns how many rows it consumed.
    fn write_next(
        &mut self,
        rows: &[TableRow],
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> Result<usize, Error> {
        let row = &rows[0];
        if row.cells.is_empty() {
            // Text directly below a table is not the title of the next one.
            let has_table = self.continuation.header.is_some() || self.above.unlabelled_rows > 0;
            if has_table
                && !self.above.is_blank
                && !self.pending_cells.iter().any(|cell| cell.is_bold)
            {
                self.write_notes(blocks);
            }
            self.above.is_blank = true;
            return Ok(1);
        }
        if let Some(cell) = self.caption_candidate(rows) {
            if self.pending_cells.len() == MAX_PENDING_CAPTION_ROWS {
                self.write_notes(blocks);
            }
            let may_be_below = self.may_be_caption_below(&cell, rows);
            self.pending_cells.push(cell);
            if may_be_below {
                self.write_notes(blocks);
                self.end_table();
                self.continuation.captions.emit(blocks);
            }
            return Ok(1);
        }

        self.above.is_title = !self.pending_cells.is_empty();
        if let Some(header) = &self.continuation.header {
            if header.is_repeated(rows) {
                let count = header.levels.len();
                if self.above.is_title {
                    self.continuation
                        .captions
                        .begin_table(std::mem::take(&mut self.pending_cells), blocks);
                }
                self.above = PrecedingRowsSummary {
                    is_header: self.above.is_title,
                    ..PrecedingRowsSummary::default()
                };
                return Ok(count);
            }
            if self.above.is_blank && !header.fits(rows) {
                self.end_table();
            }
        }
        let classification = match &self.continuation.header {
            Some(header) => later::classify(header, rows, self.above),
            None => first::classify(rows, self.above, self.expects_header),
        };
        match classification {
            RowClassification::Header(header) => {
                return Ok(self.begin_table(header, rows, blocks, warnings));
            }
            RowClassification::PossibleHeader => self.warn_once(warnings),
            RowClassification::Data => {}
        }
        self.write_captions(rows, blocks, warnings);
        match self
            .continuation
            .header
            .as_ref()
            .and_then(|header| header.split_side_by_side(row))
        {
            Some(halves) => {
                for half in halves {
                    blocks.push(row_block(self.format_row(&[half], warnings)?));
                }
            }
            None => blocks.push(row_block(self.format_row(rows, warnings)?)),
        }
        self.above.is_blank = false;
        self.above.is_title = false;
        self.above.is_header = false;
        Ok(1)
    }

    /// The only text of the first row, unless that is a column's value or a group's name.
    fn caption_candidate(&self, rows: &[TableRow]) -> Option<TableCell> {
        let [cell] = &rows[0].cells[..] else {
            return None;
        };
        let is_indented = self
            .column_starts
            .first()
            .is_some_and(|left| *left < cell.columns.start);
        let is_value = match &self.continuation.header {
            _ if words::is_unit_caption(&cell.text) => false,
            Some(_) if words::is_quantity(&cell.text) => is_indented,
            Some(_) => {
                is_indented
                    && !(cell.is_bold || self.above.is_blank || words::has_inline_label(&cell.text))
            }
            None => is_indented && self.above.unlabelled_rows > 0 && !self.above.is_blank,
        };
        if is_value
            || (header_levels::is_column_group(rows)
                && header_levels::collect(rows, RowEmphasis::of(rows)).len() > 1)
        {
            return None;
        }
        Some(cell.clone())
    }

    /// Whether the first row may be the caption of the table above it, which has none yet.
    fn may_be_caption_below(&self, cell: &TableCell, rows: &[TableRow]) -> bool {
        let is_nearer_to_next =
            self.above.is_blank && rows.get(1).is_some_and(|next| !next.cells.is_empty());
        self.continuation.header.is_some()
            && !self.above.is_header
            && !is_nearer_to_next
            && caption::is_table_caption(&cell.text)
            && !caption::is_continuation(&cell.text)
            && !self.continuation.captions.has_numbered_title()
    }

    /// Begins a table below a header, and returns how many rows the header has.
    fn begin_table(
        &mut self,
        header: TableHeader,
        rows: &[TableRow],
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) -> usize {
        if self.continuation.header.is_some() && (self.above.is_blank || self.above.is_title) {
            self.end_table();
        }
        self.check_unlabelled_rows(first::MAX_PREAMBLE_ROWS_ABOVE_HEADER, warnings);
        self.continuation
            .captions
            .begin_table(std::mem::take(&mut self.pending_cells), blocks);
        self.has_warned = false;
        if header.is_doubtful {
            self.warn_once(warnings);
        }
        self.column_starts.clear();
        self.add_column_starts(rows);

        // A name above an empty column would be lost.
        let count = header.levels.len();
        let body = TableBodySample::of(&rows[count..]);
        let mut names = header.levels.iter().flat_map(|level| &level.cells);
        if header.evidence == TableHeaderEvidence::Position
            || header.has_row_label
            || names.any(|name| body.texts_below(name).next().is_none())
        {
            let lines = rows[..count]
                .iter()
                .map(|row| row_text::by_position(row, &self.column_starts));
            blocks.extend(lines.map(ParsedBlock::Text));
        }
        self.continuation.header = Some(header);
        self.above = PrecedingRowsSummary {
            is_header: true,
            ..PrecedingRowsSummary::default()
        };
        count
    }

    fn end_table(&mut self) {
        self.continuation.header = None;
        self.continuation.captions.end_table();
        self.column_starts.clear();
        self.has_warned = false;
    }

    /// Writes the single-cell rows that stand above a record.
    fn write_captions(
        &mut self,
        rows: &[TableRow],
        blocks: &mut Vec<ParsedBlock>,
        warnings: &mut WarningCollector,
    ) {
        let pending = std::mem::take(&mut self.pending_cells);
        let captions = &mut self.continuation.captions;
        let differs_from_record =
            |cell: &TableCell| captions::differs_from_record(cell, &rows[0].cells[0]);
        if self.continuation.header.is_some() {
            let has_doubt =
                !pending.is_empty() && captions.begin_sections(pending, rows, self.above, blocks);
            captions.track_totals(&rows[0], blocks);
            if has_doubt {
                self.warn_once(warnings);
            }
        } else if self.column_starts.is_empty()
            || self.above.is_blank
            || pending.iter().any(differs_from_record)
        {
            captions.begin_table(pending, blocks);
        } else {
            blocks.extend(pending.into_iter().map(|cell| ParsedBlock::Text(cell.text)));
        }
    }

    /// Writes the single-cell rows that no record follows.
    fn write_notes(&mut self, blocks: &mut Vec<ParsedBlock>) {
        if self
            .pending_cells
            .iter()
            .any(|cell| words::is_prose(&cell.text))
        {
            self.continuation.captions.end_sections(blocks);
        }
        blocks.extend(
            self.pending_cells
                .drain(..)
                .map(|cell| ParsedBlock::Text(cell.text)),
        );
    }

    /// Formats the first row as text.
    fn format_row(
        &mut self,
        rows: &[TableRow],
        warnings: &mut WarningCollector,
    ) -> Result<String, Error> {
        let row = &rows[0];
        self.add_column_starts(if self.column_starts.is_empty() {
            rows
        } else {
            &rows[..1]
        });
        match self
            .continuation
            .header
            .as_ref()
            .filter(|header| !header.is_outside_table(row))
        {
            Some(header) if header.evidence == TableHeaderEvidence::Position => {
                let [row_text, first] = [row, &header.levels[0]]
                    .map(|row| row_text::by_position(row, &self.column_starts));
                self.warn_once(warnings);
                Ok(format!("{row_text} (first row: {first})"))
            }
            Some(header) => {
                let named = row_text::by_column_name(row, header, &self.column_starts, warnings)?;
                let may_be_signature = rows.len() == 1
                    && words::is_signer(row.first_text())
                    && !header.has_usual_number(row);
                if named.is_doubtful || may_be_signature {
                    self.warn_once(warnings);
                }
                Ok(named.text)
            }
            None => {
                let text = if labels::has_pairs(row) {
                    row_text::by_label(row, warnings)
                } else {
                    row_text::by_position(row, &self.column_starts)
                };
                self.above.headerless_rows += 1;
                if !labels::is_form_row(row) {
                    self.above.unlabelled_rows += 1;
                    self.above.has_records |= !labels::may_be_pairs(row)
                        || (row.cells.len() == 2
                            && self.above.unlabelled_rows > first::MAX_PREAMBLE_ROWS_ABOVE_HEADER);
                    self.has_wide_rows |= row.cells.len() > 2;
                } else if let Some(unit) =
                    text.split("; ").find(|part| words::is_unit_caption(part))
                {
                    self.continuation.captions.unit = Some(unit.to_owned());
                }
                Ok(text)
            }
        }
    }

    fn add_column_starts(&mut self, rows: &[TableRow]) {
        let cells = TableBodySample::until_blank_row(rows)
            .0
            .into_iter()
            .flat_map(|row| &row.cells);
        self.column_starts
            .extend(cells.map(|cell| cell.columns.start));
    }

    /// Warns if more than `allowed` rows had neither a header nor labels. Two columns explain each other.
    fn check_unlabelled_rows(&mut self, allowed: usize, warnings: &mut WarningCollector) {
        if std::mem::take(&mut self.has_wide_rows) && self.above.unlabelled_rows > allowed {
            self.warn_once(warnings);
        }
    }

    fn warn_once(&mut self, warnings: &mut WarningCollector) {
        warnings.add(
            WarningKind::UnclearTableHeaders,
            usize::from(!self.has_warned),
        );
        self.has_warned = true;
    }
}

/// About how much memory a row takes.
fn row_bytes(row: &TableRow) -> usize {
    row.texts()
        .map(|text| text.len() + size_of::<TableCell>())
        .sum()
}

fn block_text_len(block: &ParsedBlock) -> usize {
    match block {
        ParsedBlock::Text(text) | ParsedBlock::Record(_, text) | ParsedBlock::Caption(_, text) => {
            text.len()
        }
        _ => 0,
    }
}
