//! Shows a cell's value in its number format, as a spreadsheet does: 0.0345 in `0.00%` is `3.45%`.
//!
//! ssfmt supplies the calendar, fractions and exponents. The rest is done here, because it drops numbers
//! and units, cuts scaled numbers off, takes minutes for months, and ignores what it does not know. A
//! format that is not fully understood gives the plain value and a warning.
//!
//! A negative number keeps its minus if only its colour would show that it is negative.

mod date;
mod digits;
mod section;

use ssfmt::{DateSystem, FormatOptions};

use super::gaps::{Gap, Gaps};
use section::{Kind, Section, Token};

/// Excel allows no longer formats.
const CODE_CHARS: usize = 255;

/// These say nothing about a number's sign.
const UNITS: &str = "¥￥$€£%元万亿千百KMkm.,";

#[derive(Default)]
pub(super) struct NumberFormat {
    /// For positive numbers, negative ones and zero, unless they have conditions. Without any, numbers are
    /// plain.
    sections: Vec<Section>,
    for_text: Option<Section>,
    system: DateSystem,
    /// Whether a colour may replace that of the cell's font.
    pub has_colour: bool,
}

impl NumberFormat {
    pub fn new(code: &str, counts_from_1904: bool) -> Self {
        let mut sections = match code.chars().count() {
            0 => Vec::new(),
            1..=CODE_CHARS => section::parse(code),
            _ => vec![Section::default()],
        };
        let has_fourth = sections.len() == 4;
        let for_text = sections.pop_if(|last| has_fourth || last.tokens.contains(&Token::Text));
        Self {
            sections,
            for_text,
            system: if counts_from_1904 {
                DateSystem::Date1904
            } else {
                DateSystem::Date1900
            },
            has_colour: code.contains('['),
        }
    }

    /// Shows a number as a file stores it. What is no number stays as it is.
    pub fn number(&self, stored: &str, gaps: &mut Gaps) -> String {
        let stored = stored.trim();
        let Some(number) = stored
            .parse()
            .ok()
            .filter(|number: &f64| number.is_finite())
        else {
            return stored.to_owned();
        };
        let plain = digits::plain(stored, number);
        if self.sections.is_empty() {
            return plain;
        }

        let index = self.choose(number);
        let shown = index.and_then(|index| self.show(&self.sections[index], number, &plain));
        let (Some(index), Some(shown)) = (index, shown) else {
            gaps.add(Gap::NumberFormats, 1);
            let section = index.map(|index| &self.sections[index]);
            let date = section.filter(|section| section.is_date() && !section.has_digits());
            return date.and_then(|_| self.iso_date(number)).unwrap_or(plain);
        };
        match shown.trim() {
            "" if number == 0.0 || self.sections[index].has_digits() => "0".to_owned(),
            "" => {
                gaps.omit(Gap::Hidden, &plain);
                String::new()
            }
            shown if number < 0.0 && self.lacks_sign(index, shown) => format!("-{shown}"),
            shown => shown.to_owned(),
        }
    }

    /// Adds what the format puts around a text, or hides it.
    pub fn apply_to_text(&self, text: &mut String, gaps: &mut Gaps) {
        match &self.for_text {
            Some(section) if section.tokens.is_empty() => {
                gaps.omit(Gap::Hidden, &std::mem::take(text))
            }
            Some(section) if !text.is_empty() && section.tokens.contains(&Token::Text) => {
                *text = section.around(text)
            }
            _ => {}
        }
    }

    /// The index of a number's section.
    fn choose(&self, number: f64) -> Option<usize> {
        let count = self.sections.len();
        let has_conditions = self.sections.iter().any(|one| one.condition.is_some());
        (0..count).find(|index| match (self.sections[*index].condition, index) {
            (Some(condition), _) => condition.evaluate(number),
            _ if index + 1 == count => true,
            (None, 0) => number > 0.0 || (number == 0.0 && count == 2 && !has_conditions),
            (None, _) => number < 0.0,
        })
    }

    /// Shows a number without its sign.
    fn show(&self, section: &Section, number: f64, plain: &str) -> Option<String> {
        let plain = plain.trim_start_matches('-');
        match &section.kind {
            Kind::Unknown => None,
            Kind::General => Some(section.around(&digits::general(plain, section.numerals)?)),
            Kind::Digits => Some(digits::place(plain, section)),
            Kind::Date => date::write(number, section, self.system),
            Kind::Library(format, [before, after]) => {
                let shown = format
                    .try_format(number.abs(), &FormatOptions::default())
                    .ok()?;
                Some([before, shown.trim(), after].concat())
            }
        }
    }

    fn iso_date(&self, number: f64) -> Option<String> {
        let shown = date::write(
            number,
            &section::parse("yyyy-mm-dd hh:mm:ss")[0],
            self.system,
        )?;
        Some(shown.trim_end_matches(" 00:00:00").to_owned())
    }

    /// Whether a negative number that is shown in this section needs a minus.
    fn lacks_sign(&self, index: usize, shown: &str) -> bool {
        let section = &self.sections[index];
        let is_zero = section.numerals.is_none() && !shown.contains(|c| matches!(c, '1'..='9'));
        let first = section
            .tokens
            .iter()
            .find(|token| **token != Token::Literal(' '));
        if is_zero || !section.has_digits() || first == Some(&Token::Literal('-')) {
            return false;
        }
        let is_for_negatives = match section.condition {
            Some(condition) => ![0.0, f64::MIN_POSITIVE, f64::MAX]
                .iter()
                .any(|n| condition.evaluate(*n)),
            None => index == 1 && (self.sections.len() > 2 || self.sections[0].condition.is_none()),
        };
        // Such as a bracket, or a word for a decrease. The section for zero often has a dash.
        let positive = &self.sections[usize::from(index == 0 && self.sections.len() > 1)];
        let is_sign = |c: char| {
            let is_shared = self.sections.len() > 1 && positive.literals().any(|other| other == c);
            !c.is_whitespace() && !UNITS.contains(c) && !is_shared
        };
        !(is_for_negatives && section.literals().any(is_sign))
    }
}

/// Shows one number whose format is not that of a cell, such as a point of a chart.
pub(super) fn show(stored: &str, code: &str) -> String {
    NumberFormat::new(code, false).number(stored, &mut Gaps::default())
}
