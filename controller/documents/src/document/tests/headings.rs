//! Typed headings, and captions on either side of their tables.

use super::{DocumentFormat, lines, office, pdf};

const BODY: &str =
    "Take it with food, and never more than once a day, unless a doctor says otherwise.";

fn paragraph(look: &str, text: &str) -> String {
    format!("<p><r><rPr>{look}</rPr><t>{text}</t></r></p>")
}

#[test]
fn typed_headings_of_word_nest_with_each_other_and_with_styled_ones() {
    let body = paragraph("", BODY);
    let styled = "<p><pPr><pStyle val='Heading1'/></pPr><r><t>Chapter 1 Zinc</t></r></p>";
    let openings = [
        styled.to_owned(),
        paragraph("<b/>", "Adults"),
        paragraph("<b/>", "Children"),
        paragraph("<b/><sz val='32'/>", "Chapter 2 Iron"),
        paragraph("", "一、用法"),
        paragraph("<b/>", "Never chew it."),
        paragraph("", "二、须避光保存。"),
    ];
    let read = lines(
        DocumentFormat::Docx,
        office::docx(&(openings.join(&body) + &body), &[]),
    );
    let headings: Vec<_> = read
        .iter()
        .filter_map(|line| line.strip_suffix(BODY))
        .collect();
    let expected = [
        "Chapter 1 Zinc|",
        "Chapter 1 Zinc > Adults|",
        "Chapter 1 Zinc > Children|",
        "Chapter 2 Iron|",
        "Chapter 2 Iron > 一、用法|",
        "Chapter 2 Iron > 一、用法|",
        "Chapter 2 Iron|",
    ];
    assert_eq!(headings, expected);
}

/// A number stands for a table with that dose, and any other text for a paragraph.
fn files(parts: &[&str]) -> [(DocumentFormat, Vec<u8>); 5] {
    let [mut word, mut markdown, mut page, mut csv, mut slide] = [const { String::new() }; 5];
    let mut drop = 0;
    for part in parts {
        if part.parse::<u32>().is_err() {
            word += &paragraph("", part);
            slide += &format!("<txBody>{}</txBody>", paragraph("", part));
            markdown += &format!("{part}\n\n");
            csv += &format!("{part},,\n,,\n");
            page += &pdf::text(70, 708 - drop, part);
            drop += 24;
            continue;
        }
        let rows = [["drug", "dose", "days"], ["A", part, "3"], ["B", "1", "4"]];
        let cell = |text| format!("<tc><txBody>{}</txBody></tc>", paragraph("", text));
        let table = rows
            .map(|row| format!("<tr>{}</tr>", row.map(cell).concat()))
            .concat();
        word += &format!("<tbl>{table}</tbl>");
        slide += &format!("<tbl>{table}</tbl>");
        markdown += &format!("|drug|dose|days|\n|-|-|-|\n|A|{part}|3|\n\n");
        csv += &(rows.map(|row| row.join(",") + "\n").concat() + ",,\n");
        let drawn = pdf::table(&rows.map(|row| row.map(str::to_owned).to_vec()), true);
        page += &format!("q 1 0 0 1 0 -{drop} cm {drawn} Q ");
        drop += 66;
    }
    [
        (DocumentFormat::Docx, office::docx(&word, &[])),
        (DocumentFormat::Markdown, markdown.into()),
        (DocumentFormat::Pdf, pdf::file(&[&page], "")),
        (DocumentFormat::Csv, csv.into()),
        (DocumentFormat::Pptx, office::pptx(&slide)),
    ]
}

#[test]
fn a_caption_heads_its_own_table_or_none() {
    let adults = "Table 1: Adults";
    let children = "Table 2: Children";
    for (parts, expected) in [
        (&[adults, "200", children, "25"][..], [adults, children]),
        (&["200", adults, "25", children], [adults, children]),
        (&["200", adults, "25"], ["", ""]),
    ] {
        for (format, file) in files(parts) {
            let read = lines(format, file);
            let headings = ["dose: 200", "dose: 25"].map(|dose| {
                let row = read.iter().find(|line| line.contains(dose)).unwrap();
                row.split_once('|').map_or("", |(heading, _)| heading)
            });
            let stays_plain =
                parts[0] != adults && matches!(format, DocumentFormat::Csv | DocumentFormat::Pptx);
            assert_eq!(
                headings,
                if stays_plain { ["", ""] } else { expected },
                "{format:?}: {read:?}"
            );
            assert!(read.concat().contains(adults));
        }
    }
}

#[test]
fn markdown_from_converters_keeps_its_tables_and_headings() {
    let table = "<html><body><table><tr><td>drug</td><td>dose</td></tr><tr><td>A</td><td>5</td></tr></table></body></html>";
    for start in ["", "<!-- image -->\n\n"] {
        let read = lines(
            DocumentFormat::Markdown,
            format!("{start}{table}\n\n# Later\n{table}"),
        );
        assert_eq!(read, ["drug: A; dose: 5", "Later|drug: A; dose: 5"]);
    }
}
