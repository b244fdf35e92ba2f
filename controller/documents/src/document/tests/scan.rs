//! Which pages go to a vision model, and what becomes of its answers.

use izar_common::image::ImageSize;
use rand::prelude::*;

use super::pdf::{SCAN, file, text};
use crate::document::scan::{self, OcrPageResult, OcrTranscript};
use crate::document::{DocumentContent, DocumentFormat, ScannedPagePolicy, read};
use crate::image::{self, DecodedPicture};

fn transcribed(pages: impl IntoIterator<Item = (u32, OcrPageResult)>) -> DocumentContent {
    let transcript = OcrTranscript {
        model: "eyes".to_owned(),
        pages: pages.into_iter().collect(),
    };
    scan::parse_transcript(&transcript).unwrap()
}

fn answer(text: &str) -> OcrPageResult {
    OcrPageResult::Read(text.to_owned())
}

/// Grainy grey paper with dust and a shadow at its edge, and a line of ink of this length.
fn sheet(seed: u64, line: usize) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(seed);
    let width = 600;
    let height = 400;
    let paper = random.random_range(180..240);
    let mut level = |x: usize, y: usize| match (x, y) {
        (..8, _) => 30,
        (100.., 200..203) if x < 100 + line => paper - 70,
        _ if (y * width + x).is_multiple_of(9973) => 40,
        _ => paper + random.random_range(0..16),
    };
    let pixels = (0..width * height).flat_map(|at| [level(at % width, at / width); 3]);
    let picture = DecodedPicture {
        rgb: pixels.collect(),
        size: ImageSize {
            width: width as u32,
            height: height as u32,
        },
    };
    picture.to_png()
}

#[test]
fn scans_with_and_without_stamps_are_listed_and_typed_pages_are_not() {
    let typed = text(70, 700, "typed");
    let stamp = text(
        70,
        20,
        "Received by the archive of Ward 3 on 2 May, page 3 of 5",
    );
    let pages = [
        &typed,
        SCAN,
        &format!("{SCAN}{stamp}"),
        &format!("{SCAN}3 Tr {typed}"),
        "",
    ];
    let content = read(
        DocumentFormat::Pdf,
        ScannedPagePolicy::List,
        &file(&pages, ""),
    )
    .unwrap();
    assert_eq!(content.scans, [2, 3, 5]);
    let codes = Vec::from_iter(content.warnings.iter().map(|one| &one.code));
    assert_eq!(codes, ["ocr_text"]);

    let answers = [
        (2, answer("two")),
        (3, answer("three")),
        (5, OcrPageResult::Blank),
    ];
    let whole = content.with_scans(transcribed(answers)).unwrap();
    let paragraphs = whole.paragraphs.iter();
    let seen: Vec<_> = paragraphs
        .map(|one| (one.page.unwrap(), &one.text[..3], one.read_by.as_deref()))
        .collect();
    let model = Some("eyes");
    assert_eq!(
        seen,
        [
            (1, "typ", None),
            (2, "two", model),
            (3, "Rec", None),
            (3, "thr", model),
            (4, "typ", None)
        ]
    );
    assert!(whole.warnings[0].message.contains("blank: 1 (page 5)"));
}

#[test]
fn an_answer_is_read_as_markdown_even_inside_a_block_of_code() {
    let table = "```markdown\n# Doses\n|drug|adult|\n|-|-|\n|A|5 mg|\n```";
    let paragraph = &transcribed([(1, answer(table))]).paragraphs[0];
    assert_eq!(paragraph.text_with_heading(), "Doses\ndrug: A; adult: 5 mg");
}

#[test]
fn answers_that_loop_or_end_early_are_left_out_but_a_monotonous_form_is_not() {
    let form: String = (1..200)
        .map(|day| format!("Day {day}: ______ none\n\n"))
        .collect();
    let content = transcribed([
        (
            1,
            answer(&format!("Dear Sir, {}", "thank you. ".repeat(40))),
        ),
        (2, answer(&"每日两次，".repeat(60))),
        (3, OcrPageResult::CutOff),
        (4, answer(" . ")),
        (5, answer(&form)),
        (6, OcrPageResult::Damaged),
    ]);
    assert_eq!(content.paragraphs.len(), 199);
    assert!(content.paragraphs.iter().all(|one| one.page == Some(5)));
    let [damaged, unread] = &content.warnings[..] else {
        panic!("{:?}", content.warnings);
    };
    assert!(damaged.message.contains("(page 6)"));
    assert!(unread.message.contains("(pages 1, 2, 3, 4)"));
}

#[test]
fn a_file_of_which_nothing_was_read_is_refused_with_the_reason() {
    let content = read(DocumentFormat::Text, ScannedPagePolicy::List, &sheet(0, 0)).unwrap();
    assert_eq!(content.scans, [1]);
    let refusal = content.with_scans(transcribed([(1, OcrPageResult::CutOff)]));
    assert!(refusal.unwrap_err().to_string().contains("cut off"));
}

#[test]
fn grain_dust_and_shadows_leave_a_page_blank_but_a_short_faint_line_does_not() {
    for seed in 0..4 {
        let is_blank = |line| scan::page_to_png(&sheet(seed, line), 1).unwrap().is_none();
        assert!(is_blank(0) && !is_blank(30), "seed {seed}");
    }
}

#[test]
fn a_page_shows_its_typed_text_but_not_what_is_clipped_away() {
    let page = format!(
        "q 0 0 9 9 re W n 70 400 99 99 re f Q {}",
        text(70, 700, "W")
    );
    let png = scan::page_to_png(&file(&[&page], ""), 1).unwrap().unwrap();
    let DecodedPicture { size, rgb } = image::decode(&png).unwrap();
    assert_eq!((size.width, size.height), (1681, 2379));
    let last_ink = rgb.iter().rposition(|level| *level < 128).unwrap();
    assert_eq!(last_ink / 3 / 1681 * 842 / 2379, 141);
}
