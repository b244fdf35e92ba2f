//! Recovers the HTML of an email that Outlook has wrapped in RTF and compressed, as it does with most.
//!
//! Only the HTML has tables and struck-out text. Sources: Microsoft's [MS-OXRTFCP] and [MS-OXRTFEX].

use std::collections::HashMap;

use encoding_rs::{BIG5, EUC_KR, Encoding, GBK, SHIFT_JIS, WINDOWS_1252};

use super::code_pages::code_page;

/// Compressed data may refer to this text as if it came before it.
const PRELUDE: &[u8] = b"{\\rtf1\\ansi\\mac\\deff0\\deftab720{\\fonttbl;}{\\f0\\fnil \\froman \\fswiss \
    \\fmodern \\fscript \\fdecor MS Sans SerifSymbolArialTimes New RomanCourier{\\colortbl\\red0\\green0\
    \\blue0\r\n\\par \\pard\\plain\\f0\\fs20\\b\\i\\u\\tab\\tx";

/// References count within a ring of this size.
const WINDOW: usize = 4096;

/// What holds within a pair of braces.
#[derive(Clone, Copy, Default)]
struct Group {
    /// It is a table of fonts or colours, or something else that is no text.
    is_skipped: bool,
    /// It is only for readers of RTF.
    is_rtf: bool,
    is_tag: bool,
    font: i32,
    /// How many characters follow one in Unicode, for readers that do not know it.
    fallback: usize,
}

#[derive(Default)]
struct Reader {
    group: Group,
    outer: Vec<Group>,
    code_page: Option<&'static Encoding>,
    fonts: HashMap<i32, &'static Encoding>,
    /// The characters that are still to be ignored after one in Unicode.
    ignored: usize,
    /// Text that has yet to be decoded, and its encoding.
    bytes: Vec<u8>,
    encoding: Option<&'static Encoding>,
    html: Vec<u16>,
}

/// Returns `None` if the stream is damaged, or was not made from HTML.
pub(super) fn html(stream: &[u8]) -> Option<String> {
    let rtf = decompress(stream)?;
    rtf.windows(10)
        .take(200)
        .find(|word| word == b"\\fromhtml1")?;

    let mut reader = Reader::default();
    reader.group.fallback = 1;
    let mut rest = &rtf[..];
    while let Some(byte) = rest.split_off_first() {
        match byte {
            b'{' => reader.outer.push(reader.group),
            b'}' => reader.group = reader.outer.pop()?,
            b'\\' => reader.control(&mut rest)?,
            b'\r' | b'\n' | 0 => {}
            byte => reader.byte(*byte),
        }
    }
    reader.flush();
    reader
        .outer
        .is_empty()
        .then(|| String::from_utf16_lossy(&reader.html))
}

/// After a header, each bit of a byte says whether a byte or a reference to earlier ones follows.
fn decompress(stream: &[u8]) -> Option<Vec<u8>> {
    let (header, mut rest) = stream.split_at_checked(16)?;
    if &header[8..12] == b"MELA" {
        return Some(rest.to_vec());
    }
    let mut text = PRELUDE.to_vec();
    loop {
        let flags = *rest.split_off_first()?;
        for bit in 0..8 {
            let first = *rest.split_off_first()?;
            if flags >> bit & 1 == 0 {
                text.push(first);
                continue;
            }
            let reference = usize::from(u16::from_be_bytes([first, *rest.split_off_first()?]));
            let distance = (text.len() + WINDOW - (reference >> 4)) % WINDOW;
            if distance == 0 {
                return Some(text.split_off(PRELUDE.len()));
            }
            for _ in 0..(reference & 0xf) + 2 {
                text.push(text[text.len().checked_sub(distance)?]);
            }
        }
    }
}

impl Reader {
    /// Reads what follows a backslash: a sign, or a word that may have a number.
    fn control(&mut self, rest: &mut &[u8]) -> Option<()> {
        let word = take(rest, u8::is_ascii_alphabetic);
        if word.is_empty() {
            match *rest.split_off_first()? {
                b'\'' => {
                    let digits = str::from_utf8(rest.split_off(..2)?).ok()?;
                    self.byte(u8::from_str_radix(digits, 16).ok()?);
                }
                b'*' => self.group.is_skipped = true,
                b'~' => self.byte(b' '),
                b'_' => self.byte(b'-'),
                sign @ (b'\\' | b'{' | b'}') => self.byte(sign),
                _ => {}
            }
            return Some(());
        }

        let number = take(rest, |byte| byte.is_ascii_digit() || *byte == b'-')
            .parse()
            .ok();
        *rest = rest.strip_prefix(b" ").unwrap_or(rest);
        match (word, number) {
            ("fonttbl" | "colortbl" | "stylesheet" | "pntext", _) => self.group.is_skipped = true,
            ("htmltag", _) => (self.group.is_skipped, self.group.is_tag) = (false, true),
            ("htmlrtf", _) => self.group.is_rtf = number != Some(0),
            ("ansicpg", Some(page)) => self.code_page = code_page(page),
            ("f", Some(font)) => self.group.font = font,
            ("fcharset", Some(set)) => self
                .fonts
                .extend(character_set(set).map(|set| (self.group.font, set))),
            ("uc", Some(count @ 0..)) => self.group.fallback = count as usize,
            ("u", Some(unit)) => {
                self.unit(unit as u16);
                self.ignored = self.group.fallback;
            }
            ("par" | "line", _) => self.byte(b'\n'),
            ("tab", _) => self.byte(b'\t'),
            ("lquote" | "rquote", _) => self.byte(b'\''),
            ("ldblquote" | "rdblquote", _) => self.byte(b'"'),
            ("endash" | "emdash", _) => self.unit('–' as u16),
            _ => {}
        }
        Some(())
    }

    fn byte(&mut self, byte: u8) {
        if self.ignored > 0 {
            self.ignored -= 1;
        } else if self.is_html() {
            let of_font = self
                .fonts
                .get(&self.group.font)
                .filter(|_| !self.group.is_tag);
            let encoding = of_font.copied().or(self.code_page);
            if encoding != self.encoding {
                self.flush();
                self.encoding = encoding;
            }
            self.bytes.push(byte);
        }
    }

    /// Adds a unit of UTF-16.
    fn unit(&mut self, unit: u16) {
        if self.is_html() {
            self.flush();
            self.html.push(unit);
        }
    }

    fn is_html(&self) -> bool {
        !self.group.is_skipped && (self.group.is_tag || !self.group.is_rtf)
    }

    fn flush(&mut self) {
        let encoding = self.encoding.unwrap_or(WINDOWS_1252);
        self.html.extend(
            encoding
                .decode_without_bom_handling(&self.bytes)
                .0
                .encode_utf16(),
        );
        self.bytes.clear();
    }
}

/// Takes the ASCII characters at the start that pass a test.
fn take<'a>(rest: &mut &'a [u8], is_taken: impl Fn(&u8) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.iter().take_while(|byte| is_taken(byte)).count());
    *rest = after;
    str::from_utf8(taken).unwrap_or("")
}

fn character_set(number: i32) -> Option<&'static Encoding> {
    match number {
        128 => Some(SHIFT_JIS),
        129 => Some(EUC_KR),
        134 => Some(GBK),
        136 => Some(BIG5),
        _ => None,
    }
}
