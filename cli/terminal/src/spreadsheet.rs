//! Writes CSV that spreadsheets open correctly, and in which no text is a formula. Pure.

use crate::printable;

/// Excel's limit for a cell is 32,767 UTF-16 units. It would put the rest into a new row.
const MAX_CSV_CELL_BYTES: usize = 32_000;

/// The first line. Without a byte order mark, Excel reads the file in the system's code page.
pub fn header(names: &[&str]) -> String {
    format!("\u{feff}{}\r\n", names.join(","))
}

/// A line for each row. All rows must have the same length.
pub fn lines(rows: &[Vec<String>]) -> anyhow::Result<String> {
    let mut writer = csv::WriterBuilder::new()
        .terminator(csv::Terminator::CRLF)
        .from_writer(Vec::new());
    for row in rows {
        writer.write_record(row.iter().map(|text| escape_cell(text)))?;
    }
    Ok(String::from_utf8(writer.into_inner()?)?)
}

fn escape_cell(text: &str) -> String {
    // Where lists are separated by semicolons, Excel begins a cell after each, whatever the quotes say.
    let mut text: String = printable::line(text)
        .split_inclusive(';')
        .flat_map(|part| [if is_formula(part) { "'" } else { "" }, part])
        .collect();
    if text.len() > MAX_CSV_CELL_BYTES {
        text.replace_range(text.floor_char_boundary(MAX_CSV_CELL_BYTES).., "…");
    }
    text
}

/// East Asian editions also accept the full-width signs.
fn is_formula(text: &str) -> bool {
    text.trim_start_matches(|c: char| c.is_whitespace() || c == '"')
        .starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_becomes_a_formula_or_leaves_its_cell() {
        for text in ["=1+1", "+1", "-1", "@A1", " =1", "＝1"] {
            assert_eq!(escape_cell(text), format!("'{text}"));
        }
        assert_eq!(escape_cell("x;=1;y"), "x;'=1;y");
        let row = ["药房", "7", "a\",=1", "\t=1\r\n=2", ""].map(String::from);
        let expected = "药房,7,\"a\"\",=1\",\\u0009=1\\u000d\\u000a=2,\r\n";
        assert_eq!(lines(&[row.into()]).unwrap(), expected);
        assert_eq!(
            escape_cell(&"药".repeat(40_000)),
            "药".repeat(MAX_CSV_CELL_BYTES / 3) + "…"
        );
    }
}
