//! Measures how a row differs from the rows below it, which distinguishes column names from values.
//!
//! Rows have no empty cells here.

use super::words::{self, differ_only_in_numbers, has_digit, is_number, is_quantity, is_year};
use super::{TableCell, TableRow};

/// How many rows are examined.
const TABLE_BODY_SAMPLE_ROWS: usize = 24;

/// More bold or marked rows than these are the style of a whole table.
const MAX_EMPHASIZED_HEADER_ROWS: usize = 8;

/// The longest name of a column that is neither bold nor marked.
const MAX_UNEMPHASIZED_COLUMN_NAME_BYTES: usize = 120;

/// How a document sets a row apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowEmphasis {
    MarkedAsHeader,
    Bold,
}

/// The rows with several cells that follow a possible header.
pub(super) struct TableBodySample<'a>(pub Vec<&'a TableRow>);

impl RowEmphasis {
    /// The emphasis of the first row, if plain rows follow soon.
    pub fn of(rows: &[TableRow]) -> Option<Self> {
        [Self::MarkedAsHeader, Self::Bold]
            .into_iter()
            .find(|emphasis| {
                let mut next = multi_cell_rows(&rows[1..]).take(MAX_EMPHASIZED_HEADER_ROWS);
                emphasis.applies_to(&rows[0]) && next.any(|row| !emphasis.applies_to(row))
            })
    }

    pub fn applies_to(self, row: &TableRow) -> bool {
        match self {
            Self::MarkedAsHeader => row.is_header,
            Self::Bold => row.is_bold(),
        }
    }
}

impl<'a> TableBodySample<'a> {
    pub fn of(rows: &'a [TableRow]) -> Self {
        Self(multi_cell_rows(rows).take(TABLE_BODY_SAMPLE_ROWS).collect())
    }

    pub fn until_blank_row(rows: &'a [TableRow]) -> Self {
        let run = rows.iter().take_while(|row| !row.cells.is_empty());
        Self::of(&rows[..run.take(TABLE_BODY_SAMPLE_ROWS).count()])
    }

    /// The index of the first row that may be another header.
    pub fn next_header(&self) -> Option<usize> {
        self.0.windows(2).position(|pair| {
            let row = pair[0];
            let next = Self(vec![pair[1]]);
            let stands_out =
                (row.is_header && !pair[1].is_header) || (row.is_bold() && !pair[1].is_bold());
            !next.has_values(row) && !has_placeholder(row) && (stands_out || next.contrast(row) > 0)
        })
    }

    /// The texts below a cell.
    pub fn texts_below(&self, cell: &TableCell) -> impl Iterator<Item = &str> {
        let cells = self
            .0
            .iter()
            .filter_map(|row| row.overlapping(cell).first());
        cells.map(|cell| &*cell.text)
    }

    /// Whether most texts below a cell have numbers.
    pub fn is_numeric(&self, cell: &TableCell) -> bool {
        let mut numbers = 0;
        let mut others = 0;
        for text in self.texts_below(cell) {
            if has_digit(text) {
                numbers += 1;
            } else if !words::is_placeholder(text) {
                others += 1;
            }
        }
        numbers > others
    }

    /// Whether the numbers below a cell have one unit.
    pub fn has_uniform_unit(&self, cell: &TableCell) -> bool {
        let numbers: Vec<_> = self
            .texts_below(cell)
            .filter(|text| has_digit(text))
            .collect();
        let alike = numbers
            .windows(2)
            .filter(|pair| differ_only_in_numbers(pair[0], pair[1]))
            .count();
        alike > 0 && 3 * alike >= 2 * (numbers.len() - 1)
    }

    /// Counts the cells of a row that stand above numbers of another kind.
    pub fn contrast(&self, row: &TableRow) -> usize {
        let has_years = has_years(row);
        let differs = |cell: &&TableCell| match &*cell.text {
            _ if !self.is_numeric(cell) => false,
            text if is_year(text) => has_years && !self.texts_below(cell).all(is_year),
            text if self.is_value(cell) || words::is_placeholder(text) => false,
            // `3 months` may name rates, but it is one more value among `5 mg` and `2 ml`.
            text if is_quantity(text) => {
                self.has_uniform_unit(cell) || self.texts_below(cell).all(is_number)
            }
            _ => true,
        };
        row.cells.iter().filter(differs).count()
    }

    /// Whether a row holds data rather than names.
    pub fn has_values(&self, row: &TableRow) -> bool {
        self.has_numbers(row)
            || row.texts().any(|text| {
                text.len() > MAX_UNEMPHASIZED_COLUMN_NAME_BYTES
                    || text.contains(['。', '☐', '☑', '☒'])
                    || words::has_inline_label(text)
            })
    }

    /// Whether a row has numbers like those below it. Years can be names.
    pub fn has_numbers(&self, row: &TableRow) -> bool {
        row.cells.iter().any(|cell| self.is_value(cell))
    }

    /// Whether a cell of a row recurs in its column, as no column name does.
    pub fn repeats_cell_of(&self, row: &TableRow) -> bool {
        let mut cells = row.cells.iter().skip(1);
        cells.any(|cell| self.texts_below(cell).any(|text| text == cell.text))
    }

    fn is_value(&self, cell: &TableCell) -> bool {
        let text = &*cell.text;
        if !has_digit(text) {
            return false;
        }
        if is_year(text) {
            return self.texts_below(cell).next().is_some_and(is_year);
        }
        let is_id = text
            .split(|c: char| !c.is_ascii_digit())
            .any(|digits| digits.len() > 5);
        is_id
            || is_number(text)
            || self
                .texts_below(cell)
                .take(3)
                .any(|below| differ_only_in_numbers(text, below))
    }
}

/// Counts the usual names of columns in a row.
pub(super) fn count_known_names(row: &TableRow) -> usize {
    row.texts()
        .filter(|text| words::is_known_name(text))
        .count()
}

pub(super) fn is_mostly_names(row: &TableRow) -> bool {
    let known = count_known_names(row);
    known > 1 && 2 * known >= row.cells.len()
}

/// Whether two rows have the same names in two languages.
pub(super) fn is_translation(upper: &TableRow, lower: &TableRow) -> bool {
    upper.cells.len() == lower.cells.len()
        && upper.texts().all(str::is_ascii) != lower.texts().all(str::is_ascii)
        && is_mostly_names(upper)
        && is_mostly_names(lower)
}

/// Whether two rows begin with things of one kind, as `甲药` and `乙药`, or `Ward 1` and `Ward 2` are.
pub(super) fn are_peers(one: &TableRow, other: &TableRow) -> bool {
    let one = one.first_text();
    let other = other.first_text();
    let ending = |text: &str| {
        text.chars()
            .last()
            .filter(|c| c.is_alphabetic() && !c.is_ascii())
    };
    let has_same_ending =
        ending(one).is_some() && ending(one) == ending(other) && !other.ends_with(one);
    differ_only_in_numbers(one, other) || (has_same_ending && !words::is_known_name(one))
}

/// The first cell is left out, because a corner may hold a stroke.
pub(super) fn has_placeholder(row: &TableRow) -> bool {
    row.texts().skip(1).any(words::is_placeholder)
}

/// Whether a row has several years that are close to each other, and no other numbers.
pub(super) fn has_years(row: &TableRow) -> bool {
    let numbers = || row.texts().filter(|text| is_number(text));
    if !numbers().all(is_year) {
        return false;
    }
    let years: Vec<u32> = numbers().filter_map(|text| text.parse().ok()).collect();
    years
        .windows(2)
        .any(|pair| (1..=10).contains(&pair[0].abs_diff(pair[1])))
}

/// Whether the cells after the first are short, rising numbers, such as weights or terms.
pub(super) fn is_numeric_scale(row: &TableRow) -> bool {
    let step = |text: &str| text.parse::<f32>().ok().filter(|_| text.len() <= 4);
    let steps: Option<Vec<_>> = row.texts().skip(1).map(step).collect();
    steps.is_some_and(|steps| steps.len() > 1 && steps.is_sorted_by(|a, b| a < b))
}

fn multi_cell_rows(rows: &[TableRow]) -> impl Iterator<Item = &TableRow> {
    rows.iter().filter(|row| row.cells.len() > 1)
}
