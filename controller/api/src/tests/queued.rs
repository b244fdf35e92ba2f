//! Requests that arrive while all workers are busy: they wait, leave, or are refused.

use izar_admin_types::TurnStage;
use izar_config::limits::ApiLimits;
use izar_state::command::{Command, CommandReply};
use izar_state::{ApiKey, ApiKeyCredential, Deployment};
use serde_json::json;

use super::world::{KEY, LIMIT, MODEL, Response, World, chat_body, until};

const PATH: &str = "/v1/chat/completions";
/// A model whose worker computes one answer at a time.
const NARROW: &str = "narrow";
/// How many requests pass its queue at once: one more than the worker can compute, so that the next
/// job is already there.
const PLACES: usize = 2;
const OTHER_KEY: &str = "izar-narrow-key";

/// A world with the narrow model, and a key that is allowed many concurrent requests.
async fn narrow() -> World {
    let world = World::start(ApiLimits::default()).await;
    let config = world.raft.config().borrow().clone();
    let mut deployment: Deployment = config.deployments[MODEL].clone();
    deployment.id = NARROW.parse().unwrap();
    deployment.engine.max_batch = 1;
    let first = config.keys.values().next().unwrap().clone();
    let secret_hash = world.pepper.keyed_hash(OTHER_KEY);
    let key = ApiKey {
        id: "k3".parse().unwrap(),
        credential: ApiKeyCredential::Bearer {
            secret_hash,
            pepper: world.pepper.fingerprint(),
        },
        max_concurrent: 1000,
        ..first
    };
    for command in [Command::CreateKey(key), Command::Deploy(deployment)] {
        assert_eq!(
            world.raft.propose(command).await.unwrap(),
            CommandReply::Done
        );
    }
    until("the narrow model", || {
        world
            .handles
            .health
            .readiness()
            .deployments
            .iter()
            .any(|name| name == NARROW)
    })
    .await;
    world
}

fn body(say: &str) -> String {
    chat_body(say, json!({"model": NARROW}))
}

/// The key with more headers.
fn with(headers: &str) -> String {
    format!("{OTHER_KEY}\r\n{headers}")
}

async fn chat(world: &World, headers: &str, say: &str) -> Response {
    world
        .request("POST", PATH, Some(&with(headers)), &body(say))
        .await
}

fn number(world: &World, metric: &str) -> f64 {
    let page = world.metrics.render();
    let line = page
        .lines()
        .find_map(|line| line.strip_prefix(metric).map(str::to_owned));
    line.map_or(0.0, |value| value.trim().parse().unwrap())
}

fn waiting(world: &World) -> f64 {
    number(
        world,
        r#"izar_queue_length{deployment="narrow",class="interactive"}"#,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_for_a_busy_worker_and_abandoned_ones_are_neither_computed_nor_recorded() {
    let world = narrow().await;
    let mut held = Vec::new();
    for _ in 0..PLACES {
        held.push(
            world
                .send("POST", PATH, Some(OTHER_KEY), &body("hold"))
                .await,
        );
    }
    let answering = || {
        world
            .handles
            .turns
            .list_running()
            .iter()
            .filter(|turn| turn.state == TurnStage::Answering)
            .count()
    };
    until("both places to be taken", || answering() == PLACES).await;
    let left = world
        .send("POST", PATH, Some(OTHER_KEY), &body("say"))
        .await;
    until("one to wait", || waiting(&world) == 1.0).await;
    assert_eq!(
        world.turns().len(),
        PLACES,
        "waiting requests are not recorded"
    );
    drop(left);
    until("the queue to be empty", || {
        waiting(&world) == 0.0 && world.handles.turns.list_running().len() == PLACES
    })
    .await;
    let stays = world
        .send("POST", PATH, Some(OTHER_KEY), &body("say"))
        .await;
    until("one to wait", || waiting(&world) == 1.0).await;
    world.go.notify_waiters();
    let answer = Response::read(stays).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(answer.json()["choices"][0]["message"]["content"], "one two");
    for stream in held {
        assert_eq!(Response::read(stream).await.status, 200);
    }
    assert_eq!(world.closed(PLACES + 1).await.len(), PLACES + 1);
    let waits = number(
        &world,
        r#"izar_queue_wait_seconds_count{deployment="narrow",class="interactive"}"#,
    );
    assert_eq!(
        waits,
        (PLACES + 1) as f64,
        "the abandoned request was never dispatched"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadline_that_cannot_be_met_is_refused_with_the_expected_time() {
    let world = narrow().await;
    // The first request is always accepted, because no estimate exists yet.
    assert_eq!(
        chat(&world, "x-izar-deadline-ms: 20000", "say")
            .await
            .status,
        200
    );
    until("the end to be counted", || {
        number(
            &world,
            r#"izar_deadlines_total{deployment="narrow",class="interactive",outcome="met"}"#,
        ) == 1.0
    })
    .await;
    let refused = chat(&world, "x-izar-deadline-ms: 1", "say").await;
    assert_eq!(
        (refused.status, refused.error("code").as_str()),
        (503, "deadline_unreachable"),
        "{refused:?}"
    );
    assert!(refused.head.contains("retry-after: 1"), "{refused:?}");
    assert_eq!(
        chat(&world, "x-izar-deadline-ms: 20000", "say")
            .await
            .status,
        200
    );

    // A deadline can also pass while the request waits.
    let mut held = Vec::new();
    for _ in 0..PLACES {
        held.push(
            world
                .send("POST", PATH, Some(OTHER_KEY), &body("hold"))
                .await,
        );
    }
    let answering = || {
        world
            .handles
            .turns
            .list_running()
            .iter()
            .filter(|turn| turn.state == TurnStage::Answering)
            .count()
    };
    until("both places to be taken", || answering() == PLACES).await;
    let late = tokio::time::timeout(LIMIT, chat(&world, "x-izar-deadline-ms: 300", "say"))
        .await
        .unwrap();
    assert_eq!(
        (late.status, late.error("code").as_str()),
        (503, "deadline_unreachable"),
        "{late:?}"
    );
    world.go.notify_waiters();
    for stream in held {
        assert_eq!(Response::read(stream).await.status, 200);
    }
    assert_eq!(
        world.closed(2 + PLACES).await.len(),
        2 + PLACES,
        "refused requests are not recorded"
    );
    let refusals = number(
        &world,
        r#"izar_queue_refused_total{deployment="narrow",class="interactive",reason="deadline"}"#,
    );
    assert_eq!(refusals, 2.0);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_about_invalid_headers_name_the_header() {
    let world = World::start(ApiLimits::default()).await;
    for (header, status, param) in [
        ("x-izar-deadline-ms: 0", 400, "X-Izar-Deadline-Ms"),
        ("x-izar-deadline-ms: -1", 400, "X-Izar-Deadline-Ms"),
        ("x-izar-deadline-ms: soon", 400, "X-Izar-Deadline-Ms"),
        ("x-izar-class: fast", 400, "X-Izar-Class"),
        ("x-izar-class: urgent", 403, "X-Izar-Class"),
    ] {
        let key = format!("{KEY}\r\n{header}");
        let refused = world
            .request("POST", PATH, Some(&key), &chat_body("say", json!({})))
            .await;
        assert_eq!(
            (refused.status, refused.error("param").as_str()),
            (status, param),
            "{header}: {refused:?}"
        );
        assert!(refused.error("message").contains(param), "{refused:?}");
    }
    let key = format!("{KEY}\r\nx-izar-class: batch");
    assert_eq!(
        world
            .request("POST", PATH, Some(&key), &chat_body("say", json!({})))
            .await
            .status,
        200
    );
    world.stop().await;
}
