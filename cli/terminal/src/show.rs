//! Formats tables, sizes and times for people. Pure.

use bytesize::ByteSize;
use comfy_table::{CellAlignment, Table, presets};
use unicode_width::UnicodeWidthStr;

use crate::printable;

/// A table with two spaces between columns. Numbers are right-aligned, and lines have no trailing
/// spaces.
pub fn table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(headers);
    for row in rows {
        // A row may have cells for columns that this table leaves out.
        let cells = row.iter().take(headers.len());
        table.add_row(cells.map(|cell| printable::line(cell)));
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        let has_number = |row: &Vec<String>| row.get(index).is_some_and(|cell| is_numeric(cell));
        if rows.iter().all(has_number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt() + "\n"
}

/// The columns that a text takes in a terminal.
pub fn width(text: &str) -> usize {
    text.width()
}

fn is_numeric(cell: &str) -> bool {
    cell == "-" || cell.parse::<f64>().is_ok()
}

/// `98.4 MB`, with units in powers of ten.
pub fn bytes(n: u64) -> String {
    ByteSize(n).display().si().to_string()
}

/// `850 ms`, `12 s`, `3 min 12 s`, `5 h 2 min`, `3 d 4 h`.
///
/// Not jiff's printer: none of its styles has both `min` and `s`, which the guides show and scripts read.
pub fn duration(ms: u64) -> String {
    let s = ms / 1000;
    match s {
        0 => format!("{ms} ms"),
        1..60 => format!("{s} s"),
        60..3600 => format!("{} min {} s", s / 60, s % 60),
        3600..86_400 => format!("{} h {} min", s / 3600, s / 60 % 60),
        _ => format!("{} d {} h", s / 86_400, s / 3600 % 24),
    }
}

/// Like [`duration`], for times that are compared: `2.6 s`.
pub fn latency(ms: u64) -> String {
    match ms {
        1_000..60_000 => format!("{:.1} s", ms as f64 / 1000.0),
        _ => duration(ms),
    }
}

/// Unix milliseconds as UTC, `2026-11-24 12:00:00`.
pub fn time(ms: u64) -> String {
    let time = izar_common::clock::utc_datetime(ms);
    time.strftime("%F %T").to_string()
}

/// The first 12 digits of a hash, which are enough to identify a revision.
pub fn short_hash(hash: &izar_common::id::Hash) -> String {
    hash.to_string()[..12].to_owned()
}

/// What follows a number of ready replicas that includes outdated ones: ` (1 outdated)`, or nothing.
pub fn outdated_note(outdated: u32) -> String {
    match outdated {
        0 => String::new(),
        count => format!(" ({count} outdated)"),
    }
}

/// The value, or a dash if there is none.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |v| v.to_string())
}

/// Prints a value as JSON, or as text that `human` makes of it.
pub fn print<T: serde::Serialize>(
    json: bool,
    value: &T,
    human: impl FnOnce(&T) -> String,
) -> anyhow::Result<()> {
    let text = if json {
        serde_json::to_string_pretty(value)? + "\n"
    } else {
        human(value)
    };
    write(&text)
}

/// Prints JSON on one line, for a command that keeps running.
pub fn print_json_line(value: &impl serde::Serialize) -> anyhow::Result<()> {
    write(&(serde_json::to_string(value)? + "\n"))
}

/// Prints text.
pub fn write(text: &str) -> anyhow::Result<()> {
    use std::io::Write;
    let text = printable::text(text);
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The reader closed the pipe (`izar turns list | head`).
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => Ok(other?),
    }
}

/// Prints an error, which may quote what a tenant has written.
pub fn print_error(error: &anyhow::Error) {
    let message = format!("{error:#}");
    let message = izar_common::secret_scan::redact(&message);
    eprintln!("izar: {}", printable::text(&message));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_numbers_are_right_aligned() {
        let rows = vec![
            vec!["echo".into(), "2".into()],
            vec!["smollm2".into(), "10".into()],
        ];
        assert_eq!(
            table(&["NAME", "N"], &rows),
            "NAME      N\necho      2\nsmollm2  10\n"
        );
        assert_eq!(table(&["NAME", "N"], &[]), "NAME  N\n");
    }

    #[test]
    fn a_chinese_character_takes_two_columns() {
        let rows = vec![
            vec!["显卡维护".into(), "a".into()],
            vec!["gpu".into(), "b".into()],
        ];
        assert_eq!(
            table(&["WHY", "X"], &rows),
            "WHY       X\n显卡维护  a\ngpu       b\n"
        );
    }

    #[test]
    fn a_cell_cannot_forge_a_line_or_a_column() {
        let rows = vec![vec!["a\nb\x1b".into(), String::new(), "left out".into()]];
        assert_eq!(
            table(&["NAME", "X"], &rows),
            "NAME            X\na\\u000ab\\u001b\n"
        );
    }

    #[test]
    fn sizes_durations_and_times_read_well() {
        assert_eq!(bytes(999), "999 B");
        assert_eq!(bytes(1_000), "1.0 kB");
        assert_eq!(bytes(98_362_432), "98.4 MB");
        assert_eq!(duration(850), "850 ms");
        assert_eq!([850, 2_649].map(latency), ["850 ms", "2.6 s"]);
        assert_eq!(duration(192_000), "3 min 12 s");
        assert_eq!(duration(90_000_000), "1 d 1 h");
        assert_eq!(time(0), "1970-01-01 00:00:00");
        assert_eq!(time(1_709_210_096_000), "2024-02-29 12:34:56");
        assert_eq!(time(1_795_521_600_000), "2026-11-24 12:00:00");
    }
}
