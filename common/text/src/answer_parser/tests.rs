//! Tests the formats of calls, and that no result depends on how an answer is cut.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::DeepSeekPromptFormat;

/// An answer in short: what it thinks, what it says, and its calls.
pub type Read = (String, String, Vec<(String, String)>);

fn tools() -> Vec<ChatTool> {
    let tool = |name: &str, properties: Value| ChatTool {
        name: name.to_owned(),
        definition: json!({"type": "function", "function": {
            "name": name, "parameters": {"type": "object", "properties": properties},
        }}),
    };
    vec![
        tool(
            "weather",
            json!({
                "city": {"type": "string"}, "days": {"type": "integer"}, "metric": {"type": "boolean"},
                "note": {"anyOf": [{"type": "string"}, {"type": "null"}]},
            }),
        ),
        tool("time", json!({})),
    ]
}

fn reader(thinking: ThinkingMode, format: Option<ToolCallFormat>) -> AnswerParser {
    let parser = AnswerParser::new(thinking);
    match format {
        Some(format) => parser.with_tools(format, &tools(), AnswerDelimiterTokens::default()),
        None => parser,
    }
}

/// Reads an answer in pieces and joins the parts.
pub fn read<'a>(mut parser: AnswerParser, pieces: impl IntoIterator<Item = &'a str>) -> Read {
    let mut parts = Vec::new();
    for piece in pieces {
        parser.push(piece, &mut parts);
    }
    parser.finish(&mut parts);
    let mut reasoning = String::new();
    let mut text = String::new();
    let mut calls = Vec::new();
    for part in parts {
        assert!(!part.text.is_empty());
        match part.kind {
            AnswerPartKind::Reasoning => reasoning += &part.text,
            AnswerPartKind::Text => text += &part.text,
            AnswerPartKind::Call(index) => {
                assert_eq!(index as usize, calls.len(), "calls are numbered");
                calls.push((part.text, String::new()));
            }
            AnswerPartKind::Arguments(index) => {
                assert_eq!(index as usize + 1, calls.len(), "a name comes first");
                calls[index as usize].1 += &part.text;
            }
        }
    }
    (reasoning, text, calls)
}

/// The pieces of a text that begin at character `first` and every `length` characters after it.
pub fn pieces(text: &str, length: usize) -> Vec<&str> {
    let starts: Vec<usize> = text.char_indices().map(|(at, _)| at).collect();
    let cuts = starts.iter().copied().step_by(length);
    let ends = cuts.clone().skip(1).chain([text.len()]);
    cuts.zip(ends).map(|(from, to)| &text[from..to]).collect()
}

/// Reads an answer in pieces of every length and checks that the result is always the same.
pub fn check(
    parser: &AnswerParser,
    answer: &str,
    reasoning: &str,
    text: &str,
    calls: &[(&str, &str)],
) {
    let owned = |(name, arguments): &(&str, &str)| ((*name).to_owned(), (*arguments).to_owned());
    let expected = (
        reasoning.to_owned(),
        text.to_owned(),
        calls.iter().map(owned).collect(),
    );
    for length in 1..=answer.chars().count() {
        let found = read(parser.clone(), pieces(answer, length));
        assert_eq!(found, expected, "{answer} by {length}");
    }
}

fn check_calls(format: ToolCallFormat, answer: &str, text: &str, calls: &[(&str, &str)]) {
    let parser = reader(ThinkingMode::Never, Some(format));
    check(&parser, answer, "", text, calls);
}

#[test]
fn a_required_call_that_is_cut_off_is_never_shown_as_text() {
    let answer = "<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"Gori\"}}";
    for end in 1..answer.len() {
        let parser = reader(ThinkingMode::Never, Some(ToolCallFormat::Hermes)).only_calls();
        let (_, text, _) = read(parser, [&answer[..end]]);
        assert_eq!(text, "", "{}", &answer[..end]);
    }
}

#[test]
fn thinking_is_separated_from_the_answer() {
    let check = |thinking, answer, reasoning, text| {
        check(&reader(thinking, None), answer, reasoning, text, &[]);
        let with_tools = reader(thinking, Some(ToolCallFormat::Hermes));
        check(&with_tools, answer, reasoning, text, &[]);
    };
    let begun = ThinkingMode::AlreadyOpen;
    let perhaps = ThinkingMode::Optional;
    check(begun, "Hm.\n</think>\n\nYes.", "Hm.", "Yes.");
    check(perhaps, "<think>\nHm.\n</think>\n\nYes.\n", "Hm.", "Yes.\n");
    check(perhaps, "\n<think>\n\n</think>\n\nYes.", "", "Yes.");
    check(begun, "a < b </thin", "a < b </thin", "");
}

#[test]
fn an_answer_without_thinking_is_unchanged() {
    for answer in [" Yes.\n", "<thinner> </think>", "Write <think>."] {
        check(
            &reader(ThinkingMode::Optional, None),
            answer,
            "",
            answer,
            &[],
        );
    }
    let answer = "<think>a</think>";
    check(&reader(ThinkingMode::Never, None), answer, "", answer, &[]);
}

#[test]
fn calls_while_thinking_are_thinking() {
    let call = r#"<tool_call>{"name": "time", "arguments": {}}</tool_call>"#;
    let parser = reader(ThinkingMode::AlreadyOpen, Some(ToolCallFormat::Hermes));
    let answer = format!("I could {call}</think>\n\n{call}");
    let thought = format!("I could {call}");
    check(&parser, &answer, &thought, "", &[("time", "{}")]);
}

#[test]
fn calls_in_hermes_form_are_read() {
    let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
        check_calls(ToolCallFormat::Hermes, answer, text, calls)
    };
    check(
        "Let me look.\n<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"}\\\"\"}}\n</tool_call>",
        "Let me look.",
        &[("weather", r#"{"city": "}\""}"#)],
    );
    check(
        "<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"days\": [{}]}}\n</tool_call>\n\
         <tool_call>\n{\"name\": \"time\", \"arguments\": {}}\n</tool_call>\nDone.",
        "\nDone.",
        &[("weather", r#"{"days": [{}]}"#), ("time", "{}")],
    );
    // What models write instead: other keys, arguments as text, none, arguments first, no end.
    for (call, arguments) in [
        (
            r#"{"name": "time", "parameters": {"a": 1}, "id": "7"}"#,
            r#"{"a": 1}"#,
        ),
        (
            r#"{"name": "time", "arguments": "{\"a\": 1}"}"#,
            r#"{"a": 1}"#,
        ),
        (r#"{"name": "time", "arguments": null}"#, "{}"),
        (r#"{"name": "time"}"#, "{}"),
        (r#"{"arguments": {"a": 1}, "name": "time"}"#, r#"{"a": 1}"#),
    ] {
        check(
            &format!("<tool_call>{call}</tool_call>"),
            "",
            &[("time", arguments)],
        );
        check(
            &format!("<tool_call>\n{call}\n"),
            "",
            &[("time", arguments)],
        );
    }
}

#[test]
fn a_json_object_that_is_a_call_of_a_known_tool_needs_no_marker() {
    let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
        check_calls(ToolCallFormat::Hermes, answer, text, calls)
    };
    let call = r#"{"name": "time", "arguments": {"a": 1}}"#;
    let calls: &[_] = &[("time", r#"{"a": 1}"#)];
    check(call, "", calls);
    check(&format!("```json\n{call}\n```"), "", calls);
    check(
        &format!("So:\n\n```\n{call}\n```\nThat is all."),
        "So:\nThat is all.",
        calls,
    );
    check(&format!("{call}\n{call}"), "", &[calls[0], calls[0]]);
    for text in [
        &format!("Write {call}"),
        r#"{"name": "date", "arguments": {}}"#,
        r#"{"name": "time", "zone": "UTC"}"#,
        r#"{"name": "time"}"#,
        "```python\nprint(1)\n```",
        "```json\n{\"a\": 1}\n```",
    ] {
        check(text, text, &[]);
    }
}

#[test]
fn calls_of_qwen3_coder_become_json() {
    let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
        check_calls(ToolCallFormat::Qwen3Coder, answer, text, calls)
    };
    check(
        "I see.\n\n<tool_call>\n<function=weather>\n<parameter=city>\nNew\n\"York\"\n</parameter>\n\
         <parameter=days>\n3\n</parameter>\n<parameter=metric>\nTrue\n</parameter>\n\
         <parameter=note>\n5\n</parameter>\n<parameter=other>\n[1, 2]\n</parameter>\n\
         </function>\n</tool_call>\n<tool_call>\n<function=time>\n</function>\n</tool_call>",
        "I see.",
        &[
            (
                "weather",
                r#"{"city": "New\n\"York\"", "days": 3, "metric": true, "note": "5", "other": [1, 2]}"#,
            ),
            ("time", "{}"),
        ],
    );
    check(
        "<function=weather><parameter=city>3</parameter></function>",
        "",
        &[("weather", r#"{"city": "3"}"#)],
    );
    check(
        "<tool_call>\n{\"name\": \"time\", \"arguments\": {}}\n</tool_call>",
        "",
        &[("time", "{}")],
    );
    check(
        "<tool_call>\n<function=weather>\n<parameter=city>\nNew Yo\n</para",
        "",
        &[("weather", r#"{"city": "New Yo"#)],
    );
}

#[test]
fn calls_of_llama_are_read() {
    let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
        check_calls(ToolCallFormat::Llama, answer, text, calls)
    };
    let call = r#"{"name": "time", "parameters": {"a": 1}}"#;
    let calls: &[_] = &[("time", r#"{"a": 1}"#)];
    check(call, "", calls);
    check(&format!("<|python_tag|>{call}"), "", calls);
    check(&format!("{call}; {call}"), "", &[calls[0], calls[0]]);
    check(r#"{"title": "a"}"#, r#"{"title": "a"}"#, &[]);
}

#[test]
fn calls_of_mistral_are_read() {
    for format in [ToolCallFormat::MistralList, ToolCallFormat::Mistral] {
        let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
            check_calls(format, answer, text, calls)
        };
        check(
            r#"[TOOL_CALLS][{"name": "time", "arguments": {"a": 1}, "id": "abcdefghi"}, {"name": "weather", "arguments": {}}]"#,
            "",
            &[("time", r#"{"a": 1}"#), ("weather", "{}")],
        );
        check(
            r#"Wait.[TOOL_CALLS]time[ARGS]{"a": 1}[TOOL_CALLS]weather[CALL_ID]abcdefghi[ARGS]{}"#,
            "Wait.",
            &[("time", r#"{"a": 1}"#), ("weather", "{}")],
        );
        check("[TOOL_CALLS] is a marker", "[TOOL_CALLS] is a marker", &[]);
    }
}

#[test]
fn calls_of_deepseek_are_read() {
    for format in [ToolCallFormat::DeepSeekV3, ToolCallFormat::DeepSeekV31] {
        let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
            check_calls(format, answer, text, calls)
        };
        let calls: &[_] = &[("time", r#"{"a": 1}"#), ("weather", "{}")];
        check(
            "Well.\n<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>time\n```json\n{\"a\": 1}\n```\
             <｜tool▁call▁end｜>\n<｜tool▁call▁begin｜>function<｜tool▁sep｜>weather\n```json\n{}\n```\
             <｜tool▁call▁end｜><｜tool▁calls▁end｜>",
            "Well.",
            calls,
        );
        check(
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>time<｜tool▁sep｜>{\"a\": 1}<｜tool▁call▁end｜>\
             <｜tool▁call▁begin｜>weather<｜tool▁sep｜>{}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
            "",
            calls,
        );
    }
}

#[test]
fn a_call_that_is_cut_keeps_the_arguments_so_far() {
    let check = |answer: &str, text: &str, calls: &[(&str, &str)]| {
        check_calls(ToolCallFormat::Hermes, answer, text, calls)
    };
    check(
        r#"<tool_call>{"name": "time", "arguments": {"a": [1, "#,
        "",
        &[("time", r#"{"a": [1, "#)],
    );
    check(
        "<tool_call>{\"name\": \"ti",
        "<tool_call>{\"name\": \"ti",
        &[],
    );
}

#[test]
fn what_only_looks_like_a_call_is_text() {
    for text in [
        "<tool_call>",
        "Use <tool_call> for that. <tool_call>{}</tool_call>",
        "<tool_call>{\"title\": 1}</tool_call>",
        "<tool_call>{\"name\": \"a b\"}</tool_call>",
        "`<` and [1] and {x} ",
        "\n\n",
    ] {
        check_calls(ToolCallFormat::Hermes, text, text, &[]);
    }
    let long = format!(
        "<tool_call>{{\"id\": \"{}\", \"name\": \"time\"}}",
        "é".repeat(5000)
    );
    let parser = reader(ThinkingMode::Never, Some(ToolCallFormat::Hermes));
    for length in [1, 7, 9999] {
        let (_, text, calls) = read(parser.clone(), pieces(&long, length));
        assert_eq!((text, calls), (long.clone(), vec![]), "by {length}");
    }
}

/// The markers of all formats, and text that may stand between them.
static WORDS: [&str; 44] = [
    "<tool_call>",
    "</tool_call>",
    "<function=",
    "<function=weather>",
    "</function>",
    "<parameter=",
    "<parameter=city>\n",
    "</parameter>",
    ">",
    "<|python_tag|>",
    "[TOOL_CALLS]",
    "[ARGS]",
    "[CALL_ID]",
    "<｜tool▁calls▁begin｜>",
    "<｜tool▁call▁begin｜>",
    "<｜tool▁sep｜>",
    "<｜tool▁call▁end｜>",
    "<｜tool▁calls▁end｜>",
    "```",
    "json\n",
    "\n",
    "\n",
    " ",
    "{",
    "{\"name\": \"time\", ",
    "\"arguments\": ",
    "\"parameters\": {",
    "{\"city\": [1, \"}\"]}",
    "}",
    "[",
    "]",
    ",",
    ";",
    ":",
    "\"",
    "\\",
    "\"name\": ",
    "\"time\"",
    "weather",
    "é",
    "<think>",
    "</think>",
    "<tool_call>\n{\"name\": \"time\", \"arguments\": ",
    "<｜tool▁call▁begin｜>time<｜tool▁sep｜>{",
];
static FORMATS: [ToolCallFormat; 7] = [
    ToolCallFormat::Hermes,
    ToolCallFormat::Qwen3Coder,
    ToolCallFormat::Llama,
    ToolCallFormat::MistralList,
    ToolCallFormat::Mistral,
    ToolCallFormat::DeepSeekV3,
    ToolCallFormat::DeepSeekV31,
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn the_result_does_not_depend_on_how_the_text_is_cut(
        words in proptest::collection::vec(proptest::sample::select(&WORDS[..]), 0..25),
        format in proptest::sample::select(&FORMATS[..]),
        thinking in proptest::sample::select(vec![ThinkingMode::Never, ThinkingMode::Optional, ThinkingMode::AlreadyOpen]),
        length in 1_usize..12,
    ) {
        let answer = words.concat();
        let parser = reader(thinking, Some(format));
        let whole = read(parser.clone(), [&*answer]);
        let cut = read(parser, pieces(&answer, length));
        prop_assert_eq!(&cut, &whole);
        if thinking == ThinkingMode::Never && whole.2.is_empty() {
            prop_assert_eq!(&whole.1, &answer, "without a call, all of it is text");
        }
    }
}

/// The expected parts come from the parser of deepseek-recipe 0.2.0; see `tests/golden/prompts/make.py`.
#[test]
fn dsml_is_read_as_by_the_vendors_parser() {
    let cases: Vec<(String, Read)> = serde_json::from_str(include_str!(
        "../../../../tests/golden/prompts/answers.json"
    ))
    .unwrap();
    for (answer, (reasoning, text, calls)) in cases {
        let calls: Vec<_> = calls
            .iter()
            .map(|(name, arguments)| (&name[..], &arguments[..]))
            .collect();
        check(
            &reader(
                ThinkingMode::AlreadyOpen,
                Some(ToolCallFormat::Dsml(DeepSeekPromptFormat::V4)),
            ),
            &answer,
            &reasoning,
            &text,
            &calls,
        );
    }
}

#[test]
fn dsml_keeps_what_the_vendors_parser_loses() {
    let block = "<｜DSML｜function_calls>\n<｜DSML｜invoke name=\"time\">\n<｜DSML｜parameter name=\"due \\date\" string=\"true\"></｜DSML｜x</｜DSML｜parameter>\n</｜DSML｜invoke>\n</｜DSML｜function_calls>";
    let call = ("time", r#"{"due \\date": "</｜DSML｜x"}"#);
    check_calls(
        ToolCallFormat::Dsml(DeepSeekPromptFormat::V32),
        &format!("A </think>.\n\n{block}B.\n\n{block}"),
        "A </think>.B.",
        &[call, call],
    );
}

#[test]
fn slips_in_dsml_lose_no_call_and_leak_no_markup() {
    let block = |calls: &str| format!("<｜DSML｜tool_calls>\n{calls}\n</｜DSML｜tool_calls>");
    let parser = reader(
        ThinkingMode::AlreadyOpen,
        Some(ToolCallFormat::Dsml(DeepSeekPromptFormat::V4)),
    );
    let bare = block("<｜DSML｜invoke name=\"time\"/>");
    check(
        &parser,
        &format!("Hm.\n\n{bare}"),
        "Hm.",
        "",
        &[("time", "{}")],
    );
    check(
        &parser,
        &format!("Hm.</think>No.\n\n{}", block("")),
        "Hm.",
        "No.",
        &[],
    );

    for end in ["</｜DSML｜parameter>", "</｜DSML｜>", ""] {
        let call = block(&format!(
            "<｜DSML｜invoke name=\"weather\">\n\
             <｜DSML｜parameter name=\"city\" string=\"true\">Oslo{end}\n\
             <｜DSML｜parameter name=\"days\" string=\"false\">3{end}\n</｜DSML｜invoke>"
        ));
        let expected = [("weather", r#"{"city": "Oslo", "days": 3}"#)];
        check(&parser, &format!("Hm.</think>{call}"), "Hm.", "", &expected);
    }
}
