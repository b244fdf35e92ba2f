//! Writes dates and times, which a sheet stores as days since 1900 or 1904.

use ssfmt::date_serial::{serial_to_date, serial_to_weekday};
use ssfmt::{DateSystem, Locale};

use super::digits::one_by_one;
use super::section::{Numerals, Section, Token};
use crate::document::numerals;

/// The day after 9999-12-31.
const END: f64 = 2_958_466.0;

const DAY_SECONDS: u64 = 86_400;

/// Returns `None` for a number that is no date.
pub(super) fn write(days: f64, section: &Section, system: DateSystem) -> Option<String> {
    if !(0.0..END).contains(&days) {
        return None;
    }
    // Rounding a time may lead into the next day, so it comes first.
    let is_time = |token: &Token| matches!(token, Token::Date('h' | 's', _) | Token::Elapsed(..));
    let days = if section.count(is_time) > 0 {
        days
    } else {
        days.floor()
    };
    let decimals = section.count(|token| matches!(token, Token::Digit(_)));
    let ticks_per_second = 10_u64.pow(decimals as u32);
    let ticks = (days * (DAY_SECONDS * ticks_per_second) as f64).round() as u64;
    let seconds = ticks / ticks_per_second;
    let fraction = format!("{:0decimals$}", ticks % ticks_per_second);
    let mut fraction = fraction.chars();

    let days = (seconds / DAY_SECONDS) as f64;
    // Excel shows day 0 as 1900-01-00.
    let (year, month, day) = serial_to_date(days, system).unwrap_or((1900, 1, 0));
    let weekday = serial_to_weekday(days, system) as usize - 1;
    let hour = seconds / 3600 % 24;
    let has_half_days = section.count(|token| matches!(token, Token::HalfDay(_))) > 0;
    let names = Locale::en_us();

    let mut shown = String::new();
    for (index, token) in section.tokens.iter().enumerate() {
        let number = |value: u64, width: usize| spell(value, width.min(2), section.numerals);
        shown += &match *token {
            Token::Date('y', ..=2) => one_by_one(format!("{:02}", year % 100), section.numerals),
            Token::Date('y', _) => one_by_one(year.to_string(), section.numerals),
            Token::Date('m', width @ ..=2) if is_minute(&section.tokens, index) => {
                number(seconds / 60 % 60, width)
            }
            Token::Date('m', width @ ..=2) => number(month.into(), width),
            Token::Date('m', 4) => names.month_names_full[month as usize - 1].to_owned(),
            Token::Date('m', _) => names.month_names_short[month as usize - 1].to_owned(),
            Token::Date('d', width @ ..=2) => number(day.into(), width),
            Token::Date('d', 3) => names.day_names_short[weekday].to_owned(),
            Token::Date('d', _) => names.day_names_full[weekday].to_owned(),
            Token::Date('a', width) => {
                let name = ["日", "一", "二", "三", "四", "五", "六"][weekday];
                [if width > 3 { "星期" } else { "" }, name].concat()
            }
            Token::Date('h', width) if has_half_days => number((hour + 11) % 12 + 1, width),
            Token::Date('h', width) => number(hour, width),
            Token::Date(_, width) => number(seconds % 60, width),
            Token::Elapsed('h', width) => number(seconds / 3600, width),
            Token::Elapsed('m', width) => number(seconds / 60, width),
            Token::Elapsed(_, width) => number(seconds, width),
            Token::HalfDay(names) => names[usize::from(hour >= 12)].to_owned(),
            Token::Digit(_) => fraction.next().into_iter().collect(),
            _ => token.sign().into_iter().collect(),
        };
    }
    Some(shown)
}

/// An `m` is a month, unless it follows an hour or precedes a second.
fn is_minute(tokens: &[Token], index: usize) -> bool {
    let letter = |token: &Token| match token {
        Token::Date(letter, _) | Token::Elapsed(letter, _) => Some(*letter),
        _ => None,
    };
    tokens[..index].iter().rev().find_map(letter) == Some('h')
        || tokens[index + 1..].iter().find_map(letter) == Some('s')
}

fn spell(value: u64, width: usize, numerals: Option<Numerals>) -> String {
    match numerals {
        Some(Numerals::Common) if value > 0 => numerals::write(value as i64, "chineseCounting"),
        Some(Numerals::Financial) if value > 0 => {
            numerals::write(value as i64, "chineseLegalSimplified")
        }
        _ => one_by_one(format!("{value:0width$}"), numerals),
    }
}
