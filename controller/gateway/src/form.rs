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

use crate::body::StreamingRequestBody;

/// The maximum number of fields in a form, and the maximum size of each besides the file.
const MAX_FORM_FIELDS: usize = 64;
const MAX_FORM_FIELD_BYTES: usize = 64 << 10;

/// The longest name of a file, in bytes.
const MAX_FILENAME_BYTES: usize = 512;
/// The longest `Content-Disposition` of a field: enough for a whole path in two encodings.
const MAX_CONTENT_DISPOSITION_BYTES: usize = 8 << 10;

/// How much of a body that is already in memory is parsed at a time.
const FORM_PARSE_CHUNK_BYTES: usize = 1 << 20;

/// How much of a streaming body is parsed at a time. The parser takes up to three chunks for each field.
const STREAMED_FORM_CHUNK_BYTES: usize = 32 << 10;
/// How much of a streaming body may be anything but the file. The parser buffers each header until its end.
const MAX_FORM_OVERHEAD_BYTES: usize = 8 << 20;

/// A form with one file, in the field `file`.
#[derive(Debug, Default)]
pub struct MultipartForm {
    pub filename: String,
    pub file: Bytes,
    fields: Vec<(String, String)>,
}

/// Returns the file of a form chunk by chunk, and keeps its other fields.
pub struct MultipartReader {
    /// The fields so far, without the file's content.
    pub form: MultipartForm,
    multipart: multer::Multipart<'static>,
    file: Option<multer::Field<'static>>,
    /// How many bytes of the file were returned so far.
    file_bytes: Arc<AtomicUsize>,
}

impl MultipartReader {
    /// Reads a body while it arrives.
    pub fn new(headers: &HeaderMap, body: Box<StreamingRequestBody>) -> Result<Self, Error> {
        let file_bytes = Arc::new(AtomicUsize::new(0));
        let initial_state = (body, 0_usize, file_bytes.clone());
        let chunks = stream::try_unfold(
            initial_state,
            |(mut body, bytes_read, file_bytes)| async move {
                // The parser copies all input that is ready, so it gets one chunk at a time.
                tokio::task::yield_now().await;
                if bytes_read > file_bytes.load(Relaxed) + MAX_FORM_OVERHEAD_BYTES {
                    return Err(invalid_form_error("too much of it is not the file"));
                }
                let Some(chunk) = body.next_chunk(STREAMED_FORM_CHUNK_BYTES).await? else {
                    return Ok(None);
                };
                let bytes_read = bytes_read + chunk.len();
                Ok(Some((chunk, (body, bytes_read, file_bytes))))
            },
        );
        Ok(Self {
            file_bytes,
            ..Self::from_chunks(headers, chunks)?
        })
    }

    /// Returns the next chunk of the file, or `None` once the whole form is read.
    pub async fn next_file_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some(file) = &mut self.file {
                if let Some(chunk) = file.chunk().await.map_err(convert_multer_error)? {
                    self.file_bytes.fetch_add(chunk.len(), Relaxed);
                    return Ok(Some(chunk));
                }
                self.file = None;
                if !self.has_file() {
                    return Err(Error::invalid("file", "the file is empty"));
                }
            }
            let next = self
                .multipart
                .next_field()
                .await
                .map_err(convert_multer_error)?;
            match next {
                Some(part) => self.read_part(part).await?,
                None if self.has_file() => return Ok(None),
                None => return Err(Error::required("file")),
            }
        }
    }

    fn from_chunks(
        headers: &HeaderMap,
        chunks: impl Stream<Item = Result<Bytes, Error>> + Send + 'static,
    ) -> Result<Self, Error> {
        let content_type = headers
            .get(header::CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let boundary = multer::parse_boundary(content_type.unwrap_or_default())
            .map_err(convert_multer_error)?;
        Ok(Self {
            form: MultipartForm::default(),
            multipart: multer::Multipart::new(chunks, boundary),
            file: None,
            file_bytes: Arc::default(),
        })
    }

    /// Reads a field, or begins the file.
    async fn read_part(&mut self, mut part: multer::Field<'static>) -> Result<(), Error> {
        let name = part.name().unwrap_or_default().to_owned();
        let disposition = part.headers().get(header::CONTENT_DISPOSITION);
        let disposition = disposition.map_or(&[][..], |value| value.as_bytes());
        if disposition.len() > MAX_CONTENT_DISPOSITION_BYTES {
            return Err(invalid_form_error(format!(
                "the header of `{name:.40}` is too long"
            )));
        }
        let filename = filename::parse(disposition).unwrap_or_else(|| "upload".to_owned());
        if name == "file" && !self.has_file() && filename.len() <= MAX_FILENAME_BYTES {
            crate::misplaced_keys::ensure_no_secret(filename.as_bytes())?;
            self.form.filename = filename;
            self.file = Some(part);
            return Ok(());
        }

        let mut bytes = Vec::new();
        while bytes.len() <= MAX_FORM_FIELD_BYTES
            && let Some(chunk) = part.chunk().await.map_err(convert_multer_error)?
        {
            bytes.extend_from_slice(&chunk);
        }
        if name == "file"
            || self.form.fields.len() == MAX_FORM_FIELDS
            || bytes.len() > MAX_FORM_FIELD_BYTES
        {
            return Err(invalid_form_error(format!(
                "`{name:.40}` is repeated or too long"
            )));
        }
        crate::misplaced_keys::ensure_no_secret(&bytes)?;
        let value = String::from_utf8_lossy(&bytes).into_owned();
        self.form.fields.push((name, value));
        Ok(())
    }

    fn has_file(&self) -> bool {
        self.file_bytes.load(Relaxed) > 0
    }
}

impl MultipartForm {
    pub async fn parse(headers: &HeaderMap, body: Bytes) -> Result<Self, Error> {
        let mut file = Vec::with_capacity(body.len());
        // The parser copies all input that is ready, so it gets one chunk at a time.
        let chunks =
            stream::iter((0..body.len()).step_by(FORM_PARSE_CHUNK_BYTES)).then(move |at| {
                let chunk = body.slice(at..body.len().min(at + FORM_PARSE_CHUNK_BYTES));
                async move {
                    // The parser fails if its input ends while it waits for the first boundary.
                    if at > 0 {
                        tokio::task::yield_now().await;
                    }
                    Ok::<_, Error>(chunk)
                }
            });
        let mut reader = MultipartReader::from_chunks(headers, chunks)?;
        while let Some(chunk) = reader.next_file_chunk().await? {
            file.extend_from_slice(&chunk);
        }
        Ok(Self {
            file: file.into(),
            ..reader.form
        })
    }

    /// The names of the fields, even of empty ones.
    pub fn field_names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_str())
    }

    /// The values of a field. Lists and objects have brackets after their names.
    pub fn get_all<'a>(&'a self, field_name: &'a str) -> impl Iterator<Item = &'a str> {
        let matching = self
            .fields
            .iter()
            .filter(move |(name, _)| name.split('[').next() == Some(field_name));
        matching
            .map(|(_, value)| &**value)
            .filter(|value| !value.is_empty())
    }

    pub fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.get_all(name).next()
    }

    /// A field that is an object. Clients write `name[key]` or `name.key` for each member, or send JSON.
    pub fn get_object(&self, field_name: &str) -> Option<Value> {
        let mut members = Map::new();
        for (name, value) in self.fields.iter().filter(|(_, value)| !value.is_empty()) {
            let parsed = || serde_json::from_str(value).unwrap_or_else(|_| value.as_str().into());
            match name.strip_prefix(field_name) {
                Some("") => return Some(parsed()),
                Some(key) if key.starts_with(['[', '.']) => {
                    members.insert(key[1..].trim_end_matches(']').to_owned(), parsed());
                }
                _ => {}
            }
        }
        (!members.is_empty()).then(|| members.into())
    }

    pub fn require<'a>(&'a self, name: &'a str) -> Result<&'a str, Error> {
        self.get(name).ok_or_else(|| Error::required(name))
    }
}

/// Converts an error of the multipart parser. An error from reading the body keeps its status.
fn convert_multer_error(error: multer::Error) -> Error {
    match error {
        multer::Error::StreamReadFailed(cause) => match cause.downcast::<Error>() {
            Ok(error) => *error,
            Err(cause) => invalid_form_error(cause),
        },
        other => invalid_form_error(other),
    }
}

fn invalid_form_error(reason: impl std::fmt::Display) -> Error {
    Error::Invalid {
        field: None,
        message: format!("the body must be multipart/form-data with a `file`: {reason}"),
    }
}
