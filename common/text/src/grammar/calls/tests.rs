//! Tests what answers the grammars allow, with the small vocabulary of the golden checkpoints.

use super::super::tests::{allows, golden};
use super::*;
use crate::answer_parser::{AnswerParser, AnswerPartKind};

const FORMATS: [ToolCallFormat; 6] = [
    ToolCallFormat::Hermes,
    ToolCallFormat::Llama,
    ToolCallFormat::MistralList,
    ToolCallFormat::Mistral,
    ToolCallFormat::DeepSeekV3,
    ToolCallFormat::DeepSeekV31,
];

fn tool(name: &str, parameters: Value) -> ChatTool {
    let function = json!({"name": name, "parameters": parameters});
    ChatTool {
        name: name.to_owned(),
        definition: json!({"type": "function", "function": function}),
    }
}

fn tools() -> Vec<ChatTool> {
    let parameters = json!({
        "type": "object",
        "properties": {"city": {"type": "string"}, "days": {"type": "integer", "minimum": 1}},
        "required": ["city"],
    });
    vec![tool("weather", parameters), tool("time", Value::Null)]
}

fn grammar(
    style: &ToolAndThinkingSyntax<'_>,
    tools: &[ChatTool],
    choice: &ToolChoice,
    parallel: bool,
) -> Result<OutputGrammar, Error> {
    let options = ToolCallGrammarOptions {
        parallel,
        ..choosing(choice.clone())
    };
    Ok(build_grammar(style, tools, &options)?.grammar)
}

fn choosing(choice: ToolChoice) -> ToolCallGrammarOptions {
    ToolCallGrammarOptions {
        choice,
        ..ToolCallGrammarOptions::default()
    }
}

fn made(
    format: ToolCallFormat,
    thinking: ThinkingMode,
    choice: &ToolChoice,
    parallel: bool,
) -> OutputGrammar {
    let style = ToolAndThinkingSyntax {
        format,
        thinking,
        find_marker: &|_| None,
    };
    grammar(&style, &tools(), choice, parallel).unwrap()
}

/// An answer that calls these tools, as the format has it.
fn answer(format: ToolCallFormat, calls: &[(&str, &str)]) -> String {
    let layout = layout_for(format);
    let call = |(name, arguments): &(&str, &str)| {
        let before = layout.before_name;
        let after = layout.after_name;
        format!("{before}{name}{after}{arguments}{}", layout.after_arguments)
    };
    let calls: Vec<String> = calls.iter().map(call).collect();
    let calls = calls.join(layout.between_calls);
    format!("{}{}{calls}{}", layout.marker, layout.begin, layout.end)
}

#[test]
fn an_answer_is_a_call_whose_arguments_conform_in_every_format() {
    let weather = |arguments: &'static str| ("weather", arguments);
    let good = weather(r#"{"city": "Oslo", "days": 3}"#);
    for format in FORMATS {
        let grammar = made(format, ThinkingMode::Never, &ToolChoice::Required, true);
        let allows = |calls: &[_]| allows(&grammar, &answer(format, calls));
        assert!(allows(&[good]), "{format:?}");
        assert!(allows(&[("time", "{}")]), "{format:?}");
        assert_eq!(
            allows(&[good, ("time", "{}")]),
            format != ToolCallFormat::Llama
        );
        for bad in [
            weather("{}"),
            weather(r#"{"city": 1}"#),
            weather(r#"{"city": "Oslo", "days": 0}"#),
            weather(r#"{"city": "Oslo", "country": "NO"}"#),
            weather(r#"{"city": "Oslo""#),
            ("time", r#"{"a": 1}"#),
            ("date", "{}"),
        ] {
            assert!(!allows(&[bad]), "{format:?} {bad:?}");
        }
        assert!(!super::super::tests::allows(&grammar, "It is warm."));
    }
}

#[test]
fn what_the_grammar_makes_is_what_the_reader_reads() {
    let calls = [("weather", r#"{"city": "Oslo"}"#), ("time", "{}")];
    for format in FORMATS {
        let parser = AnswerParser::new(ThinkingMode::Never);
        let mut parser = parser.with_tools(format, &tools(), Default::default());
        let mut parts = Vec::new();
        parser.push(&answer(format, &calls), &mut parts);
        parser.finish(&mut parts);
        let parts: Vec<_> = parts.iter().map(|part| (part.kind, &*part.text)).collect();
        let expected = [
            (AnswerPartKind::Call(0), calls[0].0),
            (AnswerPartKind::Arguments(0), calls[0].1),
            (AnswerPartKind::Call(1), calls[1].0),
            (AnswerPartKind::Arguments(1), calls[1].1),
        ];
        assert_eq!(parts, expected, "{format:?}");
    }
}

#[test]
fn a_named_tool_is_called_once() {
    let choice = ToolChoice::Named("time".to_owned());
    let grammar = made(ToolCallFormat::Hermes, ThinkingMode::Never, &choice, true);
    let allows = |calls: &[_]| allows(&grammar, &answer(ToolCallFormat::Hermes, calls));
    assert!(allows(&[("time", "{}")]));
    assert!(!allows(&[("time", "{}"), ("time", "{}")]));
    assert!(!allows(&[("weather", r#"{"city": "Oslo"}"#)]));
}

#[test]
fn a_model_may_think_before_it_calls() {
    let call = answer(ToolCallFormat::Hermes, &[("time", "{}")]);
    for (thinking, thought, expected) in [
        (ThinkingMode::AlreadyOpen, "Hm.\n</think>\n\n", true),
        (ThinkingMode::AlreadyOpen, "</think>", true),
        (ThinkingMode::AlreadyOpen, "", false),
        (
            ThinkingMode::Optional,
            "<think>\nHm. <b>\n</think>\n\n",
            true,
        ),
        (ThinkingMode::Optional, "", true),
        (ThinkingMode::Optional, "Hm.</think>", false),
        (ThinkingMode::Never, "<think>\nHm.\n</think>\n\n", false),
    ] {
        let grammar = made(
            ToolCallFormat::Hermes,
            thinking,
            &ToolChoice::Required,
            false,
        );
        let answer = format!("{thought}{call}");
        assert_eq!(
            allows(&grammar, &answer),
            expected,
            "{thinking:?} {thought}"
        );
    }
}

#[test]
fn markers_become_tokens_if_the_vocabulary_has_them() {
    let text = golden();
    let token = |marker: &str| match marker {
        "[TOOL_CALLS]" => Some(MarkerToken {
            token: 2,
            is_special: true,
        }),
        "[ARGS]" => Some(MarkerToken {
            token: 3,
            is_special: true,
        }),
        _ => None,
    };
    assert_eq!(text.token_name(2), b"<|user|>");
    let style = ToolAndThinkingSyntax {
        format: ToolCallFormat::Mistral,
        thinking: ThinkingMode::Never,
        find_marker: &token,
    };
    let grammar = grammar(&style, &tools(), &ToolChoice::Required, true).unwrap();
    let call = "<|user|>time<|assistant|>{}";
    assert!(allows(&grammar, call));
    assert!(allows(&grammar, &format!("{call}{call}")));
    assert!(!allows(&grammar, "[TOOL_CALLS]time[ARGS]{}"));
}

#[test]
fn an_error_names_the_tool_and_the_reason() {
    let text = golden();
    let check = |parameters: Value, reason: &str| {
        let mut tools = [tool("time", Value::Null), tool("bad", parameters)];
        tools[1].definition["function"]["strict"] = true.into();
        let made = text.tool_call_grammar(&[], &tools, &choosing(ToolChoice::Required));
        let error = made.unwrap_err().to_string();
        let place = "`tools[1].function.parameters`: ";
        assert!(
            error.starts_with(place) && error.contains(reason),
            "{error}"
        );
    };
    check(json!([]), "must be a JSON object");
    check(
        json!({"type": "object", "contains": {"pattern": "a"}}),
        "contains",
    );
    check(json!({"type": "array"}), "type");
    let choice = ToolChoice::Named("date".to_owned());
    let made = text.tool_call_grammar(&[], &tools(), &choosing(choice));
    assert_eq!(made, Err(Error::NoTool));
}

#[test]
fn the_order_of_arguments_invents_no_names() {
    let properties = json!({"city": {"type": "string"}, "country": {"type": "string"}});
    let tools = |extra: Value| {
        let mut parameters = json!({"type": "object", "properties": properties});
        if !extra.is_null() {
            parameters["additionalProperties"] = extra;
        }
        [tool("weather", parameters)]
    };
    let allows = |extra, arguments| {
        let choice = ToolChoice::Required;
        let grammar = golden()
            .tool_call_grammar(&[], &tools(extra), &choosing(choice))
            .unwrap()
            .grammar;
        allows(
            &grammar,
            &answer(ToolCallFormat::Hermes, &[("weather", arguments)]),
        )
    };
    assert!(allows(Value::Null, r#"{"city": "Oslo", "country": "NO"}"#));
    assert!(allows(Value::Null, r#"{"country": "NO"}"#));
    assert!(!allows(
        Value::Null,
        r#"{"country": "NO", "citys": "Oslo"}"#
    ));
    assert!(allows(json!(true), r#"{"country": "NO", "more": 1}"#));
}

#[test]
fn strict_tools_bind_the_model_only_if_it_calls_them() {
    let mut tools = tools();
    tools[0].definition["function"]["strict"] = true.into();
    for format in FORMATS {
        let style = ToolAndThinkingSyntax {
            format,
            thinking: ThinkingMode::Never,
            find_marker: &|_| None,
        };
        let grammar = grammar(&style, &tools, &ToolChoice::Auto, true).unwrap();
        let call = |name, arguments| answer(format, &[(name, arguments)]);
        for good in [
            "It is {warm}.",
            "",
            &call("weather", r#"{"city": "Oslo"}"#),
            &call("time", r#"{"zone": 1}"#),
        ] {
            assert!(allows(&grammar, good), "{format:?} {good}");
        }
        assert!(!allows(&grammar, &call("weather", "{}")), "{format:?}");
        if format != ToolCallFormat::Llama {
            let mixed = format!("Well.\n{}\nDone.", call("time", "{}"));
            assert!(allows(&grammar, &mixed), "{format:?}");
            let mixed = format!("Well.\n{}", call("weather", "{}"));
            assert!(!allows(&grammar, &mixed), "{format:?}");
        }
    }
}

#[test]
fn qwen_writes_a_required_call_as_its_template_shows() {
    let grammar = made(
        ToolCallFormat::Qwen3Coder,
        ThinkingMode::AlreadyOpen,
        &ToolChoice::Required,
        true,
    );
    let call = |days: &str| {
        format!(
            "<tool_call>\n<function=weather>\n<parameter=city>\n\"Oslo\"\n</parameter>\n\
             <parameter=days>\n{days}\n</parameter>\n</function>\n</tool_call>"
        )
    };
    let allows = |days| {
        allows(
            &grammar,
            &format!("Hm.\n</think>\n\n{}\n{}", call("1"), call(days)),
        )
    };
    assert!(allows("3") && !allows("0") && !allows("three"));
}

#[test]
fn dsml_has_an_element_for_each_argument() {
    let grammar = made(
        ToolCallFormat::Dsml(crate::DeepSeekPromptFormat::V41),
        ThinkingMode::AlreadyOpen,
        &ToolChoice::Required,
        true,
    );
    let allows = |arguments: &[(&str, bool, &str)]| {
        let element = |(name, is_text, value): &(&str, bool, &str)| {
            format!(
                "<｜DSML｜ parameter name=\"{name}\" string=\"{is_text}\">{value}</｜DSML｜ parameter>\n"
            )
        };
        let elements: String = arguments.iter().map(element).collect();
        allows(
            &grammar,
            &format!(
                "Hm.</think>\n\n<｜DSML｜ calls>\n<｜DSML｜ invoke name=\"weather\">\n{elements}</｜DSML｜ invoke>\n</｜DSML｜ calls>"
            ),
        )
    };
    let city = ("city", true, "\"Oslo\"\n</b>");
    assert!(allows(&[city]) && allows(&[city, ("days", false, "3")]));
    for bad in [
        ("days", false, "0"),
        ("days", true, "3"),
        ("country", true, "NO"),
    ] {
        assert!(!allows(&[city, bad]), "{bad:?}");
    }
    assert!(!allows(&[]));
}

#[test]
fn with_a_format_an_answer_is_a_call_or_fits_the_format() {
    let schema = json!({
        "type": "object",
        "properties": {"name": {"$ref": "#/$defs/name"}},
        "required": ["name"],
        "additionalProperties": false,
        "$defs": {"name": {"type": "string"}},
    });
    let dsml = ToolCallFormat::Dsml(crate::DeepSeekPromptFormat::V4);
    for format in FORMATS.into_iter().chain([dsml]) {
        let call = match format {
            ToolCallFormat::Dsml(_) => format!("\n\n<{}", answer(format, &[("time", "")])),
            _ => answer(format, &[("weather", r#"{"city": "Oslo"}"#)]),
        };
        for (thinking, thought, thinking_budget) in [
            (ThinkingMode::Never, "", None),
            (ThinkingMode::Optional, "", Some(30)),
            (ThinkingMode::AlreadyOpen, "Hm.</think>", None),
            (ThinkingMode::Optional, "<think>Hm.</think>", Some(30)),
        ] {
            let style = ToolAndThinkingSyntax {
                format,
                thinking,
                find_marker: &|_| None,
            };
            let options = ToolCallGrammarOptions {
                response_format: Some(OutputGrammar::JsonSchema(schema.to_string())),
                thinking_budget,
                ..ToolCallGrammarOptions::default()
            };
            let grammar = build_grammar(&style, &tools(), &options).unwrap().grammar;
            for (text, expected) in [
                (&*call, true),
                (r#"{"name": "weather"}"#, true),
                ("{\n \"name\":\"Ann\"\n}", true),
                (r#"{"name": 1}"#, false),
                ("It is warm.", false),
                (&format!("{call} Done."), false),
                ("", false),
            ] {
                let text = format!("{thought}{text}");
                assert_eq!(
                    allows(&grammar, &text),
                    expected,
                    "{format:?} {thinking:?} {text}"
                );
            }
        }
    }
}

#[test]
fn a_marker_inside_a_formatted_answer_is_no_call() {
    let text = r#"{"quote": "<function=time>{}</function>"}"#;
    for cut in 0..text.len() {
        let parser = AnswerParser::new(ThinkingMode::Never).with_tools(
            ToolCallFormat::Hermes,
            &tools(),
            Default::default(),
        );
        let mut parser = parser.calls_or_text();
        let mut parts = Vec::new();
        parser.push(&text[..cut], &mut parts);
        parser.push(&text[cut..], &mut parts);
        parser.finish(&mut parts);
        assert!(parts.iter().all(|part| part.kind == AnswerPartKind::Text));
        assert_eq!(
            parts.into_iter().map(|part| part.text).collect::<String>(),
            text
        );
    }
}

#[test]
fn a_tool_that_is_not_strict_loses_only_what_cannot_be_enforced() {
    for (keyword, schema, value) in [
        (
            "uniqueItems",
            json!({"type": "array", "uniqueItems": true}),
            "[1]",
        ),
        (
            "propertyNames",
            json!({"propertyNames": {"enum": ["a"]}}),
            r#"{"a": 1}"#,
        ),
        (
            "pattern",
            json!({"items": {"pattern": "^(?!-).+$"}}),
            r#"["a"]"#,
        ),
        ("not", json!({"anyOf": [{"not": {"const": 1}}]}), "2"),
        (
            "oneOf",
            json!({"oneOf": [{"minimum": 1}, {"maximum": 5}]}),
            "7",
        ),
        ("$ref", json!({"$ref": "#/$defs/missing"}), "1"),
        (
            "patternProperties",
            json!({"patternProperties": {"(?=a)": {}}, "additionalProperties": false}),
            r#"{"a": 1}"#,
        ),
    ] {
        // A property may have the name of a keyword.
        let properties = json!({"value": schema, "not": {"type": "string", "pattern": "^[0-9]$"}});
        let tools = [
            tool("time", Value::Null),
            tool("查询.a", json!({"properties": properties})),
        ];
        let made = golden()
            .tool_call_grammar(&[], &tools, &choosing(ToolChoice::Required))
            .unwrap();
        assert_eq!(made.skipped_keywords, [(1, keyword)]);
        for (digit, expected) in [("1", true), ("x", false)] {
            let arguments = format!(r#"{{"value": {value}, "not": "{digit}"}}"#);
            let call = answer(ToolCallFormat::Hermes, &[("查询.a", &arguments)]);
            assert_eq!(allows(&made.grammar, &call), expected, "{call}");
        }
    }
    let broken = [tool("a", json!({"properties": {"b": {"type": "str"}}}))];
    let made = golden().tool_call_grammar(&[], &broken, &choosing(ToolChoice::Required));
    assert_eq!(made.unwrap().skipped_keywords, [(0, "schema")]);
}
