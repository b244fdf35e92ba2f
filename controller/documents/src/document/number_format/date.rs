//! Writes dates and times, which a sheet stores as days since 1900 or 1904.

use ssfmt::date_serial::{serial_to_date, serial_to_weekday};
use ssfmt::{DateSystem, Locale};

use super::digits::localize_digits;
use super::section::{ChineseNumeralStyle, NumberFormatSection, NumberFormatToken};
use crate::document::numerals;

/// The day after 9999-12-31.
const DATE_SERIAL_LIMIT: f64 = 2_958_466.0;

const SECONDS_PER_DAY: u64 = 86_400;

/// Returns `None` for a number that is not a valid date.
pub(super) fn format_date(
    days: f64,
    section: &NumberFormatSection,
    system: DateSystem,
) -> Option<String> {
    if !(0.0..DATE_SERIAL_LIMIT).contains(&days) {
        return None;
    }
    // Rounding a time may lead into the next day, so it comes first.
    let is_time = |token: &NumberFormatToken| {
        matches!(
            token,
            NumberFormatToken::Date('h' | 's', _) | NumberFormatToken::Elapsed(..)
        )
    };
    let days = if section.count(is_time) > 0 {
        days
    } else {
        days.floor()
    };
    let decimals = section.count(|token| matches!(token, NumberFormatToken::Digit(_)));
    let ticks_per_second = 10_u64.pow(decimals as u32);
    let ticks = (days * (SECONDS_PER_DAY * ticks_per_second) as f64).round() as u64;
    let seconds = ticks / ticks_per_second;
    let fraction = format!("{:0decimals$}", ticks % ticks_per_second);
    let mut fraction = fraction.chars();

    let days = (seconds / SECONDS_PER_DAY) as f64;
    // Excel shows day 0 as 1900-01-00.
    let (year, month, day) = serial_to_date(days, system).unwrap_or((1900, 1, 0));
    let weekday = serial_to_weekday(days, system) as usize - 1;
    let hour = seconds / 3600 % 24;
    let has_am_pm = section.count(|token| matches!(token, NumberFormatToken::AmPm(_))) > 0;
    let names = Locale::en_us();

    let mut formatted = String::new();
    for (index, token) in section.tokens.iter().enumerate() {
        let number =
            |value: u64, width: usize| format_component(value, width.min(2), section.numerals);
        formatted += &match *token {
            NumberFormatToken::Date('y', ..=2) => {
                localize_digits(format!("{:02}", year % 100), section.numerals)
            }
            NumberFormatToken::Date('y', _) => localize_digits(year.to_string(), section.numerals),
            NumberFormatToken::Date('m', width @ ..=2) if is_minute(&section.tokens, index) => {
                number(seconds / 60 % 60, width)
            }
            NumberFormatToken::Date('m', width @ ..=2) => number(month.into(), width),
            NumberFormatToken::Date('m', 4) => {
                names.month_names_full[month as usize - 1].to_owned()
            }
            NumberFormatToken::Date('m', _) => {
                names.month_names_short[month as usize - 1].to_owned()
            }
            NumberFormatToken::Date('d', width @ ..=2) => number(day.into(), width),
            NumberFormatToken::Date('d', 3) => names.day_names_short[weekday].to_owned(),
            NumberFormatToken::Date('d', _) => names.day_names_full[weekday].to_owned(),
            NumberFormatToken::Date('a', width) => {
                let name = ["日", "一", "二", "三", "四", "五", "六"][weekday];
                [if width > 3 { "星期" } else { "" }, name].concat()
            }
            NumberFormatToken::Date('h', width) if has_am_pm => number((hour + 11) % 12 + 1, width),
            NumberFormatToken::Date('h', width) => number(hour, width),
            NumberFormatToken::Date(_, width) => number(seconds % 60, width),
            NumberFormatToken::Elapsed('h', width) => number(seconds / 3600, width),
            NumberFormatToken::Elapsed('m', width) => number(seconds / 60, width),
            NumberFormatToken::Elapsed(_, width) => number(seconds, width),
            NumberFormatToken::AmPm(names) => names[usize::from(hour >= 12)].to_owned(),
            NumberFormatToken::Digit(_) => fraction.next().into_iter().collect(),
            _ => token.as_literal().into_iter().collect(),
        };
    }
    Some(formatted)
}

/// An `m` is a month, unless it follows an hour or precedes a second.
fn is_minute(tokens: &[NumberFormatToken], index: usize) -> bool {
    let letter = |token: &NumberFormatToken| match token {
        NumberFormatToken::Date(letter, _) | NumberFormatToken::Elapsed(letter, _) => Some(*letter),
        _ => None,
    };
    tokens[..index].iter().rev().find_map(letter) == Some('h')
        || tokens[index + 1..].iter().find_map(letter) == Some('s')
}

fn format_component(value: u64, width: usize, numerals: Option<ChineseNumeralStyle>) -> String {
    match numerals {
        Some(ChineseNumeralStyle::Common) if value > 0 => {
            numerals::format_number(value as i64, "chineseCounting")
        }
        Some(ChineseNumeralStyle::Financial) if value > 0 => {
            numerals::format_number(value as i64, "chineseLegalSimplified")
        }
        _ => localize_digits(format!("{value:0width$}"), numerals),
    }
}
