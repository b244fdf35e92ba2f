//! Finds the lines at a document's start that say what it is about: its title, and lines such as
//! `Case number: 4701`. They tell documents of one template apart.
//!
//! The first entry of a collection looks the same, but must not be attached to the other entries. So a line
//! does not count if others like it follow. Lines are never cut.

use std::ops::Range;

use crate::document::{Paragraph, has_number};
use crate::fields::{is_id_name, is_party_name, is_subject_name};

/// The most characters of all lines. A model reads them with each passage.
const MAX_DOCUMENT_SUBJECT_CHARS: usize = 200;

/// How many lines at the start may belong to the subject, and how many are searched for others like them.
const MAX_SUBJECT_CANDIDATE_LINES: usize = 16;
const MAX_SUBJECT_COMPARISON_LINES: usize = 2000;

/// The most lines of a page's header and footer.
const MAX_PAGE_HEADER_LINES: usize = 3;

/// More lines without a label or a number are a list.
const MAX_TITLE_LINES: usize = 3;

/// The longest label, name of a person, or unit after a number.
const MAX_SUBJECT_LINE_LABEL_OR_NAME_BYTES: usize = 40;

/// The fewest digits of a number that identifies something.
const MIN_DOCUMENT_IDENTIFIER_DIGITS: usize = 3;

/// The most lines of a signature, with the closing above it.
const MAX_LETTER_SIGNATURE_LINES: usize = 4;

#[rustfmt::skip]
const LETTER_CLOSINGS: &[&str] = &[
    "signed", "signed by", "signature", "sincerely", "yours sincerely", "yours faithfully", "regards",
    "kind regards", "best regards", "签名", "签字", "医师签名", "医生签名", "敬礼",
];

#[derive(Clone, Copy)]
struct DocumentSubjectCandidate<'a> {
    text: &'a str,
    heading: &'a str,
    is_record: bool,
}

/// What a line is. The best evidence for a subject comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DocumentSubjectLineKind {
    /// Its words say that it has a name or a number.
    Identifier,
    Title,
    Labelled,
    Quantity,
    Body,
}

/// A line that may become a part of the subject. The best ones sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedDocumentSubjectLine<'a> {
    kind: DocumentSubjectLineKind,
    /// Lines count from 1. The first heading has 0.
    position: usize,
    text: &'a str,
}

/// Returns the lines in their order. A heading above the whole document is not among them, because every
/// passage has it anyway.
pub(super) fn find(paragraphs: &[Paragraph]) -> Vec<&str> {
    let lines: Vec<_> = paragraphs
        .iter()
        .flat_map(lines)
        .take(MAX_SUBJECT_COMPARISON_LINES)
        .collect();
    let headings = || {
        lines
            .iter()
            .map(|line| line.heading)
            .filter(|one| !one.is_empty())
    };
    let first_heading = headings().next().unwrap_or("");
    let heads_all = headings().all(|heading| heading.starts_with(first_heading));
    let is_chapter = !heads_all && has_number(first_heading);

    let mut candidates = Vec::new();
    let mut is_collection = false;
    let mut is_greeted = false;
    let signer = signer_line(&lines);
    for (at, line) in lines.iter().enumerate().take(MAX_SUBJECT_CANDIDATE_LINES) {
        let is_in_section = !line.heading.is_empty() && !heads_all;
        if !line.heading.is_empty() && (line.heading != first_heading || is_chapter) {
            break;
        }
        let kind = line.kind();
        // A page header above the title may be a sentence.
        if kind == DocumentSubjectLineKind::Body
            && at < MAX_PAGE_HEADER_LINES
            && line.heading.is_empty()
            && !first_heading.is_empty()
        {
            continue;
        }
        // A single letter may name its subject below the greeting.
        if line.is_greeting() && lines.iter().filter(|one| one.is_greeting()).count() == 1 {
            is_greeted = true;
            continue;
        }
        // Another entry would have a number too.
        let ignored = signer.filter(|_| has_id_number(line.text));
        let has_peers = lines
            .iter()
            .enumerate()
            .any(|(index, other)| Some(index) != ignored && are_peers(line.text, other.text));
        if is_greeted && (has_peers || !line.is_reference()) {
            break;
        }
        if kind == DocumentSubjectLineKind::Body
            || (has_peers && line.is_record)
            || is_first_subheading(&lines[at..])
        {
            break;
        }
        is_collection |= has_peers && split_label(line.text).is_some();
        if !has_peers
            && (kind == DocumentSubjectLineKind::Identifier
                || (kind < DocumentSubjectLineKind::Quantity && !is_in_section))
        {
            candidates.push(RankedDocumentSubjectLine {
                kind,
                position: at + 1,
                text: line.text,
            });
        }
    }
    drop_entries(&mut candidates, is_collection);

    // Converters give a title the same level as its sections.
    let is_only_code =
        || headings().all(|one| one.starts_with(first_heading) || !has_id_number(one));
    if !heads_all && !is_chapter && has_id_number(first_heading) && is_only_code() {
        candidates.push(RankedDocumentSubjectLine {
            kind: DocumentSubjectLineKind::Title,
            position: 0,
            text: first_heading,
        });
    }
    keep_best(candidates)
}

/// Where a text has the names of people and the numbers that the `subject` states.
///
/// They are not embedded. Otherwise, a question about Ann Lee would be nearer to the opening of every other
/// Ann's letter than to the rest of her own.
pub(super) fn identifier_spans(subject: &[&str], text: &str) -> Vec<Range<usize>> {
    let lines = text.lines().filter(|line| subject.contains(&line.trim()));
    let fields = lines.flat_map(|line| {
        let is_chinese = line.contains('：');
        line.split(move |c: char| ";；,，|\t".contains(c) || (is_chinese && c.is_whitespace()))
    });
    let identifies = |(name, value): &(&str, &str)| {
        (is_party_name(name) || is_id_name(name))
            && value.len() <= MAX_SUBJECT_LINE_LABEL_OR_NAME_BYTES
    };
    let span = |(_, value): (&str, &str)| {
        let start = value.as_ptr().addr() - text.as_ptr().addr();
        start..start + value.len()
    };
    fields
        .filter_map(split_label)
        .filter(identifies)
        .map(span)
        .collect()
}

/// Drops the lines that may belong to a list, or to the first entry of a collection.
fn drop_entries(candidates: &mut Vec<RankedDocumentSubjectLine<'_>>, is_collection: bool) {
    let titles = candidates
        .iter()
        .filter(|line| line.kind == DocumentSubjectLineKind::Title);
    let is_list = titles.count() > MAX_TITLE_LINES;
    candidates.retain(|line| match line.kind {
        DocumentSubjectLineKind::Identifier => true,
        DocumentSubjectLineKind::Title => has_id_number(line.text) || !(is_collection || is_list),
        _ => has_id_number(line.text) || !is_collection,
    });
}

/// Keeps the best lines that fit, and returns them in their order.
fn keep_best(mut candidates: Vec<RankedDocumentSubjectLine<'_>>) -> Vec<&str> {
    candidates.sort();
    let mut free_chars = MAX_DOCUMENT_SUBJECT_CHARS;
    candidates.retain(|line| {
        let left = free_chars.checked_sub(line.text.chars().count());
        free_chars = left.unwrap_or(free_chars);
        left.is_some()
    });
    candidates.sort_by_key(|line| line.position);
    candidates.into_iter().map(|line| line.text).collect()
}

fn lines(paragraph: &Paragraph) -> impl Iterator<Item = DocumentSubjectCandidate<'_>> {
    let texts = paragraph.text.lines().map(str::trim);
    texts
        .filter(|text| text.contains(char::is_alphanumeric))
        .map(|text| DocumentSubjectCandidate {
            text,
            heading: &paragraph.heading,
            is_record: paragraph.record.is_some(),
        })
}

/// The index of the line below the closing that ends a single letter, unless that line has a number.
fn signer_line(lines: &[DocumentSubjectCandidate<'_>]) -> Option<usize> {
    let closing = lines.iter().position(|line| {
        let words = line.text.trim_matches(|c: char| !c.is_alphanumeric());
        LETTER_CLOSINGS
            .iter()
            .any(|phrase| phrase.eq_ignore_ascii_case(words))
    })?;
    let name = lines.get(closing + 1)?;
    let ends_letter = lines.len() - closing <= MAX_LETTER_SIGNATURE_LINES
        && name.heading == lines[closing].heading;
    (ends_letter && !has_id_number(name.text)).then_some(closing + 1)
}

impl DocumentSubjectCandidate<'_> {
    fn is_greeting(&self) -> bool {
        (self.text.starts_with("Dear ") || self.text.starts_with("尊敬的"))
            && self.text.ends_with([',', ':', '：'])
            && self.kind() == DocumentSubjectLineKind::Body
    }

    /// Whether its label says that it names what a letter is about.
    fn is_reference(&self) -> bool {
        split_label(self.text).is_some_and(|(name, _)| {
            name.eq_ignore_ascii_case("re") || is_party_name(name) || is_id_name(name)
        })
    }

    fn kind(&self) -> DocumentSubjectLineKind {
        let text = self.text;
        if text.chars().nth(MAX_DOCUMENT_SUBJECT_CHARS).is_some() {
            return DocumentSubjectLineKind::Body;
        }
        let is_sentence = text.ends_with(['.', '!', '?', ':', ',', ';', '：', '！', '？', '；'])
            || text.contains('。');
        let mut words = text.split(|c: char| !c.is_alphabetic() || "为是".contains(c));
        let has_number = has_id_number(text) && words.any(is_id_name);
        match split_label(text) {
            None if self.is_record && text.matches("; ").count() > 1 => {
                DocumentSubjectLineKind::Body
            }
            _ if has_number => DocumentSubjectLineKind::Identifier,
            Some((name, _)) if is_subject_name(name) || is_id_name(name) => {
                DocumentSubjectLineKind::Identifier
            }
            _ if is_sentence => DocumentSubjectLineKind::Body,
            Some((_, value)) if is_quantity(value) => DocumentSubjectLineKind::Quantity,
            Some(_) => DocumentSubjectLineKind::Labelled,
            None if self.is_record => DocumentSubjectLineKind::Body,
            None => DocumentSubjectLineKind::Title,
        }
    }
}

/// Whether the first line is one of several that head a text without being marked as headings.
fn is_first_subheading(lines: &[DocumentSubjectCandidate<'_>]) -> bool {
    let heads_text = |pair: &[DocumentSubjectCandidate<'_>]| {
        pair.iter().all(|line| line.heading == lines[0].heading)
            && (pair[0].kind(), pair[1].kind())
                == (
                    DocumentSubjectLineKind::Title,
                    DocumentSubjectLineKind::Body,
                )
    };
    let mut pairs = lines.windows(2);
    pairs.next().is_some_and(heads_text) && !has_id_number(lines[0].text) && pairs.any(heads_text)
}

/// Whether two lines have different values for one label, or differ only in their numbers.
fn are_peers(one: &str, other: &str) -> bool {
    if let Some((name, value)) = split_label(one) {
        // A page header may repeat the first of several values.
        let differs = |theirs: &str| {
            let (short, long) = if value.len() < theirs.len() {
                (value, theirs)
            } else {
                (theirs, value)
            };
            long.strip_prefix(short)
                .is_none_or(|rest| rest.starts_with(char::is_alphanumeric))
        };
        return other.starts_with(name)
            && split_label(other).is_some_and(|(theirs, value)| theirs == name && differs(value));
    }
    let is_kept = |c: &char| !c.is_numeric();
    one != other
        && one
            .chars()
            .filter(is_kept)
            .eq(other.chars().filter(is_kept))
}

/// The label that a line begins with, and the rest.
fn split_label(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once([':', '：'])?;
    let is_label = name.len() <= MAX_SUBJECT_LINE_LABEL_OR_NAME_BYTES
        && !name.contains("; ")
        && !value.is_empty();
    is_label.then(|| (name.trim(), value.trim()))
}

/// Such as `5 mg`.
fn is_quantity(value: &str) -> bool {
    let unit = value.trim_start_matches(|c: char| c.is_numeric() || "., ".contains(c));
    unit.len() < value.len()
        && unit.len() <= MAX_SUBJECT_LINE_LABEL_OR_NAME_BYTES
        && !has_id_number(value)
}

/// Whether a text has a long number that is not an amount.
fn has_id_number(text: &str) -> bool {
    const QUANTITY_UNIT_SUFFIXES: [&str; 16] = [
        "%", "mg", "ml", "kg", "g ", "yuan", "dollar", "euro", "day", "元", "万", "亿", "毫", "克",
        "天", "年",
    ];
    let mut digits = 0;
    text.char_indices()
        .chain([(text.len(), ' ')])
        .any(|(at, c)| {
            let run = std::mem::replace(&mut digits, 0);
            if c.is_numeric() {
                digits = run + 1;
                return false;
            }
            run >= MIN_DOCUMENT_IDENTIFIER_DIGITS
                && !QUANTITY_UNIT_SUFFIXES
                    .iter()
                    .any(|unit| text[at..].trim_start().starts_with(unit))
        })
}

#[cfg(test)]
mod tests {
    use crate::document::{DocumentFormat, ScannedPagePolicy, read};

    fn subject(markdown: &str) -> String {
        let content = read(
            DocumentFormat::Markdown,
            ScannedPagePolicy::Omit,
            markdown.as_bytes(),
        )
        .unwrap();
        super::find(&content.paragraphs).join("|")
    }

    #[test]
    fn the_lines_below_a_title_identify_a_document() {
        for (opening, expected) in [
            (
                "# Letter\nCase number: 4701\nDose: 5 mg",
                "Case number: 4701",
            ),
            (
                "## Letter\nPatient: Ann Lee\nWarning: no milk",
                "Patient: Ann Lee",
            ),
            ("## Letter 4701\nAll is well.", "Letter 4701"),
            ("Keep it safe.\n# Letter\nCase 4701", "Case 4701"),
            ("Tariff\n\nLeeds branch", "Tariff|Leeds branch"),
            (
                "# Letter\nThis concerns case 4701.",
                "This concerns case 4701.",
            ),
            (
                "# 出院记录\n住院号：4701 姓名：张三",
                "住院号：4701 姓名：张三",
            ),
            ("# 通知\n银发〔2024〕12号", "银发〔2024〕12号"),
            ("# Letter\nThe limit is 2000 mg.", ""),
        ] {
            assert_eq!(subject(&format!("{opening}\n\n## Course\nGood.")), expected);
        }
    }

    #[test]
    fn a_greeting_or_a_signature_does_not_hide_the_subject() {
        for (greeting, line) in [
            ("", "Name: Jo Ko, case number: 7701"),
            ("Dear colleague,", "Re: John Smith, case no. 3301"),
        ] {
            let rest = "## Course\nGood.\n\nSigned\n\nName: Dr Wu";
            let letter = format!("# Letter\n\n{greeting}\n\n{line}\n\n{rest}\n\n");
            assert_eq!(subject(&letter), line);
            let other = letter.replace("01", "02");
            assert_eq!(subject(&format!("{letter}{other}")), "");
        }
    }

    #[test]
    fn the_first_entry_of_a_collection_is_not_its_subject() {
        for collection in [
            "|drug|mg|\n|-|-|\n|A|500|\n|B|600|",
            "# Letter\nCase: 4701\n# Letter\nCase: 4702",
            "# Case 4701\nWell.\n# Case 4702\nIll.",
            "# Zinc 500 mg\nWarning: no milk\n# Iron\nDaily.",
            "Zinc\nDose: 5 mg\nWarning: no milk\n\nIron\nDose: 9 mg",
            "Zinc\nTake one.\n\nIron\nTake two.",
            "# Ward\nName: Jo, case 7701\n\nWell.\n\nName: Al",
            "# Ward\nName: Jo, case 7701\n\nWell.\n\nSigned\n\nName: Al, case 7702",
            "# Ward\nDear all,\n\nRe: case 3301\n\nWell.\n\nRe: case 3302",
            "# Ward\nDear all,\n\nCase 3301 is well.\n\nCase 3302 is ill.",
            "# Stock\n- Zinc\n- Iron\n- Salt\n- Soda",
        ] {
            assert_eq!(subject(collection), "", "{collection}");
        }
    }
}
