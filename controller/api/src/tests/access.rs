//! What other origins and callers without a key can see.

use izar_config::limits::ApiLimits;
use serde_json::json;

use super::world::{KEY, ORIGIN, World, chat_body};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_allowed_origins_may_call_the_api_and_read_errors() {
    let world = World::start(ApiLimits::default()).await;
    let with_origin = |origin: &str| format!("{KEY}\r\norigin: {origin}");
    let preflight = "x\r\naccess-control-request-method: POST\r\naccess-control-request-headers: authorization,x-stainless-os";
    let path = "/v1/chat/completions";
    let allowed = world
        .request(
            "OPTIONS",
            path,
            Some(&format!("{preflight}\r\norigin: {ORIGIN}")),
            "",
        )
        .await;
    let origin = format!("access-control-allow-origin: {ORIGIN}");
    assert!(
        allowed.status == 200 && allowed.head.contains(&origin),
        "{allowed:?}"
    );
    assert!(
        allowed
            .head
            .contains("access-control-allow-headers: authorization,x-stainless-os"),
        "{allowed:?}"
    );
    let vary = "vary: origin, access-control-request-method, access-control-request-headers";
    assert!(allowed.head.contains(vary), "{allowed:?}");
    let large = "x".repeat(ApiLimits::default().body_bytes + 1);
    for (path, body, status) in [
        (path, chat_body("say", json!({})), 200),
        (path, "{".to_owned(), 400),
        (path, large, 413),
        ("/v1/nothing", String::new(), 404),
    ] {
        let answer = world
            .request("POST", path, Some(&with_origin(ORIGIN)), &body)
            .await;
        assert_eq!(answer.status, status, "{answer:?}");
        assert!(
            answer.head.contains(&origin) && answer.head.contains("access-control-expose-headers"),
            "{answer:?}"
        );
        let other = world
            .request(
                "POST",
                path,
                Some(&with_origin("https://evil.example.org")),
                "",
            )
            .await;
        assert!(
            !other.head.contains("access-control-allow-origin"),
            "{other:?}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_key_only_the_readiness_is_visible() {
    let world = World::start(ApiLimits::default()).await;
    for key in [None, Some("wrong")] {
        let ready = world.request("GET", "/readyz", key, "").await;
        assert_eq!((ready.status, ready.body.as_str()), (200, ""), "{ready:?}");
        let metrics = world.request("GET", "/metrics", key, "").await;
        assert!(
            metrics.status == 401 && !metrics.body.contains("izar_"),
            "{metrics:?}"
        );
    }
    let metrics = world.request("GET", "/metrics", Some(KEY), "").await;
    assert_eq!(
        metrics.status, 401,
        "an API key gives no access to the metrics: {metrics:?}"
    );
    world.stop().await;
}
