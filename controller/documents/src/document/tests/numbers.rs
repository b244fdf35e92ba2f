//! Personal numbers come out of boxes and narrow cells in one piece, and other figures stay apart.

use super::{DocumentFormat, lines, office, pdf};

const ID: &str = "11010519491231002X";
const CARD: &str = "6222028319239053974";
const MOBILE: &str = "13812345678";
const MAIL: &str = "customer01@example.com";

/// The text of a table in each format. A row is a label and the characters in its boxes.
fn read_boxes(rows: &[(&str, &str)]) -> [String; 5] {
    let write = |start: &str, between: &str, end: &str| -> String {
        let row = |(label, digits): &(&str, &str)| {
            let boxes: Vec<_> = digits.matches(|_| true).collect();
            [start, label, between, &boxes.join(between), end].concat()
        };
        rows.iter().map(row).collect()
    };
    let word = write(
        "<tr><tc><p><r><t>",
        "</t></r></p></tc><tc><p><r><t>",
        "</t></r></p></tc></tr>",
    );
    let excel = write(
        "<row><c t='str'><v>",
        "</v></c><c t='str'><v>",
        "</v></c></row>",
    );
    let mut page = String::new();
    for (row, (label, digits)) in rows.iter().enumerate() {
        let y = 700 - 20 * row;
        page += &format!("40 {y} 60 20 re S {}", pdf::text(44, y + 6, label));
        for (x, digit) in (100..)
            .step_by(20)
            .zip(format!("{digits:19}").matches(|_| true))
        {
            page += &format!("{x} {y} 20 20 re S {}", pdf::text(x + 7, y + 6, digit));
        }
    }
    [
        lines(DocumentFormat::Csv, write("", ",", "\n")),
        lines(
            DocumentFormat::Html,
            format!("<table>{}", write("<tr><td>", "<td>", "")),
        ),
        lines(
            DocumentFormat::Docx,
            office::docx(&format!("<tbl>{word}</tbl>"), &[]),
        ),
        lines(
            DocumentFormat::Xlsx,
            office::xlsx(&format!("<sheetData>{excel}</sheetData>")),
        ),
        lines(DocumentFormat::Pdf, pdf::file(&[&page], "")),
    ]
    .map(|lines| lines.join("\n"))
}

#[test]
fn digits_in_boxes_are_joined_but_scores_are_not() {
    let rows = [("ID", ID), ("Account", CARD), ("Tel", MOBILE)];
    for rows in rows.chunks(1).chain([&rows[..]]) {
        for text in read_boxes(rows) {
            assert!(
                rows.iter().all(|(_, number)| text.contains(number)),
                "{text}"
            );
        }
    }
    for text in read_boxes(&[
        ("Name", "ABCDEFGHIJK"),
        ("Li", "13542134521"),
        ("Wu", "23542134521"),
    ]) {
        assert!(text.contains("A: 1; B: 3; C: 5"), "{text}");
    }
}

/// Three rows with a value in lines of `width` characters. `drop` moves the other cells down, in halves
/// of the spare height.
fn narrow_table(value: &str, width: usize, drop: usize, has_borders: bool) -> Vec<String> {
    let mut page = String::new();
    let mut top = 700;
    for row in [
        ["Name", "Value", "Ward"],
        ["Li", value, "East"],
        ["Wu", value, "West"],
        ["Xu", value, "North"],
    ] {
        let count = row[1].len().div_ceil(width);
        let height = 12 * count + 6;
        for (column, cell) in row.iter().enumerate() {
            let x = 70 + (6 * width + 12) * column;
            let y = top
                - 12
                - if column == 1 {
                    0
                } else {
                    6 * drop * (count - 1)
                };
            for (line, part) in cell.as_bytes().chunks(width).enumerate() {
                page += &pdf::text(x + 6, y - 12 * line, str::from_utf8(part).unwrap());
            }
            if has_borders {
                page += &format!("{x} {} {} {height} re S ", top - height, 6 * width + 12);
            }
        }
        top -= height;
    }
    lines(DocumentFormat::Pdf, pdf::file(&[&page], ""))
}

#[test]
fn a_wrapped_value_stays_in_its_row_at_any_width() {
    for value in [ID, CARD, MOBILE, MAIL] {
        for width in 6..value.len() {
            for (drop, has_borders) in [(0, false), (1, false), (2, false), (0, true)] {
                let read = narrow_table(value, width, drop, has_borders);
                let is_whole = |line: &&String| {
                    let found = izar_filter::find_pii(line);
                    line.matches("; ").count() >= 2
                        && found
                            .into_iter()
                            .any(|(_, span)| line[span].replace(' ', "") == value)
                };
                assert_eq!(
                    read.iter().filter(is_whole).count(),
                    3,
                    "{width} {drop} {has_borders}: {read:?}"
                );
            }
        }
    }
}

#[test]
fn neighbours_that_would_make_a_number_or_an_address_stay_apart() {
    let rows = [
        ["item", "sum", "contacts"],
        ["rent", "138123", "li@qq.com"],
        ["fuel", "45678", "none"],
        ["tax", "7", "wu@qq.com"],
    ];
    let mut cells: Vec<_> = (0..12).map(|at| (at % 3, at / 3)).collect();
    // Drawn row by row, and then column by column.
    for _ in 0..2 {
        let draw = |&(column, row): &(usize, usize)| {
            pdf::text(70 + 80 * column, 700 - 12 * row, rows[row][column])
        };
        let page: String = cells.iter().map(draw).collect();
        let read = lines(DocumentFormat::Pdf, pdf::file(&[&page], ""));
        assert_eq!(read[0], "item: rent; sum: 138123; contacts: li@qq.com");
        cells.sort_unstable();
    }
    for cell in [
        "135 140 138 90",
        "Alexandra li@qq.com",
        "li@qq.com today",
        "13812345678 li@qq.com",
    ] {
        let read = lines(
            DocumentFormat::Html,
            format!("<table><tr><th>a<th>b<tr><td>1<td>{cell}"),
        );
        assert_eq!(read, [format!("a: 1; b: {cell}")]);
    }
}
