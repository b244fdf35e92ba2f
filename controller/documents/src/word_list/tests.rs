//! Reads word lists as people type and paste them.

use encoding_rs::{GBK, UTF_16LE};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::*;

const CLEAN: &str = "[a] block\n并购方案\n夜莺\n";

#[test]
fn a_typed_or_pasted_list_gives_its_terms_and_a_warning() {
    for (terms, warning) in [
        ("并购方案，夜莺", "line 2: separators"),
        ("并购方案, 夜莺,", "line 2: separators"),
        ("|并购方案|夜莺|", "line 2: separators"),
        ("并购方案\t夜莺", "line 2: separators"),
        ("1.并购方案；2.夜莺", "line 2: numbering"),
        ("1、并购方案\n（二）夜莺", "lines 2, 3: numbering"),
        ("1、并购方案、夜莺", "line 2: numbering"),
        ("①并购方案\n2. 夜莺", "lines 2, 3: numbering"),
        ("并购方案 # 新增，待定\n夜莺//旧", "lines 2, 3: a comment"),
        ("1\t并购方案\t\n2\t夜莺\t", "lines 2, 3: numbering"),
    ] {
        let normalized = normalize(&format!("[a] block\n{terms}"));
        assert_eq!(normalized.text, CLEAN, "{terms}");
        normalized.check_doubts().unwrap();
        assert!(
            normalized.warnings()[0].starts_with(warning),
            "{normalized:?}"
        );
    }
    for heading in [
        "【a】 block",
        "[a] block # 保密",
        "[a] block,,",
        "\"[a] block\"",
    ] {
        assert_eq!(normalize(&CLEAN.replace("[a] block", heading)).text, CLEAN);
    }
    assert_eq!(
        normalize("[a] block\n枪，毒品\nx").source_lines,
        [1, 2, 2, 3]
    );
}

#[test]
fn a_strict_list_keeps_its_bytes() {
    let list = "\u{feff}# a, b\r\n[a] refuse \"No, see # 5\"\r\n\r\n C#\n163.com\n3.5 mg\n1,000,000\n\
        (010) 5550\nhttps://a.example\n平等\nC++\nAcme, Inc.\nmergers and acquisitions\nstock tip,\n\"保本，高收益\"\n“1. 夜莺 # 计划”";
    let normalized = normalize(&decode(list.as_bytes(), None).unwrap());
    assert_eq!((&*normalized.text, normalized.warnings()), (list, vec![]));
}

#[test]
fn a_doubtful_line_is_named_and_refused_until_it_has_quotes() {
    for term in [
        "Ann Lee, Bob Ray",
        "Ann Lee and Bob Ray",
        "Ann Lee OR Bob Ray",
        "merger OR takeover",
        "Room #5",
        "2.merger",
        "2 merger",
        "merger - new",
        "HIV/AIDS",
        "肿瘤等",
        "肿瘤等疾病",
        "肿瘤或癌症",
        "内幕*消息",
        "tumours etc.",
        "并购 夜莺",
        "并购/夜莺",
        "夜莺（高）",
        "【机密】",
    ] {
        let list = format!("[a] block\n{term}");
        let normalized = normalize(&list);
        assert_eq!(normalized.text, list);
        assert!(
            normalized.describe_ambiguities()[0].starts_with("line 2: perhaps"),
            "{term}"
        );
        assert!(normalized.check_doubts().is_err(), "{term}");
        let quoted = normalize(&format!("[a] block\n\"{term}\""));
        assert!(quoted.check_doubts().is_ok(), "{term}");
        normalize(&format!("[allow]\n{term}"))
            .check_doubts()
            .unwrap();
    }
    assert_eq!(
        normalize("[allow]\n你好，夜莺").text,
        "[allow]\n\"你好，夜莺\"\n"
    );
}

#[test]
fn a_table_is_refused_if_its_other_columns_could_be_terms() {
    for rows in [
        "Ann Lee\tBob Ray\nCy Wu\tDee Li",
        "并购方案,高\n夜莺,中",
        "1\t机密\t并购方案\t\n2\t机密\t夜莺\t备注",
    ] {
        let doubts = normalize(&format!("[a] block\n{rows}")).check_doubts();
        let doubts = doubts.unwrap_err().to_string();
        assert!(doubts.starts_with("lines 2, 3: columns"), "{doubts}");
    }
}

#[test]
fn a_pattern_or_a_misplaced_kind_of_number_is_named() {
    let last = |term: &str| {
        normalize(&format!("[a] mask\n{term}"))
            .describe_ambiguities()
            .pop()
            .unwrap()
    };
    for term in [
        r"1[3-9]\d{9}",
        r"\d{16,19}",
        "内幕.*消息",
        "^abc$",
        "(buy|sell) now",
        "%{MOBILE}",
        "secret*",
        "*@example.com",
        "内幕*",
        "colou?r",
        "mergers?",
        "%secret%",
    ] {
        assert_eq!(last(term), "line 2: this looks like a regular expression");
    }
    for term in ["bank-card id-number", "mobile_number", "emailAddress"] {
        assert!(last(term).contains("below the heading"), "{term}");
    }
    for term in ["C*", "*ST康美", "who knows?", "5%", "\"secret*\""] {
        let doubts = normalize(&format!("[a] mask\n{term}")).check_doubts();
        assert!(doubts.is_ok(), "{term}");
    }
}

#[test]
fn other_encodings_and_line_ends_give_the_same_list() {
    let marked = format!("\u{feff}{CLEAN}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (file, named) in [
        (&*GBK.encode(CLEAN).0, Some(GBK)),
        (&utf16, None),
        (&utf16[2..], Some(UTF_16LE)),
        (CLEAN.replace('\n', "\r").as_bytes(), None),
    ] {
        assert_eq!(decode(file, named).unwrap(), CLEAN);
    }
}

#[test]
fn the_encoding_of_a_list_is_never_guessed() {
    assert_eq!(
        decode(&GBK.encode(CLEAN).0, None),
        Err(DecodeError::EncodingNotNamed { guess: "GBK" })
    );
    assert_eq!(
        decode(CLEAN.as_bytes(), Some(GBK)),
        Err(DecodeError::EncodingContradicted {
            named: "GBK",
            found: "UTF-8"
        })
    );
    assert_eq!(decode(b"merger\n", Some(GBK)).unwrap(), "merger\n");
}

#[test]
fn letters_are_never_dropped_silently_and_a_second_pass_keeps_the_terms() {
    let pieces = [
        "夜莺", "ab", "1", ".", " ", ",", "、", "\t", "#", "\"", "【", ")", "\n", "\n",
    ];
    let terms = |list: &str| -> Vec<String> {
        let lines = list.lines().filter(|line| !line.trim().starts_with('#'));
        let letters = lines.map(|line| line.replace(|c: char| !c.is_alphanumeric(), ""));
        letters.filter(|term| !term.is_empty()).collect()
    };
    for seed in 0..5000 {
        let mut random = StdRng::seed_from_u64(seed);
        let list: String = (0..14)
            .map(|_| *pieces.choose(&mut random).unwrap())
            .collect();
        let once = normalize(&list);
        assert_eq!(
            once.source_lines.len(),
            once.text.lines().count(),
            "{list:?}"
        );
        assert!(
            terms(&once.text) == terms(&list) || !once.describe_ambiguities().is_empty(),
            "{list:?}"
        );
        assert_eq!(
            terms(&normalize(&once.text).text),
            terms(&once.text),
            "{list:?}"
        );
    }
}
