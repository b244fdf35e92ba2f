//! Whether an answer meets the expected one. Pure.
//!
//! Texts are compared as sequences of words, numbers and Chinese characters. So `4` is not found in `14`,
//! `-4` or `4.5`, and `no` not in `know`.

use clap::ValueEnum;
use icu_normalizer::ComposingNormalizerBorrowed;

const CHINESE_NUMERALS: &str = "零〇一二两三四五六七八九十百千万亿";

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum AnswerMatchRule {
    /// The expected words appear anywhere in it
    Contains,
    /// It begins with them; for yes or no, and for choices
    Starts,
    /// It has no other words
    Exact,
}

impl AnswerMatchRule {
    pub fn is_met(self, expected: &str, answer: &str) -> bool {
        let mut expected_units = split_units(expected);
        let mut answer_units = split_units(answer);
        if expected_units.is_empty() {
            return answer == expected;
        }
        // 四 (4) is not found in 十四 (14).
        let is_numeral = |c: char| CHINESE_NUMERALS.contains(c);
        let mut numbers = answer.split(|c: char| !is_numeral(c));
        if expected.chars().all(is_numeral) && !numbers.any(|number| number == expected) {
            return false;
        }
        // The choice "A" is not the article.
        let is_choice = expected_units == ["A"] && answer_units.len() > 1;
        if !is_choice {
            expected_units
                .iter_mut()
                .chain(&mut answer_units)
                .for_each(|unit| *unit = unit.to_lowercase());
        }
        match self {
            Self::Contains => answer_units
                .windows(expected_units.len())
                .any(|part| part == expected_units),
            Self::Starts => answer_units.starts_with(&expected_units),
            Self::Exact => answer_units == expected_units,
        }
    }
}

/// Splits a text into the units that are compared: words, normalized numbers and single characters.
fn split_units(text: &str) -> Vec<String> {
    // A Chinese comma never groups digits.
    let text = text.replace('，', " ").replace(['−', '–'], "-");
    // Models write Markdown's headings, and LaTeX's `1{,}000`.
    let text = text.trim_start_matches('#').replace("{,}", ",");
    let text = ComposingNormalizerBorrowed::new_nfkc().normalize(&text);
    let mut units = Vec::new();
    let mut rest: &str = &text;
    while let Some(first) = rest.chars().next() {
        let mut length = first.len_utf8();
        let before = &text[..text.len() - rest.len()];
        // `.5` is a fraction, but not in `No.5`.
        let is_bare_fraction = first == '.'
            && number_length(rest) > 0
            && (before.is_empty() || before.ends_with([' ', '\n', '-', '=', '(', '$']));
        if first.is_ascii_digit() || is_bare_fraction {
            // In `3-4` and `COVID-19`, it is a hyphen.
            let before_sign = before.strip_suffix('-');
            let is_negative = before_sign
                .is_some_and(|text| !text.ends_with(|c: char| c.is_ascii_alphanumeric()));
            length = number_length(rest);
            units.push(normalize_number(&rest[..length], is_negative));
        } else if is_word_letter(first) {
            length = rest.find(|c| !is_word_letter(c)).unwrap_or(rest.len());
            units.push(rest[..length].to_owned());
        } else if first.is_alphanumeric() || "+#%<>≤≥".contains(first) {
            units.push(first.to_string());
        }
        rest = &rest[length..];
    }
    units
}

/// A letter of a script that puts spaces between words: not Thai, Chinese, Japanese or Korean.
fn is_word_letter(c: char) -> bool {
    c.is_alphabetic() && c < '\u{2e80}' && !('\u{e00}'..='\u{eff}').contains(&c)
}

/// The length of the number at the start, with its groups of thousands and its decimals.
fn number_length(text: &str) -> usize {
    let digits = |from: usize| {
        text.bytes()
            .skip(from)
            .take_while(u8::is_ascii_digit)
            .count()
    };
    let mut length = digits(0);
    loop {
        match (text.as_bytes().get(length), digits(length + 1)) {
            (Some(b','), more @ 3) | (Some(b'.'), more @ 1..) => length += 1 + more,
            _ => return length,
        }
    }
}

fn normalize_number(written: &str, is_negative: bool) -> String {
    let digits = match written.matches('.').count() {
        1 => written.trim_end_matches('0').trim_end_matches('.'),
        _ => written,
    };
    let sign = if is_negative { "-" } else { "" };
    let zero = if written.starts_with('.') { "0" } else { "" };
    format!("{sign}{zero}{}", digits.replace(',', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spelling_does_not_count_but_every_word_and_digit_does() {
        for (expected, answer, is_met) in [
            ("new york", "It is **New  York**.", true),
            ("1000", "About 1,000.00 km", true),
            ("500 mg", "每次５００mg。", true),
            ("北京", "首都是北京市。", true),
            ("café", "Cafe\u{301}", true),
            ("4", "3-4 days", true),
            ("4", "14, -4, 4.5, 0.4 or 4,000", false),
            ("4", ".4 or –4", false),
            ("0.5", "Take .50 mg", true),
            ("5", "No.5", true),
            ("1000", r"\boxed{1{,}000}", true),
            ("四", "十四或四十", false),
            ("四", "是四。一般如此", true),
            ("张三", "张三一直在", true),
            ("no", "I know nothing", false),
            ("A", "B is a metal", false),
            ("C++", "C", false),
            ("?", "Why", false),
        ] {
            assert_eq!(
                AnswerMatchRule::Contains.is_met(expected, answer),
                is_met,
                "{answer}"
            );
        }
        assert!(
            AnswerMatchRule::Starts.is_met("是", "是的")
                && !AnswerMatchRule::Starts.is_met("是", "不是")
        );
        assert!(
            AnswerMatchRule::Starts.is_met("yes", "## Yes")
                && !AnswerMatchRule::Starts.is_met("yes", "")
        );
        assert!(
            AnswerMatchRule::Exact.is_met("yes", "Yes.")
                && !AnswerMatchRule::Exact.is_met("yes", "Yes and no")
        );
    }
}
