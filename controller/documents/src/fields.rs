//! Finds the fields of a record in its text, such as `drug: A; dose: 5 mg`, and those that identify it.
//!
//! It works on the text alone, so that large tables need not store the offsets of their fields. A value that itself has
//! `; name: ` passes for two fields, as it does for whoever reads it.

use std::ops::Range;

use crate::excerpt::{TRUNCATION_MARK, prefix_within};

/// The most characters of one identifying field, and of all of them.
const MAX_IDENTIFYING_FIELD_CHARS: usize = 100;
pub(crate) const MAX_IDENTIFYING_FIELDS_CHARS: usize = 160;

/// This many fields at a record's start may identify it, whatever their names.
const LEADING_IDENTIFYING_FIELD_COUNT: usize = 4;

/// A longer text before a colon is not a field name.
const MAX_RECORD_FIELD_NAME_BYTES: usize = 200;

/// The endings of field names that say what a record is about.
#[rustfmt::skip]
const RECORD_TOPIC_FIELD_ENDINGS: &[&str] = &[
    "title", "question", "subject", "drug", "product", "item", "标题", "问题", "主题", "药品", "产品", "项目",
];

/// The endings of field names that say whose record it is.
#[rustfmt::skip]
const RECORD_OWNER_FIELD_ENDINGS: &[&str] = &[
    "name", "patient", "customer", "client", "borrower", "holder", "employee", "branch", "company", "名",
    "名称", "患者", "病人", "客户", "借款人", "申请人", "网点", "支行", "分行", "机构",
];

/// The endings of field names that hold a record's number.
#[rustfmt::skip]
const ID_FIELD_ENDINGS: &[&str] = &[
    "id", "no", "number", "code", "ref", "reference", "case", "account", "contract", "policy", "号", "码",
];

pub(crate) struct ParsedRecordField<'a> {
    /// Without the separator after it.
    pub span: Range<usize>,
    /// May be empty.
    pub name: &'a str,
    pub value: &'a str,
}

/// A field that identifies its record.
pub(crate) struct RecordIdentifyingField {
    /// Where it is in the record, or as much of it as is repeated.
    pub span: Range<usize>,
    pub text: String,
}

pub(crate) fn parse(text: &str) -> impl Iterator<Item = ParsedRecordField<'_>> {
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
        Some(ParsedRecordField { span, name, value })
    })
}

/// Chooses the fields that identify a record, in their order. Together they have at most `max_tokens`.
///
/// A serial number alone says nothing, so a field with words comes first, and is cut if it must be.
pub(crate) fn choose_identifying(
    text: &str,
    mut max_tokens: usize,
    count_tokens: &dyn Fn(&str) -> usize,
) -> Vec<RecordIdentifyingField> {
    let filled = || parse(text).filter(|field| !field.value.is_empty());
    let worded = || filled().filter(|field| has_words(field.value));
    let subjects = worded().filter(|field| is_subject_name(field.name));
    let numbers = filled().filter(|field| is_id_name(field.name));
    let candidates = subjects
        .take(2)
        .chain(worded().take(1))
        .chain(numbers.take(2))
        .chain(filled().take(LEADING_IDENTIFYING_FIELD_COUNT));

    let mut chosen: Vec<RecordIdentifyingField> = Vec::new();
    let mut chars_left = MAX_IDENTIFYING_FIELDS_CHARS;
    for ParsedRecordField { mut span, .. } in candidates {
        if chosen.iter().any(|field| field.span.start == span.start) {
            continue;
        }
        let field_text = &text[span.clone()];
        let is_short = field_text
            .chars()
            .nth(MAX_IDENTIFYING_FIELD_CHARS.min(chars_left))
            .is_none();
        let text = if is_short && count_tokens(field_text) < max_tokens {
            field_text.to_owned()
        } else if chosen.is_empty() {
            let start = prefix_within(
                field_text,
                MAX_IDENTIFYING_FIELD_CHARS,
                2 * max_tokens / 3,
                count_tokens,
            );
            span.end = span.start + start.len();
            format!("{start}{TRUNCATION_MARK}")
        } else {
            continue;
        };
        max_tokens = max_tokens.saturating_sub(count_tokens(&text) + 1);
        chars_left = chars_left.saturating_sub(text.chars().count());
        chosen.push(RecordIdentifyingField { span, text });
    }
    chosen.sort_by_key(|field| field.span.start);
    chosen
}

/// Whether a field of this name says who or what its record is about.
pub(crate) fn is_subject_name(name: &str) -> bool {
    RECORD_TOPIC_FIELD_ENDINGS
        .iter()
        .chain(RECORD_OWNER_FIELD_ENDINGS)
        .any(|ending| ends_with_ignoring_case(name, ending))
}

/// Whether a field's name says who, as `Patient name` does and `Drug name` does not.
pub(crate) fn is_party_name(name: &str) -> bool {
    let name = name.to_lowercase();
    is_subject_name(&name)
        && !RECORD_TOPIC_FIELD_ENDINGS
            .iter()
            .any(|topic| name.contains(topic))
}

pub(crate) fn is_id_name(name: &str) -> bool {
    ID_FIELD_ENDINGS.iter().any(|ending| {
        // `paid` is no id, but `caseId` is.
        let is_word = |(before, word): (&str, &str)| {
            !before.ends_with(char::is_lowercase) || !word.starts_with(char::is_lowercase)
        };
        let name = name.trim_end_matches('.');
        ends_with_ignoring_case(name, ending) && is_word(name.split_at(name.len() - ending.len()))
    })
}

fn ends_with_ignoring_case(name: &str, ending: &str) -> bool {
    let end = name.get(name.len().saturating_sub(ending.len())..);
    end.is_some_and(|end| end.eq_ignore_ascii_case(ending))
}

/// Whether a value is more than a number, a date or a code.
fn has_words(value: &str) -> bool {
    let start = &value[..value.floor_char_boundary(MAX_RECORD_FIELD_NAME_BYTES)];
    start.matches(char::is_alphabetic).count() > start.matches(char::is_numeric).count()
}

fn name_of(part: &str) -> Option<&str> {
    let (name, _) =
        part[..part.floor_char_boundary(MAX_RECORD_FIELD_NAME_BYTES)].split_once(": ")?;
    (!name.contains('。')).then_some(name)
}
