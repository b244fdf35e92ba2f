//! Writes text so that its formatting keeps its meaning: 10⁹ as `10^9`, and struck-out text not at all.
//!
//! Unicode's superscript digits would not do, because tokenizers turn them into plain digits. How a superscript or
//! subscript is written depends on what follows it, so readers only mark it, with Unicode noncharacters.

use std::borrow::Cow;

use super::colour::Colour;
use super::symbols::{self, SymbolFont};
use super::warnings::{WarningCollector, WarningKind};

const SUPERSCRIPT_MARK: char = '\u{fdd0}';
const SUBSCRIPT_MARK: char = '\u{fdd1}';
const SUB_SUPERSCRIPT_END_MARK: char = '\u{fdd2}';

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ScriptPosition {
    #[default]
    Normal,
    Superscript,
    Subscript,
}

/// The formatting of a run of text, as far as it matters to the meaning.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunFormatting {
    pub script: ScriptPosition,
    /// Moved down a little, as either a subscript or a whole line can be.
    pub is_shifted_down: bool,
    pub symbol_font: Option<SymbolFont>,
    pub is_struck: bool,
    pub is_hidden: bool,
    /// Whether the font size is one point or less.
    pub is_tiny: bool,
    /// The font size in half points, if Word states it.
    pub size: Option<u16>,
    pub is_bold: bool,
    pub colour: Colour,
    pub background: Colour,
}

impl RunFormatting {
    pub fn is_visible(self) -> bool {
        !self.is_hidden && !self.is_struck
    }

    /// Appends what a person would read.
    pub fn write(mut self, text: &str, line: &mut String, warnings: &mut WarningCollector) {
        if self.is_hidden {
            return warnings.add_characters(WarningKind::HiddenText, text);
        }
        if self.is_struck {
            return warnings.add_characters(WarningKind::StruckText, text);
        }
        if self.is_tiny || self.colour.looks_like(self.background) {
            // Invisible text still separates its neighbours.
            if !line.ends_with(' ') && !text.is_empty() {
                line.push(' ');
            }
            return warnings.add_characters(WarningKind::HiddenText, text);
        }
        if self.colour.looks_like(Colour::WHITE) && self.background == Colour::Unknown {
            warnings.add_characters(WarningKind::WhiteText, text);
        }
        let takes_subscript = || {
            line.ends_with(|c: char| c.is_ascii_alphabetic())
                || line
                    .trim_end_matches('/')
                    .ends_with(SUB_SUPERSCRIPT_END_MARK)
        };
        if self.is_shifted_down && is_digits(text) && takes_subscript() {
            self.script = ScriptPosition::Subscript;
        }
        if let Some(font) = self.symbol_font {
            let text: String = text.chars().map(|c| font.decode(c)).collect();
            warnings.add(
                WarningKind::UnmappedCharacters,
                text.matches(symbols::UNKNOWN_CHAR).count(),
            );
            self.script.write(&text, line);
        } else {
            warnings.add(
                WarningKind::UnmappedCharacters,
                text.matches(symbols::is_private_use).count(),
            );
            self.script.write(text, line);
        }
    }
}

impl ScriptPosition {
    /// Parses the names that Office files and CSS use.
    pub fn from_name(name: &str) -> Self {
        match name {
            "superscript" | "super" => Self::Superscript,
            "subscript" | "sub" => Self::Subscript,
            _ => Self::Normal,
        }
    }

    pub fn write(self, text: &str, line: &mut String) {
        let mark = match self {
            Self::Normal => return line.push_str(text),
            Self::Superscript => SUPERSCRIPT_MARK,
            Self::Subscript => SUBSCRIPT_MARK,
        };
        if line.ends_with(SUB_SUPERSCRIPT_END_MARK)
            && line
                .chars()
                .rfind(|c| [SUPERSCRIPT_MARK, SUBSCRIPT_MARK].contains(c))
                == Some(mark)
        {
            line.pop();
        } else {
            line.push(mark);
        }
        line.push_str(text);
        line.push(SUB_SUPERSCRIPT_END_MARK);
    }
}

/// Replaces the script marks with plain notation, such as `10^9`.
pub(super) fn expand_marks(text: &str) -> Cow<'_, str> {
    if !text.contains(SUB_SUPERSCRIPT_END_MARK) {
        return text.into();
    }
    let mut expanded = String::new();
    let mut rest = text;
    while let Some(at) = rest.find([SUPERSCRIPT_MARK, SUBSCRIPT_MARK]) {
        expanded.push_str(&rest[..at]);
        let is_raised = rest[at..].starts_with(SUPERSCRIPT_MARK);
        let marked = &rest[at + SUPERSCRIPT_MARK.len_utf8()..];
        let (inside, after) = marked
            .split_once(SUB_SUPERSCRIPT_END_MARK)
            .unwrap_or((marked, ""));
        if is_raised
            && is_digits(inside)
            && let Some((below, after)) = split_denominator(after)
        {
            if expanded.ends_with(char::is_numeric) {
                expanded.push(' ');
            }
            expanded.extend([inside, "/", below]);
            if after.starts_with(char::is_numeric) {
                expanded.push(' ');
            }
            rest = after;
            continue;
        }
        let space = &inside[inside.trim_end().len()..];
        let next = space.chars().chain(after.chars()).next().unwrap_or(' ');
        write_script(is_raised, inside.trim(), next, &mut expanded);
        expanded.push_str(space);
        rest = after;
    }
    (expanded + rest).into()
}

/// Whether a character is one of the script marks. A file can contain them too.
pub(super) fn is_mark(c: char) -> bool {
    matches!(
        c,
        SUPERSCRIPT_MARK | SUBSCRIPT_MARK | SUB_SUPERSCRIPT_END_MARK
    )
}

/// The lowered digits after the slash of a fraction such as 1¹/₂, and the text after them.
fn split_denominator(text: &str) -> Option<(&str, &str)> {
    let lowered = text
        .strip_prefix(['/', '⁄'])?
        .strip_prefix(SUBSCRIPT_MARK)?;
    lowered
        .split_once(SUB_SUPERSCRIPT_END_MARK)
        .filter(|(digits, _)| is_digits(digits))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn write_script(is_raised: bool, script: &str, next: char, line: &mut String) {
    // TeX draws a degree as a raised ring.
    let script = if is_raised && matches!(script, "◦" | "∘") {
        "°"
    } else {
        script
    };
    // People type and search for 1st, [3], CO2 and HbA1c without any sign.
    let is_plain = if is_raised {
        matches!(
            script,
            "st" | "nd" | "rd" | "th" | "®" | "™" | "*" | "°" | "′"
        ) || script.starts_with('[')
    } else {
        line.ends_with(char::is_alphabetic)
            && script.chars().all(char::is_alphanumeric)
            && !next.is_numeric()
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
        let plain = RunFormatting::default();
        let raised = RunFormatting {
            script: ScriptPosition::Superscript,
            ..plain
        };
        let sunk = RunFormatting {
            is_shifted_down: true,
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
            for (formatting, text) in runs {
                formatting.write(text, &mut line, &mut WarningCollector::default());
            }
            assert_eq!(expand_marks(&line), expected);
        }
    }
}
