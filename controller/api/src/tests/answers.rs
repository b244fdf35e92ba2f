//! Answers without incidents: whole, streamed, with several choices or prompts.

use izar_common::chat::TokenUsage;
use izar_config::limits::ApiLimits;
use izar_state::command::{Command, CommandReply};
use izar_state::turns::TurnRecord;
use serde_json::json;

use super::world::{CACHED_TOKENS, KEY, METRICS_TOKEN, Response, World, chat_body, until};
use super::{SAY_TOKENS, has_finished};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_is_returned_whole_or_streamed_and_recorded_once() {
    let world = World::start(ApiLimits::default()).await;
    let whole = world.chat("say", json!({})).await;
    assert_eq!(whole.status, 200, "{whole:?}");
    assert_eq!(whole.json()["choices"][0]["message"]["content"], "one two");
    let cached = json!({"cached_tokens": CACHED_TOKENS});
    let usage = json!({"prompt_tokens": SAY_TOKENS, "prompt_tokens_details": cached, "completion_tokens": 7,
        "completion_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": 17, "prompt_cache_hit_tokens": 4, "prompt_cache_miss_tokens": 6});
    assert_eq!(whole.json()["usage"], usage);
    let options = json!({"stream": true, "stream_options": {"include_usage": true}});
    let streamed = world.chat("say", options).await;
    assert_eq!(
        (streamed.status, streamed.streamed_text().as_str()),
        (200, "one two"),
        "{streamed:?}"
    );
    assert!(
        streamed.head.contains("content-type: text/event-stream"),
        "{}",
        streamed.head
    );
    assert_eq!(streamed.events().last(), Some(&"[DONE]"));
    assert!(
        streamed
            .events()
            .iter()
            .any(|data| data.contains(r#""usage":{"prompt_tokens":10"#)),
        "{streamed:?}"
    );

    let turns = world.closed(2).await;
    let usage = TokenUsage {
        prompt_tokens: SAY_TOKENS,
        cached_tokens: CACHED_TOKENS,
        completion_tokens: 7,
        ..TokenUsage::default()
    };
    // Turns of the same millisecond can be in any order.
    for (answer, stream) in [(&streamed, true), (&whole, false)] {
        let named = |turn: &&TurnRecord| {
            answer
                .head
                .contains(&format!("x-request-id: {}", turn.opening.turn))
        };
        let turn = turns
            .iter()
            .find(named)
            .expect("the response has the id of its turn");
        assert!(has_finished(turn, usage), "{turn:?}");
        assert_eq!(turn.opening.stream, stream);
    }
    world.idle().await;
    assert!(world.handles.turns.list_running().is_empty());
    let page = world
        .request("GET", "/metrics", Some(METRICS_TOKEN), "")
        .await
        .body;
    for line in [
        r#"izar_requests_total{dialect="openai",route="/v1/chat/completions",code="200"} 2"#,
        r#"izar_tokens_total{kind="completion",deployment="echo"} 14"#,
        r#"izar_tokens_total{kind="prompt",deployment="echo"} 20"#,
        r#"izar_prefix_cache_tokens_total{result="hit",deployment="echo"} 8"#,
        r#"izar_prefix_cache_tokens_total{result="miss",deployment="echo"} 12"#,
        r#"izar_time_to_first_token_seconds_count{deployment="echo"} 2"#,
        r#"izar_scaled_first_token_seconds_count{deployment="echo"} 2"#,
        r#"izar_turns_total{outcome="finished"} 2"#,
        "izar_admission_seconds_count 2",
        "izar_commit_seconds_count 2",
        "izar_worker_first_token_seconds_count 2",
        "izar_ending_seconds_count 2",
        "izar_running_requests 0",
        "izar_raft_leader 1",
    ] {
        assert!(
            page.lines().any(|found| found == line),
            "{line} is not in\n{page}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_strings_completions_and_the_list_of_models_work() {
    let world = World::start(ApiLimits::default()).await;
    let stopped = world
        .chat("say", json!({"stop": "tw", "stream": true}))
        .await;
    assert_eq!(stopped.streamed_text(), "one ");
    assert!(
        stopped.body.contains(r#""finish_reason":"stop""#),
        "{stopped:?}"
    );
    let body = json!({"model": "echo", "prompt": ["say"]}).to_string();
    let plain = world
        .request("POST", "/v1/completions", Some(KEY), &body)
        .await;
    assert_eq!(plain.json()["choices"][0]["text"], "one two", "{plain:?}");
    let models = world
        .request("GET", "/v1/models", Some(KEY), "")
        .await
        .json();
    assert_eq!(
        (
            &models["data"][0]["id"],
            &models["data"][0]["max_model_len"]
        ),
        (&json!("echo"), &json!(1000))
    );
    assert_eq!(
        world
            .request("GET", "/v1/models/echo", Some(KEY), "")
            .await
            .json()["id"],
        "echo"
    );
    assert_eq!(
        world
            .request("GET", "/v1/models/other", Some(KEY), "")
            .await
            .status,
        404
    );
    let alias = "org/Name".parse().unwrap();
    let deployment = Some("echo".parse().unwrap());
    assert_eq!(
        world
            .raft
            .propose(Command::SetAlias { alias, deployment })
            .await
            .unwrap(),
        CommandReply::Done
    );
    until("the alias", || {
        world
            .handles
            .models
            .config()
            .aliases
            .contains_key("org/Name")
    })
    .await;
    for path in ["/v1/models/org/Name", "/v1/models/org%2FName"] {
        assert_eq!(
            world.request("GET", path, Some(KEY), "").await.json()["id"],
            "org/Name",
            "{path}"
        );
    }
    let body = json!({"model": "org/Name", "prompt": ["say"]}).to_string();
    let named = world
        .request("POST", "/v1/completions", Some(KEY), &body)
        .await;
    assert_eq!(named.json()["choices"][0]["text"], "one two", "{named:?}");
    assert_eq!(
        world.request("GET", "/readyz", Some(KEY), "").await.json()["ready"],
        true
    );
    for path in ["/healthz", "/health"] {
        assert_eq!(world.request("GET", path, None, "").await.status, 200);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_choices_are_retried_separately_and_recorded_as_one_turn() {
    let world = World::start(ApiLimits::default()).await;
    let mut options = json!({"n": 3, "logprobs": true, "top_logprobs": 1});
    let body = chat_body("choice", options.clone());
    let response = world
        .send("POST", "/v1/chat/completions", Some(KEY), &body)
        .await;
    until("the other choices to end", || {
        world
            .handles
            .turns
            .list_running()
            .iter()
            .any(|turn| turn.tokens == 4)
    })
    .await;
    world.go.notify_one();
    let whole = Response::read(response).await;
    let choices = whole.json()["choices"].clone();
    let texts: Vec<_> = choices
        .as_array()
        .unwrap()
        .iter()
        .map(|choice| &choice["message"]["content"])
        .collect();
    assert_eq!(texts, ["0", "1!", "2!"], "{whole:?}");
    assert_eq!(choices[2]["index"], 2);
    assert_eq!(
        choices[1]["logprobs"]["content"][1]["token"], "!",
        "{whole:?}"
    );
    assert_eq!(
        choices[1]["logprobs"]["content"][1]["top_logprobs"][0]["bytes"],
        json!([33])
    );
    let prompt = u64::from(SAY_TOKENS) + 3;
    let cached = json!({"cached_tokens": CACHED_TOKENS});
    let usage = json!({"prompt_tokens": prompt, "prompt_tokens_details": cached, "completion_tokens": 5,
        "completion_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": prompt + 5, "prompt_cache_hit_tokens": 4, "prompt_cache_miss_tokens": prompt - 4});
    assert_eq!(whole.json()["usage"], usage);

    options["stream"] = json!(true);
    options["stream_options"] = json!({"include_usage": true});
    world.go.notify_one();
    let streamed = world.chat("choice", options).await;
    let mut texts = [String::new(), String::new(), String::new()];
    let mut ends = 0;
    for data in streamed
        .events()
        .into_iter()
        .filter(|data| *data != "[DONE]")
    {
        let event: serde_json::Value = serde_json::from_str(data).unwrap();
        let choice = &event["choices"][0];
        let Some(index) = choice["index"].as_u64() else {
            continue;
        };
        texts[index as usize] += choice["delta"]["content"].as_str().unwrap_or_default();
        ends += usize::from(choice["finish_reason"].is_string());
    }
    assert_eq!(
        (texts, ends),
        (["0".to_owned(), "1!".to_owned(), "2!".to_owned()], 3),
        "{streamed:?}"
    );
    assert!(
        streamed.body.contains(&format!(r#""usage":{usage}"#)),
        "{streamed:?}"
    );
    assert_eq!(world.metrics.redispatched_jobs.get(), 6);
    let usage = TokenUsage {
        prompt_tokens: SAY_TOKENS + 3,
        cached_tokens: CACHED_TOKENS,
        completion_tokens: 5,
        ..TokenUsage::default()
    };
    for turn in world.closed(2).await {
        assert!(has_finished(&turn, usage), "{turn:?}");
        let answer_details = turn.closed.as_ref().unwrap().1.answer_details().unwrap();
        assert!(
            answer_details.answer_digests.len() == 3 && answer_details.failovers > 0,
            "{answer_details:?}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_prompts_become_separate_turns_and_one_answer() {
    let world = World::start(ApiLimits::default()).await;
    let complete = async |more: serde_json::Value| {
        let mut body =
            json!({"model": "echo", "prompt": ["say", "choice", "say"], "n": 2, "echo": true});
        body.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        world.go.notify_one();
        world
            .request("POST", "/v1/completions", Some(KEY), &body.to_string())
            .await
    };
    let whole = complete(json!({})).await.json();
    let expected = [
        "sayone two",
        "sayone two",
        "choice0",
        "choice1!",
        "sayone two",
        "sayone two",
    ];
    let choices = whole["choices"].as_array().unwrap();
    let texts: Vec<_> = choices
        .iter()
        .map(|choice| choice["text"].as_str().unwrap())
        .collect();
    assert_eq!(texts, expected, "{whole}");
    assert!(
        (0..)
            .zip(choices)
            .all(|(index, choice)| choice["index"] == index),
        "{whole}"
    );
    assert_eq!(whole["usage"]["prompt_tokens"], 3 + 6 + 3, "{whole}");
    let streamed =
        complete(json!({"stream": true, "stream_options": {"include_usage": true}})).await;
    let mut texts = vec![String::new(); 6];
    for event in streamed
        .events()
        .iter()
        .filter_map(|data| serde_json::from_str::<serde_json::Value>(data).ok())
    {
        let choice = &event["choices"][0];
        let Some(index) = choice["index"].as_u64() else {
            continue;
        };
        texts[index as usize] += choice["text"].as_str().unwrap();
    }
    assert_eq!(texts, expected, "{streamed:?}");
    assert!(
        streamed
            .body
            .contains(&format!(r#""usage":{}"#, whole["usage"])),
        "{streamed:?}"
    );
    assert_eq!(world.closed(6).await.len(), 6);
    let refused = complete(json!({"prompt": ["say", "broken"]})).await;
    assert_eq!(refused.status, 500, "{refused:?}");
    let body = json!({"model": "echo", "prompt": ["a", "b"]}).to_string();
    let named = world
        .request(
            "POST",
            "/v1/completions",
            Some(&format!("{KEY}\r\nidempotency-key: x")),
            &body,
        )
        .await;
    assert!(
        named.error("message").contains("Idempotency-Key"),
        "{named:?}"
    );
    world.stop().await;
}
