//! The one decoder: reads the escapes of JSON, string literals, URLs, HTML, XML and quoted-printable mail, and with
//! `markup` the colour codes of terminals and the notation of regular expressions.
//!
//! Nothing says how a text is encoded, or how often. So an escape that yields a mark (`\`, `%`, `&` or `=`)
//! may begin the next one, and each character of an escape's body may be escaped itself.
//!
//! Cost: only a body that turns out to be no escape is read again, once for each of the at most `MAX_ESCAPE_DEPTH + 1`
//! marks that were waiting for it. So the time is linear in the text.

mod markup;

use std::cell::Cell;
use std::ops::Range;

use web_atoms::NAMED_ENTITIES;

use crate::view::{ZeroPaddedPartialText, find_byte};
pub use markup::{COLOUR_CODE, PATTERN_GAP};

/// The most layers of escapes that one character may have.
pub const MAX_ESCAPE_DEPTH: u32 = 8;
/// The most bytes that one escaped character may take. This also limits what a stream holds back.
const MAX_ESCAPE_BYTES: usize = 4 << 10;
/// Each layer of JSON doubles the backslashes, so this many are too deep.
const MAX_BACKSLASH_RUN: u32 = 2 << MAX_ESCAPE_DEPTH;
/// How quoted-printable mail wraps a line, also within JSON. It may do so between a character's bytes.
const SOFT_LINE_BREAKS: [&str; 4] = ["=\n", "=\r\n", r"=\n", r"=\r\n"];

/// A text cannot be checked, because it cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a text has more than {MAX_ESCAPE_DEPTH} layers of escapes, or a character escaped in more than {MAX_ESCAPE_BYTES} bytes, so it cannot be checked; decode it first"
)]
pub struct EscapesTooDeep;

/// The character that an escape stands for, and the escape's length. A mark that begins no escape stands for itself.
#[derive(Clone, Copy)]
pub struct DecodedEscape {
    pub c: char,
    pub bytes: usize,
    /// If a further layer yields no character, as `%ba` does, the length with that layer.
    pub invalid_bytes: Option<usize>,
    is_too_deep: bool,
}

/// Whether the body after a mark is literal text that only looks like an escape, as in `LIKE '%4111111111111111%'`.
pub type EscapeLookalikePredicate<'a> =
    &'a dyn Fn(&ZeroPaddedPartialText<'_>, u8, Range<usize>) -> bool;

#[derive(Clone, Copy, PartialEq, Eq)]
enum CodeUnit {
    /// A byte, usually of UTF-8.
    Byte(u8),
    /// A character beyond ASCII, or half of a surrogate pair.
    CodePoint(u32),
}

/// A code unit, decoded through all its layers of escapes.
#[derive(Clone, Copy)]
struct DecodedCodeUnit {
    unit: CodeUnit,
    end: usize,
    depth: u32,
    /// The mark of the innermost layer.
    last_mark: u8,
    last_mark_end: usize,
}

/// Decodes one character. Offsets count from its first byte.
struct EscapeDecoder<'a> {
    view: ZeroPaddedPartialText<'a>,
    is_literal: EscapeLookalikePredicate<'a>,
    is_too_deep: Cell<bool>,
}

/// What follows a mark, while it is read.
struct EscapeSequenceReader<'a> {
    decoder: &'a EscapeDecoder<'a>,
    end: usize,
    /// The depth of its most deeply escaped character.
    depth: u32,
    /// How many more bodies may lie one inside another.
    depth_left: u32,
}

/// Refuses a text in which the decoder would leave escapes unread.
pub fn check_escape_depth(text: &str) -> Result<(), EscapesTooDeep> {
    if find_all(text, &never_literal).any(|(_, escape)| escape.is_too_deep) {
        Err(EscapesTooDeep)
    } else {
        Ok(())
    }
}

/// The escapes of a whole text, with their positions.
pub fn find_all<'a>(
    text: &'a str,
    is_literal: EscapeLookalikePredicate<'a>,
) -> impl Iterator<Item = (usize, DecodedEscape)> + 'a {
    let mut next = 0;
    std::iter::from_fn(move || {
        loop {
            let at = next + find_mark(&text[next..])?;
            let escape = decode_at_start(&text[at..], true, is_literal)?;
            next = at + escape.bytes;
            if escape.bytes > 1 || escape.is_too_deep {
                return Some((at, escape));
            }
        }
    })
}

/// Decodes the escape at the mark that begins `text`. Returns `None` if it needs more text.
#[cold]
pub fn decode_at_start(
    text: &str,
    is_end: bool,
    is_literal: EscapeLookalikePredicate<'_>,
) -> Option<DecodedEscape> {
    let mut decoder = EscapeDecoder {
        view: ZeroPaddedPartialText::new(text.as_bytes()),
        is_literal,
        is_too_deep: Cell::new(false),
    };
    let first = decoder.decode_unit(0, MAX_ESCAPE_DEPTH + 1, false);
    decoder.is_literal = &never_literal;
    let character = decoder.decode_character(first.unit, first.end);
    let (c, bytes) = character.unwrap_or((first.last_mark.into(), first.last_mark_end));
    decoder.is_literal = is_literal;
    let (c, bytes) = decoder.decode_markup(c, bytes).unwrap_or((c, bytes));
    (is_end || !decoder.view.has_read_past_end()).then_some(DecodedEscape {
        c,
        bytes,
        invalid_bytes: character.is_none().then_some(first.end),
        is_too_deep: decoder.is_too_deep.get(),
    })
}

pub fn never_literal(_: &ZeroPaddedPartialText<'_>, _: u8, _: Range<usize>) -> bool {
    false
}

pub fn find_mark(text: &str) -> Option<usize> {
    find_byte(text.as_bytes(), may_begin_escape)
}

/// Unlike a mark, the first character of markup begins no further layer.
pub fn may_begin_escape(byte: u8) -> bool {
    is_mark(byte) | (byte == COLOUR_CODE as u8) | (byte == b'[')
}

fn is_mark(byte: u8) -> bool {
    (byte == b'\\') | (byte == b'%') | (byte == b'&') | (byte == b'=')
}

impl EscapeDecoder<'_> {
    /// Completes the character whose first unit ends at `end`.
    fn decode_character(&self, first: CodeUnit, mut end: usize) -> Option<(char, usize)> {
        let mut next = || {
            let line_break = SOFT_LINE_BREAKS
                .into_iter()
                .find(|soft_break| self.view.matches_at(end, soft_break));
            end += line_break.map_or(0, str::len);
            let decoded = is_mark(self.view.at(end))
                .then(|| self.decode_unit(end, MAX_ESCAPE_DEPTH + 1, false))?;
            end = decoded.end;
            Some(decoded.unit)
        };
        let c = match first {
            CodeUnit::Byte(byte @ (..0x80 | 0xa0)) => char::from(byte),
            CodeUnit::Byte(lead) => {
                let mut bytes = [lead; 4];
                let bytes = bytes.get_mut(..lead.leading_ones() as usize)?;
                for slot in &mut bytes[1..] {
                    let CodeUnit::Byte(byte) = next()? else {
                        return None;
                    };
                    *slot = byte;
                }
                str::from_utf8(bytes).ok()?.parse().ok()?
            }
            CodeUnit::CodePoint(high @ 0xd800..0xdc00) => {
                let CodeUnit::CodePoint(low @ 0xdc00..0xe000) = next()? else {
                    return None;
                };
                char::decode_utf16([high as u16, low as u16]).next()?.ok()?
            }
            CodeUnit::CodePoint(code) => char::from_u32(code)?,
        };
        Some((c, end))
    }

    /// Decodes the unit at `start`. In a run of backslashes, a further one begins no escape of its own.
    fn decode_unit(&self, start: usize, depth_left: u32, is_in_run: bool) -> DecodedCodeUnit {
        let raw = self.view.at(start);
        let mut decoded = DecodedCodeUnit {
            unit: CodeUnit::Byte(raw),
            end: start + 1,
            depth: 0,
            last_mark: raw,
            last_mark_end: start + 1,
        };
        // After an odd number of backslashes, the outermost JSON is in the middle of an escape.
        let mut is_mid_escape = raw == b'\\';
        let mut run: u32 = 1;
        while let CodeUnit::Byte(mark) = decoded.unit
            && is_mark(mark)
            && depth_left > 0
            && !(is_in_run && mark == b'\\')
        {
            if !is_mid_escape
                && (decoded.depth > MAX_ESCAPE_DEPTH
                    || run > MAX_BACKSLASH_RUN
                    || decoded.end > MAX_ESCAPE_BYTES)
            {
                self.is_too_deep.set(true);
                break;
            }
            let mut body = EscapeSequenceReader {
                decoder: self,
                end: decoded.end,
                depth: 0,
                // In `a=%32%30`, the `=` comes before a value.
                depth_left: if mark == b'=' { 0 } else { depth_left - 1 },
            };
            // Some encoders escape every character, also the `u` of the layer below.
            let may_run =
                mark == b'\\' && (is_mid_escape || !self.view.matches_at(decoded.end, r"\u0075"));
            let first = body.next_byte(may_run);
            let is_escape = |inner: &CodeUnit, end| {
                self.is_escape(mark, decoded.end..end, *inner, is_mid_escape)
            };
            let inner = body.decode(mark, first);
            let Some(inner) = inner.filter(|inner| is_escape(inner, body.end)) else {
                break;
            };

            is_mid_escape = !is_mid_escape && first == b'\\' && body.depth == 0;
            if first == b'\\' {
                decoded.depth = body.depth;
                run += 1;
            } else {
                decoded.depth = body.depth.max(decoded.depth + run.ilog2()) + 1;
                run = 1;
            }
            decoded.last_mark = mark;
            decoded.last_mark_end = decoded.end;
            decoded.unit = inner;
            decoded.end = body.end;
        }
        if decoded.depth + run.ilog2() > MAX_ESCAPE_DEPTH {
            self.is_too_deep.set(true);
        }
        decoded
    }

    fn is_escape(
        &self,
        mark: u8,
        body: Range<usize>,
        inner: CodeUnit,
        is_mid_escape: bool,
    ) -> bool {
        let is_doubtful = match (mark, inner) {
            _ if self.view.at(body.start) == b'"' => return is_mid_escape,
            (b'&', _) => self.view.before(body.end).is_ascii_digit() && body.len() <= 8,
            // Rare scripts, or the folder `\\u13800138000`.
            (_, CodeUnit::CodePoint(0x1300..0x1a00)) => !is_mid_escape,
            _ => matches!(body.len(), 2 | 3),
        };
        !is_doubtful || !(self.is_literal)(&self.view, mark, body)
    }
}

impl EscapeSequenceReader<'_> {
    /// Decodes the body that follows `mark`. Its `first` character has been taken.
    fn decode(&mut self, mark: u8, first: u8) -> Option<CodeUnit> {
        let digit = char::from(first).to_digit(16);
        let byte = match (mark, first) {
            (b'\\', b'\\' | b'"' | b'/') => first,
            (b'\\', b'n') => b'\n',
            (b'\\', b'r') => b'\r',
            (b'\\', b't' | b'b' | b'f') => b'\t',
            (b'\\', b'x') => match self.next_byte(false) {
                b'{' => return CodeUnit::from_code_point(self.read_braced_digits()?),
                next => self.read_digits(char::from(next).to_digit(16)?, 1, 16)? as u8,
            },
            (b'\\', b'0' | b'2' | b'3') => self.read_digits(digit?, 2, 8)? as u8,
            (b'\\' | b'%', b'u') => {
                return CodeUnit::from_code_point(match self.next_byte(false) {
                    b'{' => self.read_braced_digits()?,
                    next => self.read_digits(char::from(next).to_digit(16)?, 3, 16)?,
                });
            }
            (b'\\', b'U') => return CodeUnit::from_code_point(self.read_digits(0, 8, 16)?),
            (b'&', b'#') => return CodeUnit::from_code_point(self.read_numeric_reference()?),
            (b'&', _) => return CodeUnit::from_code_point(self.read_named_reference(first)?),
            (b'%', _) => match self.read_digits(digit?, 1, 16)? as u8 {
                // Nobody sends these control characters, but mobile numbers begin so.
                0x13..=0x19 => return None,
                byte => byte,
            },
            // Mail encodes only these, in upper case. Any other `=` comes before a value.
            (b'=', b'0'..=b'9' | b'A'..=b'F') => match self.read_digits(digit?, 1, 16)? as u8 {
                byte @ (0x09 | 0x0a | 0x0d | 0x20 | 0x3d | 0x80..) => byte,
                _ => return None,
            },
            _ => return None,
        };
        Some(CodeUnit::Byte(byte))
    }

    /// Appends `count` digits to a value.
    fn read_digits(&mut self, value: u32, count: usize, radix: u32) -> Option<u32> {
        (0..count).try_fold(value, |sum, _| {
            Some(sum * radix + char::from(self.next_byte(false)).to_digit(radix)?)
        })
    }

    /// The rest of `\x{591c}` or `\u{591c}`, as in Perl, JavaScript and Rust. A code point has at most six digits.
    fn read_braced_digits(&mut self) -> Option<u32> {
        let mut value = self.read_digits(0, 1, 16)?;
        for _ in 0..6 {
            match self.next_byte(false) {
                b'}' => return Some(value),
                next => value = value * 16 + char::from(next).to_digit(16)?,
            }
        }
        None
    }

    /// `&#22812;` or `&#x591c;`. Browsers also take them without the semicolon.
    fn read_numeric_reference(&mut self) -> Option<u32> {
        let (radix, first) = match self.next_byte(false) {
            b'x' | b'X' => (16, self.next_byte(false)),
            first => (10, first),
        };
        let mut value = char::from(first).to_digit(radix)?;
        while self.end <= MAX_ESCAPE_BYTES {
            // Only unescaped characters show that the semicolon is missing. Decoding one just to put it back would take
            // exponential time.
            let ends = match self.decoder.view.at(self.end) {
                b';' | b'%' => false,
                b'\\' => self.depth == 0 && !self.decoder.view.matches_at(self.end, r"\u00"),
                b'&' => self.depth == 0,
                raw => !char::from(raw).is_digit(radix),
            };
            match if ends { b';' } else { self.next_byte(false) } {
                b';' => return Some(value),
                next => {
                    let digit = char::from(next).to_digit(radix)?;
                    value = value.checked_mul(radix)?.checked_add(digit)?;
                }
            }
        }
        self.decoder.is_too_deep.set(true);
        None
    }

    /// Reads an HTML entity such as `&amp;`. The table also has each prefix of a name, so an unknown prefix ends the
    /// loop.
    fn read_named_reference(&mut self, first: u8) -> Option<u32> {
        let mut name = String::from(char::from(first));
        loop {
            let (code, _) = NAMED_ENTITIES.get(name.as_str())?;
            if name.ends_with(';') {
                return Some(*code);
            }
            name.push(self.next_byte(false).into());
        }
    }

    /// Takes the body's next character. No body has one beyond ASCII, so those are 0.
    fn next_byte(&mut self, is_in_run: bool) -> u8 {
        let decoded = self
            .decoder
            .decode_unit(self.end, self.depth_left, is_in_run);
        self.end = decoded.end;
        self.depth = self.depth.max(decoded.depth);
        match decoded.unit {
            CodeUnit::Byte(byte @ ..0x80) => byte,
            _ => 0,
        }
    }
}

impl CodeUnit {
    fn from_code_point(code: u32) -> Option<Self> {
        match code {
            ..0x80 => Some(Self::Byte(code as u8)),
            0x80..=0x10_ffff => Some(Self::CodePoint(code)),
            _ => None,
        }
    }
}
