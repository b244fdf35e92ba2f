//! Reads tables with separators between their fields (CSV and TSV), one record at a time.

use std::borrow::Cow;
use std::collections::BTreeMap;

use csv::StringRecord;

use crate::document::outline::ParsedBlock;
use crate::document::table::{MAX_TABLE_COLUMNS, TableCell, TableRow, TableWriter};
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::{DocumentFormat, Error};

/// If several separators fit equally well, the last one wins: commas also occur within numbers.
const CSV_SEPARATORS: &[u8] = b",|;\t";

/// How many records decide on the separator, and from how much of the text.
const CSV_DIALECT_SAMPLE_RECORDS: usize = 200;
const CSV_DIALECT_SAMPLE_BYTES: usize = 1 << 20;

/// How a table is written.
#[derive(Clone, Copy)]
struct CsvDialect {
    separator: u8,
    field_count: usize,
    /// Whether the records, unlike their header, all end with a separator.
    has_trailing_separator: bool,
    /// Whether an empty line follows most records, and so means nothing.
    is_double_spaced: bool,
}

/// Returns `None` if the text is not a table.
pub(super) fn read(
    format: DocumentFormat,
    text: &str,
    warnings: &mut WarningCollector,
) -> Option<Result<Vec<ParsedBlock>, Error>> {
    // Excel understands a first line such as `sep=;`.
    let (separators, text) = match text.as_bytes() {
        [b's', b'e', b'p', b'=', _, b'\n', ..] => (&text.as_bytes()[4..5], &text[6..]),
        _ => (CSV_SEPARATORS, text),
    };
    let dialects = separators
        .iter()
        .filter_map(|separator| sniff_dialect(format, text, *separator));
    let (_, dialect) = dialects.max_by_key(|(fitting, _)| *fitting)?;
    Some(read_table(
        &trim_before_quotes(text, dialect.separator),
        dialect,
        warnings,
    ))
}

/// Tries a separator, and also returns how many records have the usual number of fields.
fn sniff_dialect(format: DocumentFormat, text: &str, separator: u8) -> Option<(usize, CsvDialect)> {
    let text = trim_before_quotes(
        &text[..text.floor_char_boundary(CSV_DIALECT_SAMPLE_BYTES)],
        separator,
    );
    let sample: Vec<_> = parse_records(&text, separator)
        .take(CSV_DIALECT_SAMPLE_RECORDS)
        .collect();
    let mut counts = BTreeMap::new();
    for record in sample.iter().filter(|record| record.len() > 1) {
        *counts.entry(record.len()).or_insert(0) += 1;
    }
    let (usual_field_count, fitting) = counts.into_iter().max_by_key(|(_, count)| *count)?;

    // In a file that is not named as CSV, prose, code and amounts such as 1,000 must not pass for a table.
    let first = sample
        .iter()
        .position(|record| record.len() == usual_field_count)?;
    let is_name = |field: &str| field.starts_with(char::is_alphabetic) && field.len() <= 60;
    let is_evident =
        fitting >= 3 && 4 * fitting >= 3 * sample.len() && sample[first].iter().all(is_name);

    // If the usual records begin with data, a shorter one above them is their header.
    let is_header = |header: &&StringRecord| {
        (usual_field_count / 2 + 1..usual_field_count).contains(&header.len())
            && !has_number(header)
            && has_number(&sample[first])
    };
    let spaced = sample
        .iter()
        .filter(|record| follows_empty_line(record, &text));
    let header = sample[..first].last().filter(is_header);
    let field_count = header.map_or(usual_field_count, StringRecord::len);
    let dialect = CsvDialect {
        separator,
        field_count,
        has_trailing_separator: sample[first..]
            .iter()
            .all(|record| record.len() != field_count),
        is_double_spaced: 2 * spaced.count() >= sample.len(),
    };
    (format == DocumentFormat::Csv || is_evident).then_some((fitting, dialect))
}

fn read_table(
    text: &str,
    mut dialect: CsvDialect,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let mut blocks = Vec::new();
    let mut writer = TableWriter::new(true);
    let mut has_begun = false;
    let mut follows_break = false;
    let mut records = parse_records(text, dialect.separator).peekable();
    while let Some(record) = records.next() {
        if !dialect.is_double_spaced && follows_empty_line(&record, text) {
            writer.push(TableRow::default(), &mut blocks, warnings)?;
            follows_break = true;
        }
        // Another table may have other columns.
        let sets_width = records
            .peek()
            .is_some_and(|next| next.len() == record.len());
        if follows_break && record.len() > 1 && sets_width && !has_number(&record) {
            dialect.field_count = record.len();
        }

        let fields = record
            .iter()
            .enumerate()
            .filter(|(_, field)| !field.trim().is_empty());
        let cells =
            fields.map(|(column, field)| TableCell::new(column, 1, unwrap_text_formula(field)));
        let mut cells: Vec<_> = cells.take(MAX_TABLE_COLUMNS + 1).collect();
        follows_break = cells.len() < 2;
        // A stray separator may push an empty field beyond the last column.
        let has_spare_field = record.len() > dialect.field_count
            && cells.len() > 1
            && !dialect.has_trailing_separator;
        let is_long = has_spare_field
            || cells
                .last()
                .is_some_and(|cell| cell.columns.start >= dialect.field_count);
        if has_begun && (is_long || dialect.is_broken(&record)) {
            warnings.add(WarningKind::RaggedRows, 1);
        }
        if has_begun && is_long {
            // Its values would get the wrong names.
            let separator = char::from(dialect.separator)
                .to_string()
                .replace('\t', "; ");
            cells = vec![TableCell::new(
                0,
                1,
                &record.iter().collect::<Vec<_>>().join(&separator),
            )];
        }
        has_begun |= record.len() == dialect.field_count;
        writer.push(TableRow::new(cells), &mut blocks, warnings)?;
    }
    writer.finish(&mut blocks, warnings)?;
    Ok(blocks)
}

impl CsvDialect {
    /// Whether a record lacks fields, or has a quote that is never closed and swallows the rows after it.
    fn is_broken(self, record: &StringRecord) -> bool {
        let is_row =
            |line: &str| line.matches(char::from(self.separator)).count() + 1 == self.field_count;
        let has_rows = |field: &str| field.ends_with('\n') && field.lines().skip(1).any(is_row);
        (2..self.field_count).contains(&record.len()) || record.iter().any(has_rows)
    }
}

/// Removes the spaces before quoted fields, as in `a, "1,200"`. They would make the quotes ordinary text.
pub fn trim_before_quotes(text: &str, separator: u8) -> Cow<'_, str> {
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

/// The parser skips empty lines, but counts them as part of the next record.
fn follows_empty_line(record: &StringRecord, text: &str) -> bool {
    let start = record
        .position()
        .map_or(0, |position| position.byte() as usize);
    text.as_bytes().get(start) == Some(&b'\n')
}

/// Exports write `="0012"` to keep Excel from dropping the zeros.
pub fn unwrap_text_formula(field: &str) -> &str {
    let quoted = field
        .strip_prefix("=\"")
        .and_then(|rest| rest.strip_suffix('"'));
    quoted.unwrap_or(field)
}

/// Splits a text at an ASCII separator. Records may differ in length.
pub fn parse_records(text: &str, separator: u8) -> impl Iterator<Item = StringRecord> {
    let reader = csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    reader
        .into_records()
        .map(|record| record.expect("the text is UTF-8, in memory, and split at ASCII"))
}
