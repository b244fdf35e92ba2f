//! Lets keyword search find a Chinese personal name, however a question is segmented.
//!
//! No dictionary has people's names, so `张秀华住了多久` may become `张秀华住 了 多久`. A passage therefore gets an
//! artificial word for each name that identifies it, and a query gets one for everything that could be a name. A
//! search ignores the words that no passage has, so earlier editions keep their scores.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::fields::is_party_name;

/// The lengths of names, and the usual one.
const CHINESE_PERSON_NAME_LENGTHS: RangeInclusive<usize> = 2..=4;
const USUAL_CHINESE_PERSON_NAME_LENGTH: usize = 3;

/// How much of a query is tried. Each character costs three look-ups in each segment.
const MAX_QUERY_CHARS_SCANNED_FOR_PERSON_NAMES: usize = 200;

const COLON_CHARS: [char; 2] = [':', '：'];

/// A query with its keywords.
pub fn with_keywords(query: &str) -> String {
    let chars = Vec::from_iter(query.chars().take(MAX_QUERY_CHARS_SCANNED_FOR_PERSON_NAMES));
    let mut text = query.to_owned();
    for run in chars.split(|c| !is_chinese(*c)) {
        for length in CHINESE_PERSON_NAME_LENGTHS {
            text.extend(run.windows(length).map(name_to_keyword));
        }
    }
    text
}

/// The keywords of a passage, each after a space. In its `text`, only the values of fields such as `姓名` count.
pub(super) fn of_passage(filename: &str, subject: &str, text: &str) -> String {
    let mut keywords = BTreeSet::new();
    for line in [filename, subject] {
        let parts = line.split_inclusive(|c: char| !is_chinese(c));
        for run in parts
            .filter(|part| !part.ends_with(COLON_CHARS))
            .map(leading_chinese_chars)
        {
            if CHINESE_PERSON_NAME_LENGTHS.contains(&run.len()) {
                keywords.insert(name_to_keyword(&run));
            } else {
                // As in `张秀华出院记录`.
                let mut names = run
                    .windows(USUAL_CHINESE_PERSON_NAME_LENGTH)
                    .map(name_to_keyword);
                keywords.extend(names.next());
                keywords.extend(names.next_back());
            }
        }
    }
    for (at, colon) in text.match_indices(COLON_CHARS) {
        let value = leading_chinese_chars(text[at + colon.len()..].trim_start());
        let label = text[..at].rsplit(|c: char| !c.is_alphabetic()).next();
        if CHINESE_PERSON_NAME_LENGTHS.contains(&value.len()) && label.is_some_and(is_party_name) {
            keywords.insert(name_to_keyword(&value));
        }
    }
    keywords.into_iter().collect()
}

/// Spells a name in Latin letters, which are not segmented. The `q` at its end keeps it from being stemmed.
fn name_to_keyword(name: &[char]) -> String {
    let mut word = " q".to_owned();
    for byte in name.iter().flat_map(|c| (*c as u16).to_be_bytes()) {
        word.extend([byte >> 4, byte & 15].map(|half| char::from(b'a' + half)));
    }
    word + "q"
}

fn leading_chinese_chars(text: &str) -> Vec<char> {
    text.chars().take_while(|c| is_chinese(*c)).collect()
}

fn is_chinese(c: char) -> bool {
    ('\u{3400}'..='\u{9fff}').contains(&c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_shares_a_keyword_only_with_the_passages_of_its_name() {
        let query = with_keywords("姓名是张秀华住了多久？");
        for (filename, subject, text, expected) in [
            ("张秀华出院记录", "", "", 1),
            ("出院记录张秀华", "", "", 1),
            ("", "住院号：4701; 姓名：张秀华", "", 1),
            ("", "", "患者: 张秀华; 剂量: 5", 1),
            ("", "姓名：张秀英", "医师：张秀华", 0),
        ] {
            let keywords = of_passage(filename, subject, text);
            let shared = keywords
                .split_whitespace()
                .filter(|one| query.contains(*one));
            assert_eq!(shared.count(), expected, "{filename}{subject}{text}");
        }
        assert_eq!(with_keywords("How long?"), "How long?");
    }
}
