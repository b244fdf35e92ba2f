//! What outside services answer: guards, and the providers of hosted models.

// Borrowed like the modules in `borrowed`.
#[allow(dead_code)]
#[path = "../../../controller/inference/src/guards/contract.rs"]
mod contract;

use izar_common::chat::{ChatTool, MessageRole, ToolCall};
use serde_json::json;

use crate::borrowed::events::{AnswerUpdate, ChatStreamParser, Error};
use crate::first_line;
use contract::{GuardInputContent, GuardResponse, GuardVerdict};

/// The first line names the service.
pub fn services(input: &[u8]) {
    match first_line(input) {
        (b"guard", reply) => guard(reply),
        (b"provider", stream) => provider(stream),
        _ => {}
    }
}

/// The verdict, which is audited, says whether the request has changed. A guard can add no tool.
fn guard(reply: &[u8]) {
    let mut texts = ["Hello", "Weather?", "Sunny"].map(String::from);
    let mut calls = [ToolCall {
        id: "1".into(),
        name: "weather".into(),
        arguments: "{}".into(),
    }];
    let mut tools = vec![ChatTool {
        name: "weather".into(),
        definition: json!({"function": {"name": "weather"}}),
    }];
    let sent = (texts.clone(), calls.clone(), tools.clone());

    let [greeting, question, result] = &mut texts;
    let mut content = GuardInputContent::default();
    content.add_message(MessageRole::User, None, [greeting, question], &mut []);
    content.add_message(MessageRole::Assistant, None, [], &mut calls);
    content.add_message(MessageRole::Tool, Some("1"), [result], &mut []);
    content.tools = Some(&mut tools);
    let Ok(verdict) = GuardResponse::parse(reply).and_then(|reply| reply.apply(&mut content))
    else {
        return;
    };

    assert!(tools.iter().map(|tool| &tool.name).eq(["weather"]));
    assert_eq!(
        verdict == GuardVerdict::Changed,
        (texts, calls, tools) != sent
    );
    if let GuardVerdict::Blocked { reason } = verdict {
        assert!(!reason.contains(char::is_control));
    }
}

/// How the network cuts a stream changes neither the answer nor the error.
fn provider(stream: &[u8]) {
    let whole = updates(stream, usize::MAX);
    for step in [1, 7] {
        assert_eq!(updates(stream, step), whole, "{step} bytes at a time");
    }
}

fn updates(stream: &[u8], step: usize) -> Result<Vec<AnswerUpdate>, Error> {
    let mut chunks = stream.chunks(step);
    let mut reader = ChatStreamParser::default();
    let mut updates: Vec<AnswerUpdate> = Vec::new();
    while updates
        .last()
        .is_none_or(|last| last.finish_reason.is_none())
    {
        if let Some(update) = reader.next_update()? {
            updates.push(update);
        } else if let Some(chunk) = chunks.next() {
            reader.push(chunk);
        } else {
            reader.close();
        }
    }
    Ok(updates)
}
