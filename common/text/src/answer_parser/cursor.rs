//! Parses the beginning of a text that is still being generated.
//!
//! Each function either finds what it looks for, or knows that it never will, or needs more text.
//! More text never changes a result, so it does not matter how the text is cut into pieces.

/// Why something was not found at the beginning of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextPrefixMatchFailure {
    /// It is not there.
    NoMatch,
    /// It may be there once the text is longer.
    Incomplete,
}

pub type AnswerParseResult<T> = Result<T, TextPrefixMatchFailure>;

/// A text that is read from front to back.
#[derive(Debug, Clone, Copy)]
pub struct AnswerTextCursor<'a>(pub &'a str);

impl<'a> AnswerTextCursor<'a> {
    /// The next character.
    pub fn peek(&self) -> AnswerParseResult<char> {
        self.0
            .chars()
            .next()
            .ok_or(TextPrefixMatchFailure::Incomplete)
    }

    pub fn skip_blanks(&mut self) {
        self.0 = self.0.trim_start();
    }

    pub fn expect(&mut self, word: &str) -> AnswerParseResult<()> {
        match self.0.strip_prefix(word) {
            Some(rest) => {
                self.0 = rest;
                Ok(())
            }
            None if word.starts_with(self.0) => Err(TextPrefixMatchFailure::Incomplete),
            None => Err(TextPrefixMatchFailure::NoMatch),
        }
    }

    /// Returns what comes before `end`, and skips both.
    pub fn take_until(&mut self, end: &str) -> AnswerParseResult<&'a str> {
        let (before, rest) = self
            .0
            .split_once(end)
            .ok_or(TextPrefixMatchFailure::Incomplete)?;
        self.0 = rest;
        Ok(before)
    }

    /// A JSON value. It may be invalid inside.
    pub fn take_json_value(&mut self) -> AnswerParseResult<&'a str> {
        let end = JsonValueScanner::default()
            .find_end(self.0)
            .ok_or(TextPrefixMatchFailure::Incomplete)?;
        let (value, rest) = self.0.split_at(end);
        self.0 = rest;
        Ok(value)
    }

    /// A JSON string.
    pub fn take_json_string(&mut self) -> AnswerParseResult<String> {
        if self.peek()? != '"' {
            return Err(TextPrefixMatchFailure::NoMatch);
        }
        serde_json::from_str(self.take_json_value()?).map_err(|_| TextPrefixMatchFailure::NoMatch)
    }
}

/// Finds the end of a JSON value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JsonValueScanner {
    /// How many arrays and objects are open.
    depth: u32,
    in_string: bool,
    after_backslash: bool,
}

impl JsonValueScanner {
    /// Reads the next part of the value. Returns where in `text` the value ends, if it does.
    pub fn find_end(&mut self, text: &str) -> Option<usize> {
        for (at, byte) in text.bytes().enumerate() {
            if self.in_string {
                match byte {
                    _ if self.after_backslash => self.after_backslash = false,
                    b'\\' => self.after_backslash = true,
                    b'"' => {
                        self.in_string = false;
                        if self.depth == 0 {
                            return Some(at + 1);
                        }
                    }
                    _ => {}
                }
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b'{' | b'[' => self.depth += 1,
                // A number or a literal such as `true` ends before the next delimiter.
                b'}' | b']' | b',' if self.depth == 0 => return Some(at),
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(at + 1);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_ends_where_json_ends_it() {
        for (text, value) in [
            (r#"{"a": "}\"", "b": [1]} x"#, r#"{"a": "}\"", "b": [1]}"#),
            (r#""a\\" x"#, r#""a\\""#),
            ("12, 3", "12"),
            ("null}", "null"),
        ] {
            assert_eq!(AnswerTextCursor(text).take_json_value(), Ok(value));
            assert_eq!(
                AnswerTextCursor(&value[..value.len() - 1]).take_json_value(),
                Err(TextPrefixMatchFailure::Incomplete)
            );
        }
    }

    #[test]
    fn a_word_that_may_still_come_is_distinguished_from_another_one() {
        let mut input = AnswerTextCursor("<tool_call>");
        assert_eq!(
            input.expect("<tool_calls>"),
            Err(TextPrefixMatchFailure::NoMatch)
        );
        assert_eq!(
            AnswerTextCursor("<tool").expect("<tool_call>"),
            Err(TextPrefixMatchFailure::Incomplete)
        );
        assert_eq!(input.expect("<tool_call>"), Ok(()));
        assert_eq!(input.peek(), Err(TextPrefixMatchFailure::Incomplete));
        assert_eq!(
            AnswerTextCursor("x\"").take_json_string(),
            Err(TextPrefixMatchFailure::NoMatch)
        );
    }
}
