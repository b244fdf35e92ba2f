//! Typed access to a model's config (`config.json` or GGUF metadata) that records which keys were read.
//!
//! A key that was never read might affect the computation; [`TrackedConfigObject::refuse_unknown`] reports it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{MAX_DIM_SIZE, ignored_keys};
use crate::hub_files;
use crate::model::Error;

/// Reads a file that holds one JSON object.
pub(in crate::model) fn parse_object(
    file: &str,
    bytes: &[u8],
) -> Result<Map<String, Value>, Error> {
    let format_error = |reason: String| Error::Format {
        file: file.to_owned(),
        reason,
    };
    let text = hub_files::decode_text(bytes).map_err(|error| format_error(error.to_string()))?;
    match serde_json::from_str(text) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(format_error("not a JSON object".into())),
        Err(error) => Err(format_error(format!("not JSON: {error}"))),
    }
}

/// One JSON object of a model's config, and the keys that were read from it.
pub(in crate::model) struct TrackedConfigObject<'a> {
    file: &'a str,
    /// The prefix of each key in errors: the enclosing object or GGUF's architecture, followed by a
    /// dot.
    prefix: String,
    map: &'a Map<String, Value>,
    read_keys: RefCell<BTreeSet<&'static str>>,
}

impl<'a> TrackedConfigObject<'a> {
    pub fn new(file: &'a str, prefix: String, map: &'a Map<String, Value>) -> Self {
        Self {
            file,
            prefix,
            map,
            read_keys: RefCell::default(),
        }
    }
    pub fn error(&self, key: &str, reason: &str) -> Error {
        Error::Key {
            file: self.file.to_owned(),
            key: format!("{}{key}", self.prefix),
            reason: reason.to_owned(),
        }
    }
    /// Returns a value and marks its key as read. Null counts as absent.
    pub fn get(&self, key: &'static str) -> Option<&'a Value> {
        self.read_keys.borrow_mut().insert(key);
        self.map.get(key).filter(|v| !v.is_null())
    }
    /// The object under a key.
    pub fn object(&self, key: &'static str) -> Result<Option<TrackedConfigObject<'a>>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let map = value
            .as_object()
            .ok_or_else(|| self.error(key, "is not an object"))?;
        Ok(Some(TrackedConfigObject::new(
            self.file,
            format!("{}{key}.", self.prefix),
            map,
        )))
    }
    /// The values that are objects, whatever their keys.
    pub fn objects(&self) -> impl Iterator<Item = TrackedConfigObject<'a>> {
        self.map.iter().filter_map(|(key, value)| {
            let prefix = format!("{}{}.", self.prefix, key.escape_debug());
            Some(TrackedConfigObject::new(
                self.file,
                prefix,
                value.as_object()?,
            ))
        })
    }
    pub fn optional_size(&self, key: &'static str) -> Result<Option<usize>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let size = value
            .as_u64()
            .and_then(|n| usize::try_from(n).ok())
            .filter(|n| (1..=MAX_DIM_SIZE).contains(n));
        size.map(Some)
            .ok_or_else(|| self.error(key, &format!("is not a number from 1 to {MAX_DIM_SIZE}")))
    }
    pub fn size(&self, key: &'static str) -> Result<usize, Error> {
        self.optional_size(key)?
            .ok_or_else(|| self.error(key, "is missing"))
    }
    /// A number that may be 0, which is also the default.
    pub fn size_or_zero(&self, key: &'static str) -> Result<usize, Error> {
        if self.get(key).is_some_and(|v| v.as_u64() == Some(0)) {
            return Ok(0);
        }
        Ok(self.optional_size(key)?.unwrap_or(0))
    }
    /// A list of numbers below `limit`; empty if absent.
    pub fn list(&self, key: &'static str, limit: usize) -> Result<Vec<usize>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(Vec::new());
        };
        let number = |value: &Value| usize::try_from(value.as_u64()?).ok().filter(|n| *n < limit);
        let list = value
            .as_array()
            .and_then(|list| list.iter().map(number).collect());
        list.ok_or_else(|| self.error(key, &format!("is not a list of numbers below {limit}")))
    }

    pub fn number(&self, key: &'static str) -> Result<Option<f32>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let number = value.as_f64().map(|n| n as f32).filter(|n| n.is_finite());
        number
            .map(Some)
            .ok_or_else(|| self.error(key, "is not a number"))
    }
    /// A number above 0, if present.
    pub fn positive(&self, key: &'static str) -> Result<Option<f32>, Error> {
        match self.number(key)? {
            Some(number) if number <= 0.0 => Err(self.error(key, "is not positive")),
            number => Ok(number),
        }
    }
    /// A required number above 0.
    pub fn required_positive(&self, key: &'static str) -> Result<f32, Error> {
        self.positive(key)?
            .ok_or_else(|| self.error(key, "is missing"))
    }
    pub fn boolean(&self, key: &'static str) -> Result<Option<bool>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        value
            .as_bool()
            .map(Some)
            .ok_or_else(|| self.error(key, "is not true or false"))
    }
    pub fn string(&self, key: &'static str) -> Result<Option<&'a str>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        value
            .as_str()
            .map(Some)
            .ok_or_else(|| self.error(key, "is not a text"))
    }
    /// Refuses every value except the supported one.
    pub fn allow_only(&self, key: &'static str, supported: impl Into<Value>) -> Result<(), Error> {
        let supported = supported.into();
        let same = |value: &Value| match (value.as_f64(), supported.as_f64()) {
            (Some(a), Some(b)) => a == b,
            _ => *value == supported,
        };
        match self.get(key) {
            Some(value) if !same(value) => Err(self.error(
                key,
                &format!(
                    "is {}, and only {supported} is supported",
                    abbreviate(value)
                ),
            )),
            _ => Ok(()),
        }
    }
    /// Refuses keys that were never read, unless they are known not to affect the computation, or their value is
    /// neutral.
    pub fn refuse_unknown(&self, ignored: &[&str]) -> Result<(), Error> {
        let read_keys = self.read_keys.borrow();
        let known = |key: &str| {
            read_keys.contains(key)
                || ignored.contains(&key)
                || ignored_keys::is_always_ignored(key)
        };
        match self
            .map
            .iter()
            .find(|(key, value)| !known(key) && !is_neutral(value))
        {
            Some((key, _)) => Err(self.error(key, "is not supported")),
            None => Ok(()),
        }
    }
}

/// A value for an error message; long lists are shortened.
fn abbreviate(value: &Value) -> String {
    match value {
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        other => other.to_string().chars().take(60).collect(),
    }
}

fn is_neutral(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::String(_) | Value::Bool(true) => false,
    }
}
