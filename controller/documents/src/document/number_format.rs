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

use super::warnings::{WarningCollector, WarningKind};
use section::{NumberFormatSection, NumberFormatSectionKind, NumberFormatToken};

/// Excel's limit on the length of a format code.
const MAX_NUMBER_FORMAT_CODE_CHARS: usize = 255;

/// Literals that say nothing about a number's sign.
const CURRENCY_AND_UNIT_CHARS: &str = "¥￥$€£%元万亿千百KMkm.,";

#[derive(Default)]
pub(super) struct CellNumberFormat {
    /// The sections for positive numbers, negative ones and zero, unless they have conditions. Without sections,
    /// numbers are plain.
    sections: Vec<NumberFormatSection>,
    text_section: Option<NumberFormatSection>,
    date_system: DateSystem,
    /// Whether a colour may replace that of the cell's font.
    pub has_colour: bool,
}

impl CellNumberFormat {
    pub fn new(code: &str, counts_from_1904: bool) -> Self {
        let mut sections = match code.chars().count() {
            0 => Vec::new(),
            1..=MAX_NUMBER_FORMAT_CODE_CHARS => section::parse(code),
            _ => vec![NumberFormatSection::default()],
        };
        let has_fourth = sections.len() == 4;
        let text_section =
            sections.pop_if(|last| has_fourth || last.tokens.contains(&NumberFormatToken::Text));
        Self {
            sections,
            text_section,
            date_system: if counts_from_1904 {
                DateSystem::Date1904
            } else {
                DateSystem::Date1900
            },
            has_colour: code.contains('['),
        }
    }

    /// Formats a number, given as the file stores it. Text that is not a number stays as it is.
    pub fn format_number(&self, stored: &str, warnings: &mut WarningCollector) -> String {
        let stored = stored.trim();
        let Some(number) = stored
            .parse()
            .ok()
            .filter(|number: &f64| number.is_finite())
        else {
            return stored.to_owned();
        };
        let plain = digits::format_plain(stored, number);
        if self.sections.is_empty() {
            return plain;
        }

        let index = self.select_section(number);
        let formatted =
            index.and_then(|index| self.format_magnitude(&self.sections[index], number, &plain));
        let (Some(index), Some(formatted)) = (index, formatted) else {
            warnings.add(WarningKind::NumberFormats, 1);
            let section = index.map(|index| &self.sections[index]);
            let date = section.filter(|section| section.is_date() && !section.has_digits());
            return date.and_then(|_| self.iso_date(number)).unwrap_or(plain);
        };
        match formatted.trim() {
            "" if number == 0.0 || self.sections[index].has_digits() => "0".to_owned(),
            "" => {
                warnings.add_characters(WarningKind::HiddenText, &plain);
                String::new()
            }
            formatted if number < 0.0 && self.needs_minus(index, formatted) => {
                format!("-{formatted}")
            }
            formatted => formatted.to_owned(),
        }
    }

    /// Adds what the format puts around a text, or hides it.
    pub fn apply_to_text(&self, text: &mut String, warnings: &mut WarningCollector) {
        match &self.text_section {
            Some(section) if section.tokens.is_empty() => {
                warnings.add_characters(WarningKind::HiddenText, &std::mem::take(text))
            }
            Some(section)
                if !text.is_empty() && section.tokens.contains(&NumberFormatToken::Text) =>
            {
                *text = section.substitute(text)
            }
            _ => {}
        }
    }

    /// The index of a number's section.
    fn select_section(&self, number: f64) -> Option<usize> {
        let count = self.sections.len();
        let has_conditions = self
            .sections
            .iter()
            .any(|section| section.condition.is_some());
        (0..count).find(|index| match (self.sections[*index].condition, index) {
            (Some(condition), _) => condition.evaluate(number),
            _ if index + 1 == count => true,
            (None, 0) => number > 0.0 || (number == 0.0 && count == 2 && !has_conditions),
            (None, _) => number < 0.0,
        })
    }

    /// Formats a number without its sign.
    fn format_magnitude(
        &self,
        section: &NumberFormatSection,
        number: f64,
        plain: &str,
    ) -> Option<String> {
        let plain = plain.trim_start_matches('-');
        match &section.kind {
            NumberFormatSectionKind::Unknown => None,
            NumberFormatSectionKind::General => {
                Some(section.substitute(&digits::format_general(plain, section.numerals)?))
            }
            NumberFormatSectionKind::Digits => Some(digits::fill_placeholders(plain, section)),
            NumberFormatSectionKind::Date => date::format_date(number, section, self.date_system),
            NumberFormatSectionKind::FractionOrScientific(format, [before, after]) => {
                let formatted = format
                    .try_format(number.abs(), &FormatOptions::default())
                    .ok()?;
                Some([before, formatted.trim(), after].concat())
            }
        }
    }

    fn iso_date(&self, number: f64) -> Option<String> {
        let formatted = date::format_date(
            number,
            &section::parse("yyyy-mm-dd hh:mm:ss")[0],
            self.date_system,
        )?;
        Some(formatted.trim_end_matches(" 00:00:00").to_owned())
    }

    /// Whether a negative number that is shown in this section needs a minus.
    fn needs_minus(&self, index: usize, formatted: &str) -> bool {
        let section = &self.sections[index];
        let is_zero = section.numerals.is_none() && !formatted.contains(|c| matches!(c, '1'..='9'));
        let first = section
            .tokens
            .iter()
            .find(|token| **token != NumberFormatToken::Literal(' '));
        if is_zero || !section.has_digits() || first == Some(&NumberFormatToken::Literal('-')) {
            return false;
        }
        let is_for_negatives = match section.condition {
            Some(condition) => ![0.0, f64::MIN_POSITIVE, f64::MAX]
                .iter()
                .any(|n| condition.evaluate(*n)),
            None => index == 1 && (self.sections.len() > 2 || self.sections[0].condition.is_none()),
        };
        // A sign is a literal such as a bracket, or a word for a decrease. The section for zero often has a dash.
        let positive = &self.sections[usize::from(index == 0 && self.sections.len() > 1)];
        let is_sign = |c: char| {
            let is_shared = self.sections.len() > 1 && positive.literals().any(|other| other == c);
            !c.is_whitespace() && !CURRENCY_AND_UNIT_CHARS.contains(c) && !is_shared
        };
        !(is_for_negatives && section.literals().any(is_sign))
    }
}

/// Formats one number whose format is not that of a cell, such as a point of a chart.
pub(super) fn format_with_code(stored: &str, code: &str) -> String {
    CellNumberFormat::new(code, false).format_number(stored, &mut WarningCollector::default())
}
