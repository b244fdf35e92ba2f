//! Decodes text files, and reads those without markup: prose, and tables with separators.

pub mod separated;

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::{Error, Format, damaged};
use crate::encoding;

/// Returns the text of a file, with `\n` at the ends of lines.
pub(super) fn decode(named: Format, file: &[u8], gaps: &mut Gaps) -> Result<String, Error> {
    let head = String::from_utf8_lossy(&file[..file.len().min(1024)]).to_ascii_lowercase();
    let declared = head
        .split("<meta")
        .skip(1)
        .find_map(|tag| tag.split_once("charset="));
    let prolog = head
        .trim_start()
        .strip_prefix("<?xml")
        .and_then(|rest| rest.split("?>").next());
    let declared = declared.or_else(|| prolog?.split_once("encoding="));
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
    Ok(without_colour_codes(decoded.text))
}

/// Output that was copied from a terminal has codes such as `ESC[32m`, whose digits are no text.
fn without_colour_codes(text: String) -> String {
    let Some((first, rest)) = text.split_once("\u{1b}[") else {
        return text;
    };
    let parts = rest.split("\u{1b}[").map(|part| {
        let after = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';');
        after.strip_prefix(['m', 'K']).unwrap_or(part)
    });
    [first].into_iter().chain(parts).collect()
}

pub(super) fn read(format: Format, text: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    if let Some(table) = separated::read(format, text, gaps) {
        return table;
    }
    let lines: Vec<_> = text.lines().map(str::trim_end).collect();
    let paragraphs = lines.split(|line| line.is_empty());
    Ok(paragraphs
        .map(|lines| Block::Text(lines.join("\n")))
        .collect())
}
