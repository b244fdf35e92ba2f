//! Personal numbers as people write them, and the figures that only look like them.

use rand::prelude::*;
use serde_json::{Value, json};

use crate::tests::{check_with, list, stream};
use crate::{FilterDirection, FilterFindings, TextFilter, TextSyntax, WordList};

const ALL: &str = "[p] mask id-number bank-card mobile-number email-address";

/// The letters and digits between `«` and `»` must be masked, and nothing else.
fn check(marked: &str) {
    let parts: Vec<_> = marked.split(['«', '»']).collect();
    let mask = |(index, part): (usize, &&str)| {
        part.replace(|c: char| index % 2 == 1 && c.is_alphanumeric(), "*")
    };
    let expected: String = parts.iter().enumerate().map(mask).collect();
    let hits = match parts.len() / 2 {
        0 => String::new(),
        count => format!("p (mask, {count})"),
    };
    assert_eq!(
        check_with(ALL, TextSyntax::Plain, &parts.concat()),
        (expected, hits),
        "{marked}"
    );
}

#[test]
fn a_number_is_found_however_it_is_written() {
    for text in [
        "«11010519491231002X»，«110105 19491231 002x»，«110105-1949-12-31-002-X»",
        "«１１０１０５１９４９１２３１００２Ｘ»，«1101051949\n1231002Ⅹ»，«110105491231002»",
        "«4111111111111111», «4111 - 1111 - 1111 - 1111», «3782 822463 10005»",
        "«6200 0000 0000 0000 000»，«620000 0000000000000»，«6200 0000\r\n0000 0005»",
        "+86«13800138000», (+86)«138-0013-8000», 0086«138 0013 8000», +86 «138 00 138 000»",
        "«１３８\u{3000}００１３\u{a0}８０００»，«138.0013.8000»，(«138) 0013–8000»",
        "«1\u{200b}380013\u{feff}8000»，«1 3 8 0 0 1 3 8 0 0 0»，«1380 0138 000»",
        "邮箱«Li.Na+x@mail.example.com.cn»。<«o'neil@example.org»>, '«a_b@163.com»'.",
        "«ｌｉ＠ｅｘａｍｐｌｅ．ｃｎ»，«li @ example.com»，«13800138000@example.com»",
    ] {
        check(text);
    }
}

#[test]
fn boxes_and_spreadsheets_do_not_hide_a_number() {
    for text in [
        "7; «1; 1; 0; 1; 0; 5; 1; 9; 4; 9; 1; 2; 3; 1; 0; 0; 2; X»; 1",
        "id,«1,1,0,1,0,5,1,9,4,9,1,2,3,1,0,0,2,X»,25",
        "id;«3;1;0;1;0;4;1;9;8;5;1;1;2;2;0;3;4;8»",
        "[3,1,0,1,0,4,1,9,8,5,1,1,2,2,0,3,4,8] and 1,3,8,0,0,1,3,8,0,0,0",
        "| tel | «1 | 3 | 8 | 0 | 0 | 1 | 3 | 8 | 0 | 0 | 0» | 25 |",
        "«110105194912310000»，«110105194912310016»，«6222028319239050000»，«4111111111111110»",
        "«1.3812345678E10», «1.3800138e+10», «1,3812345678E+10», «1.1010519491231E+17», «6.222028319239054e+18»",
        "1.38E+10, 1.38123E+10, 1.3812345678E-10, 1.38123456789E10, 6.02214076e23, 1.3812345678E10元",
        "4000000000000000, 0.4111111111111110, 6200 1500 3100 4210",
        "2; 1; 3; 5; 4; 2; 1; 3; 4; 5; 2; 1",
    ] {
        check(text);
    }
}

#[test]
fn its_neighbours_do_not_hide_a_number() {
    for text in [
        "tel«13800138000»or电话«13800138000»元旦 ID«11010519491231002X»name",
        "2024-01-05 «138 0013 8000» 2024-01-06 12 «13800138000» 35 RMB «13800138000»",
        "7,«13800138000»,«4111111111111111»,500.00\n|«13800138000».0|\t«13800138000»-12",
        "«138 0013 8000» «139 0013 9000»/«13700137000».«13600136000»",
        "«4242 4242 4242 4242» «4242 4242 4242 4242» 2022-01-05",
        "«4111 1111 1111 1111» 12/25, «4111 1111 1111 1111» 110元, «4111111111111111» 美元",
        "«13800138000»«13900139000»«11010519491231002X»«13800138000»",
        "1.«13800138000» ②«13900139000»³\n3.«6200000000000005»",
        r"\u53f7«13800138000»\n«li@example.com»",
    ] {
        check(text);
    }
}

#[test]
fn dates_amounts_and_doses_stay() {
    for text in [
        "2024-01-05 13:45:10, 20240105134510, 1704433510000, 1998-01-05 120, 2021 2022 2023 2024",
        "13,800,138,000; 13 800 138 000; ￥13800138000; 13800138000.50; 15000000000 元",
        "15000-200000, 1500 2000 500, 150 1000 2000 mg, 135 140 138 90, 138\n1200\n1350",
        "0.13800138000, 3.14159265358, 7.4111111111111111, 135.12345678, 138.100.200.25",
        "2 1 3 5 4 2 1 3 4 5 2 1 3, 913800138000, 110105194913310021, 4111111111111112",
        "react@18.2.0, x @ self.weight, ask @li.na, root@localhost",
        "0a1b2c3d-aaaa-4bbb-8ccc-a13800138000",
    ] {
        check(text);
    }
}

#[test]
fn only_the_text_makes_an_amount_of_a_number() {
    for text in [
        "«13800138000» 元朗区，«13800138000»元朗区，«13900000000» 美元账户，«13800138000» USD account",
        "«13800138000» USD 500, «13800138000» $5, «13800138000» ML, Arnaud «13800138000»",
        "100.«13900139000»\n1000.«13900139000»，11.«13800138000».12.«13900139000»",
        "«13800138000».0,«13800138000».00,查余额 «13800138000»，USD «138 0013 8000»",
        "«13800 138000»，«138001 38001»，«138/0013/8000»，«4111+1111+1111+1111»",
        "«li＠qq。com»。«li@mail。example。com。cn»，«li@qq.com»。www.example.com，a@b。Then",
        "金额15000000000.5元，15000000000 CNY, USD 13800138000, 13800138000.00元，HK$13800138000.00",
        "金额：13800138000.00，15000000000元投向，13800138000元整，13800138000 usd in total",
        "13500-150000, 15000 200000, 1350+2100+350, 135/140/138/90, 1/3/5/4/2/1/3/4/5/2/1",
    ] {
        check(text);
    }
}

#[test]
fn neither_an_escape_nor_what_looks_like_one_hides_a_number() {
    for text in [
        "%E5%8F%B7«13800138000» a%20«13800138000» %22«11010519491231002X»%22 %ba%c7«13800138000»",
        "%25E5%258F%25B7«13800138000» %5Cu53f7«13800138000» %u53F7«13800138000»",
        r"\xe5\x8f\xb7«13800138000» \U0001f4f1«13800138000» \345\217\267«13800138000»",
        "=E5=8F=\n=B7«13800138000»=20«13800=\r\n138000», x1=\n«13800138000»",
        "'%«13800138000»%' '%«4111 1111 1111 1111»%' %25«6200000000000005»%25 '%«ab@qq.com»'",
        "a=«13800138000»&b=A«13800138000»&c=«4012888888881881»&d=«2012@qq.com»",
        r"C:\\u«13800138000»\x«13800138000»\U«13800138000»\«378282246310005»",
    ] {
        check(text);
    }
    for (text, expected) in [
        (
            "to=li%40qq.com&cc=20%40163.com",
            "to=**%40**.***&cc=**%40***.***",
        ),
        (
            "li=20@=20qq.com %fang @ qq.com",
            "**=20@=20**.*** %**** @ **.***",
        ),
        ("li%2540qq%2Ecom", "**%2540**%2E***"),
        ("138%200013%208000", "***%20****%20****"),
        (r"a %EF%BC%91%3380013800\x30, b", "a ***********, b"),
    ] {
        for syntax in [TextSyntax::Plain, TextSyntax::Json] {
            assert_eq!(check_with(ALL, syntax, text).0, expected);
        }
    }
}

#[test]
fn json_in_json_is_masked_at_any_depth() {
    for (depths, text, expected) in [
        (
            9,
            r#""\u53f713800138000\u8bc111010519491231002X""#,
            r#""\u53f7***********\u8bc1******************""#,
        ),
        (
            7,
            r#""\uff11\ud835\udfd18\u300000138000\nli\uff20a.cn\\""#,
            r#""***\u3000********\n**\uff20*.**\\""#,
        ),
    ] {
        let mut pair = [text, expected].map(str::to_owned);
        for _ in 0..depths {
            for syntax in [TextSyntax::Plain, TextSyntax::Json] {
                assert_eq!(check_with(ALL, syntax, &pair[0]).0, pair[1]);
            }
            pair = pair.map(|inner| json!([inner]).to_string());
        }
    }
}

#[test]
fn masked_json_is_still_json() {
    for (text, expected) in [
        (
            r#"{"a\"":13800138000 ,"b":[-13800138000.0e0,7]}"#,
            r#"{"a\"":"***********" ,"b":["-***********.***",7]}"#,
        ),
        (
            r#"["\\",8613800138000,"[13800138000]"]"#,
            r#"["\\","*************","[***********]"]"#,
        ),
        (
            r#"["\n\uff11380013800\u0030\tli\u0040a.cn"]"#,
            r#"["\n***********\t**\u0040*.**"]"#,
        ),
        ("13800138000", r#""***********""#),
        ("13800138000,13800138000", "***********,***********"),
    ] {
        assert_eq!(check_with(ALL, TextSyntax::Json, text).0, expected);
    }
}

#[test]
fn numbers_have_verdicts_sides_and_exceptions_like_terms() {
    let list = "[c] block bank-card\nrival\n[m] flag mobile-number\n[i] mask input id-number\n\
        [e] mask email-address\n[allow]\nhelp@example.com";
    for (text, shown, hits) in [
        ("a 4111 1111 1111 1111 13800138000", "a ", "c (block, 1)"),
        ("13800138000", "13800138000", "m (flag, 1)"),
        ("11010519491231002X", "11010519491231002X", ""),
        ("help@example.com", "help@example.com", ""),
        ("i.help@example.com", "*.****@*******.***", "e (mask, 1)"),
        ("Help＠example。com", "Help＠example。com", ""),
        ("he.lp@example.com", "**.**@*******.***", "e (mask, 1)"),
        ("hel@pex-ample.com", "***@***-*****.***", "e (mask, 1)"),
        ("li@rival.cn", "**@", "c (block, 1) e (mask, 1)"),
    ] {
        assert_eq!(
            check_with(list, TextSyntax::Plain, text),
            (shown.into(), hits.into())
        );
    }
}

#[test]
fn only_a_heading_turns_numbers_on() {
    let old = "# [a] mask bank-card\n[bank-card] refuse \"No mobile-number\"\nmobile-number";
    assert!(!WordList::mentions_pii(old));
    assert_eq!(check_with(old, TextSyntax::Plain, "13800138000").1, "");
    assert!(WordList::mentions_pii(
        "\u{feff} [a] refuse input Bank-Card，id-number \"No.\""
    ));
}

#[test]
fn a_stream_holds_little_back_and_a_pause_ends_a_number() {
    let mut findings = FilterFindings::default();
    let new = || TextFilter::new(list(ALL), FilterDirection::Output, TextSyntax::Plain);
    for piece in [
        "1", "a", "1 ", "4242 ", "a@b.cc", "电", " ", "\\", "%25", "=",
    ] {
        let text = piece.repeat(3000);
        // An escape is held until its last layer has arrived.
        let most_held = if piece.starts_with(['\\', '%']) {
            600
        } else {
            200
        };
        assert!(
            new().push(&text, &mut findings).len() + most_held > text.len(),
            "{piece}"
        );
    }
    let mut text_filter = new();
    assert_eq!(text_filter.push("房间5", &mut findings), "房间");
    assert_eq!(text_filter.pause(&mut findings), "5");
    assert_eq!(
        text_filter.check("13800138000", &mut findings),
        "***********"
    );
}

#[test]
fn random_texts_give_the_same_result_however_they_are_cut() {
    let parts: Vec<_> = "13800138000|138|0013|4242 4242|11010519491231002|x|+86|1|０| | |-|.|,|\n|\u{200b}|@|li|a.cn|元|ﬁ|\"|\\|\\u0031|[|e|%|=|25|%31|%40|%5C|%E5|=B7|\\x30|u0031|。|/|USD|&|#49|;|amp;|%26|1; |1.3800138|E10"
        .split('|')
        .collect();
    let lists = [
        ALL,
        "[a] mask mobile-number email-address\nli a\n31 li\n[b] block id-number\nli x\n[c] flag bank-card\n138\n[allow]\nli 13800138000 元",
    ]
    .map(list);
    for seed in 0..1000 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = if seed % 100 == 0 { 2000 } else { 20 };
        let text: String = (0..count)
            .map(|_| *parts.choose(&mut random).unwrap())
            .collect();
        let json = json!([text, -13800138000.0, {&text: 13800138000_u64}]).to_string();
        let list = lists.choose(&mut random).unwrap();
        for (syntax, text) in [
            (TextSyntax::Plain, &text),
            (TextSyntax::Json, &text),
            (TextSyntax::Json, &json),
        ] {
            let pieces: Vec<_> = text.split_inclusive(|_| random.random()).collect();
            let whole = stream(list, syntax, &[text]);
            let cut = stream(list, syntax, &pieces);
            assert_eq!(
                (cut.0.concat(), &cut.1),
                (whole.0.concat(), &whole.1),
                "seed {seed}"
            );
            if *text == json && whole.1.stopped_by.is_none() {
                assert!(
                    serde_json::from_str::<Value>(&whole.0.concat()).is_ok(),
                    "seed {seed}"
                );
            }
        }
    }
}
