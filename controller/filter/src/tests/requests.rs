//! Whole requests: a value that one text has is hidden in all, and comes back in each of its spellings.

use serde_json::{Value, json};

use super::*;

const KINDS: &str = "id-number bank-card mobile-number email-address";
/// Spellings of one value. The list finds the first by itself.
const SPELLINGS: [&[&str]; 6] = [
    &["11010519491231002X", "110105 19491231 002x"],
    &[
        "4111111111111111",
        "4111 1111 1111 1111",
        "41.11.1111111111.11",
    ],
    &[
        "13800138000",
        "13,800,138,000",
        "１３８ ００１３ ８０００",
        "138%200013%208000",
    ],
    &[
        "bob+vip@example.com",
        "bob%2Bvip%40example.com",
        "Bob+VIP@example.com",
    ],
    &["Ann Lee", "ANN LEE", "ann_lee"],
    &["王芳", "王　芳"],
];

fn personal(verdict: &str) -> Arc<WordList> {
    let terms = "ann lee\n王芳\ntom\nmobil\n[allow]\nann leeds\nhotline 13800138000";
    list(&format!("[p] {verdict} {KINDS}\n{terms}"))
}

/// The texts of a request after both passes.
fn sent(list: &Arc<WordList>, texts: &[String], table: &mut PseudonymTable) -> Vec<String> {
    let labeler = MaskLabeler::new(|_| [0; 16]);
    let mut found = FoundValues::default();
    let mut findings = FilterFindings::default();
    let mut first_pass = Vec::new();
    for text in texts {
        let text_filter = TextFilter::new(list.clone(), FilterDirection::Input, TextSyntax::Json);
        let table = Some(&mut *table);
        first_pass.push(text_filter.check_prompt(text, &labeler, table, &mut found, &mut findings));
    }
    let hider = found.hider(list, &labeler);
    let second_pass = |text: String| {
        hider
            .hide(&text, TextSyntax::Json, Some(&mut *table), &mut findings)
            .unwrap_or(text)
    };
    first_pass.into_iter().map(second_pass).collect()
}

/// What a model reads of `text`, in a request whose later text is `other`. `#` is the label of a mobile number.
fn masked(text: &str, other: &str) -> String {
    let texts = [text.to_owned(), other.to_owned()];
    let texts = sent(&personal("mask"), &texts, &mut PseudonymTable::default());
    texts[0].replace("[mobileBBBBBBBBBBBB]", "#")
}

#[test]
fn a_found_number_is_hidden_whatever_its_neighbours_and_its_spelling() {
    let long = "7 ".repeat(16_382);
    let across_windows = [format!("{long}913800138000"), format!("{long}9#")];
    for (text, expected) in [
        ("KYC2027010413800138000.pdf", "KYC20270104#.pdf"),
        ("13800138000 CNY", "# CNY"),
        ("$1.3800138E10", "$#"),
        ("9138，0013，8000", "9#"),
        ("9%3138001380009", "9#9"),
        (r#"{"a":913800138000138001380009}"#, r#"{"a":"9##9"}"#),
        ("[138,13800,138000]", "[138,13800,138000]"),
        ("hotline 13800138000", "hotline 13800138000"),
        (across_windows[0].as_str(), across_windows[1].as_str()),
    ] {
        assert_eq!(masked(text, "Call 13800138000"), expected);
    }
    assert_eq!(masked("913800138000", "Call 13900139000"), "913800138000");
    assert_eq!(masked("li.qq.com", "li@qq.com"), "li.qq.com");
}

#[test]
fn a_found_term_is_hidden_where_it_begins_a_word() {
    for (text, expected) in [
        ("the Ann Lees", "the *** ***s"),
        ("2027AnnLee01.pdf", "2027******01.pdf"),
        ("Joann Lee", "Joann Lee"),
        ("Ann Leeds", "Ann Leeds"),
        ("Toms want to make it", "***s want to make it"),
        ("Call 13800138000", "Call #"),
    ] {
        assert_eq!(masked(text, "Ann Lee, Tom and Mobil"), expected);
    }
    assert_eq!(masked("the Ann Lees", "Tom"), "the Ann Lees");
}

#[test]
fn the_values_of_a_withheld_text_are_hidden_in_the_others() {
    let list = list(&format!("[b] block\nnightingale\n[p] mask {KINDS}"));
    let mut found = FoundValues::default();
    TextFilter::new(list.clone(), FilterDirection::Input, TextSyntax::Plain)
        .locate("Nightingale: 13800138000, _@qq.com", &mut found);

    let labeler = MaskLabeler::new(|_| [0; 16]);
    let hidden = found.hider(&list, &labeler).hide(
        "Nightingales 913800138000 qq.com",
        TextSyntax::Plain,
        None,
        &mut FilterFindings::default(),
    );
    let expected = "***********s 9[mobileBBBBBBBBBBBB] qq.com";
    assert_eq!(hidden.as_deref(), Some(expected));
}

#[test]
fn a_counter_names_the_value_and_vowels_its_spelling() {
    let texts = ["ANN LEE，王　芳，Ann Lee，王芳，ann-lee，ANN LEE".to_owned()];
    assert_eq!(
        sent(
            &personal("pseudonymize"),
            &texts,
            &mut PseudonymTable::new(0)
        ),
        [
            "TERM1bbbbbbbb，TERM2cbbbbbbb，TERM1Abbbbbbbb，TERM2Acbbbbbbb，TERM1Ebbbbbbbb，TERM1bbbbbbbb"
        ]
    );
}

#[test]
fn a_wrapped_term_is_one_spelling_unless_it_spans_cells_or_paragraphs() {
    let list = personal("pseudonymize");
    for (spelling, is_one) in [
        ("Ann\nLee", true),
        ("Ann\r\n  Lee", true),
        ("Ann\tLee", true),
        ("Ann\n\nLee", false),
        ("7\tAnn\tLee", false),
        ("7\tAnn\nLee\t8", false),
    ] {
        let texts = ["Ann Lee", spelling].map(str::to_owned);
        let mut table = PseudonymTable::new(0);
        let sent = sent(&list, &texts, &mut table);
        assert_eq!(sent[1] == "TERM1Abbbbbbbb", is_one, "{spelling}");
        assert_eq!(table.restore(&sent[1], TextSyntax::Plain), spelling);
        assert_eq!(
            table.restore(&json!([sent[1]]).to_string(), TextSyntax::Json),
            json!([spelling]).to_string()
        );
    }

    let mut table = PseudonymTable::new(0);
    table.keep_line_breaks();
    let texts = ["王\n芳。".to_owned()];
    assert_eq!(sent(&list, &texts, &mut table), ["TERM1bbbbbbbb\n。"]);
}

#[test]
fn digits_with_a_decimal_mark_keep_their_own_value() {
    for (spelling, plain) in [
        ("150,000,000.00", "150000000.00"),
        ("150.000.000,00", "150000000,00"),
        ("15,000,000,000", "15000000000"),
        ("150.0000.0000", "15000000000"),
    ] {
        let texts = ["tel 15000000000", spelling].map(str::to_owned);
        let mut table = PseudonymTable::new(0);
        let sent = sent(&personal("pseudonymize"), &texts, &mut table);
        assert_eq!(table.restore(&sent[1], TextSyntax::Plain), spelling);
        assert_eq!(table.restore_plain(&sent[1]), plain);
    }
}

#[test]
fn a_placeholder_with_one_slip_is_noticed() {
    let list = personal("pseudonymize");
    for seed in 0..100 {
        let mut table = PseudonymTable::new(StdRng::seed_from_u64(seed).random());
        let texts = ["11010519491231002X", "13800138000", "see ID1"].map(str::to_owned);
        let sent = sent(&list, &texts, &mut table);
        let whole = format!("{} {} ID1 mobile2 MOBILE3 VALID1", sent[0], sent[1]);
        assert!(!table.has_damaged_placeholder(&whole), "seed {seed}");

        let placeholder = sent[1].trim_matches('"');
        for at in 0..placeholder.len() {
            let (before, after) = (&placeholder[..at], &placeholder[at + 1..]);
            for slip in ["", "y", "7"] {
                let damaged = format!("{before}{slip}{after}");
                assert!(
                    table.has_damaged_placeholder(&damaged),
                    "seed {seed}: {damaged}"
                );
            }
        }
        assert!(table.has_damaged_placeholder("MOBILE2"));
    }
}

#[test]
fn no_value_leaves_in_a_later_turn_and_each_comes_back_as_it_was_spelled() {
    let list = personal("pseudonymize");
    let forms = [
        "see {}.",
        "KYC20270104{}.pdf",
        "{} CNY",
        "item 1.{}",
        "{}s",
        "a={}&b",
    ];
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut history = Vec::new();
        for _ in 0..4 {
            let spellings = SPELLINGS.choose(&mut random).unwrap();
            let spelling = spellings.choose(&mut random).unwrap();
            history.push(format!("Find {}，or «{spelling}»", spellings[0]));

            let mut table = PseudonymTable::new(random.random());
            let sent = sent(&list, &history, &mut table);
            for (text, original) in sent.iter().zip(&history) {
                let letters = String::from_iter(fold::folded_letters(&decode(text)));
                for value in SPELLINGS {
                    let value = String::from_iter(fold::folded_letters(value[0]));
                    assert!(!letters.contains(&value), "seed {seed}: {text}");
                }
                assert_eq!(
                    table.restore(text, TextSyntax::Plain),
                    *original,
                    "seed {seed}"
                );
            }

            let copied = sent[sent.len() - 1].split(['«', '»']).nth(1).unwrap();
            let form = forms.choose(&mut random).unwrap();
            let call = json!({"name": form.replace("{}", copied)}).to_string();
            assert!(!table.has_damaged_placeholder(&call), "seed {seed}");
            let restored = table.restore(&call, TextSyntax::Json);
            let arguments: Value = serde_json::from_str(&restored).unwrap();
            let expected = form.replace("{}", spelling);
            assert_eq!(arguments["name"], expected, "seed {seed}");
            history.extend([restored, expected]);
        }
    }
}

#[test]
fn a_term_with_a_line_break_keeps_nested_json_valid() {
    let mut table = PseudonymTable::new(0);
    let texts = ["Ann Lee", "Ann\nLee"].map(str::to_owned);
    let sent = sent(&personal("pseudonymize"), &texts, &mut table);
    let call = |inner: &str, outer: &str| json!([json!({"w": inner}).to_string(), outer]);
    assert_eq!(
        table.restore(&call(&sent[1], &sent[1]).to_string(), TextSyntax::Json),
        call("Ann Lee", "Ann\nLee").to_string()
    );
}
