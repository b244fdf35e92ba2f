//! Recovers the HTML of an email that Outlook has wrapped in RTF and compressed, as it does with most.
//!
//! Only the HTML has tables and struck-out text. Sources: Microsoft's [MS-OXRTFCP] and [MS-OXRTFEX].

use std::collections::HashMap;

use encoding_rs::{BIG5, EUC_KR, Encoding, GBK, SHIFT_JIS, WINDOWS_1252};

use super::code_pages::encoding_of;

/// The initial dictionary. Compressed data may refer to this text as if it came before the data.
const COMPRESSED_RTF_INITIAL_DICTIONARY: &[u8] = b"{\\rtf1\\ansi\\mac\\deff0\\deftab720{\\fonttbl;}{\\f0\\fnil \\froman \\fswiss \
    \\fmodern \\fscript \\fdecor MS Sans SerifSymbolArialTimes New RomanCourier{\\colortbl\\red0\\green0\
    \\blue0\r\n\\par \\pard\\plain\\f0\\fs20\\b\\i\\u\\tab\\tx";

/// Back-references are offsets into a ring buffer of this size.
const COMPRESSED_RTF_DICTIONARY_BYTES: usize = 4096;

/// The state that applies within a pair of braces.
#[derive(Clone, Copy, Default)]
struct RtfGroupState {
    /// The group is a table of fonts or colours, or something else that is not text.
    is_skipped: bool,
    /// The text is only for readers of RTF (`\htmlrtf`).
    is_rtf_only: bool,
    is_html_tag: bool,
    font: i32,
    /// How many fallback characters follow a Unicode character, for readers that do not know Unicode (`\uc`).
    fallback_chars: usize,
}

#[derive(Default)]
struct RtfHtmlExtractor {
    group: RtfGroupState,
    outer_groups: Vec<RtfGroupState>,
    code_page: Option<&'static Encoding>,
    fonts: HashMap<i32, &'static Encoding>,
    /// The fallback characters that are still to be skipped after a Unicode character.
    chars_to_skip: usize,
    /// Text that has yet to be decoded, and its encoding.
    pending_bytes: Vec<u8>,
    encoding: Option<&'static Encoding>,
    html: Vec<u16>,
}

/// Returns `None` if the stream is damaged, or was not made from HTML.
pub(super) fn extract_html(stream: &[u8]) -> Option<String> {
    let rtf = decompress(stream)?;
    rtf.windows(10)
        .take(200)
        .find(|word| word == b"\\fromhtml1")?;

    let mut extractor = RtfHtmlExtractor::default();
    extractor.group.fallback_chars = 1;
    let mut rest = &rtf[..];
    while let Some(byte) = rest.split_off_first() {
        match byte {
            b'{' => extractor.outer_groups.push(extractor.group),
            b'}' => extractor.group = extractor.outer_groups.pop()?,
            b'\\' => extractor.read_control(&mut rest)?,
            b'\r' | b'\n' | 0 => {}
            byte => extractor.push_byte(*byte),
        }
    }
    extractor.flush();
    extractor
        .outer_groups
        .is_empty()
        .then(|| String::from_utf16_lossy(&extractor.html))
}

/// After a header, each bit of a control byte says whether a literal byte or a back-reference follows.
fn decompress(stream: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = stream.split_at_checked(16)?;
    if &header[8..12] == b"MELA" {
        return Some(rest.to_vec());
    }
    let mut text = COMPRESSED_RTF_INITIAL_DICTIONARY.to_vec();
    loop {
        let flags = *rest.split_off_first()?;
        for bit in 0..8 {
            let first = *rest.split_off_first()?;
            if flags >> bit & 1 == 0 {
                text.push(first);
                continue;
            }
            let reference = usize::from(u16::from_be_bytes([first, *rest.split_off_first()?]));
            let distance = (text.len() + COMPRESSED_RTF_DICTIONARY_BYTES - (reference >> 4))
                % COMPRESSED_RTF_DICTIONARY_BYTES;
            if distance == 0 {
                return Some(text.split_off(COMPRESSED_RTF_INITIAL_DICTIONARY.len()));
            }
            for _ in 0..(reference & 0xf) + 2 {
                text.push(text[text.len().checked_sub(distance)?]);
            }
        }
    }
}

impl RtfHtmlExtractor {
    /// Reads what follows a backslash: a control symbol, or a control word that may have a number.
    fn read_control(&mut self, rest: &mut &[u8]) -> Option<()> {
        let word = take_ascii_while(rest, u8::is_ascii_alphabetic);
        if word.is_empty() {
            match *rest.split_off_first()? {
                b'\'' => {
                    let digits = str::from_utf8(rest.split_off(..2)?).ok()?;
                    self.push_byte(u8::from_str_radix(digits, 16).ok()?);
                }
                b'*' => self.group.is_skipped = true,
                b'~' => self.push_byte(b' '),
                b'_' => self.push_byte(b'-'),
                symbol @ (b'\\' | b'{' | b'}') => self.push_byte(symbol),
                _ => {}
            }
            return Some(());
        }

        let number = take_ascii_while(rest, |byte| byte.is_ascii_digit() || *byte == b'-')
            .parse()
            .ok();
        *rest = rest.strip_prefix(b" ").unwrap_or(rest);
        match (word, number) {
            ("fonttbl" | "colortbl" | "stylesheet" | "pntext", _) => self.group.is_skipped = true,
            ("htmltag", _) => {
                self.group.is_skipped = false;
                self.group.is_html_tag = true;
            }
            ("htmlrtf", _) => self.group.is_rtf_only = number != Some(0),
            ("ansicpg", Some(page)) => self.code_page = encoding_of(page),
            ("f", Some(font)) => self.group.font = font,
            ("fcharset", Some(set)) => self
                .fonts
                .extend(charset_encoding(set).map(|set| (self.group.font, set))),
            ("uc", Some(count @ 0..)) => self.group.fallback_chars = count as usize,
            ("u", Some(unit)) => {
                self.push_utf16(unit as u16);
                self.chars_to_skip = self.group.fallback_chars;
            }
            ("par" | "line", _) => self.push_byte(b'\n'),
            ("tab", _) => self.push_byte(b'\t'),
            ("lquote" | "rquote", _) => self.push_byte(b'\''),
            ("ldblquote" | "rdblquote", _) => self.push_byte(b'"'),
            ("endash" | "emdash", _) => self.push_utf16('–' as u16),
            _ => {}
        }
        Some(())
    }

    fn push_byte(&mut self, byte: u8) {
        if self.chars_to_skip > 0 {
            self.chars_to_skip -= 1;
        } else if self.is_html() {
            let of_font = self
                .fonts
                .get(&self.group.font)
                .filter(|_| !self.group.is_html_tag);
            let encoding = of_font.copied().or(self.code_page);
            if encoding != self.encoding {
                self.flush();
                self.encoding = encoding;
            }
            self.pending_bytes.push(byte);
        }
    }

    /// Adds a UTF-16 code unit.
    fn push_utf16(&mut self, unit: u16) {
        if self.is_html() {
            self.flush();
            self.html.push(unit);
        }
    }

    fn is_html(&self) -> bool {
        !self.group.is_skipped && (self.group.is_html_tag || !self.group.is_rtf_only)
    }

    fn flush(&mut self) {
        let encoding = self.encoding.unwrap_or(WINDOWS_1252);
        self.html.extend(
            encoding
                .decode_without_bom_handling(&self.pending_bytes)
                .0
                .encode_utf16(),
        );
        self.pending_bytes.clear();
    }
}

/// Takes the ASCII characters at the start that pass a test.
fn take_ascii_while<'a>(rest: &mut &'a [u8], is_taken: impl Fn(&u8) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.iter().take_while(|byte| is_taken(byte)).count());
    *rest = after;
    str::from_utf8(taken).unwrap_or("")
}

fn charset_encoding(number: i32) -> Option<&'static Encoding> {
    match number {
        128 => Some(SHIFT_JIS),
        129 => Some(EUC_KR),
        134 => Some(GBK),
        136 => Some(BIG5),
        _ => None,
    }
}
