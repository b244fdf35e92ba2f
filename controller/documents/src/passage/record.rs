//! Splits a record that is longer than a passage. Each part begins with what identifies the record, and with
//! the name of the field that it continues: `drug: A; notes: … Take it with food.; limit: 60 mg`.
//!
//! That repetition takes the place of an overlap.

use std::ops::Range;

use super::cut_into_pieces;
use crate::excerpt::{TRUNCATION_MARK, prefix_within};
use crate::fields::{self, MAX_IDENTIFYING_FIELDS_CHARS, RecordIdentifyingField};

/// The tokens of `: …` after a name.
const CONTINUATION_MARK_TOKENS: usize = 3;

/// What each part of a record repeats.
struct RecordIdentifyingFields {
    path: String,
    identifiers: Vec<RecordIdentifyingField>,
}

#[derive(Default)]
struct RecordPassageSpan<'a> {
    span: Range<usize>,
    /// The name of the field in whose middle it begins.
    continued_field: Option<&'a str>,
    tokens: usize,
}

/// `emit` gets what each part repeats, and its own text.
pub(super) fn split<E>(
    (path, text): (&str, &str),
    max_tokens: usize,
    count_tokens: &dyn Fn(&str) -> usize,
    emit: &mut dyn FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let identity = RecordIdentifyingFields::new(path, text, max_tokens / 2, count_tokens);
    if identity.path != path {
        cut_into_pieces(path, max_tokens, count_tokens, &mut |piece| {
            emit("", piece.text)
        })?;
    }
    let mut part = RecordPassageSpan::default();
    let max_tokens = max_tokens
        .saturating_sub(count_tokens(&identity.lead(&part)))
        .max(1);

    for field in fields::parse(text) {
        let with_separator = &text[field.span.start..text.len().min(field.span.end + 2)];
        let name_tokens = count_tokens(field.name) + CONTINUATION_MARK_TOKENS;
        let name =
            Some(field.name).filter(|name| !name.is_empty() && name_tokens <= max_tokens / 2);
        let name_tokens = name.map_or(0, |_| name_tokens);
        cut_into_pieces(
            with_separator,
            max_tokens - name_tokens,
            count_tokens,
            &mut |piece| {
                if part.tokens + piece.tokens > max_tokens {
                    emit(&identity.lead(&part), &text[part.span.clone()])?;
                    part.span.start = part.span.end;
                    part.continued_field = name.filter(|_| part.span.start > field.span.start);
                    part.tokens = part.continued_field.map_or(0, |_| name_tokens);
                }
                part.span.end += piece.text.len();
                part.tokens += piece.tokens;
                Ok(())
            },
        )?;
    }
    emit(&identity.lead(&part), &text[part.span])
}

impl RecordIdentifyingFields {
    fn new(
        path: &str,
        text: &str,
        max_tokens: usize,
        count_tokens: &dyn Fn(&str) -> usize,
    ) -> Self {
        let path = match prefix_within(
            path,
            2 * MAX_IDENTIFYING_FIELDS_CHARS,
            3 * max_tokens / 4,
            count_tokens,
        ) {
            start if start == path => path.to_owned(),
            start => format!("{start}{TRUNCATION_MARK} > "),
        };
        // The first items of a plain list say nothing about the others.
        let is_list = !path.is_empty() && fields::parse(text).all(|field| field.name.is_empty());
        let identifiers = if is_list {
            Vec::new()
        } else {
            fields::choose_identifying(
                text,
                max_tokens.saturating_sub(count_tokens(&path)),
                count_tokens,
            )
        };
        Self { path, identifiers }
    }

    /// What stands before a part's own text.
    fn lead(&self, part: &RecordPassageSpan<'_>) -> String {
        let mut lead = self.path.clone();
        for RecordIdentifyingField { span, text } in &self.identifiers {
            if span.start < part.span.start || span.end > part.span.end {
                lead.extend([text.as_str(), "; "]);
            }
        }
        if let Some(name) = part.continued_field {
            lead.extend([name, ": … "]);
        }
        lead
    }
}
