//! Workers that fail, clients that disconnect, and controllers that drain or stop.

use izar_common::chat::TokenUsage;
use izar_config::limits::ApiLimits;
use izar_state::turns::TurnOutcome;
use serde_json::json;
use tokio::io::AsyncReadExt;

use super::SAY_TOKENS;
use super::world::{KEY, LIMIT, World, chat_body};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_is_the_same_even_if_its_job_fails_after_every_token() {
    let world = World::start(ApiLimits::default()).await;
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
    assert_eq!(world.metrics.redispatched_jobs.get(), 7 + 5 + 7);
    for turn in world.closed(3).await {
        assert!(
            matches!(
                turn.closed,
                Some((_, TurnOutcome::Finished { inexact: false, .. }))
            ),
            "{turn:?}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_fails_before_its_first_token_is_retried() {
    let world = World::start(ApiLimits::default()).await;
    for stream in [true, false] {
        let answer = world.chat("flaky", json!({"stream": stream})).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    assert_eq!(world.metrics.redispatched_jobs.get(), 4);
    let turns = world.closed(2).await;
    assert!(
        turns
            .iter()
            .all(|turn| matches!(turn.closed, Some((_, TurnOutcome::Finished { .. }))))
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_becomes_the_status_or_after_the_first_byte_an_event() {
    let world = World::start(ApiLimits::default()).await;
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
            .all(|turn| matches!(turn.closed, Some((_, TurnOutcome::Failed { .. }))))
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_worker_counts_as_failed() {
    let mut world = World::start(ApiLimits {
        worker_silence_ms: 200,
        ..ApiLimits::default()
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
    for _ in 0..izar_inference::generation::MAX_JOB_ATTEMPTS {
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
    let mut world = World::start(ApiLimits::default()).await;
    for stream in [true, false] {
        let body = chat_body("hold", json!({"stream": stream}));
        let client = world
            .send("POST", "/v1/chat/completions", Some(KEY), &body)
            .await;
        world.first_token().await;
        let running = world.handles.turns.list_running();
        assert_eq!((running[0].tokens, running[0].stream), (3, stream));
        assert_eq!(running[0].agent.as_ref().unwrap().as_str(), "a1");
        drop(client);
        let cancelled = tokio::time::timeout(LIMIT, world.cancelled.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(cancelled, running[0].turn);
        let turns = world.closed(1 + usize::from(!stream)).await;
        let usage = TokenUsage {
            prompt_tokens: SAY_TOKENS + 1,
            cached_tokens: 0,
            completion_tokens: 3,
            ..TokenUsage::default()
        };
        assert!(
            matches!(turns[0].closed, Some((_, TurnOutcome::Cancelled { usage: used, .. })) if used == usage)
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_controller_is_not_ready_but_still_answers() {
    let world = World::start(ApiLimits::default()).await;
    let ready = async || world.request("GET", "/readyz", Some(KEY), "").await;
    assert_eq!(ready().await.status, 200);
    world.handles.health.set_draining(true);
    let answer = ready().await;
    assert!(
        answer.status == 503 && answer.body.contains("this controller is draining"),
        "{answer:?}"
    );
    assert_eq!(world.chat("say", json!({})).await.status, 200);
    world.handles.health.set_draining(false);
    assert_eq!(ready().await.status, 200);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_ends_long_turns_with_an_error_and_records_them() {
    let world = World::start(ApiLimits {
        shutdown_ms: 50,
        ..ApiLimits::default()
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
        matches!(&turns[0].closed, Some((_, TurnOutcome::Failed { reason, .. })) if reason.contains("shutting down"))
    );
    world.stop().await;
}
