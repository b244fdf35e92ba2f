//! Terms, numbers and a guard's copy are read through the same escapes.

use serde_json::{Value, json};

use super::*;

const NAMES: &str = "[a] mask mobile-number email-address\n夜莺\n𠮷田\nrenée lee\nada lee\nnancy";

/// Adds one layer, as a usual encoder writes it. With `is_total`, letters and digits are escaped too.
pub fn encode(text: &str, is_total: bool, random: &mut StdRng) -> String {
    let encoder = random.random_range(0..5);
    let escape = |c: char| match (encoder, c) {
        _ if c.is_ascii_alphanumeric() && !is_total => c.to_string(),
        (0, _) => c
            .to_string()
            .bytes()
            .map(|byte| format!("%{byte:02X}"))
            .collect(),
        (1 | 2, '\\' | '"') => format!("\\{c}"),
        (2, '&') => r"\u0026".to_owned(),
        (3, '&') => "&amp;".to_owned(),
        (3, 'é') => "&eacute;".to_owned(),
        (1..=3, ' '..='~') if !is_total => c.to_string(),
        (1 | 2, _) => c
            .encode_utf16(&mut [0; 2])
            .iter()
            .map(|unit| format!("\\u{unit:04x}"))
            .collect(),
        (3, _) => format!("&#{};", u32::from(c)),
        _ => format!("&#x{:x};", u32::from(c)),
    };
    text.chars().map(escape).collect()
}

#[test]
fn a_value_is_found_through_any_layers_however_the_text_is_cut() {
    let list = list(NAMES);
    let values = [
        "夜莺",
        "𠮷田",
        "Renée Lee",
        "138 0013 8000",
        "１３８００１３８０００",
        "li@qq.com",
    ];
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let value = values.choose(&mut random).unwrap();
        let plain = format!("号{value}，ok");
        let mut text = plain.clone();
        let layers = random.random_range(1..=MAX_ESCAPE_DEPTH);
        for _ in 0..layers {
            text = encode(&text, layers <= 2 && random.random(), &mut random);
        }
        if check_escape_depth(&text).is_err() {
            assert!(text.len() > 4096, "seed {seed}: {text}");
            continue;
        }
        assert_eq!(decode(&text), plain, "seed {seed}: {text}");

        let masked = format!("号{}，ok", value.replace(char::is_alphanumeric, "*"));
        let odds = 1 + text.len() as u32 / 20;
        let pieces: Vec<_> = text
            .split_inclusive(|_| random.random_ratio(1, odds))
            .collect();
        let syntax = *[TextSyntax::Plain, TextSyntax::Json]
            .choose(&mut random)
            .unwrap();
        let (shown, findings) = stream(&list, syntax, &pieces);
        assert_eq!(decode(&shown.concat()), masked, "seed {seed}: {text}");
        assert_eq!(findings.counts[&0], 1, "seed {seed}: {text}");
        assert_eq!(
            decode(&apply_changes_to_original(&text, &masked)),
            masked,
            "seed {seed}"
        );
        assert_eq!(
            apply_changes_to_original(&text, &plain),
            text,
            "seed {seed}"
        );
    }
}

#[test]
fn what_only_looks_like_an_escape_hides_nothing() {
    for (text, expected) in [
        (r"C:\nancy a\nNancy", r"C:\***** a\n*****"),
        ("%Ada Lee% q%3DAda%20Lee", "%*** ***% q%3D***%20***"),
        (
            "&#13800138000; &#138 0013 8000",
            "&#***********; &#*** **** ****",
        ),
        ("&#22812&#33722 R&D &amp; %E5", "** R&D &amp; %E5"),
    ] {
        assert_eq!(check_with(NAMES, TextSyntax::Plain, text).0, expected);
    }
    let plain = r"DOMAIN\nancy year=2024&id=A017 '%4111111111111111%' %Ada% 5% R&D";
    assert_eq!(decode(plain), plain);
}

#[test]
fn mail_may_wrap_a_line_inside_a_character() {
    let list = list(NAMES);
    for wrap in ["=\n", "=\r\n", r"=\n", r"=\r\n"] {
        for at in [3, 6, 12, 15] {
            let mut text = "=E5=A4=9C=E8=8E=BA".to_owned();
            text.insert_str(at, wrap);
            assert_eq!(decode(&text), "夜莺", "{text}");
            let pieces: Vec<_> = text.split_inclusive(|_: char| true).collect();
            let (_, findings) = stream(&list, TextSyntax::Plain, &pieces);
            assert_eq!(findings.counts[&0], 1, "{text}");
        }
    }
}

#[test]
fn one_layer_beyond_the_limit_is_refused() {
    for (first, mark, escaped) in [
        (r"\u591c", "\\", r"\\"),
        ("%41", "%", "%25"),
        ("&#65;", "&", "&amp;"),
        ("%31", "1", "%31"),
    ] {
        let mut text = first.to_owned();
        for layers in 1..16 {
            assert_eq!(
                check_escape_depth(&text).is_ok(),
                layers <= MAX_ESCAPE_DEPTH,
                "{text}"
            );
            text = text.replace(mark, escaped);
        }
    }
    assert_eq!(
        check_escape_depth(&format!("&#{}65;", "0".repeat(5000))),
        Err(EscapesTooDeep)
    );
}

/// In quadratic time, this would take hours.
#[test]
fn long_runs_of_marks_pass_unchanged() {
    let list = list(NAMES);
    for piece in [
        "%", "%25", "%3", "&", "&#", "&#48", "&amp;", "\\", r"\u", "%5C", "=", "%E5", "[", "[ ",
        "[1;", "\x1b[", r"\s",
    ] {
        let text = piece.repeat(40_000 / piece.len());
        assert!(
            stream(&list, TextSyntax::Plain, &[&text]).0.concat() == text,
            "{piece}"
        );
        assert!(
            apply_changes_to_original(&text, &decode(&text)) == text,
            "{piece}"
        );
    }
}

#[test]
fn a_guards_change_leaves_the_other_escapes_and_valid_json() {
    let text = r#"{"a": "\u5f20\u4e09\n\"x\" a%26b \u597d", "b": "\u5f20\u4e09&lt;"}"#;
    let changed = decode(text).replace("张三", "<NAME>");
    assert_eq!(
        apply_changes_to_original(text, &changed),
        text.replace(r"\u5f20\u4e09", "<NAME>")
    );

    let parts: Vec<_> = "\\|\"|\n|%|22|5C|%0A|&|quot;|#92;|u0022|u0075|n|张|%E5%BC%A0| |="
        .split('|')
        .collect();
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let text: String = (0..20)
            .map(|_| *parts.choose(&mut random).unwrap())
            .collect();
        let original = json!([text, json!([text]).to_string()]).to_string();
        let copy = decode(&original);
        let changed = apply_changes_to_original(&original, &copy.replace('张', "<NAME>"));
        assert!(!decode(&changed).contains('张'), "seed {seed}");
        for json in [&*copy, &changed] {
            assert!(serde_json::from_str::<Value>(json).is_ok(), "seed {seed}");
        }
    }
}

#[test]
fn a_guard_reads_the_names_in_a_web_form() {
    let text = "to=Ren%C3%A9e+Lee&via=New+York&sum=a+b";
    assert_eq!(decode(text), "to=Renée Lee&via=New York&sum=a+b");
    let changed = decode(text).replace("Renée Lee", "*");
    assert_eq!(
        apply_changes_to_original(text, &changed),
        "to=*&via=New+York&sum=a+b"
    );
}

#[test]
fn colour_codes_and_patterns_hide_no_value() {
    let list = list(&format!("{NAMES}\n[b] mask id-number"));
    for text in [
        "Holder: \x1b[31mAda Lee\x1b[0m",
        "A\x1b[01;31m\x1b[Kda Le\x1b[m\x1b[Ke",
        "\x1b(B\x1b[38;5;196m13812345678\x1b[0m",
        "138\x1b[1m12\x1b[0m345678",
        r"\u001b[1;31mAda Lee \\u001b[0m",
        r"\033[31mAda Lee",
        r"\x1b[31mnancy",
        r"\e[31mnancy",
        r"\u{1b}[31mnancy",
        "%1B%5B31mnancy",
        "[31mnancy[0m",
        "^13812345678$",
        "'^(13812345678)$'",
        "Lee$13812345678",
        "$13812345678$",
        r"^Ada\sLee$",
        r"\bAda\s+Lee\b",
        r"\AAda\W{1,3}Lee\z",
        r"\QAda Lee\E",
        r"[Aa]da[[:space:]]*[Ll]ee",
        r"138\s?1234\s?5678",
        r"138[- ]?1234[\s-]?5678",
        r"138\-1234\-5678",
        "138-?1234-?5678",
        r"li\.wei@qq\.com",
        r"\x{591c}\x{83ba}",
    ] {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut text = text.to_owned();
            if seed % 2 == 1 {
                text = encode(&text, false, &mut random);
            }
            let pieces: Vec<_> = text
                .split_inclusive(|_| random.random_ratio(1, 3))
                .collect();
            let (shown, findings) = stream(&list, TextSyntax::Plain, &pieces);
            assert_eq!(findings.counts.get(&0), Some(&1), "seed {seed}: {text:?}");
            let (whole, _) = stream(&list, TextSyntax::Plain, &[&text]);
            assert_eq!(shown.concat(), whole.concat(), "seed {seed}: {text:?}");
        }
    }
}

#[test]
fn markup_stays_around_a_mask_and_swallows_no_value() {
    for (text, expected) in [
        ("\x1b[31mAda Lee\x1b[0m", "\x1b[31m*** ***\x1b[0m"),
        (r"^Ada\s+Lee$", r"^***\s+***$"),
        ("\x1b[13812345678m", "\x1b[***********m"),
        (r"DOMAIN\sam@qq.com", r"DOMAIN\***@**.***"),
        ("[Ada Lee] [13812345678]", "[*** ***] [***********]"),
        ("$13812345678 US$13812345678", "$13812345678 US$13812345678"),
    ] {
        assert_eq!(check_with(NAMES, TextSyntax::Plain, text).0, expected);
    }
}

#[test]
fn a_guard_reads_through_markup_but_keeps_paths_and_arrays() {
    assert_eq!(decode("\x1b[31mAda\\sLee"), " Ada Lee");
    let plain = r"C:\Windows\DATA\sam [ ] rate(x[5m])";
    assert_eq!(decode(plain), plain);
}
