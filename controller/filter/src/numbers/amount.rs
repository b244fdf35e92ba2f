//! Decides whether the text around some digits says that they are an amount. In doubt they are not.

use std::ops::Range;

use super::NumberKind;
use crate::view::View;

/// These stand before or after a figure. `narrow` turns all currency signs into `$`.
const CURRENCIES: &[&str] = &[
    "$",
    "人民币",
    "港币",
    "美金",
    "美元",
    "港元",
    "欧元",
    "日元",
    "英镑",
    "rmb",
    "cny",
    "cnh",
    "usd",
    "hkd",
    "twd",
    "eur",
    "gbp",
    "jpy",
    "krw",
    "sgd",
    "aud",
    "cad",
    "chf",
];
/// These only follow it.
const MONEY: &[&str] = &["元", "万元", "亿元", "yuan", "dollars", "euros"];
const MEASURES: &[&str] = &["毫克", "毫升", "mg", "ml", "mL", "kg", "IU", "CFU", "bytes"];
/// Before these, a currency is not the beginning of a name, as it is in `元朗` and `USD account`.
const SEQUELS: &[&str] = &[
    "整",
    "的",
    "人民币",
    "左右",
    "以上",
    "以下",
    "以内",
    "至",
    "到",
    "用于",
    "in",
    "to",
    "for",
    "from",
    "and",
    "or",
    "per",
    "was",
    "is",
];
const LABELS: &[&str] = &[
    "金额", "总额", "余额", "合计", "共计", "总计", "amount", "total", "balance",
];

pub fn is_amount(view: &View<'_>, digits: Range<usize>, kind: NumberKind) -> bool {
    let point = digits.end;
    let decimals = match view.at(point) {
        b'.' => view.digits(point + 1),
        _ => 0,
    };
    // More digits are the next number.
    let has_decimals = matches!(decimals, 1..=6);
    let end = if has_decimals {
        point + 1 + decimals
    } else {
        point
    };
    // Spreadsheets add `.00` to telephone numbers, and `.12.139…` is the next item of a list.
    let has_cents = decimals == 2
        && !(kind == NumberKind::Mobile && view.has(point, ".00"))
        && !(view.at(end) == b'.' && view.digits(end + 1) > 0);

    let is_one_group = view.digits(digits.start) == digits.len();
    // In `500 RMB 138…`, the currency belongs to the figure before it.
    let follows_currency = word_before(view, digits.start, CURRENCIES)
        .is_some_and(|start| !view.before(before_space(view, start)).is_ascii_digit());
    let colon = word_before(view, digits.start, &[":", "：", "为", "是"]).unwrap_or(digits.start);
    let has_label = word_before(view, colon, LABELS).is_some();

    let unit = after_space(view, end);
    let is_round = view.slice(digits).ends_with(b"00000");
    let currency = word_at(view, unit, CURRENCIES).or_else(|| word_at(view, unit, MONEY));
    let has_currency = currency
        .is_some_and(|after| has_label || is_round && unit == end || ends_phrase(view, after));
    // In upper case, `ML` and `KG` are initials.
    let has_measure = word_at(view, unit, MEASURES).is_some_and(|after| {
        MEASURES
            .iter()
            .any(|word| word.as_bytes() == view.slice(unit..after))
    });
    has_cents
        || has_currency
        || has_measure
        || is_one_group && (follows_currency || has_label && has_decimals)
}

/// Whether the currency that ends at a place belongs to no word or figure after it.
fn ends_phrase(view: &View<'_>, end: usize) -> bool {
    let next = after_space(view, end);
    // U+4000 to U+9FFF are Chinese.
    let goes_on = view.at(next).is_ascii_alphanumeric() || matches!(view.at(next), 0xe4..=0xe9);
    // `元` never stands before its figure.
    let is_yuan = || word_before(view, end, CURRENCIES).is_none();
    !goes_on || next > end && is_yuan() || word_at(view, next, SEQUELS).is_some()
}

/// The end of the one of `words` that stands at a place.
fn word_at(view: &View<'_>, place: usize, words: &[&str]) -> Option<usize> {
    let is_whole = |end: &usize| {
        !view.before(*end).is_ascii_alphabetic()
            || !(view.at(*end).is_ascii_alphanumeric() || view.at(*end) == b'@')
    };
    let found = words.iter().filter(|word| view.has(place, word));
    found.map(|word| place + word.len()).find(is_whole)
}

/// The beginning of the one of `words` that ends at a place, or a space before it.
fn word_before(view: &View<'_>, place: usize, words: &[&str]) -> Option<usize> {
    words.iter().find_map(|word| {
        let start = before_space(view, place).checked_sub(word.len())?;
        let is_inside =
            view.at(start).is_ascii_alphabetic() && view.before(start).is_ascii_alphabetic();
        (view.has(start, word) && !is_inside).then_some(start)
    })
}

fn before_space(view: &View<'_>, place: usize) -> usize {
    place - usize::from(view.before(place) == b' ')
}

fn after_space(view: &View<'_>, place: usize) -> usize {
    place + usize::from(view.at(place) == b' ')
}
