//! Reads tables with separators between their fields (CSV and TSV), one record at a time.

use std::borrow::Cow;
use std::collections::BTreeMap;

use csv::StringRecord;

use crate::document::gaps::{Gap, Gaps};
use crate::document::outline::Block;
use crate::document::table::{COLUMNS, Cell, Row, Writer};
use crate::document::{Error, Format};

/// If several fit equally well, the last one counts: commas also occur within numbers.
const SEPARATORS: &[u8] = b",|;\t";

/// How many records decide on the separator, and from how much of the text.
const SAMPLE: usize = 200;
const SAMPLE_BYTES: usize = 1 << 20;

/// How a table is written.
#[derive(Clone, Copy)]
struct Dialect {
    separator: u8,
    fields: usize,
    /// Whether the records, unlike their head, all end with a separator.
    is_padded: bool,
    /// Whether an empty line follows most records, and so means nothing.
    is_double_spaced: bool,
}

/// Returns `None` if the text is no table.
pub(super) fn read(
    format: Format,
    text: &str,
    gaps: &mut Gaps,
) -> Option<Result<Vec<Block>, Error>> {
    // Excel understands a first line such as `sep=;`.
    let (separators, text) = match text.as_bytes() {
        [b's', b'e', b'p', b'=', _, b'\n', ..] => (&text.as_bytes()[4..5], &text[6..]),
        _ => (SEPARATORS, text),
    };
    let dialects = separators
        .iter()
        .filter_map(|separator| dialect(format, text, *separator));
    let (_, dialect) = dialects.max_by_key(|(fitting, _)| *fitting)?;
    Some(table(&unpadded(text, dialect.separator), dialect, gaps))
}

/// Tries a separator, and also returns how many records have the usual number of fields.
fn dialect(format: Format, text: &str, separator: u8) -> Option<(usize, Dialect)> {
    let text = unpadded(&text[..text.floor_char_boundary(SAMPLE_BYTES)], separator);
    let sample: Vec<_> = records(&text, separator).take(SAMPLE).collect();
    let mut counts = BTreeMap::new();
    for record in sample.iter().filter(|record| record.len() > 1) {
        *counts.entry(record.len()).or_insert(0) += 1;
    }
    let (usual, fitting) = counts.into_iter().max_by_key(|(_, count)| *count)?;

    // Under another name, prose, code and amounts such as 1,000 must not pass for a table.
    let first = sample.iter().position(|record| record.len() == usual)?;
    let is_name = |field: &str| field.starts_with(char::is_alphabetic) && field.len() <= 60;
    let is_evident =
        fitting >= 3 && 4 * fitting >= 3 * sample.len() && sample[first].iter().all(is_name);

    // If the usual records begin with data, a shorter one above them is their head.
    let is_head = |head: &&StringRecord| {
        (usual / 2 + 1..usual).contains(&head.len())
            && !has_number(head)
            && has_number(&sample[first])
    };
    let spaced = sample
        .iter()
        .filter(|record| follows_empty_line(record, &text));
    let head = sample[..first].last().filter(is_head);
    let fields = head.map_or(usual, StringRecord::len);
    let dialect = Dialect {
        separator,
        fields,
        is_padded: sample[first..].iter().all(|record| record.len() != fields),
        is_double_spaced: 2 * spaced.count() >= sample.len(),
    };
    (format == Format::Csv || is_evident).then_some((fitting, dialect))
}

fn table(text: &str, mut dialect: Dialect, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let mut blocks = Vec::new();
    let mut writer = Writer::new(true);
    let mut has_begun = false;
    let mut follows_break = false;
    let mut records = records(text, dialect.separator).peekable();
    while let Some(record) = records.next() {
        if !dialect.is_double_spaced && follows_empty_line(&record, text) {
            writer.push(Row::default(), &mut blocks, gaps)?;
            follows_break = true;
        }
        // Another table may have other columns.
        let sets_width = records
            .peek()
            .is_some_and(|next| next.len() == record.len());
        if follows_break && record.len() > 1 && sets_width && !has_number(&record) {
            dialect.fields = record.len();
        }

        let fields = record
            .iter()
            .enumerate()
            .filter(|(_, field)| !field.trim().is_empty());
        let cells = fields.map(|(column, field)| Cell::new(column, 1, value(field)));
        let mut cells: Vec<_> = cells.take(COLUMNS + 1).collect();
        follows_break = cells.len() < 2;
        // A stray separator may push an empty field beyond the last column.
        let has_spare_field =
            record.len() > dialect.fields && cells.len() > 1 && !dialect.is_padded;
        let is_long = has_spare_field
            || cells
                .last()
                .is_some_and(|cell| cell.columns.start >= dialect.fields);
        if has_begun && (is_long || dialect.is_broken(&record)) {
            gaps.add(Gap::RaggedRows, 1);
        }
        if has_begun && is_long {
            // Its values would get the wrong names.
            let separator = char::from(dialect.separator)
                .to_string()
                .replace('\t', "; ");
            cells = vec![Cell::new(
                0,
                1,
                &record.iter().collect::<Vec<_>>().join(&separator),
            )];
        }
        has_begun |= record.len() == dialect.fields;
        writer.push(Row::new(cells), &mut blocks, gaps)?;
    }
    writer.finish(&mut blocks, gaps)?;
    Ok(blocks)
}

impl Dialect {
    /// Whether a record lacks fields, or has a quote that is never closed and swallows the rows after it.
    fn is_broken(self, record: &StringRecord) -> bool {
        let is_row =
            |line: &str| line.matches(char::from(self.separator)).count() + 1 == self.fields;
        let has_rows = |field: &str| field.ends_with('\n') && field.lines().skip(1).any(is_row);
        (2..self.fields).contains(&record.len()) || record.iter().any(has_rows)
    }
}

/// Removes the spaces before quoted fields, as in `a, "1,200"`. They would make the quotes ordinary text.
pub fn unpadded(text: &str, separator: u8) -> Cow<'_, str> {
    if !text.contains(" \"") {
        return Cow::Borrowed(text);
    }
    let ends = [char::from(separator), '\n'];
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let bare = rest.trim_start_matches(|c| c == ' ' && separator != b' ');
        let quoted = quoted_length(bare).filter(|length| {
            let after = bare[*length..].trim_start_matches(' ');
            after.is_empty() || after.starts_with(ends)
        });
        if quoted.is_some() {
            rest = bare;
        }
        let start = quoted.unwrap_or(0);
        let end = rest[start..]
            .find(ends)
            .map_or(rest.len(), |at| start + at + 1);
        result += &rest[..end];
        rest = &rest[end..];
    }
    Cow::Owned(result)
}

/// The length of the quoted text at the start, in which a quote is doubled.
fn quoted_length(text: &str) -> Option<usize> {
    let mut rest = text.strip_prefix('"')?;
    loop {
        rest = rest.split_once('"')?.1;
        match rest.strip_prefix('"') {
            Some(more) => rest = more,
            None => return Some(text.len() - rest.len()),
        }
    }
}

/// Years are left out, because they may name columns.
fn has_number(record: &StringRecord) -> bool {
    let is_number = |field: &str| {
        field.starts_with(|c: char| c.is_ascii_digit()) && field.parse::<f64>().is_ok()
    };
    record
        .iter()
        .map(str::trim)
        .any(|field| is_number(field) && !matches!(field.parse(), Ok(1900..=2100)))
}

/// The parser skips empty lines, but counts them to the next record.
fn follows_empty_line(record: &StringRecord, text: &str) -> bool {
    let start = record
        .position()
        .map_or(0, |position| position.byte() as usize);
    text.as_bytes().get(start) == Some(&b'\n')
}

/// Exports write `="0012"` to keep Excel from dropping the zeros.
pub fn value(field: &str) -> &str {
    let quoted = field
        .strip_prefix("=\"")
        .and_then(|rest| rest.strip_suffix('"'));
    quoted.unwrap_or(field)
}

/// Splits a text at an ASCII separator. Records may differ in length.
pub fn records(text: &str, separator: u8) -> impl Iterator<Item = StringRecord> {
    let reader = csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    reader
        .into_records()
        .map(|record| record.expect("the text is UTF-8, in memory, and split at ASCII"))
}
