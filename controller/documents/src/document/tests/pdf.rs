//! PDFs, from the operators of their pages.

mod pages;
mod tables;
mod useless_text;

use hayro_interpret::font::StandardFont;

use super::{DocumentFormat, lines, refusal};

pub const SCAN: &str = "q 595 0 0 842 0 0 cm BI /W 1 /H 1 /BPC 8 /CS /G ID x EI Q ";

/// The font `L` is Courier, `B` is bold, `G` takes GBK, `C` is Chinese, and `U` does not say what it shows.
pub fn file(pages: &[&str], annotations: &str) -> Vec<u8> {
    let composite = |encoding, ordering| {
        format!(
            "<</Subtype/Type0/BaseFont/Song/Encoding/{encoding}/DescendantFonts[<</Subtype/CIDFontType0\
        /CIDSystemInfo<</Registry(Adobe)/Ordering({ordering})/Supplement 2>>>>]>>"
        )
    };
    let fonts = format!(
        "/L<</Subtype/Type1/BaseFont/Courier>>/B<</Subtype/Type1/BaseFont/Helvetica-Bold>>\
        /G<</Subtype/TrueType/BaseFont/#CB#CE#CC#E5/Encoding/WinAnsiEncoding>>/C{}/U{}",
        composite("UniGB-UCS2-H", "GB1"),
        composite("Identity-H", "Identity")
    );
    let kids: Vec<_> = (0..pages.len())
        .map(|index| format!("{} 0 R", 3 + 2 * index))
        .collect();
    let mut objects = vec![
        "<</Type/Catalog/Pages 2 0 R>>".to_owned(),
        format!(
            "<</Type/Pages/Kids[{}]/Count {}/MediaBox[0 0 595 842]/Resources<</Font<<{fonts}>>>>>>",
            kids.join(" "),
            pages.len()
        ),
    ];
    for page in pages {
        objects.push(format!(
            "<</Type/Page/Parent 2 0 R/Annots[{annotations}]/Contents {} 0 R>>",
            objects.len() + 2
        ));
        objects.push(format!(
            "<</Length {}>>stream\n{page}\nendstream",
            page.len()
        ));
    }
    assemble(&objects)
}

/// Numbers the objects from 1. The first is the catalog.
fn assemble(objects: &[String]) -> Vec<u8> {
    let mut file = "%PDF-1.7\n".to_owned();
    let mut places = format!("xref\n0 {}\n0000000000 65535 f \n", objects.len() + 1);
    for (number, object) in (1..).zip(objects) {
        places += &format!("{:010} 00000 n \n", file.len());
        file += &format!("{number} 0 obj\n{object}\nendobj\n");
    }
    format!(
        "{file}{places}trailer<</Root 1 0 R/Size {}>>\nstartxref\n{}\n%%EOF",
        objects.len() + 1,
        file.len()
    )
    .into_bytes()
}

/// Each character is 6 points wide.
pub fn text(x: usize, y: usize, text: &str) -> String {
    format!("BT /L 10 Tf {x} {y} Td ({text}) Tj ET ")
}

fn chinese(y: usize, text: &str) -> String {
    let codes: Vec<_> = text
        .encode_utf16()
        .map(|code| format!("{code:04x}"))
        .collect();
    format!("BT /C 10 Tf 70 {y} Td <{}> Tj ET ", codes.concat())
}

pub fn table(rows: &[Vec<String>], has_borders: bool) -> String {
    let mut page = String::new();
    for (row, cells) in rows.iter().enumerate() {
        for (column, cell) in cells.iter().enumerate() {
            let x = 70 + 80 * column;
            let y = 700 - 18 * row;
            page += &text(x + 4, y + 5, cell);
            if has_borders {
                page += &format!("{x} {y} 80 18 re S ");
            }
        }
    }
    page
}

#[test]
fn what_is_drawn_beside_and_over_a_text_keeps_its_meaning() {
    for (more, expected) in [
        (
            "BT /L 7 Tf 94 704 Td (9) Tj ET".into(),
            &["x 25^9", "!raised_numbers 1"][..],
        ),
        ("BT /L 10 Tf 70.3 700 Td (x 25) Tj ET".into(), &["x 25"]),
        ("82 703 m 88 703 l S".into(), &["x 5", "!struck_text 1"]),
        ("BT /L 10 Tf 71.5 698.5 Td (x 25) Tj ET".into(), &["x 25"]),
        ("82 699 m 88 699 l S".into(), &["x 25"]),
        ("82 697 12 12 re f".into(), &["x", "!hidden_text 2"]),
        (
            format!("1 g {}", text(94, 700, "0")),
            &["x 25", "!hidden_text 1"],
        ),
        (
            format!("94 697 9 12 re f 1 g {}", text(94, 700, "0")),
            &["x 250"],
        ),
        (
            format!("3 Tr {}", text(94, 700, "0")),
            &["x 25", "!hidden_text 1"],
        ),
        (
            text(95, 706, "1") + &text(95, 694, "2") + "95 703 m 101 703 l S",
            &["x 25 1/2"],
        ),
        (
            "BT /U 10 Tf 94 700 Td <0024> Tj ET".into(),
            &["x 25\u{fffd}", "!unmapped_characters 1"],
        ),
        (
            "BT /L 20 Tf .7 .7 -.7 .7 70 690 Tm (DRAFT) Tj ET".into(),
            &["x 25", "DRAFT"],
        ),
    ] {
        assert_eq!(
            lines(
                DocumentFormat::Pdf,
                file(&[&(text(70, 700, "x 25") + &more)], "")
            ),
            expected,
            "{more}"
        );
    }
}

#[test]
fn the_glyph_ids_of_an_embedded_font_do_not_pass_for_characters() {
    let stream = |filter: &str, data: &str| {
        format!(
            "<<{filter}/Length {}>>stream\n{data}\nendstream",
            data.len()
        )
    };
    let (program, _) = StandardFont::Helvetica.get_font_data();
    let program: &[u8] = (*program).as_ref();
    let digits = Vec::from_iter(program.iter().map(|byte| format!("{byte:02x}"))).concat();
    let page = text(70, 700, "x 25") + "BT /E 10 Tf 94 700 Td <0030> Tj ET";
    let file = assemble(&[
        "<</Type/Catalog/Pages 2 0 R>>".to_owned(),
        "<</Type/Pages/Kids[3 0 R]/Count 1/MediaBox[0 0 595 842]>>".to_owned(),
        "<</Type/Page/Parent 2 0 R/Contents 4 0 R\
        /Resources<</Font<</L<</Subtype/Type1/BaseFont/Courier>>/E 5 0 R>>>>>>"
            .to_owned(),
        stream("", &page),
        "<</Subtype/Type0/BaseFont/Song/Encoding/Identity-H/ToUnicode/Identity-H\
        /DescendantFonts[<</Subtype/CIDFontType0/FontDescriptor<</FontFile3 6 0 R>>>>]>>"
            .to_owned(),
        stream("/Filter/ASCIIHexDecode", &(digits + ">")),
    ]);
    assert_eq!(
        lines(DocumentFormat::Pdf, file),
        ["x 25\u{fffd}", "!unmapped_characters 1"]
    );
}

#[test]
fn wrapped_lines_are_joined_within_their_column() {
    let page = chinese(700, "手术后第二天开始每日早晨口服氯吡") + &chinese(686, "格雷。");
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        ["手术后第二天开始每日早晨口服氯吡格雷。"]
    );
    let page = [
        (70, 700, "Members may borrow up to"),
        (300, 700, "Guests may only read in the"),
        (70, 688, "five books."),
        (300, 688, "main hall."),
    ];
    let page = page.map(|(x, y, line)| text(x, y, line)).concat();
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        [
            "Members may borrow up to five books.",
            "Guests may only read in the main hall."
        ]
    );
}

#[test]
fn a_table_keeps_its_head_on_the_next_page() {
    let rows =
        ["a b c", "1 2 3", "4 5 6"].map(|row| row.split(' ').map(String::from).collect::<Vec<_>>());
    let file = file(&[&table(&rows[..2], true), &table(&rows[2..], true)], "");
    assert_eq!(
        lines(DocumentFormat::Pdf, file),
        ["a: 1; b: 2; c: 3", "a: 4; b: 5; c: 6"]
    );
}

#[test]
fn the_values_of_a_form_follow_their_labels() {
    let fields = "<</Subtype/Widget/FT/Tx/V<feff674e>/Rect[105 696 200 712]>><</Subtype/Widget/FT/Btn/AS/Yes/Rect[300 698 310 708]>>";
    let page = text(70, 700, "Name:") + &text(314, 700, "agreed");
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], fields)),
        ["Name: 李 ☑ agreed"]
    );
}

#[test]
fn scans_and_files_that_were_cut_off_do_not_pass_for_complete() {
    let typed = text(70, 700, "typed");
    assert!(
        refusal(
            DocumentFormat::Pdf,
            file(&[&format!("{SCAN}{}", text(400, 20, "Scanned by App"))], "")
        )
        .contains("OCR")
    );
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&typed, SCAN], "")),
        ["typed", "!pages_without_text 1"]
    );
    assert_eq!(
        lines(
            DocumentFormat::Pdf,
            file(&[&format!("{SCAN}3 Tr {typed}")], "")
        ),
        ["typed", "!ocr_text 1"]
    );
    let whole = file(&[&typed, &typed], "");
    assert!(refusal(DocumentFormat::Pdf, &whole[..whole.len() - 250]).contains("damaged"));
}

#[test]
fn narrow_cells_neither_join_two_values_nor_cut_one() {
    let row = |y| text(70, y, "A") + &text(142, y, "5") + &text(150, y, "7 days");
    let page = text(70, 700, "drug")
        + &text(110, 700, "mg")
        + &text(150, 700, "for")
        + &row(686)
        + &row(672);
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        ["drug: A; mg: 5; for: 7 days"; 2]
    );
    let page = text(70, 700, "1,234,56") + &text(70, 688, "7.89") + &text(70, 676, "12");
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        ["1,234,567.89", "12"]
    );
}

#[test]
fn neither_a_running_title_nor_short_lines_turn_columns_into_a_table() {
    let mut page = text(70, 740, "Rules") + &text(400, 740, "7");
    for row in 0..30 {
        page += &text(
            70,
            712 - 12 * row,
            if row < 6 {
                "rest well. Then take a"
            } else {
                "left"
            },
        );
    }
    for row in 0..30 {
        page += &text(400, 712 - 12 * row, "right");
    }
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    assert_eq!(read[read.len() - 30..], ["right"; 30]);
}

#[test]
fn the_mark_of_a_footnote_is_neither_an_exponent_nor_a_digit() {
    let two = |x: usize, y: usize| format!("BT /L 7 Tf {x} {} Td (2) Tj ET ", y + 4);
    let marked = |y, words: &str| text(70, y, words) + &two(70 + 6 * words.len(), y);
    let raised = two(70, 90) + &text(74, 90, "30 if late");
    let small = "BT /L 8 Tf 70 90 Td (2) Tj 14 0 Td (30 if late) Tj ET";
    for note in [&raised, small] {
        let page = marked(700, "fee 50") + &marked(600, "per m") + note;
        assert_eq!(
            lines(DocumentFormat::Pdf, file(&[&page], "")),
            ["fee 50[^2]", "per m^2", "[^2]: 30 if late"]
        );
        let read = lines(
            DocumentFormat::Pdf,
            file(&[&(marked(700, "fee 10") + note)], ""),
        );
        assert_eq!([&read[0], &read[2]], ["fee 10^2", "!raised_numbers 1"]);
    }
}

#[test]
fn the_order_of_drawing_tells_short_columns_from_the_cells_of_a_table() {
    // Each line has its column and its row.
    let read = |page: &[(usize, usize, &str)]| {
        let draw = |&(column, row, line): &(usize, usize, &str)| {
            text(70 + 170 * column, 700 - 12 * row, line)
        };
        lines(
            DocumentFormat::Pdf,
            file(&[&page.iter().map(draw).collect::<String>()], ""),
        )
    };
    assert_eq!(
        read(&[
            (0, 0, "Members may borrow up to"),
            (0, 1, "five books."),
            (1, 0, "Guests: none."),
            (0, 2, "The end")
        ]),
        [
            "Members may borrow up to five books.",
            "Guests: none.",
            "The end"
        ]
    );
    assert_eq!(
        read(&[
            (0, 0, "name"),
            (1, 0, "notes"),
            (0, 1, "zinc"),
            (0, 2, "oxide"),
            (1, 1, "on dry"),
            (1, 2, "skin")
        ]),
        ["name: zinc oxide; notes: on dry skin"]
    );
    assert_eq!(
        read(&[
            (0, 0, "name"),
            (0, 1, "A"),
            (0, 2, "B"),
            (1, 0, "mg"),
            (1, 1, "5"),
            (1, 2, "7")
        ]),
        ["name: A; mg: 5", "name: B; mg: 7", "!unclear_layout 1"]
    );
}

#[test]
fn chinese_may_run_downwards_or_be_spread_out() {
    let rule = "先用冷水浸泡半小时再以大火煮沸改小火";
    let place = |(index, c): (usize, char)| {
        let glyph = chinese(700 - 10 * (index % 14), &c.to_string());
        format!("q 1 0 0 1 -{} 0 cm {glyph} Q ", index / 14 * 15)
    };
    let page: String = rule.chars().enumerate().map(place).collect();
    assert_eq!(lines(DocumentFormat::Pdf, file(&[&page], "")), [rule]);
    let page = format!(
        "6 Tc {} 0 Tc {}",
        chinese(700, "急救电话"),
        text(134, 700, "120")
    );
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        ["急救电话120"]
    );
}

#[test]
fn a_tight_head_of_two_rows_is_no_fraction() {
    let page = text(84, 704, "dose")
        + &text(71, 691, "noon")
        + &text(97, 691, "dusk")
        + &text(71, 677, "5")
        + &text(97, 677, "7")
        + "70 700 52 14 re 70 686 26 14 re 96 686 26 14 re 70 672 26 14 re 96 672 26 14 re S";
    assert_eq!(
        lines(DocumentFormat::Pdf, file(&[&page], "")),
        ["dose|noon: 5; dusk: 7"]
    );
}
