//! Writes the digits of a number. It scales and rounds them as decimal text, so that 1.005 rounds up, as it
//! does in Excel, and long account numbers stay whole.

use super::section::{Numerals, Section, Token};
use crate::document::numerals;

/// Excel shows no more digits, which hides the errors of binary fractions.
const SIGNIFICANT: usize = 15;

/// A number without a format, and without an exponent.
pub(super) fn plain(stored: &str, number: f64) -> String {
    match stored.parse::<i128>() {
        Ok(1..) if !stored.starts_with(['0', '+']) => stored.to_owned(),
        Ok(whole) => whole.to_string(),
        _ if number == 0.0 => "0".to_owned(),
        _ if stored.len() <= SIGNIFICANT => number.to_string(),
        _ => {
            let rounded = format!("{number:.*e}", SIGNIFICANT - 1).parse().ok();
            rounded
                .filter(|rounded: &f64| rounded.is_finite())
                .unwrap_or(number)
                .to_string()
        }
    }
}

/// A plain number without its sign, as `General` shows it. Returns `None` if it is too large for Chinese.
pub(super) fn general(plain: &str, numerals: Option<Numerals>) -> Option<String> {
    let Some(numerals) = numerals else {
        return Some(plain.to_owned());
    };
    let (whole, fraction) = plain.split_at(plain.find('.').unwrap_or(plain.len()));
    let whole = numerals::amount(whole.parse().ok()?, numerals == Numerals::Financial)?;
    Some(whole + &one_by_one(fraction.replace('.', "点"), Some(numerals)))
}

/// Puts the digits of a plain number without its sign into the places of a section.
pub(super) fn place(plain: &str, section: &Section) -> String {
    let tokens = &section.tokens[..];
    let point = tokens.iter().position(|token| *token == Token::Point);
    let (before, after) = tokens.split_at(point.unwrap_or(tokens.len()));

    // Commas group the digits if they stand between them, and else each divides by 1000.
    let last_digit = tokens.iter().rposition(is_digit).unwrap_or(0);
    let commas = |tokens: &mut dyn Iterator<Item = &Token>| {
        tokens.take_while(|token| **token == Token::Comma).count()
    };
    let mut thousands = commas(&mut tokens[last_digit + 1..].iter());
    if last_digit > before.len() {
        thousands += commas(&mut before.iter().rev());
    }
    let is_grouped = before
        .windows(3)
        .any(|three| three[1] == Token::Comma && is_digit(&three[0]) && is_digit(&three[2]));
    let shift = 2 * isize::from(tokens.contains(&Token::Percent)) - 3 * thousands as isize;

    let decimals = after.iter().filter(|token| is_digit(token)).count();
    let digits = round(plain, shift + decimals as isize);
    let digits = format!("{digits:0>decimals$}");
    let (whole, fraction) = digits.split_at(digits.len() - decimals);
    let shown = write_whole(whole, before, is_grouped) + &write_fraction(fraction, after);
    one_by_one(shown, section.numerals)
}

/// The digits of `plain` × 10^`shift`, rounded half up to a whole number. Zero has none.
fn round(plain: &str, shift: isize) -> String {
    let (whole, fraction) = plain.split_once('.').unwrap_or((plain, ""));
    let Some(kept) = whole.len().checked_add_signed(shift) else {
        return String::new();
    };
    let all = whole
        .bytes()
        .chain(fraction.bytes())
        .chain(std::iter::repeat(b'0'));
    let mut digits: Vec<u8> = std::iter::once(b'0').chain(all.take(kept + 1)).collect();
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

/// Fills the places from the right. The first one takes all digits that are left.
fn write_whole(digits: &str, tokens: &[Token], is_grouped: bool) -> String {
    let places = tokens.iter().filter(|token| is_digit(token));
    let required = places
        .clone()
        .skip_while(|token| **token != Token::Digit('0'))
        .count();
    let digits = format!("{digits:0>required$}");
    let mut places_left = places.count();
    let mut rest = &digits[..];
    let mut shown = String::new();
    let mut write = |shown: &mut String, places_left: usize| {
        while rest.len() > places_left {
            *shown += &rest[..1];
            rest = &rest[1..];
            if is_grouped && !rest.is_empty() && rest.len().is_multiple_of(3) {
                shown.push(',');
            }
        }
    };
    for token in tokens {
        match token {
            Token::Digit(_) => {
                places_left -= 1;
                write(&mut shown, places_left);
            }
            Token::Comma => {}
            other => shown.extend(other.sign()),
        }
    }
    // A format such as `.00` has no place for them.
    write(&mut shown, 0);
    shown
}

/// Fills the places from the left. Zeros at the end need a `0`.
fn write_fraction(digits: &str, tokens: &[Token]) -> String {
    let places: Vec<_> = tokens.iter().filter(|token| is_digit(token)).collect();
    let required = places
        .iter()
        .rposition(|token| **token == Token::Digit('0'));
    let count = digits
        .trim_end_matches('0')
        .len()
        .max(required.map_or(0, |last| last + 1));
    let mut rest = digits[..count].chars();
    let mut shown = String::new();
    for token in tokens {
        match token {
            Token::Digit(_) => shown.extend(rest.next()),
            Token::Point if count == 0 && !places.is_empty() => {}
            Token::Comma => {}
            other => shown.extend(other.sign()),
        }
    }
    shown
}

/// Replaces each digit with its Chinese sign, if the format asks for those.
pub(super) fn one_by_one(text: String, numerals: Option<Numerals>) -> String {
    let signs = match numerals {
        None => return text,
        Some(Numerals::Common) => "〇一二三四五六七八九",
        Some(Numerals::Financial) => numerals::FINANCIAL_DIGITS,
    };
    let spell = |c: char| {
        c.to_digit(10)
            .and_then(|digit| signs.chars().nth(digit as usize))
    };
    text.chars().map(|c| spell(c).unwrap_or(c)).collect()
}

fn is_digit(token: &Token) -> bool {
    matches!(token, Token::Digit(_))
}
