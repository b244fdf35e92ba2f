//! Finds a file's name in `Content-Disposition`. multer reads only a plain `filename` in UTF-8.
//!
//! .NET sends `filename*` (RFC 8187) and an encoded word (RFC 2047). Older Windows programs send the bytes
//! of their code page, and paths whose backslashes are not escaped, which strict parsers refuse.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use encoding_rs::Encoding;
use izar_documents::encoding::decode_file_name;
use percent_encoding::percent_decode_str;

/// Returns the name without its folders and without control characters.
pub fn parse(header: &[u8]) -> Option<String> {
    // Decode first: in GBK, the second byte of a character can be that of a backslash.
    let header = decode_file_name(header);
    let plain = || {
        let name = find_parameter(&header, "filename")?;
        let words: Option<String> = name.split(' ').map(decode_encoded_word).collect();
        Some(words.unwrap_or_else(|| name.replace("\\\"", "\"")))
    };
    let path = find_parameter(&header, "filename*")
        .and_then(decode_extended_value)
        .or_else(plain)?;
    let name = path.rsplit(['/', '\\']).next()?;
    Some(name.replace(char::is_control, " "))
}

/// The value of a parameter, without its quotes.
fn find_parameter<'a>(header: &'a str, parameter_name: &str) -> Option<&'a str> {
    let mut rest = header;
    loop {
        let (before, after) = rest.split_once('=')?;
        let value;
        (value, rest) = match after.trim_start().strip_prefix('"') {
            Some(quoted) => {
                let mut quotes = quoted.match_indices('"');
                let (end, _) = quotes.find(|(at, _)| !quoted[..*at].ends_with('\\'))?;
                quoted.split_at(end)
            }
            None => {
                let (token, rest) = after.split_once(';').unwrap_or((after, ""));
                (token.trim(), rest)
            }
        };
        let name = before.trim_end().rsplit([';', ' ', '\t']).next()?;
        if name.eq_ignore_ascii_case(parameter_name) {
            return Some(value);
        }
    }
}

/// Decodes `charset'language'percent-encoded`.
fn decode_extended_value(value: &str) -> Option<String> {
    let (charset, rest) = value.split_once('\'')?;
    let (_language, encoded) = rest.split_once('\'')?;
    decode_charset(charset, &Cow::from(percent_decode_str(encoded)))
}

/// Decodes `=?charset?B?base64?=`.
fn decode_encoded_word(word: &str) -> Option<String> {
    let inner = word.strip_prefix("=?")?.strip_suffix("?=")?;
    let (charset, encoded) = inner
        .split_once("?B?")
        .or_else(|| inner.split_once("?b?"))?;
    decode_charset(charset, &STANDARD.decode(encoded).ok()?)
}

fn decode_charset(charset: &str, bytes: &[u8]) -> Option<String> {
    let encoding = Encoding::for_label(charset.as_bytes())?;
    let text = encoding.decode_without_bom_handling_and_without_replacement(bytes)?;
    (!text.is_empty()).then(|| text.into_owned())
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn name(parameters: impl AsRef<[u8]>) -> Option<String> {
        parse(&[b"form-data; name=\"file\"; ", parameters.as_ref()].concat())
    }

    #[test]
    fn names_are_read_as_clients_write_them() {
        for (parameters, expected) in [
            ("FileName = a.txt ; size=1", "a.txt"),
            (r#"filename="C:\docs\a \"b\".txt""#, "a \"b\".txt"),
            (
                "filename=\"a; filename*=utf-8''b\"",
                "a; filename*=utf-8''b",
            ),
            ("filename*=GBK'zh'%B2%A1.txt; filename=x", "病.txt"),
            ("filename*=utf-8''%FF; filename=100%25.txt", "100%25.txt"),
            ("filename*=utf-8''..%2Fa%0Ab", "a b"),
        ] {
            assert_eq!(name(parameters).as_deref(), Some(expected), "{parameters}");
        }
        assert_eq!(name("size=1"), None);
    }

    #[test]
    fn a_code_page_is_guessed() {
        for (encoding, expected) in [
            (encoding_rs::GBK, "表.txt"),
            (encoding_rs::GBK, "2024年出院小结.docx"),
            (encoding_rs::GBK, "运动和運動.md"),
            (encoding_rs::WINDOWS_1252, "résumé.pdf"),
        ] {
            let parameters = format!("filename=\"{expected}\"");
            assert_eq!(
                name(encoding.encode(&parameters).0).as_deref(),
                Some(expected)
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_encoding_gives_the_name_back(original in r"[^\pC/\\]{1,40}") {
            for parameters in [
                format!("filename=\"{}\"", original.replace('"', "\\\"")),
                format!("filename=\"=?utf-8?B?{}?=\"", STANDARD.encode(&original)),
                format!("filename=x; filename*=UTF-8''{}", utf8_percent_encode(&original, NON_ALPHANUMERIC)),
            ] {
                prop_assert_eq!(name(parameters), Some(original.clone()));
            }
        }

        #[test]
        fn no_header_gives_a_path_or_a_control_character(
            header in proptest::string::bytes_regex(r#"(filename\*?=|utf-8''|%0A|%2F|[";\\]|(?s-u:.)){0,20}"#).unwrap()
        ) {
            let name = name(header).unwrap_or_default();
            prop_assert!(!name.contains(['/', '\\']) && !name.contains(char::is_control));
        }
    }
}
