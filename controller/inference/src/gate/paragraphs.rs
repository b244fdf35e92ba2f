//! Withholds the paragraphs of an earlier text that must not reach the model, and keeps the others. Pure.
//!
//! A client may send a contract in one message and its question in the next. One blocked term must not cost the model
//! the whole contract, and the model must be able to see that something is missing.

use std::ops::Range;

use izar_state::filter::{FilterVerdict, check_escape_depth};

use crate::admit::files::is_file_marker;

/// What the model reads in place of one or more paragraphs.
const WITHHELD_NOTE: &str = "[paragraph withheld]";

/// A longer run of lines is a table, a list or a log rather than a paragraph, so each of its lines counts by itself.
const MAX_WRAPPED_PARAGRAPH_BYTES: usize = 2048;

/// Replaces the paragraphs that have a blocked or refused value, or too many layers of escapes. `values` has all that
/// the word list finds, in order. Returns `None` if no paragraph is left.
///
/// The text keeps its number of line breaks, by which its images are placed.
pub fn withhold(text: &str, values: &[(Range<usize>, FilterVerdict)]) -> Option<String> {
    let mut values = values.iter().peekable();
    let mut output = String::with_capacity(text.len());
    let mut current = Range::<usize>::default();
    let mut values_end = 0_usize;
    let mut is_stopped = false;
    let mut is_after_note = false;
    let mut has_rest = false;
    for next in paragraphs(text) {
        current.end += next.len();
        while let Some((span, verdict)) = values.next_if(|(span, _)| span.start < current.end) {
            values_end = values_end.max(span.end);
            is_stopped |= matches!(verdict, FilterVerdict::Block | FilterVerdict::Refuse);
        }
        // Paragraphs that share a value stay or go together, because the list would not find half of it.
        if values_end > current.end {
            continue;
        }
        let paragraph = &text[current.clone()];
        current.start = current.end;

        if is_blank(paragraph) {
            output.push_str(paragraph);
        } else if std::mem::take(&mut is_stopped) || check_escape_depth(paragraph).is_err() {
            if !is_after_note {
                output.push_str(WITHHELD_NOTE);
            }
            output.extend(paragraph.matches('\n'));
            is_after_note = true;
        } else {
            output.push_str(paragraph);
            is_after_note = false;
            has_rest = true;
        }
    }
    has_rest.then_some(output)
}

/// Cuts a text into paragraphs and blank lines, each with its line break.
///
/// Plain text has blank lines between its paragraphs, whose lines may be wrapped. A parsed document has a line for each
/// paragraph. One message can have both, so each file is judged by itself.
fn paragraphs(text: &str) -> impl Iterator<Item = &str> {
    split_at_lines(text, is_file_marker).flat_map(|section| {
        let has_blank_lines = section.trim().lines().any(is_blank);
        split_at_lines(section, is_blank).flat_map(move |block| {
            let is_wrapped = has_blank_lines && block.len() <= MAX_WRAPPED_PARAGRAPH_BYTES;
            split_at_lines(block, move |_| !is_wrapped)
        })
    })
}

/// Yields each line that `stands_alone`, and each run of other lines.
fn split_at_lines(
    mut text: &str,
    stands_alone: impl Fn(&str) -> bool,
) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut lines = text.split_inclusive('\n');
        let first = lines.next()?;
        let mut bytes = first.len();
        if !stands_alone(first) {
            let others = lines.take_while(|line| !stands_alone(line));
            bytes += others.map(str::len).sum::<usize>();
        }
        let (run, rest) = text.split_at(bytes);
        text = rest;
        Some(run)
    })
}

fn is_blank(text: &str) -> bool {
    text.trim_start().is_empty()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use izar_state::filter::{FilterDirection, FoundValues, TextFilter, TextSyntax, WordList};

    use super::*;
    use crate::admit::files::with_file_markers;

    /// What is left of a text, with `#` for the note.
    fn rest(text: &str) -> Option<String> {
        let list = "[a] block\nstock tip\n[b] refuse \"No.\"\n夜莺\n[c] mask\nann lee\n";
        let list = Arc::new(WordList::parse(list).unwrap());
        let values = TextFilter::new(list, FilterDirection::Input, TextSyntax::Plain)
            .locate(text, &mut FoundValues::default());
        let rest = withhold(text, &values)?;
        assert_eq!(rest.matches('\n').count(), text.matches('\n').count());
        Some(rest.replace(WITHHELD_NOTE, "#"))
    }

    #[test]
    fn only_the_paragraphs_with_a_term_are_withheld() {
        for (text, expected) in [
            ("One.\nA stock tip.\nTwo.", "One.\n#\nTwo."),
            (
                "One\nmore.\n\nA 夜莺\nsings.\n\nTwo.",
                "One\nmore.\n\n#\n\n\nTwo.",
            ),
            ("One.\r\n\r\nA stock%20tip.\r\n", "One.\r\n\r\n#\n"),
            ("夜莺\n夜莺\nOne.\n夜莺", "#\n\nOne.\n#"),
            ("One.\n\nA stock\n\ntip.\n\nTwo.", "One.\n\n#\n\n\n\nTwo."),
            ("Ann Lee.\nTo Ann\nLee: 夜莺", "Ann Lee.\n#\n"),
        ] {
            assert_eq!(rest(text).as_deref(), Some(expected), "{text:?}");
        }
        assert_eq!(rest("A stock tip.\n\n夜莺\n"), None);
    }

    #[test]
    fn a_paragraph_with_too_many_escapes_is_withheld() {
        let text = format!("One.\n%{}41\nTwo.", "25".repeat(12));
        assert_eq!(rest(&text).as_deref(), Some("One.\n#\nTwo."));
    }

    #[test]
    fn each_file_keeps_its_markers_and_has_its_own_kind_of_paragraph() {
        let message = |plain: &str, parsed: &str| {
            [plain, parsed]
                .map(|text| with_file_markers("a", text))
                .join("\n\n")
        };
        assert_eq!(
            rest(&message("One.\n\nThe\n夜莺", "夜莺\nTwo.")),
            Some(message("One.\n\n#\n_", "#\nTwo.").replace('_', ""))
        );
    }

    #[test]
    fn a_long_table_loses_only_a_row() {
        let rows = "1,2\n".repeat(MAX_WRAPPED_PARAGRAPH_BYTES);
        assert_eq!(
            rest(&format!("Title\n\n{rows}3,夜莺\n{rows}")),
            Some(format!("Title\n\n{rows}#\n{rows}"))
        );
    }
}
