//! Reads a training file: JSON objects, one after the other or in an array.
//!
//! This module finds the objects, and `record` parses them. Errors name a line, and never quote the file, because they
//! are stored and logged.

mod record;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use serde::de::IgnoredAny;

use crate::encoding;
pub use record::{TrainingMessage, TrainingRecord, TrainingRole};

/// The longest record. Encoding takes about 128 times as much memory.
const MAX_TRAINING_RECORD_BYTES: usize = 1 << 20;

/// The text of a training file.
pub struct TrainingFileText<'a>(Cow<'a, str>);

/// What is wrong with a training file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the training file cannot be read: {0}")]
    Encoding(#[from] encoding::Error),
    #[error("line {line} of the training file: {reason}")]
    Line { line: usize, reason: String },
}

impl<'a> TrainingFileText<'a> {
    /// Decodes a file. `reserve` is called before memory is allocated for that; UTF-8 needs none.
    pub fn new<E: From<Error>>(
        bytes: &'a [u8],
        reserve: impl FnOnce(usize) -> Result<(), E>,
    ) -> Result<Self, E> {
        if let Ok(text) = str::from_utf8(bytes)
            && !text.contains('\0')
        {
            return Ok(Self(text.into()));
        }
        // Chinese grows by half, and is copied once for its line ends.
        reserve(3 * bytes.len())?;
        let text = encoding::decode(bytes).map_err(Error::from)?;
        Ok(Self(text.into()))
    }

    /// Passes each record to `visit`, which may refuse it with a reason.
    pub fn for_each_record(
        &self,
        visit: &mut dyn FnMut(TrainingRecord) -> Result<(), String>,
    ) -> Result<(), Error> {
        self.for_each_object(&mut |json| record::read(json).and_then(&mut *visit))
    }

    /// The bytes of the longest record.
    pub fn longest_record_bytes(&self) -> Result<usize, Error> {
        let mut longest = 0;
        self.for_each_object(&mut |json| {
            longest = longest.max(json.len());
            Ok(())
        })?;
        Ok(longest)
    }

    /// Passes the text of each object to `visit`, which may refuse it with a reason.
    pub fn for_each_object(
        &self,
        visit: &mut dyn FnMut(&str) -> Result<(), String>,
    ) -> Result<(), Error> {
        // Files that were joined on Windows have byte order marks in the middle, and Ctrl-Z at the end.
        let is_separator = |c: char| c.is_whitespace() || matches!(c, ',' | '\u{feff}' | '\x1a');
        let mut rest = &*self.0;
        // The number of objects so far, inside an array.
        let mut in_array = None;
        loop {
            rest = rest.trim_start_matches(is_separator);
            let mut length = 1;
            match (rest.chars().next(), in_array) {
                (None, None) => return Ok(()),
                (None, Some(_)) => {
                    return Err(
                        self.error(rest, "the array has no `]`; the file may be cut off".into())
                    );
                }
                (Some('['), None) => in_array = Some(0),
                (Some(']'), Some(_)) => in_array = None,
                _ => {
                    in_array = in_array.map(|count| count + 1);
                    let read = first_object(rest).and_then(|json| visit(json).map(|()| json.len()));
                    length = read.map_err(|reason| match in_array {
                        Some(number) => self.error(rest, format!("example {number}: {reason}")),
                        None => self.error(rest, reason),
                    })?;
                }
            }
            rest = &rest[length..];
        }
    }

    fn error(&self, rest: &str, reason: String) -> Error {
        let before = &self.0[..self.0.len() - rest.len()];
        let line = 1 + before.matches(['\n', '\r']).count() - before.matches("\r\n").count();
        Error::Line { line, reason }
    }
}

fn first_object(text: &str) -> Result<&str, String> {
    if !text.starts_with('{') {
        return Err("it is not a JSON object; use JSON Lines or a JSON array".to_owned());
    }
    let allowed = &text[..text.floor_char_boundary(MAX_TRAINING_RECORD_BYTES)];
    let mut values = serde_json::Deserializer::from_str(allowed).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Err(error)) if error.is_eof() && allowed.len() < text.len() => {
            Err("it is longer than 1 MiB; shorten it".to_owned())
        }
        Some(Err(error)) => Err(format!("it is not a JSON object ({error} of the object)")),
        _ => Ok(&text[..values.byte_offset()]),
    }
}
