//! Finds numbers that a form has put into boxes, or that a program has printed with an exponent.

use super::PiiKind;
use super::amount::is_amount;
use super::digits::{MAX_PII_DIGITS, MIN_PII_DIGITS, PiiSpan};
use crate::view::ZeroPaddedPartialText;

/// Between the cells of a row: as Izar's readers write them, in Markdown, and pasted from a spreadsheet.
const CELL_SEPARATORS: [&str; 4] = ["; ", " | ", "|", "\t"];

/// A whole number that is written with an exponent.
pub struct ScientificNotationInteger {
    pub digits: Vec<u8>,
    /// The offset after its exponent.
    pub end: usize,
}

/// The number that begins with the single digit at `start`.
pub fn find_at(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<PiiSpan> {
    match view.at(start + 1) {
        b'.' => find_with_exponent(view, start, is_enabled),
        b',' if view.digit_count(start + 2) > 1 => find_with_exponent(view, start, is_enabled),
        b',' | b';' if view.at(start + 2) != b' ' => find_in_csv(view, start, is_enabled),
        _ => find_in_boxes(view, start, is_enabled),
    }
}

/// Expands the whole number at `start`, such as `1.3812345678E10`.
pub fn expand_exponent(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
) -> Option<ScientificNotationInteger> {
    let mark = start + 2 + view.digit_count(start + 2);
    if !matches!(view.at(start + 1), b'.' | b',') || !view.matches_at(mark, "e") {
        return None;
    }
    let exponent = mark + 1 + usize::from(view.at(mark + 1) == b'+');
    let end = exponent + view.digit_count(exponent);
    let power: u8 = str::from_utf8(view.slice(exponent..end))
        .ok()?
        .parse()
        .ok()?;
    let count = usize::from(power) + 1;

    let mut digits = [&[view.at(start)], view.slice(start + 2..mark)].concat();
    while digits.pop_if(|last| *last == b'0').is_some() {}
    // Programs drop the zeros at the end. With fewer digits it is a measurement, and names nobody.
    let is_precise = (count.min(15).saturating_sub(4)..=count).contains(&digits.len());
    digits.resize(count, b'0');
    (is_precise && (MIN_PII_DIGITS..=MAX_PII_DIGITS).contains(&count))
        .then_some(ScientificNotationInteger { digits, end })
}

fn find_with_exponent(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<PiiSpan> {
    let ScientificNotationInteger { digits, end } = expand_exponent(view, start)?;
    let kind = kind_of(&digits, is_enabled)
        .or_else(|| PiiKind::from_rounded_digits(&digits, is_enabled))?;
    (kind != PiiKind::Mobile || !is_amount(view, start..end, kind))
        .then_some(PiiSpan::new(kind, start..end))
}

fn find_in_boxes(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<PiiSpan> {
    let separator = CELL_SEPARATORS
        .iter()
        .find(|separator| view.matches_at(start + 1, separator))?;
    let step = 1 + separator.len();
    let mut digits = vec![view.at(start)];
    while digits.len() <= MAX_PII_DIGITS {
        let offset = start + step * digits.len();
        let is_box = view.matches_at(offset - separator.len(), separator)
            && (view.at(offset).is_ascii_digit()
                || digits.len() == 17 && view.matches_at(offset, "x"))
            && !view.at(offset + 1).is_ascii_alphanumeric();
        if !is_box {
            break;
        }
        digits.push(view.at(offset).to_ascii_lowercase());
        if digits.len() == 18
            && is_enabled(PiiKind::IdNumber)
            && PiiKind::IdNumber.is_valid(&digits)
        {
            return Some(PiiSpan::new(PiiKind::IdNumber, start..offset + 1));
        }
        if digits.ends_with(b"x") {
            return None;
        }
    }
    // The other checks are weak enough to pass somewhere in any long row of marks or scores.
    let is_in_row = start.checked_sub(step).is_some_and(|offset| {
        view.digit_count(offset) == 1
            && view.matches_at(offset + 1, separator)
            && !view.before(offset).is_ascii_digit()
    });
    let kind = kind_of(&digits, is_enabled).filter(|_| !is_in_row)?;
    Some(PiiSpan::new(
        kind,
        start..start + step * (digits.len() - 1) + 1,
    ))
}

/// Boxes in CSV, which a message carries as it is. Lists of figures look the same, so only an identity number
/// counts, and only where a row of single digits begins that is no array.
fn find_in_csv(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<PiiSpan> {
    let kind = PiiKind::IdNumber;
    let separator = view.at(start + 1);
    let last = start + 2 * 17;
    let is_box = |offset: usize| {
        view.at(offset).is_ascii_digit()
            && view.at(offset + 1) == separator
            && !view.before(offset).is_ascii_digit()
    };
    let is_in_row = view.before(start) == b'[' || start > 1 && is_box(start - 2);
    if !is_enabled(kind) || is_in_row || !(start..last).step_by(2).all(is_box) {
        return None;
    }
    let ends = matches!(view.at(last), b'0'..=b'9' | b'x' | b'X')
        && !view.at(last + 1).is_ascii_alphanumeric();
    let digits: Vec<u8> = (start..=last)
        .step_by(2)
        .map(|offset| view.at(offset).to_ascii_lowercase())
        .collect();
    (ends && kind.is_valid(&digits)).then_some(PiiSpan::new(kind, start..last + 1))
}

fn kind_of(digits: &[u8], is_enabled: &impl Fn(PiiKind) -> bool) -> Option<PiiKind> {
    PiiKind::ALL
        .into_iter()
        .find(|kind| is_enabled(*kind) && kind.is_valid(digits))
}
