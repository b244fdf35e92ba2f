//! The keys of a model description (`config.json` or GGUF metadata), which remember whether they
//! were read.
//!
//! A key that was never read might affect the computation; [`Keys::refuse_unknown`] reports it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{SIZE_LIMIT, harmless};
use crate::model::Error;
use crate::published;

/// Reads a file that holds one JSON object.
pub(in crate::model) fn parse(file: &str, bytes: &[u8]) -> Result<Map<String, Value>, Error> {
    let format = |reason: String| Error::Format {
        file: file.to_owned(),
        reason,
    };
    let text = published::text(bytes).map_err(|error| format(error.to_string()))?;
    match serde_json::from_str(text) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(format("not a JSON object".into())),
        Err(error) => Err(format(format!("not JSON: {error}"))),
    }
}

/// One object of a model description.
pub(in crate::model) struct Keys<'a> {
    file: &'a str,
    /// The prefix of each key in errors: the enclosing object or GGUF's architecture, followed by a
    /// dot.
    prefix: String,
    map: &'a Map<String, Value>,
    used: RefCell<BTreeSet<&'static str>>,
}

impl<'a> Keys<'a> {
    pub fn new(file: &'a str, prefix: String, map: &'a Map<String, Value>) -> Self {
        Self {
            file,
            prefix,
            map,
            used: RefCell::default(),
        }
    }
    pub fn bad(&self, key: &str, reason: &str) -> Error {
        Error::Key {
            file: self.file.to_owned(),
            key: format!("{}{key}", self.prefix),
            reason: reason.to_owned(),
        }
    }
    /// Returns a value and marks its key as read. Null counts as absent.
    pub fn get(&self, key: &'static str) -> Option<&'a Value> {
        self.used.borrow_mut().insert(key);
        self.map.get(key).filter(|v| !v.is_null())
    }
    /// The object under a key.
    pub fn object(&self, key: &'static str) -> Result<Option<Keys<'a>>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let map = value
            .as_object()
            .ok_or_else(|| self.bad(key, "is not an object"))?;
        Ok(Some(Keys::new(
            self.file,
            format!("{}{key}.", self.prefix),
            map,
        )))
    }
    /// The values that are objects, whatever their keys.
    pub fn objects(&self) -> impl Iterator<Item = Keys<'a>> {
        self.map.iter().filter_map(|(key, value)| {
            let prefix = format!("{}{}.", self.prefix, key.escape_debug());
            Some(Keys::new(self.file, prefix, value.as_object()?))
        })
    }
    pub fn optional_size(&self, key: &'static str) -> Result<Option<usize>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let size = value
            .as_u64()
            .and_then(|n| usize::try_from(n).ok())
            .filter(|n| (1..=SIZE_LIMIT).contains(n));
        size.map(Some)
            .ok_or_else(|| self.bad(key, &format!("is not a number from 1 to {SIZE_LIMIT}")))
    }
    pub fn size(&self, key: &'static str) -> Result<usize, Error> {
        self.optional_size(key)?
            .ok_or_else(|| self.bad(key, "is missing"))
    }
    /// A number that may be 0, which is also the default.
    pub fn count(&self, key: &'static str) -> Result<usize, Error> {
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
        list.ok_or_else(|| self.bad(key, &format!("is not a list of numbers below {limit}")))
    }

    pub fn number(&self, key: &'static str) -> Result<Option<f32>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        let number = value.as_f64().map(|n| n as f32).filter(|n| n.is_finite());
        number
            .map(Some)
            .ok_or_else(|| self.bad(key, "is not a number"))
    }
    /// A number above 0, if present.
    pub fn positive(&self, key: &'static str) -> Result<Option<f32>, Error> {
        match self.number(key)? {
            Some(number) if number <= 0.0 => Err(self.bad(key, "is not positive")),
            number => Ok(number),
        }
    }
    /// A required number above 0.
    pub fn need(&self, key: &'static str) -> Result<f32, Error> {
        self.positive(key)?
            .ok_or_else(|| self.bad(key, "is missing"))
    }
    pub fn boolean(&self, key: &'static str) -> Result<Option<bool>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        value
            .as_bool()
            .map(Some)
            .ok_or_else(|| self.bad(key, "is not true or false"))
    }
    pub fn text(&self, key: &'static str) -> Result<Option<&'a str>, Error> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        value
            .as_str()
            .map(Some)
            .ok_or_else(|| self.bad(key, "is not a text"))
    }
    /// Refuses every value except the supported one.
    pub fn only(&self, key: &'static str, supported: impl Into<Value>) -> Result<(), Error> {
        let supported = supported.into();
        let same = |value: &Value| match (value.as_f64(), supported.as_f64()) {
            (Some(a), Some(b)) => a == b,
            _ => *value == supported,
        };
        match self.get(key) {
            Some(value) if !same(value) => Err(self.bad(
                key,
                &format!("is {}, and only {supported} is supported", short(value)),
            )),
            _ => Ok(()),
        }
    }
    /// Refuses keys that were never read, unless they are known to be harmless or their value is
    /// neutral.
    pub fn refuse_unknown(&self, harmless: &[&str]) -> Result<(), Error> {
        let used = self.used.borrow();
        let known = |key: &str| {
            used.contains(key) || harmless.contains(&key) || harmless::in_any_model(key)
        };
        match self
            .map
            .iter()
            .find(|(key, value)| !known(key) && !neutral(value))
        {
            Some((key, _)) => Err(self.bad(key, "is not supported")),
            None => Ok(()),
        }
    }
}

/// A value for an error message; long lists are shortened.
fn short(value: &Value) -> String {
    match value {
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        other => other.to_string().chars().take(60).collect(),
    }
}

fn neutral(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::String(_) | Value::Bool(true) => false,
    }
}
