//! Finds the content of an image or a file in a request. Pure.
//!
//! The media type is ignored, because clients often get it wrong and the file's first bytes tell it.

use std::fmt;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use izar_common::chat::ChatMessage;
use izar_common::image::AttachmentSource;
use izar_inference::attachments::{AttachmentKind, AttachmentKindsAndErrors};
use izar_inference::error::Error;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};

use crate::content::TextOrParts;

const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// What clients write in place of base64's own characters: its URL-safe form, and a URL's escapes.
const BASE64_URL_NORMALIZATIONS: [(&str, &str); 8] = [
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
pub struct AttachmentSourceFields(Fields);

#[derive(Debug, Default, Deserialize)]
struct Fields {
    url: Option<String>,
    data: Option<String>,
    file_id: Option<String>,
    r#type: Option<String>,
    content: Option<TextOrParts<TextPart>>,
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

impl AttachmentSourceFields {
    /// The texts of one of Anthropic's documents, if it has them instead of a file.
    pub fn take_texts(&mut self, field: &str) -> Result<Option<Vec<String>>, Error> {
        let Self(fields) = self;
        let texts = match (fields.r#type.as_deref(), fields.content.take()) {
            (Some("text"), _) => fields.data.take().map(|text| vec![text]),
            (Some("content"), Some(TextOrParts::Text(text))) => Some(vec![text]),
            (Some("content"), Some(TextOrParts::Parts(parts))) => {
                parts.into_iter().map(|part| part.text).collect()
            }
            (Some("content"), None) => None,
            _ => return Ok(None),
        };
        let missing_text_error =
            || invalid_field_error(field, "such a source must have text, and nothing else");
        texts.map(Some).ok_or_else(missing_text_error)
    }
}

impl FileIn {
    /// Adds the file to a message, as the part at `field`.
    pub fn attach(
        self,
        message: &mut ChatMessage,
        field: String,
        attachments: &mut AttachmentKindsAndErrors,
    ) {
        let location = AttachmentSourceFields(Fields {
            data: self.file_data,
            url: self.file_url,
            ..Fields::default()
        });
        let source = read_source(&field, Some(location), self.file_id);
        attachments.add(
            message,
            field,
            AttachmentKind::File(self.filename.unwrap_or_default()),
            source,
        );
    }
}

/// Whether the type of a content part means an image, in any dialect.
pub fn is_image(part_type: &str) -> bool {
    matches!(part_type, "image" | "image_url" | "input_image")
}

/// Reads the content of the part at `field`. Some dialects have `file_id` beside the location.
pub fn read_source(
    field: &str,
    location: Option<AttachmentSourceFields>,
    file_id: Option<String>,
) -> Result<AttachmentSource, Error> {
    let AttachmentSourceFields(fields) = location.unwrap_or_default();
    let is_present = |text: &String| !text.is_empty();
    let data = fields
        .data
        .filter(is_present)
        .or(fields.url.filter(is_present));
    match (data, fields.file_id.or(file_id).filter(is_present)) {
        (Some(data), None) => decode_inline(field, &data),
        (None, Some(id)) => Ok(AttachmentSource::File(id)),
        (Some(_), Some(_)) => Err(invalid_field_error(
            field,
            "it has both data and a `file_id`; send one",
        )),
        (None, None) => Err(invalid_field_error(
            field,
            "it has neither data nor a `file_id`",
        )),
    }
}

/// Reads a `data:` URL, or base64 alone.
pub fn decode_inline(field: &str, text: &str) -> Result<AttachmentSource, Error> {
    let text = text.trim();
    let encoded = match text.rsplit_once(',') {
        Some((head, encoded)) if is_data_url(head) => {
            if !head.to_ascii_lowercase().contains("base64") {
                return Err(invalid_field_error(
                    field,
                    "its data URL must have `;base64,`",
                ));
            }
            encoded
        }
        _ if !is_data_url(text) && text.contains([':', '.']) => {
            let reason = "Izar fetches no URL and opens no path; send the content itself, as in \
                          `data:image/jpeg;base64,…`, or upload it to /v1/files";
            return Err(invalid_field_error(field, reason));
        }
        _ => text,
    };
    let file = LENIENT_BASE64
        .decode(encoded)
        .or_else(|_| LENIENT_BASE64.decode(normalize_base64(encoded)));
    match file {
        Ok(file) => Ok(AttachmentSource::Data(file.into())),
        // The library's message would quote a byte of the image.
        Err(_) => Err(invalid_field_error(
            field,
            "its data is not base64, or is cut off",
        )),
    }
}

fn is_data_url(text: &str) -> bool {
    text.get(..5)
        .is_some_and(|scheme| scheme.eq_ignore_ascii_case("data:"))
}

/// Converts the variants of base64 into its standard form. Spaces within a line stay, and are refused: they were `+`,
/// and without them the bits would shift.
fn normalize_base64(encoded: &str) -> String {
    let joined: String = encoded.lines().map(str::trim).collect();
    BASE64_URL_NORMALIZATIONS
        .iter()
        .fold(joined, |text, (variant, standard)| {
            text.replace(variant, standard)
        })
}

fn invalid_field_error(field: &str, reason: &str) -> Error {
    Error::invalid(field, format!("`{field}`: {reason}"))
}

/// Written by hand, because the errors of an untagged enum would not name the path of the invalid
/// value.
impl<'de> Deserialize<'de> for AttachmentSourceFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct UrlOrObjectVisitor;
        impl<'de> Visitor<'de> for UrlOrObjectVisitor {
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
        deserializer.deserialize_any(UrlOrObjectVisitor).map(Self)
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
                    let read = decode_inline("f", &format!("{head}{encoded}\n"));
                    assert_eq!(
                        read,
                        Ok(AttachmentSource::Data(file.clone().into())),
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
            let error = decode_inline("f", text).unwrap_err();
            assert_eq!(error.field(), Some("f"));
            assert!(error.to_string().contains(reason), "{text}: {error}");
        }
    }
}
