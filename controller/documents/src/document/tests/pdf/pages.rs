//! Headings, sentences and watermarks across the pages of a PDF, and what is drawn in place of text.

use super::{DocumentFormat, chinese, file, lines, table, text};
use crate::document::{ScannedPagePolicy, read};

const BODY: &str = "Take it with food, and never more than once a day.";

fn styled(font: &str, y: usize, words: &str) -> String {
    format!("BT /{font} Tf 70 {y} Td ({words}) Tj ET ")
}

/// Each paragraph with its page and its heading.
fn cited(file: &[u8]) -> Vec<String> {
    let paragraphs = read(DocumentFormat::Pdf, ScannedPagePolicy::Omit, file)
        .unwrap()
        .paragraphs;
    let cite = |one: &crate::document::Paragraph| {
        format!("{} {}|{}", one.page.unwrap(), one.heading, one.text)
    };
    paragraphs.iter().map(cite).collect()
}

/// Changes a part of a file. The reader then finds the objects without their index.
fn edited(file: Vec<u8>, old: &str, new: &str) -> Vec<u8> {
    String::from_utf8(file)
        .unwrap()
        .replace(old, new)
        .into_bytes()
}

#[test]
fn headings_go_on_over_pages_but_not_over_slides() {
    let first =
        styled("L 16", 400, "Zinc") + &styled("B 10", 370, "Children") + &text(70, 350, BODY);
    let second = text(70, 390, BODY) + &styled("L 16", 360, "Iron") + &text(70, 330, BODY);
    let file = file(&[&first, &second], "");
    let expected =
        |carried| ["1 Zinc > Children", carried, "2 Iron"].map(|place| format!("{place}|{BODY}"));
    assert_eq!(cited(&file), expected("2 Zinc > Children"));
    assert_eq!(
        cited(&edited(file, "0 0 595 842", "0 0 960 540")),
        expected("2 ")
    );
}

#[test]
fn a_bookmark_shows_a_heading_even_if_its_links_form_a_cycle() {
    let page = text(70, 700, "Zinc") + &text(70, 670, BODY);
    let file = edited(
        file(&[&page], ""),
        "/Type/Catalog",
        "/Type/Catalog/Outlines<</First 9 0 R>>",
    );
    let file = edited(
        file,
        "xref\n0",
        "9 0 obj\n<</Title(Zinc)/Dest[3 0 R/Fit]/Next 9 0 R>>\nendobj\nxref\n0",
    );
    assert_eq!(cited(&file), [format!("1 Zinc|{BODY}")]);
}

#[test]
fn a_numbered_paragraph_ends_the_heading_before_it_and_a_list_has_none() {
    let page = [
        "一、甲药",
        "每日一次，每次两片，饭后服用，不得嚼碎。",
        "二、乙药每日两次。",
        "（一）身份证",
        "（二）户口本",
        "以上缺一不可。",
    ];
    let drawn: String = (0..6)
        .map(|row| chinese(700 - 30 * row, page[row]))
        .collect();
    let read = lines(DocumentFormat::Pdf, file(&[&drawn], ""));
    assert_eq!(read[0], format!("{}|{}", page[0], page[1]));
    assert_eq!(read[1..], page[2..]);
}

#[test]
fn a_running_title_is_no_heading() {
    let page = |y| styled("B 10", 800, "Ward rules") + &text(70, y, BODY);
    let first = styled("B 10", 700, "Zinc") + &page(670);
    let read = cited(&file(&[&first, &page(700)], ""));
    assert_eq!(read[3], format!("2 Zinc|{BODY}"));
}

#[test]
fn a_sentence_over_a_page_break_is_whole_on_both_pages() {
    let first = chinese(100, "饭后服用。孕妇及哺乳期妇女任何时候均不") + &text(150, 40, "1");
    let second = chinese(760, "可以服用本品。儿童减半。") + &text(150, 40, "2");
    let expected = [
        "1 |饭后服用。孕妇及哺乳期妇女任何时候均不可以服用本品。",
        "1 |1",
        "2 |孕妇及哺乳期妇女任何时候均不可以服用本品。儿童减半。",
        "2 |2",
    ];
    assert_eq!(cited(&file(&[&first, &second], "")), expected);

    // This page ends long before its foot.
    let first = chinese(700, "孕妇及哺乳期妇女的用药须知和注意事项");
    assert_eq!(
        cited(&file(&[&first, &second], ""))[1],
        "2 |可以服用本品。儿童减半。"
    );
}

#[test]
fn half_a_clause_is_no_heading_but_a_short_line_before_a_page_break_is() {
    let above = chinese(130, "总行可以按照下列规则向发生损失的分行提供补偿。");
    let second = chinese(760, "一千万元为限。");
    let start = "（一）借款人为个人的补偿金额以单笔支付不超过";
    let read = cited(&file(
        &[&(above.clone() + &chinese(100, start)), &second],
        "",
    ));
    assert_eq!(
        read[1..],
        [1, 2].map(|page| format!("{page} |{start}一千万元为限。"))
    );

    let heading = "（一）个人借款的补偿金额";
    let read = cited(&file(&[&(above + &chinese(100, heading)), &second], ""));
    assert_eq!(read[2], format!("2 {heading}|一千万元为限。"));
}

#[test]
fn a_watermark_stays_apart_but_pale_values_stay_in_their_cells() {
    let rows = ["loan sum rate", "car 800 3.8", "house 1200 3.1"]
        .map(|row| row.split(' ').map(String::from).collect::<Vec<_>>());
    let records = [
        "loan: car; sum: 800; rate: 3.8",
        "loan: house; sum: 1200; rate: 3.1",
    ];
    let tiles: String = [(172, 687), (172, 500), (400, 687), (400, 500)]
        .map(|(x, y)| text(x, y, "004217"))
        .concat();
    for watermark in [tiles, text(160, 688, "004217")] {
        let page = format!("{} .8 g {watermark}", table(&rows, true));
        assert_eq!(
            lines(DocumentFormat::Pdf, file(&[&page], "")),
            [records[0], records[1], "004217"]
        );
    }
    let page = table(&rows, true).replace("(800) Tj", ".8 g (800) Tj 0 g");
    assert_eq!(lines(DocumentFormat::Pdf, file(&[&page], "")), records);
}

#[test]
fn drawn_boxes_show_which_answer_is_ticked() {
    let boxes = text(83, 700, "yes") + &text(133, 700, "no") + "70 699 9 9 re 120 699 9 9 re S ";
    for (mark, expected) in [
        ("", "☐ yes ☐ no"),
        ("71 704 m 74 700 l 79 709 l S", "☑ yes ☐ no"),
        ("121 700 m 128 707 l 121 707 m 128 700 l S", "☐ yes ☒ no"),
        ("122 701 5 5 re f", "☐ yes ☑ no"),
    ] {
        assert_eq!(
            lines(DocumentFormat::Pdf, file(&[&(boxes.clone() + mark)], "")),
            [expected]
        );
    }
}

#[test]
fn gbk_in_a_simple_font_is_decoded_or_counted() {
    let gbk = "BT /G 10 Tf 70 700 Td <c3bfc8d5cfdeb6eeceaa3530d4aa> Tj ET ".to_owned();
    let file = file(&[&(gbk + &text(70, 670, BODY))], "");
    assert_eq!(lines(DocumentFormat::Pdf, &file)[0], "每日限额为50元");

    let page = "BT /G 10 Tf 70 700 Td <c3bfc8d5cfdeb6eeceaacee5d4aaa1a3> Tj ET ".to_owned()
        + &text(70, 670, BODY);
    let unnamed = edited(super::file(&[&page], ""), "#CB#CE#CC#E5", "Font00000001");
    assert_eq!(
        lines(DocumentFormat::Pdf, unnamed).last().unwrap(),
        "!unmapped_characters 16"
    );
}

#[test]
fn bookmarks_with_the_same_letters_are_matched_in_order() {
    let rows = ["1. Iron", BODY, "2. Zinc", BODY, "Zinc", BODY]
        .into_iter()
        .enumerate();
    let page: String = rows
        .map(|(row, words)| text(70, 700 - 30 * row, words))
        .collect();
    for second in ["2. Zinc", "Zinc"] {
        let file = edited(
            file(&[&page], ""),
            "/Type/Catalog",
            "/Type/Catalog/Outlines<</First 7 0 R>>",
        );
        let bookmarks = [
            (7, "1. Iron", "/Next 8 0 R"),
            (8, second, "/First 9 0 R"),
            (9, "Zinc", ""),
        ];
        let objects = bookmarks.map(|(id, title, link)| {
            format!("{id} 0 obj\n<</Title({title})/Dest[3 0 R/Fit]{link}>>\nendobj\n")
        });
        let file = edited(file, "xref\n0", &(objects.concat() + "xref\n0"));
        let expected =
            ["1. Iron", "2. Zinc", "2. Zinc > Zinc"].map(|heading| format!("1 {heading}|{BODY}"));
        assert_eq!(cited(&file), expected);
    }
}

#[test]
fn a_warning_lists_more_pages_than_its_message() {
    let typed = text(70, 700, BODY);
    let mut pages = [super::SCAN; 13];
    pages[0] = &typed;
    let warning = &read(
        DocumentFormat::Pdf,
        ScannedPagePolicy::Omit,
        &file(&pages, ""),
    )
    .unwrap()
    .warnings[0];
    assert_eq!(warning.pages, Vec::from_iter(2..=13));
    assert!(warning.message.contains("10, 11 and more"));
}
