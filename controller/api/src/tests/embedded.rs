//! Requests whose answers are made of vectors, and those about tokens.

use izar_config::limits::ApiLimits;
use izar_state::turns::TurnOutcome;
use serde_json::{Value, json};

use super::world::{KEY, Response, World};

async fn post(world: &World, path: &str, body: Value) -> Response {
    let mut all = json!({"model": "echo"});
    let fields = all.as_object_mut().unwrap();
    fields.extend(body.as_object().unwrap().clone());
    let body = all.to_string();
    world.request("POST", path, Some(KEY), &body).await
}

async fn embed(world: &World, body: Value) -> Response {
    post(world, "/v1/embeddings", body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_inputs_of_a_request_are_one_turn_even_if_its_workers_fail() {
    let world = World::start(ApiLimits::default()).await;
    let vectors = |answer: &Response| {
        assert_eq!(answer.status, 200, "{answer:?}");
        let data = answer.json()["data"].take();
        let data = data.as_array().unwrap().clone();
        let vectors = data.iter().map(|one| one["embedding"].clone());
        vectors.collect::<Vec<Value>>()
    };

    let whole = embed(&world, json!({"input": ["aab", "c", "abc"]})).await;
    let expected = [[2.0, 1.0, 0.0], [0.0, 0.0, 1.0], [1.0, 1.0, 1.0]].map(|v| json!(v));
    assert_eq!(vectors(&whole), expected);
    assert_eq!(whole.json()["usage"]["prompt_tokens"], 7);
    let torn = embed(&world, json!({"input": ["aab", "c", "abc!"]})).await;
    assert_eq!(vectors(&torn), expected);
    let short = embed(&world, json!({"input": "aaabbbbc", "dimensions": 2})).await;
    let short = vectors(&short)[0].clone();
    let ratio = short[1].as_f64().unwrap() / short[0].as_f64().unwrap();
    assert!((ratio - 4.0 / 3.0).abs() < 1e-6, "{short}");

    let turns = world.closed(3).await;
    let first = &turns[2];
    assert_eq!(
        (first.opening.prompt_tokens, first.opening.max_tokens),
        (7, 0)
    );
    let finished = |turn: &izar_state::turns::TurnRecord| {
        matches!(turn.closed, Some((_, TurnOutcome::Finished { .. })))
    };
    assert!(turns.iter().all(finished), "{turns:?}");
    assert_eq!(whole.turn(), first.opening.turn.to_string());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inputs_that_the_model_cannot_read_are_refused_by_name() {
    let world = World::start(ApiLimits::default()).await;
    let long = "a".repeat(1001);
    for (body, param, words) in [
        (json!({"input": ["a", long]}), "input[1]", "1000 tokens"),
        (
            json!({"input": [[5], [512]], "trust_token_ids": true}),
            "input[1]",
            "check_embedding_ctx_length=False",
        ),
        (
            json!({"input": "a", "dimensions": 17}),
            "dimensions",
            "16 numbers",
        ),
        (
            json!({"input": "a", "truncate_prompt_tokens": 1001}),
            "truncate_prompt_tokens",
            "1000",
        ),
        (json!({"input": "a", "model": "gpt-9"}), "model", "echo"),
    ] {
        let refused = embed(&world, body).await;
        assert!((400..=404).contains(&refused.status), "{refused:?}");
        assert_eq!(refused.error("param"), param, "{refused:?}");
        assert!(refused.error("message").contains(words), "{refused:?}");
    }
    let many = json!({"input": vec![&long[..1000]; 301]});
    let refused = embed(&world, many).await;
    assert!(refused.error("message").contains("300000"), "{refused:?}");
    assert_eq!(world.turns().len(), 0);

    let cut = embed(&world, json!({"input": long, "truncate_prompt_tokens": -1})).await;
    assert_eq!(cut.json()["usage"]["prompt_tokens"], 1000, "{cut:?}");
    let wrong = world.request("POST", "/v1/embeddings", None, "{}").await;
    assert_eq!(wrong.status, 401);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_ranked_at_every_path_that_clients_use() {
    let world = World::start(ApiLimits::default()).await;
    let body = json!({"query": "ab", "documents": ["ccc", {"text": "aabb"}, "aac"], "top_n": 2});
    for path in ["/v1/rerank", "/v2/rerank", "/rerank"] {
        let ranked = post(&world, path, body.clone()).await;
        let results = ranked.json()["results"].take();
        assert_eq!(results.as_array().map(Vec::len), Some(2), "{ranked:?}");
        assert_eq!(results[0]["document"]["text"], "aabb", "{ranked:?}");
        assert_eq!(results[1]["index"], 2, "{ranked:?}");
    }
    let metrics = world.metrics.render();
    assert!(metrics.contains(r#"route="/v2/rerank""#), "{metrics}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn texts_and_chats_become_tokens_and_text_again() {
    let world = World::start(ApiLimits::default()).await;
    let tokens = post(&world, "/tokenize", json!({"prompt": "hé"})).await;
    let expected = json!({"count": 3, "max_model_len": 1000, "tokens": [104, 195, 169]});
    assert_eq!(tokens.json(), expected);
    let chat = json!({"messages": [{"role": "user", "content": "a"}], "return_token_strs": true});
    let tokens = post(&world, "/tokenize", chat).await;
    assert_eq!(tokens.json()["token_strs"][6], "a", "{tokens:?}");
    let text = post(&world, "/detokenize", json!({"tokens": [104, 195, 169]})).await;
    assert_eq!(text.json(), json!({"prompt": "hé"}));

    for (path, body, param) in [
        ("/tokenize", json!({}), "prompt"),
        (
            "/tokenize",
            json!({"prompt": "a", "messages": []}),
            "prompt",
        ),
        ("/detokenize", json!({}), "tokens"),
        ("/detokenize", json!({"tokens": [1, 512]}), "tokens[1]"),
        ("/detokenize", json!({"tokens": ["a"]}), "tokens[0]"),
    ] {
        let refused = post(&world, path, body).await;
        assert_eq!(refused.status, 400, "{refused:?}");
        assert_eq!(refused.error("param"), param, "{refused:?}");
    }
    assert_eq!(world.turns().len(), 0, "nothing was computed");
    world.stop().await;
}
