//! Requests that are repeated with an `Idempotency-Key`.

use izar_common::chat::TokenUsage;
use izar_config::limits::ApiLimits;
use izar_state::command::Command;
use izar_state::turns::TurnOutcome;
use serde_json::json;

use super::has_finished;
use super::world::{CACHED_TOKENS, KEY, METRICS_TOKEN, Response, World, chat_body, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_with_an_idempotency_key_has_one_turn_and_one_answer() {
    let world = World::start(ApiLimits::default()).await;
    for stream in [false, true] {
        let name = format!("order-{stream}");
        let options = json!({"stream": stream});
        let first = world.chat_once(&name, "say", options.clone()).await;
        assert!(
            first.status == 200 && !first.head.contains("idempotent-replayed: "),
            "{first:?}"
        );
        for _ in 0..2 {
            let again = world.chat_once(&name, "say", options.clone()).await;
            assert_eq!(
                (again.status, &again.body, again.turn()),
                (200, &first.body, first.turn())
            );
            assert!(
                again.head.contains("idempotent-replayed: true"),
                "{again:?}"
            );
        }
        let other = world.chat_once(&name, "say it", options.clone()).await;
        assert_eq!(
            (other.status, other.error("code").as_str()),
            (422, "idempotency_mismatch"),
            "{other:?}"
        );
    }
    let bad = world.chat_once("two words", "say", json!({})).await;
    assert_eq!(
        (bad.status, bad.error("param").as_str()),
        (400, "Idempotency-Key"),
        "{bad:?}"
    );
    let (one, two) = tokio::join!(
        world.chat_once("c", "say", json!({})),
        world.chat_once("c", "say", json!({}))
    );
    assert_eq!(
        (one.status, &one.body, one.turn()),
        (200, &two.body, two.turn()),
        "both get the same answer"
    );
    let turns = world.closed(3).await;
    assert!(turns.iter().all(|turn| has_finished(
        turn,
        TokenUsage {
            prompt_tokens: 10,
            cached_tokens: CACHED_TOKENS,
            completion_tokens: 7,
            ..TokenUsage::default()
        }
    )));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_waits_for_the_first_one_and_reruns_a_failed_one() {
    let world = World::start(ApiLimits::default()).await;
    let body = chat_body("hold", json!({}));
    let key = format!("{KEY}\r\nidempotency-key: h");
    let first = world
        .send("POST", "/v1/chat/completions", Some(&key), &body)
        .await;
    world.first_token().await;
    let second = world.chat_once("h", "hold", json!({})).await;
    assert_eq!(
        (second.status, second.error("code").as_str()),
        (409, "idempotency_in_progress"),
        "{second:?}"
    );
    assert!(second.head.contains("retry-after: 1"), "{second:?}");
    world.go.notify_one();
    let first = Response::read(first).await;
    assert_eq!(first.status, 200, "{first:?}");
    world.go.notify_one();
    let third = world.chat_once("h", "hold", json!({})).await;
    assert_eq!((&third.body, third.turn()), (&first.body, first.turn()));
    for _ in 0..2 {
        let broken = world.chat_once("b", "broken", json!({})).await;
        assert_eq!(broken.status, 500, "{broken:?}");
    }
    let turns = world.closed(2).await;
    assert!(
        matches!(turns[0].closed, Some((_, TurnOutcome::Failed { .. }))),
        "a failed turn can run again: {turns:?}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_record_of_a_turn_is_corrected_if_its_controller_was_only_believed_dead() {
    let world = World::start(ApiLimits::default()).await;
    let first = world
        .send(
            "POST",
            "/v1/chat/completions",
            Some(KEY),
            &chat_body("hold", json!({})),
        )
        .await;
    world.first_token().await;
    // The leader does this when it has not reached a controller for a minute.
    let command = Command::CloseOrphans {
        node: world.raft.origin().node.clone(),
        before_incarnation: u64::MAX,
    };
    world.raft.propose(command).await.unwrap();
    assert_eq!(
        world.closed(1).await[0].closed.as_ref().unwrap().1,
        TurnOutcome::Abandoned
    );
    world.go.notify_one();
    assert_eq!(Response::read(first).await.status, 200);
    let usage = TokenUsage {
        prompt_tokens: 11,
        cached_tokens: CACHED_TOKENS,
        completion_tokens: 3,
        ..TokenUsage::default()
    };
    until("the record to be corrected", || {
        has_finished(&world.turns()[0], usage)
    })
    .await;
    world.idle().await;
    let page = world
        .request("GET", "/metrics", Some(METRICS_TOKEN), "")
        .await
        .body;
    assert!(
        page.contains(r#"izar_turns_total{outcome="finished"} 1"#),
        "the turn counts once"
    );
    world.stop().await;
}
