//! Folds the many ways to write a character into one, so that a term is found in all of them.
//!
//! The steps are: compatibility decomposition (NFKD: widths, ligatures, circles, styles), case,
//! and traditional to simplified Chinese (OpenCC's table). Each character is folded by itself, so
//! the result does not depend on where a stream is cut. Results are kept in tables of 256
//! characters, which are built when they are first needed.

use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

use hanconv::RawDictionary;
use icu_normalizer::DecomposingNormalizerBorrowed;
use icu_properties::props::{DefaultIgnorableCodePoint, GeneralCategory, Script};
use icu_properties::{CodePointMapData, CodePointSetData};

const CHARS_PER_FOLD_TABLE_PAGE: usize = 256;
const FOLD_TABLE_PAGE_COUNT: usize = (char::MAX as usize + 1) / CHARS_PER_FOLD_TABLE_PAGE;

/// One character of the folded form of a character. Invisible characters and accents fold to none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoldedChar {
    /// A digit, or a letter of a script that puts spaces between words. A term never begins or ends
    /// between two of them.
    Spaced(char),
    /// A letter of any other script, such as Chinese.
    Unspaced(char),
    /// Space, punctuation or a symbol. It ends a word, but is ignored inside a term.
    Separator,
}

type FoldTablePage = [Box<[FoldedChar]>; CHARS_PER_FOLD_TABLE_PAGE];

/// The folded form of a character: one item for most, several for `ﬁ`.
#[inline]
pub fn fold(c: char) -> &'static [FoldedChar] {
    static FOLD_TABLE_PAGES: [OnceLock<Box<FoldTablePage>>; FOLD_TABLE_PAGE_COUNT] =
        [const { OnceLock::new() }; FOLD_TABLE_PAGE_COUNT];
    let page = c as usize / CHARS_PER_FOLD_TABLE_PAGE;
    let index = c as usize % CHARS_PER_FOLD_TABLE_PAGE;
    &FOLD_TABLE_PAGES[page].get_or_init(|| build_page(page))[index]
}

/// The folded letters of a term.
pub fn folded_letters(term: &str) -> Vec<char> {
    let letter = |part: &FoldedChar| match part {
        FoldedChar::Spaced(c) | FoldedChar::Unspaced(c) => Some(*c),
        FoldedChar::Separator => None,
    };
    term.chars().flat_map(fold).filter_map(letter).collect()
}

/// Reads the JSON escape at the beginning of `text`, and returns its character and length. Returns `None`
/// if it may be incomplete.
pub fn unescape_json(text: &str, is_end: bool) -> Option<(char, usize)> {
    // `\n`, `\u00e9`, or a surrogate pair.
    for bytes in [2, 6, 12] {
        if text.len() < bytes && !is_end {
            return None;
        }
        let quoted = text.get(..bytes).map(|escape| format!("\"{escape}\""));
        if let Some(Ok(c)) = quoted.as_deref().map(serde_json::from_str) {
            return Some((c, bytes));
        }
    }
    Some(('\\', 1))
}

fn build_page(page: usize) -> Box<FoldTablePage> {
    Box::new(std::array::from_fn(|index| {
        char::from_u32((page * CHARS_PER_FOLD_TABLE_PAGE + index) as u32)
            .map_or_else(Box::default, fold_uncached)
    }))
}

fn fold_uncached(c: char) -> Box<[FoldedChar]> {
    // Decomposed, a Korean syllable would match the beginning of other syllables.
    if ('가'..='힣').contains(&c) {
        return [FoldedChar::Unspaced(c)].into();
    }
    if is_invisible(c) {
        return Box::default();
    }
    let decomposed = DecomposingNormalizerBorrowed::new_nfkd().normalize_iter([c].into_iter());
    // Going through upper case turns `ß` into `ss`, and a final `ς` into `σ`.
    decomposed
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        .filter_map(classify)
        .collect()
}

fn classify(c: char) -> Option<FoldedChar> {
    let script = CodePointMapData::<Script>::new().get(c);
    let is_mark = matches!(
        CodePointMapData::<GeneralCategory>::new().get(c),
        GeneralCategory::NonspacingMark | GeneralCategory::EnclosingMark
    );
    match c {
        // These make `が` from `か`, which is another sound and not an accent.
        '\u{3099}' | '\u{309a}' => Some(FoldedChar::Unspaced(c)),
        _ if is_mark && !c.is_alphabetic() => None,
        _ if !c.is_alphanumeric() => Some(FoldedChar::Separator),
        '0'..='9' => Some(FoldedChar::Spaced(c)),
        _ if [Script::Latin, Script::Greek, Script::Cyrillic].contains(&script) => {
            Some(FoldedChar::Spaced(c))
        }
        _ => Some(FoldedChar::Unspaced(to_simplified(c))),
    }
}

fn is_invisible(c: char) -> bool {
    CodePointSetData::new::<DefaultIgnorableCodePoint>().contains(c)
}

fn to_simplified(c: char) -> char {
    static TRADITIONAL_TO_SIMPLIFIED: LazyLock<HashMap<char, char>> = LazyLock::new(|| {
        let pair = |(from, to): (&str, &str)| from.parse().ok().zip(to.parse().ok());
        RawDictionary::TSCharacters
            .iter()
            .filter_map(pair)
            .collect()
    });
    // The table is not closed: it turns `薴` into `苧`, and `苧` into `苎`.
    let step = |c: char| TRADITIONAL_TO_SIMPLIFIED.get(&c).copied().unwrap_or(c);
    step(step(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folding_a_folded_letter_changes_nothing() {
        for c in ('\0'..='\u{ffff}').chain('\u{1d400}'..='\u{1d7ff}') {
            let once = folded_letters(&c.to_string());
            assert_eq!(folded_letters(&String::from_iter(&once)), once, "{c:?}");
        }
    }

    #[test]
    fn different_letters_stay_different() {
        for (a, b) in [("が", "か"), ("각", "가"), ("กิน", "กน"), ("1", "l")] {
            assert_ne!(folded_letters(a), folded_letters(b));
        }
    }
}
