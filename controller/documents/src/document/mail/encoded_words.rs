//! Repairs the encoded words of headers (RFC 2047). Some programs fold a file name in the middle of a character, and
//! mail-parser decodes each of its words alone. Others write one long word, which mail-parser does not decode.

use base64::prelude::{BASE64_STANDARD, Engine};
use mail_parser::decoders::charsets;

use super::{decode_base64, decode_quoted_printable};

/// Ends each encoded word.
pub(super) const WORD_END: &str = "?=";

/// As Base64, this many characters stay below mail-parser's limit of 998 bytes for a word.
const MAX_ENCODED_WORD_CHARS: usize = 150;

/// Such as `=?gb2312?B?vNc=?=`.
struct MimeEncodedWord<'a> {
    charset: &'a str,
    bytes: Vec<u8>,
    /// What follows it.
    rest: &'a str,
}

/// Rewrites each run of adjacent encoded words with the same charset as short words of whole UTF-8 characters.
pub(super) fn normalize(mut headers: &str) -> String {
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
        joined += &headers[..start];
        let text = charsets::decode(run.charset.as_bytes(), &run.bytes);
        for word in Vec::from_iter(text.chars()).chunks(MAX_ENCODED_WORD_CHARS) {
            let encoded = BASE64_STANDARD.encode(String::from_iter(word));
            joined.extend(["=?utf-8?B?", &encoded, WORD_END]);
        }
        headers = run.rest;
    }
    joined + headers
}

fn parse_word(text: &str) -> Option<MimeEncodedWord<'_>> {
    let mut parts = text.strip_prefix("=?")?.splitn(4, '?');
    // A language may follow the charset.
    let charset = parts.next()?.split('*').next()?;
    let transfer = parts.next()?;
    let content = parts.next()?;
    let rest = parts.next()?.strip_prefix('=')?;
    let bytes = match transfer {
        "B" | "b" => decode_base64(content.as_bytes())?.into_owned(),
        "Q" | "q" => decode_quoted_printable(content.replace('_', " ").as_bytes()),
        _ => return None,
    };
    Some(MimeEncodedWord {
        charset,
        bytes,
        rest,
    })
}
