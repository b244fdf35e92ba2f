//! Reads a body in the format `multipart/form-data`, in which clients upload files.

mod filename;

use std::convert::Infallible;

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use izar_inference::error::Error;
use serde_json::{Map, Value};

/// The most fields of a form, and the longest one besides the file.
const FIELDS: usize = 64;
const FIELD_BYTES: usize = 64 << 10;

/// The longest name of a file, in bytes.
const NAME_BYTES: usize = 512;
/// The longest `Content-Disposition` of a field: enough for a whole path in two encodings.
const DISPOSITION_BYTES: usize = 8 << 10;

/// How much of a body is parsed at a time.
const PIECE_BYTES: usize = 1 << 20;

/// A form with one file, in the field `file`.
#[derive(Debug)]
pub struct Form {
    pub filename: String,
    pub file: Bytes,
    fields: Vec<(String, String)>,
}

impl Form {
    pub async fn read(headers: &HeaderMap, body: Bytes) -> Result<Self, Error> {
        let invalid = |reason: &dyn std::fmt::Display| Error::Invalid {
            field: None,
            message: format!("the body must be multipart/form-data with a `file`: {reason}"),
        };
        let kind = headers
            .get(header::CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok());
        let boundary =
            multer::parse_boundary(kind.unwrap_or_default()).map_err(|error| invalid(&error))?;
        // The parser copies all input that is ready, so it gets one piece at a time.
        let pieces = stream::iter((0..body.len()).step_by(PIECE_BYTES)).then(|at| {
            let piece = body.slice(at..body.len().min(at + PIECE_BYTES));
            async move {
                // The parser fails if its input ends while it waits for the first boundary.
                if at > 0 {
                    tokio::task::yield_now().await;
                }
                Ok::<_, Infallible>(piece)
            }
        });
        let mut parts = multer::Multipart::new(pieces, boundary);

        let (mut file, mut fields) = (None, Vec::new());
        while let Some(mut part) = parts.next_field().await.map_err(|error| invalid(&error))? {
            let name = part.name().unwrap_or_default().to_owned();
            let disposition = part.headers().get(header::CONTENT_DISPOSITION);
            let disposition = disposition.map_or(&[][..], |value| value.as_bytes());
            if disposition.len() > DISPOSITION_BYTES {
                return Err(invalid(&format!("the header of `{name:.40}` is too long")));
            }
            let filename = filename::read(disposition).unwrap_or_else(|| "upload".to_owned());
            let mut bytes = Vec::with_capacity(if name == "file" { body.len() } else { 0 });
            while let Some(piece) = part.chunk().await.map_err(|error| invalid(&error))? {
                bytes.extend_from_slice(&piece);
            }
            if name == "file" && file.is_none() && filename.len() <= NAME_BYTES {
                crate::misplaced::check(filename.as_bytes())?;
                file = Some((filename, Bytes::from(bytes)));
            } else if name == "file" || fields.len() == FIELDS || bytes.len() > FIELD_BYTES {
                return Err(invalid(&format!("`{name:.40}` is repeated or too long")));
            } else {
                crate::misplaced::check(&bytes)?;
                fields.push((name, String::from_utf8_lossy(&bytes).into_owned()));
            }
        }
        match file {
            Some((_, file)) if file.is_empty() => Err(Error::invalid("file", "the file is empty")),
            Some((filename, file)) => Ok(Self {
                filename,
                file,
                fields,
            }),
            None => Err(Error::required("file")),
        }
    }

    /// The values of a field. Lists and objects have brackets after their names.
    pub fn all<'a>(&'a self, wanted: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self
            .fields
            .iter()
            .filter(move |(name, _)| name.split('[').next() == Some(wanted));
        named
            .map(|(_, value)| &**value)
            .filter(|value| !value.is_empty())
    }

    pub fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// A field that is an object. Clients write `name[key]` or `name.key` for each member, or send JSON.
    pub fn object(&self, wanted: &str) -> Option<Value> {
        let mut members = Map::new();
        for (name, value) in self.fields.iter().filter(|(_, value)| !value.is_empty()) {
            let parsed = || serde_json::from_str(value).unwrap_or_else(|_| value.as_str().into());
            match name.strip_prefix(wanted) {
                Some("") => return Some(parsed()),
                Some(key) if key.starts_with(['[', '.']) => {
                    members.insert(key[1..].trim_end_matches(']').to_owned(), parsed());
                }
                _ => {}
            }
        }
        (!members.is_empty()).then(|| members.into())
    }

    pub fn need<'a>(&'a self, name: &'a str) -> Result<&'a str, Error> {
        self.get(name).ok_or_else(|| Error::required(name))
    }
}
