//! Writes one table as a file of each format.
//!
//! A line is a row, and `|` parts its cells. `!` marks a row as a head, and `**` makes it bold. A cell is
//! bold after `*`. `<` merges it with the cell at its left, and `^` with the one above.

use std::fmt::Write;

use crate::document::DocumentFormat;
use crate::document::tests::{lines, office, pdf};

pub const FORMATS: [DocumentFormat; 5] = [
    DocumentFormat::Html,
    DocumentFormat::Docx,
    DocumentFormat::Xlsx,
    DocumentFormat::Csv,
    DocumentFormat::Pdf,
];

/// A cell that is not merged into another one.
struct Field<'a> {
    text: &'a str,
    row: usize,
    column: usize,
    height: usize,
    width: usize,
    is_bold: bool,
}

struct Grid<'a> {
    /// Each row's cells, as they were written.
    rows: Vec<Vec<&'a str>>,
    is_marked: Vec<bool>,
    fields: Vec<Field<'a>>,
}

/// Returns what is read from the table in a format.
pub fn read(format: DocumentFormat, table: &str) -> Vec<String> {
    let grid = Grid::new(table);
    let file = match format {
        DocumentFormat::Html => grid.html().into_bytes(),
        DocumentFormat::Docx => office::docx(&grid.word(), &[]),
        DocumentFormat::Xlsx => office::xlsx(&grid.sheet()),
        DocumentFormat::Csv => grid.csv().into_bytes(),
        _ => pdf::file(&[&grid.page()], ""),
    };
    lines(format, file)
}

/// Returns the table as Word's XML.
pub fn word(table: &str) -> String {
    Grid::new(table).word()
}

impl<'a> Grid<'a> {
    fn new(table: &'a str) -> Self {
        let lines: Vec<_> = table.lines().map(str::trim).collect();
        let cells = |line: &&'a str| {
            line.trim_start_matches('!')
                .trim_start_matches("**")
                .split('|')
                .collect()
        };
        let mut rows: Vec<Vec<_>> = lines.iter().map(cells).collect();
        let width = rows.iter().map(Vec::len).max().unwrap();
        rows.iter_mut().for_each(|row| row.resize(width, ""));

        let mut fields = Vec::new();
        for (row, texts) in rows.iter().enumerate() {
            for (column, text) in texts
                .iter()
                .enumerate()
                .filter(|(_, text)| !matches!(**text, "<" | "^"))
            {
                fields.push(Field {
                    text: text.trim_start_matches('*'),
                    row,
                    column,
                    height: 1 + rows[row + 1..]
                        .iter()
                        .take_while(|below| below[column] == "^")
                        .count(),
                    width: 1 + texts[column + 1..]
                        .iter()
                        .take_while(|right| **right == "<")
                        .count(),
                    is_bold: text.starts_with('*') || lines[row].starts_with("**"),
                });
            }
        }
        let is_marked = lines.iter().map(|line| line.starts_with('!')).collect();
        Self {
            rows,
            is_marked,
            fields,
        }
    }

    fn row(&self, row: usize) -> impl Iterator<Item = &Field<'a>> {
        self.fields.iter().filter(move |field| field.row == row)
    }

    fn html(&self) -> String {
        let mut html = "<meta charset=utf-8><table>".to_owned();
        for (row, is_marked) in self.is_marked.iter().enumerate() {
            html += "<tr>";
            for Field {
                text,
                height,
                width,
                is_bold,
                ..
            } in self.row(row)
            {
                let tag = if *is_marked { "th" } else { "td" };
                let look = if *is_bold { "b" } else { "span" };
                write!(
                    html,
                    "<{tag} rowspan={height} colspan={width}><{look}>{text}</{look}>"
                )
                .unwrap();
            }
        }
        html
    }

    fn word(&self) -> String {
        let mut xml = "<tbl>".to_owned();
        for (row, is_marked) in self.is_marked.iter().enumerate() {
            write!(xml, "<tr><trPr><tblHeader val='{is_marked}'/></trPr>").unwrap();
            for (column, written) in self.rows[row].iter().enumerate() {
                if let Some(Field {
                    text,
                    width,
                    is_bold,
                    ..
                }) = self.row(row).find(|field| field.column == column)
                {
                    let run = format!("<r><rPr><b val='{is_bold}'/></rPr><t>{text}</t></r>");
                    write!(
                        xml,
                        "<tc><tcPr><gridSpan val='{width}'/></tcPr><p>{run}</p></tc>"
                    )
                    .unwrap();
                } else if *written == "^" {
                    xml += "<tc><tcPr><vMerge/></tcPr></tc>";
                }
            }
            xml += "</tr>";
        }
        xml + "</tbl>"
    }

    /// Excel cannot mark a row, so it is bold.
    fn sheet(&self) -> String {
        let name =
            |row: usize, column: usize| format!("{}{}", char::from(b'A' + column as u8), row + 1);
        let mut rows = String::new();
        let mut merged = String::new();
        for (row, is_marked) in self.is_marked.iter().enumerate() {
            write!(rows, "<row r='{}'>", row + 1).unwrap();
            for field in self.row(row).filter(|field| !field.text.is_empty()) {
                let style = if field.is_bold || *is_marked { 4 } else { 0 };
                let start = name(row, field.column);
                write!(
                    rows,
                    "<c r='{start}' s='{style}' t='str'><v>{}</v></c>",
                    field.text
                )
                .unwrap();
                if field.height * field.width > 1 {
                    let end = name(row + field.height - 1, field.column + field.width - 1);
                    write!(merged, "<mergeCell ref='{start}:{end}'/>").unwrap();
                }
            }
            rows += "</row>";
        }
        format!("<sheetData>{rows}</sheetData><mergeCells>{merged}</mergeCells>")
    }

    fn csv(&self) -> String {
        let field = |text: &&str| format!("\"{}\"", text.trim_start_matches(['*', '<', '^']));
        let line = |row: &Vec<&str>| row.iter().map(field).collect::<Vec<_>>().join(",") + "\n";
        self.rows.iter().map(line).collect()
    }

    /// Only for Latin letters. A marked row is bold.
    fn page(&self) -> String {
        let mut page = String::new();
        for field in &self.fields {
            let x = 20 + 90 * field.column;
            let top = 780 - 18 * field.row;
            let width = 90 * field.width;
            let height = 18 * field.height;
            // Outlines make a text bold.
            let mode = if field.is_bold || self.is_marked[field.row] {
                2
            } else {
                0
            };
            let text = pdf::text(x + 4, top - 13, field.text);
            write!(
                page,
                "{mode} Tr {text}{x} {} {width} {height} re S ",
                top - height
            )
            .unwrap();
        }
        page
    }
}
