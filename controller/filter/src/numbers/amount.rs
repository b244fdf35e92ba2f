//! Decides whether the text around some digits says that they are an amount. In doubt they are not.

use std::ops::Range;

use super::PiiKind;
use crate::view::ZeroPaddedPartialText;

/// These stand before or after a figure. `narrow` turns all currency signs but the dollar's into `¥`.
const CURRENCY_WORDS: &[&str] = &[
    "¥",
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
/// Currency words that only follow a figure.
const CURRENCY_SUFFIXES: &[&str] = &["元", "万元", "亿元", "yuan", "dollars", "euros"];
const MEASUREMENT_UNITS: &[&str] = &["毫克", "毫升", "mg", "ml", "mL", "kg", "IU", "CFU", "bytes"];
/// Before these words, a currency is not the beginning of a name, as it is in `元朗` and `USD account`.
const WORDS_AFTER_AMOUNTS: &[&str] = &[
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
const AMOUNT_LABELS: &[&str] = &[
    "金额", "总额", "余额", "合计", "共计", "总计", "amount", "total", "balance",
];

pub fn is_amount(view: &ZeroPaddedPartialText<'_>, digits: Range<usize>, kind: PiiKind) -> bool {
    let point = digits.end;
    let decimals = match view.at(point) {
        b'.' => view.digit_count(point + 1),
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
        && !(kind == PiiKind::Mobile && view.matches_at(point, ".00"))
        && !(view.at(end) == b'.' && view.digit_count(end + 1) > 0);

    let is_one_group = view.digit_count(digits.start) == digits.len();
    // In `500 RMB 138…`, the currency belongs to the figure before it.
    let follows_currency = word_before(view, digits.start, CURRENCY_WORDS)
        .or_else(|| dollar_sign_before(view, digits.start, end))
        .is_some_and(|start| !view.before(before_space(view, start)).is_ascii_digit());
    let colon = word_before(view, digits.start, &[":", "：", "为", "是"]).unwrap_or(digits.start);
    let has_label = word_before(view, colon, AMOUNT_LABELS).is_some();

    let unit = after_space(view, end);
    let is_round = view.slice(digits).ends_with(b"00000");
    let currency =
        word_at(view, unit, CURRENCY_WORDS).or_else(|| word_at(view, unit, CURRENCY_SUFFIXES));
    let has_currency = currency
        .is_some_and(|after| has_label || is_round && unit == end || ends_phrase(view, after));
    // In upper case, `ML` and `KG` are initials.
    let has_measure = word_at(view, unit, MEASUREMENT_UNITS).is_some_and(|after| {
        MEASUREMENT_UNITS
            .iter()
            .any(|word| word.as_bytes() == view.slice(unit..after))
    });
    has_cents
        || has_currency
        || has_measure
        || is_one_group && (follows_currency || has_label && has_decimals)
}

/// Where the dollar sign of an amount stands. The sign also ends a pattern, separates fields and encloses a formula. So
/// it counts only before a figure, alone or after a country's letters as in `HK$`, and without a second one after it.
fn dollar_sign_before(view: &ZeroPaddedPartialText<'_>, start: usize, end: usize) -> Option<usize> {
    let sign = word_before(view, start, &["$"])?;
    let word = view.slice(view.run_start(sign, |byte| byte.is_ascii_alphabetic())..sign);
    let is_country = word.len() <= 2 && word.iter().all(u8::is_ascii_uppercase);
    (is_country && view.at(end) != b'$').then_some(sign)
}

/// Whether the currency that ends at `end` belongs to no word or figure after it.
fn ends_phrase(view: &ZeroPaddedPartialText<'_>, end: usize) -> bool {
    let next = after_space(view, end);
    // U+4000 to U+9FFF are Chinese.
    let continues = view.at(next).is_ascii_alphanumeric() || matches!(view.at(next), 0xe4..=0xe9);
    // `元` never stands before its figure.
    let is_yuan = || word_before(view, end, CURRENCY_WORDS).is_none();
    !continues || next > end && is_yuan() || word_at(view, next, WORDS_AFTER_AMOUNTS).is_some()
}

/// If one of `words` stands at `offset`, returns its end.
fn word_at(view: &ZeroPaddedPartialText<'_>, offset: usize, words: &[&str]) -> Option<usize> {
    let is_whole = |end: &usize| {
        !view.before(*end).is_ascii_alphabetic()
            || !(view.at(*end).is_ascii_alphanumeric() || view.at(*end) == b'@')
    };
    let found = words.iter().filter(|word| view.matches_at(offset, word));
    found.map(|word| offset + word.len()).find(is_whole)
}

/// If one of `words` ends at `offset`, or a space before it, returns its beginning.
fn word_before(view: &ZeroPaddedPartialText<'_>, offset: usize, words: &[&str]) -> Option<usize> {
    words.iter().find_map(|word| {
        let start = before_space(view, offset).checked_sub(word.len())?;
        let is_inside =
            view.at(start).is_ascii_alphabetic() && view.before(start).is_ascii_alphabetic();
        (view.matches_at(start, word) && !is_inside).then_some(start)
    })
}

fn before_space(view: &ZeroPaddedPartialText<'_>, offset: usize) -> usize {
    offset - usize::from(view.before(offset) == b' ')
}

fn after_space(view: &ZeroPaddedPartialText<'_>, offset: usize) -> usize {
    offset + usize::from(view.at(offset) == b' ')
}
