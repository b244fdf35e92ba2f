//! No cut leaves a part of a value that a word list hides.

use std::sync::Arc;

use izar_filter::WordList;

use super::DocumentFormat;
use super::records::passages;
use crate::embedded_passages::{self, EmbeddedPassages};
use crate::excerpt;
use crate::passage::Passage;

const LIST: &str =
    "[people] mask id-number bank-card\nQQQ ZZZ JJJ\n欧阳娜娜\n娜塔莎\n[noted] flag\nlow dose";

/// Each value with a filler. Nothing else in the documents has their characters.
const VALUES: [(&str, &str); 5] = [
    ("QQQ ZZZ JJJ", "a "),
    ("欧阳娜娜", "文"),
    ("歐 陽，娜娜", "文"),
    ("6222 0283 1923 9053 974", "a "),
    ("１１０１０５１９４９１２３１００２Ｘ", "文"),
];

fn list() -> Arc<WordList> {
    Arc::new(WordList::parse(LIST).unwrap())
}

/// All that a model reads of a document's passages.
fn mended(list: &Arc<WordList>, passages: &[Passage]) -> String {
    let mut stored = EmbeddedPassages::default();
    for passage in passages {
        stored.push(passage.clone(), &[1.0]);
    }
    let opening = embedded_passages::opening_text(&stored.to_bytes());
    let mend = |at: usize| {
        let mut passage = passages[at].clone();
        let neighbours = [at.wrapping_sub(1), at + 1].map(|at| passages.get(at).cloned());
        passage.repair_cuts(list, neighbours, &opening);
        passage.reranker_text("")
    };
    Vec::from_iter((0..passages.len()).map(mend)).join("|")
}

fn assert_no_part(text: &str, value: &str) {
    let is_part = |c: char| c.is_alphanumeric() && value.contains(c);
    assert!(!text.replace(value, "").contains(is_part), "{text}");
}

#[test]
fn no_field_path_title_or_heading_has_a_part_of_a_value() {
    let list = list();
    let notes = "Take it with food. ".repeat(30);
    for (value, filler) in VALUES {
        let fill = |chars: usize| filler.repeat(chars / filler.chars().count());
        for at in 66..100 {
            let long = format!("{}{value} {}", fill(at), fill(40));
            let outer = fill(25);
            let inner = fill(at);
            for (format, file) in [
                (
                    DocumentFormat::Json,
                    format!(r#"{{"title": "{long}", "notes": "{notes}"}}"#),
                ),
                (
                    DocumentFormat::Json,
                    format!(r#"{{"title": "{long}", "notes": ["{notes}"]}}"#),
                ),
                (
                    DocumentFormat::Json,
                    format!(r#"{{"{long}{long}": ["{notes}"]}}"#),
                ),
                (DocumentFormat::Mail, format!("Subject: {long}\n\n{notes}")),
                (
                    DocumentFormat::Markdown,
                    format!("# {value} {outer}\n## {inner}\nFree."),
                ),
            ] {
                let passages = passages(format, file.as_bytes(), 320);
                assert_no_part(&mended(&list, &passages), value);
            }
        }
    }
}

#[test]
fn neither_has_a_heading_that_an_earlier_version_has_cut() {
    let list = list();
    for (value, filler) in &VALUES[..4] {
        let fill = filler.repeat(120);
        for (at, _) in value.char_indices() {
            let end = format!("{} {fill}", &value[at..]);
            let start = format!("{fill}{}", &value[..at]);
            let start = &start[start.char_indices().nth_back(99).unwrap().0..];
            for heading in [format!("{end:.120}"), start.to_owned()] {
                let passage = Passage {
                    heading,
                    ..Passage::default()
                };
                assert_no_part(&mended(&list, &[passage]), value);
            }
        }
    }
}

#[test]
fn a_subject_gets_the_rest_of_a_wrapped_value_and_loses_nothing() {
    for (opening, subject) in [
        (
            "Case 4701 of QQQ\nZZZ JJJ is closed.",
            "Case 4701 of QQQ\nZZZ JJJ",
        ),
        ("姓名：李欧\n病情好转。", "姓名：李欧"),
    ] {
        let file = format!("{opening}\n\n{}", "All is well. ".repeat(30));
        let text = mended(
            &list(),
            &passages(DocumentFormat::Text, file.as_bytes(), 100),
        );
        let last = text.rsplit('|').next().unwrap();
        assert!(last.starts_with(&format!("{subject}\nAll")), "{text}");
    }
}

#[test]
fn only_a_part_of_a_hidden_term_is_trimmed_and_only_at_a_cut() {
    let list = list();
    for (text, expected) in [
        ("to QQQ Z…; b", "to …; b"),
        ("a\n…Z JJJ met 欧阳…\nb", "a\n… met …\nb"),
        ("见%E6%AC%A7%E9…", "见…"),
    ] {
        assert_eq!(excerpt::trim_cut_terms(&list, text), expected);
    }
    for text in [
        "见欧阳娜娜…",
        "…娜塔莎",
        "a low…",
        "东欧……",
        "QQQ… or",
        "aQQQ…",
        "5%…",
        "…",
        "",
    ] {
        assert_eq!(excerpt::trim_cut_terms(&list, text), text);
    }
}
