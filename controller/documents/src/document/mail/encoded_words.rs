//! Repairs the encoded words of headers (RFC 2047). Some programs fold a subject in the middle of a character, and
//! mail-parser decodes each word alone.

use base64::prelude::{BASE64_STANDARD, Engine};
use mail_parser::decoders::base64::base64_decode;

use super::decode_quoted_printable;

/// Such as `=?gb2312?B?vNc=?=`.
struct MimeEncodedWord<'a> {
    charset: &'a str,
    bytes: Vec<u8>,
    /// What follows it.
    rest: &'a str,
}

/// Merges each run of adjacent encoded words with the same charset into one word.
pub(super) fn merge_adjacent(mut headers: &str) -> String {
    let mut joined = String::new();
    while let Some(start) = headers.find("=?") {
        let Some(mut run) = parse_word(&headers[start..]) else {
            joined += &headers[..start + 2];
            headers = &headers[start + 2..];
            continue;
        };
        while let Some(next) = parse_word(run.rest.trim_start())
            && next.charset.eq_ignore_ascii_case(run.charset)
        {
            run.bytes.extend(next.bytes);
            run.rest = next.rest;
        }
        let encoded = BASE64_STANDARD.encode(run.bytes);
        joined.extend([&headers[..start], "=?", run.charset, "?B?", &encoded, "?="]);
        headers = run.rest;
    }
    joined + headers
}

fn parse_word(text: &str) -> Option<MimeEncodedWord<'_>> {
    let mut parts = text.strip_prefix("=?")?.splitn(4, '?');
    let charset = parts.next()?;
    let transfer = parts.next()?;
    let content = parts.next()?;
    let rest = parts.next()?.strip_prefix('=')?;
    let bytes = match transfer {
        "B" | "b" => base64_decode(content.as_bytes())?,
        "Q" | "q" => decode_quoted_printable(content.replace('_', " ").as_bytes()),
        _ => return None,
    };
    Some(MimeEncodedWord {
        charset,
        bytes,
        rest,
    })
}
