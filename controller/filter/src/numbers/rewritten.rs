//! Finds numbers that a form has put into boxes, or that a program has printed with an exponent.

use super::NumberKind;
use super::amount::is_amount;
use super::digits::{FEWEST, Found, MOST};
use crate::view::View;

/// Between the cells of a row: as Izar's readers write them, in Markdown, and pasted from a spreadsheet.
const BORDERS: [&str; 4] = ["; ", " | ", "|", "\t"];

/// The number that begins with the single digit at `start`.
pub fn at(view: &View<'_>, start: usize, is_wanted: &impl Fn(NumberKind) -> bool) -> Option<Found> {
    match view.at(start + 1) {
        b'.' => with_exponent(view, start, is_wanted),
        b',' if view.digits(start + 2) > 1 => with_exponent(view, start, is_wanted),
        b',' | b';' if view.at(start + 2) != b' ' => in_csv(view, start, is_wanted),
        _ => in_boxes(view, start, is_wanted),
    }
}

/// The digits of the whole number at `start`, such as `1.3812345678E10`, and its end.
pub fn expand(view: &View<'_>, start: usize) -> Option<(Vec<u8>, usize)> {
    let mark = start + 2 + view.digits(start + 2);
    if !matches!(view.at(start + 1), b'.' | b',') || !view.has(mark, "e") {
        return None;
    }
    let exponent = mark + 1 + usize::from(view.at(mark + 1) == b'+');
    let end = exponent + view.digits(exponent);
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
    (is_precise && (FEWEST..=MOST).contains(&count)).then_some((digits, end))
}

fn with_exponent(
    view: &View<'_>,
    start: usize,
    is_wanted: &impl Fn(NumberKind) -> bool,
) -> Option<Found> {
    let (digits, end) = expand(view, start)?;
    let kind =
        kind_of(&digits, is_wanted).or_else(|| NumberKind::of_rounded(&digits, is_wanted))?;
    (kind != NumberKind::Mobile || !is_amount(view, start..end, kind)).then_some((kind, start..end))
}

fn in_boxes(
    view: &View<'_>,
    start: usize,
    is_wanted: &impl Fn(NumberKind) -> bool,
) -> Option<Found> {
    let border = BORDERS.iter().find(|border| view.has(start + 1, border))?;
    let step = 1 + border.len();
    let mut digits = vec![view.at(start)];
    while digits.len() <= MOST {
        let place = start + step * digits.len();
        let is_box = view.has(place - border.len(), border)
            && (view.at(place).is_ascii_digit() || digits.len() == 17 && view.has(place, "x"))
            && !view.at(place + 1).is_ascii_alphanumeric();
        if !is_box {
            break;
        }
        digits.push(view.at(place).to_ascii_lowercase());
        if digits.len() == 18
            && is_wanted(NumberKind::Identity)
            && NumberKind::Identity.accepts(&digits)
        {
            return Some((NumberKind::Identity, start..place + 1));
        }
        if digits.ends_with(b"x") {
            return None;
        }
    }
    // The other checks are weak enough to pass somewhere in any long row of marks or scores.
    let is_in_row = start.checked_sub(step).is_some_and(|place| {
        view.digits(place) == 1
            && view.has(place + 1, border)
            && !view.before(place).is_ascii_digit()
    });
    let kind = kind_of(&digits, is_wanted).filter(|_| !is_in_row)?;
    Some((kind, start..start + step * (digits.len() - 1) + 1))
}

/// Boxes in CSV, which a message carries as it is. Lists of figures look the same, so only an identity number
/// counts, and only where a row of single digits begins that is no array.
fn in_csv(view: &View<'_>, start: usize, is_wanted: &impl Fn(NumberKind) -> bool) -> Option<Found> {
    let (kind, border, last) = (NumberKind::Identity, view.at(start + 1), start + 2 * 17);
    let is_box = |place: usize| {
        view.at(place).is_ascii_digit()
            && view.at(place + 1) == border
            && !view.before(place).is_ascii_digit()
    };
    let is_in_row = view.before(start) == b'[' || start > 1 && is_box(start - 2);
    if !is_wanted(kind) || is_in_row || !(start..last).step_by(2).all(is_box) {
        return None;
    }
    let ends = matches!(view.at(last), b'0'..=b'9' | b'x' | b'X')
        && !view.at(last + 1).is_ascii_alphanumeric();
    let digits: Vec<u8> = (start..=last)
        .step_by(2)
        .map(|place| view.at(place).to_ascii_lowercase())
        .collect();
    (ends && kind.accepts(&digits)).then_some((kind, start..last + 1))
}

fn kind_of(digits: &[u8], is_wanted: &impl Fn(NumberKind) -> bool) -> Option<NumberKind> {
    NumberKind::ALL
        .into_iter()
        .find(|kind| is_wanted(*kind) && kind.accepts(digits))
}
