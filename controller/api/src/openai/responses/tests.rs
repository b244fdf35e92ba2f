//! Requests, answers and events of `/v1/responses`.

use bytes::BytesMut;
use izar_common::chat::{
    Conversation, FinishReason, MessageRole, OutputGrammar, TokenUsage, ToolChoice,
};
use izar_inference::generation::StreamEventContent;
use izar_inference::input::{Prompt, ReasoningPlacement};
use izar_inference::output::{
    AnswerChoice, AnswerToolCall, ChoiceEnding, EventIdPlacement, tool_call_id,
};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use super::*;

const USAGE: TokenUsage = TokenUsage {
    prompt_tokens: 9,
    cached_tokens: 4,
    completion_tokens: 3,
    reasoning_tokens: 1,
    drafted: izar_common::draft::DraftTokenCounts::NONE,
    is_estimate: false,
};

/// Parses a request with these fields and `model`.
fn parse(mut body: Value) -> Result<InferenceRequest, Error> {
    body["model"] = "m".into();
    ResponsesDialect.parse_request(body.to_string().as_bytes())
}

fn conversation(body: Value) -> Conversation {
    match parse(body).unwrap().prompts.remove(0) {
        Prompt::Chat(conversation) => conversation,
        _ => panic!("a chat"),
    }
}

fn texts(conversation: &Conversation) -> Vec<(MessageRole, &str)> {
    let messages = conversation.messages.iter();
    messages
        .map(|message| (message.role, message.content.as_str()))
        .collect()
}

/// What a dialect knows when it answers a request.
fn head(body: Value) -> AnswerMetadata {
    let options = parse(body).unwrap().options;
    AnswerMetadata {
        event_ids: EventIdPlacement::Field,
        temperature: 0.7,
        reasoning: options.reasoning,
        echoed_fields: options.echoed_fields,
        ..AnswerMetadata::example()
    }
}

fn weather() -> Value {
    json!({"type": "function", "name": "weather", "strict": true,
        "parameters": {"type": "object", "properties": {"z": {}, "a": {}}}})
}

#[test]
fn a_text_or_items_become_a_conversation() {
    let read = conversation(json!({"input": "hi", "instructions": "be brief", "store": true}));
    assert_eq!(
        texts(&read),
        [(MessageRole::User, "hi")],
        "instructions are added later, and not stored"
    );
    let read = conversation(json!({"input": [
        {"role": "developer", "content": "be brief"},
        {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "a"}, {"type": "input_text", "text": "b"}]},
        {"type": "reasoning", "id": "rs_1", "summary": [{"type": "summary_text", "text": "hm"}]},
        {"type": "message", "role": "assistant", "id": "msg_1", "status": "completed", "phase": "commentary",
            "content": [{"type": "output_text", "text": "I look.", "annotations": []}]},
        {"type": "function_call", "call_id": "c1", "name": "weather", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c1", "output": "sun"},
        {"type": "function_call", "call_id": "c2", "name": "weather", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c2", "output": [{"type": "input_text", "text": "rain"}]},
    ]}));
    let expected = [
        (MessageRole::System, "be brief"),
        (MessageRole::User, "ab"),
        (MessageRole::Assistant, "I look."),
        (MessageRole::Tool, "sun"),
        (MessageRole::Assistant, ""),
        (MessageRole::Tool, "rain"),
    ];
    assert_eq!(texts(&read), expected);
    assert_eq!(read.messages[2].reasoning.as_deref(), Some("hm"));
    assert_eq!(read.messages[2].calls[0].id, "c1");
    assert_eq!(read.messages[5].call_id.as_deref(), Some("c2"));
}

#[test]
fn tools_have_the_form_that_templates_expect() {
    let ask = |choice: Value| {
        let body = json!({"input": "hi", "tools": [weather(), {"type": "function", "name": "other"}],
            "tool_choice": choice});
        let choice = parse(body.clone()).unwrap().options.tool_choice;
        (conversation(body).tools, choice)
    };
    let (tools, choice) = ask(Value::Null);
    assert_eq!((tools.len(), choice), (2, ToolChoice::Auto));
    let definition = r#"{"type":"function","function":{"name":"weather","parameters":{"type":"object","properties":{"z":{},"a":{}}},"strict":true}}"#;
    assert_eq!(tools[0].definition.to_string(), definition);
    let named = json!({"type": "function", "name": "other"});
    let allowed = json!({"type": "allowed_tools", "mode": "required", "tools": [named]});
    for (choice, shown, expected) in [
        (json!("none"), 0, ToolChoice::Auto),
        (json!("required"), 2, ToolChoice::Required),
        (named, 2, ToolChoice::Named("other".into())),
        (allowed, 1, ToolChoice::Required),
    ] {
        let (tools, read) = ask(choice.clone());
        assert_eq!((tools.len(), read), (shown, expected), "{choice}");
    }
}

#[test]
fn fields_become_options() {
    let schema = json!({"type": "json_schema", "name": "n", "schema": {"type": "object"}});
    let request = parse(json!({"input": "hi", "text": {"format": schema, "verbosity": "medium"},
        "reasoning": {"effort": "low", "summary": "auto"}, "max_output_tokens": 20, "top_logprobs": 2,
        "include": ["message.output_text.logprobs", "reasoning.encrypted_content"], "parallel_tool_calls": false,
        "previous_response_id": null, "background": false, "truncation": "auto", "stream": true}))
    .unwrap();
    let options = request.options;
    assert_eq!(
        options.grammar,
        Some(OutputGrammar::JsonSchema(r#"{"type":"object"}"#.into()))
    );
    assert_eq!((options.max_tokens, options.logprobs), (Some(20), Some(2)));
    assert_eq!(options.reasoning, ReasoningPlacement::Summary);
    assert_eq!(options.template_hints[0].field, "reasoning.effort");
    assert!(options.stream && !options.parallel_tool_calls);
}

#[test]
fn what_is_not_supported_is_refused_by_name() {
    for (field, more) in [
        ("input", json!({})),
        ("store", json!({"conversation": "conv_1", "store": false})),
        ("store", json!({"background": true, "store": false})),
        ("messages", json!({"messages": []})),
        ("max_tokens", json!({"max_tokens": 0})),
        ("stop", json!({"stop": 5})),
        ("text.verbosity", json!({"text": {"verbosity": "loud"}})),
        (
            "text.format.type",
            json!({"text": {"format": {"type": "xml"}}}),
        ),
        (
            "text.format.schema",
            json!({"text": {"format": {"type": "json_schema", "name": "n"}}}),
        ),
        ("tools[0].type", json!({"tools": [{"name": "f"}]})),
        ("tools[0].name", json!({"tools": [{"type": "function"}]})),
        ("tool_choice", json!({"tool_choice": "required"})),
        ("tool_choice", json!({"tool_choice": 5})),
        (
            "tool_choice.name",
            json!({"tool_choice": {"type": "function", "name": "f"}}),
        ),
        ("metadata", json!({"metadata": {"a": 1}})),
        ("temperature", json!({"temperature": 3})),
        ("max_output_tokens", json!({"max_output_tokens": 0})),
        ("input[0].role", json!({"input": [{"content": "a"}]})),
        (
            "input[0].id",
            json!({"input": [{"type": "item_reference"}]}),
        ),
        (
            "input[0].call_id",
            json!({"input": [{"type": "function_call_output", "call_id": "c", "output": "x"}]}),
        ),
    ] {
        let mut body = json!({"input": "hi"});
        match field {
            "input" => body = more,
            _ => body
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone()),
        }
        let error = parse(body).expect_err(field);
        let status = error.http_spec().status;
        let named = error.field();
        assert_eq!((status, named), (400, Some(field)), "{error}");
        assert!(error.to_string().contains(field), "{error}");
    }
}

/// The pieces of an answer with every kind of item.
const PIECES: [(AnswerPartKind, &str); 6] = [
    (AnswerPartKind::Reasoning, "hm"),
    (AnswerPartKind::Text, "I "),
    (AnswerPartKind::Text, "look."),
    (AnswerPartKind::Call(0), "weather"),
    (AnswerPartKind::Arguments(0), "{\"a\":"),
    (AnswerPartKind::Arguments(0), "1}"),
];

/// The events of a streamed response.
fn stream(
    metadata: &AnswerMetadata,
    pieces: &[(AnswerPartKind, &str)],
    ending: &ChoiceEnding,
) -> Vec<Value> {
    let mut events = ResponsesDialect.event_writer(metadata);
    let mut out = BytesMut::new();
    events.begin_choice(0, &mut out);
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
    read(&out)
}

fn read(out: &[u8]) -> Vec<Value> {
    let text = std::str::from_utf8(out).unwrap();
    let event = |event: &str| {
        let (name, data) = event.split_once('\n').unwrap();
        let data: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
        assert_eq!(data["type"], name["event: ".len()..]);
        data
    };
    text.strip_suffix("\n\n")
        .unwrap()
        .split("\n\n")
        .map(event)
        .collect()
}

#[test]
fn a_whole_response_and_the_last_event_of_a_stream_are_the_same() {
    let metadata = head(json!({"input": "hi", "tools": [weather()], "metadata": {"a": "b"}}));
    let tool_calls = vec![AnswerToolCall {
        name: "weather".into(),
        arguments: "{\"a\":1}".into(),
    }];
    let ending = ChoiceEnding {
        has_tool_calls: true,
        ..FinishReason::Stop.into()
    };
    let choice = AnswerChoice {
        text: "I look.".into(),
        reasoning: "hm".into(),
        tool_calls,
        ending: ending.clone(),
        ..AnswerChoice::default()
    };
    let answer = CompleteAnswer {
        choices: vec![choice],
        usage: USAGE,
        numerics: None,
    };
    let whole: Value =
        serde_json::from_slice(&ResponsesDialect.write_answer(&metadata, &answer)).unwrap();
    let events = stream(&metadata, &PIECES, &ending);
    assert_eq!(events.last().unwrap()["response"], whole);

    let id = format!("{:032x}", 1);
    let call = tool_call_id(metadata.turn, 0, 0);
    let output = json!([
        {"id": format!("rs_{id}_0"), "type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "hm"}]},
        {"id": format!("msg_{id}_1"), "type": "message", "status": "completed", "role": "assistant",
            "content": [{"type": "output_text", "text": "I look.", "annotations": [], "logprobs": []}]},
        {"id": format!("fc_{id}_2"), "type": "function_call", "status": "completed", "call_id": call,
            "name": "weather", "arguments": "{\"a\":1}"},
    ]);
    assert_eq!(whole["output"], output);
    assert_eq!(whole["status"], "completed");
    assert_eq!(whole["temperature"], 0.7);
    assert_eq!(whole["metadata"], json!({"a": "b"}));
    let mut tool = weather();
    tool["description"] = Value::Null;
    assert_eq!(whole["tools"], json!([tool]));
    assert_eq!(
        whole["usage"]["output_tokens_details"],
        json!({"reasoning_tokens": 1})
    );
}

#[test]
fn every_item_of_a_stream_is_announced_and_repeated() {
    let metadata = head(json!({"input": "hi", "reasoning": {"summary": "auto"}}));
    let events = stream(&metadata, &PIECES, &FinishReason::Stop.into());
    let numbers: Vec<_> = events
        .iter()
        .map(|event| event["sequence_number"].as_u64())
        .collect();
    let expected: Vec<_> = (0..events.len() as u64).map(Some).collect();
    assert_eq!(numbers, expected);
    let names: Vec<_> = events
        .iter()
        .map(|event| {
            event["type"]
                .as_str()
                .unwrap()
                .strip_prefix("response.")
                .unwrap()
        })
        .collect();
    let expected = [
        "created",
        "in_progress",
        "output_item.added",
        "reasoning_summary_part.added",
        "reasoning_summary_text.delta",
        "reasoning_summary_text.done",
        "reasoning_summary_part.done",
        "output_item.done",
        "output_item.added",
        "content_part.added",
        "output_text.delta",
        "output_text.delta",
        "output_text.done",
        "content_part.done",
        "output_item.done",
        "output_item.added",
        "function_call_arguments.delta",
        "function_call_arguments.delta",
        "function_call_arguments.done",
        "output_item.done",
        "completed",
    ];
    assert_eq!(names, expected);
    assert_eq!(events[12]["text"], "I look.");
    assert_eq!(events[15]["item"]["arguments"], "");
    assert_eq!(events[18]["arguments"], "{\"a\":1}");
}

#[test]
fn an_answer_that_is_cut_ends_as_incomplete() {
    let metadata = head(json!({"input": "hi"}));
    let events = stream(&metadata, &[], &FinishReason::Length.into());
    let last = events.last().unwrap();
    assert_eq!(last["type"], "response.incomplete");
    let response = &last["response"];
    assert_eq!(response["status"], "incomplete");
    assert_eq!(
        response["incomplete_details"]["reason"],
        "max_output_tokens"
    );
    assert_eq!(response["output"][0]["content"][0]["text"], "");
    assert_eq!(response["output"][0]["status"], "incomplete");
}

#[test]
fn keep_alives_are_events_that_every_client_knows() {
    let mut events = ResponsesDialect.event_writer(&head(json!({"input": "hi"})));
    let mut out = BytesMut::new();
    events.begin_choice(0, &mut out);
    events.keep_alive(0, &mut out);
    let piece = StreamEventContent {
        kind: AnswerPartKind::Text,
        text: "a",
        scored_tokens: &[],
    };
    events.write_piece(0, None, piece, &mut out);
    events.keep_alive(0, &mut out);
    events.fail(&Error::ShuttingDown, &mut out);
    let events = read(&out);
    let of = |event: &Value| (event["type"].clone(), event["sequence_number"].as_u64());
    assert_eq!(of(&events[2]), ("response.in_progress".into(), Some(1)));
    let delta = &events[events.len() - 2];
    assert_eq!(of(delta), ("response.output_text.delta".into(), Some(4)));
    assert_eq!(delta["delta"], "");
    let error = events.last().unwrap();
    assert_eq!(of(error), ("error".into(), Some(5)));
    assert_eq!(error["message"], error["error"]["message"]);
}
