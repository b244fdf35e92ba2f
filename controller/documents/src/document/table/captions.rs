//! Makes the titles, the unit and the section rows of a table the heading of its rows.
//!
//! A caption that outlives its rows states something false, so in doubt an earlier one ends.

use super::head::Above;
use super::words::{self, NUMERALS};
use super::{Cell, Row};
use crate::document::caption;
use crate::document::outline::Block;

/// Lower levels are for what stands above a table.
const FIRST_LEVEL: usize = 10;

/// More rows of one cell than these are a list.
const TITLES: usize = 3;

#[derive(Debug, Clone, Default)]
pub(super) struct Captions {
    titles: Vec<Cell>,
    pub unit: Option<String>,
    /// Outermost first.
    sections: Vec<Cell>,
    /// How many sections the table has had, and whether one has had a total.
    section_count: usize,
    has_totals: bool,
    /// Whether its section rows look like any other row with one cell, as they must in CSV.
    has_plain_sections: bool,
    /// Whether it has had a section row that was only merged.
    has_merged_sections: bool,
    /// What the outline has been given.
    shown: Vec<String>,
}

impl Captions {
    /// Takes the rows of one cell above a table. They replace all earlier titles.
    pub fn begin_table(&mut self, cells: Vec<Cell>, blocks: &mut Vec<Block>) {
        let is_title = |cell: &Cell| {
            words::is_title(&cell.text)
                || !(words::is_prose(&cell.text)
                    || has_value(&cell.text)
                    || cell.text.starts_with(['`', '-', '=', '_']))
        };
        let is_list = cells.iter().filter(|cell| is_title(cell)).count() > TITLES;
        let mut titles = Vec::new();
        self.sections.clear();
        (self.section_count, self.has_totals) = (0, false);
        (self.has_plain_sections, self.has_merged_sections) = (false, false);
        for cell in cells {
            if words::is_unit(&cell.text) {
                self.unit = Some(cell.text);
            } else if is_title(&cell) && titles.len() < TITLES && (!is_list || cell.is_bold) {
                titles.push(cell);
                self.titles.clone_from(&titles);
            } else {
                self.show(blocks);
                blocks.push(Block::Text(cell.text));
            }
        }
        self.show(blocks);
    }

    pub fn has_numbered_title(&self) -> bool {
        self.titles
            .iter()
            .any(|title| caption::is_title(&title.text))
    }

    /// Forgets all that the previous table had.
    pub fn end_table(&mut self) {
        *self = Self {
            shown: std::mem::take(&mut self.shown),
            ..Self::default()
        };
    }

    /// Takes the rows of one cell within a table, above `rows`. Returns whether one of them may as well
    /// be a note on the record above it, and so stays a plain line.
    pub fn begin_sections(
        &mut self,
        cells: Vec<Cell>,
        rows: &[Row],
        above: Above,
        blocks: &mut Vec<Block>,
    ) -> bool {
        let (next, is_first) = (&rows[0].cells[0], above.head);
        if is_first && let [only] = &cells[..] {
            self.has_plain_sections = !is_set_off(only, next) && has_more_sections(rows);
        }
        let (mut is_nested, mut has_doubt) = (false, false);
        for cell in cells {
            let is_record =
                words::are_alike(&cell.text, &next.text) || cell.text.contains([',', ';', '|']);
            let is_section = is_set_off(&cell, next) || (self.has_plain_sections && !is_record);
            if words::is_unit(&cell.text) && has_value(&cell.text) {
                self.unit = Some(cell.text);
            } else if is_section && !words::is_prose(&cell.text) && self.sections.len() <= TITLES {
                // The first section may have stood above the head.
                if !is_first && self.section_count == 0 {
                    self.titles.pop_if(|title| look(title) == look(&cell));
                }
                let is_only_merged = is_set_off(&cell, next) && !stands_out(&cell, next);
                let is_expected = above.gap || self.has_merged_sections || self.has_plain_sections;
                let may_be_note = words::is_remark(&cell.text) || (is_only_merged && !is_expected);
                if may_be_note && !is_first && !is_nested {
                    has_doubt = true;
                    blocks.push(Block::Text(cell.text));
                    self.show(blocks);
                    continue;
                }
                self.has_merged_sections |= is_only_merged;
                if !is_nested {
                    let peer = self
                        .sections
                        .iter()
                        .position(|open| look(open) == look(&cell));
                    self.sections.truncate(peer.unwrap_or(0));
                }
                self.sections.push(cell);
                self.section_count += 1;
                is_nested = self.sections.len() < TITLES;
            } else {
                // A heading that is too long to keep still ends the section before it.
                if is_section && cell.is_bold {
                    self.end_sections(blocks);
                }
                blocks.push(Block::Text(cell.text));
            }
            self.show(blocks);
        }
        has_doubt
    }

    /// The total of a whole table is not part of its last section.
    pub fn note_row(&mut self, row: &Row, blocks: &mut Vec<Block>) {
        if self.sections.is_empty() || !words::is_total(row.first()) {
            return;
        }
        let label = row.first().to_lowercase();
        let is_partial = label.contains("小计") || label.starts_with("sub");
        let is_grand = label.contains("总计") || label.starts_with("grand");
        if is_grand || (!is_partial && !self.has_totals && self.section_count > 1) {
            self.end_sections(blocks);
        }
        self.has_totals |= !is_partial;
    }

    pub fn end_sections(&mut self, blocks: &mut Vec<Block>) {
        self.sections.clear();
        self.show(blocks);
    }

    /// Gives the outline what has changed.
    pub fn show(&mut self, blocks: &mut Vec<Block>) {
        let titles = self.titles.iter().map(|cell| &cell.text);
        let sections = self.sections.iter().map(|cell| &cell.text);
        let wanted = titles.chain(&self.unit).chain(sections).cloned().collect();
        self.replace(wanted, blocks);
    }

    /// Ends the captions in the outline, but remembers them for the next page.
    pub fn hide(&mut self, blocks: &mut Vec<Block>) {
        self.replace(Vec::new(), blocks);
    }

    fn replace(&mut self, wanted: Vec<String>, blocks: &mut Vec<Block>) {
        let kept = wanted
            .iter()
            .zip(&self.shown)
            .take_while(|(new, old)| new == old)
            .count();
        if kept == wanted.len() && kept < self.shown.len() {
            blocks.push(Block::Caption(FIRST_LEVEL + kept, String::new()));
        }
        for (index, text) in wanted.iter().enumerate().skip(kept) {
            blocks.push(Block::Caption(FIRST_LEVEL + index, text.clone()));
        }
        self.shown = wanted;
    }
}

/// Removes the paragraphs at the end that are a table's title or unit.
pub(super) fn take_above(blocks: &mut Vec<Block>, mut is_set_off: bool) -> Vec<Cell> {
    let mut cells = Vec::new();
    while let Some(Block::Text(text)) = blocks.last() {
        if !text.trim().is_empty() {
            let is_unit = words::is_unit(text) && !text.contains("; ");
            let is_line = !words::is_prose(text) && !has_value(text) && !text.ends_with('.');
            if cells.len() == TITLES
                || !(is_unit || words::is_title(text) || (is_set_off && is_line))
            {
                break;
            }
            cells.insert(0, Cell::new(0, 1, text));
            // A title stands above its unit.
            is_set_off = is_unit;
        }
        blocks.pop();
    }
    cells
}

/// Makes one cell of a section's name that has several, in a table of `width` columns. Exports repeat it
/// in every column, and Chinese tables give its number a column of its own.
pub(super) fn merge(row: &mut Row, width: usize) {
    let first = row.first();
    let bare = first.trim_matches(['(', '（', ')', '）', '、']);
    let is_numeral = !bare.is_empty() && bare.chars().all(|c| NUMERALS.contains(c));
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
    (row.cells[0].text, row.cells[0].columns) = (text, columns);
}

/// Whether a row of one cell differs from a record that only lacks its values.
pub(super) fn is_set_off(cell: &Cell, label: &Cell) -> bool {
    cell.columns.len() > label.columns.len() || stands_out(cell, label)
}

/// Whether it differs by more than its width. Notes are merged too.
fn stands_out(cell: &Cell, label: &Cell) -> bool {
    (cell.is_bold && !label.is_bold)
        || (cell.is_shaded && !label.is_shaded)
        || cell.text.ends_with([':', '：'])
        || is_numbered(&cell.text) && !is_numbered(&label.text)
}

/// Whether later rows of one cell each stand alone above records.
fn has_more_sections(rows: &[Row]) -> bool {
    let widths: Vec<_> = rows
        .iter()
        .map(|row| row.cells.len())
        .filter(|width| *width > 0)
        .collect();
    let body = &widths[..widths.iter().rposition(|width| *width > 1).unwrap_or(0)];
    body.contains(&1) && !body.windows(2).any(|pair| pair == [1, 1])
}

/// What the sections of one level have in common.
fn look(cell: &Cell) -> [bool; 5] {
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
    let rest = text.trim_start_matches(|c| NUMERALS.contains(c));
    rest.len() < text.len() && rest.starts_with(['、', ')', '）'])
}

fn has_value(text: &str) -> bool {
    words::has_colon(text.trim_end_matches([':', '：']))
}
