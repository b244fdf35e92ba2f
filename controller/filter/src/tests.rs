//! What the filter finds, and that it makes no difference how a text is cut.

mod escapes;
mod prompts;
mod requests;

use std::sync::Arc;

use rand::prelude::*;

use super::*;

const LIST: &str = r#"
[secret] block
office
内幕消息
カード
[names] mask
ann lee
夜莺
𠮷田
[advice] refuse input "Ask your adviser."
stock tip
[watch] flag
loan shark
[allow]
post office
内幕消息管理制度
"#;

pub fn list(text: &str) -> Arc<WordList> {
    Arc::new(WordList::parse(text).unwrap())
}

/// What is shown after each piece and at the end, and what was found.
pub fn stream(
    list: &Arc<WordList>,
    syntax: TextSyntax,
    pieces: &[&str],
) -> (Vec<String>, FilterFindings) {
    let mut text_filter = TextFilter::new(list.clone(), FilterDirection::Output, syntax);
    let mut findings = FilterFindings::default();
    let push = |piece: &&str| text_filter.push(piece, &mut findings);
    let mut shown: Vec<_> = pieces.iter().map(push).collect();
    shown.push(text_filter.finish(&mut findings));
    (shown, findings)
}

fn check(syntax: TextSyntax, text: &str) -> (String, String) {
    check_with(LIST, syntax, text)
}

/// Checks a text whole, cut at every place, and character by character.
pub fn check_with(written: &str, syntax: TextSyntax, text: &str) -> (String, String) {
    let list = list(written);
    let joined = |pieces: &[&str]| {
        let (shown, findings) = stream(&list, syntax, pieces);
        let hits: Vec<_> = findings
            .hits(&list)
            .iter()
            .map(CategoryHitCount::to_string)
            .collect();
        (shown.concat(), hits.join(" "))
    };
    let whole = joined(&[text]);
    for (at, _) in text.char_indices() {
        assert_eq!(
            joined(&[&text[..at], &text[at..]]),
            whole,
            "{text:?} at {at}"
        );
    }
    let characters: Vec<_> = text.split_inclusive(|_| true).collect();
    assert_eq!(joined(&characters), whole, "{text:?}");
    whole
}

#[test]
fn each_verdict_has_its_effect() {
    for (text, shown, hits) in [
        ("the office is shut", "the ", "secret (block, 1)"),
        ("Ann Lee, 夜莺!", "*** ***, **!", "names (mask, 2)"),
        ("a loan shark", "a loan shark", "watch (flag, 1)"),
        ("a stock tip", "a stock tip", ""),
        ("officer, backoffice", "officer, backoffice", ""),
        ("在office里", "在", "secret (block, 1)"),
        ("post office, office", "post office, ", "secret (block, 1)"),
        ("内幕消息管理制度", "内幕消息管理制度", ""),
        ("有内幕消息管理", "有", "secret (block, 1)"),
    ] {
        assert_eq!(check(TextSyntax::Plain, text), (shown.into(), hits.into()));
    }
}

#[test]
fn a_term_is_found_however_it_is_written() {
    for (name, written) in [
        ("case", "OfFiCe"),
        ("full width", "ｏｆｆｉｃｅ"),
        ("half width", "ｶｰﾄﾞ"),
        ("ligatures", "oﬃce"),
        ("circles", "ⓞⓕⓕⓘⓒⓔ"),
        ("styles", "𝐨𝐟𝐟𝐢𝐜𝐞"),
        ("accents", "öffi\u{301}cé"),
        ("zero width", "of\u{200b}f\u{200d}i\u{ad}c\u{3164}e"),
        ("punctuation", "内，幕。消-息"),
        ("spaces", "o f\nf i\u{3000}c e"),
        ("emoji", "内🙂幕❤\u{fe0f}消息"),
        ("traditional", "內幕消息"),
        ("escapes", r#"\u5185幕\n\u6d88\"息"#),
    ] {
        let (shown, hits) = check(TextSyntax::Json, &format!("so {written} then"));
        assert_eq!((&*shown, &*hits), ("so ", "secret (block, 1)"), "{name}");
    }
}

#[test]
fn masked_json_is_still_json() {
    let (shown, _) = check(
        TextSyntax::Json,
        r#"{"ann":"lee\n\ud842\udfb7田","x":"\\n"}"#,
    );
    assert_eq!(shown, r#"{"***":"***\n**","x":"\\n"}"#);
    assert_eq!(
        check(TextSyntax::Json, r"\q \ud842 \u12").0,
        r"\q \ud842 \u12"
    );
}

#[test]
fn text_is_held_only_while_it_can_become_a_hidden_term() {
    let list = list(LIST);
    let check = |pieces: &[&str], expected: &[&str]| {
        assert_eq!(stream(&list, TextSyntax::Plain, pieces).0, expected);
    };
    check(&["go", " of", "fice", "r"], &["go", " ", "", "officer", ""]);
    check(&["夜", "晚夜", "莺"], &["", "夜晚", "**", ""]);
    check(&["loan", " sh", "ark"], &["loan", " sh", "ark", ""]);
    check(&["post", " office", "."], &["post", " ", "office.", ""]);
    check(&["内幕"], &["", "内幕"]);
}

#[test]
fn a_long_text_is_checked_across_its_pieces() {
    let text = "夜莺 x".repeat(3000);
    let (shown, findings) = stream(&list(LIST), TextSyntax::Plain, &[&text]);
    assert_eq!(shown.concat(), "** x".repeat(3000));
    assert_eq!(findings.counts[&1], 3000);
}

/// With so few letters, terms overlap and contain each other all the time.
const LETTERS: [char; 4] = ['a', 'b', '甲', '乙'];
const SECTIONS: [(&str, Option<FilterVerdict>); 4] = [
    ("[allow]", None),
    ("[f] flag", Some(FilterVerdict::Flag)),
    ("[m] mask", Some(FilterVerdict::Mask)),
    ("[b] block", Some(FilterVerdict::Block)),
];

/// The rules in their plainest form, for texts of `LETTERS` and spaces.
fn reference(terms: &[(Vec<char>, Option<FilterVerdict>)], text: &[char]) -> String {
    let places: Vec<usize> = (0..text.len()).filter(|at| text[*at] != ' ').collect();
    let is_latin = |at: usize| text.get(at).is_some_and(char::is_ascii_alphabetic);
    let is_in_word = |at: usize| at > 0 && is_latin(at - 1) && is_latin(at);
    let mut found = Vec::new();
    for (term, verdict) in terms {
        for window in places.windows(term.len()) {
            let start = window[0];
            let end = window[term.len() - 1] + 1;
            let is_equal = window.iter().map(|at| &text[*at]).eq(term);
            if is_equal && !is_in_word(start) && !is_in_word(end) {
                found.push((start, end, *verdict));
            }
        }
    }

    let mut shown = text.to_vec();
    let mut cut = text.len();
    for &(start, end, verdict) in &found {
        let allows =
            |other: &(_, _, Option<_>)| other.2.is_none() && other.0 <= start && end <= other.1;
        match verdict.filter(|_| !found.iter().any(allows)) {
            Some(FilterVerdict::Block) => cut = cut.min(start),
            Some(FilterVerdict::Mask) => (start..end)
                .filter(|at| text[*at] != ' ')
                .for_each(|at| shown[at] = '*'),
            _ => {}
        }
    }
    shown[..cut].iter().collect()
}

#[test]
fn a_hundred_thousand_random_streams_show_what_the_rules_allow() {
    let seed = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut blocked = 0;
    for _ in 0..1000 {
        let mut terms = Vec::<(Vec<char>, _)>::new();
        let mut written = String::new();
        for (heading, verdict) in SECTIONS {
            written += &format!("{heading}\n");
            let wanted = terms.len() + 2;
            while terms.len() < wanted {
                let length = random.random_range(1..=5);
                let term: Vec<_> = (0..length)
                    .map(|_| LETTERS[random.random_range(0..4)])
                    .collect();
                if terms.iter().all(|(other, _)| *other != term) {
                    written += &format!("{}\n", String::from_iter(&term));
                    terms.push((term, verdict));
                }
            }
        }
        let list = list(&written);
        for _ in 0..100 {
            let letter = |_| *LETTERS.get(random.random_range(0..5)).unwrap_or(&' ');
            let letters: Vec<char> = (0..14).map(letter).collect();
            let text = String::from_iter(&letters);
            let pieces: Vec<_> = text.split_inclusive(|_| random.random()).collect();

            let (shown, findings) = stream(&list, TextSyntax::Plain, &pieces);
            assert_eq!(
                shown.concat(),
                reference(&terms, &letters),
                "{written}{pieces:?}"
            );
            assert_eq!(
                findings,
                stream(&list, TextSyntax::Plain, &[&text]).1,
                "{written}{pieces:?}"
            );
            blocked += usize::from(findings.stopped_by.is_some());
        }
    }
    assert!(
        (10_000..90_000).contains(&blocked),
        "{blocked} were blocked"
    );
}
