//! Measures the JSON of a request: its bytes without images, and its values once they are parsed.

use serde_json::Value;

use crate::offload::offload_if_large;

/// Roughly what brackets, quotes and spaces add to each value of a tool's schema.
const SERIALIZED_JSON_PUNCTUATION_BYTES: usize = 8;

/// Whether JSON has at most `limit` bytes apart from its images. Only that rest can take far more memory
/// than its size when it is parsed.
pub fn is_within_limit(json: &[u8], limit: usize) -> bool {
    json.len() <= limit || bytes_without_files(json) <= limit
}

/// About how long a JSON value is as text.
pub(crate) fn json_bytes(value: &Value) -> usize {
    let inside = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(json_bytes).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| name.len() + json_bytes(value))
            .sum(),
    };
    SERIALIZED_JSON_PUNCTUATION_BYTES + inside
}

/// The size of JSON without its images and files: data URLs in base64, strings that are named `data` or
/// `file_data`, and those in a list named `images`.
fn bytes_without_files(json: &[u8]) -> usize {
    let file_bytes = || {
        let mut bytes = 0;
        let mut previous = ["", ""];
        let mut were_listed = [false; 2];
        for piece in str::from_utf8(json).unwrap_or_default().split('"') {
            let head = piece
                .strip_prefix("data:")
                .and_then(|url| url.split_once(','));
            let is_url = head.is_some_and(|(head, _)| head.to_ascii_lowercase().contains("base64"));
            let follows = |punctuation: &str| {
                previous[1]
                    .chars()
                    .filter(|c| !c.is_whitespace())
                    .eq(punctuation.chars())
            };
            let is_named = matches!(previous[0], "data" | "file_data") && follows(":");
            let is_listed =
                previous[0] == "images" && follows(":[") || were_listed[0] && follows(",");
            if is_url || is_named || is_listed {
                bytes += piece.len();
            }
            previous = [previous[1], piece];
            were_listed = [were_listed[1], is_listed];
        }
        bytes
    };
    json.len() - offload_if_large(json.len(), file_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_do_not_count_against_the_limit() {
        let long = "A".repeat(100);
        for (json, is_image) in [
            (r#"{"url":"data:image/png;base64,@"}"#, true),
            (r#"{"data" : "@", "a": "\""}"#, true),
            (r#"{"file_data":"@"}"#, true),
            (r#"{"images": ["@", "@"]}"#, true),
            (r#"{"images": ["a"], "b": "@"}"#, false),
            (r#"{"content": "@"}"#, false),
            (r#"{"data": ["@"]}"#, false),
            (r#"["data", "@"]"#, false),
            (r#"{"a": "\"data:", "b": [@]}"#, false),
        ] {
            let body = json.replace('@', &long);
            assert_eq!(is_within_limit(body.as_bytes(), 50), is_image, "{json}");
        }
    }
}
