//! Reads JSON and JSON Lines. Each record becomes a paragraph, like a row of a table: `drug: A; mg: 5.0`.
//!
//! Numbers stay as they are written. The lists and records within a large record become paragraphs of their
//! own, each after its path and what identifies the record: `drug: A > doses > age: 6; mg: 2.5`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::outline::ParsedBlock;
use super::warnings::WarningCollector;
use super::{Error, MAX_DOCUMENT_TEXT_BYTES, RecordPartAnnotation, damaged, record};
use crate::fields::{self, MAX_IDENTIFYING_FIELDS_CHARS};

/// Each level is parsed again, and takes stack space.
const MAX_JSON_DEPTH: usize = 64;

/// A record stays in one piece up to this length, which fits a passage.
const MAX_UNSPLIT_JSON_RECORD_CHARS: usize = 300;

/// Longer JSON is not tried as one piece. Escapes and indentation make it longer than its text.
const MAX_UNSPLIT_JSON_BYTES: usize = 16 * MAX_UNSPLIT_JSON_RECORD_CHARS;

/// An object with more keys is a dictionary, whose entries have nothing to do with each other, unless it is in a
/// list.
const MAX_JSON_RECORD_KEYS: usize = 64;

/// A JSON value that is parsed one level deep.
enum ShallowJsonValue<'a> {
    Scalar(String),
    List(Vec<&'a RawValue>),
    Object(JsonMembers<'a>),
}

/// The members of an object, in their order. A key may occur twice.
struct JsonMembers<'a>(Vec<(LossyJsonString, &'a RawValue)>);

/// A string that may have half of a surrogate pair, as a truncated text does.
struct LossyJsonString(String);

struct JsonRecordWriter<'a> {
    warnings: &'a mut WarningCollector,
    /// Whether a record of several paragraphs has just ended.
    follows_split_record: bool,
    blocks: Vec<ParsedBlock>,
    text_bytes: usize,
}

/// Whether a text is JSON, whatever its file name. A line such as `[1]` does not count.
pub(super) fn is_clearly_json(text: &str) -> bool {
    let text = text.trim_start();
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    text.starts_with(['{', '[']) && text.contains('"') && values.all(|value| value.is_ok())
}

pub(super) fn read(text: &str, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
    let mut writer = JsonRecordWriter::new(warnings);
    let mut values = serde_json::Deserializer::from_str(text)
        .into_iter()
        .peekable();
    let mut is_item = false;
    while let Some(raw) = values.next() {
        is_item |= values.peek().is_some();
        writer.write_value("", raw.map_err(invalid)?, is_item, 0)?;
    }
    Ok(writer.blocks)
}

/// Reads one object. Each record in it gets a paragraph, however small the whole is.
pub(super) fn read_object(
    json: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let mut writer = JsonRecordWriter::new(warnings);
    writer.write_object("", serde_json::from_slice(json).map_err(invalid)?, false, 0)?;
    Ok(writer.blocks)
}

impl<'a> JsonRecordWriter<'a> {
    fn new(warnings: &'a mut WarningCollector) -> Self {
        Self {
            warnings,
            follows_split_record: false,
            blocks: Vec::new(),
            text_bytes: 0,
        }
    }

    /// `path` is empty, or ends with ` > `. `is_item` says that the value is in a list.
    fn write_value(
        &mut self,
        path: &str,
        raw: &RawValue,
        is_item: bool,
        depth: usize,
    ) -> Result<(), Error> {
        let value = ShallowJsonValue::parse(raw, depth)?;
        if matches!(value, ShallowJsonValue::Object(_)) && raw.get().len() <= MAX_UNSPLIT_JSON_BYTES
        {
            let mut warnings = WarningCollector::default();
            let line = value.to_line(depth, &mut warnings)?;
            if line.chars().count() <= MAX_UNSPLIT_JSON_RECORD_CHARS {
                self.warnings.merge_nested(warnings);
                return self.push(path, &line);
            }
        }
        match value {
            ShallowJsonValue::List(items) if !items.iter().all(|item| is_scalar(item)) => items
                .iter()
                .try_for_each(|item| self.write_value(path, item, true, depth + 1)),
            ShallowJsonValue::Object(members) => {
                let first = self.blocks.len();
                self.write_object(path, members, is_item, depth + 1)?;
                if is_item
                    && let [ParsedBlock::Record(record, _), _, ..] = &mut self.blocks[first..]
                {
                    record.starts_passage = true;
                    self.follows_split_record = true;
                }
                Ok(())
            }
            unsplit => {
                let line = unsplit.to_line(depth, self.warnings)?;
                self.push(path, &line)
            }
        }
    }

    fn write_object(
        &mut self,
        path: &str,
        members: JsonMembers<'_>,
        is_item: bool,
        depth: usize,
    ) -> Result<(), Error> {
        let is_record = is_item || members.0.len() <= MAX_JSON_RECORD_KEYS;
        let repeated = members.check_names(self.warnings);
        // Each member, with its text if it is one of the record's own fields.
        let mut parts = Vec::new();
        for (LossyJsonString(key), raw) in &members.0 {
            // As in `patient: {name: A}`.
            let is_subject = raw.get().starts_with('{')
                && raw.get().len() <= MAX_UNSPLIT_JSON_RECORD_CHARS
                && fields::is_subject_name(key);
            let field = (is_scalar(raw) || is_subject)
                .then(|| format_field(key, raw, depth, self.warnings));
            parts.push((key.as_str(), *raw, field.transpose()?));
        }
        // If names repeat, only the order says what belongs together.
        if repeated.is_empty() {
            parts.sort_by_key(|(.., field)| field.is_none());
        }

        let mut inner_path = path.to_owned();
        if is_record && parts.iter().any(|(.., field)| field.is_none()) {
            let unique = parts
                .iter()
                .take_while(|(key, ..)| repeated.binary_search(key).is_err());
            let own_fields: Vec<_> = unique.filter_map(|(.., field)| field.as_deref()).collect();
            inner_path += &identifying_segment(&own_fields.join("; "));
        }
        let runs = parts.chunk_by(|one, next| is_record && one.2.is_some() && next.2.is_some());
        for (index, run) in runs.enumerate() {
            if let [(key, raw, None)] = run {
                self.write_value(&format!("{inner_path}{key} > "), raw, false, depth)?;
            } else {
                let own_fields: Vec<_> = run
                    .iter()
                    .filter_map(|(.., field)| field.as_deref())
                    .collect();
                self.push(
                    if index == 0 { path } else { &inner_path },
                    &own_fields.join("; "),
                )?;
            }
        }
        Ok(())
    }

    fn push(&mut self, path: &str, line: &str) -> Result<(), Error> {
        if line.is_empty() {
            return Ok(());
        }
        self.text_bytes += path.len() + line.len();
        if self.text_bytes > MAX_DOCUMENT_TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
        let record = RecordPartAnnotation {
            lead: path.len() as u32,
            starts_passage: std::mem::take(&mut self.follows_split_record),
        };
        self.blocks
            .push(ParsedBlock::Record(record, [path, line].concat()));
        Ok(())
    }
}

impl JsonMembers<'_> {
    fn check_names(&self, warnings: &mut WarningCollector) -> Vec<&str> {
        record::check_duplicate_names(
            self.0
                .iter()
                .map(|(LossyJsonString(key), _)| &**key)
                .collect(),
            warnings,
        )
    }
}

impl<'a> ShallowJsonValue<'a> {
    fn parse(raw: &'a RawValue, depth: usize) -> Result<Self, Error> {
        if depth > MAX_JSON_DEPTH {
            return Err(Error::TooLarge("64 levels of nested values"));
        }
        let json = raw.get();
        let parsed = match json.as_bytes().first() {
            Some(b'[') => serde_json::from_str(json).map(Self::List),
            Some(b'{') => serde_json::from_str(json).map(Self::Object),
            Some(b'"') => {
                serde_json::from_str(json).map(|LossyJsonString(text)| Self::Scalar(text))
            }
            _ => Ok(Self::Scalar(json.to_owned())),
        };
        parsed.map_err(invalid)
    }

    /// The whole value on one line, without brackets around it.
    fn to_line(&self, depth: usize, warnings: &mut WarningCollector) -> Result<String, Error> {
        let parts: Result<Vec<_>, _> = match self {
            Self::Scalar(text) => return Ok(text.clone()),
            Self::List(items) => items
                .iter()
                .map(|item| format_field("", item, depth + 1, warnings))
                .collect(),
            Self::Object(members) => {
                members.check_names(warnings);
                members
                    .0
                    .iter()
                    .map(|(LossyJsonString(key), raw)| format_field(key, raw, depth + 1, warnings))
                    .collect()
            }
        };
        Ok(parts?.join("; "))
    }
}

/// A value within a line, after its name if it has one.
fn format_field(
    name: &str,
    raw: &RawValue,
    depth: usize,
    warnings: &mut WarningCollector,
) -> Result<String, Error> {
    let value = match ShallowJsonValue::parse(raw, depth)? {
        ShallowJsonValue::Scalar(text) => text,
        list @ ShallowJsonValue::List(_) => format!("[{}]", list.to_line(depth, warnings)?),
        object => format!("{{{}}}", object.to_line(depth, warnings)?),
    };
    Ok(if name.is_empty() {
        value
    } else {
        format!("{name}: {value}")
    })
}

/// The path segment that distinguishes a record from its neighbours.
fn identifying_segment(record: &str) -> String {
    let chosen = fields::choose_identifying(record, MAX_IDENTIFYING_FIELDS_CHARS, &|text| {
        text.chars().count()
    });
    let texts: Vec<_> = chosen.into_iter().map(|one| one.text).collect();
    if texts.is_empty() {
        return String::new();
    }
    texts.join("; ") + " > "
}

fn is_scalar(raw: &RawValue) -> bool {
    !raw.get().starts_with(['[', '{'])
}

fn invalid(error: serde_json::Error) -> Error {
    damaged("JSON", format!("{error}; correct it, or name it .txt"))
}

impl<'de> Deserialize<'de> for JsonMembers<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for JsonMembers<'de> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for LossyJsonString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(Self(String::new()))
    }
}

impl Visitor<'_> for LossyJsonString {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
        Ok(Self(String::from_utf8_lossy(bytes).replace("\r\n", "\n")))
    }
}
