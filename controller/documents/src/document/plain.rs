//! Reads plain text, and tables with separators between their fields (CSV and TSV).

use std::collections::BTreeMap;

use csv::StringRecord;

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::table::{Cell, Row, Table};
use super::{Error, Format, damaged};
use crate::encoding;

/// If several fit equally well, the last one counts: commas also occur within numbers.
const SEPARATORS: &[u8] = b",|;\t";

/// How many records decide on the separator.
const SAMPLE: usize = 200;

/// How a table is written.
#[derive(Clone, Copy)]
struct Dialect {
    separator: u8,
    fields: usize,
}

/// Returns the text of a file, with `\n` at the ends of lines.
pub(super) fn decode(named: Format, file: &[u8], gaps: &mut Gaps) -> Result<String, Error> {
    let head = String::from_utf8_lossy(&file[..file.len().min(1024)]).to_ascii_lowercase();
    let declared = head
        .split("<meta")
        .skip(1)
        .find_map(|tag| tag.split_once("charset="));
    let label = declared.and_then(|(_, rest)| {
        rest.split(['"', '\'', ' ', '>', '/', ';'])
            .find(|word| !word.is_empty())
    });
    let decoded = encoding::decode_declared(file, label).map_err(|error| match named {
        Format::Text | Format::Markdown | Format::Html | Format::Csv => {
            damaged(named.noun(), error)
        }
        _ => damaged(
            named.noun(),
            "it does not begin like one; security software may have encrypted it",
        ),
    })?;
    gaps.add(Gap::Undecodable, decoded.undecodable);
    Ok(decoded.text)
}

pub(super) fn read(format: Format, text: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    // Excel understands a first line such as `sep=;`.
    let (separators, text) = match text.as_bytes() {
        [b's', b'e', b'p', b'=', _, b'\n', ..] => (&text.as_bytes()[4..5], &text[6..]),
        _ => (SEPARATORS, text),
    };
    let dialects = separators
        .iter()
        .filter_map(|separator| dialect(format, text, *separator));
    if let Some((_, dialect)) = dialects.max_by_key(|(fitting, _)| *fitting) {
        return table(text, dialect, gaps);
    }
    let lines: Vec<_> = text.lines().map(str::trim_end).collect();
    let paragraphs = lines.split(|line| line.is_empty());
    Ok(paragraphs
        .map(|lines| Block::Text(lines.join("\n")))
        .collect())
}

/// Tries a separator, and also returns how many records have the usual number of fields.
fn dialect(format: Format, text: &str, separator: u8) -> Option<(usize, Dialect)> {
    let sample: Vec<_> = records(text, separator).take(SAMPLE).collect();
    let mut counts = BTreeMap::new();
    for record in sample.iter().filter(|record| record.len() > 1) {
        *counts.entry(record.len()).or_insert(0) += 1;
    }
    let (fields, fitting) = counts.into_iter().max_by_key(|(_, count)| *count)?;

    // Under another name, prose, code and amounts such as 1,000 must not pass for a table.
    let first = sample.iter().find(|record| record.len() == fields)?;
    let is_name = |field: &str| field.starts_with(char::is_alphabetic) && field.len() <= 60;
    let is_evident = fitting >= 3 && 4 * fitting >= 3 * sample.len() && first.iter().all(is_name);
    (format == Format::Csv || is_evident).then_some((fitting, Dialect { separator, fields }))
}

fn table(text: &str, dialect: Dialect, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let separator = char::from(dialect.separator);
    let mut table = Table {
        expects_head: true,
        ..Table::default()
    };
    let mut has_begun = false;
    for record in records(text, dialect.separator) {
        let cells = record
            .iter()
            .enumerate()
            .map(|(column, field)| Cell::new(column, 1, value(field)));
        let mut cells: Vec<_> = cells.collect();
        let is_long = cells
            .iter()
            .skip(dialect.fields)
            .any(|cell| !cell.text.is_empty());
        let is_short = (2..dialect.fields).contains(&record.len());
        // A quote that is never closed swallows the rows after it.
        let is_row = |line: &str| line.matches(separator).count() + 1 == dialect.fields;
        let has_rows = record
            .iter()
            .any(|field| field.ends_with('\n') && field.lines().skip(1).any(is_row));
        if has_begun && (is_long || is_short || has_rows) {
            gaps.add(Gap::RaggedRows, 1);
        }
        if has_begun && is_long {
            // Its values would get the wrong names.
            let fields: Vec<_> = record.iter().collect();
            cells = vec![Cell::new(0, 1, &fields.join(&separator.to_string()))];
        }
        has_begun |= record.len() == dialect.fields;
        table.rows.push(Row::new(cells));
    }
    let mut blocks = Vec::new();
    table.write(&mut blocks, gaps)?;
    Ok(blocks)
}

/// Exports write `="0012"` to keep Excel from dropping the zeros.
fn value(field: &str) -> &str {
    let quoted = field
        .strip_prefix("=\"")
        .and_then(|rest| rest.strip_suffix('"'));
    quoted.unwrap_or(field)
}

fn records(text: &str, separator: u8) -> impl Iterator<Item = StringRecord> {
    let reader = csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    reader
        .into_records()
        .map(|record| record.expect("the text is UTF-8, in memory, and split at ASCII"))
}
