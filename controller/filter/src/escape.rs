//! The one decoder: reads the escapes of JSON, string literals, URLs, HTML, XML and quoted-printable mail.
//!
//! Nothing says how a text is encoded, or how often. So an escape that yields a mark (`\`, `%`, `&` or `=`)
//! may begin the next one, and each character of an escape's body may be escaped itself.
//!
//! Cost: only a body that turns out to be none is read again, once for each of the at most `DEPTH + 1`
//! marks that were waiting for it. So the time is linear in the text.

use std::cell::Cell;
use std::ops::Range;

use web_atoms::NAMED_ENTITIES;

use crate::view::{View, find};

/// The layers of escapes that one character may have.
pub const DEPTH: u32 = 8;
/// The bytes that one character may take. This also limits what a stream holds back.
const ESCAPE_BYTES: usize = 4 << 10;
/// Each layer of JSON doubles the backslashes, so this many are too deep.
const BACKSLASHES: u32 = 2 << DEPTH;
/// How quoted-printable mail wraps a line, also within JSON. It may do so between a character's bytes.
const SOFT_BREAKS: [&str; 4] = ["=\n", "=\r\n", r"=\n", r"=\r\n"];

/// A text cannot be checked, because it cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a text has more than {DEPTH} layers of escapes, or a character escaped in more than {ESCAPE_BYTES} bytes, so it cannot be checked; decode it first"
)]
pub struct TooDeep;

/// What stands at a mark. A mark that begins no escape stands for itself.
#[derive(Clone, Copy)]
pub struct Escape {
    pub c: char,
    pub bytes: usize,
    /// If a further layer yields no character, as `%ba` does, the length with that layer.
    pub invalid_bytes: Option<usize>,
    is_too_deep: bool,
}

/// Whether the body after a mark only looks like one, as in `LIKE '%4111111111111111%'`.
pub type IsText<'a> = &'a dyn Fn(&View<'_>, u8, Range<usize>) -> bool;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    /// Usually of UTF-8.
    Byte(u8),
    /// A character beyond ASCII, or half of a surrogate pair.
    Code(u32),
}

/// A unit, read through all its layers.
#[derive(Clone, Copy)]
struct Layers {
    unit: Unit,
    end: usize,
    depth: u32,
    /// The mark of the innermost layer, and its end.
    last_mark: (u8, usize),
}

/// Reads one character. Places count from its first byte.
struct Decoder<'a> {
    view: View<'a>,
    is_text: IsText<'a>,
    is_too_deep: Cell<bool>,
}

/// What follows a mark, while it is read.
struct Body<'a> {
    decoder: &'a Decoder<'a>,
    end: usize,
    /// That of its deepest character.
    depth: u32,
    /// How many more bodies may lie one inside another.
    room: u32,
}

/// Refuses a text in which the decoder would leave escapes unread.
pub fn check_depth(text: &str) -> Result<(), TooDeep> {
    match all(text, &never_text).any(|(_, escape)| escape.is_too_deep) {
        true => Err(TooDeep),
        false => Ok(()),
    }
}

/// The escapes of a whole text, with their positions.
pub fn all<'a>(text: &'a str, is_text: IsText<'a>) -> impl Iterator<Item = (usize, Escape)> + 'a {
    let mut next = 0;
    std::iter::from_fn(move || {
        loop {
            let at = next + find_mark(&text[next..])?;
            let escape = read(&text[at..], true, is_text)?;
            next = at + escape.bytes;
            if escape.bytes > 1 || escape.is_too_deep {
                return Some((at, escape));
            }
        }
    })
}

/// Reads at the mark that begins `text`. Returns `None` if it needs more text.
#[cold]
pub fn read(text: &str, is_end: bool, is_text: IsText<'_>) -> Option<Escape> {
    let mut decoder = Decoder {
        view: View::new(text.as_bytes()),
        is_text,
        is_too_deep: Cell::new(false),
    };
    let first = decoder.unit(0, DEPTH + 1, false);
    decoder.is_text = &never_text;
    let character = decoder.character(first.unit, first.end);
    let (c, bytes) = character.unwrap_or((first.last_mark.0.into(), first.last_mark.1));
    (is_end || !decoder.view.is_exhausted()).then_some(Escape {
        c,
        bytes,
        invalid_bytes: character.is_none().then_some(first.end),
        is_too_deep: decoder.is_too_deep.get(),
    })
}

pub fn never_text(_: &View<'_>, _: u8, _: Range<usize>) -> bool {
    false
}

pub fn find_mark(text: &str) -> Option<usize> {
    find(text.as_bytes(), is_mark)
}

pub fn is_mark(byte: u8) -> bool {
    (byte == b'\\') | (byte == b'%') | (byte == b'&') | (byte == b'=')
}

impl Decoder<'_> {
    /// Completes the character whose first unit ends at `end`.
    fn character(&self, first: Unit, mut end: usize) -> Option<(char, usize)> {
        let mut next = || {
            let wrap = SOFT_BREAKS.into_iter().find(|one| self.view.has(end, one));
            end += wrap.map_or(0, str::len);
            let read = is_mark(self.view.at(end)).then(|| self.unit(end, DEPTH + 1, false))?;
            end = read.end;
            Some(read.unit)
        };
        let c = match first {
            Unit::Byte(byte @ (..0x80 | 0xa0)) => char::from(byte),
            Unit::Byte(lead) => {
                let mut bytes = [lead; 4];
                let bytes = bytes.get_mut(..lead.leading_ones() as usize)?;
                for place in &mut bytes[1..] {
                    let Unit::Byte(byte) = next()? else {
                        return None;
                    };
                    *place = byte;
                }
                str::from_utf8(bytes).ok()?.parse().ok()?
            }
            Unit::Code(high @ 0xd800..0xdc00) => {
                let Unit::Code(low @ 0xdc00..0xe000) = next()? else {
                    return None;
                };
                char::decode_utf16([high as u16, low as u16]).next()?.ok()?
            }
            Unit::Code(code) => char::from_u32(code)?,
        };
        Some((c, end))
    }

    /// Reads the unit at `start`. In a run of backslashes, a further one begins no escape of its own.
    fn unit(&self, start: usize, room: u32, is_in_run: bool) -> Layers {
        let written = self.view.at(start);
        let mut read = Layers {
            unit: Unit::Byte(written),
            end: start + 1,
            depth: 0,
            last_mark: (written, start + 1),
        };
        // After an odd number of backslashes, the outermost JSON is in the middle of an escape.
        let mut is_open = written == b'\\';
        let mut run: u32 = 1;
        while let Unit::Byte(mark) = read.unit
            && is_mark(mark)
            && room > 0
            && !(is_in_run && mark == b'\\')
        {
            if !is_open && (read.depth > DEPTH || run > BACKSLASHES || read.end > ESCAPE_BYTES) {
                self.is_too_deep.set(true);
                break;
            }
            let mut body = Body {
                decoder: self,
                end: read.end,
                depth: 0,
                // In `a=%32%30`, the `=` comes before a value.
                room: if mark == b'=' { 0 } else { room - 1 },
            };
            // Some encoders escape every character, also the `u` of the layer below.
            let may_run = mark == b'\\' && (is_open || !self.view.has(read.end, r"\u0075"));
            let first = body.take(may_run);
            let is_escape =
                |inner: &Unit, end| self.is_escape(mark, read.end..end, *inner, is_open);
            let inner = body.read(mark, first);
            let Some(inner) = inner.filter(|inner| is_escape(inner, body.end)) else {
                break;
            };

            is_open = !is_open && first == b'\\' && body.depth == 0;
            (read.depth, run) = match first {
                b'\\' => (body.depth, run + 1),
                _ => (body.depth.max(read.depth + run.ilog2()) + 1, 1),
            };
            read.last_mark = (mark, read.end);
            read.unit = inner;
            read.end = body.end;
        }
        if read.depth + run.ilog2() > DEPTH {
            self.is_too_deep.set(true);
        }
        read
    }

    fn is_escape(&self, mark: u8, body: Range<usize>, inner: Unit, is_open: bool) -> bool {
        let is_doubtful = match (mark, inner) {
            _ if self.view.at(body.start) == b'"' => return is_open,
            (b'&', _) => self.view.before(body.end).is_ascii_digit() && body.len() <= 8,
            // Rare scripts, or the folder `\\u13800138000`.
            (_, Unit::Code(0x1300..0x1a00)) => !is_open,
            _ => matches!(body.len(), 2 | 3),
        };
        !is_doubtful || !(self.is_text)(&self.view, mark, body)
    }
}

impl Body<'_> {
    /// What it means after a mark. Its `first` character has been taken.
    fn read(&mut self, mark: u8, first: u8) -> Option<Unit> {
        let digit = char::from(first).to_digit(16);
        let byte = match (mark, first) {
            (b'\\', b'\\' | b'"' | b'/') => first,
            (b'\\', b'n') => b'\n',
            (b'\\', b'r') => b'\r',
            (b'\\', b't' | b'b' | b'f') => b'\t',
            (b'\\', b'x') => self.number(0, 2, 16)? as u8,
            (b'\\', b'0' | b'2' | b'3') => self.number(digit?, 2, 8)? as u8,
            (b'\\' | b'%', b'u') => return Unit::of(self.number(0, 4, 16)?),
            (b'\\', b'U') => return Unit::of(self.number(0, 8, 16)?),
            (b'&', b'#') => return Unit::of(self.numeric_reference()?),
            (b'&', _) => return Unit::of(self.named_reference(first)?),
            (b'%', _) => match self.number(digit?, 1, 16)? as u8 {
                // Nobody sends these control characters, but mobile numbers begin so.
                0x13..=0x19 => return None,
                byte => byte,
            },
            // Mail encodes only these, in upper case. Any other `=` comes before a value.
            (b'=', b'0'..=b'9' | b'A'..=b'F') => match self.number(digit?, 1, 16)? as u8 {
                byte @ (0x09 | 0x0a | 0x0d | 0x20 | 0x3d | 0x80..) => byte,
                _ => return None,
            },
            _ => return None,
        };
        Some(Unit::Byte(byte))
    }

    /// Appends `count` digits to a value.
    fn number(&mut self, value: u32, count: usize, radix: u32) -> Option<u32> {
        (0..count).try_fold(value, |sum, _| {
            Some(sum * radix + char::from(self.take(false)).to_digit(radix)?)
        })
    }

    /// `&#22812;` or `&#x591c;`. Browsers also take them without the semicolon.
    fn numeric_reference(&mut self) -> Option<u32> {
        let (radix, first) = match self.take(false) {
            b'x' | b'X' => (16, self.take(false)),
            first => (10, first),
        };
        let mut value = char::from(first).to_digit(radix)?;
        while self.end <= ESCAPE_BYTES {
            // Only written characters show that the semicolon is missing. Decoding one just to put it back
            // would take exponential time.
            let ends = match self.decoder.view.at(self.end) {
                b';' | b'%' => false,
                b'\\' => self.depth == 0 && !self.decoder.view.has(self.end, r"\u00"),
                b'&' => self.depth == 0,
                written => !char::from(written).is_digit(radix),
            };
            match if ends { b';' } else { self.take(false) } {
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

    /// The table also has each beginning of a name, which ends the loop.
    fn named_reference(&mut self, first: u8) -> Option<u32> {
        let mut name = String::from(char::from(first));
        loop {
            let (code, _) = NAMED_ENTITIES.get(name.as_str())?;
            if name.ends_with(';') {
                return Some(*code);
            }
            name.push(self.take(false).into());
        }
    }

    /// Its next character. No body has one beyond ASCII, so those are 0.
    fn take(&mut self, is_in_run: bool) -> u8 {
        let read = self.decoder.unit(self.end, self.room, is_in_run);
        self.end = read.end;
        self.depth = self.depth.max(read.depth);
        match read.unit {
            Unit::Byte(byte @ ..0x80) => byte,
            _ => 0,
        }
    }
}

impl Unit {
    fn of(code: u32) -> Option<Self> {
        match code {
            ..0x80 => Some(Self::Byte(code as u8)),
            0x80..=0x10_ffff => Some(Self::Code(code)),
            _ => None,
        }
    }
}
