//! Writes the digits of a number. It scales and rounds them as decimal text, so that 1.005 rounds up, as it
//! does in Excel, and long account numbers stay whole.

use super::section::{ChineseNumeralStyle, NumberFormatSection, NumberFormatToken};
use crate::document::numerals;

/// Excel shows no more digits, which hides the errors of binary fractions.
const MAX_SIGNIFICANT_DIGITS: usize = 15;

/// A number without a format, and without an exponent.
pub(super) fn format_plain(stored: &str, number: f64) -> String {
    match stored.parse::<i128>() {
        Ok(1..) if !stored.starts_with(['0', '+']) => stored.to_owned(),
        Ok(integer) => integer.to_string(),
        _ if number == 0.0 => "0".to_owned(),
        _ if stored.len() <= MAX_SIGNIFICANT_DIGITS => number.to_string(),
        _ => {
            let rounded = format!("{number:.*e}", MAX_SIGNIFICANT_DIGITS - 1)
                .parse()
                .ok();
            rounded
                .filter(|rounded: &f64| rounded.is_finite())
                .unwrap_or(number)
                .to_string()
        }
    }
}

/// A plain number without its sign, as `General` shows it. Returns `None` if it is too large for Chinese.
pub(super) fn format_general(plain: &str, numerals: Option<ChineseNumeralStyle>) -> Option<String> {
    let Some(numerals) = numerals else {
        return Some(plain.to_owned());
    };
    let (integer, fraction) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let integer = numerals::chinese_amount(
        integer.parse().ok()?,
        numerals == ChineseNumeralStyle::Financial,
    )?;
    Some(integer + &localize_digits(fraction.replace('.', "点"), Some(numerals)))
}

/// Puts the digits of a plain number without its sign into the digit placeholders of a section.
pub(super) fn fill_placeholders(plain: &str, section: &NumberFormatSection) -> String {
    let tokens = &section.tokens[..];
    let point = tokens
        .iter()
        .position(|token| *token == NumberFormatToken::Point);
    let (before, after) = tokens.split_at(point.unwrap_or(tokens.len()));

    // Commas group the digits if they stand between them, and else each divides by 1000.
    let last_digit = tokens.iter().rposition(is_placeholder).unwrap_or(0);
    let commas = |tokens: &mut dyn Iterator<Item = &NumberFormatToken>| {
        tokens
            .take_while(|token| **token == NumberFormatToken::Comma)
            .count()
    };
    let mut thousands = commas(&mut tokens[last_digit + 1..].iter());
    if last_digit > before.len() {
        thousands += commas(&mut before.iter().rev());
    }
    let is_grouped = before.windows(3).any(|three| {
        three[1] == NumberFormatToken::Comma
            && is_placeholder(&three[0])
            && is_placeholder(&three[2])
    });
    let shift =
        2 * isize::from(tokens.contains(&NumberFormatToken::Percent)) - 3 * thousands as isize;

    let decimals = after.iter().filter(|token| is_placeholder(token)).count();
    let digits = scale_and_round(plain, shift + decimals as isize);
    let digits = format!("{digits:0>decimals$}");
    let (integer, fraction) = digits.split_at(digits.len() - decimals);
    let formatted =
        format_integer_part(integer, before, is_grouped) + &format_fraction_part(fraction, after);
    localize_digits(formatted, section.numerals)
}

/// The digits of `plain` × 10^`shift`, rounded half up to a whole number. Zero has none.
fn scale_and_round(plain: &str, shift: isize) -> String {
    let (integer, fraction) = plain.split_once('.').unwrap_or((plain, ""));
    let Some(kept_digits) = integer.len().checked_add_signed(shift) else {
        return String::new();
    };
    let all = integer
        .bytes()
        .chain(fraction.bytes())
        .chain(std::iter::repeat(b'0'));
    let mut digits: Vec<u8> = std::iter::once(b'0')
        .chain(all.take(kept_digits + 1))
        .collect();
    if digits.pop() >= Some(b'5') {
        for digit in digits.iter_mut().rev() {
            *digit = if *digit == b'9' { b'0' } else { *digit + 1 };
            if *digit != b'0' {
                break;
            }
        }
    }
    digits
        .into_iter()
        .map(char::from)
        .skip_while(|digit| *digit == '0')
        .collect()
}

/// Fills the placeholders from the right. The first one takes all digits that are left.
fn format_integer_part(digits: &str, tokens: &[NumberFormatToken], is_grouped: bool) -> String {
    let placeholders = tokens.iter().filter(|token| is_placeholder(token));
    let required = placeholders
        .clone()
        .skip_while(|token| **token != NumberFormatToken::Digit('0'))
        .count();
    let digits = format!("{digits:0>required$}");
    let mut placeholders_left = placeholders.count();
    let mut rest = &digits[..];
    let mut formatted = String::new();
    let mut write = |formatted: &mut String, placeholders_left: usize| {
        while rest.len() > placeholders_left {
            *formatted += &rest[..1];
            rest = &rest[1..];
            if is_grouped && !rest.is_empty() && rest.len().is_multiple_of(3) {
                formatted.push(',');
            }
        }
    };
    for token in tokens {
        match token {
            NumberFormatToken::Digit(_) => {
                placeholders_left -= 1;
                write(&mut formatted, placeholders_left);
            }
            NumberFormatToken::Comma => {}
            other => formatted.extend(other.as_literal()),
        }
    }
    // A format such as `.00` has no placeholder for the remaining digits.
    write(&mut formatted, 0);
    formatted
}

/// Fills the placeholders from the left. A trailing zero is shown only for a `0` placeholder.
fn format_fraction_part(digits: &str, tokens: &[NumberFormatToken]) -> String {
    let placeholders: Vec<_> = tokens
        .iter()
        .filter(|token| is_placeholder(token))
        .collect();
    let required = placeholders
        .iter()
        .rposition(|token| **token == NumberFormatToken::Digit('0'));
    let count = digits
        .trim_end_matches('0')
        .len()
        .max(required.map_or(0, |last| last + 1));
    let mut rest = digits[..count].chars();
    let mut formatted = String::new();
    for token in tokens {
        match token {
            NumberFormatToken::Digit(_) => formatted.extend(rest.next()),
            NumberFormatToken::Point if count == 0 && !placeholders.is_empty() => {}
            NumberFormatToken::Comma => {}
            other => formatted.extend(other.as_literal()),
        }
    }
    formatted
}

/// Replaces each digit with its Chinese character, if the format asks for those.
pub(super) fn localize_digits(text: String, numerals: Option<ChineseNumeralStyle>) -> String {
    let characters = match numerals {
        None => return text,
        Some(ChineseNumeralStyle::Common) => "〇一二三四五六七八九",
        Some(ChineseNumeralStyle::Financial) => numerals::FINANCIAL_CHINESE_DIGITS,
    };
    let spell = |c: char| {
        c.to_digit(10)
            .and_then(|digit| characters.chars().nth(digit as usize))
    };
    text.chars().map(|c| spell(c).unwrap_or(c)).collect()
}

fn is_placeholder(token: &NumberFormatToken) -> bool {
    matches!(token, NumberFormatToken::Digit(_))
}
