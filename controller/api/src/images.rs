//! Finds the content of an image or a file in a request. Pure.
//!
//! The media type is ignored, because clients often get it wrong and the file's first bytes tell it.

use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use izar_common::chat::Message;
use izar_common::image::Source;
use izar_inference::attached::{Attached, Medium};
use izar_inference::error::Error;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};

use crate::content::Content;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// What clients write in place of base64's own characters: its URL-safe form, and a URL's escapes.
const SPELLINGS: [(&str, &str); 8] = [
    ("-", "+"),
    ("_", "/"),
    ("%2B", "+"),
    ("%2b", "+"),
    ("%2F", "/"),
    ("%2f", "/"),
    ("%3D", "="),
    ("%3d", "="),
];

/// OpenAI's `image_url` or Anthropic's `source`: an object, or only the URL.
#[derive(Debug, Default, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
pub struct Location(Fields);

#[derive(Debug, Default, Deserialize)]
struct Fields {
    url: Option<String>,
    data: Option<String>,
    file_id: Option<String>,
    r#type: Option<String>,
    content: Option<Content<TextPart>>,
}

#[derive(Debug, Deserialize)]
struct TextPart {
    text: Option<String>,
}

/// The fields of a file in OpenAI's formats.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub struct FileIn {
    pub file_data: Option<String>,
    pub file_url: Option<String>,
    pub file_id: Option<String>,
    pub filename: Option<String>,
}

impl Location {
    /// The texts of one of Anthropic's documents, if it has them instead of a file.
    pub fn take_texts(&mut self, field: &str) -> Result<Option<Vec<String>>, Error> {
        let Self(fields) = self;
        let texts = match (fields.r#type.as_deref(), fields.content.take()) {
            (Some("text"), _) => fields.data.take().map(|text| vec![text]),
            (Some("content"), Some(Content::Text(text))) => Some(vec![text]),
            (Some("content"), Some(Content::Parts(parts))) => {
                parts.into_iter().map(|part| part.text).collect()
            }
            (Some("content"), None) => None,
            _ => return Ok(None),
        };
        let lacking = || wrong(field, "such a source must have text, and nothing else");
        texts.map(Some).ok_or_else(lacking)
    }
}

impl FileIn {
    /// Adds the file to a message, as the part at `field`.
    pub fn attach(self, message: &mut Message, field: String, attached: &mut Attached) {
        let location = Location(Fields {
            data: self.file_data,
            url: self.file_url,
            ..Fields::default()
        });
        let source = source(&field, Some(location), self.file_id);
        attached.add(
            message,
            field,
            Medium::File(self.filename.unwrap_or_default()),
            source,
        );
    }
}

/// Whether the type of a content part means an image, in any dialect.
pub fn is_image(part_type: &str) -> bool {
    matches!(part_type, "image" | "image_url" | "input_image")
}

/// Reads the content of the part at `field`. Some dialects have `file_id` beside the location.
pub fn source(
    field: &str,
    location: Option<Location>,
    file_id: Option<String>,
) -> Result<Source, Error> {
    let Location(fields) = location.unwrap_or_default();
    let given = |text: &String| !text.is_empty();
    let data = fields.data.filter(given).or(fields.url.filter(given));
    match (data, fields.file_id.or(file_id).filter(given)) {
        (Some(data), None) => inline(field, &data),
        (None, Some(id)) => Ok(Source::File(id)),
        (Some(_), Some(_)) => Err(wrong(field, "it has both data and a `file_id`; send one")),
        (None, None) => Err(wrong(field, "it has neither data nor a `file_id`")),
    }
}

/// Reads a `data:` URL, or base64 alone.
pub fn inline(field: &str, text: &str) -> Result<Source, Error> {
    let text = text.trim();
    let encoded = match text.rsplit_once(',') {
        Some((head, encoded)) if is_data_url(head) => {
            if !head.to_ascii_lowercase().contains("base64") {
                return Err(wrong(field, "its data URL must have `;base64,`"));
            }
            encoded
        }
        _ if !is_data_url(text) && text.contains([':', '.']) => {
            let reason = "Izar fetches no URL and opens no path; send the content itself, as in \
                          `data:image/jpeg;base64,…`, or upload it to /v1/files";
            return Err(wrong(field, reason));
        }
        _ => text,
    };
    let file = BASE64
        .decode(encoded)
        .or_else(|_| BASE64.decode(standard(encoded)));
    match file {
        Ok(file) => Ok(Source::Data(file.into())),
        // The library's message would quote a byte of the image.
        Err(_) => Err(wrong(field, "its data is not base64, or is cut off")),
    }
}

fn is_data_url(text: &str) -> bool {
    text.get(..5)
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case("data:"))
}

/// Spaces within a line stay, and are refused: they were `+`, and without them the bits would shift.
fn standard(encoded: &str) -> String {
    let joined: String = encoded.lines().map(str::trim).collect();
    SPELLINGS
        .iter()
        .fold(joined, |text, (other, own)| text.replace(other, own))
}

fn wrong(field: &str, reason: &str) -> Error {
    Error::invalid(field, format!("`{field}`: {reason}"))
}

/// Written by hand, because the errors of an untagged enum would not name the path of the invalid
/// value.
impl<'de> Deserialize<'de> for Location {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Fields;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object")
            }
            fn visit_str<E: de::Error>(self, url: &str) -> Result<Fields, E> {
                Ok(Fields {
                    url: Some(url.to_owned()),
                    ..Fields::default()
                })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fields, A::Error> {
                Fields::deserialize(de::value::MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(Either).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};

    use super::*;

    #[test]
    fn every_spelling_of_a_file_gives_its_bytes() {
        for length in 1..200_usize {
            let file: Vec<u8> = (0..length).map(|at| (251 * at + length) as u8).collect();
            let plain = BASE64_STANDARD.encode(&file);
            let lines: Vec<_> = plain.as_bytes().chunks(76).collect();
            let wrapped = String::from_utf8(lines.join(&b"\r\n  "[..])).unwrap();
            let escaped = plain.replace('+', "%2B").replace('=', "%3d");
            let url_safe = BASE64_URL_SAFE_NO_PAD.encode(&file);
            for encoded in [plain, wrapped, escaped, url_safe] {
                for head in [
                    "",
                    "data:image/png;base64,",
                    " DATA:application/octet-stream;name=a,b.png;BASE64, ",
                    "data:image/jpeg;base64,data:image/png;base64,",
                ] {
                    let read = inline("f", &format!("{head}{encoded}\n"));
                    assert_eq!(
                        read,
                        Ok(Source::Data(file.clone().into())),
                        "{head}{encoded}"
                    );
                }
            }
        }
    }

    #[test]
    fn what_is_not_an_image_of_its_own_is_refused_with_the_reason() {
        for (text, reason) in [
            ("https://example.com/a,b.png", "fetches no URL"),
            ("file:///a", "fetches no URL"),
            ("scans/page.png", "opens no path"),
            ("data:image/svg+xml,<svg/>", ";base64,"),
            ("data:image/png;base64,AAA AAAAA", "not base64"),
            ("data:image/png;base64,b'AAAA'", "not base64"),
            ("data:image/png;base64,AAAAA", "cut off"),
            ("data:图片", "not base64"),
        ] {
            let error = inline("f", text).unwrap_err();
            assert_eq!(error.field(), Some("f"));
            assert!(error.to_string().contains(reason), "{text}: {error}");
        }
    }
}
