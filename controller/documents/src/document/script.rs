//! Writes text so that its formatting keeps its meaning: 10⁹ as `10^9`, and struck-out text not at all.
//!
//! Unicode's superscript digits would not do, because tokenizers turn them into plain digits. How a
//! script is spelled depends on what follows it, so readers only mark it, with noncharacters.

use std::borrow::Cow;

use super::colour::Colour;
use super::gaps::{Gap, Gaps};
use super::symbols::{self, SymbolFont};

const RAISED: char = '\u{fdd0}';
const LOWERED: char = '\u{fdd1}';
const END: char = '\u{fdd2}';

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Script {
    #[default]
    Normal,
    Raised,
    Lowered,
}

/// The formatting of a run of text, as far as it matters to the meaning.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Look {
    pub script: Script,
    /// Moved down a little, as either a subscript or a whole line can be.
    pub is_sunk: bool,
    pub font: Option<SymbolFont>,
    pub is_struck: bool,
    pub is_hidden: bool,
    /// Of one point or less.
    pub is_tiny: bool,
    /// In half points, if Word states it.
    pub size: Option<u16>,
    pub is_bold: bool,
    pub colour: Colour,
    pub background: Colour,
}

impl Look {
    pub fn is_shown(self) -> bool {
        !self.is_hidden && !self.is_struck
    }

    /// Appends what a person would read.
    pub fn write(mut self, text: &str, line: &mut String, gaps: &mut Gaps) {
        if self.is_hidden {
            return gaps.omit(Gap::Hidden, text);
        }
        if self.is_struck {
            return gaps.omit(Gap::Struck, text);
        }
        if self.is_tiny || self.colour.looks_like(self.background) {
            // It still keeps its neighbours apart.
            if !line.ends_with(' ') && !text.is_empty() {
                line.push(' ');
            }
            return gaps.omit(Gap::Hidden, text);
        }
        if self.colour.looks_like(Colour::WHITE) && self.background == Colour::Unknown {
            gaps.omit(Gap::White, text);
        }
        let takes_subscript = || {
            line.ends_with(|c: char| c.is_ascii_alphabetic())
                || line.trim_end_matches('/').ends_with(END)
        };
        if self.is_sunk && is_digits(text) && takes_subscript() {
            self.script = Script::Lowered;
        }
        if let Some(font) = self.font {
            let text: String = text.chars().map(|c| font.decode(c)).collect();
            gaps.add(Gap::Unmapped, text.matches(symbols::UNKNOWN).count());
            self.script.write(&text, line);
        } else {
            gaps.add(Gap::Unmapped, text.matches(symbols::is_private).count());
            self.script.write(text, line);
        }
    }
}

impl Script {
    /// From the names in Office files and in CSS.
    pub fn named(name: &str) -> Self {
        match name {
            "superscript" | "super" => Self::Raised,
            "subscript" | "sub" => Self::Lowered,
            _ => Self::Normal,
        }
    }

    pub fn write(self, text: &str, line: &mut String) {
        let mark = match self {
            Self::Normal => return line.push_str(text),
            Self::Raised => RAISED,
            Self::Lowered => LOWERED,
        };
        if line.ends_with(END)
            && line.chars().rfind(|c| [RAISED, LOWERED].contains(c)) == Some(mark)
        {
            line.pop();
        } else {
            line.push(mark);
        }
        line.push_str(text);
        line.push(END);
    }
}

/// Replaces the marks.
pub(super) fn spell(text: &str) -> Cow<'_, str> {
    if !text.contains(END) {
        return text.into();
    }
    let mut spelled = String::new();
    let mut rest = text;
    while let Some(at) = rest.find([RAISED, LOWERED]) {
        spelled.push_str(&rest[..at]);
        let is_raised = rest[at..].starts_with(RAISED);
        let marked = &rest[at + RAISED.len_utf8()..];
        let (inside, after) = marked.split_once(END).unwrap_or((marked, ""));
        if is_raised
            && is_digits(inside)
            && let Some((below, after)) = denominator(after)
        {
            if spelled.ends_with(char::is_numeric) {
                spelled.push(' ');
            }
            spelled.extend([inside, "/", below]);
            if after.starts_with(char::is_numeric) {
                spelled.push(' ');
            }
            rest = after;
            continue;
        }
        let space = &inside[inside.trim_end().len()..];
        let next = space.chars().chain(after.chars()).next().unwrap_or(' ');
        spell_one(is_raised, inside.trim(), next, &mut spelled);
        spelled.push_str(space);
        rest = after;
    }
    (spelled + rest).into()
}

/// Whether it is one of the characters that mark scripts. A file can contain them too.
pub(super) fn is_mark(c: char) -> bool {
    matches!(c, RAISED | LOWERED | END)
}

/// The lowered digits after the slash of a fraction such as 1¹/₂, and the text after them.
fn denominator(text: &str) -> Option<(&str, &str)> {
    let lowered = text.strip_prefix(['/', '⁄'])?.strip_prefix(LOWERED)?;
    lowered
        .split_once(END)
        .filter(|(digits, _)| is_digits(digits))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn spell_one(is_raised: bool, script: &str, next: char, line: &mut String) {
    // TeX draws a degree as a raised ring.
    let script = if is_raised && matches!(script, "◦" | "∘") {
        "°"
    } else {
        script
    };
    // People type and search for 1st, [3], CO2 and HbA1c without any sign.
    let is_plain = match is_raised {
        true => {
            matches!(
                script,
                "st" | "nd" | "rd" | "th" | "®" | "™" | "*" | "°" | "′"
            ) || script.starts_with('[')
        }
        false => {
            line.ends_with(char::is_alphabetic)
                && script.chars().all(char::is_alphanumeric)
                && !next.is_numeric()
        }
    };
    if is_plain || script.is_empty() {
        return line.push_str(script);
    }
    line.push(if is_raised { '^' } else { '_' });
    let is_number = script
        .trim_start_matches(['-', '−'])
        .chars()
        .all(char::is_numeric);
    if (is_number || script.chars().count() == 1) && !next.is_ascii_alphanumeric() {
        line.push_str(script);
    } else {
        line.extend(["(", script, ")"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_and_sunk_digits_keep_their_value() {
        let plain = Look::default();
        let raised = Look {
            script: Script::Raised,
            ..plain
        };
        let sunk = Look {
            is_sunk: true,
            ..plain
        };
        for (runs, expected) in [
            (
                &[(plain, "1"), (raised, "1"), (plain, "/"), (sunk, "2")][..],
                "1 1/2",
            ),
            (&[(plain, "10"), (raised, "9"), (plain, "/2")], "10^9/2"),
            (
                &[(plain, "B"), (sunk, "12"), (plain, "500μg")],
                "B_(12)500μg",
            ),
            (&[(sunk, "每日"), (sunk, "2"), (sunk, "5")], "每日25"),
        ] {
            let mut line = String::new();
            for (look, text) in runs {
                look.write(text, &mut line, &mut Gaps::default());
            }
            assert_eq!(spell(&line), expected);
        }
    }
}
