//! Measures how a row differs from the rows below it, which is what tells names from values.
//!
//! Rows have no empty cells here.

use super::words::{self, are_alike, has_digit, is_number, is_quantity, is_year};
use super::{Cell, Row};

/// How many rows are examined.
const SAMPLE: usize = 24;

/// More bold or marked rows than these are the style of a whole table.
const EMPHASIZED_ROWS: usize = 8;

/// The longest name of a column that is neither bold nor marked.
const NAME_BYTES: usize = 120;

/// How a document sets a row apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Emphasis {
    Marked,
    Bold,
}

/// The rows with several cells that follow a possible head.
pub(super) struct Body<'a>(pub Vec<&'a Row>);

impl Emphasis {
    /// That of the first row, if plain rows follow soon.
    pub fn of(rows: &[Row]) -> Option<Self> {
        [Self::Marked, Self::Bold].into_iter().find(|emphasis| {
            let mut next = records(&rows[1..]).take(EMPHASIZED_ROWS);
            emphasis.is_on(&rows[0]) && next.any(|row| !emphasis.is_on(row))
        })
    }

    pub fn is_on(self, row: &Row) -> bool {
        match self {
            Self::Marked => row.is_head,
            Self::Bold => row.is_bold(),
        }
    }
}

impl<'a> Body<'a> {
    pub fn of(rows: &'a [Row]) -> Self {
        Self(records(rows).take(SAMPLE).collect())
    }

    pub fn until_gap(rows: &'a [Row]) -> Self {
        let run = rows.iter().take_while(|row| !row.cells.is_empty());
        Self::of(&rows[..run.take(SAMPLE).count()])
    }

    /// The index of the first row that may be another head.
    pub fn next_head(&self) -> Option<usize> {
        self.0.windows(2).position(|pair| {
            let (row, next) = (pair[0], Self(vec![pair[1]]));
            let stands_out =
                (row.is_head && !pair[1].is_head) || (row.is_bold() && !pair[1].is_bold());
            !next.has_values(row) && !has_placeholder(row) && (stands_out || next.contrast(row) > 0)
        })
    }

    /// The texts below a cell.
    pub fn column(&self, cell: &Cell) -> impl Iterator<Item = &str> {
        let cells = self
            .0
            .iter()
            .filter_map(|row| row.overlapping(cell).first());
        cells.map(|cell| &*cell.text)
    }

    /// Whether most texts below a cell have numbers.
    pub fn is_numeric(&self, cell: &Cell) -> bool {
        let (mut numbers, mut others) = (0, 0);
        for text in self.column(cell) {
            if has_digit(text) {
                numbers += 1;
            } else if !words::is_placeholder(text) {
                others += 1;
            }
        }
        numbers > others
    }

    /// Whether the numbers below a cell have one unit.
    pub fn is_uniform(&self, cell: &Cell) -> bool {
        let numbers: Vec<_> = self.column(cell).filter(|text| has_digit(text)).collect();
        let alike = numbers
            .windows(2)
            .filter(|pair| are_alike(pair[0], pair[1]))
            .count();
        alike > 0 && 3 * alike >= 2 * (numbers.len() - 1)
    }

    /// Counts the cells of a row that stand above numbers of another kind.
    pub fn contrast(&self, row: &Row) -> usize {
        let has_years = has_years(row);
        let differs = |cell: &&Cell| match &*cell.text {
            _ if !self.is_numeric(cell) => false,
            text if is_year(text) => has_years && !self.column(cell).all(is_year),
            text if self.is_value(cell) || words::is_placeholder(text) => false,
            // `3 months` may name rates, but it is one more value among `5 mg` and `2 ml`.
            text if is_quantity(text) => self.is_uniform(cell) || self.column(cell).all(is_number),
            _ => true,
        };
        row.cells.iter().filter(differs).count()
    }

    /// Whether a row holds data rather than names.
    pub fn has_values(&self, row: &Row) -> bool {
        self.has_numbers(row)
            || row.texts().any(|text| {
                text.len() > NAME_BYTES
                    || text.contains(['。', '☐', '☑', '☒'])
                    || words::has_colon(text)
            })
    }

    /// Whether a row has numbers like those below it. Years can be names.
    pub fn has_numbers(&self, row: &Row) -> bool {
        row.cells.iter().any(|cell| self.is_value(cell))
    }

    /// Whether a cell of a row comes again in its column, as no name does.
    pub fn repeats(&self, row: &Row) -> bool {
        let mut cells = row.cells.iter().skip(1);
        cells.any(|cell| self.column(cell).any(|text| text == cell.text))
    }

    fn is_value(&self, cell: &Cell) -> bool {
        let text = &*cell.text;
        if !has_digit(text) {
            return false;
        }
        if is_year(text) {
            return self.column(cell).next().is_some_and(is_year);
        }
        let is_id = text
            .split(|c: char| !c.is_ascii_digit())
            .any(|digits| digits.len() > 5);
        is_id
            || is_number(text)
            || self
                .column(cell)
                .take(3)
                .any(|below| are_alike(text, below))
    }
}

/// Counts the usual names of columns in a row.
pub(super) fn known_names(row: &Row) -> usize {
    row.texts().filter(|text| words::is_name(text)).count()
}

pub(super) fn is_mostly_names(row: &Row) -> bool {
    let known = known_names(row);
    known > 1 && 2 * known >= row.cells.len()
}

/// Whether two rows have the same names in two languages.
pub(super) fn is_translation(upper: &Row, lower: &Row) -> bool {
    upper.cells.len() == lower.cells.len()
        && upper.texts().all(str::is_ascii) != lower.texts().all(str::is_ascii)
        && is_mostly_names(upper)
        && is_mostly_names(lower)
}

/// Whether two rows begin with things of one kind, as `甲药` and `乙药`, or `Ward 1` and `Ward 2` are.
pub(super) fn are_peers(one: &Row, other: &Row) -> bool {
    let (one, other) = (one.first(), other.first());
    let ending = |text: &str| {
        text.chars()
            .last()
            .filter(|c| c.is_alphabetic() && !c.is_ascii())
    };
    let has_same_ending =
        ending(one).is_some() && ending(one) == ending(other) && !other.ends_with(one);
    are_alike(one, other) || (has_same_ending && !words::is_name(one))
}

/// The first cell is left out, because a corner may hold a stroke.
pub(super) fn has_placeholder(row: &Row) -> bool {
    row.texts().skip(1).any(words::is_placeholder)
}

/// Whether a row has several years that are close to each other, and no other numbers.
pub(super) fn has_years(row: &Row) -> bool {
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
pub(super) fn is_scale(row: &Row) -> bool {
    let step = |text: &str| text.parse::<f32>().ok().filter(|_| text.len() <= 4);
    let steps: Option<Vec<_>> = row.texts().skip(1).map(step).collect();
    steps.is_some_and(|steps| steps.len() > 1 && steps.is_sorted_by(|a, b| a < b))
}

fn records(rows: &[Row]) -> impl Iterator<Item = &Row> {
    rows.iter().filter(|row| row.cells.len() > 1)
}
