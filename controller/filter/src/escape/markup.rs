//! Reads what terminals and regular expressions put between and around the letters of a value.
//!
//! Such markup would otherwise join a word, as the `m` of a colour code does, or split a number. Its first character
//! has been decoded already, so it is found inside any other escapes.

use super::{CodeUnit, EscapeDecoder, MAX_ESCAPE_BYTES, MAX_ESCAPE_DEPTH};

/// What a colour code decodes to. It ends a word, but not a number.
pub const COLOUR_CODE: char = '\x1b';
/// What a pattern for a gap decodes to, such as `\s+` or `[- ]?`. It counts as a space.
pub const PATTERN_GAP: char = '\x0b';

/// The most characters between the brackets of a set or a quantifier, or in the parameters of a colour code.
const MAX_MARKUP_BODY_CHARS: usize = 48;
/// A parameter of a colour code is at most 255. More digits may be a personal number.
const MAX_PARAMETER_DIGITS: usize = 3;
/// The letters of the classes and anchors that no other escape has.
const PATTERN_CLASS_LETTERS: &[u8] = b"sSdDwWhvBAzZQE";
/// The punctuation that patterns, shells and Markdown escape within names, numbers and addresses.
const ESCAPED_PUNCTUATION: &[u8] = b" .-+_@()";
/// Their sets are gaps. `\s` and `\t` are read as spaces.
const GAP_SET_MEMBERS: &[u8] = b" .-_";
const NAMED_GAP_SETS: [&str; 2] = ["[:space:]", "[:blank:]"];

/// Reads the characters after the first one.
#[derive(Clone, Copy)]
struct MarkupReader<'a> {
    decoder: &'a EscapeDecoder<'a>,
    end: usize,
}

impl EscapeDecoder<'_> {
    /// If `first`, which ends at `end`, begins markup, returns what that stands for and where it ends.
    pub(super) fn decode_markup(&self, first: char, end: usize) -> Option<(char, usize)> {
        // Looking further would double what a stream holds back of a long run of marks.
        if self.is_too_deep.get() {
            return None;
        }
        let mut reader = MarkupReader { decoder: self, end };
        let c = match first {
            COLOUR_CODE => reader.read_terminal_code(),
            '\\' => reader.read_backslash_markup(),
            '[' => reader.read_bracket_markup(),
            _ => None,
        }?;
        (reader.end <= MAX_ESCAPE_BYTES).then_some((c, reader.end))
    }
}

impl MarkupReader<'_> {
    /// What follows the escape character, as in ECMA-48: `[1;31m`, `[K` or `(B`.
    fn read_terminal_code(&mut self) -> Option<char> {
        match self.next() {
            b'[' => self.read_parameters().filter(u8::is_ascii_alphabetic),
            b'(' => Some(self.next()).filter(|set| *set == b'B'),
            _ => None,
        }
        .map(|_| COLOUR_CODE)
    }

    /// Returns the character after the parameters.
    fn read_parameters(&mut self) -> Option<u8> {
        let mut digits = 0;
        for _ in 0..MAX_MARKUP_BODY_CHARS {
            match self.next() {
                b'0'..=b'9' if digits < MAX_PARAMETER_DIGITS => digits += 1,
                b';' | b':' | b'?' => digits = 0,
                last => return Some(last),
            }
        }
        None
    }

    fn read_backslash_markup(&mut self) -> Option<char> {
        let start = self.end;
        match self.next() {
            b'e' | b'E' if self.peek() == b'[' => self.read_terminal_code(),
            class if PATTERN_CLASS_LETTERS.contains(&class) => {
                // In `DOMAIN\sam@example.com`, the letter belongs to an address.
                let decoder = self.decoder;
                let is_literal = (decoder.is_literal)(&decoder.view, b'\\', start..self.end);
                self.skip_quantifier();
                (!is_literal).then_some(PATTERN_GAP)
            }
            mark if ESCAPED_PUNCTUATION.contains(&mark) => {
                self.skip_quantifier();
                Some(mark.into())
            }
            _ => None,
        }
    }

    fn read_bracket_markup(&mut self) -> Option<char> {
        if self.peek().is_ascii_digit() {
            // Logs often lose the escape character of a colour code.
            return (self.read_parameters()? == b'm').then_some(COLOUR_CODE);
        }
        let mut members = Vec::new();
        while !self.skip("]") {
            members.push(self.read_set_member()?);
            let is_gap = GAP_SET_MEMBERS.contains(&members[0]);
            if members.len() > if is_gap { MAX_MARKUP_BODY_CHARS } else { 2 } {
                return None;
            }
        }
        let c = match members[..] {
            [only @ (b'.' | b'@' | b'+')] => only.into(),
            [one, other] if one != other && one.eq_ignore_ascii_case(&other) => one.into(),
            [_, ..] if members.iter().all(|one| GAP_SET_MEMBERS.contains(one)) => PATTERN_GAP,
            _ => return None,
        };
        self.skip_quantifier();
        Some(c)
    }

    fn read_set_member(&mut self) -> Option<u8> {
        if NAMED_GAP_SETS.iter().any(|name| self.skip(name)) {
            return Some(b' ');
        }
        match self.next() {
            b'\t' => Some(b' '),
            b'\\' if self.skip("s") => Some(b' '),
            b'\\' => Some(self.next()),
            member => Some(member).filter(|member| *member != 0),
        }
    }

    /// Skips `*`, `+`, `?` or `{1,3}`, if one follows.
    fn skip_quantifier(&mut self) {
        let mut ahead = *self;
        let is_quantifier = match ahead.next() {
            b'*' | b'+' | b'?' => true,
            b'{' => {
                let mut body = (0..=MAX_PARAMETER_DIGITS + 2).map(|_| ahead.next());
                body.find(|c| !c.is_ascii_digit() && *c != b',') == Some(b'}')
            }
            _ => false,
        };
        if is_quantifier {
            *self = ahead;
        }
    }

    /// Takes `text` if it follows.
    fn skip(&mut self, text: &str) -> bool {
        let mut ahead = *self;
        let follows = text.bytes().all(|expected| ahead.next() == expected);
        if follows {
            *self = ahead;
        }
        follows
    }

    fn peek(mut self) -> u8 {
        self.next()
    }

    /// Takes the next character, which may be escaped. No markup has one beyond ASCII, so those are 0.
    fn next(&mut self) -> u8 {
        let decoded = self
            .decoder
            .decode_unit(self.end, MAX_ESCAPE_DEPTH + 1, false);
        self.end = decoded.end;
        match decoded.unit {
            CodeUnit::Byte(byte @ ..0x80) => byte,
            _ => 0,
        }
    }
}
