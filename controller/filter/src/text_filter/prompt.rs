//! Rewrites a whole text of a prompt: stars for masked terms, labels for masked numbers, and placeholders.
//!
//! Where values overlap, masks win, because a client gets back whatever is in a placeholder.

use std::borrow::Cow;
use std::ops::Range;

use super::{ConfirmedMatch, FilterPassPurpose, FoundValues, TextFilter};
use crate::decoded_copy::decode_all;
use crate::fold::folded_letters;
use crate::numbers::PiiMatch;
use crate::pseudonyms::SpelledValue;
use crate::{FilterFindings, FilterVerdict, MaskLabeler, PiiKind, PseudonymTable, escape};

/// The longest gap between two letters of one value, and the longest spellings that are kept: of a number, and of any
/// value with its escapes. All limit how much a placeholder adds to an answer.
const MAX_PSEUDONYMIZED_LETTER_GAP_BYTES: usize = 12;
const MAX_PSEUDONYMIZED_NUMBER_TEXT_BYTES: usize = 256;
const MAX_ESCAPED_SPELLING_BYTES: usize = 1024;
/// How far from a term the other cells of a table are looked for.
const TABLE_SEARCH_BYTES: usize = 256;

/// Some bytes of the text, and what replaces them.
struct TextEdit {
    span: Range<usize>,
    replacement: Cow<'static, str>,
    /// Whether the line breaks of the span follow the replacement.
    keeps_line_breaks: bool,
}

impl TextEdit {
    fn new(span: Range<usize>, replacement: impl Into<Cow<'static, str>>) -> Self {
        Self {
            span,
            replacement: replacement.into(),
            keeps_line_breaks: true,
        }
    }
}

impl TextFilter {
    /// Like [`TextFilter::check`], but masked numbers get labels. The verdict `pseudonymize` applies only with
    /// `pseudonyms`. The text keeps its number of line breaks, apart from those inside a placeholder: see
    /// [`PseudonymTable::keep_line_breaks`]. After a stop, the result is empty.
    ///
    /// Adds to `found`, whose values must then be hidden in all texts of the request.
    pub fn check_prompt(
        self,
        text: &str,
        labeler: &MaskLabeler,
        pseudonyms: Option<&mut PseudonymTable>,
        found: &mut FoundValues,
        findings: &mut FilterFindings,
    ) -> String {
        let mode = match pseudonyms {
            Some(_) => FilterPassPurpose::ForProvider,
            None => FilterPassPurpose::OnSite,
        };
        let (unchanged, matches) = self.collect(mode, text, findings);
        found.add(text, &matches);
        if findings.stopped_by.is_some() {
            return String::new();
        }
        if matches.is_empty() {
            return unchanged;
        }
        rewrite(text, &matches, &[], labeler, pseudonyms)
    }
}

/// Replaces the values that were found in a text, and inserts a quote at each of the positions `quotes`.
pub(super) fn rewrite(
    text: &str,
    matches: &[ConfirmedMatch],
    quotes: &[usize],
    labeler: &MaskLabeler,
    pseudonyms: Option<&mut PseudonymTable>,
) -> String {
    let masks = mask_edits(matches, labeler);
    let placeholders = pseudonyms.map(|table| placeholder_edits(text, matches, &masks, table));
    let mut edits: Vec<_> = quotes
        .iter()
        .map(|at| TextEdit::new(*at..*at, "\""))
        .chain(masks)
        .chain(placeholders.into_iter().flatten())
        .collect();
    edits.sort_by_key(|edit| edit.span.start);
    let mut output = String::with_capacity(text.len());
    let mut next = 0;
    for edit in edits {
        let span = edit.span.start.max(next)..edit.span.end.max(next);
        output.extend([&text[next..span.start], &edit.replacement]);
        next = span.end;
        if edit.keeps_line_breaks {
            output.extend(text[span].matches('\n'));
        }
    }
    output + &text[next..]
}

fn mask_edits(matches: &[ConfirmedMatch], labeler: &MaskLabeler) -> Vec<TextEdit> {
    let mut edits: Vec<TextEdit> = Vec::new();
    for confirmed in matches
        .iter()
        .filter(|confirmed| confirmed.verdict == FilterVerdict::Mask)
    {
        let edited_until = edits.last().map_or(0, |edit| edit.span.end);
        let mut rest = confirmed
            .letters
            .iter()
            .filter(|letter| letter.end > edited_until);
        let Some(pii) = &confirmed.pii else {
            edits.extend(rest.map(|letter| TextEdit::new(letter.clone(), "*")));
            continue;
        };
        let Some(first) = rest.next() else { continue };
        let label = labeler.label_for(pii.kind, &pii.value);
        edits.push(match &pii.json_literal {
            Some(literal) if literal.start >= edited_until => {
                TextEdit::new(literal.clone(), format!("\"{label}\""))
            }
            _ => TextEdit::new(first.start..covering_span(&confirmed.letters).end, label),
        });
    }
    edits
}

fn placeholder_edits(
    text: &str,
    matches: &[ConfirmedMatch],
    masks: &[TextEdit],
    table: &mut PseudonymTable,
) -> Vec<TextEdit> {
    let is_masked = |letter: &Range<usize>| {
        let next = masks.partition_point(|edit| edit.span.end <= letter.start);
        masks
            .get(next)
            .is_some_and(|edit| edit.span.start < letter.end)
    };
    let mut edits: Vec<TextEdit> = Vec::new();
    for confirmed in matches
        .iter()
        .filter(|confirmed| confirmed.verdict == FilterVerdict::Pseudonymize)
    {
        let edited_until = edits.last().map_or(0, |edit| edit.span.end);
        let mut letters = confirmed.letters.clone();
        letters.retain(|letter| letter.start >= edited_until && !is_masked(letter));
        if let Some(pii) = &confirmed.pii
            && letters.len() == confirmed.letters.len()
        {
            edits.push(number_placeholder_edit(text, pii, table));
            continue;
        }
        // A term may span two strings of JSON, two cells or two paragraphs. Each part then gets its own placeholder.
        for part in letters.chunk_by(|a, b| is_inside_value(text, a.end..b.start)) {
            let span = covering_span(part);
            let placeholder = term_placeholder(&text[span.clone()], table);
            edits.push(TextEdit {
                keeps_line_breaks: table.keeps_line_breaks,
                ..TextEdit::new(span, placeholder)
            });
        }
    }
    edits
}

fn term_placeholder(source: &str, table: &mut PseudonymTable) -> String {
    let decoded = decode_all(source);
    let letters = String::from_iter(folded_letters(&decoded));
    let is_number = !letters.is_empty() && letters.bytes().all(|byte| byte.is_ascii_digit());
    let number = is_number.then(|| decimal_value(&decoded).unwrap_or_else(|| letters.clone()));
    let lines = decoded
        .split(char::is_control)
        .filter(|line| !line.is_empty());
    let on_one_line = Vec::from_iter(lines).join(" ");
    table.issue(&SpelledValue {
        kind: None,
        identity: number.as_ref().unwrap_or(&letters),
        plain: number.as_ref().unwrap_or(&on_one_line),
        written: &spelling_of(source),
    })
}

fn number_placeholder_edit(text: &str, pii: &PiiMatch, table: &mut PseudonymTable) -> TextEdit {
    let span = pii.span.clone();
    let source = &text[span.clone()];
    let decoded = decode_all(source);
    // Line breaks, boxes and exponents are of no use to a tool. A pattern such as `[- ]?` is, if it can come back whole.
    let keeps_patterns = !source.contains(|c: char| c == '\\' || c.is_control());
    let is_layout = |c: char| {
        c.is_control() && !(keeps_patterns && c == escape::PATTERN_GAP)
            || "\"\\\u{fffd}".contains(c)
            || pii.kind != PiiKind::Email && "eE".contains(c)
    };
    let is_boxed = decoded.matches([',', ';', '|']).count() + 1 >= pii.value.len();
    let is_long = decoded.len() > MAX_PSEUDONYMIZED_NUMBER_TEXT_BYTES;
    let decimal = decimal_value(&decoded).filter(|_| pii.kind != PiiKind::Email);
    let value = decimal.as_ref().unwrap_or(&pii.value);
    let written = if is_long || is_boxed || decoded.contains(is_layout) {
        value.clone()
    } else {
        spelling_of(source)
    };
    let placeholder = table.issue(&SpelledValue {
        kind: Some(pii.kind),
        identity: value,
        plain: value,
        written: &written,
    });
    let Some(literal) = pii.json_literal.clone() else {
        return TextEdit::new(span, placeholder);
    };
    let before = &text[literal.start..span.start];
    let after = &text[span.end..literal.end];
    TextEdit::new(literal, format!("\"{before}{placeholder}{after}\""))
}

/// The value of digits with a decimal mark, without their groups. `150,000,000.00` is not the number `15000000000`.
///
/// A single comma may or may not be such a mark. It stays, so that no field takes the value as a number.
fn decimal_value(spelling: &str) -> Option<String> {
    let (points, commas) = (['.', '．'], [',', '，']);
    let (whole, fraction) =
        spelling.rsplit_once(|c: char| points.contains(&c) || commas.contains(&c))?;
    let is_point = spelling[whole.len()..].starts_with(points);
    let (mark, marks) = if is_point {
        ('.', points)
    } else {
        (',', commas)
    };
    if whole.contains(marks) || spelling.contains('-') {
        return None;
    }
    let [whole, fraction] = [whole, fraction].map(|part| String::from_iter(folded_letters(part)));
    let mut letters = whole.chars().chain(fraction.chars());
    letters
        .all(|c| c.is_ascii_digit())
        .then(|| format!("{whole}{mark}{fraction}"))
}

/// How a value comes back. The escapes of URLs, HTML and mail stay, because `bob+vip` is another address in a URL.
/// Those with a backslash are decoded: they belong to the string around the value, and would break another. For
/// the same reason, such a line break or tab becomes a space.
fn spelling_of(source: &str) -> String {
    let keeps_escapes = source.len() <= MAX_ESCAPED_SPELLING_BYTES;
    let mut spelling = String::new();
    let mut next = 0;
    for (at, decoded) in escape::find_all(source, &escape::never_literal) {
        let end = at + decoded.bytes;
        if !keeps_escapes || source[at..end].contains(|c: char| c == '\\' || c.is_control()) {
            spelling.push_str(&source[next..at]);
            spelling.push(if decoded.c.is_control() {
                ' '
            } else {
                decoded.c
            });
            next = end;
        }
    }
    spelling + &source[next..]
}

/// Whether the gap between two letters of a term leaves them in one value.
fn is_inside_value(text: &str, gap: Range<usize>) -> bool {
    let joins = |c: char| " -.'_+\t\r\n".contains(c) || !c.is_ascii() && !c.is_alphanumeric();
    let between = decode_all(&text[gap.clone()]);
    if between.len() > MAX_PSEUDONYMIZED_LETTER_GAP_BYTES || !between.chars().all(joins) {
        return false;
    }
    // A line break may be a wrapped line. Beside a tab, it ends a row.
    match between.matches('\n').count() {
        0 => !between.contains('\t') || !has_tab_nearby(text, gap, 2),
        1 => !has_tab_nearby(text, gap, 1),
        _ => false,
    }
}

/// Whether a tab separates cells in so many lines on either side of a gap, counting the gap's own.
fn has_tab_nearby(text: &str, gap: Range<usize>, lines: usize) -> bool {
    let start = text.ceil_char_boundary(gap.start.saturating_sub(TABLE_SEARCH_BYTES));
    let end = text.ceil_char_boundary(gap.end + TABLE_SEARCH_BYTES);
    let before = decode_all(&text[start..gap.start]);
    let after = decode_all(&text[gap.end..end]);
    let earlier = before.rsplit('\n').take(lines);
    let mut nearby = earlier.chain(after.split('\n').take(lines));
    nearby.any(|line| line.trim_start().contains('\t'))
}

/// The span from the first letter to the last.
pub fn covering_span(letters: &[Range<usize>]) -> Range<usize> {
    letters[0].start..letters[letters.len() - 1].end
}
