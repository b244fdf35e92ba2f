//! Streams that a client resumes after an event.

use std::sync::atomic::Ordering::Relaxed;

use izar_common::id::NumericsId;
use izar_config::limits::ApiLimits;
use izar_inference::cursor::StreamCursor;
use izar_state::turns::TurnOutcome;
use serde_json::json;

use super::world::{KEY, OTHER_KEY, Response, World, chat_body, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_resumes_its_stream_after_any_event() {
    let world = World::start(ApiLimits::default()).await;
    let options = json!({"stream": true, "n": 1});
    let all = world.chat("say", options.clone()).await;
    let ids = all.ids();
    assert_eq!(
        (all.streamed_text().as_str(), ids.len()),
        ("one two", 8),
        "seven letters and the end of the choice: {all:?}"
    );
    for (had, id) in (1..).zip(&ids) {
        let rest = world.chat_after(id, KEY, "say", options.clone()).await;
        assert_eq!(rest.streamed_text(), "one two"[had.min(7)..], "{rest:?}");
        assert_eq!(rest.ids(), ids[had..], "{rest:?}");
        assert_eq!(rest.events().last(), Some(&"[DONE]"));
        let turn = |response: &Response| {
            response
                .head
                .lines()
                .find(|l| l.starts_with("x-request-id"))
                .map(str::to_owned)
        };
        assert_eq!(turn(&rest), turn(&all), "the turn is the same");
    }
    let other = world
        .chat_after(ids[0], KEY, "say it", options.clone())
        .await;
    assert_eq!(
        (other.status, other.error("code").as_str()),
        (409, "unknown_stream"),
        "the request has changed: {other:?}"
    );
    let forged = ids[0].replacen(|digit: char| digit != '0', "0", 1);
    let forged = world.chat_after(&forged, KEY, "say", options.clone()).await;
    assert_eq!(
        (forged.status, forged.error("code").as_str()),
        (409, "unknown_stream"),
        "{forged:?}"
    );
    let beyond = format!("{}-9", ids[7].strip_suffix("-8").unwrap());
    let beyond = world.chat_after(&beyond, KEY, "say", options.clone()).await;
    assert!(beyond.body.contains("unknown_stream"), "{beyond:?}");
    let whole = world.chat_after(ids[0], KEY, "say", json!({})).await;
    assert_eq!(whole.status, 400, "{whole:?}");
    assert_eq!(world.closed(1).await.len(), 1, "one turn, recorded once");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_id_lines_a_client_can_resume_by_the_event_ids_in_the_json() {
    let world = World::start(ApiLimits::default()).await;
    let options = json!({"stream": true, "stream_options": {"include_usage": true}});
    let plain = async |more: &str| {
        let head = format!("{KEY}\r\nx-izar-event-ids: false{more}");
        world
            .request(
                "POST",
                "/v1/chat/completions",
                Some(&head),
                &chat_body("say", options.clone()),
            )
            .await
    };
    let all = plain("").await;
    assert!(
        all.head.contains("x-accel-buffering: no"),
        "tells proxies not to buffer: {all:?}"
    );
    let blocks = all.body.strip_suffix("\n\n").unwrap().split("\n\n");
    assert!(
        blocks
            .clone()
            .all(|block| block.starts_with("data: ") && block.lines().count() == 1),
        "{all:?}"
    );
    let in_json = |answer: &Response| -> Vec<String> {
        let chunks = answer
            .events()
            .into_iter()
            .filter_map(|data| serde_json::from_str::<serde_json::Value>(data).ok());
        chunks
            .filter_map(|chunk| Some(chunk["event_id"].as_str()?.to_owned()))
            .collect()
    };
    let ids = in_json(&all);
    assert_eq!(
        (all.streamed_text().as_str(), ids.len()),
        ("one two", 8),
        "{all:?}"
    );
    let rest = plain(&format!("\r\nlast-event-id: {}", ids[3])).await;
    assert_eq!(rest.streamed_text(), "two", "{rest:?}");
    assert_eq!(
        (in_json(&rest), rest.ids()),
        (
            ids[4..].to_vec(),
            ids[4..].iter().map(String::as_str).collect()
        )
    );
    let head = format!("{KEY}\r\nx-izar-event-ids: yes");
    let wrong = world
        .request(
            "POST",
            "/v1/chat/completions",
            Some(&head),
            &chat_body("say", options.clone()),
        )
        .await;
    assert_eq!(
        (wrong.status, wrong.error("param").as_str()),
        (400, "X-Izar-Event-Ids"),
        "{wrong:?}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_that_moves_between_workers_with_tensor_cores_is_inexact() {
    let world = World::start(ApiLimits::default()).await;
    world
        .numerics
        .store(NumericsId::NOT_REPRODUCIBLE.0, Relaxed);
    until("the worker's report", || {
        let fleet = world.agents.fleet();
        let mut workers = fleet.agents.values().flat_map(|agent| agent.workers());
        workers.any(|worker| worker.numerics == Some(NumericsId::NOT_REPRODUCIBLE))
    })
    .await;
    let body = chat_body("move", json!({"stream": true}));
    let stream = world
        .send("POST", "/v1/chat/completions", Some(KEY), &body)
        .await;
    world.first_token().await;
    world.go.notify_one();
    assert_eq!(Response::read(stream).await.streamed_text(), "one two");
    let recorded = world.closed(1).await.remove(0).closed.unwrap().1;
    assert!(
        matches!(recorded, TurnOutcome::Finished { inexact: true, .. }),
        "{recorded:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_ids_show_that_an_answer_continued_with_other_numerics() {
    let world = World::start(ApiLimits::default()).await;
    let computed_by = async |id: u64| {
        world.numerics.store(id, Relaxed);
        until("the worker's report", || {
            let fleet = world.agents.fleet();
            let mut workers = fleet.agents.values().flat_map(|agent| agent.workers());
            workers.any(|worker| worker.numerics == Some(NumericsId(id)))
        })
        .await;
    };
    computed_by(1).await;
    let stream = world
        .send(
            "POST",
            "/v1/chat/completions",
            Some(KEY),
            &chat_body("move", json!({"stream": true})),
        )
        .await;
    world.first_token().await;
    computed_by(2).await;
    world.go.notify_one();
    let all = Response::read(stream).await;
    assert_eq!(all.streamed_text(), "one two", "{all:?}");
    let by: Vec<_> = all
        .ids()
        .iter()
        .map(|id| id.parse::<StreamCursor>().unwrap().numerics)
        .collect();
    let one = Some(NumericsId(1));
    let several = Some(NumericsId::NOT_REPRODUCIBLE);
    assert_eq!(
        by,
        [one, one, one, several, several, several, several, several]
    );
    let turn = world.closed(1).await.remove(0);
    let recorded = turn.closed.unwrap().1;
    assert!(
        matches!(recorded, TurnOutcome::Finished { inexact: true, numerics, .. } if numerics == several),
        "{recorded:?}"
    );
    assert_eq!(world.metrics.inexact_moves.get(), 1);
    // The answer is computed again, with other numerics than those of the first event.
    world.numerics.store(2, Relaxed);
    let rest = world.chat_after(all.ids()[0], KEY, "move", json!({"stream": true}));
    let go = async {
        until("the first word", || {
            world
                .handles
                .turns
                .list_running()
                .iter()
                .any(|turn| turn.tokens == 3)
        })
        .await;
        world.go.notify_one();
    };
    let (rest, ()) = tokio::join!(rest, go);
    let by: Vec<_> = rest
        .ids()
        .iter()
        .map(|id| id.parse::<StreamCursor>().unwrap().numerics)
        .collect();
    assert_eq!(by, [several; 7], "{rest:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_can_be_resumed_by_its_event_id_alone_but_only_with_the_same_key() {
    let world = World::start(ApiLimits::default()).await;
    let all = world
        .chat(
            "say",
            json!({"stream": true, "stream_options": {"include_usage": true}}),
        )
        .await;
    let ids = all.ids();
    let read_on = |id: &str, key: &str| {
        let path = format!("/v1/streams/{id}");
        let key = key.to_owned();
        let world = &world;
        async move { world.request("GET", &path, Some(&key), "").await }
    };
    for (had, id) in (1..).zip(&ids) {
        let rest = read_on(id, KEY).await;
        assert_eq!(
            (rest.status, rest.ids()),
            (200, ids[had..].to_vec()),
            "{rest:?}"
        );
        let after = all
            .body
            .split_once(&format!("id: {id}\n"))
            .unwrap()
            .1
            .split_once("\n\n")
            .unwrap()
            .1;
        assert_eq!(rest.body, after, "the same bytes follow");
        assert_eq!(rest.turn(), all.turn());
    }
    // A browser's EventSource sends this header when it reconnects.
    let newer = read_on(ids[0], &format!("{KEY}\r\nlast-event-id: {}", ids[5])).await;
    assert_eq!(newer.ids(), ids[6..], "{newer:?}");
    let refused = |answer: Response, words: &str| {
        assert_eq!(
            (answer.status, answer.error("code").as_str()),
            (409, "unknown_stream"),
            "{answer:?}"
        );
        assert!(answer.error("message").contains(words), "{answer:?}");
    };
    refused(read_on(ids[0], OTHER_KEY).await, "repeat the original POST");
    let unknown = ids[0].replacen(|digit: char| digit != '0', "0", 1);
    refused(read_on(&unknown, KEY).await, "repeat the original POST");
    let (turn, rest) = ids[0].split_at(33);
    let seal = rest.replacen(|digit: char| digit != '0', "0", 1);
    refused(
        read_on(&format!("{turn}{seal}"), KEY).await,
        "the request has changed",
    );
    refused(read_on("nonsense", KEY).await, "no stream can be resumed");
    let long = json!({"stream": true, "session_id": "x".repeat(70_000)});
    let long = world.chat("say", long).await;
    refused(read_on(long.ids()[0], KEY).await, "too long");
    let nobody = world
        .request("GET", &format!("/v1/streams/{}", ids[0]), None, "")
        .await;
    assert_eq!(nobody.status, 401, "{nobody:?}");
    let mixed = read_on(
        ids[0],
        &format!("{KEY}\r\nlast-event-id: {}", long.ids()[0]),
    )
    .await;
    assert_eq!(
        (mixed.status, mixed.error("param").as_str()),
        (400, "Last-Event-ID"),
        "{mixed:?}"
    );
    assert_eq!(world.closed(2).await.len(), 2, "each turn is recorded once");
    world.stop().await;
}
