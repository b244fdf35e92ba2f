//! Explains a common mistake in JSON bodies: half of an emoji.
//!
//! JSON escapes an emoji as two 16-bit units, a surrogate pair. A client that cuts text between the
//! two, as JavaScript's `slice` can, sends only one of them, which is not valid. The parser's
//! error, "unexpected end of hex escape", would not help the client to find the mistake.

use std::fmt;

/// The length of an escaped UTF-16 code unit, such as `\ud83d`, in bytes.
const UTF16_ESCAPE_BYTES: usize = 6;
/// The parser notices the mistake at most this many bytes after the beginning of the unit.
const LONE_SURROGATE_LOOKBACK_BYTES: usize = 2 * UTF16_ESCAPE_BYTES + 1;

/// Half of a surrogate pair, and its position. Line and column count from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoneSurrogate {
    code_unit: u16,
    line: usize,
    column: usize,
}

impl fmt::Display for LoneSurrogate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            code_unit,
            line,
            column,
        } = self;
        write!(
            f,
            "`\\u{code_unit:04x}` at line {line}, column {column} is only half of a character, such as an \
             emoji; do not cut text inside a surrogate pair"
        )
    }
}

/// Looks for half a surrogate pair where the parser has failed.
pub fn find_lone(body: &[u8], error: &serde_json::Error) -> Option<LoneSurrogate> {
    let line_start = match error.line() {
        0 | 1 => 0,
        line => {
            body.iter()
                .enumerate()
                .filter(|(_, byte)| **byte == b'\n')
                .nth(line - 2)?
                .0
                + 1
        }
    };
    let end = line_start + error.column();
    let at = (end
        .saturating_sub(LONE_SURROGATE_LOOKBACK_BYTES)
        .max(line_start)..=end)
        .find(|at| is_lone_surrogate(body, *at))?;
    Some(LoneSurrogate {
        code_unit: escaped_unit_at(body, at)?,
        line: error.line(),
        column: at - line_start + 1,
    })
}

/// Whether a surrogate that lacks its other half begins at `at`.
fn is_lone_surrogate(body: &[u8], at: usize) -> bool {
    let is_high =
        |at| escaped_unit_at(body, at).is_some_and(|unit| (0xd800..0xdc00).contains(&unit));
    let is_low =
        |at| escaped_unit_at(body, at).is_some_and(|unit| (0xdc00..0xe000).contains(&unit));
    (is_high(at) && !is_low(at + UTF16_ESCAPE_BYTES))
        || (is_low(at) && !at.checked_sub(UTF16_ESCAPE_BYTES).is_some_and(is_high))
}

/// The escaped unit that begins at `at`, if there is one.
fn escaped_unit_at(body: &[u8], at: usize) -> Option<u16> {
    let digits = body
        .get(at..at + UTF16_ESCAPE_BYTES)?
        .strip_prefix(b"\\u")?;
    // After an odd number of backslashes, this backslash is itself escaped.
    let backslashes_before = body[..at]
        .iter()
        .rev()
        .take_while(|byte| **byte == b'\\')
        .count();
    let digits = std::str::from_utf8(digits)
        .ok()
        .filter(|_| backslashes_before % 2 == 0)?;
    u16::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(body: &str) -> Option<(u16, usize, usize)> {
        let error = serde_json::from_str::<Vec<String>>(body).expect_err(body);
        find_lone(body.as_bytes(), &error).map(|half| (half.code_unit, half.line, half.column))
    }

    #[test]
    fn half_a_surrogate_pair_is_found_with_its_position() {
        assert_eq!(found(r#"["a\ud83d"]"#), Some((0xd83d, 1, 4)));
        assert_eq!(found(r#"["\ud83d and more"]"#), Some((0xd83d, 1, 3)));
        assert_eq!(found(r#"["\ude00"]"#), Some((0xde00, 1, 3)));
        assert_eq!(found(r#"["\ud83d\u0041"]"#), Some((0xd83d, 1, 3)));
        assert_eq!(found(r#"["\ud83d\n"]"#), Some((0xd83d, 1, 3)));
        assert_eq!(found(r#"["\ud83d\ude00\ud83d"]"#), Some((0xd83d, 1, 15)));
        assert_eq!(
            found("[\"x\",\n \"y\",\n \"\\uD83D\"]"),
            Some((0xd83d, 3, 3))
        );
    }

    #[test]
    fn other_invalid_json_is_not_mistaken_for_it() {
        for body in [
            r#"["\u12"]"#,
            r#"["\\ud83d""#,
            r#"["\ud83d\ude00"#,
            r#"["a" 1]"#,
            "",
            "\n\n[",
            r#"["\ud8"#,
        ] {
            assert_eq!(found(body), None, "{body}");
        }
    }
}
