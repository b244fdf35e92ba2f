//! Ollama's requests as they are read, and its answers as they are written.

use bytes::BytesMut;
use izar_common::chat::{FinishReason, OutputGrammar, TokenUsage};
use izar_inference::generation::StreamEventContent;
use izar_inference::input::{Prompt, PromptOverflowPolicy, ReasoningPlacement};
use izar_inference::output::ChoiceEnding;
use izar_text::answer_parser::AnswerPartKind;
use serde_json::Value;

use super::*;

fn parse(dialect: &dyn ApiDialect, mut body: Value) -> Result<InferenceRequest, Error> {
    body["model"] = "deepseek-r1:7b".into();
    dialect.parse_request(body.to_string().as_bytes())
}

#[test]
fn a_result_finds_its_call_by_id_or_name_or_else_by_order() {
    let call = |name| json!({"function": {"name": name, "arguments": {"x": 1}}});
    let messages = json!([
        {"role": "user", "content": "hi"},
        {"role": "assistant", "tool_calls": [call("f"), call("g"), {"id": "own", "function": {"name": "g"}}]},
        {"role": "tool", "content": "3", "tool_name": "g", "tool_call_id": "own"},
        {"role": "tool", "content": "2", "tool_name": "g"},
        {"role": "tool", "content": "1"},
    ]);
    let request = parse(&OllamaChatDialect, json!({"messages": messages})).unwrap();
    let [Prompt::Chat(chat)] = &request.prompts[..] else {
        panic!("{request:?}")
    };
    let calls = chat.messages[1]
        .calls
        .iter()
        .rev()
        .map(|call| Some(&call.id));
    assert!(
        calls.eq(chat.messages[2..]
            .iter()
            .map(|result| result.call_id.as_ref()))
    );
    assert_eq!(request.model, "deepseek-r1-7b");
    assert!(
        request.options.stream && request.options.overflow == PromptOverflowPolicy::Unspecified
    );
}

#[test]
fn the_defaults_of_front_ends_are_accepted_and_what_is_not_followed_is_named() {
    let options = json!({
        "num_ctx": 2048, "num_predict": -1, "seed": -1, "top_k": 40, "repeat_penalty": 1.1, "repeat_last_n": 64,
        "mirostat": 0, "tfs_z": 1, "typical_p": 0.7, "stop": [""], "use_mmap": true,
    });
    let body = json!({"prompt": "hi", "format": "json", "think": false, "keep_alive": "5m", "options": options});
    let options = parse(&OllamaGenerateDialect, body).unwrap().options;
    assert_eq!(
        (options.max_tokens, options.seed, options.stop_strings.len()),
        (None, None, 0)
    );
    assert_eq!(
        (options.grammar, options.reasoning),
        (Some(OutputGrammar::JsonObject), ReasoningPlacement::Hidden)
    );
    assert_eq!(
        options.omissions.entries(),
        [
            "options.typical_p=unsupported",
            "options.repeat_last_n=unsupported"
        ]
    );
}

#[test]
fn what_would_be_lost_is_refused_by_its_field() {
    for (body, field) in [
        (json!({"prompt": "a", "context": [0]}), "context"),
        (
            json!({"prompt": "a", "template": "{{ .Prompt }}"}),
            "template",
        ),
        (json!({"prompt": "a", "raw": true, "system": "b"}), "system"),
        (json!({"prompt": "a", "format": "yaml"}), "format"),
        (json!({"prompt": "a", "think": 3}), "think"),
        (
            json!({"prompt": "a", "options": {"temperature": 9}}),
            "options.temperature",
        ),
        (json!({"messages": []}), "prompt"),
    ] {
        assert_eq!(
            parse(&OllamaGenerateDialect, body).unwrap_err().field(),
            Some(field)
        );
    }
    assert!(
        parse(&OllamaGenerateDialect, json!({}))
            .unwrap()
            .prompts
            .is_empty()
    );
}

#[test]
fn a_stream_has_each_call_whole_and_leaves_out_one_that_is_cut() {
    let mut events = OllamaChatDialect.event_writer(&AnswerMetadata::example());
    let mut out = BytesMut::new();
    for (kind, text) in [
        (AnswerPartKind::Reasoning, "hm"),
        (AnswerPartKind::Call(0), "f"),
        (AnswerPartKind::Arguments(0), r#"{"x""#),
        (AnswerPartKind::Arguments(0), ": 1}"),
        (AnswerPartKind::Call(1), "g"),
        (AnswerPartKind::Arguments(1), r#"{"y"#),
    ] {
        events.write_piece(
            0,
            None,
            StreamEventContent {
                kind,
                text,
                scored_tokens: &[],
            },
            &mut out,
        );
    }
    events.end_choice(0, None, &ChoiceEnding::from(FinishReason::Length), &mut out);
    events.finish(TokenUsage::default(), &mut out);

    let lines = str::from_utf8(&out).unwrap().lines();
    let lines: Vec<Value> = lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let calls = lines
        .iter()
        .filter_map(|line| line["message"]["tool_calls"].as_array());
    let functions: Vec<_> = calls.flatten().map(|call| &call["function"]).collect();
    assert_eq!(
        functions,
        [&json!({"index": 0, "name": "f", "arguments": {"x": 1}})]
    );
    assert_eq!(lines[0]["message"]["thinking"], "hm");
    let (last, others) = lines.split_last().unwrap();
    assert!(last["done_reason"] == "length" && others.iter().all(|line| line["done"] == false));
}
