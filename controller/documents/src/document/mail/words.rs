//! Mends the encoded words of headers (RFC 2047). Some programs fold a subject within a character, and
//! mail-parser decodes each word alone.

use base64::prelude::{BASE64_STANDARD, Engine};
use mail_parser::decoders::base64::base64_decode;

use super::unquote;

/// Such as `=?gb2312?B?vNc=?=`.
struct Word<'a> {
    charset: &'a str,
    bytes: Vec<u8>,
    /// What follows it.
    rest: &'a str,
}

/// Makes one word of each run of words with the same label.
pub(super) fn join(mut headers: &str) -> String {
    let mut joined = String::new();
    while let Some(start) = headers.find("=?") {
        let Some(mut run) = word(&headers[start..]) else {
            joined += &headers[..start + 2];
            headers = &headers[start + 2..];
            continue;
        };
        while let Some(next) = word(run.rest.trim_start())
            && next.charset.eq_ignore_ascii_case(run.charset)
        {
            run.bytes.extend(next.bytes);
            run.rest = next.rest;
        }
        let digits = BASE64_STANDARD.encode(run.bytes);
        joined.extend([&headers[..start], "=?", run.charset, "?B?", &digits, "?="]);
        headers = run.rest;
    }
    joined + headers
}

fn word(text: &str) -> Option<Word<'_>> {
    let mut parts = text.strip_prefix("=?")?.splitn(4, '?');
    let (charset, transfer, content) = (parts.next()?, parts.next()?, parts.next()?);
    let rest = parts.next()?.strip_prefix('=')?;
    let bytes = match transfer {
        "B" | "b" => base64_decode(content.as_bytes())?,
        "Q" | "q" => unquote(content.replace('_', " ").as_bytes()),
        _ => return None,
    };
    Some(Word {
        charset,
        bytes,
        rest,
    })
}
