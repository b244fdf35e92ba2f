//! Every dialect, from the request to the events, and resumed after any of them.

use bytes::BytesMut;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_config::limits::ApiLimits;
use izar_gateway::dialect::ApiDialect;
use izar_gateway::response::SSE_MEDIA_TYPE;
use izar_inference::generation::StreamEventContent;
use izar_inference::output::{AnswerMetadata, ChoiceEnding, EventIdPlacement};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::{Value, json};

use super::SAY_TOKENS;
use super::world::{KEY, MODEL, World};
use crate::routes::{DIALECTS, dialect_at};

/// A request for a streamed answer in the form of a route.
fn body(route: &str) -> Value {
    let mut body = match route {
        "/v1/completions" => json!({"prompt": "say"}),
        "/v1/responses" => json!({"input": "say"}),
        _ => json!({"messages": [{"role": "user", "content": "say"}]}),
    };
    if route == "/v1/messages" {
        body["max_tokens"] = 50.into();
    }
    body["model"] = MODEL.into();
    body["stream"] = true.into();
    body
}

/// The events of an answer for a client that has received the first `had` of those with an id.
fn rest(dialect: &dyn ApiDialect, had: u32) -> String {
    const PIECES: [(AnswerPartKind, &str); 8] = [
        (AnswerPartKind::Reasoning, "h"),
        (AnswerPartKind::Reasoning, "m"),
        (AnswerPartKind::Text, "a"),
        (AnswerPartKind::Text, "b"),
        (AnswerPartKind::Call(0), "f"),
        (AnswerPartKind::Arguments(0), "{}"),
        (AnswerPartKind::Call(1), "g"),
        (AnswerPartKind::Arguments(1), "{}"),
    ];
    let request = dialect.parse_request(body(dialect.path()).to_string().as_bytes());
    let metadata = AnswerMetadata {
        event_ids: EventIdPlacement::Line,
        echoed_fields: request.unwrap().options.echoed_fields,
        ..AnswerMetadata::example()
    };
    let ending = ChoiceEnding {
        has_tool_calls: true,
        ..FinishReason::Stop.into()
    };
    let mut events = dialect.event_writer(&metadata);
    let mut new = BytesMut::new();
    let mut old = BytesMut::new();
    events.begin_choice(0, if had > 0 { &mut old } else { &mut new });
    for (number, &(kind, text)) in (1..).zip(&PIECES) {
        let scored_tokens = &[];
        let piece = StreamEventContent {
            kind,
            text,
            scored_tokens,
        };
        let id = format!("{:032x}-{:016x}-{:016x}-{number}", 1, 2, 3)
            .parse()
            .unwrap();
        if number > had {
            events.write_piece(0, Some(&id), piece, &mut new)
        } else {
            events.write_piece(0, None, piece, &mut old)
        }
    }
    events.end_choice(0, None, &ending, &mut new);
    events.finish(TokenUsage::default(), &mut new);
    String::from_utf8(new.to_vec()).unwrap()
}

#[test]
fn a_stream_goes_on_after_any_event_as_if_it_had_never_stopped() {
    // Ollama's lines have their ids in a field.
    for dialect in DIALECTS
        .iter()
        .filter(|it| it.stream_media_type() == SSE_MEDIA_TYPE)
    {
        let all = rest(*dialect, 0);
        for had in 1..=8 {
            let line = format!("-{had}\n");
            let (_, after) = all.split_once(&line).expect("every piece has an id");
            // The event with the id is complete before the rest begins.
            let (_, expected) = after.split_once("\n\n").unwrap();
            assert_eq!(
                rest(*dialect, had),
                expected,
                "{} after {had}",
                dialect.path()
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_dialect_resumes_its_streams() {
    let world = World::start(ApiLimits::default()).await;
    for route in ["/v1/responses", "/v1/messages"] {
        assert!(dialect_at(route).is_some());
        let body = body(route).to_string();
        let ask = async |more: &str| {
            let head = format!("{KEY}\r\nx-izar-event-ids: true{more}");
            let answer = world.request("POST", route, Some(&head), &body).await;
            assert_eq!(answer.status, 200, "{answer:?}");
            answer.body
        };
        let all = ask("").await;
        let ids: Vec<_> = all
            .lines()
            .filter_map(|line| line.strip_prefix("id: "))
            .collect();
        assert_eq!(ids.len(), 8, "seven letters and the end: {all}");
        for id in ids {
            let (_, after) = all.split_once(id).unwrap();
            let (_, expected) = after.split_once("\n\n").unwrap();
            let rest = ask(&format!("\r\nlast-event-id: {id}")).await;
            assert_eq!(rest, expected, "{route} after {id}");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tokens_of_a_prompt_are_counted_without_an_answer() {
    let world = World::start(ApiLimits::default()).await;
    let body =
        json!({"model": MODEL, "messages": [{"role": "user", "content": "say"}]}).to_string();
    let route = "/v1/messages/count_tokens";
    let counted = json!({"input_tokens": SAY_TOKENS});
    // Anthropic's clients send their key in either header.
    for key in [KEY.to_owned(), format!("unused\r\nx-api-key: {KEY}")] {
        let answer = world.request("POST", route, Some(&key), &body).await;
        assert_eq!(answer.json(), counted, "{answer:?}");
    }
    let refused = world.request("POST", route, Some("wrong"), &body).await;
    assert_eq!(
        (refused.status, refused.json()["type"].as_str()),
        (401, Some("error"))
    );
    let empty = world.request("POST", route, Some(KEY), "{}").await;
    assert_eq!(empty.status, 400, "{empty:?}");
    assert!(world.turns().is_empty(), "nothing was recorded");
    world.stop().await;
}
