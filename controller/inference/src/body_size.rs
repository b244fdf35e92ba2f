//! Measures a request without its images, whether it comes from a connection or from a file.

use crate::aside::at_length;

/// Whether JSON has at most `limit` bytes apart from its images. Only that rest can take far more memory
/// than its size when it is parsed.
pub fn is_within(json: &[u8], limit: usize) -> bool {
    json.len() <= limit || text_bytes(json) <= limit
}

/// The size of JSON without its images: data URLs in base64, and strings that are named `data`.
fn text_bytes(json: &[u8]) -> usize {
    let image_bytes = || {
        let (mut bytes, mut before) = (0, ["", ""]);
        for piece in str::from_utf8(json).unwrap_or_default().split('"') {
            let head = piece
                .strip_prefix("data:")
                .and_then(|url| url.split_once(','));
            let is_url = head.is_some_and(|(head, _)| head.to_ascii_lowercase().contains("base64"));
            if is_url || (before[0] == "data" && before[1].trim() == ":") {
                bytes += piece.len();
            }
            before = [before[1], piece];
        }
        bytes
    };
    json.len() - at_length(json.len(), image_bytes)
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
            (r#"{"content": "@"}"#, false),
            (r#"{"data": ["@"]}"#, false),
            (r#"["data", "@"]"#, false),
            (r#"{"a": "\"data:", "b": [@]}"#, false),
        ] {
            let body = json.replace('@', &long);
            assert_eq!(is_within(body.as_bytes(), 50), is_image, "{json}");
        }
    }
}
