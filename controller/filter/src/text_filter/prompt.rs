//! Rewrites a whole text of a prompt: stars for masked terms, labels for masked numbers, and placeholders.
//!
//! Where values overlap, masks win, because a client gets back whatever is in a placeholder.

use std::borrow::Cow;
use std::ops::Range;

use super::{ConfirmedMatch, FilterPassPurpose, TextFilter};
use crate::decoded_copy::decode_all;
use crate::numbers::PiiMatch;
use crate::{FilterFindings, FilterVerdict, MaskLabeler, PiiKind, PseudonymTable};

/// The longest gap between two letters of one value, and the longest spelling of a number that is kept.
/// Both limit how much a placeholder adds to an answer.
const MAX_PSEUDONYMIZED_LETTER_GAP_BYTES: usize = 6;
const MAX_PSEUDONYMIZED_NUMBER_TEXT_BYTES: usize = 256;

/// Some bytes of the text, and what replaces them.
struct TextEdit {
    span: Range<usize>,
    replacement: Cow<'static, str>,
}

impl TextEdit {
    fn new(span: Range<usize>, replacement: impl Into<Cow<'static, str>>) -> Self {
        Self {
            span,
            replacement: replacement.into(),
        }
    }
}

impl TextFilter {
    /// Like [`TextFilter::check`], but masked numbers get labels. The verdict `pseudonymize` applies only with
    /// `pseudonyms`. The text keeps its number of line breaks. After a stop, the result is empty.
    pub fn check_prompt(
        self,
        text: &str,
        labeler: &MaskLabeler,
        pseudonyms: Option<&mut PseudonymTable>,
        findings: &mut FilterFindings,
    ) -> String {
        let mode = match pseudonyms {
            Some(_) => FilterPassPurpose::ForProvider,
            None => FilterPassPurpose::OnSite,
        };
        let (unchanged, matches) = self.collect(mode, text, findings);
        if findings.stopped_by.is_some() {
            return String::new();
        }
        if matches.is_empty() {
            return unchanged;
        }
        rewrite(text, &matches, labeler, pseudonyms)
    }
}

/// Replaces the values that were found in a text.
pub(super) fn rewrite(
    text: &str,
    matches: &[ConfirmedMatch],
    labeler: &MaskLabeler,
    pseudonyms: Option<&mut PseudonymTable>,
) -> String {
    let mut edits = mask_edits(matches, labeler);
    if let Some(pseudonyms) = pseudonyms {
        edits.extend(placeholder_edits(text, matches, &edits, pseudonyms));
        edits.sort_by_key(|edit| edit.span.start);
    }
    let mut output = String::with_capacity(text.len());
    let mut next = 0;
    for TextEdit { span, replacement } in edits {
        let span = span.start.max(next)..span.end.max(next);
        output.extend([&text[next..span.start], &replacement]);
        next = span.end;
        output.extend(text[span].matches('\n'));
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
        // A term may span two strings of JSON, or two lines. Each part then gets its own placeholder.
        for part in letters.chunk_by(|a, b| is_inside_value(&text[a.end..b.start])) {
            let value = decode_all(&text[covering_span(part)]);
            edits.push(TextEdit::new(
                covering_span(part),
                table.issue(None, &value, &value),
            ));
        }
    }
    edits
}

fn number_placeholder_edit(text: &str, pii: &PiiMatch, table: &mut PseudonymTable) -> TextEdit {
    let span = pii.span.clone();
    let decoded = decode_all(&text[span.clone()]);
    // Line breaks, boxes and exponents are of no use to a tool.
    let is_layout = |c: char| {
        c.is_control()
            || "\"\\,;|\u{fffd}".contains(c)
            || pii.kind != PiiKind::Email && "eE".contains(c)
    };
    let spelling: &str =
        if decoded.len() > MAX_PSEUDONYMIZED_NUMBER_TEXT_BYTES || decoded.contains(is_layout) {
            &pii.value
        } else {
            &decoded
        };
    let placeholder = table.issue(Some(pii.kind), &pii.value, spelling);
    let Some(literal) = pii.json_literal.clone() else {
        return TextEdit::new(span, placeholder);
    };
    let before = &text[literal.start..span.start];
    let after = &text[span.end..literal.end];
    TextEdit::new(literal, format!("\"{before}{placeholder}{after}\""))
}

fn is_inside_value(gap: &str) -> bool {
    let joins = |c: char| " -.'_+".contains(c) || !c.is_ascii() && !c.is_alphanumeric();
    let gap = decode_all(gap);
    gap.len() <= MAX_PSEUDONYMIZED_LETTER_GAP_BYTES && gap.chars().all(joins)
}

/// The span from the first letter to the last.
pub fn covering_span(letters: &[Range<usize>]) -> Range<usize> {
    letters[0].start..letters[letters.len() - 1].end
}
