//! PDFs and the formats of text, and what must hold for the paragraphs of any document.

use izar_documents::document::scan::{self, OcrPageResult, OcrTranscript};
use izar_documents::document::{
    self, DocumentContent, DocumentFormat, Paragraph, ScannedPagePolicy,
};
use izar_documents::{passage, reader};

use crate::panics::confined;
use crate::{first_line, parts};

/// `L` is Courier, `C` is Chinese, and `U` does not say what it shows.
const FONTS: &str = "/L<</Subtype/Type1/BaseFont/Courier>>\
    /C<</Subtype/Type0/BaseFont/Song/Encoding/UniGB-UCS2-H/DescendantFonts[<</Subtype/CIDFontType0\
    /CIDSystemInfo<</Registry(Adobe)/Ordering(GB1)/Supplement 2>>>>]>>\
    /U<</Subtype/Type0/BaseFont/Song/Encoding/Identity-H/DescendantFonts[<</Subtype/CIDFontType0\
    /CIDSystemInfo<</Registry(Adobe)/Ordering(Identity)/Supplement 2>>>>]>>";

/// The first line is the file's name, which suggests HTML, Markdown, CSV, JSON, an email, RTF or text.
/// `scan` stands for a vision model's answer, which a scanned page can dictate.
///
/// Unless the name begins with `raw`, the file is made valid UTF-8. Most mutations would make it invalid,
/// and guessing an encoding is slow.
pub fn text(input: &[u8]) {
    match first_line(input) {
        (b"scan", answer) => {
            let transcript = OcrTranscript {
                model: "model".to_owned(),
                pages: vec![(
                    1,
                    OcrPageResult::Read(String::from_utf8_lossy(answer).into_owned()),
                )],
            };
            if let Some(Ok(content)) = confined(|| scan::parse_transcript(&transcript)) {
                check(&content);
            }
        }
        (name, file) => {
            let named =
                DocumentFormat::from_file_name(&String::from_utf8_lossy(name)).unwrap_or_default();
            if name.starts_with(b"raw") {
                read(named, file);
            } else {
                read(named, String::from_utf8_lossy(file).as_bytes());
            }
        }
    }
}

/// A whole PDF, or the parts of one: more entries for each page's dictionary, and then the operators of
/// each page. Parts are put together after they were mutated, so lengths and offsets stay right.
pub fn pdf(input: &[u8]) {
    if !input.starts_with(b"%PDF-") {
        read(DocumentFormat::Pdf, &assemble(input));
    } else if let Some(content) = read(DocumentFormat::Pdf, input)
        && let Some(page) = content.scans.first()
    {
        confined(|| scan::page_to_png(input, *page));
    }
}

/// Reads a file as a knowledge base does.
pub fn read(named: DocumentFormat, file: &[u8]) -> Option<DocumentContent> {
    // This runs in the controller itself, where no library may panic either.
    let _ = reader::check_start(named, ScannedPagePolicy::List, file);

    let content = confined(|| document::read(named, ScannedPagePolicy::List, file))?.ok()?;
    assert!(!content.paragraphs.is_empty() || !content.scans.is_empty());
    check(&content);
    Some(content)
}

/// Paragraphs have no control characters and none of the readers' own marks, and passages keep all of
/// their text.
fn check(content: &DocumentContent) {
    let is_unclean = |c| match c {
        '\n' | '\t' => false,
        '\u{fdd0}'..='\u{fdd2}' => true,
        _ => c.is_control(),
    };
    for Paragraph { heading, text, .. } in &content.paragraphs {
        assert!(!text.trim().is_empty(), "{text:?}");
        assert!(!text.contains(is_unclean), "{text:?}");
        assert!(!heading.contains(is_unclean), "{heading:?}");
    }

    let size = passage::PassageSize {
        tokens: 20,
        overlap: 0,
    };
    let mut passages = Vec::new();
    let keep = |passage| {
        passages.push(passage);
        Ok::<_, ()>(())
    };
    passage::split(&content.paragraphs, size, &|text| text.len() / 4, keep).unwrap();
    let split = printed(&passages);
    let whole = printed(&content.paragraphs);
    if content.paragraphs.iter().all(|one| one.record.is_none()) {
        assert_eq!(split, whole);
    }
    // The parts of a record repeat some of it.
    let mut rest = split.chars();
    assert!(
        whole.chars().all(|c| rest.any(|other| other == c)),
        "{split:?}"
    );
}

fn printed(paragraphs: &[Paragraph]) -> String {
    let words = paragraphs
        .iter()
        .flat_map(|one| one.text.split_whitespace());
    words.collect()
}

fn assemble(input: &[u8]) -> Vec<u8> {
    let mut parts = parts(input);
    let entries = parts.next().unwrap_or_default();
    let mut objects = vec![b"<</Type/Catalog/Pages 2 0 R>>".to_vec(), Vec::new()];
    let mut kids = Vec::new();
    for operators in parts {
        let number = objects.len() + 1;
        kids.push(format!("{number} 0 R"));
        let page = format!("<</Type/Page/Parent 2 0 R/Contents {} 0 R ", number + 1);
        objects.push([page.as_bytes(), entries, b">>"].concat());
        let stream = format!("<</Length {}>>stream\n", operators.len());
        objects.push([stream.as_bytes(), operators, b"\nendstream"].concat());
    }
    let count = kids.len();
    let kids = kids.join(" ");
    let shared = format!("/MediaBox[0 0 595 842]/Resources<</Font<<{FONTS}>>>>");
    objects[1] = format!("<</Type/Pages/Kids[{kids}]/Count {count}{shared}>>").into_bytes();

    let size = objects.len() + 1;
    let mut file = b"%PDF-1.7\n".to_vec();
    let mut end = format!("xref\n0 {size}\n0000000000 65535 f \n");
    for (number, object) in (1..).zip(objects) {
        end += &format!("{:010} 00000 n \n", file.len());
        file.extend(format!("{number} 0 obj\n").bytes());
        file.extend(object);
        file.extend(b"\nendobj\n");
    }
    end += &format!("trailer<</Root 1 0 R/Size {size}>>\n");
    end += &format!("startxref\n{}\n%%EOF", file.len());
    file.extend(end.bytes());
    file
}
