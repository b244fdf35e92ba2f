//! Reads a body in the format `multipart/form-data`, in which clients upload files.

mod filename;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use izar_inference::error::Error;
use serde_json::{Map, Value};

use crate::body::Unread;

/// The most fields of a form, and the longest one besides the file.
const FIELDS: usize = 64;
const FIELD_BYTES: usize = 64 << 10;

/// The longest name of a file, in bytes.
const NAME_BYTES: usize = 512;
/// The longest `Content-Disposition` of a field: enough for a whole path in two encodings.
const DISPOSITION_BYTES: usize = 8 << 10;

/// How much of a body is parsed at a time.
const PIECE_BYTES: usize = 1 << 20;

/// The same for a body that is still arriving. The parser takes up to three pieces for each field.
const ARRIVING_PIECE_BYTES: usize = 32 << 10;
/// How much of such a body may be anything but the file. The parser keeps all of a header until its end.
const OVERHEAD_BYTES: usize = 8 << 20;

/// A form with one file, in the field `file`.
#[derive(Debug, Default)]
pub struct Form {
    pub filename: String,
    pub file: Bytes,
    fields: Vec<(String, String)>,
}

/// Hands out the file of a form piece by piece, and keeps its other fields.
pub struct Reader {
    /// The fields so far, without the file's content.
    pub form: Form,
    parts: multer::Multipart<'static>,
    file: Option<multer::Field<'static>>,
    /// How much of the file was handed out.
    file_bytes: Arc<AtomicUsize>,
}

impl Reader {
    /// Reads a body while it arrives.
    pub fn new(headers: &HeaderMap, body: Box<Unread>) -> Result<Self, Error> {
        let file_bytes = Arc::new(AtomicUsize::new(0));
        let start = (body, 0_usize, file_bytes.clone());
        let pieces = stream::try_unfold(start, |(mut body, read, file_bytes)| async move {
            // The parser copies all input that is ready, so it gets one piece at a time.
            tokio::task::yield_now().await;
            if read > file_bytes.load(Relaxed) + OVERHEAD_BYTES {
                return Err(invalid("too much of it is not the file"));
            }
            let Some(piece) = body.next(ARRIVING_PIECE_BYTES).await? else {
                return Ok(None);
            };
            let read = read + piece.len();
            Ok(Some((piece, (body, read, file_bytes))))
        });
        Ok(Self {
            file_bytes,
            ..Self::of_pieces(headers, pieces)?
        })
    }

    /// Returns the next piece of the file, or `None` once the whole form is read.
    pub async fn piece(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some(file) = &mut self.file {
                if let Some(piece) = file.chunk().await.map_err(explain)? {
                    self.file_bytes.fetch_add(piece.len(), Relaxed);
                    return Ok(Some(piece));
                }
                self.file = None;
                if !self.has_file() {
                    return Err(Error::invalid("file", "the file is empty"));
                }
            }
            let next = self.parts.next_field().await.map_err(explain)?;
            match next {
                Some(part) => self.add(part).await?,
                None if self.has_file() => return Ok(None),
                None => return Err(Error::required("file")),
            }
        }
    }

    fn of_pieces(
        headers: &HeaderMap,
        pieces: impl Stream<Item = Result<Bytes, Error>> + Send + 'static,
    ) -> Result<Self, Error> {
        let kind = headers
            .get(header::CONTENT_TYPE)
            .and_then(|kind| kind.to_str().ok());
        let boundary = multer::parse_boundary(kind.unwrap_or_default()).map_err(explain)?;
        Ok(Self {
            form: Form::default(),
            parts: multer::Multipart::new(pieces, boundary),
            file: None,
            file_bytes: Arc::default(),
        })
    }

    /// Reads a field, or begins the file.
    async fn add(&mut self, mut part: multer::Field<'static>) -> Result<(), Error> {
        let name = part.name().unwrap_or_default().to_owned();
        let disposition = part.headers().get(header::CONTENT_DISPOSITION);
        let disposition = disposition.map_or(&[][..], |value| value.as_bytes());
        if disposition.len() > DISPOSITION_BYTES {
            return Err(invalid(format!("the header of `{name:.40}` is too long")));
        }
        let filename = filename::read(disposition).unwrap_or_else(|| "upload".to_owned());
        if name == "file" && !self.has_file() && filename.len() <= NAME_BYTES {
            crate::misplaced::check(filename.as_bytes())?;
            self.form.filename = filename;
            self.file = Some(part);
            return Ok(());
        }

        let mut bytes = Vec::new();
        while bytes.len() <= FIELD_BYTES
            && let Some(piece) = part.chunk().await.map_err(explain)?
        {
            bytes.extend_from_slice(&piece);
        }
        if name == "file" || self.form.fields.len() == FIELDS || bytes.len() > FIELD_BYTES {
            return Err(invalid(format!("`{name:.40}` is repeated or too long")));
        }
        crate::misplaced::check(&bytes)?;
        let value = String::from_utf8_lossy(&bytes).into_owned();
        self.form.fields.push((name, value));
        Ok(())
    }

    fn has_file(&self) -> bool {
        self.file_bytes.load(Relaxed) > 0
    }
}

impl Form {
    pub async fn read(headers: &HeaderMap, body: Bytes) -> Result<Self, Error> {
        let mut file = Vec::with_capacity(body.len());
        // The parser copies all input that is ready, so it gets one piece at a time.
        let pieces = stream::iter((0..body.len()).step_by(PIECE_BYTES)).then(move |at| {
            let piece = body.slice(at..body.len().min(at + PIECE_BYTES));
            async move {
                // The parser fails if its input ends while it waits for the first boundary.
                if at > 0 {
                    tokio::task::yield_now().await;
                }
                Ok::<_, Error>(piece)
            }
        });
        let mut reader = Reader::of_pieces(headers, pieces)?;
        while let Some(piece) = reader.piece().await? {
            file.extend_from_slice(&piece);
        }
        Ok(Self {
            file: file.into(),
            ..reader.form
        })
    }

    /// The names of the fields, even of empty ones.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_str())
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

/// An error of the body itself keeps its status.
fn explain(error: multer::Error) -> Error {
    match error {
        multer::Error::StreamReadFailed(cause) => match cause.downcast::<Error>() {
            Ok(error) => *error,
            Err(cause) => invalid(cause),
        },
        other => invalid(other),
    }
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::Invalid {
        field: None,
        message: format!("the body must be multipart/form-data with a `file`: {reason}"),
    }
}
