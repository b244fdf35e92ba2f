//! Labels, placeholders, and values that a cut has split.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Value, json};

use super::escapes::encode;
use super::*;
use crate::decoded_copy::decode_all;

const KINDS: &str = "id-number bank-card mobile-number email-address";
const VALUES: [&str; 7] = [
    "11010519491231002X",
    "4111 1111 1111 1111",
    "6222028319239053974",
    "13800138000",
    "O'Neil@example.com",
    "Ann Lee",
    "夜莺计划",
];

fn personal(verdict: &str) -> Arc<WordList> {
    list(&format!("[p] {verdict} {KINDS}\nann lee\n夜莺计划\nmobile"))
}

fn prompt(list: &Arc<WordList>, text: &str, table: Option<&mut PseudonymTable>) -> String {
    let labeler = MaskLabeler::new(|value| {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        u128::from(hasher.finish()).to_le_bytes()
    });
    let text_filter = TextFilter::new(list.clone(), FilterDirection::Input, TextSyntax::Json);
    let mut found = FoundValues::default();
    text_filter.check_prompt(
        text,
        &labeler,
        table,
        &mut found,
        &mut FilterFindings::default(),
    )
}

#[test]
fn equal_numbers_share_a_label_and_others_do_not() {
    let list = personal("mask");
    let label = |text: &str| prompt(&list, &format!("号{text}"), None).replace('号', "");
    let first = label("13800138000");
    assert!(first.starts_with("[mobile") && !first.contains(char::is_numeric));
    for same in [
        "138-0013-8000",
        "１３８00138000",
        "1.3800138E10",
        "&#49;3800138000",
        &first,
    ] {
        assert_eq!(label(same), first);
    }
    assert_ne!(label("13800138001"), first);
    assert_eq!(label("11010519491231002x"), label("110105 19491231 002X"));
    assert_eq!(label("Li＠QQ。com"), label("li@qq.com"));
    assert_eq!(
        label("Ann Lee 138 0013\n8000."),
        format!("*** *** {first}\n.")
    );
    assert_eq!(
        prompt(&list, "[8613800138000.0]", None),
        format!(r#"["{first}"]"#)
    );
}

#[test]
fn values_never_leave_and_come_back_however_the_stream_is_cut() {
    let list = personal("pseudonymize");
    for seed in 0..500 {
        let mut random = StdRng::seed_from_u64(seed);
        let foreign = prompt(
            &list,
            "Ann Lee",
            Some(&mut PseudonymTable::new(random.random())),
        );
        let mut plain = String::new();
        let mut written = String::new();
        for _ in 0..6 {
            let value = VALUES.choose(&mut random).unwrap();
            let noise = *["\"", "\\", "\n", "ID1", "card", &foreign]
                .choose(&mut random)
                .unwrap();
            let layers = 0..random.random_range(0..3);
            let encoded = layers.fold(value.to_string(), |text, _| {
                encode(&text, false, &mut random)
            });
            plain += &format!("{noise}，{value}，");
            written += &format!("{noise}，{encoded}，");
        }
        let mut syntax = TextSyntax::Plain;
        for _ in 0..random.random_range(0..3) {
            [plain, written] = [plain, written].map(|text| json!({"a": text}).to_string());
            syntax = TextSyntax::Json;
        }
        assert_eq!(prompt(&list, &written, None), written, "seed {seed}");

        let mut table = PseudonymTable::new(random.random());
        let sent = prompt(&list, &written, Some(&mut table));
        assert!(
            !VALUES.iter().any(|value| decode(&sent).contains(value)),
            "seed {seed}"
        );
        assert_eq!(prompt(&list, &sent, Some(&mut table)), sent, "seed {seed}");

        let mut restorer = PseudonymRestorer::new(table.into(), syntax);
        let pieces = sent.split_inclusive(|_| random.random());
        let restored: String = pieces.map(|piece| restorer.push(piece)).collect();
        let restored = restored + &restorer.finish();
        assert_eq!(decode_all(&restored), decode_all(&plain), "seed {seed}");
        if syntax == TextSyntax::Json {
            assert!(
                serde_json::from_str::<Value>(&restored).is_ok(),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn markup_around_a_value_and_patterns_within_it_come_back() {
    let list = personal("pseudonymize");
    for text in [
        r#"echo -e "\033[31mann@example.com\033[0m ok""#,
        "tel \x1b[1m13812345678\x1b[0m\x1b[K",
        "[1mAnn Lee[0m [1m13812345678[0m",
        "13812345678\u{200b} ok",
        "^138[- ]?1234[- ]?5678$",
        "ann[.]lee@example[.]com",
    ] {
        let mut table = PseudonymTable::new(1);
        let sent = prompt(&list, text, Some(&mut table));
        assert!(
            !sent.contains("5678") && !sent.contains("example"),
            "{sent}"
        );
        assert_eq!(table.restore(&sent, TextSyntax::Plain), text);
    }
}

#[test]
fn only_issued_placeholders_are_put_back_and_json_stays_valid() {
    let mut table = PseudonymTable::new(0);
    let text = r#"{"ann":"lee","a":1.3800138E10,"b":"138 0013 8000"}"#;
    assert_eq!(
        prompt(&personal("pseudonymize"), text, Some(&mut table)),
        r#"{"TERM1bbbbbbbb":"TERM2cbbbbbbb","a":"MOBILE3dbbbbbbb","b":"MOBILE3Adbbbbbbb"}"#
    );
    let call = r#"[MOBILE3dbbbbbbb,TERM1bbbbbbbb,"\\\u0054erm2CBBBBBBB"]"#;
    assert_eq!(
        table.restore(call, TextSyntax::Json),
        r#"[13800138000,"ann","\\lee"]"#
    );
    let others = "TERM3dbbbbbbb TERM2bbbbbbbb TERM1Abbbbbbbb TERM4fbbbbbbb TERM01bbbbbbbb TERMbbbbbbbb TERM1bbbbbbbc TERM1bbb";
    assert_eq!(table.restore(others, TextSyntax::Plain), others);
}

#[test]
fn a_placeholder_never_brings_back_what_is_masked() {
    let list = list(
        "[a] pseudonymize email-address bank-card\n张三丰\n丰 li\n[b] mask mobile-number\n张三\nrival",
    );
    let parts: Vec<_> = "张三|丰|li|@| rival.cn|@rival.cn|，13800138000@|4242 4242 |\"|\\|%40|\n|ﬁ"
        .split('|')
        .collect();
    for seed in 0..1000 {
        let mut random = StdRng::seed_from_u64(seed);
        let text: String = (0..12)
            .map(|_| *parts.choose(&mut random).unwrap())
            .collect();
        let mut table = PseudonymTable::new(seed);
        let sent = prompt(&list, &json!([text]).to_string(), Some(&mut table));
        let restored = table.restore(&sent, TextSyntax::Json);
        assert!(
            serde_json::from_str::<Value>(&restored).is_ok(),
            "seed {seed}"
        );
        assert!(
            !["张三", "rival", "13800138000"]
                .iter()
                .any(|masked| restored.contains(masked)),
            "seed {seed}"
        );
    }
}

#[test]
fn a_value_that_a_cut_has_split_is_completed_on_both_sides() {
    let list = personal("block");
    let boxes = "1; 3; 8; 0; 0; 1; 3; 8; 0; 0; 0";
    for value in [
        "11010519491231002X",
        "4111 1111 1111 1111",
        "13800138000",
        "Ann Lee",
        "夜莺计划",
        boxes,
    ] {
        // Only a text without spaces is cut inside a word.
        let before = if value.contains(' ') {
            "These are all who need a visit this month: "
        } else {
            "以下是本月需要随访的全部人员："
        };
        let text = format!("{before}{value}、其余人员下个月再另行通知。");
        let cuts = value
            .char_indices()
            .skip(1)
            .map(|(at, _)| before.len() + at);
        for cut in cuts.filter(|at| !value.contains(' ') || text[..*at].ends_with(' ')) {
            let (first, second) = text.split_at(cut);
            let first = first.trim();
            // Without and with an overlap.
            for next in [second, &text[3..]] {
                assert_eq!(
                    complete_passage(&list, "", first, next),
                    format!("{before}{value}")
                );
            }
            for previous in [first, &text[..text.len() - 3]] {
                assert_eq!(
                    complete_passage(&list, previous, second, ""),
                    text[before.len()..]
                );
            }
        }
    }
    assert_eq!(
        complete_passage(&list, "Mail", "li@qq.com", "wang"),
        "li@qq.com"
    );
}
