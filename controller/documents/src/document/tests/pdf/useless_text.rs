//! Pages whose text does not account for what they show.

use super::{DocumentFormat, chinese, file, lines, refusal, text};
use crate::document::{DocumentContent, ScannedPagePolicy, read, scan};

const SENTENCE: &str = "The yearly rate is fixed at three percent.";

/// A scan of 42 rows, each 20 points high, of which these have ink across the middle of the page.
fn scan_with_ink(rows: std::ops::Range<usize>) -> String {
    let row = |at| {
        if rows.contains(&at) {
            "ff00ffff"
        } else {
            "ffffffff"
        }
    };
    let pixels: String = (0..42).map(row).collect();
    format!("q 595 0 0 840 0 0 cm BI /W 4 /H 42 /BPC 8 /CS /G /F /AHx ID {pixels}> EI Q ")
}

fn paragraphs(count: usize) -> String {
    let line = |row| text(100, 700 - 14 * row, &format!("{row}: {SENTENCE}"));
    (0..count).map(line).collect()
}

fn tiles(style: &str, turn: &str) -> String {
    let tile = |at| {
        let place = format!("{} {}", 20 + at % 2 * 280, 100 + at / 2 * 50);
        format!("BT /L 10 Tf {turn} {place} Tm (INTERNAL 004217 2027-01-04 09:30) Tj ET ")
    };
    format!("q {style} {} Q ", (0..24).map(tile).collect::<String>())
}

/// The font `L` shows a sentence, but declares each of its letters as a character from this code on.
fn with_wrong_font(pages: &[&str], first_code: &str) -> Vec<u8> {
    let cmap = format!(
        "begincmap 1 begincodespacerange <00> <ff> endcodespacerange 1 beginbfrange <41> <7a> <{first_code}> endbfrange endcmap"
    );
    let object = format!(
        "99 0 obj\n<</Length {}>>stream\n{cmap}\nendstream\nendobj\nxref\n0",
        cmap.len()
    );
    let file = String::from_utf8(file(pages, "")).unwrap();
    file.replace("/Courier", "/Courier/ToUnicode 99 0 R")
        .replace("xref\n0", &object)
        .into_bytes()
}

fn listed(file: &[u8]) -> DocumentContent {
    read(DocumentFormat::Pdf, ScannedPagePolicy::List, file).unwrap()
}

fn codes(content: &DocumentContent) -> Vec<&str> {
    content.warnings.iter().map(|one| &*one.code).collect()
}

#[test]
fn neither_hidden_stamps_nor_watermarks_hide_a_scan() {
    let (upright, slanted) = ("1 0 0 1", ".9 .42 -.42 .9");
    for stray in [
        format!("3 Tr {}", text(400, 820, "ID 20270104-0042")),
        format!("3 Tr {}", paragraphs(3)),
        tiles(".75 g", slanted),
        tiles(".75 g", upright),
        tiles("1 0 0 rg", slanted),
        tiles("0 g", upright),
        tiles("3 Tr", upright),
    ] {
        let file = file(&[&(scan_with_ink(6..36) + &stray), &paragraphs(1)], "");
        let content = listed(&file);
        assert_eq!(
            (codes(&content), &content.scans[..]),
            (vec![], &[1][..]),
            "{stray}"
        );
        let named = read(DocumentFormat::Pdf, ScannedPagePolicy::Omit, &file).unwrap();
        assert_eq!(
            (codes(&named)[0], &named.warnings[0].pages[..]),
            ("pages_without_text", &[1][..])
        );
    }
}

#[test]
fn text_that_accounts_for_its_page_is_kept_and_foreign_ocr_is_named() {
    for (page, warnings) in [
        (
            format!("{}3 Tr {}", scan_with_ink(6..36), paragraphs(30)),
            &["ocr_text"][..],
        ),
        (
            format!("{}3 Tr {}", scan_with_ink(7..9), paragraphs(4)),
            &["ocr_text"],
        ),
        (scan_with_ink(0..1) + &paragraphs(30), &["pictures"]),
        (paragraphs(1) + &tiles(".75 g", "1 0 0 1"), &[]),
        (tiles(".75 g", "1 0 0 1"), &[]),
    ] {
        let content = listed(&file(&[&page], ""));
        assert!(
            content.scans.is_empty() && !content.paragraphs.is_empty(),
            "{page}"
        );
        assert_eq!(codes(&content), warnings, "{page}");
    }
}

#[test]
fn the_model_does_not_see_a_watermark() {
    let picture = |page: String| scan::page_to_png(&file(&[&page], ""), 1).unwrap().unwrap();
    let plain = picture(scan_with_ink(6..8));
    assert!(plain == picture(scan_with_ink(6..8) + &tiles(".75 g", "1 0 0 1")));
    assert!(plain != picture(scan_with_ink(6..8) + ".75 g " + &text(70, 300, "pale")));
}

#[test]
fn a_page_in_a_font_without_characters_is_listed_or_named_but_never_stored() {
    let garbled = text(70, 700, SENTENCE);
    let good = paragraphs(3).replace("/L ", "/B ");
    let partly = good.clone() + &text(70, 400, SENTENCE);
    let file = with_wrong_font(&[&garbled, &good, &partly], "e100");
    let content = listed(&file);
    assert_eq!((codes(&content), &content.scans[..]), (vec![], &[1, 3][..]));

    let named = read(DocumentFormat::Pdf, ScannedPagePolicy::Omit, &file).unwrap();
    assert_eq!(
        (codes(&named), &named.warnings[0].pages[..]),
        (vec!["unmapped_characters"], &[1, 3][..])
    );
    for paragraphs in [content.paragraphs, named.paragraphs] {
        assert_eq!(paragraphs.len(), 6);
        assert!(paragraphs.iter().all(|one| one.text.ends_with(SENTENCE)));
    }
    let only_garbled = with_wrong_font(&[&garbled], "e100");
    assert!(refusal(DocumentFormat::Pdf, &only_garbled).contains("`vision_model`"));
    assert_eq!(listed(&only_garbled).scans, [1]);
}

#[test]
fn founders_letters_are_named_but_ordinary_characters_among_them_are_not() {
    let read = |words| lines(DocumentFormat::Pdf, file(&[&chinese(700, words)], ""));
    assert_eq!(read("本标准引用犌犅／犜的规定。")[1], "!founder_letters 3");
    assert_eq!(read("牛犢的健康狀況。").len(), 1);
    assert_eq!(
        listed(&with_wrong_font(&[&text(70, 700, "ACDEF")], "7283")).scans,
        [1]
    );
}

#[test]
fn forced_ocr_keeps_only_the_text_that_the_picture_cannot_show() {
    let pages = [
        paragraphs(1) + &chinese(600, "未嵌入的字体"),
        paragraphs(30),
    ];
    let file = file(&[&pages[0], &pages[1]], "");
    let content = read(DocumentFormat::Pdf, ScannedPagePolicy::ListAll, &file).unwrap();
    let texts = Vec::from_iter(content.paragraphs.iter().map(|one| &*one.text));
    assert_eq!(
        (texts, &content.scans[..]),
        (vec!["未嵌入的字体"], &[1, 2][..])
    );
}
