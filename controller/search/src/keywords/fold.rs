//! Folds the ways to write a character into one, so that a search finds all of them: full-width forms,
//! ligatures, traditional Chinese, and the radicals that PDFs have in place of characters.
//!
//! The word filter folds more, and by its own rules, which stored word lists depend on.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::LazyLock;

use hanconv::RawDictionary;
use icu_normalizer::ComposingNormalizerBorrowed;

/// Radicals that NFKC keeps or turns into a rare variant, and the characters that they look like.
const CJK_RADICALS: &str = "⺁⺠⻁⻄⻅⻆⻉⻋⻑⻓⻔⻘⻙⻚⻛⻜⻝⻢⻣⻤⻥⻦⻧⻨⻩⻪⻬⻮⻰⻱靑戶";
const CJK_RADICAL_REPLACEMENTS: &str =
    "厂民虎西见角贝车长长门青韦页风飞食马骨鬼鱼鸟卤麦黄黾齐齿龙龟青户";

static SIMPLIFIED_CHINESE_MAP: LazyLock<HashMap<char, char>> = LazyLock::new(|| {
    let pair = |(from, to): (&str, &str)| from.parse().ok().zip(to.parse().ok());
    let traditional = RawDictionary::TSCharacters.iter().filter_map(pair);
    traditional
        .chain(CJK_RADICALS.chars().zip(CJK_RADICAL_REPLACEMENTS.chars()))
        .collect()
});

pub fn fold(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        return text.into();
    }
    let mut visible = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            // A soft hyphen, joiners and selectors of variants.
            '\u{ad}' | '\u{200c}' | '\u{200d}' | '\u{2060}' | '\u{fe00}'..='\u{fe0f}' => {}
            // NFKC would join these with their neighbours: 10⁹ is not 109.
            '™' | '℠' | '①'..='⑳' | '¼'..='¾' => visible.extend([' ', c, ' ']),
            '¹' | '²' | '³' | '⁰'..='⁹'
                if visible.ends_with(|last: char| last.is_ascii_digit()) =>
            {
                visible.extend([' ', c]);
            }
            _ => visible.push(c),
        }
    }
    ComposingNormalizerBorrowed::new_nfkc()
        .normalize_iter(visible.chars())
        .map(|c| SIMPLIFIED_CHINESE_MAP.get(&c).copied().unwrap_or(c))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_are_folded_but_numbers_keep_their_value() {
        assert_eq!(
            CJK_RADICALS.chars().count(),
            CJK_RADICAL_REPLACEMENTS.chars().count()
        );
        for (written, folded) in [
            ("ＢＸ７ inﬂa\u{ad}med CO₂ 5㎎", "BX7 inflamed CO2 5mg"),
            ("對青黴素過敏", "对青霉素过敏"),
            ("⼈⺠⻔⾨⾭⼾⻰", "人民门门青户龙"),
            ("10¹² m² Velotrin™", "10 12 m2 Velotrin TM "),
        ] {
            assert_eq!(fold(written), folded);
        }
    }
}
