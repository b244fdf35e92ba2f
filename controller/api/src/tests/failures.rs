//! Workers that fail, clients that disconnect, and controllers that drain or stop.

use izar_common::chat::Usage;
use izar_config::limits::Limits;
use izar_state::turns::Outcome;
use serde_json::json;
use tokio::io::AsyncReadExt;

use super::SAY_TOKENS;
use super::world::{KEY, LIMIT, World, chat_body};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_is_the_same_even_if_its_job_fails_after_every_token() {
    let world = World::start(Limits::default()).await;
    let streamed = world.chat("torn", json!({"stream": true})).await;
    assert_eq!(
        (streamed.status, streamed.streamed_text().as_str()),
        (200, "one two"),
        "{streamed:?}"
    );
    let stopped = world
        .chat("torn", json!({"stream": true, "stop": "tw"}))
        .await;
    assert_eq!(stopped.streamed_text(), "one ");
    let whole = world.chat("torn", json!({})).await;
    assert_eq!(
        whole.json()["choices"][0]["message"]["content"],
        "one two",
        "{whole:?}"
    );
    assert_eq!(world.metrics.placed_again.get(), 7 + 5 + 7);
    for turn in world.closed(3).await {
        assert!(
            matches!(
                turn.closed,
                Some((_, Outcome::Finished { inexact: false, .. }))
            ),
            "{turn:?}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_fails_before_its_first_token_is_retried() {
    let world = World::start(Limits::default()).await;
    for stream in [true, false] {
        let answer = world.chat("flaky", json!({"stream": stream})).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    assert_eq!(world.metrics.placed_again.get(), 4);
    let turns = world.closed(2).await;
    assert!(
        turns
            .iter()
            .all(|turn| matches!(turn.closed, Some((_, Outcome::Finished { .. }))))
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_becomes_the_status_or_after_the_first_byte_an_event() {
    let world = World::start(Limits::default()).await;
    let late = world.chat("half", json!({"stream": true})).await;
    assert_eq!(
        (late.status, late.streamed_text().as_str()),
        (200, "one"),
        "{late:?}"
    );
    let last: serde_json::Value = serde_json::from_str(late.events().last().unwrap()).unwrap();
    assert_eq!(last["error"]["code"], "interrupted");
    let whole = world.chat("half", json!({})).await;
    assert_eq!(
        (whole.status, whole.error("code").as_str()),
        (503, "interrupted"),
        "{whole:?}"
    );
    assert!(whole.head.contains("retry-after: 1"), "{whole:?}");
    for stream in [true, false] {
        let broken = world.chat("broken", json!({"stream": stream})).await;
        assert_eq!(
            (broken.status, broken.error("code").as_str()),
            (500, "internal_error"),
            "{broken:?}"
        );
    }
    let turns = world.closed(4).await;
    assert!(
        turns
            .iter()
            .all(|turn| matches!(turn.closed, Some((_, Outcome::Failed { .. }))))
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_worker_counts_as_failed() {
    let mut world = World::start(Limits {
        worker_silence_ms: 200,
        ..Limits::default()
    })
    .await;
    let answer = world.chat("silent", json!({"stream": true})).await;
    assert_eq!(
        (answer.status, answer.error("code").as_str()),
        (503, "interrupted"),
        "{answer:?}"
    );
    assert!(
        answer.error("message").contains("sent nothing for 200 ms"),
        "{answer:?}"
    );
    for _ in 0..izar_inference::generation::ATTEMPTS {
        tokio::time::timeout(LIMIT, world.cancelled.recv())
            .await
            .unwrap()
            .unwrap();
    }
    world.closed(1).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_disconnects_cancels_the_computation_but_not_the_record() {
    let mut world = World::start(Limits::default()).await;
    for stream in [true, false] {
        let body = chat_body("hold", json!({"stream": stream}));
        let client = world
            .send("POST", "/v1/chat/completions", Some(KEY), &body)
            .await;
        world.first_token().await;
        let running = world.handles.turns.running();
        assert_eq!((running[0].tokens, running[0].stream), (3, stream));
        assert_eq!(running[0].agent.as_ref().unwrap().as_str(), "a1");
        drop(client);
        let cancelled = tokio::time::timeout(LIMIT, world.cancelled.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(cancelled, running[0].turn);
        let turns = world.closed(1 + usize::from(!stream)).await;
        let usage = Usage {
            prompt_tokens: SAY_TOKENS + 1,
            cached_tokens: 0,
            completion_tokens: 3,
            ..Usage::default()
        };
        assert!(
            matches!(turns[0].closed, Some((_, Outcome::Cancelled { usage: used, .. })) if used == usage)
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_controller_is_not_ready_but_still_answers() {
    let world = World::start(Limits::default()).await;
    let ready = async || world.request("GET", "/readyz", Some(KEY), "").await;
    assert_eq!(ready().await.status, 200);
    world.handles.health.drain(true);
    let answer = ready().await;
    assert!(
        answer.status == 503 && answer.body.contains("this controller is draining"),
        "{answer:?}"
    );
    assert_eq!(world.chat("say", json!({})).await.status, 200);
    world.handles.health.drain(false);
    assert_eq!(ready().await.status, 200);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_ends_long_turns_with_an_error_and_records_them() {
    let world = World::start(Limits {
        shutdown_ms: 50,
        ..Limits::default()
    })
    .await;
    let mut stream = world
        .send(
            "POST",
            "/v1/chat/completions",
            Some(KEY),
            &chat_body("hold", json!({"stream": true})),
        )
        .await;
    world.first_token().await;
    world.shutdown();
    let mut text = String::new();
    tokio::time::timeout(LIMIT, stream.read_to_string(&mut text))
        .await
        .unwrap()
        .unwrap();
    assert!(text.contains(r#""code":"stopping""#), "{text}");
    let turns = world.closed(1).await;
    assert!(
        matches!(&turns[0].closed, Some((_, Outcome::Failed { reason, .. })) if reason.contains("shutting down"))
    );
    world.stop().await;
}
