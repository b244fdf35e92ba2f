//! Escapes text that tenants and models have written, so that it cannot control an administrator's terminal. Pure.
//!
//! Escapes have the form `\u001b`, so JSON keeps its meaning.

use std::fmt::Write;

/// Escapes control characters, except for tabs and the ends of lines.
pub fn text(text: &str) -> String {
    escape(text, |rest| {
        rest.starts_with(['\n', '\t']) || rest.starts_with("\r\n")
    })
}

/// Escapes all control characters, so that a value cannot forge a line or a column.
pub fn line(text: &str) -> String {
    escape(text, |_| false)
}

fn escape(text: &str, is_kept: fn(&str) -> bool) -> String {
    let mut out = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (c.is_control() || reorders) && !is_kept(&text[at..]) {
            write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a string succeeds");
        } else {
            out.push(c);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_its_lines_and_a_value_gets_none() {
        assert_eq!(
            text("药\t\x1b[2J\r\u{9b}\r\n"),
            "药\t\\u001b[2J\\u000d\\u009b\r\n"
        );
        assert_eq!(line("a\nb\u{202e}"), "a\\u000ab\\u202e");
    }

    #[test]
    fn no_control_character_passes_and_json_keeps_its_value() {
        let all: String = ('\0'..'\u{3000}').collect();
        assert!(!line(&all).contains(char::is_control));
        let json = text(&serde_json::to_string_pretty(&[&all]).unwrap());
        assert_eq!(serde_json::from_str::<[String; 1]>(&json).unwrap(), [all]);
    }
}
