//! Reads JSON and JSON Lines. Each record becomes a paragraph, like a row of a table: `drug: A; mg: 5.0`.
//!
//! Numbers stay as they are written. The lists and records within a large record become paragraphs of their
//! own, each after its path and what identifies the record: `drug: A > doses > age: 6; mg: 2.5`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::gaps::Gaps;
use super::outline::Block;
use super::{Error, Record, TEXT_BYTES, damaged, record};
use crate::fields::{self, IDENTITY_CHARS};

/// Each level is parsed again, and takes room on the stack.
const DEPTH: usize = 64;

/// A record stays in one piece up to this length, which fits a passage.
const RECORD_CHARS: usize = 300;

/// More JSON is not tried as one piece. Escapes and indentation make it longer than its text.
const RECORD_BYTES: usize = 16 * RECORD_CHARS;

/// An object with more keys is a dictionary, whose entries have nothing to do with each other, unless it is in a
/// list.
const RECORD_KEYS: usize = 64;

/// One level of a value.
enum Value<'a> {
    Scalar(String),
    List(Vec<&'a RawValue>),
    Object(Members<'a>),
}

/// In their order. A key may occur twice.
struct Members<'a>(Vec<(Text, &'a RawValue)>);

/// A string that may have half of a surrogate pair, as a text that was cut does.
struct Text(String);

struct Writer<'a> {
    gaps: &'a mut Gaps,
    /// Whether a record of several paragraphs has just ended.
    follows_parts: bool,
    blocks: Vec<Block>,
    bytes: usize,
}

/// Whether a text is JSON, whatever its name. A line such as `[1]` does not count.
pub(super) fn is_evident(text: &str) -> bool {
    let text = text.trim_start();
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    text.starts_with(['{', '[']) && text.contains('"') && values.all(|value| value.is_ok())
}

pub(super) fn read(text: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let mut writer = Writer::new(gaps);
    let mut values = serde_json::Deserializer::from_str(text)
        .into_iter()
        .peekable();
    let mut is_item = false;
    while let Some(raw) = values.next() {
        is_item |= values.peek().is_some();
        writer.value("", raw.map_err(invalid)?, is_item, 0)?;
    }
    Ok(writer.blocks)
}

/// Reads one object. Each record in it gets a paragraph, however small the whole is.
pub(super) fn read_object(json: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let mut writer = Writer::new(gaps);
    writer.object("", serde_json::from_slice(json).map_err(invalid)?, false, 0)?;
    Ok(writer.blocks)
}

impl<'a> Writer<'a> {
    fn new(gaps: &'a mut Gaps) -> Self {
        Self {
            gaps,
            follows_parts: false,
            blocks: Vec::new(),
            bytes: 0,
        }
    }

    /// `path` is empty, or ends with ` > `. `is_item` says that the value is in a list.
    fn value(
        &mut self,
        path: &str,
        raw: &RawValue,
        is_item: bool,
        depth: usize,
    ) -> Result<(), Error> {
        let value = Value::parse(raw, depth)?;
        if matches!(value, Value::Object(_)) && raw.get().len() <= RECORD_BYTES {
            let mut gaps = Gaps::default();
            let line = value.line(depth, &mut gaps)?;
            if line.chars().count() <= RECORD_CHARS {
                self.gaps.absorb(gaps);
                return self.push(path, &line);
            }
        }
        match value {
            Value::List(items) if !items.iter().all(|item| is_scalar(item)) => items
                .iter()
                .try_for_each(|item| self.value(path, item, true, depth + 1)),
            Value::Object(members) => {
                let first = self.blocks.len();
                self.object(path, members, is_item, depth + 1)?;
                if is_item && let [Block::Record(record, _), _, ..] = &mut self.blocks[first..] {
                    record.starts_passage = true;
                    self.follows_parts = true;
                }
                Ok(())
            }
            whole => {
                let line = whole.line(depth, self.gaps)?;
                self.push(path, &line)
            }
        }
    }

    fn object(
        &mut self,
        path: &str,
        members: Members<'_>,
        is_item: bool,
        depth: usize,
    ) -> Result<(), Error> {
        let is_record = is_item || members.0.len() <= RECORD_KEYS;
        let repeated = members.check_names(self.gaps);
        // Each member, with its text if it is one of the record's own fields.
        let mut parts = Vec::new();
        for (Text(key), raw) in &members.0 {
            // As in `patient: {name: A}`.
            let is_owner = raw.get().starts_with('{')
                && raw.get().len() <= RECORD_CHARS
                && fields::names_subject(key);
            let field = (is_scalar(raw) || is_owner).then(|| field(key, raw, depth, self.gaps));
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
            let own: Vec<_> = unique.filter_map(|(.., field)| field.as_deref()).collect();
            inner_path += &label(&own.join("; "));
        }
        let runs = parts.chunk_by(|one, next| is_record && one.2.is_some() && next.2.is_some());
        for (index, run) in runs.enumerate() {
            if let [(key, raw, None)] = run {
                self.value(&format!("{inner_path}{key} > "), raw, false, depth)?;
            } else {
                let own: Vec<_> = run
                    .iter()
                    .filter_map(|(.., field)| field.as_deref())
                    .collect();
                self.push(if index == 0 { path } else { &inner_path }, &own.join("; "))?;
            }
        }
        Ok(())
    }

    fn push(&mut self, path: &str, line: &str) -> Result<(), Error> {
        if line.is_empty() {
            return Ok(());
        }
        self.bytes += path.len() + line.len();
        if self.bytes > TEXT_BYTES {
            return Err(Error::TooLarge("64 MiB of text"));
        }
        let record = Record {
            lead: path.len() as u32,
            starts_passage: std::mem::take(&mut self.follows_parts),
        };
        self.blocks
            .push(Block::Record(record, [path, line].concat()));
        Ok(())
    }
}

impl Members<'_> {
    fn check_names(&self, gaps: &mut Gaps) -> Vec<&str> {
        record::check_names(self.0.iter().map(|(Text(key), _)| &**key).collect(), gaps)
    }
}

impl<'a> Value<'a> {
    fn parse(raw: &'a RawValue, depth: usize) -> Result<Self, Error> {
        if depth > DEPTH {
            return Err(Error::TooLarge("64 levels of nested values"));
        }
        let json = raw.get();
        let parsed = match json.as_bytes().first() {
            Some(b'[') => serde_json::from_str(json).map(Self::List),
            Some(b'{') => serde_json::from_str(json).map(Self::Object),
            Some(b'"') => serde_json::from_str(json).map(|Text(text)| Self::Scalar(text)),
            _ => Ok(Self::Scalar(json.to_owned())),
        };
        parsed.map_err(invalid)
    }

    /// All of it, without brackets around it.
    fn line(&self, depth: usize, gaps: &mut Gaps) -> Result<String, Error> {
        let parts: Result<Vec<_>, _> = match self {
            Self::Scalar(text) => return Ok(text.clone()),
            Self::List(items) => items
                .iter()
                .map(|item| field("", item, depth + 1, gaps))
                .collect(),
            Self::Object(members) => {
                members.check_names(gaps);
                members
                    .0
                    .iter()
                    .map(|(Text(key), raw)| field(key, raw, depth + 1, gaps))
                    .collect()
            }
        };
        Ok(parts?.join("; "))
    }
}

/// A value within a line, after its name if it has one.
fn field(name: &str, raw: &RawValue, depth: usize, gaps: &mut Gaps) -> Result<String, Error> {
    let value = match Value::parse(raw, depth)? {
        Value::Scalar(text) => text,
        list @ Value::List(_) => format!("[{}]", list.line(depth, gaps)?),
        object => format!("{{{}}}", object.line(depth, gaps)?),
    };
    Ok(if name.is_empty() {
        value
    } else {
        format!("{name}: {value}")
    })
}

/// The step of a path that tells a record from its neighbours.
fn label(record: &str) -> String {
    let chosen = fields::identify(record, IDENTITY_CHARS, &|text| text.chars().count());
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

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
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

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(Self(String::new()))
    }
}

impl Visitor<'_> for Text {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
        Ok(Self(String::from_utf8_lossy(bytes).replace("\r\n", "\n")))
    }
}
