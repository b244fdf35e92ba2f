//! Documents that are written here, and what must be read from them.

mod cuts;
mod exports;
mod headings;
mod mail;
mod numbers;
mod ofd;
mod office;
mod pdf;
mod records;
mod scan;
mod sheets;
mod tables;
mod text;
mod xml;

use rand::prelude::*;

use super::*;

const WORD: &str = "<tbl><tr><tc><tcPr><gridSpan val='2'/></tcPr><p><r><t>dose</t></r></p></tc></tr>\
    <tr><trPr><gridBefore val='1'/></trPr><tc><p><r><rPr><vertAlign val='superscript'/></rPr><t>9</t>\
    <sym char='F0B3'/></r></p></tc><tc><oMath><f><num><t>1</t></num></f></oMath></tc></tr></tbl>";
const EXCEL: &str = "<sheetData><row r='1'><c t='str'><v>a_x000D_</v></c><c r='B1' s='1'><v>0.5</v></c></row>\
    <row r='2'><c s='2'><v>45352</v></c></row></sheetData><mergeCells><mergeCell ref='A1:A2'/></mergeCells>";
const SLIDE: &str = "<txBody><p><pPr lvl='1'><buAutoNum type='romanLcPeriod' startAt='3'/></pPr>\
    <r><rPr baseline='30000'/><t>2</t></r></p></txBody><tbl><tr><tc gridSpan='2'><p><t>a</t></p></tc></tr></tbl>";

/// A line for each paragraph, after its heading if it has one, and a line for each warning.
fn lines(named: DocumentFormat, file: impl AsRef<[u8]>) -> Vec<String> {
    let content = read(named, ScannedPagePolicy::Omit, file.as_ref()).unwrap();
    let paragraphs = content
        .paragraphs
        .into_iter()
        .map(|one| match &*one.heading {
            "" => one.text,
            heading => format!("{heading}|{}", one.text),
        });
    paragraphs
        .chain(
            content
                .warnings
                .iter()
                .map(|one| format!("!{} {}", one.code, one.count)),
        )
        .collect()
}

fn refusal(named: DocumentFormat, file: impl AsRef<[u8]>) -> String {
    read(named, ScannedPagePolicy::Omit, file.as_ref())
        .unwrap_err()
        .to_string()
}

#[test]
fn the_content_decides_the_format_and_a_refusal_names_its_cause() {
    assert_eq!(
        lines(
            DocumentFormat::Pdf,
            office::docx("<p><r><t>ok</t></r></p>", &[])
        ),
        ["ok"]
    );
    assert_eq!(
        lines(
            DocumentFormat::Text,
            pdf::file(&[&pdf::text(70, 700, "ok")], "")
        ),
        ["ok"]
    );
    assert_eq!(
        lines(
            DocumentFormat::Xls,
            "<table><tr><th>a<th>b<tr><td>1<td>2</table>"
        ),
        ["a: 1; b: 2"]
    );
    for (named, file, cause) in [
        (
            DocumentFormat::Text,
            &b"\x7fELF\x02\x01\x01\0\0\0\0\0\x03\0>\0\x01"[..],
            "binary",
        ),
        (DocumentFormat::Docx, b"PK\x03\x04 cut", "damaged"),
        (DocumentFormat::Docx, b"{\\rtf1 text}", "LibreOffice"),
        (DocumentFormat::Pdf, b"\x89PNG", "OCR"),
        (DocumentFormat::Pdf, b"access denied", "plain text"),
        (DocumentFormat::Markdown, b" \n", "no text"),
        (DocumentFormat::Html, b"<s>old</s>", "struck-out"),
    ] {
        assert!(refusal(named, file).contains(cause), "{cause}");
    }
}

#[test]
fn any_table_is_read_alike_from_every_format() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let names = &["drug", "adult", "child", "limit", "price"][..random.random_range(3..=5)];
        let mut rows = vec![
            names
                .iter()
                .map(|name| name.to_string())
                .collect::<Vec<_>>(),
        ];
        let mut expected = Vec::new();
        for index in 0..random.random_range(3..20) {
            let mut row: Vec<_> = names
                .iter()
                .map(|_| format!("{} mg", random.random_range(1..9999)))
                .collect();
            row[0] = format!("D{index}");
            if index > 0 && random.random() {
                row[random.random_range(1..names.len())].clear();
            }
            let filled = names
                .iter()
                .zip(&row)
                .filter(|(_, value)| !value.is_empty());
            expected.push(
                filled
                    .map(|(name, value)| format!("{name}: {value}"))
                    .collect::<Vec<_>>()
                    .join("; "),
            );
            rows.push(row);
        }

        let write = |start: &str, between: &str, end: &str| {
            rows.iter()
                .map(|row| [start, &row.join(between), end].concat())
                .collect::<String>()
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
        for (format, file) in [
            (
                DocumentFormat::Csv,
                write("\"", "\";\"", "\"\r\n").into_bytes(),
            ),
            (DocumentFormat::Text, write("", "\t", "\n").into_bytes()),
            (
                DocumentFormat::Html,
                format!("<table>{}", write("<tr><td>", "<td>", "")).into_bytes(),
            ),
            (
                DocumentFormat::Docx,
                office::docx(&format!("<tbl>{word}</tbl>"), &[]),
            ),
            (
                DocumentFormat::Xlsx,
                office::xlsx(&format!("<sheetData>{excel}</sheetData>")),
            ),
            (
                DocumentFormat::Pdf,
                pdf::file(&[&pdf::table(&rows, true)], ""),
            ),
            (
                DocumentFormat::Pdf,
                pdf::file(&[&pdf::table(&rows, false)], ""),
            ),
        ] {
            assert_eq!(lines(format, file), expected, "seed {seed}, {format:?}");
        }
    }
}

#[test]
fn damaged_files_are_refused_or_give_clean_paragraphs() {
    let rows = vec![vec!["a".to_owned(), "12".to_owned()]; 3];
    let samples = [
        (DocumentFormat::Pdf, pdf::file(&[&pdf::table(&rows, true)], "")),
        (DocumentFormat::Markdown, "# 剂量\n1. a*2*3 ~~b~~ <b c>\n\n|a|b|\n|-|-|\n|1<sup>2</sup>|2|3|\n".into()),
        (DocumentFormat::Html, "<style>a{display:none}</style><table><tr><td rowspan=2 colspan=3>一<td>b<tr><td><ol start=9><li>c".into()),
        (DocumentFormat::Csv, "sep=;\n药;量\n\"a\";1\n;\nb;2;3\n".into()),
        (DocumentFormat::Docx, WORD.into()),
        (DocumentFormat::Xlsx, EXCEL.into()),
        (DocumentFormat::Pptx, SLIDE.into()),
    ];
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let (format, mut file) = samples.choose(&mut random).unwrap().clone();
        match format {
            // Damage to the archive would only fail its checksums, and never reach our readers.
            DocumentFormat::Docx => file = office::docx(&damage_xml(&file, &mut random), &[]),
            DocumentFormat::Xlsx => file = office::xlsx(&damage_xml(&file, &mut random)),
            DocumentFormat::Pptx => file = office::pptx(&damage_xml(&file, &mut random)),
            _ => {
                for _ in 0..random.random_range(1..6) {
                    let at = random.random_range(0..file.len());
                    file[at] = *file.choose(&mut random).unwrap();
                }
            }
        }
        let result = std::panic::catch_unwind(|| read(format, ScannedPagePolicy::Omit, &file))
            .unwrap_or_else(|_| panic!("seed {seed}"));
        if matches!(
            format,
            DocumentFormat::Docx | DocumentFormat::Xlsx | DocumentFormat::Pptx
        ) {
            assert!(!matches!(result, Err(Error::Damaged { .. })), "seed {seed}");
        }
        for Paragraph { text, .. } in result.into_iter().flat_map(|content| content.paragraphs) {
            assert!(
                !text.is_empty() && !text.contains(['\0', '\u{fdd0}', '\u{fdd2}']),
                "seed {seed}"
            );
        }
    }
}

/// Replaces some values and texts, so that the XML stays well-formed.
fn damage_xml(xml: &[u8], random: &mut StdRng) -> String {
    let odd = "|0|-1|1e308|NaN|4294967295|18446744073709551615|XFD1048576|B9:A1|_x0000_|\u{fdd0}|\u{fdd2}";
    let odd: Vec<&str> = odd.split('|').collect();
    let mut damaged = String::new();
    let mut is_value = false;
    for piece in str::from_utf8(xml)
        .unwrap()
        .split_inclusive(['\'', '<', '>'])
    {
        let (content, end) = piece.split_at(piece.len() - 1);
        let is_replaced = (is_value || end == "<") && random.random_ratio(1, 5);
        damaged += if is_replaced {
            odd.choose(random).unwrap()
        } else {
            content
        };
        damaged += end;
        is_value = end == "'" && !is_value;
    }
    damaged
}
