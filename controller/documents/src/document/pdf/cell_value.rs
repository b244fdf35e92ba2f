//! Distinguishes the numbers of a table from its words, which decides where its header ends.

use crate::document::script;

/// What tables show in place of a number, besides dashes and other signs.
const MISSING_VALUE_MARKERS: [&str; 8] = ["n/a", "n.a.", "na", "nd", "ns", "x", "nil", "ref."];

/// The most letters of a unit behind a number.
const MAX_MEASUREMENT_UNIT_LETTERS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PdfCellValueKind {
    Number,
    /// A year, a range of years or a date. It names a column as often as it fills one.
    Period,
    Missing,
    Text,
}

impl PdfCellValueKind {
    pub fn of(text: &str) -> Self {
        let text = without_footnote_marks(text);
        let number = text.trim_start_matches(|c| "-–−+±<>≤≥~*([.$¥￥€£ ".contains(c));
        if !number.starts_with(|c: char| c.is_ascii_digit()) {
            let word = text.trim_matches(['(', ')']);
            let is_missing = !word
                .contains(|c: char| c.is_alphanumeric() || "%‰$¥￥€£°".contains(c))
                || MISSING_VALUE_MARKERS
                    .iter()
                    .any(|marker| word.eq_ignore_ascii_case(marker));
            return if is_missing {
                Self::Missing
            } else {
                Self::Text
            };
        }
        let is_year = |digits: &str| digits.len() == 4 && matches!(digits.parse(), Ok(1900..=2099));
        let has_year = text.split(|c: char| !c.is_ascii_digit()).any(is_year);
        let is_amount = number.len() < text.len() || text.matches(['.', ',']).count() == 1;
        if text.matches(char::is_alphabetic).count() > MAX_MEASUREMENT_UNIT_LETTERS {
            Self::Text
        } else if has_year && !is_amount {
            Self::Period
        } else {
            Self::Number
        }
    }

    pub fn has_digits(self) -> bool {
        matches!(self, Self::Number | Self::Period)
    }
}

/// Whether the cells that follow a row's label are mostly values.
pub(super) fn are_values<'a>(
    cells: impl Iterator<Item = (PdfCellValueKind, &'a str)> + Clone,
) -> bool {
    let count = |kind| cells.clone().filter(|cell| cell.0 == kind).count();
    let word_count = count(PdfCellValueKind::Text);
    let cell_count = cells.clone().count();
    if count(PdfCellValueKind::Number) > 0 {
        return 2 * word_count <= cell_count;
    }
    // Amounts such as 2000 look like years, but the years of a head differ.
    let mut periods = cells
        .clone()
        .filter(|cell| cell.0 == PdfCellValueKind::Period);
    let first = periods.next();
    cell_count > 0 && word_count == 0 && periods.all(|other| Some(other) == first)
}

/// Whether two numbers are written alike, as those of one column are.
pub(super) fn have_same_format(one: &str, other: &str) -> bool {
    let form = |text| {
        let text = without_footnote_marks(text);
        let decimals = text
            .split_once('.')
            .map(|(_, decimals)| decimals.chars().take_while(char::is_ascii_digit).count());
        let unit = text
            .trim_start_matches(['-', '−', '+'])
            .replace(|c: char| c.is_ascii_digit() || ".,() $¥".contains(c), "");
        (PdfCellValueKind::of(text), decimals, unit)
    };
    form(one) == form(other)
}

/// Whether two lines of a narrow cell can be one wrapped number or date.
pub(super) fn can_be_wrapped_number(start: &str, end: &str) -> bool {
    let is_numeric = |text: &str| {
        text.chars()
            .all(|c| c.is_ascii_digit() || "-/.,".contains(c))
    };
    let joined = [start, end].concat();
    let integer = joined.split('.').next().unwrap_or("");
    start.len() > 3
        && end.len() <= start.len()
        && is_numeric(&joined)
        && joined.matches('.').count() < 2
        && joined.trim_start_matches('-').matches(['-', '/']).count() < 3
        && integer.split(',').skip(1).all(|group| group.len() == 3)
}

fn without_footnote_marks(text: &str) -> &str {
    let text = text.trim_start_matches(script::is_mark);
    let end = text.find(script::is_mark).or_else(|| text.find("[^"));
    text[..end.unwrap_or(text.len())].trim_end()
}
