//! Makes the titles, the unit and the section rows of a table the heading of its rows.
//!
//! A caption that outlasts its rows states something false, so in doubt the earlier caption ends.

use super::header::PrecedingRowsSummary;
use super::words::{self, CHINESE_NUMERALS};
use super::{TableCell, TableRow};
use crate::document::caption;
use crate::document::outline::ParsedBlock;

/// Lower levels are for what stands above a table.
const FIRST_IN_TABLE_CAPTION_LEVEL: usize = 10;

/// More single-cell rows than these are a list, not titles.
const MAX_TABLE_TITLES: usize = 3;

#[derive(Debug, Clone, Default)]
pub(super) struct TableCaptions {
    titles: Vec<TableCell>,
    pub unit: Option<String>,
    /// Outermost first.
    sections: Vec<TableCell>,
    /// How many sections the table has had, and whether one has had a total.
    section_count: usize,
    has_totals: bool,
    /// Whether its section rows look like any other row with one cell, as they must in CSV.
    has_plain_sections: bool,
    /// Whether it has had a section row that was only merged.
    has_merged_sections: bool,
    /// The captions that the outline currently has.
    emitted: Vec<String>,
}

impl TableCaptions {
    /// Takes the single-cell rows above a table. They replace all earlier titles.
    pub fn begin_table(&mut self, cells: Vec<TableCell>, blocks: &mut Vec<ParsedBlock>) {
        let is_title = |cell: &TableCell| {
            words::is_title(&cell.text)
                || !(words::is_prose(&cell.text)
                    || has_labelled_value(&cell.text)
                    || cell.text.starts_with(['`', '-', '=', '_']))
        };
        let is_list = cells.iter().filter(|cell| is_title(cell)).count() > MAX_TABLE_TITLES;
        let mut titles = Vec::new();
        self.sections.clear();
        self.section_count = 0;
        self.has_totals = false;
        self.has_plain_sections = false;
        self.has_merged_sections = false;
        for cell in cells {
            if words::is_unit_caption(&cell.text) {
                self.unit = Some(cell.text);
            } else if is_title(&cell)
                && titles.len() < MAX_TABLE_TITLES
                && (!is_list || cell.is_bold)
            {
                titles.push(cell);
                self.titles.clone_from(&titles);
            } else {
                self.emit(blocks);
                blocks.push(ParsedBlock::Text(cell.text));
            }
        }
        self.emit(blocks);
    }

    pub fn has_numbered_title(&self) -> bool {
        self.titles
            .iter()
            .any(|title| caption::is_table_caption(&title.text))
    }

    /// Forgets all that the previous table had.
    pub fn end_table(&mut self) {
        *self = Self {
            emitted: std::mem::take(&mut self.emitted),
            ..Self::default()
        };
    }

    /// Takes the single-cell rows within a table, above `rows`. Returns whether one of them may also be a note on the
    /// record above it, and so stays a plain line.
    pub fn begin_sections(
        &mut self,
        cells: Vec<TableCell>,
        rows: &[TableRow],
        above: PrecedingRowsSummary,
        blocks: &mut Vec<ParsedBlock>,
    ) -> bool {
        let next = &rows[0].cells[0];
        let is_first = above.is_header;
        if is_first && let [only] = &cells[..] {
            self.has_plain_sections = !differs_from_record(only, next) && has_more_sections(rows);
        }
        let mut is_nested = false;
        let mut has_doubt = false;
        for cell in cells {
            let is_record = words::differ_only_in_numbers(&cell.text, &next.text)
                || cell.text.contains([',', ';', '|']);
            let is_section =
                differs_from_record(&cell, next) || (self.has_plain_sections && !is_record);
            if words::is_unit_caption(&cell.text) && has_labelled_value(&cell.text) {
                self.unit = Some(cell.text);
            } else if is_section
                && !words::is_prose(&cell.text)
                && self.sections.len() <= MAX_TABLE_TITLES
            {
                // The first section may have stood above the header.
                if !is_first && self.section_count == 0 {
                    self.titles
                        .pop_if(|title| section_style(title) == section_style(&cell));
                }
                let is_only_merged = differs_from_record(&cell, next) && !stands_out(&cell, next);
                let is_expected =
                    above.is_blank || self.has_merged_sections || self.has_plain_sections;
                let may_be_note = words::is_warning(&cell.text) || (is_only_merged && !is_expected);
                if may_be_note && !is_first && !is_nested {
                    has_doubt = true;
                    blocks.push(ParsedBlock::Text(cell.text));
                    self.emit(blocks);
                    continue;
                }
                self.has_merged_sections |= is_only_merged;
                if !is_nested {
                    let peer = self
                        .sections
                        .iter()
                        .position(|open| section_style(open) == section_style(&cell));
                    self.sections.truncate(peer.unwrap_or(0));
                }
                self.sections.push(cell);
                self.section_count += 1;
                is_nested = self.sections.len() < MAX_TABLE_TITLES;
            } else {
                // A heading that is too long to keep still ends the section before it.
                if is_section && cell.is_bold {
                    self.end_sections(blocks);
                }
                blocks.push(ParsedBlock::Text(cell.text));
            }
            self.emit(blocks);
        }
        has_doubt
    }

    /// The total of a whole table is not part of its last section.
    pub fn track_totals(&mut self, row: &TableRow, blocks: &mut Vec<ParsedBlock>) {
        if self.sections.is_empty() || !words::is_total(row.first_text()) {
            return;
        }
        let label = row.first_text().to_lowercase();
        let is_partial = label.contains("小计") || label.starts_with("sub");
        let is_grand = label.contains("总计") || label.starts_with("grand");
        if is_grand || (!is_partial && !self.has_totals && self.section_count > 1) {
            self.end_sections(blocks);
        }
        self.has_totals |= !is_partial;
    }

    pub fn end_sections(&mut self, blocks: &mut Vec<ParsedBlock>) {
        self.sections.clear();
        self.emit(blocks);
    }

    /// Emits the captions that have changed.
    pub fn emit(&mut self, blocks: &mut Vec<ParsedBlock>) {
        let titles = self.titles.iter().map(|cell| &cell.text);
        let sections = self.sections.iter().map(|cell| &cell.text);
        let captions = titles.chain(&self.unit).chain(sections).cloned().collect();
        self.emit_changes(captions, blocks);
    }

    /// Ends the captions in the outline, but remembers them for the next page.
    pub fn suspend(&mut self, blocks: &mut Vec<ParsedBlock>) {
        self.emit_changes(Vec::new(), blocks);
    }

    fn emit_changes(&mut self, captions: Vec<String>, blocks: &mut Vec<ParsedBlock>) {
        let unchanged = captions
            .iter()
            .zip(&self.emitted)
            .take_while(|(new, old)| new == old)
            .count();
        if unchanged == captions.len() && unchanged < self.emitted.len() {
            blocks.push(ParsedBlock::Caption(
                FIRST_IN_TABLE_CAPTION_LEVEL + unchanged,
                String::new(),
            ));
        }
        for (index, text) in captions.iter().enumerate().skip(unchanged) {
            blocks.push(ParsedBlock::Caption(
                FIRST_IN_TABLE_CAPTION_LEVEL + index,
                text.clone(),
            ));
        }
        self.emitted = captions;
    }
}

/// Removes and returns the last paragraphs, if they are a table's title or unit.
pub(super) fn take_preceding_titles(
    blocks: &mut Vec<ParsedBlock>,
    mut looks_like_title: bool,
) -> Vec<TableCell> {
    let mut cells = Vec::new();
    while let Some(ParsedBlock::Text(text)) = blocks.last() {
        if !text.trim().is_empty() {
            let is_unit = words::is_unit_caption(text) && !text.contains("; ");
            let is_line =
                !words::is_prose(text) && !has_labelled_value(text) && !text.ends_with('.');
            if cells.len() == MAX_TABLE_TITLES
                || !(is_unit || words::is_title(text) || (looks_like_title && is_line))
            {
                break;
            }
            cells.insert(0, TableCell::new(0, 1, text));
            // A title stands above its unit.
            looks_like_title = is_unit;
        }
        blocks.pop();
    }
    cells
}

/// Merges the cells of a section's name into one, in a table of `width` columns. Exports repeat the name in every
/// column, and Chinese tables give its number a column of its own.
pub(super) fn merge_section_row(row: &mut TableRow, width: usize) {
    let first = row.first_text();
    let bare = first.trim_matches(['(', '（', ')', '）', '、']);
    let is_numeral = !bare.is_empty() && bare.chars().all(|c| CHINESE_NUMERALS.contains(c));
    let is_name =
        || first.chars().count() > 1 && !words::has_digit(first) && !words::is_placeholder(first);
    let text = match &row.cells[..] {
        [number, name]
            if is_numeral
                && number.columns.end == name.columns.start
                && name.columns.end < width =>
        {
            let separator = if bare == first { "、" } else { "" };
            format!("{first}{separator}{}", name.text)
        }
        [_, _, _, ..]
            if row.columns() == (0..width)
                && row.texts().all(|text| text == first)
                && is_name() =>
        {
            first.to_owned()
        }
        _ => return,
    };
    let columns = row.columns();
    row.cells.truncate(1);
    row.cells[0].text = text;
    row.cells[0].columns = columns;
}

/// Whether a single-cell row differs from a record that only lacks its values.
pub(super) fn differs_from_record(cell: &TableCell, label: &TableCell) -> bool {
    cell.columns.len() > label.columns.len() || stands_out(cell, label)
}

/// Whether a cell differs from a record's label by more than its width. Notes are merged too.
fn stands_out(cell: &TableCell, label: &TableCell) -> bool {
    (cell.is_bold && !label.is_bold)
        || (cell.is_shaded && !label.is_shaded)
        || cell.text.ends_with([':', '：'])
        || is_numbered(&cell.text) && !is_numbered(&label.text)
}

/// Whether later single-cell rows each stand alone above records.
fn has_more_sections(rows: &[TableRow]) -> bool {
    let widths: Vec<_> = rows
        .iter()
        .map(|row| row.cells.len())
        .filter(|width| *width > 0)
        .collect();
    let body = &widths[..widths.iter().rposition(|width| *width > 1).unwrap_or(0)];
    body.contains(&1) && !body.windows(2).any(|pair| pair == [1, 1])
}

/// What the sections of one level have in common.
fn section_style(cell: &TableCell) -> [bool; 5] {
    let is_bracketed = cell.text.starts_with(['(', '（']);
    [
        cell.is_bold,
        cell.is_shaded,
        cell.columns.len() > 1,
        is_numbered(&cell.text),
        is_bracketed,
    ]
}

/// As in `二、贷款` or `（二）贷款`.
fn is_numbered(text: &str) -> bool {
    let text = text.trim_start_matches(['(', '（']);
    let rest = text.trim_start_matches(|c| CHINESE_NUMERALS.contains(c));
    rest.len() < text.len() && rest.starts_with(['、', ')', '）'])
}

fn has_labelled_value(text: &str) -> bool {
    words::has_inline_label(text.trim_end_matches([':', '：']))
}
