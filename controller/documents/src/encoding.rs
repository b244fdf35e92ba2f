//! Decodes the text files that users save, whatever their encoding and line ends.
//!
//! The encoding is guessed as browsers guess it (chardetng), with three corrections. Browsers never
//! guess UTF-16. They rule out an encoding at its first broken character, although database exports
//! often cut a field in the middle of one. And they need more text than a short list has.

use std::borrow::Cow;
use std::collections::BTreeSet;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{
    BIG5, DecoderResult, EUC_JP, EUC_KR, Encoding, GB18030, GBK, SHIFT_JIS, UTF_8, UTF_16BE,
    UTF_16LE, WINDOWS_1252,
};

/// How many bytes the guess looks at. Lines of pure ASCII do not count.
const ENCODING_SAMPLE_BYTES: usize = 64 << 10;

/// Up to this many characters beyond ASCII, Chinese cannot be told from Korean or Japanese, and wins.
const MAX_CHARS_ASSUMED_CHINESE: usize = 12;

/// `€ … ‘ ’ “ ” – —`, the no-break space and `£ ° ± ² ³ µ ½ ×` in Windows-1252. With the next letter,
/// as in `µg`, each is also a Chinese character.
const WINDOWS_1252_SYMBOL_BYTES: &[u8] =
    b"\x80\x85\x91\x92\x93\x94\x96\x97\xa0\xa3\xb0\xb1\xb2\xb3\xb5\xbd\xd7";

/// The content of a text file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedText {
    /// Its lines end with `\n`, and it has no byte order mark at the start of any.
    pub text: String,
    /// Such as `UTF-8` or `GBK`.
    pub encoding: &'static str,
    /// How many bytes are not valid in that encoding. The text has U+FFFD in their place.
    pub undecodable_bytes: usize,
}

/// Why a file gives no text, or not all of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it has binary content, or an unknown encoding; save it as text in UTF-8")]
    Binary,
    #[error("line {line} has bytes that are not valid in the file's encoding, {encoding}")]
    Undecodable { line: usize, encoding: &'static str },
}

impl DecodedText {
    /// Returns the text, unless a part of it was lost.
    pub fn into_lossless_text(self) -> Result<String, Error> {
        if self.undecodable_bytes == 0 {
            return Ok(self.text);
        }
        let intact = |line: &&str| !line.contains(char::REPLACEMENT_CHARACTER);
        Err(Error::Undecodable {
            line: self.text.lines().take_while(intact).count() + 1,
            encoding: self.encoding,
        })
    }

    fn new(encoding: &'static Encoding) -> Self {
        Self {
            text: String::new(),
            encoding: encoding.name(),
            undecodable_bytes: 0,
        }
    }

    fn from_bytes(encoding: &'static Encoding, bytes: &[u8]) -> Self {
        let mut decoded = Self::new(encoding);
        decoded.append(encoding, bytes);
        decoded
    }

    fn append(&mut self, encoding: &'static Encoding, mut bytes: &[u8]) {
        let mut decoder = encoding.new_decoder_without_bom_handling();
        let mut buffer = "\0".repeat(1024);
        loop {
            let (result, read, written) =
                decoder.decode_to_str_without_replacement(bytes, &mut buffer, true);
            self.text.push_str(&buffer[..written]);
            bytes = &bytes[read..];
            match result {
                DecoderResult::InputEmpty => return,
                DecoderResult::OutputFull => {}
                DecoderResult::Malformed(length, _) => {
                    self.undecodable_bytes += usize::from(length);
                    self.text.push(char::REPLACEMENT_CHARACTER);
                }
            }
        }
    }
}

/// Decodes a file. The only error is [`Error::Binary`].
pub fn decode(file: &[u8]) -> Result<DecodedText, Error> {
    decode_declared(file, None)
}

/// Decodes a file that may name its encoding, as `<meta charset>` does. The label counts unless the
/// bytes contradict it: editors convert a file without changing its label.
pub fn decode_declared(file: &[u8], label: Option<&str>) -> Result<DecodedText, Error> {
    let declared = label.and_then(|label| Encoding::for_label_no_replacement(label.as_bytes()));
    let mut decoded = match Encoding::for_bom(file) {
        Some((encoding, length)) => DecodedText::from_bytes(encoding, &file[length..]),
        None => match detect_utf16(file) {
            Some(encoding) => DecodedText::from_bytes(encoding, file),
            None if is_mostly_utf8(file) && !is_gbk_by_chance(file) => {
                DecodedText::from_bytes(UTF_8, file)
            }
            None if looks_like_binary(file) => return Err(Error::Binary),
            None => decode_legacy(file, declared),
        },
    };

    // Some exports are padded, and `copy` on Windows ends joined files with Ctrl-Z.
    let text = &mut decoded.text;
    text.truncate(text.trim_end_matches(['\0', '\x1a']).len());
    if text.contains('\0') {
        return Err(Error::Binary);
    }
    for line_end in ["\r\r\n", "\r\n", "\r", "\n\u{feff}"] {
        if text.contains(line_end) {
            *text = text.replace(line_end, "\n");
        }
    }
    text.drain(..text.len() - text.trim_start_matches('\u{feff}').len());
    Ok(decoded)
}

/// Decodes a file's name. It is so short that it fits many encodings; in doubt, it is Chinese.
pub fn decode_file_name(name: &[u8]) -> Cow<'_, str> {
    str::from_utf8(name).map_or_else(
        |_| guess_encoding(name, Some(b"cn")).decode(name).0,
        Cow::from,
    )
}

/// Recognizes UTF-16 without a byte order mark.
fn detect_utf16(file: &[u8]) -> Option<&'static Encoding> {
    let sample = &file[..file.len().min(ENCODING_SAMPLE_BYTES / 16)];
    let unpadded = &sample[..=sample.iter().rposition(|byte| *byte != 0)?];
    // Only a single line of Chinese has no zero byte.
    let has_zero = unpadded.contains(&0);
    if !has_zero && (sample.len() < 8 || is_mostly_utf8(sample)) {
        return None;
    }
    let min_share = if has_zero { 0.5 } else { 0.9 };
    let plausible = |encoding| {
        let text = DecodedText::from_bytes(encoding, sample).text;
        let is_usual = |c: char| match c {
            // Latin to Arabic, and Japanese kana.
            '\t' | '\n' | '\r' | ' '..='\u{6ff}' | '\u{3040}'..='\u{30ff}' => true,
            _ => is_common_chinese(c),
        };
        (matching_share(text.chars(), is_usual), encoding)
    };
    let both = [UTF_16BE, UTF_16LE].map(plausible).into_iter();
    let (usual_share, encoding) = both.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (usual_share > min_share).then_some(encoding)
}

/// In other encodings, broken sequences far outnumber those that happen to be valid UTF-8.
fn is_mostly_utf8(bytes: &[u8]) -> bool {
    let mut valid = 0;
    let mut broken = 0;
    for chunk in bytes.utf8_chunks() {
        valid += chunk.valid().bytes().filter(|byte| *byte >= 0x80).count();
        broken += usize::from(!chunk.invalid().is_empty());
    }
    valid >= 6 * broken
}

/// A few words in GBK can be valid UTF-8: `夜莺` is then `ҹݺ`. Such letters are rare in real text.
fn is_gbk_by_chance(file: &[u8]) -> bool {
    let non_ascii = file.iter().copied().filter(|byte| !byte.is_ascii());
    let non_ascii: Vec<u8> = non_ascii.take(2 * MAX_CHARS_ASSUMED_CHINESE + 1).collect();
    let as_utf8 = String::from_utf8_lossy(&non_ascii);
    let is_rare = |c| matches!(u32::from(c), 0x220..=0x2af | 0x340..=0x385 | 0x3d0..=0x3ff | 0x460..=0x52f | 0x590..=0x5cf | 0x6d6..=0x7ff);
    (4..=2 * MAX_CHARS_ASSUMED_CHINESE).contains(&non_ascii.len())
        && matching_share(as_utf8.chars(), is_rare) >= 0.5
        && DecodedText::from_bytes(GBK, file).undecodable_bytes == 0
}

/// Short encrypted or compressed data may have no zero byte, but a tenth of it are control characters of
/// all kinds. Exports use only a few kinds, as separators.
fn looks_like_binary(file: &[u8]) -> bool {
    let sample = &file[..file.len().min(ENCODING_SAMPLE_BYTES)];
    let is_control = |byte: &&u8| matches!(byte, 0x01..=0x08 | 0x0e..=0x1f);
    let controls = || sample.iter().filter(is_control);
    controls().count() > sample.len() / 25 && controls().collect::<BTreeSet<_>>().len() > 8
}

/// Decodes a file in a code page. It may have been joined with one in UTF-8.
fn decode_legacy(file: &[u8], declared: Option<&'static Encoding>) -> DecodedText {
    let lines = || file.split_inclusive(|byte| matches!(byte, b'\n' | b'\r'));
    let is_utf8 = |line: &[u8]| {
        let is_chinese = |text: &str| text.chars().filter(|c| c.len_utf8() > 2).count() > 1;
        line.is_ascii() || str::from_utf8(line).is_ok_and(is_chinese)
    };
    let mut sample = Vec::new();
    for line in lines().filter(|line| !is_utf8(line)) {
        // The ASCII at the start of a very long line must not fill the sample.
        let start = Encoding::ascii_valid_up_to(line).saturating_sub(64);
        sample.extend(line[start..].iter().take(ENCODING_SAMPLE_BYTES));
        if sample.len() >= ENCODING_SAMPLE_BYTES {
            break;
        }
    }

    let guessed = guess_encoding(&sample, None);
    let fits = |declared: &&'static Encoding| {
        // Every byte is valid in ISO-8859-1, which templates declare for Chinese pages too.
        let is_too_small = declared.is_single_byte() && !guessed.is_single_byte();
        declared.is_ascii_compatible()
            && !is_too_small
            && DecodedText::from_bytes(declared, &sample).undecodable_bytes == 0
    };
    let encoding = declared.filter(fits).unwrap_or(guessed);
    let mut decoded = DecodedText::new(encoding);
    for line in lines() {
        decoded.append(if is_utf8(line) { UTF_8 } else { encoding }, line);
    }
    decoded
}

/// `tld` is the top-level domain of the country whose encodings win in doubt.
fn guess_encoding(sample: &[u8], tld: Option<&[u8]>) -> &'static Encoding {
    let is_sign =
        |run: &[u8]| run.len() < 2 && run.iter().all(|x| WINDOWS_1252_SYMBOL_BYTES.contains(x));
    if sample.split(u8::is_ascii).all(is_sign) {
        return WINDOWS_1252;
    }
    if is_plain_big5(sample) {
        return BIG5;
    }
    for encoding in [GBK, BIG5, SHIFT_JIS, EUC_KR, EUC_JP] {
        let decoded = DecodedText::from_bytes(encoding, sample);
        let intact = decoded.text.replace(char::REPLACEMENT_CHARACTER, "");
        let non_ascii = || intact.chars().filter(|c| !c.is_ascii());
        if non_ascii().count() < 3 * decoded.undecodable_bytes {
            continue;
        }
        let is_short_chinese = encoding == GBK
            && non_ascii().count() <= MAX_CHARS_ASSUMED_CHINESE
            && matching_share(non_ascii(), is_common_chinese) >= 0.5;
        let repaired = match decoded.undecodable_bytes {
            0 => Cow::Borrowed(sample),
            _ => encoding.encode(&intact).0,
        };
        if is_short_chinese || run_detector(&repaired, tld) == encoding {
            return encoding;
        }
    }
    run_detector(sample, tld)
}

/// Whether a text has only Big5's frequent characters, and would have several rare ones in GBK.
fn is_plain_big5(sample: &[u8]) -> bool {
    let mut rare = 0;
    let mut bytes = sample.iter();
    while let Some(lead) = bytes.find(|byte| !byte.is_ascii()) {
        match (lead, bytes.next()) {
            (0xa1..=0xc6, Some(0x40..=0x7e)) => rare += 1,
            (0xa1..=0xc6, Some(0xa1..=0xfe)) => {}
            _ => return false,
        }
    }
    // In Windows-1252, most of these bytes are signs, and stand alone.
    rare >= 3 && sample.split(u8::is_ascii).any(|run| run.len() > 2)
}

fn run_detector(sample: &[u8], tld: Option<&[u8]>) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(sample, true);
    detector.guess(tld, Utf8Detection::Deny)
}

/// Whether it is Chinese punctuation, or one of the 3,755 characters of GB 2312's first level, which
/// make up 99 % of ordinary text.
fn is_common_chinese(c: char) -> bool {
    let mut utf8 = [0; 4];
    let (bytes, ..) = GB18030.encode(c.encode_utf8(&mut utf8));
    matches!(*bytes, [0xa1 | 0xa3 | 0xb0..=0xd7, 0xa1..=0xfe])
}

fn matching_share(chars: impl Iterator<Item = char> + Clone, test: impl Fn(char) -> bool) -> f32 {
    chars.clone().filter(|c| test(*c)).count() as f32 / chars.count().max(1) as f32
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const NOTICE: &str = "门诊须知\n患者对青霉素过敏，请改用其他抗生素。\n每日 2 次，饭后服用。\n";

    fn text(file: &[u8]) -> String {
        decode(file).unwrap().into_lossless_text().unwrap()
    }

    #[test]
    fn code_pages_are_recognized() {
        for (encoding, original) in [
            (GBK, NOTICE),
            (GBK, "[a] block\n夜莺\n"),
            (UTF_8, "é, 50 µg, α, да"),
            (GBK, "HIV 阴性"),
            (GB18030, "值班护士的姓名是𠮷䶮。"),
            (BIG5, "患者對青黴素過敏，請改用其他抗生素。"),
            (BIG5, "[a] block\n內線交易\n機密文件\n"),
            (BIG5, "藥品,劑量\n嗎啡,5毫克\n"),
            (GBK, "藥品,劑量\n嗎啡,5毫克\n"),
            (SHIFT_JIS, "この薬は食後に飲んでください。"),
            (EUC_KR, "이 약은 식사 후에 하루 두 번 복용하십시오."),
            (GBK, "药品\x01剂量\x02用法\x03备注\x1e"),
            (WINDOWS_1252, "50 µg at 37 °C"),
            (WINDOWS_1252, "Die Größe der Tablette ändert sich."),
            (encoding_rs::WINDOWS_1251, "Принимать после еды два раза."),
        ] {
            assert_eq!(text(&encoding.encode(original).0), original);
        }
    }

    #[test]
    fn utf16_is_read_with_and_without_its_mark() {
        for original in [NOTICE, "plain\n", "患者对青霉素过敏", "一二三\n一月\n"] {
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let marked = format!("\u{feff}{original}");
                let file: Vec<u8> = marked.encode_utf16().flat_map(order).collect();
                assert_eq!([text(&file), text(&file[2..])], [original; 2]);
            }
        }
    }

    #[test]
    fn line_ends_and_the_seams_of_joined_files_are_made_plain() {
        let file = "\u{feff}a\r\n\u{feff}b\rc\r\r\nd\x1a";
        assert_eq!(text(file.as_bytes()), "a\nb\nc\nd");
        let joined = [&*GBK.encode(NOTICE).0, "饭后服用\n".as_bytes()].concat();
        assert_eq!(text(&joined), format!("{NOTICE}饭后服用\n"));
    }

    #[test]
    fn a_cut_character_is_counted_and_spoils_nothing_else() {
        for encoding in [UTF_8, GBK] {
            let whole = encoding.encode(NOTICE).0;
            let decoded = decode(&[&whole, &whole[..1], b"\n", &whole].concat()).unwrap();
            assert_eq!(decoded.text, format!("{NOTICE}\u{fffd}\n{NOTICE}"));
            assert_eq!(decoded.undecodable_bytes, 1);
            let encoding = encoding.name();
            assert_eq!(
                decoded.into_lossless_text(),
                Err(Error::Undecodable { line: 4, encoding })
            );
        }
    }

    #[test]
    fn a_label_counts_unless_the_bytes_contradict_it() {
        for (encoding, label, original) in [
            (BIG5, "big5", "陰"),
            (UTF_8, "gb2312", NOTICE),
            (GBK, "utf-8", NOTICE),
            (GBK, "iso-8859-1", NOTICE),
        ] {
            let decoded = decode_declared(&encoding.encode(original).0, Some(label));
            assert_eq!(decoded.unwrap().text, original);
        }
    }

    #[test]
    fn random_bytes_are_refused_and_random_excerpts_are_read() {
        let chars: Vec<char> = NOTICE.repeat(3).chars().collect();
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let noise: Vec<u8> = (0..4000).map(|_| random.random()).collect();
            assert_eq!(decode(&noise), Err(Error::Binary), "seed {seed}");
            assert_eq!(decode(&noise[..300]), Err(Error::Binary), "seed {seed}");

            let rest = &chars[random.random_range(0..40)..];
            let excerpt: String = rest[..random.random_range(6..60)].iter().collect();
            for encoding in [UTF_8, GBK] {
                assert_eq!(text(&encoding.encode(&excerpt).0), excerpt, "seed {seed}");
            }
        }
    }
}
