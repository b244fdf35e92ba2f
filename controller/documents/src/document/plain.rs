//! Decodes text files, and reads those without markup: prose, and delimited tables (CSV and TSV).

pub mod delimited;

use super::outline::ParsedBlock;
use super::warnings::WarningCollector;
use super::{DocumentFormat, Error, damaged};
use crate::encoding;

/// Returns the text of a file, with `\n` at the ends of lines.
pub(super) fn decode(named_format: DocumentFormat, file: &[u8]) -> Result<String, Error> {
    let prefix = String::from_utf8_lossy(&file[..file.len().min(1024)]).to_ascii_lowercase();
    let declared = prefix
        .split("<meta")
        .skip(1)
        .find_map(|tag| tag.split_once("charset="));
    let prolog = prefix
        .trim_start()
        .strip_prefix("<?xml")
        .and_then(|rest| rest.split("?>").next());
    let declared = declared.or_else(|| prolog?.split_once("encoding="));
    let label = declared.and_then(|(_, rest)| {
        rest.split(['"', '\'', ' ', '>', '/', ';'])
            .find(|word| !word.is_empty())
    });
    let text = encoding::decode_declared(file, label).map_err(|error| match named_format {
        DocumentFormat::Text
        | DocumentFormat::Markdown
        | DocumentFormat::Html
        | DocumentFormat::Csv
        | DocumentFormat::Json
        | DocumentFormat::Xml => damaged(named_format.display_name(), error),
        _ => damaged(
            named_format.display_name(),
            "it does not begin like one; security software may have encrypted it",
        ),
    })?;
    Ok(strip_ansi_colours(text))
}

/// Output that was copied from a terminal has ANSI codes such as `ESC[32m`, whose digits are not text.
fn strip_ansi_colours(text: String) -> String {
    let Some((first, rest)) = text.split_once("\u{1b}[") else {
        return text;
    };
    let parts = rest.split("\u{1b}[").map(|part| {
        let after = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';');
        after.strip_prefix(['m', 'K']).unwrap_or(part)
    });
    [first].into_iter().chain(parts).collect()
}

pub(super) fn read(
    format: DocumentFormat,
    text: &str,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    if let Some(table) = delimited::read(format, text, warnings) {
        return table;
    }
    let lines: Vec<_> = text.lines().map(str::trim_end).collect();
    let paragraphs = lines.split(|line| line.is_empty());
    Ok(paragraphs
        .map(|lines| ParsedBlock::Text(lines.join("\n")))
        .collect())
}
