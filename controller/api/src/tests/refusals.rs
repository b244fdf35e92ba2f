//! Requests that are refused or have to wait, and the limits of a key.

use izar_admin_types::TurnStage;
use izar_config::limits::ApiLimits;
use izar_state::command::Command;
use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::world::{KEY, MAX_CONCURRENT, OTHER_KEY, Response, World, chat_body, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_requests_get_a_clear_error_and_are_not_recorded() {
    let world = World::start(ApiLimits::default()).await;
    let check = |answer: Response, status: u16, param: &str, words: &str| {
        assert_eq!(
            (answer.status, answer.error("param").as_str()),
            (status, param),
            "{answer:?}"
        );
        assert!(answer.error("message").contains(words), "{answer:?}");
        assert!(answer.head.contains("x-request-id: turn_"), "{answer:?}");
    };
    let path = "/v1/chat/completions";
    check(
        world
            .request("POST", path, None, &chat_body("say", json!({})))
            .await,
        401,
        "",
        "the API key is missing",
    );
    check(
        world
            .request("POST", path, Some("wrong"), &chat_body("say", json!({})))
            .await,
        401,
        "",
        "invalid or revoked",
    );
    check(
        world.request("GET", "/v1/models", Some("wrong"), "").await,
        401,
        "",
        "invalid or revoked",
    );
    check(
        world.request("POST", path, Some(KEY), "{\"model\"").await,
        400,
        "",
        "not valid JSON",
    );
    check(
        world.chat("say", json!({"model": "gpt-9"})).await,
        404,
        "model",
        "available: echo",
    );
    check(
        world.chat("say", json!({"temperature": 3})).await,
        400,
        "temperature",
        "from 0 to 2",
    );
    let long = world
        .chat(&"x".repeat(993), json!({"max_tokens": 11}))
        .await;
    assert_eq!(long.error("code"), "context_length_exceeded");
    check(
        long,
        400,
        "max_tokens",
        "context length is 1000 tokens, but the request needs 1011: 1000 for the prompt and 11",
    );
    check(
        world.chat(&"x".repeat(5000), json!({})).await,
        400,
        "max_tokens",
        "5007 for the prompt",
    );
    let bias = json!({"logit_bias": {"512": 1}});
    check(
        world.chat("say", bias).await,
        400,
        "logit_bias",
        "the vocabulary ends at 512",
    );
    let format = json!({"response_format": {"type": "json_object"}});
    check(
        world.chat("say", format).await,
        400,
        "response_format",
        "no end token",
    );
    let tokens = json!({"model": "echo", "prompt": [7, 99999]}).to_string();
    check(
        world
            .request("POST", "/v1/completions", Some(KEY), &tokens)
            .await,
        400,
        "prompt",
        "99999",
    );
    assert!(world.turns().is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_key_is_refused() {
    let world = World::start(ApiLimits::default()).await;
    assert_eq!(world.chat("say", json!({})).await.status, 200);
    world
        .raft
        .propose(Command::RevokeKey("k1".parse().unwrap()))
        .await
        .unwrap();
    assert_eq!(world.chat("say", json!({})).await.status, 401);
    assert_eq!(world.closed(1).await.len(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_without_a_replica_gives_503_and_is_not_ready() {
    let world = World::start(ApiLimits::default()).await;
    let mut deployment = world.raft.config().borrow().deployments["echo"].clone();
    deployment.id = "idle".parse().unwrap();
    deployment.replicas = 0;
    world
        .raft
        .propose(Command::Deploy(deployment))
        .await
        .unwrap();
    let answer = world.chat("say", json!({"model": "idle"})).await;
    assert_eq!(
        (answer.status, answer.error("code").as_str()),
        (503, "no_replica_ready"),
        "{answer:?}"
    );
    assert!(answer.head.contains("retry-after: 2"), "{answer:?}");
    assert!(
        world.turns().is_empty(),
        "refused requests are not recorded"
    );
    world
        .raft
        .propose(Command::Undeploy("echo".parse().unwrap()))
        .await
        .unwrap();
    let ready = world.request("GET", "/readyz", Some(KEY), "").await;
    assert_eq!(
        (ready.status, &ready.json()["ready"]),
        (503, &json!(false)),
        "{ready:?}"
    );
    assert!(
        ready.body.contains("no replica of idle is ready"),
        "{ready:?}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_beyond_the_limit_of_a_key_wait() {
    let world = World::start(ApiLimits::default()).await;
    let body = chat_body("hold", json!({"stream": true}));
    let mut running = Vec::new();
    for count in 1..=MAX_CONCURRENT as usize {
        running.push(
            world
                .send("POST", "/v1/chat/completions", Some(KEY), &body)
                .await,
        );
        until("the request", || {
            world.handles.turns.list_running().len() == count
        })
        .await;
    }
    until("both jobs", || {
        world
            .handles
            .turns
            .list_running()
            .iter()
            .all(|turn| turn.state == TurnStage::Answering)
    })
    .await;
    let more = 20;
    let mut waiting = Vec::new();
    for _ in 0..more {
        waiting.push(
            world
                .send(
                    "POST",
                    "/v1/chat/completions",
                    Some(KEY),
                    &chat_body("say", json!({})),
                )
                .await,
        );
    }
    let queued = || {
        world
            .handles
            .turns
            .list_running()
            .iter()
            .filter(|turn| turn.state == TurnStage::Queued)
            .count()
    };
    until("all other requests to wait", || queued() == more).await;
    assert_eq!(
        world.turns().len(),
        MAX_CONCURRENT as usize,
        "waiting requests are not recorded"
    );
    assert_eq!(
        world
            .request(
                "POST",
                "/v1/completions",
                Some(OTHER_KEY),
                r#"{"model":"echo","prompt":"say"}"#
            )
            .await
            .status,
        200
    );
    // A request is refused only if it cannot be answered in time. A retry would be too late as
    // well.
    let late = format!("{KEY}\r\nx-izar-deadline-ms: 200");
    let refused = world
        .request(
            "POST",
            "/v1/chat/completions",
            Some(&late),
            &chat_body("say", json!({})),
        )
        .await;
    assert_eq!(
        (refused.status, refused.error("code").as_str()),
        (429, "rate_limit_exceeded"),
        "{refused:?}"
    );
    assert!(
        refused.head.contains("retry-after: 1") && refused.head.contains("x-should-retry: false"),
        "{refused:?}"
    );
    drop(waiting.pop());
    until("the request to be removed", || queued() == more - 1).await;
    world.go.notify_waiters();
    for stream in running {
        assert_eq!(Response::read(stream).await.streamed_text(), "one");
    }
    for stream in waiting {
        assert_eq!(Response::read(stream).await.status, 200);
    }
    world.closed(MAX_CONCURRENT as usize + more).await;
    world.stop().await;
}

/// Sends a request without most of its body.
async fn upload(world: &World, key: &str) -> tokio::net::TcpStream {
    let head = format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {key}\r\ncontent-length: 4000000\r\n\r\n{{"
    );
    let mut stream = tokio::net::TcpStream::connect(world.address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_uploads_slowly_only_delays_itself() {
    let world = World::start(ApiLimits {
        // Longer than the test waits, so the uploads do not make room by timing out.
        body_ms: 600_000,
        memory_bytes: 1 << 20,
        ..ApiLimits::default()
    })
    .await;
    let mut uploads = Vec::new();
    for _ in 0..100 {
        let mut stream = upload(&world, KEY).await;
        // Together, the bodies exceed the memory budget. Unread ones stay in the sockets' buffers.
        let _ = tokio::time::timeout(
            std::time::Duration::from_millis(1),
            stream.write_all(&[b' '; 30_000]),
        )
        .await;
        uploads.push(stream);
    }
    until("bodies to be read", || {
        world.handles.budget.used_bytes() > 0
    })
    .await;
    let body = chat_body("say", json!({"max_tokens": 10}));
    for _ in 0..5 {
        let answer = world
            .request("POST", "/v1/chat/completions", Some(OTHER_KEY), &body)
            .await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    assert!(
        world.handles.budget.used_bytes() <= MAX_CONCURRENT as usize * 3 * 40_000,
        "only as many bodies are read as requests may run"
    );
    drop(uploads);
    until("all memory to be returned", || {
        world.handles.budget.used_bytes() == 0
    })
    .await;
    world.stop().await;
}
