//! Reads JSON and JSON Lines. Each record becomes a paragraph, like a row of a table: `drug: A; mg: 5.0`.
//!
//! Numbers stay as they are written. The lists and records within a large record become paragraphs of their
//! own, each after its path and the record's first values: `drug: A > doses > age: 6; mg: 2.5`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::outline::Block;
use super::{Error, TEXT_BYTES, damaged};

/// Each level is parsed again, and takes room on the stack.
const DEPTH: usize = 64;

/// A record stays in one piece up to this length, which fits a passage.
const RECORD_CHARS: usize = 300;

/// More JSON is not tried as one piece. Escapes and indentation make it longer than its text.
const RECORD_BYTES: usize = 16 * RECORD_CHARS;

/// How much of a record's first values goes into a path.
const LABEL_CHARS: usize = 100;

/// An object with more keys is a dictionary, whose entries have nothing to do with each other.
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

#[derive(Default)]
struct Writer {
    blocks: Vec<Block>,
    bytes: usize,
}

/// Whether a text is JSON, whatever its name. A line such as `[1]` does not count.
pub(super) fn is_evident(text: &str) -> bool {
    let text = text.trim_start();
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    text.starts_with(['{', '[']) && text.contains('"') && values.all(|value| value.is_ok())
}

pub(super) fn read(text: &str) -> Result<Vec<Block>, Error> {
    let mut writer = Writer::default();
    for raw in serde_json::Deserializer::from_str(text).into_iter() {
        writer.value("", raw.map_err(invalid)?, 0)?;
    }
    Ok(writer.blocks)
}

impl Writer {
    /// `path` is empty, or ends with ` > `.
    fn value(&mut self, path: &str, raw: &RawValue, depth: usize) -> Result<(), Error> {
        let value = Value::parse(raw, depth)?;
        let is_whole = match &value {
            Value::List(items) => items.iter().all(|item| is_scalar(item)),
            Value::Object(_) => {
                raw.get().len() <= RECORD_BYTES
                    && value.line(depth)?.chars().count() <= RECORD_CHARS
            }
            Value::Scalar(_) => true,
        };
        match value {
            Value::List(items) if !is_whole => items
                .iter()
                .try_for_each(|item| self.value(path, item, depth + 1)),
            Value::Object(members) if !is_whole => self.object(path, members, depth + 1),
            whole => self.push(path, &whole.line(depth)?),
        }
    }

    fn object(
        &mut self,
        path: &str,
        Members(members): Members<'_>,
        depth: usize,
    ) -> Result<(), Error> {
        let is_record = members.len() <= RECORD_KEYS;
        let mut fields = Vec::new();
        for (Text(key), raw) in members.iter().filter(|(_, raw)| is_scalar(raw)) {
            fields.push(format!("{key}: {}", inner(raw, depth)?));
        }
        let mut inner_path = path.to_owned();
        if is_record {
            self.push(path, &fields.join("; "))?;
            inner_path += &label(&fields);
        } else {
            fields.iter().try_for_each(|field| self.push(path, field))?;
        }
        for (Text(key), raw) in members.iter().filter(|(_, raw)| !is_scalar(raw)) {
            self.value(&format!("{inner_path}{key} > "), raw, depth)?;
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
        self.blocks.push(Block::Text([path, line].concat()));
        Ok(())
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
    fn line(&self, depth: usize) -> Result<String, Error> {
        let parts: Result<Vec<_>, _> = match self {
            Self::Scalar(text) => return Ok(text.clone()),
            Self::List(items) => items.iter().map(|item| inner(item, depth + 1)).collect(),
            Self::Object(Members(members)) => members
                .iter()
                .map(|(Text(key), raw)| Ok(format!("{key}: {}", inner(raw, depth + 1)?)))
                .collect(),
        };
        Ok(parts?.join("; "))
    }
}

/// A value within a line.
fn inner(raw: &RawValue, depth: usize) -> Result<String, Error> {
    Ok(match Value::parse(raw, depth)? {
        Value::Scalar(text) => text,
        list @ Value::List(_) => format!("[{}]", list.line(depth)?),
        object => format!("{{{}}}", object.line(depth)?),
    })
}

/// The step of a path that tells a record from its neighbours: the first of its fields that fit.
fn label(fields: &[String]) -> String {
    let mut room = LABEL_CHARS;
    let mut chosen = Vec::new();
    for field in fields {
        if let Some(left) = room.checked_sub(field.chars().count()) {
            room = left;
            chosen.push(&**field);
        }
    }
    if chosen.is_empty() {
        return String::new();
    }
    chosen.join("; ") + " > "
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
