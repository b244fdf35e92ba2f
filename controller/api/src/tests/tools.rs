//! Answers that call tools.

use izar_config::limits::ApiLimits;
use serde_json::{Value, json};

use super::world::{KEY, World};

fn tools() -> Value {
    json!([{"type": "function", "function": {"name": "walk"}}])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tool_call_is_the_same_whole_streamed_moved_and_resumed() {
    let world = World::start(ApiLimits::default()).await;
    let whole = world.chat("call", json!({"tools": tools()})).await.json();
    let choice = &whole["choices"][0];
    let called = json!({"name": "walk", "arguments": r#"{"to": "the mill", "back": true}"#});
    assert_eq!(
        choice["message"]["tool_calls"][0]["function"], called,
        "{whole}"
    );
    assert_eq!(choice["finish_reason"], "tool_calls");
    assert_eq!(
        world.metrics.redispatched_jobs.get(),
        1,
        "its worker failed"
    );

    let options = json!({"tools": tools(), "stream": true});
    let streamed = world.chat("call", options.clone()).await;
    let mut id = Vec::new();
    let mut name = String::new();
    let mut arguments = String::new();
    for event in streamed.events() {
        let event: Value = serde_json::from_str(event).unwrap_or_default();
        let call = &event["choices"][0]["delta"]["tool_calls"][0];
        id.extend(call["id"].as_str().map(str::to_owned));
        name += call["function"]["name"].as_str().unwrap_or_default();
        arguments += call["function"]["arguments"].as_str().unwrap_or_default();
    }
    assert_eq!(json!({"name": name, "arguments": arguments}), called);
    assert_eq!(id.len(), 1, "only the first event of a call has its id");

    for id in streamed.ids() {
        let path = format!("/v1/streams/{id}");
        let rest = world.request("GET", &path, Some(KEY), "").await;
        let (_, after) = streamed.body.split_once(&format!("id: {id}\n")).unwrap();
        let (_, after) = after.split_once("\n\n").unwrap();
        assert_eq!(rest.body, after, "the same bytes follow");
    }

    let once = async || {
        world
            .chat_once("walk", "call", json!({"tools": tools()}))
            .await
    };
    let first = once().await;
    let again = once().await;
    assert_eq!(
        first.body, again.body,
        "a repeated request gets the same ids"
    );
    world.stop().await;
}
