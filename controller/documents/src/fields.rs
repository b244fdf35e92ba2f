//! Finds the fields of a record in its text, such as `drug: A; dose: 5 mg`, and those that identify it.
//!
//! It works on the text alone, so that large tables need not carry the places of their fields. A value that
//! itself has `; name: ` passes for two fields, as it does for whoever reads it.

use std::ops::Range;

use crate::excerpt::{MARK, beginning};

/// The most characters of one identifying field, and of all of them.
const FIELD_CHARS: usize = 100;
pub(crate) const IDENTITY_CHARS: usize = 160;

/// So many fields at a record's start may identify it, whatever their names.
const LEADING_FIELDS: usize = 4;

/// A longer text before a colon is no name.
const NAME_BYTES: usize = 200;

/// How the names of fields end that say what a record is about.
#[rustfmt::skip]
const TOPICS: &[&str] = &[
    "title", "question", "subject", "drug", "product", "item", "标题", "问题", "主题", "药品", "产品", "项目",
];

/// The same for those that say whose it is.
#[rustfmt::skip]
const PARTIES: &[&str] = &[
    "name", "patient", "customer", "client", "borrower", "holder", "employee", "branch", "company", "名",
    "名称", "患者", "病人", "客户", "借款人", "申请人", "网点", "支行", "分行", "机构",
];

/// The same for those that hold its number.
#[rustfmt::skip]
const NUMBERS: &[&str] = &[
    "id", "no", "number", "code", "ref", "reference", "case", "account", "contract", "policy", "号", "码",
];

pub(crate) struct Field<'a> {
    /// Without the separator after it.
    pub span: Range<usize>,
    /// May be empty.
    pub name: &'a str,
    pub value: &'a str,
}

/// A field that identifies its record.
pub(crate) struct Identifier {
    /// Where it is in the record, or as much of it as is repeated.
    pub span: Range<usize>,
    pub text: String,
}

pub(crate) fn of(text: &str) -> impl Iterator<Item = Field<'_>> {
    let mut parts = text.split("; ").peekable();
    let mut next = 0;
    std::iter::from_fn(move || {
        let first = parts.next()?;
        let name = name_of(first);
        let mut span = next..next + first.len();
        while let Some(rest) = parts.next_if(|part| name.is_some() && name_of(part).is_none()) {
            span.end += 2 + rest.len();
        }
        next = span.end + 2;
        let value = &text[span.start + name.map_or(0, |name| name.len() + 2)..span.end];
        let name = name.unwrap_or("");
        Some(Field { span, name, value })
    })
}

/// Chooses the fields that identify a record, in their order. Together they `count` at most `room`.
///
/// A serial number alone says nothing, so a field with words comes first, and is cut if it must be.
pub(crate) fn identify(
    text: &str,
    mut room: usize,
    count: &dyn Fn(&str) -> usize,
) -> Vec<Identifier> {
    let filled = || of(text).filter(|field| !field.value.is_empty());
    let worded = || filled().filter(|field| has_words(field.value));
    let subjects = worded().filter(|field| names_subject(field.name));
    let numbers = filled().filter(|field| names_number(field.name));
    let candidates = subjects
        .take(2)
        .chain(worded().take(1))
        .chain(numbers.take(2))
        .chain(filled().take(LEADING_FIELDS));

    let mut chosen: Vec<Identifier> = Vec::new();
    let mut chars_left = IDENTITY_CHARS;
    for Field { mut span, .. } in candidates {
        if chosen.iter().any(|one| one.span.start == span.start) {
            continue;
        }
        let whole = &text[span.clone()];
        let is_short = whole.chars().nth(FIELD_CHARS.min(chars_left)).is_none();
        let text = if is_short && count(whole) < room {
            whole.to_owned()
        } else if chosen.is_empty() {
            let start = beginning(whole, FIELD_CHARS, 2 * room / 3, count);
            span.end = span.start + start.len();
            format!("{start}{MARK}")
        } else {
            continue;
        };
        room = room.saturating_sub(count(&text) + 1);
        chars_left = chars_left.saturating_sub(text.chars().count());
        chosen.push(Identifier { span, text });
    }
    chosen.sort_by_key(|one| one.span.start);
    chosen
}

/// Whether a field of this name says who or what its record is about.
pub(crate) fn names_subject(name: &str) -> bool {
    TOPICS
        .iter()
        .chain(PARTIES)
        .any(|ending| ends_with(name, ending))
}

/// Whether it says who, as `Patient name` does and `Drug name` does not.
pub(crate) fn names_party(name: &str) -> bool {
    let name = name.to_lowercase();
    names_subject(&name) && !TOPICS.iter().any(|topic| name.contains(topic))
}

pub(crate) fn names_number(name: &str) -> bool {
    NUMBERS.iter().any(|ending| {
        // `paid` is no id, but `caseId` is.
        let is_word = |(before, word): (&str, &str)| {
            !before.ends_with(char::is_lowercase) || !word.starts_with(char::is_lowercase)
        };
        let name = name.trim_end_matches('.');
        ends_with(name, ending) && is_word(name.split_at(name.len() - ending.len()))
    })
}

fn ends_with(name: &str, ending: &str) -> bool {
    let end = name.get(name.len().saturating_sub(ending.len())..);
    end.is_some_and(|end| end.eq_ignore_ascii_case(ending))
}

/// Whether a value is more than a number, a date or a code.
fn has_words(value: &str) -> bool {
    let start = &value[..value.floor_char_boundary(NAME_BYTES)];
    start.matches(char::is_alphabetic).count() > start.matches(char::is_numeric).count()
}

fn name_of(part: &str) -> Option<&str> {
    let (name, _) = part[..part.floor_char_boundary(NAME_BYTES)].split_once(": ")?;
    (!name.contains('。')).then_some(name)
}
