//! Splits a record that is longer than a passage. Each part begins with what identifies the record, and with
//! the name of the field that it continues: `drug: A; notes: … Take it with food.; limit: 60 mg`.
//!
//! That repetition takes the place of an overlap.

use std::ops::Range;

use super::cut;
use crate::excerpt::{MARK, beginning};
use crate::fields::{self, IDENTITY_CHARS, Identifier};

/// The tokens of `: …` after a name.
const MARK_TOKENS: usize = 3;

/// What each part of a record repeats.
struct Identity {
    path: String,
    identifiers: Vec<Identifier>,
}

#[derive(Default)]
struct Part<'a> {
    span: Range<usize>,
    /// The name of the field in whose middle it begins.
    continued: Option<&'a str>,
    tokens: usize,
}

/// `take` gets what each part repeats, and its own text.
pub(super) fn split<E>(
    (path, text): (&str, &str),
    room: usize,
    count: &dyn Fn(&str) -> usize,
    take: &mut dyn FnMut(&str, &str) -> Result<(), E>,
) -> Result<(), E> {
    let identity = Identity::new(path, text, room / 2, count);
    if identity.path != path {
        cut(path, room, count, &mut |piece| take("", piece.text))?;
    }
    let mut part = Part::default();
    let room = room.saturating_sub(count(&identity.lead(&part))).max(1);

    for field in fields::of(text) {
        let with_separator = &text[field.span.start..text.len().min(field.span.end + 2)];
        let name_tokens = count(field.name) + MARK_TOKENS;
        let name = Some(field.name).filter(|name| !name.is_empty() && name_tokens <= room / 2);
        let name_tokens = name.map_or(0, |_| name_tokens);
        cut(with_separator, room - name_tokens, count, &mut |piece| {
            if part.tokens + piece.tokens > room {
                take(&identity.lead(&part), &text[part.span.clone()])?;
                part.span.start = part.span.end;
                part.continued = name.filter(|_| part.span.start > field.span.start);
                part.tokens = part.continued.map_or(0, |_| name_tokens);
            }
            part.span.end += piece.text.len();
            part.tokens += piece.tokens;
            Ok(())
        })?;
    }
    take(&identity.lead(&part), &text[part.span])
}

impl Identity {
    fn new(path: &str, text: &str, room: usize, count: &dyn Fn(&str) -> usize) -> Self {
        let path = match beginning(path, 2 * IDENTITY_CHARS, 3 * room / 4, count) {
            start if start == path => path.to_owned(),
            start => format!("{start}{MARK} > "),
        };
        // The first items of a plain list say nothing about the others.
        let is_list = !path.is_empty() && fields::of(text).all(|field| field.name.is_empty());
        let identifiers = match is_list {
            true => Vec::new(),
            false => fields::identify(text, room.saturating_sub(count(&path)), count),
        };
        Self { path, identifiers }
    }

    /// What stands before a part's own text.
    fn lead(&self, part: &Part<'_>) -> String {
        let mut lead = self.path.clone();
        for Identifier { span, text } in &self.identifiers {
            if span.start < part.span.start || span.end > part.span.end {
                lead.extend([text.as_str(), "; "]);
            }
        }
        if let Some(name) = part.continued {
            lead.extend([name, ": … "]);
        }
        lead
    }
}
