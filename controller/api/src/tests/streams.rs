//! What a client reads of a turn, with the events of OpenAI's chats.

#[cfg(test)]
mod cuts;

use std::time::Duration;

use futures_util::StreamExt;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::id::TurnId;
use izar_gateway::dialect::ApiDialect;
use izar_inference::answer::client::{ClientSink, FAILOVER_KEEP_ALIVE_INTERVAL};
use izar_inference::cursor::StreamCursor;
use izar_inference::error::Error;
use izar_inference::generation::AnswerDelta;
use izar_inference::memory;
use izar_inference::output::{AnswerMetadata, EventIdPlacement, StreamEventWriter};
use izar_inference::stream_buffer::{StreamBufferReader, new_stream_buffer};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::openai;

const SILENCE: Duration = Duration::from_secs(15);
const CURSOR: &str = "00000000000000000000000000000001-0000000000000002-0000000000000003-0";
const USAGE: TokenUsage = TokenUsage {
    prompt_tokens: 1,
    cached_tokens: 0,
    completion_tokens: 1,
    reasoning_tokens: 0,
    drafted: izar_common::draft::DraftTokenCounts::NONE,
    is_estimate: false,
};

fn stream() -> (
    ClientSink,
    oneshot::Receiver<Result<(), Error>>,
    StreamBufferReader,
) {
    choices(1)
}

fn choices(
    count: u32,
) -> (
    ClientSink,
    oneshot::Receiver<Result<(), Error>>,
    StreamBufferReader,
) {
    let (tx, rx) = oneshot::channel();
    let (stream_buffer, body) = new_stream_buffer(40, memory::large_test_reservation());
    let cursor = StreamCursor {
        received_events: vec![0; count as usize],
        ..CURSOR.parse().unwrap()
    };
    (
        ClientSink::streaming(tx, stream_buffer, chat_events(false), cursor, SILENCE),
        rx,
        body,
    )
}

fn shown(text: &str) -> AnswerDelta {
    AnswerDelta::from(text.to_owned())
}

async fn all(body: StreamBufferReader) -> String {
    String::from_utf8(body.map(Result::unwrap).collect::<Vec<_>>().await.concat()).unwrap()
}

#[tokio::test]
async fn a_failure_before_the_first_text_becomes_the_status() {
    let (client, mut head, _body) = stream();
    assert!(client.fail(Error::ShuttingDown).is_none());
    assert_eq!(head.try_recv().unwrap(), Err(Error::ShuttingDown));
}

#[tokio::test]
async fn a_failure_after_the_first_text_becomes_the_last_event() {
    let (mut client, mut head, body) = stream();
    client.send_text(0, &shown("hi"), Instant::now()).unwrap();
    assert_eq!(head.try_recv().unwrap(), Ok(()));
    client.fail(Error::ShuttingDown);
    let text = all(body).await;
    assert!(
        text.contains("hi")
            && text.trim_end().ends_with("}}")
            && text.contains("\"code\":\"stopping\""),
        "{text}"
    );
}

#[tokio::test]
async fn an_empty_answer_still_has_its_role_and_its_end() {
    let (client, _head, body) = stream();
    client.finish(0, FinishReason::Stop.into(), USAGE);
    let text = all(body).await;
    assert!(
        text.contains("\"role\":\"assistant\"") && text.ends_with("data: [DONE]\n\n"),
        "{text}"
    );
}

#[tokio::test]
async fn during_a_silence_the_head_is_sent_and_then_keep_alives() {
    let (mut client, mut head, mut body) = stream();
    let start = Instant::now();
    let due = client.keep_alive_if_due(start).unwrap();
    assert!(head.try_recv().is_err(), "too early for the head");
    let due = client.keep_alive_if_due(due).unwrap();
    assert_eq!(head.try_recv().unwrap(), Ok(()));
    let _ = body.next().await;
    client.keep_alive_if_due(due).unwrap();
    assert_eq!(body.next().await.unwrap().unwrap(), ": keep-alive\n");
    client.send_text(0, &shown("x"), due).unwrap();
    client.keep_alive_if_due(due + SILENCE).unwrap();
    let text = body.next().await.unwrap().unwrap();
    assert!(
        !text.ends_with(b": keep-alive\n"),
        "a client that has not read its text gets no comment"
    );
}

#[tokio::test]
async fn keep_alives_come_every_second_while_an_answer_moves() {
    let (mut client, _head, mut body) = stream();
    let start = Instant::now();
    client.send_text(0, &shown("x"), start).unwrap();
    let _ = body.next().await;
    assert_eq!(client.keep_alive_if_due(start), Some(start + SILENCE));
    client.mark_failover();
    assert_eq!(
        client.keep_alive_if_due(start),
        Some(start + FAILOVER_KEEP_ALIVE_INTERVAL)
    );
    assert_eq!(
        client.keep_alive_if_due(start + FAILOVER_KEEP_ALIVE_INTERVAL),
        Some(start + FAILOVER_KEEP_ALIVE_INTERVAL * 2)
    );
    assert_eq!(body.next().await.unwrap().unwrap(), ": keep-alive\n");
    client
        .send_text(0, &shown("y"), start + FAILOVER_KEEP_ALIVE_INTERVAL)
        .unwrap();
    assert_eq!(
        client.keep_alive_if_due(start + FAILOVER_KEEP_ALIVE_INTERVAL),
        Some(start + FAILOVER_KEEP_ALIVE_INTERVAL + SILENCE)
    );
}

#[tokio::test]
async fn an_event_id_counts_the_events_of_all_choices() {
    let (tx, _rx) = oneshot::channel();
    let (stream_buffer, body) = new_stream_buffer(40, memory::large_test_reservation());
    let cursor = StreamCursor {
        received_events: vec![5, 1],
        ..CURSOR.parse().unwrap()
    };
    let mut client = ClientSink::streaming(tx, stream_buffer, chat_events(false), cursor, SILENCE);
    // The client already has all events of choice 0, and one of choice 1.
    client.send_text(1, &shown("x"), Instant::now()).unwrap();
    client.send_text(1, &shown("y"), Instant::now()).unwrap();
    client.end_choice(0, FinishReason::Stop.into()).unwrap();
    client.finish(1, FinishReason::Stop.into(), USAGE);
    let text = all(body).await;
    let ids: Vec<&str> = text
        .lines()
        .filter(|line| line.starts_with("id: "))
        .collect();
    assert!(
        ids.len() == 2 && ids[0].ends_with("-5.2") && ids[1].ends_with("-5.3"),
        "{text}"
    );
}

#[tokio::test]
async fn each_choice_has_its_own_beginning_and_end() {
    let (mut client, mut head, body) = choices(2);
    client.end_choice(1, FinishReason::Stop.into()).unwrap();
    assert!(
        head.try_recv().is_err(),
        "an error can still become the status"
    );
    client.send_text(0, &shown("x"), Instant::now()).unwrap();
    client.finish(0, FinishReason::Length.into(), USAGE);
    let text = all(body).await;
    let request = [
        r#"{"index":0,"delta":{"role""#,
        r#"{"index":1,"delta":{"role""#,
        r#"{"index":1,"delta":{},"#,
        r#"{"index":0,"delta":{"content":"x"}"#,
        r#"{"index":0,"delta":{},"#,
        "[DONE]",
    ];
    let mut rest = text.as_str();
    for part in request {
        rest = rest
            .split_once(part)
            .unwrap_or_else(|| panic!("{part} is not in {rest} of {text}"))
            .1;
    }
    let (tx, rx) = oneshot::channel();
    let mut client = ClientSink::non_streaming(tx, 2);
    client.send_text(1, &shown("one"), Instant::now()).unwrap();
    client.end_choice(1, FinishReason::Length.into()).unwrap();
    client.finish(0, FinishReason::Stop.into(), USAGE);
    let answers: Vec<_> = rx
        .await
        .unwrap()
        .unwrap()
        .choices
        .into_iter()
        .map(|c| (c.text, c.ending.finish))
        .collect();
    assert_eq!(
        answers,
        [
            (String::new(), FinishReason::Stop),
            ("one".to_owned(), FinishReason::Length)
        ]
    );
}

/// The events of a streamed chat, for tests of the path between the dialects' ends.
fn chat_events(include_usage: bool) -> Box<dyn StreamEventWriter> {
    openai::OpenAiChatDialect.event_writer(&AnswerMetadata {
        turn: TurnId(1),
        created: 1,
        model: izar_common::id::DeploymentId::new("m").unwrap(),
        prompt_tokens: 1,
        include_usage,
        event_ids: EventIdPlacement::Line,
        ..AnswerMetadata::example()
    })
}
