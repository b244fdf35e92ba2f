//! Compares exported rules with our own matcher.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::rules::{GbnfRule, GbnfRuleId};
use super::*;
use crate::answer_parser::ThinkingMode;
use crate::grammar::tests::{allows, seeded, spelled};
use crate::grammar::thinking;

/// Whether the exported rules derive a text.
pub fn derives(grammar: &OutputGrammar, text: &str) -> bool {
    let mut rules = GbnfBuilder::default();
    let root = from_lark::convert(&mut rules, &to_lark(grammar).unwrap()).unwrap();
    rules.to_gbnf(root).unwrap();
    rests(&rules, root, text).contains("")
}

/// What can remain of a text after a rule.
fn rests<'a>(rules: &GbnfBuilder, id: GbnfRuleId, text: &'a str) -> BTreeSet<&'a str> {
    let one = |fits: &dyn Fn(char) -> bool| text.strip_prefix(fits).into_iter().collect();
    let step = |from: BTreeSet<&'a str>, id: &GbnfRuleId| {
        from.iter()
            .flat_map(|text| rests(rules, *id, text))
            .collect()
    };
    match &rules.all[id] {
        GbnfRule::Text(word) => text.strip_prefix(word).into_iter().collect(),
        GbnfRule::Class(class) => one(&|c| {
            class
                .iter()
                .any(|range| range.start() <= c && c <= range.end())
        }),
        GbnfRule::Sequence(parts) => parts.iter().fold([text].into(), step),
        GbnfRule::Choice(options) => options
            .iter()
            .flat_map(|id| rests(rules, *id, text))
            .collect(),
        GbnfRule::Repeat(item, min, max) => {
            let next =
                |from: &BTreeSet<&'a str>| (!from.is_empty()).then(|| step(from.clone(), item));
            let rounds = std::iter::successors(Some([text].into()), next);
            rounds
                .take(max.map_or(usize::MAX, |max| max as usize + 1))
                .skip(*min as usize)
                .flatten()
                .collect()
        }
    }
}

fn schema(schema: Value) -> OutputGrammar {
    OutputGrammar::JsonSchema(schema.to_string())
}

#[test]
fn exported_rules_allow_what_our_matcher_allows() {
    let tree = json!({"type": "object", "properties": {"a": {"enum": [1, "x"]}, "ab": {"$ref": "#"}}, "required": ["a"]});
    let tuple = json!({"type": "array", "prefixItems": [{"const": 1}, {"type": "null"}], "items": {"type": "boolean"}, "minItems": 1, "maxItems": 3});
    let optional =
        json!({"anyOf": [{"type": "string", "minLength": 1, "maxLength": 2}, {"type": "null"}]});
    let thought = thinking::allow_before(
        &spelled(ThinkingMode::AlreadyOpen),
        None,
        OutputGrammar::JsonObject,
    )
    .unwrap();
    for (grammar, good, bad) in [
        (
            schema(tree),
            r#"{"a": 1};{ "a":"x", "ab": {"a": 1}, "abc": [{}] }"#,
            r#"{};{"a": 2};{"a": 1, "ab": 1};{"a": 1,}"#,
        ),
        (
            schema(tuple),
            "[1];[1, null];[1,null, true]",
            "[];[1, true];[1, null, true, true]",
        ),
        (schema(optional), r#"null;"é\n""#, r#""";"abc";1"#),
        (
            schema(json!({"type": "string", "pattern": r"^\d.b"})),
            r#""1\"bc""#,
            r#""1"b";"a1ab""#,
        ),
        (
            schema(json!({"type": "string", "format": "date"})),
            r#""2024-02-29""#,
            r#""2024-13-01""#,
        ),
        (
            OutputGrammar::Regex("(?i)a/[^b]{2,3}".into()),
            "A/中c",
            "a/c;a/cB",
        ),
        (
            OutputGrammar::Choice(vec!["a".into(), "a\"\n".into()]),
            "a;a\"\n",
            "a\"",
        ),
        (
            OutputGrammar::Lark("root ::= \"(\" root \")\"\n | a_b\na_b ::= [x-z]{2}".into()),
            "((xy))",
            "(xy;x",
        ),
        (thought, "a <</think>\n{}", "{};a</think>b</think>{}"),
    ] {
        for (answers, expected) in [(good, true), (bad, false)] {
            for answer in answers.split(';') {
                assert_eq!(allows(&grammar, answer), expected, "{answer}");
                assert_eq!(derives(&grammar, answer), expected, "{answer}");
            }
        }
    }
}

#[test]
fn free_text_cannot_run_through_a_marker() {
    for start in [
        "(marker \"b\")* TEXT\nmarker[lazy]: TEXT \"!\"",
        "(TEXT <[33]> \"b\")* TEXT",
    ] {
        let grammar = OutputGrammar::Lark(format!(
            "start: {start}\n{}// token 33 !",
            thinking::ANY_TEXT_RULE
        ));
        assert!(derives(&grammar, "a!ba!b"));
        assert!(!derives(&grammar, "a!a") && !derives(&grammar, "!a!b"));
    }
}

#[test]
fn long_repetitions_keep_their_bounds() {
    let grammar = OutputGrammar::Regex("a{1001,3005}".into());
    for count in [1000, 1001, 1999, 2000, 3005, 3006] {
        assert_eq!(
            derives(&grammar, &"a".repeat(count)),
            (1001..=3005).contains(&count)
        );
    }
}

#[test]
fn what_cannot_be_enforced_is_named() {
    for (grammar, words) in [
        (schema(json!({"items": {"multipleOf": 3}})), "`multipleOf`"),
        (OutputGrammar::Lark("start: \"<\" <[5]>".into()), "<[5]>"),
        (OutputGrammar::Choice(vec!["a\0".into()]), "U+0000"),
        (schema(json!({"minimum": 0.5})), "`minimum`"),
        (
            schema(json!({"pattern": "a", "maxLength": 3})),
            "`maxLength`",
        ),
        (
            schema(json!({"oneOf": [{"type": "number"}, {"type": "integer"}]})),
            "oneOf",
        ),
        (schema(json!({"maxLength": u64::MAX})), "500000 parts"),
        (
            thinking::limit_to_budget(&spelled(ThinkingMode::AlreadyOpen), 9),
            "thinking budget",
        ),
        (
            OutputGrammar::Lark("start: \"a\"? start \"b\" | \"c\"".into()),
            "left recursion",
        ),
        (
            OutputGrammar::Lark("start: \"a\"\n%ignore \" \"".into()),
            "%ignore",
        ),
        (
            OutputGrammar::Lark(format!("start: {}", "(".repeat(99))),
            "nested",
        ),
    ] {
        let error = gbnf(&grammar).unwrap_err();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn lark_has_no_option_that_is_too_new_for_vllm() {
    let written = super::lark(&OutputGrammar::JsonObject).unwrap();
    assert!(
        written.contains("whitespace_pattern") && !written.contains("unicode"),
        "{written}"
    );
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn numbers_stay_within_their_bounds(low in -1200..1200, width in 1..1500, inside in 0..3000, whole: bool) {
        let kind = if whole { "integer" } else { "number" };
        let grammar = schema(json!({"type": kind, "exclusiveMinimum": low, "maximum": low + width}));
        for halves in [-1, 0, 1, 2, inside, 2 * width, 2 * width + 1, 2 * width + 2] {
            let number = f64::from(2 * low + halves) / 2.0;
            let expected = (1..=2 * width).contains(&halves) && (!whole || halves % 2 == 0);
            prop_assert_eq!(derives(&grammar, &number.to_string()), expected, "{}", number);
        }
    }

    #[test]
    fn text_ends_at_its_first_marker(marker in "[ab]{1,4}", text in "[abc]{0,8}", closed: bool) {
        let mut rules = GbnfBuilder::default();
        let root = rules.text_until(&marker, closed).unwrap();
        let after = text.split_once(&marker).map(|(_, after)| after);
        prop_assert_eq!(rests(&rules, root, &text).contains(""), after == closed.then_some(""));
    }

    #[test]
    fn any_lark_is_refused_or_becomes_valid_gbnf(body in r#"("é"|/a+/|start|%json \{\}|\{2,\}|[ ()|*?\[\]"/\n]){0,6}"#) {
        if let Ok(written) = gbnf(&OutputGrammar::Lark(format!("start: {body}"))) {
            prop_assert!(crate::grammar::gbnf::to_lark(&written).is_ok());
        }
    }
}

#[test]
fn another_engine_may_write_json_with_any_white_space_and_escapes() {
    let schema =
        r#"{"properties": {"a": {"type": "string"}}, "required": ["a"], "type": "object"}"#;
    let grammar = super::lenient(&OutputGrammar::JsonSchema(schema.into()));
    let allows = |text: &str| crate::grammar::tests::allows(&grammar, text);
    assert!(allows(&format!(" {{\"a\":{}\"x\"}}\n", " ".repeat(99))));
    assert!(allows(r#"{"a": "\u533b"}"#));
    assert!(!allows(r#"{"a": 1}"#) && !allows("It is 42."));
}

#[test]
fn an_escape_has_a_fixed_length_in_every_engine() {
    let written = gbnf(&OutputGrammar::Choice(vec!["\"city".into()])).unwrap();
    assert!(written.contains(r#""\u0022city""#), "{written}");
}
