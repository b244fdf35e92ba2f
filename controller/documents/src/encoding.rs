//! Decodes the text files that users save, and makes their line ends plain.
//!
//! A file is in the encoding that its byte order mark names, or else in the one that chardetng finds, as in a browser.
//! Nothing here corrects that guess or repairs a file: what does not decode is refused.

use std::borrow::Cow;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
pub use encoding_rs::Encoding;
use encoding_rs::UTF_8;

/// How many bytes the guess looks at, from the first one beyond ASCII. The detector is slow, and more would not help.
const ENCODING_SAMPLE_BYTES: usize = 256 << 10;

/// Why a file gives no text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it has binary content, or an unknown encoding; save it as text in UTF-8")]
    Binary,
    #[error("line {line} has bytes that are not valid in {encoding}; save it as UTF-8")]
    Undecodable { line: usize, encoding: &'static str },
    #[error("it has broken characters, or mixes encodings; save it as UTF-8")]
    NoEncodingFits,
}

/// Decodes a file. Its lines then end with `\n`, and none begins with a byte order mark.
pub fn decode(file: &[u8]) -> Result<String, Error> {
    if let Some(encoding) = unicode_encoding(file) {
        return decode_as(file, encoding);
    }
    let text = decode_as(file, guess(file))?;
    // If no encoding fits, chardetng answers windows-1252, whose undefined bytes decode to these controls.
    if text.contains(|c| matches!(c, '\u{80}'..='\u{9f}')) {
        return Err(Error::NoEncodingFits);
    }
    Ok(text)
}

/// Decodes a file whose format may name its encoding, as `<meta charset>` does. Unicode overrides the label, because
/// editors convert a file without changing its label.
pub fn decode_declared(file: &[u8], label: Option<&str>) -> Result<String, Error> {
    // A label that can be read as ASCII is wrong if it says UTF-16.
    let declared = label
        .and_then(|label| Encoding::for_label(label.as_bytes()))
        .filter(|declared| declared.is_ascii_compatible());
    match declared {
        Some(declared) => decode_as(file, unicode_encoding(file).unwrap_or(declared)),
        None => decode(file),
    }
}

/// Decodes a file in this encoding, unless a byte order mark names another.
pub fn decode_as(file: &[u8], encoding: &'static Encoding) -> Result<String, Error> {
    let (text, encoding, has_errors) = encoding.decode(file);
    if text.contains('\0') {
        return Err(Error::Binary);
    }
    let text = with_plain_line_ends(&text);
    if has_errors {
        let is_intact = |line: &&str| !line.contains(char::REPLACEMENT_CHARACTER);
        return Err(Error::Undecodable {
            line: text.lines().take_while(is_intact).count() + 1,
            encoding: encoding.name(),
        });
    }
    Ok(text)
}

/// Decodes a file's name. It is so short that it fits many encodings, so the detector is told to expect Chinese.
pub fn decode_file_name(name: &[u8]) -> Cow<'_, str> {
    str::from_utf8(name).map_or_else(
        |_| run_detector(name, Some(b"cn")).decode(name).0,
        Cow::from,
    )
}

/// The encoding of a file that needs no guess, because it has a byte order mark or is valid UTF-8.
pub fn unicode_encoding(file: &[u8]) -> Option<&'static Encoding> {
    match Encoding::for_bom(file) {
        Some((encoding, _)) => Some(encoding),
        None => str::from_utf8(file).is_ok().then_some(UTF_8),
    }
}

/// The detector's answer for a file, or for its start.
pub fn guess(file: &[u8]) -> &'static Encoding {
    let sample_end = Encoding::ascii_valid_up_to(file) + ENCODING_SAMPLE_BYTES;
    run_detector(&file[..file.len().min(sample_end)], None)
}

/// `tld` is the top-level domain of the country whose encodings win in doubt.
fn run_detector(sample: &[u8], tld: Option<&[u8]>) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    // The sample may end within a character, which must not rule out its encoding.
    detector.feed(sample, false);
    detector.guess(tld, Utf8Detection::Allow)
}

/// Files that were joined on Windows have byte order marks at their seams, and Ctrl-Z at the end.
fn with_plain_line_ends(text: &str) -> String {
    let trimmed = text.trim_start_matches('\u{feff}').trim_end_matches('\x1a');
    let mut text = trimmed.to_owned();
    for line_end in ["\r\r\n", "\r\n", "\r", "\n\u{feff}"] {
        if text.contains(line_end) {
            text = text.replace(line_end, "\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use encoding_rs::{BIG5, EUC_KR, GB18030, GBK, SHIFT_JIS, WINDOWS_1251, WINDOWS_1252};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const NOTICE: &str = "门诊须知\n患者对青霉素过敏，请改用其他抗生素。\n每日 2 次，饭后服用。\n";

    #[test]
    fn code_pages_are_recognized() {
        for (encoding, original) in [
            (GBK, NOTICE),
            (UTF_8, "é, 50 µg, α, да"),
            (GB18030, &format!("{NOTICE}值班护士的姓名是𠮷䶮。")),
            (BIG5, "患者對青黴素過敏，請改用其他抗生素。"),
            (SHIFT_JIS, "この薬は食後に飲んでください。"),
            (EUC_KR, "이 약은 식사 후에 하루 두 번 복용하십시오."),
            (WINDOWS_1252, "Die Größe der Tablette ändert sich."),
            (WINDOWS_1251, "Принимать после еды два раза."),
        ] {
            assert_eq!(decode(&encoding.encode(original).0).unwrap(), original);
        }
    }

    #[test]
    fn utf16_needs_its_mark() {
        for original in [NOTICE, "plain\n"] {
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let marked = format!("\u{feff}{original}");
                let file: Vec<u8> = marked.encode_utf16().flat_map(order).collect();
                assert_eq!(decode(&file).unwrap(), original);
                assert_eq!(decode(&file[2..]), Err(Error::Binary));
            }
        }
    }

    #[test]
    fn line_ends_and_the_seams_of_joined_files_are_made_plain() {
        let file = "\u{feff}a\r\n\u{feff}b\rc\r\r\nd\x1a";
        assert_eq!(decode(file.as_bytes()).unwrap(), "a\nb\nc\nd");
    }

    #[test]
    fn a_file_that_ends_within_a_character_is_refused_with_the_line() {
        for encoding in [UTF_8, GBK] {
            let whole = encoding.encode(NOTICE).0;
            let error = decode(&[&whole, &whole[..1]].concat()).unwrap_err();
            let encoding = encoding.name();
            assert_eq!(error, Error::Undecodable { line: 4, encoding });
        }
    }

    #[test]
    fn broken_utf8_is_not_taken_for_a_code_page() {
        let whole = NOTICE.as_bytes();
        let file = [whole, &whole[..1], b"\n", whole].concat();
        assert_eq!(decode(&file), Err(Error::NoEncodingFits));
    }

    #[test]
    fn a_label_counts_unless_the_file_is_unicode() {
        for (encoding, label, original) in [
            (BIG5, "big5", "陰"),
            (UTF_8, "gb2312", NOTICE),
            (GBK, "utf-16", NOTICE),
        ] {
            let decoded = decode_declared(&encoding.encode(original).0, Some(label));
            assert_eq!(decoded.unwrap(), original);
        }
        assert!(decode_declared(&GBK.encode(NOTICE).0, Some("utf-8")).is_err());
    }

    #[test]
    fn random_bytes_are_refused_and_random_excerpts_are_read() {
        let chars: Vec<char> = NOTICE.repeat(3).chars().collect();
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let noise: Vec<u8> = (0..4000).map(|_| random.random()).collect();
            assert!(decode(&noise).is_err(), "seed {seed}");

            let rest = &chars[random.random_range(0..40)..];
            let excerpt: String = rest[..random.random_range(30..60)].iter().collect();
            for encoding in [UTF_8, GBK] {
                let decoded = decode(&encoding.encode(&excerpt).0);
                assert_eq!(decoded.unwrap(), excerpt, "seed {seed}");
            }
        }
    }
}
