//! Requests and answers in Anthropic's format.

use bytes::BytesMut;
use izar_common::chat::{Conversation, MessageRole, OutputGrammar, ToolChoice};
use izar_inference::generation::StreamEventContent;
use izar_inference::input::{Prompt, ReasoningPlacement};
use izar_inference::output::{AnswerToolCall, EventIdPlacement};
use izar_text::answer_parser::AnswerPartKind;

use super::*;

const HELLO: &str = r#"[{"role": "user", "content": "hi"}]"#;
const TOOL: &str = r#"{"name": "f", "description": "d", "input_schema": {"type": "object", "properties": {"z": {}, "a": {}}}}"#;

fn head() -> AnswerMetadata {
    AnswerMetadata {
        prompt_tokens: 9,
        event_ids: EventIdPlacement::Field,
        ..AnswerMetadata::example()
    }
}

fn parse(more: &str, messages: &str) -> Result<InferenceRequest, Error> {
    let body = format!(r#"{{"model": "m", "max_tokens": 8, {more} "messages": {messages}}}"#);
    AnthropicDialect.parse_request(body.as_bytes())
}

fn conversation(more: &str, messages: &str) -> Conversation {
    match parse(more, messages).unwrap().prompts.remove(0) {
        Prompt::Chat(conversation) => conversation,
        _ => panic!("a chat"),
    }
}

fn check_refused(more: &str, messages: &str, field: &str) {
    let error = parse(more, messages).expect_err(field);
    let status = error.http_spec().status;
    let named = error.field();
    assert_eq!((status, named), (400, Some(field)), "{error}");
    assert!(error.to_string().contains(field), "{error}");
}

fn texts(conversation: &Conversation) -> Vec<(MessageRole, &str)> {
    let messages = conversation.messages.iter();
    messages
        .map(|message| (message.role, message.content.as_str()))
        .collect()
}

#[test]
fn texts_and_blocks_become_a_conversation() {
    let messages = r#"[
        {"role": "user", "content": "a"},
        {"role": "user", "content": [{"type": "text", "text": "b", "cache_control": {"type": "ephemeral"}}]},
        {"role": "assistant", "content": [{"type": "thinking", "thinking": "t", "signature": "s"}, {"type": "text", "text": "c"}]},
        {"role": "user", "content": "d"}]"#;
    let options = r#""system": [{"type": "text", "text": "be brief"}], "stop_sequences": ["x"], "stream": true,
        "metadata": {"user_id": "u"}, "tools": [], "thinking": {"type": "disabled"}, "temperature": 0.5,"#;
    let read = conversation(options, messages);
    let expected = [
        (MessageRole::System, "be brief"),
        (MessageRole::User, "a"),
        (MessageRole::User, "b"),
        (MessageRole::Assistant, "c"),
        (MessageRole::User, "d"),
    ];
    assert_eq!(texts(&read), expected);
    assert_eq!(read.messages[3].reasoning.as_deref(), Some("t"));
    assert!(!read.continues_last_message);
    let options = parse(options, messages).unwrap().options;
    assert_eq!(
        (options.max_tokens, options.temperature),
        (Some(8), Some(0.5))
    );
    assert!(options.stream && options.stop_strings == ["x"]);
}

#[test]
fn the_loop_of_a_tool_becomes_calls_and_results() {
    let messages = r#"[
        {"role": "user", "content": "weather?"},
        {"role": "assistant", "content": [{"type": "text", "text": "I look."},
            {"type": "tool_use", "id": "t1", "name": "f", "input": {"city": "Bonn"}},
            {"type": "tool_use", "id": "t2", "name": "f", "input": {}}]},
        {"role": "user", "content": [
            {"type": "tool_result", "tool_use_id": "t1", "content": [{"type": "text", "text": "sun"}]},
            {"type": "tool_result", "tool_use_id": "t2", "content": "no city", "is_error": true},
            {"type": "text", "text": "and?"}]}]"#;
    let read = conversation(&format!(r#""tools": [{TOOL}],"#), messages);
    let expected = [
        (MessageRole::User, "weather?"),
        (MessageRole::Assistant, "I look."),
        (MessageRole::Tool, "sun"),
        (MessageRole::Tool, "Error: no city"),
        (MessageRole::User, "and?"),
    ];
    assert_eq!(texts(&read), expected);
    let call = &read.messages[1].calls[0];
    assert_eq!((&*call.id, &*call.name), ("t1", "f"));
    assert_eq!(call.arguments, r#"{"city":"Bonn"}"#);
    assert_eq!(read.messages[3].call_id.as_deref(), Some("t2"));
    let definition = r#"{"type":"function","function":{"name":"f","description":"d","parameters":{"type":"object","properties":{"z":{},"a":{}}}}}"#;
    assert_eq!(read.tools[0].definition.to_string(), definition);

    let unknown = messages.replace(r#""tool_use_id": "t2""#, r#""tool_use_id": "t3""#);
    check_refused("", &unknown, "messages[2].content[1].tool_use_id");
    let open = r#"[{"role": "user", "content": "a"}, {"role": "assistant", "content":
        [{"type": "tool_use", "id": "t1", "name": "f", "input": {}}]}]"#;
    check_refused("", open, "messages");
}

#[test]
fn the_choice_says_whether_a_tool_must_be_called() {
    let ask = |choice: &str| {
        let more = format!(r#""tools": [{TOOL}], "tool_choice": {choice},"#);
        let request = parse(&more, HELLO).unwrap();
        let tools = conversation(&more, HELLO).tools.len();
        (
            tools,
            request.options.tool_choice,
            request.options.parallel_tool_calls,
        )
    };
    assert_eq!(ask(r#"{"type": "auto"}"#), (1, ToolChoice::Auto, true));
    assert_eq!(ask(r#"{"type": "none"}"#), (0, ToolChoice::Auto, true));
    let one = r#"{"type": "any", "disable_parallel_tool_use": true}"#;
    assert_eq!(ask(one), (1, ToolChoice::Required, false));
    let named = ToolChoice::Named("f".into());
    assert_eq!(ask(r#"{"type": "tool", "name": "f"}"#), (1, named, true));
}

#[test]
fn a_final_message_of_the_assistant_is_continued() {
    let messages = r#"[{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]"#;
    let read = conversation("", messages);
    assert_eq!(texts(&read)[1], (MessageRole::Assistant, "b"));
    assert!(read.continues_last_message);
}

#[test]
fn the_header_that_claude_code_writes_into_its_prompt_is_left_out() {
    let system = r#""system": [{"type": "text", "text": "x-anthropic-billing-header: cc_version=2; cch=1a2b3;"},
        {"type": "text", "text": "You help.", "cache_control": {"type": "ephemeral"}}],"#;
    assert_eq!(
        texts(&conversation(system, HELLO))[0],
        (MessageRole::System, "You help.")
    );
    let joined = r#""system": "x-anthropic-billing-header: cch=1a2b3;\nYou help.","#;
    assert_eq!(
        texts(&conversation(joined, HELLO))[0],
        (MessageRole::System, "You help.")
    );
}

#[test]
fn clients_read_thinking_only_if_they_ask_for_it() {
    let ask = |more: &str| parse(more, HELLO).unwrap().options;
    for off in ["", r#""thinking": {"type": "disabled"},"#] {
        let off = ask(off);
        assert_eq!(
            (off.reasoning, &off.template_hints[0].value),
            (ReasoningPlacement::Hidden, &json!(false))
        );
        assert_eq!(off.template_variables, []);
    }
    let on = ask(r#""thinking": {"type": "enabled", "budget_tokens": 1024},"#);
    assert_eq!(on.reasoning, ReasoningPlacement::Apart);
    assert_eq!(on.template_hints[0].value, true);
    let free = ask(r#""thinking": {"type": "adaptive"}, "output_config": {"effort": "high"},"#);
    assert_eq!(
        (free.reasoning, &free.template_hints[0].value),
        (ReasoningPlacement::Apart, &json!("high"))
    );
    let secret = ask(r#""thinking": {"type": "adaptive", "display": "omitted"},"#);
    assert_eq!(secret.reasoning, ReasoningPlacement::Hidden);
}

#[test]
fn a_schema_restricts_the_answer() {
    let format = r#"{"type": "json_schema", "schema": {"type": "object"}}"#;
    for more in [
        format!(r#""output_config": {{"format": {format}}},"#),
        format!(r#""output_format": {format},"#),
    ] {
        let grammar = parse(&more, HELLO).unwrap().options.grammar;
        let expected = OutputGrammar::JsonSchema(r#"{"type":"object"}"#.into());
        assert_eq!(grammar, Some(expected), "{more}");
    }
}

#[test]
fn errors_about_unsupported_and_invalid_fields_name_the_field() {
    for (more, field) in [
        (
            r#""thinking": {"type": "enabled", "budget_tokens": -2},"#,
            "thinking.budget_tokens",
        ),
        (r#""tools": [{"name": "f"}],"#, "tools[0].input_schema"),
        (r#""tools": [{"input_schema": {}}],"#, "tools[0].name"),
        (r#""tool_choice": {"type": "any"},"#, "tool_choice"),
        (
            r#""tool_choice": {"type": "tool", "name": "g"},"#,
            "tool_choice.name",
        ),
        (r#""thinking": {"type": "maybe"},"#, "thinking.type"),
        (r#""output_format": {"type": "xml"},"#, "output_format.type"),
        (
            r#""thinking": {"type": "adaptive"}, "output_config": {"effort": "huge"},"#,
            "output_config.effort",
        ),
        (r#""mcp_servers": [{}],"#, "mcp_servers"),
        (
            r#""context_management": {"edits": [{"type": "clear_thinking_20251015"}, {"type": "compact_20260112"}]},"#,
            "context_management.edits[1].type",
        ),
        (r#""temperature": 2.5,"#, "temperature"),
        (r#""stop_sequences": [""],"#, "stop_sequences"),
    ] {
        check_refused(more, HELLO, field);
    }
    for (messages, field) in [
        ("[]", "messages"),
        (r#"[{"role": "king", "content": "a"}]"#, "messages[0].role"),
        (r#"[{"role": "user"}]"#, "messages[0].content"),
        (r#"[{"role": "user", "content": 5}]"#, "messages[0].content"),
        (
            r#"[{"role": "user", "content": [{"text": "a"}]}]"#,
            "messages[0].content[0].type",
        ),
    ] {
        check_refused("", messages, field);
    }
    let error = AnthropicDialect
        .parse_request(br#"{"model": "m", "messages": []}"#)
        .unwrap_err();
    assert_eq!(error.field(), Some("max_tokens"));
}

const USAGE: TokenUsage = TokenUsage {
    prompt_tokens: 9,
    cached_tokens: 4,
    completion_tokens: 2,
    reasoning_tokens: 0,
    drafted: izar_common::draft::DraftTokenCounts::NONE,
    is_estimate: false,
};

#[test]
fn a_whole_answer_has_a_block_for_each_kind_of_content() {
    let answer = |choice: AnswerChoice| {
        let answer = CompleteAnswer {
            choices: vec![choice],
            usage: USAGE,
            numerics: None,
        };
        let whole = AnthropicDialect.write_answer(&head(), &answer);
        serde_json::from_slice::<Value>(&whole).unwrap()
    };
    let ending = ChoiceEnding {
        stop_string: Some("END".into()),
        ..FinishReason::Stop.into()
    };
    let whole = answer(AnswerChoice {
        text: "hi".into(),
        ending,
        ..AnswerChoice::default()
    });
    let expected = json!({
        "id": "msg_00000000000000000000000000000001", "type": "message", "role": "assistant", "model": "m",
        "content": [{"type": "text", "text": "hi", "citations": []}],
        "stop_reason": "stop_sequence", "stop_sequence": "END", "stop_details": null, "container": null,
        "usage": {"input_tokens": 5, "cache_creation_input_tokens": 0, "cache_read_input_tokens": 4, "output_tokens": 2,
            "cache_creation": null, "inference_geo": null, "output_tokens_details": null, "server_tool_use": null,
            "service_tier": null},
    });
    assert_eq!(whole, expected);

    let call = |arguments: &str| AnswerToolCall {
        name: "f".into(),
        arguments: arguments.into(),
    };
    let whole = answer(AnswerChoice {
        reasoning: "hm".into(),
        tool_calls: vec![call(r#"{"z":1,"a":2}"#), call(r#"{"z":"#)],
        ending: ChoiceEnding {
            has_tool_calls: true,
            ..FinishReason::Stop.into()
        },
        ..AnswerChoice::default()
    });
    let ids = [0, 1].map(|number| izar_inference::output::tool_call_id(head().turn, 0, number));
    let content = json!([
        {"type": "thinking", "thinking": "hm", "signature": thinking_signature(&head())},
        {"type": "tool_use", "id": ids[0], "name": "f", "input": {"z": 1, "a": 2}},
        {"type": "tool_use", "id": ids[1], "name": "f", "input": {"INVALID_JSON": "{\"z\":"}},
    ]);
    assert_eq!(whole["content"].to_string(), content.to_string());
    assert_eq!(whole["stop_reason"], "tool_use");
}

/// The events of a streamed answer: their names, and the data of each.
fn stream(pieces: &[(AnswerPartKind, &str)], ending: &ChoiceEnding) -> Vec<(String, Value)> {
    let mut events = AnthropicDialect.event_writer(&head());
    let mut out = BytesMut::new();
    events.begin_choice(0, &mut out);
    events.keep_alive(0, &mut out);
    for &(kind, text) in pieces {
        let scored_tokens = &[];
        events.write_piece(
            0,
            None,
            StreamEventContent {
                kind,
                text,
                scored_tokens,
            },
            &mut out,
        );
    }
    events.end_choice(0, None, ending, &mut out);
    events.finish(USAGE, &mut out);
    let text = String::from_utf8(out.to_vec()).unwrap();
    let event = |event: &str| {
        let (name, data) = event.split_once('\n').unwrap();
        let data: Value = serde_json::from_str(&data["data: ".len()..]).unwrap();
        let name = &name["event: ".len()..];
        assert_eq!(data["type"], name);
        (name.to_owned(), data)
    };
    let events = text.strip_suffix("\n\n").unwrap().split("\n\n");
    events.map(event).collect()
}

#[test]
fn a_streamed_answer_numbers_its_blocks_as_they_come() {
    let pieces = [
        (AnswerPartKind::Reasoning, "h"),
        (AnswerPartKind::Reasoning, "m"),
        (AnswerPartKind::Text, "h\"i"),
        (AnswerPartKind::Call(0), "f"),
        (AnswerPartKind::Arguments(0), "{\"a\":"),
        (AnswerPartKind::Arguments(0), "1}"),
        (AnswerPartKind::Call(1), "g"),
    ];
    let ending = ChoiceEnding {
        has_tool_calls: true,
        ..FinishReason::Stop.into()
    };
    let events = stream(&pieces, &ending);
    let read: Vec<_> = events
        .iter()
        .map(|(name, data)| {
            let delta = &data["delta"];
            let texts = ["thinking", "text", "partial_json", "stop_reason"];
            let text = texts.iter().find_map(|field| delta[*field].as_str());
            let block = data["content_block"]["type"].as_str();
            (
                name.as_str(),
                data["index"].as_u64(),
                text.or(block).unwrap_or_default(),
            )
        })
        .collect();
    let expected = [
        ("message_start", None, ""),
        ("ping", None, ""),
        ("content_block_start", Some(0), "thinking"),
        ("content_block_delta", Some(0), "h"),
        ("content_block_delta", Some(0), "m"),
        // The signature.
        ("content_block_delta", Some(0), ""),
        ("content_block_stop", Some(0), ""),
        ("content_block_start", Some(1), "text"),
        ("content_block_delta", Some(1), "h\"i"),
        ("content_block_stop", Some(1), ""),
        ("content_block_start", Some(2), "tool_use"),
        ("content_block_delta", Some(2), "{\"a\":"),
        ("content_block_delta", Some(2), "1}"),
        ("content_block_stop", Some(2), ""),
        ("content_block_start", Some(3), "tool_use"),
        ("content_block_stop", Some(3), ""),
        ("message_delta", None, "tool_use"),
        ("message_stop", None, ""),
    ];
    assert_eq!(read, expected);
    assert_eq!(events[0].1["message"]["usage"]["input_tokens"], 9);
    assert_eq!(events[0].1["message"]["content"], json!([]));
    let id = izar_inference::output::tool_call_id(head().turn, 0, 1);
    let call = json!({"type": "tool_use", "id": id, "name": "g", "input": {}});
    assert_eq!(events[14].1["content_block"], call);
}

#[test]
fn an_empty_answer_has_one_empty_block() {
    let events = stream(&[], &FinishReason::Length.into());
    let names: Vec<_> = events.iter().map(|(name, _)| name.as_str()).collect();
    let expected = [
        "message_start",
        "ping",
        "content_block_start",
        "content_block_stop",
        "message_delta",
        "message_stop",
    ];
    assert_eq!(names, expected);
    assert_eq!(events[4].1["delta"]["stop_reason"], "max_tokens");
}
